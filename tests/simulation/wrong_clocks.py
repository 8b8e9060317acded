"""`WrongClocks`: lets the wall clocks of any nodes drift and jump. The clients' clock stays right."""

import time

from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from tests.simulation.probes import require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.stdlib import START_TIME

_YEAR = 365 * DAY
MAX_JUMP = 10 * _YEAR
"""No clock jumps further away from the right time."""
_STEPS = (SECOND // 200, 4 * SECOND // 5, 4 * SECOND // 5, 5 * SECOND, 2 * MINUTE, 3 * HOUR, _YEAR)
_DRIFTS = (0, 0, 1e-4, 0.01, 0.3)
_TOLERATED_SECONDS = 4.0


class WrongClocks:
    """A shard keeps the time of the clock that was furthest ahead. So a jump ahead passes all earlier ones."""

    def __init__(self, stage, dice):
        self._stage, self._dice = stage, dice
        # Nodes correct one large error, but no small one. After a large one, small ones no longer decide anything.
        self._steps = _STEPS[: dice.choice((3, len(_STEPS), len(_STEPS)))]
        self._record = 0

    def jump_ahead(self):
        """Returns the nodes whose clocks have jumped."""
        self._record = max(self._record, *(node.clock.error for node in self._stage.nodes))
        self._record = min(self._record + self._dice.choice(self._steps), MAX_JUMP)
        nodes = self._choose_nodes()
        self._set(dict.fromkeys(nodes, self._record))
        return nodes

    def jump_back(self, nodes):
        """These and maybe others get one new time, or each its own."""
        dice, chosen = self._dice, {*nodes, *self._choose_nodes()}
        errors = [dice.choice((0, 0, -1, -1, 1)) * dice.choice(self._steps) for _ in range(dice.choice((1, 1, 5)))]
        self._set({node: dice.choice(errors) for node in self._stage.nodes if node in chosen})

    def correct(self):
        self._stage.note("all clocks are right again")
        for node in self._stage.nodes:
            node.clock.set(0)

    def check_cluster_time(self):
        """Jobs and retention use that time. Call it while all clocks are right."""
        node = self._dice.choice(self._stage.nodes)
        if node.is_ready:
            node.loop.deliver(_check_brief_jump, node, self._dice.choice((-DAY, DAY)))
            time.sleep(0.1)

    def _choose_nodes(self):
        nodes = self._stage.nodes
        return self._dice.sample(nodes, self._dice.choice((1, self._dice.randint(1, len(nodes)), len(nodes))))

    def _set(self, errors):
        for node, error in errors.items():
            node.clock.set(error, drift=self._dice.choice(_DRIFTS) * self._dice.choice((-1, 1)))
        clocks = (f"{node.name} {error / SECOND:+.3f} s {node.clock.drift:+.2%}" for node, error in errors.items())
        self._stage.count("clocks", ", ".join(clocks))


def _check_brief_jump(node, error):
    """It runs on the node's loop. A node follows its clock only if it is alone, or has never compared it."""
    clock = node.program._clock
    if clock._was_compared and clock._witnesses:
        began = scheduler.now
        node.clock.set(error)
        used = (clock.version_time() - START_TIME) / SECOND
        node.clock.set(0)
        is_right = began - _TOLERATED_SECONDS <= used <= scheduler.now + _TOLERATED_SECONDS
        require(is_right, f"the cluster's time on node {node.id} is wrong by {used - began:+.1f} s")
