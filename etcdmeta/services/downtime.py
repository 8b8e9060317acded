"""The service ``downtime``: records since when nodes are down, and ends the time in which a node is avoided.

etcd deletes the liveness key of a dead node, and keeps no time for that. Only a process that was running can know it.
"""

from __future__ import annotations

from etcdmeta.commands.node import RecordDowntime, is_downtime_outdated
from etcdmeta.services.base import ClusterService, PassContext


class DowntimeService(ClusterService):
    """``interval`` is in seconds. The recorded times are late by up to that much."""

    name = "downtime"

    def __init__(self, *, interval: float = 5.0) -> None:
        self.interval = interval

    def run(self, context: PassContext) -> str:
        snapshot = context.store.latest()
        if snapshot.cluster is None or snapshot.cluster.read_only:
            return ""
        return "; ".join(
            context.store.execute(RecordDowntime(node_id=node.id), fence=context.require_fence()).summary
            for node in snapshot.nodes()
            if is_downtime_outdated(snapshot, node, context.clock.now())
        )
