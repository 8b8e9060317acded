"""Which nodes have a builder's job, and which of them should lead it ("Jobs" in schemas/README.md)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import JobReport, Liveness
from etcdmeta.model.jobs import JobRuns
from etcdmeta.model.snapshot import Snapshot

FAILURES_BEFORE_RESIGNING: Final = 3
"""Fewer may have a passing cause, and an election takes seconds."""
REST_AFTER_RESIGNING: Final = MINUTE
"""A node resigns at most once in this time. A job that has failed on all nodes moves on at most once in it, too."""


class JobHolder(NamedTuple):
    """A node whose agent runs, and has the job."""

    node_id: int
    report: JobReport


def list_liveness(snapshot: Snapshot) -> Iterator[Liveness]:
    return filter(None, map(snapshot.liveness, snapshot.tables.live_node_ids))


def list_holders(snapshot: Snapshot) -> Iterator[JobHolder]:
    """One for each job of each node."""
    return (JobHolder(liveness.node_id, report) for liveness in list_liveness(snapshot) for report in liveness.jobs)


def is_about_to_stop(snapshot: Snapshot, node_id: int, now: int) -> bool:
    """Whether the node is drained, or in maintenance."""
    node = snapshot.find_node(node_id)
    return node is not None and (not node.takes_shards or node.is_in_maintenance(now))


class Candidacy(NamedTuple):
    """One node's view of who else could lead the job ``name``.

    ``gave_up_at``: when this node has last resigned because of failures; see `JobReport`.
    """

    snapshot: Snapshot
    name: str
    node_id: int
    gave_up_at: int
    now: int

    def has_better_node(self) -> bool:
        """Whether another node should win an election. The job goes round all nodes before it returns to a bad one."""
        if self._is_about_to_stop():
            return any(self._list_successors())
        return bool(self.gave_up_at) and any(other.gave_up_at < self.gave_up_at for other in self._list_successors())

    def must_make_way(self) -> bool:
        """Whether this node will stop soon, and another one can take the job."""
        return self._is_about_to_stop() and any(self._list_successors())

    def must_give_up(self, runs: JobRuns) -> bool:
        """Whether the job keeps failing, last on this node, and another one should try it."""
        if runs.failures < FAILURES_BEFORE_RESIGNING or runs.failed_node != self.node_id:
            return False
        times = [other.gave_up_at for other in self._list_successors()]
        if not all(times):  # One of them has not tried it yet.
            return True
        return bool(times) and max(times) <= self.now - REST_AFTER_RESIGNING

    def _is_about_to_stop(self) -> bool:
        return is_about_to_stop(self.snapshot, self.node_id, self.now)

    def _list_successors(self) -> Iterator[JobReport]:
        for holder in list_holders(self.snapshot):
            if holder.report.name != self.name or holder.node_id == self.node_id or not holder.report.can_run:
                continue
            if self.snapshot.is_live(holder.node_id) and not is_about_to_stop(self.snapshot, holder.node_id, self.now):
                yield holder.report
