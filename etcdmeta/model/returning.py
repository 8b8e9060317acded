"""Which nodes only seem to be down, because all nodes are just getting their leases back.

If all nodes are cut off from etcd for longer than their leases, they return one after the other. To the first ones the
others look dead, although they may have stored every write. What is decided in that moment lasts: a new shard group
would stay on the first nodes for its whole life.
"""

from __future__ import annotations

from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.snapshot import Snapshot

RETURN_TIME = 10 * SECOND
"""How long after the first node the others may take to get their leases back."""


def find_returning_nodes(snapshot: Snapshot, now: int) -> frozenset[int]:
    """The nodes without a lease that are expected back in a moment. ``now``: nanoseconds since 1970.

    Empty as soon as one node has been live for `RETURN_TIME`: it proves that etcd could be reached for that long.
    """
    reports = {node.id: snapshot.liveness(node.id) for node in snapshot.nodes()}
    live = [report for report in reports.values() if report is not None]
    if not all(_has_just_returned(report, now) for report in live):
        return frozenset()
    if not live and not all(node.reports_liveness for node in snapshot.nodes()):
        # Some nodes have no agent, and so no lease. That the others are down does not point to an outage of etcd.
        return frozenset()
    return frozenset(node.id for node in snapshot.nodes() if reports[node.id] is None and _has_just_lapsed(node, now))


def _has_just_returned(report: Liveness, now: int) -> bool:
    return bool(report.interruptions) and _is_recent(report.since, now)


def _has_just_lapsed(node: Node, now: int) -> bool:
    """A node that was known to be down before is not expected back."""
    return node.reports_liveness and (not node.down_since or _is_recent(node.down_since, now))


def _is_recent(time: int, now: int) -> bool:
    """The time is of another node's clock. One that is far ahead must not count as recent for long."""
    return abs(now - time) < RETURN_TIME
