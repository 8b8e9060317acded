"""Which nodes only seem to be down, because all nodes are just getting their leases back.

If all nodes are cut off from etcd for longer than their leases, they return one after the other. To the first ones the
others look dead, although they may have stored every write. What is decided in that moment lasts: a new shard group
would stay on the first nodes for its whole life.
"""

from __future__ import annotations

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness, Node
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState

RETURN_TIME = 10 * SECOND
"""How long after one node the next may take to get its lease back."""


def find_longest_return(snapshot: Snapshot) -> int:
    """How long after the first node the last one may take to get its lease back, in nanoseconds."""
    return max(RETURN_TIME, ClusterSize.of_members(snapshot).return_time)


def find_returning_nodes(snapshot: Snapshot, now: int) -> frozenset[int]:
    """The nodes without a lease that are expected back in a moment. ``now``: nanoseconds since 1970."""
    if not are_all_returning(snapshot, now):
        return frozenset()
    absent = (node for node in snapshot.nodes() if node.id not in snapshot.tables.liveness)
    return frozenset(node.id for node in absent if _has_just_lapsed(node, now))


def are_all_returning(snapshot: Snapshot, now: int) -> bool:
    """Whether all nodes are just getting their leases back.

    False as soon as one node has been live for `find_longest_return`: it proves that etcd could be reached for that
    long. It is also false when no further node has returned for `RETURN_TIME`.
    """
    longest = find_longest_return(snapshot)
    live = []
    for report in map(snapshot.liveness, snapshot.tables.live_node_ids):
        if report is None or not _is_member(snapshot, report.node_id):
            continue
        if not (_was_live_before(snapshot, report, now) and _is_within(longest, report.since, now)):
            return False
        live.append(report)
    if live:
        return any(_is_within(RETURN_TIME, report.since, now) for report in live)
    # If some nodes have no agent, and so no lease, that the others are down does not point to an outage of etcd.
    return all(node.reports_liveness for node in snapshot.nodes())


def _is_member(snapshot: Snapshot, node_id: int) -> bool:
    node = snapshot.find_node(node_id)
    return node is not None and node.state != NodeState.REMOVED


def _was_live_before(snapshot: Snapshot, report: Liveness, now: int) -> bool:
    """Whether this is not the node's first start. A return during a maintenance is not among its interruptions."""
    return bool(report.interruptions) or snapshot.node(report.node_id).is_in_maintenance(now)


def _has_just_lapsed(node: Node, now: int) -> bool:
    """A node that was known to be down before is not expected back."""
    return node.reports_liveness and (not node.down_since or _is_within(RETURN_TIME, node.down_since, now))


def _is_within(duration: int, time: int, now: int) -> bool:
    """The time is of another node's clock. One that is far ahead must not count as recent for long."""
    return abs(now - time) < duration
