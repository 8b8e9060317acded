"""The lane ``lost-machine``: one node and its disk are gone for good, in the middle of other faults."""

import itertools

from etcdmeta import admin, errors
from tests.points_campaign.stage import Finding


class LostMachine:
    """The node never starts again, so nobody can read its disk. The checker requires all points in each later read."""

    def __init__(self, stage, cluster, load, clients, aim):
        self._stage, self._cluster, self._load, self._clients, self._aim = stage, cluster, load, clients, aim

    def cause(self, dice):
        """Returns after the faults, when the operator has removed the node."""
        stage, node = self._stage, self._aim(dice).node
        stage.count("lost machine", node.name)
        node.cut_power(loss=1)
        node.is_gone = True
        stage.nodes.remove(node)
        self._clients[:] = [client for client in self._clients if client.node is not node]
        stage.stopping.wait()
        stage.wait_until(lambda: self._answers_all(dice), f"requests still fail without {node.name}", pause=1)
        stage.wait_until(lambda: not self._cluster.snapshot.is_live(node.id), f"{node.name} is still live")
        self._abort_plans()
        stage.note(f"the operator removes {node.name}")
        try:
            admin.remove(stage.store, node.id, timeout=stage.patience)
        except errors.EtcdMetaError as error:
            raise Finding(f"{node.name} cannot be removed: {error.message}") from None

    def _answers_all(self, dice):
        """Whether each shard can be written and read through each other node."""
        pairs = itertools.product(self._clients, self._cluster.list_shards())
        return not any(
            any(self._load.find_failed_requests(client.node.copy(shard.id), client, dice)) for client, shard in pairs
        )

    def _abort_plans(self):
        """A move to the lost node would wait for it."""
        for plan in self._cluster.snapshot.plans():
            if plan.is_active:
                self._stage.store.abort_plan(plan.id)
        self._stage.wait_until(lambda: not self._cluster.find_moving_shards(), "an aborted plan has not ended")
