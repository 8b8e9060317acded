"""What the liveness records say about the nodes' clocks. See "Wrong clocks" in schemas/README.md."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_high, median_low
from typing import Final, NamedTuple

from etcdmeta.model.clock_vote import TOLERANCE
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import Liveness
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.model.times import MIN_TIME

MAX_AHEAD_OF_PEERS: Final = MINUTE
_MAX_REPORT_AGE: Final = 6 * MINUTE
"""A node that reports its clock does so about every 5 minutes."""


class ClockOffset(NamedTuple):
    """A clock that is ``offset`` nanoseconds ahead of the others.

    ``is_corrected``: the node uses their time. If it does not, ``ahead_of`` has the nodes that find their own clocks
    behind, and which may be the wrong ones.
    """

    node_id: int
    offset: int
    is_corrected: bool
    ahead_of: tuple[int, ...] = ()


def find_clock_offsets(snapshot: Snapshot) -> list[ClockOffset]:
    """The clocks that an operator should look at. One cause gives one entry."""
    offsets = [
        ClockOffset(record.node_id, report.offset, report.is_corrected)
        for record in _liveness_records(snapshot, snapshot.tables.live_node_ids)
        if (report := record.clock_report) is not None and report.offset
    ]
    if corrected := [each for each in offsets if each.is_corrected]:
        return corrected
    # Two nodes that disagree both report the difference.
    behind = tuple(each.node_id for each in offsets if each.offset < 0)
    return [each._replace(ahead_of=behind) for each in offsets if each.offset > 0] or offsets


def peer_clocks(snapshot: Snapshot, node_id: int) -> list[int]:
    """The times that the live nodes have reported last, except the node ``node_id``. They can be some minutes old.

    In a large cluster, only the nodes with the lowest ids report theirs.
    """
    node_ids = snapshot.tables.live_node_ids[: ClusterSize.of(snapshot).max_speakers]
    records = [record for record in _liveness_records(snapshot, node_ids) if record.node_id != node_id and record.clock]
    if len(records) == 1:  # its correction may only repeat the caller's own clock
        return [records[0].clock]
    return [_corrected_clock(record) for record in records]


def find_reported_time(snapshot: Snapshot) -> int:
    """The median of the `peer_clocks`, for a caller that gives no time. `MIN_TIME` if no node reports its clock."""
    clocks = peer_clocks(snapshot, 0)
    return median_low(clocks) if clocks else MIN_TIME


def is_clock_suspect(snapshot: Snapshot, node_id: int, now: int) -> bool:
    """Whether the records alone speak against the time ``now`` of a node that others could outvote.

    The node's own record can be that of its previous process, which has crashed.
    """
    peers = peer_clocks(snapshot, node_id)
    if len(peers) < 2:
        return False
    record = snapshot.liveness(node_id)
    if record is not None and record.clock_report is not None and record.clock_report.offset:
        return True
    return not median_low(peers) - TOLERANCE <= now <= median_high(peers) + _MAX_REPORT_AGE


def limit_by_peer_clocks(own: int, peers: Sequence[int]) -> int:
    """The smaller of the own clock and the median of the others plus one minute."""
    return min(own, median_low(peers) + MAX_AHEAD_OF_PEERS)


def _corrected_clock(record: Liveness) -> int:
    report = record.clock_report
    return record.clock - report.offset if report is not None and report.is_corrected else record.clock


def _liveness_records(snapshot: Snapshot, node_ids: Sequence[int]) -> list[Liveness]:
    """Leaves out the records of processes whose nodes are unknown or removed."""
    nodes = filter(None, map(snapshot.find_node, node_ids))
    records = (snapshot.liveness(node.id) for node in nodes if node.state != NodeState.REMOVED)
    return list(filter(None, records))
