"""The service ``downtime``: records when nodes are down or have problems, and ends the time in which one is avoided.

etcd deletes the liveness key of a dead node, and keeps no time for that. Only a process that was running can know it.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from etcdmeta.commands.node import RecordDowntime, is_downtime_outdated
from etcdmeta.model.entities import Node
from etcdmeta.model.names import MAX_NAMED
from etcdmeta.services.base import ClusterService, PassContext
from etcdmeta.services.problem_recorder import ProblemRecorder

_NODES_PER_COMMIT = 25
"""A whole rack can fail at once, and every commit reaches every cache."""


class DowntimeService(ClusterService):
    """``interval`` is in seconds. The recorded times are late by up to that much.

    A shorter outage may leave no trace.
    """

    name = "downtime"

    def __init__(self, *, interval: float = 5.0) -> None:
        self.interval = interval
        self._known: dict[int, Node] = {}
        """The nodes after the last pass. A returning node resets its own time, so no commit of this service tells."""
        self._problems: ProblemRecorder | None = None
        self._term: tuple[int, int] | None = None
        """The epoch and the revision of the leader lock to which the two fields above belong."""

    def run(self, context: PassContext) -> str:
        snapshot = context.store.latest()
        if snapshot.cluster is None:
            return ""
        term = snapshot.cluster.epoch, context.require_fence().create_revision
        if term != self._term:  # what happened under another leader is not news
            self._known, self._problems, self._term = {node.id: node for node in snapshot.nodes()}, None, term
        changes = [] if snapshot.cluster.read_only else self._record_downtimes(context)
        if self._problems is None:
            self._problems = ProblemRecorder(context.store, self.interval)
        problems = self._problems.run(context)
        return "; ".join([*changes, *problems[:MAX_NAMED]])

    def _record_downtimes(self, context: PassContext) -> list[str]:
        """Returns the changes since the last pass, in words."""
        snapshot = context.store.latest()
        now = context.clock.now()
        outdated = [node for node in snapshot.nodes() if is_downtime_outdated(snapshot, node, now)]
        for start in range(0, len(outdated), _NODES_PER_COMMIT):
            commands = [RecordDowntime(node_id=node.id) for node in outdated[start : start + _NODES_PER_COMMIT]]
            context.store.execute_all(commands, fence=context.require_fence())
        before = {node.id: node for node in snapshot.nodes()} | self._known
        self._known = {node.id: node for node in context.store.latest().nodes()}
        changes = (_describe_change(before.get(node.id, node), node) for node in self._known.values())
        return list(chain.from_iterable(changes))


def _describe_change(before: Node, after: Node) -> Iterator[str]:
    """Describes events, not states: `agent status` still shows them when the state has changed again."""
    name = f"node {after.id} ({after.host})"
    if after.down_since and not before.down_since:
        yield f"{name} went down"
    if before.down_since and not after.down_since:
        yield f"{name} came back"
    if before.copies_failed_at and not after.copies_failed_at:
        yield f"stopped avoiding {name} for new shards"
