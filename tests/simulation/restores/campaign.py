"""`RestoreCampaign`: the run of a seed with the lane ``restore``."""

import time

from tests.points_campaign.stage import Finding
from tests.simulation.campaign import Campaign
from tests.simulation.operator import Operator
from tests.simulation.restores.checker import RestoreChecker
from tests.simulation.restores.lane import Restores
from tests.simulation.themes import RESTORE


class RestoreCampaign(Campaign):
    """etcd has several histories, so it leaves out the checks that judge by one. No operator repairs anything."""

    _CHECKER = RestoreChecker

    def _install_checks(self):
        self._operator = Operator(self.stage, self._cluster, pushes=None)
        self._moments.aim = self._aim
        self._waiting = []
        if self._replicas != "late" and self._make_dice("join").random() < 0.3:
            self._waiting.append((self._nodes.pop(), self._clients.pop()))

    def _aim(self, dice):
        """The metadata may list no shard at all."""
        return dice.choice([node.copy(shard_id) for node in self._nodes for shard_id in node.stored.rows])

    def _start_watchers(self):
        pass

    def _make_events(self, tools):
        self._faults, self._restores = tools.faults, Restores(tools, self._let_join, self._seconds)
        return super()._make_events(tools) | {RESTORE: self._restores.play}

    def _let_join(self):
        for node, client in self._waiting:
            self.stage.count("join", node.name)
            self._start_nodes([node])
            self._faults.keep_first_cache(node)
            self._nodes.append(node)
            self._clients.append(client)
        self._waiting.clear()

    def _wait_until_healthy(self, lanes):
        deadline = time.monotonic() + self.stage.patience
        while reasons := self._restores.find_failing_reads():
            if time.monotonic() > deadline:
                raise Finding(f"{self.stage.patience:g} s after a restore and all faults, {reasons[0]}")
        self.stage.note("all reads succeed, except where data is gone or unlisted")
        super()._wait_until_healthy(lanes)

    def _find_unrepaired(self):
        """Nodes may report further files after the release."""
        self._restores.operator.release()
        return []
