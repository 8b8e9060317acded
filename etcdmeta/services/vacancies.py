"""Decides when a process competes for a service that has no leader.

An attempt costs etcd up to three writes, and all agents find the same vacancy. So they compete in waves, without any
coordination: first the node that has been live the longest, then four times as many nodes in each wave. The waves grow
because nobody knows which nodes run services. Only the leader lock decides who leads.
"""

from __future__ import annotations

from dataclasses import dataclass

from etcdmeta.model.snapshot import Snapshot

_WAVE_GROWTH = 4
_MIN_WAVE_SECONDS = 0.25
_CALLS_PER_ATTEMPT = 4
"""The read that finds the vacancy, and the read, the lease and the transaction of `LeaderLock.try_acquire`."""


@dataclass(slots=True)
class Vacancy:
    """A service without a leader. ``found_at``: monotonic seconds."""

    found_at: float
    slowest_read: float = 0.0
    """The seconds of the slowest read that has shown this vacancy."""

    def turn_at(self, wave: int) -> float:
        """When a process of this wave competes. Each earlier wave gets the time that an attempt takes."""
        return self.found_at + wave * (_MIN_WAVE_SECONDS + _CALLS_PER_ATTEMPT * self.slowest_read)


def find_wave(snapshot: Snapshot, node_id: int) -> int:
    """The wave of a node, from 0. Processes without a node are few, and belong to the first."""
    if not node_id:
        return 0
    nodes_ahead, wave = _count_nodes_ahead(snapshot, node_id), 0
    while nodes_ahead >= _WAVE_GROWTH**wave:
        wave += 1
    return wave


def _count_nodes_ahead(snapshot: Snapshot, node_id: int) -> int:
    """A snapshot with a node's key also has all older keys. So nodes that start at once get different numbers."""
    created = {live_id: create_revision for live_id, (_, _, create_revision) in snapshot.tables.liveness.items()}
    if node_id not in created:
        return len(snapshot.tables.nodes)
    return sum(revision < created[node_id] for revision in created.values())
