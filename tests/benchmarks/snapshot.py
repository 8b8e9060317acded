"""Applying a change, following a node's shards, and finding the group of a time, in a small and a large snapshot.

The search is measured up to the stored record (`PolicyView.group_id_at`, then its row), without decoding. The cache of
decoded groups holds all of 100 groups but only a twentieth of 100,000, so it would dominate the result. The search for
recent times with decoding is reported, too.
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from etcdmeta.cache.revisions import Accepted, PublishedSnapshot, Revision
from etcdmeta.consensus.etcd.messages import kv as messages
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store.ownership_stream import OwnershipStream
from tests.benchmarks.dataset import DATABASE, HOUR, group_key, group_value, shuffled, snapshot_of, start_of
from tests.benchmarks.measure import Pair, Result, Scale, Spread, ratio

SMALL = 100
_RECENT = 64
_BATCH = 200
"""Look-ups that are timed together, because a single one is too short for the clock."""


def run(scale: Scale) -> Iterator[Result]:
    small, large = snapshot_of(SMALL), snapshot_of(scale.groups)
    setting = f"no etcd; {scale.groups:,} groups, compared with {SMALL}"
    yield from _apply(scale, setting, small, large)
    yield from _follow(scale, setting, small, large)
    yield from _find(scale, setting, small, large)


# --- Applying changes


class _CommitFeed:
    """A snapshot, and commits to apply to it. Each commit changes the first owner of a random group."""

    def __init__(self, snapshot: Snapshot, groups: int, seed: int) -> None:
        self._published = PublishedSnapshot(0, snapshot)
        self._groups = groups
        self._rng = random.Random(seed)
        self._version = 1
        self._revision = snapshot.revision

    def next(self) -> Revision:
        """Creates the next revision as a watch delivers it, parsed from etcd's bytes."""
        self._version += 1
        self._revision += 1
        group_id = self._rng.randint(1, self._groups)
        status = "leaving" if self._version % 2 else ""
        value = pb.Generation(nonce=self._rng.getrandbits(63), operation_ids=["0" * 36]).SerializeToString()
        events = [
            self._event(group_key(group_id), group_value(group_id, status), group_id + 2, 2),
            self._event(keys.GENERATION, value, 1, self._version),
        ]
        return Revision(self._revision, events)

    def _event(self, key: bytes, value: bytes, create: int, version: int) -> Any:
        put = messages.KeyValue(
            key=key, value=value, create_revision=create, mod_revision=self._revision, version=version
        )
        return messages.Event.FromString(messages.Event(kv=put).SerializeToString())

    def apply(self, revision: Revision) -> float:
        """Applies a revision and returns the duration in seconds."""
        start_time = time.perf_counter()
        outcome = self._published.advance(revision)
        taken = time.perf_counter() - start_time
        if not isinstance(outcome, Accepted):
            raise RuntimeError(f"the change was refused: {outcome}")
        return taken


def _apply(scale: Scale, setting: str, small: Snapshot, large: Snapshot) -> Iterator[Result]:
    feeds = [_CommitFeed(large, scale.groups, seed=1), _CommitFeed(small, SMALL, seed=2)]
    pairs = []
    for _ in range(scale.rounds):
        times: list[list[float]] = [[], []]
        revisions = [[feed.next() for _ in range(scale.operations)] for feed in feeds]
        for turn in zip(*revisions, strict=True):
            for feed, revision, taken in zip(feeds, turn, times, strict=True):
                taken.append(1e6 * feed.apply(revision))
        pairs.append(Pair(*(statistics.median(taken) for taken in times)))
    what = "applying one commit of a random group"
    yield ratio(what, setting, pairs, unit="µs")
    yield Result(what, f"no etcd; {scale.groups:,} groups", Spread.of([p.ours for p in pairs]), "µs")


# --- Following the shards of a node


class _OwnerFeed(_CommitFeed):
    """Its commits change the owner records of node 1, which follows its shards."""

    def __init__(self, snapshot: Snapshot, groups: int, seed: int) -> None:
        super().__init__(snapshot, groups, seed)
        self._stream = OwnershipStream(1)
        self._stream.offer(snapshot, ())
        list(iter(self._stream.poll, None))

    def follow(self) -> float:
        """Applies commits until one changes an owner. Returns the microseconds that the node needs to learn of it."""
        while True:
            self.apply(self.next())
            start_time = time.perf_counter()
            self._stream.offer(self._published.snapshot, ())
            changes = list(iter(self._stream.poll, None))
            taken = time.perf_counter() - start_time
            if changes:
                return 1e6 * taken


def _follow(scale: Scale, setting: str, small: Snapshot, large: Snapshot) -> Iterator[Result]:
    feeds = [_OwnerFeed(large, scale.groups, seed=1), _OwnerFeed(small, SMALL, seed=2)]
    pairs = [_measure_together(scale, [feed.follow for feed in feeds]) for _ in range(scale.rounds)]
    yield ratio("following one change of a node's owner record", setting, pairs, unit="µs")


# --- Finding groups


def _find(scale: Scale, setting: str, small: Snapshot, large: Snapshot) -> Iterator[Result]:
    recent = [
        _TimeLookup(large, _last_groups(scale.groups), seed=3),
        _TimeLookup(small, _last_groups(SMALL), seed=4),
    ]
    found = [_measure_together(scale, [finder.row for finder in recent]) for _ in range(scale.rounds)]
    what = f"group at a time, last {_RECENT} groups, to the record"
    yield ratio(what, setting, found, unit="µs")

    everywhere = _TimeLookup(large, range(1, scale.groups + 1), seed=5)
    dictionary = _DictLookup(scale.groups, seed=6)
    pairs = [_measure_together(scale, [everywhere.row, dictionary.get]) for _ in range(scale.rounds)]
    what = f"group at a time, uniformly random of {scale.groups:,}, to the record ÷ dict.get of that size"
    yield ratio(what, "no etcd", pairs, unit="µs")

    decoded = [_measure_together(scale, [finder.decoded for finder in recent]) for _ in range(scale.rounds)]
    what = f"group at a time, last {_RECENT} groups, decoded"
    yield ratio(what, setting, decoded, unit="µs")


def _last_groups(groups: int) -> range:
    return range(max(1, groups - _RECENT + 1), groups + 1)


class _TimeLookup:
    """Looks up random times of a range of groups."""

    def __init__(self, snapshot: Snapshot, groups: range, seed: int) -> None:
        self._snapshot = snapshot
        rng = random.Random(seed)
        self._times = [start_of(rng.choice(groups)) + rng.randrange(HOUR) for _ in range(20_000)]
        self._next = 0

    def _next_times(self) -> list[int]:
        if self._next + _BATCH > len(self._times):
            self._next = 0
        times = self._times[self._next : self._next + _BATCH]
        self._next += _BATCH
        return times

    def row(self) -> float:
        """Finds the stored records of groups. Returns the microseconds per look-up."""
        times = self._next_times()
        find: Any = self._snapshot.policy(DATABASE).group_id_at  # never None, because every time is in a group
        rows = self._snapshot.tables.groups
        start_time = time.perf_counter()
        for moment in times:
            rows[find(moment)]
        return 1e6 * (time.perf_counter() - start_time) / len(times)

    def decoded(self) -> float:
        """Finds decoded groups. Returns the microseconds per look-up."""
        times = self._next_times()
        find = self._snapshot.policy(DATABASE).group_at
        start_time = time.perf_counter()
        for moment in times:
            find(moment)
        return 1e6 * (time.perf_counter() - start_time) / len(times)


class _DictLookup:
    """The baseline: a look-up in a dict with as many rows as the snapshot."""

    def __init__(self, groups: int, seed: int) -> None:
        self._rows = {group_id: (group_value(group_id), group_id) for group_id in range(1, groups + 1)}
        self._ids = shuffled(groups, 20_000, seed)
        self._next = 0

    def get(self) -> float:
        """Returns the microseconds per look-up."""
        if self._next + _BATCH > len(self._ids):
            self._next = 0
        ids = self._ids[self._next : self._next + _BATCH]
        self._next += _BATCH
        get = self._rows.get
        start_time = time.perf_counter()
        for group_id in ids:
            get(group_id)
        return 1e6 * (time.perf_counter() - start_time) / len(ids)


def _measure_together(scale: Scale, timers: Sequence[Callable[[], float]]) -> Pair:
    times = [[timer() for timer in timers] for _ in range(max(1, scale.operations // 4))]
    return Pair(*(statistics.median(column) for column in zip(*times, strict=True)))
