"""Which nodes probe each other, and which of them a report names ("Unreachable nodes" in schemas/README.md).

Only the nodes with a `ProbeReport` take part. They form a ring in the order of their ids. Only `find_unconfirmed_nodes`
looks at all of them.
"""

from __future__ import annotations

import math
import zlib
from bisect import bisect_left
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from etcdmeta.model.cluster_size import GOLDEN_RATIO, WITNESSES
from etcdmeta.model.entities import MAX_NAMED_IDS
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unreachable import is_over_a_third

SAMPLE_SIZE: Final = 64
"""If a node misses half of the others, fewer than one in 200 samples of this size show a third or less."""


def find_probed_nodes(snapshot: Snapshot, node_id: int) -> set[int]:
    """The up to four nodes that this one probes all the time."""
    return _find_on_ring(snapshot, node_id, _list_distances(snapshot))


def find_probers(snapshot: Snapshot, node_id: int) -> set[int]:
    """The nodes that have this one among their `find_probed_nodes`."""
    return _find_on_ring(snapshot, node_id, [-distance for distance in _list_distances(snapshot)])


def awaits_peer(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node is live, and no other node has reached its present process."""
    record = snapshot.liveness(node_id)
    return record is not None and record.probes is not None and record.probes.awaits_peer


def find_unconfirmed_nodes(snapshot: Snapshot) -> set[int]:
    """The nodes that get new shards last, because they await a peer.

    Empty if they are most of the ring. Then a node has no peer, or all are just starting, or the probers are at fault.
    """
    ring = snapshot.tables.probing_node_ids
    waiting = {node_id for node_id in ring if awaits_peer(snapshot, node_id)}
    return waiting if 2 * len(waiting) <= len(ring) else set()


def choose_sample(snapshot: Snapshot, node_id: int) -> set[int]:
    """The nodes from which this one learns how much of the cluster it reaches: all others, or about `SAMPLE_SIZE`."""
    nodes = len(snapshot.tables.probing_node_ids)
    if nodes <= SAMPLE_SIZE + 1:
        return _find_on_ring(snapshot, node_id, range(nodes))
    # These distances are spread evenly over racks with consecutive ids, and over zones that take turns.
    distances = (int(number * GOLDEN_RATIO % 1 * nodes) for number in range(1, SAMPLE_SIZE + 1))
    return _find_on_ring(snapshot, node_id, distances)


def _list_distances(snapshot: Snapshot) -> tuple[int, ...]:
    """Two are far, because nodes with consecutive ids are often in one rack, and are cut off together."""
    nodes = len(snapshot.tables.probing_node_ids)
    return 1, 2, math.ceil(nodes / 2), math.ceil(nodes * 3 / 4)


def _find_on_ring(snapshot: Snapshot, node_id: int, distances: Iterable[int]) -> set[int]:
    """Empty if the node is not on the ring itself."""
    ring = snapshot.tables.probing_node_ids
    place = bisect_left(ring, node_id)
    if node_id not in ring[place : place + 1]:
        return set()
    return {ring[(place + distance) % len(ring)] for distance in distances} - {node_id}


def is_widespread(snapshot: Snapshot, missed: Collection[int], sample: Collection[int]) -> bool:
    """Whether a node misses over a third of the cluster. ``sample``: see `choose_sample`; it has probed all of them."""
    missed_in_sample = sum(node_id in missed for node_id in sample)
    with_itself = len(sample) + 1
    if is_over_a_third(missed_in_sample, with_itself):
        return True
    return is_over_a_third(len(missed), len(snapshot.tables.live_node_ids))


class _Place(NamedTuple):
    """The order in which missed nodes get the few places in a report. The lower value comes first."""

    is_probed_by_others: bool
    is_new_in_report: bool
    has_enough_reporters: bool
    lot: int


def choose_named(snapshot: Snapshot, node_id: int, missed: Collection[int], *, is_widespread: bool) -> tuple[int, ...]:
    """Those of the missed nodes that the node's report names.

    Different reporters choose different ones, so that each node of a rack gets its two reports. A widespread fault
    condemns nobody in that way, so all its reporters name the same nodes, and most of them can stay silent.
    """
    if is_widespread:
        return choose_ids(missed)
    probed = find_probed_nodes(snapshot, node_id)

    def find_place(other: int) -> _Place:
        reporters = snapshot.unreached_by(other)
        return _Place(
            is_probed_by_others=other not in probed,
            is_new_in_report=node_id not in reporters,
            has_enough_reporters=len(reporters) >= WITNESSES,
            lot=zlib.crc32(f"{node_id} {other}".encode()),
        )

    return tuple(sorted(sorted(missed, key=find_place)[:MAX_NAMED_IDS]))
