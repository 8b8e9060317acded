"""When a shard was last verified, and what was found, according to the nodes' `Verification` records."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.verification_record import MAX_SPANS, Finding, Verification, VerifiedSpan


def last_verified(snapshot: Snapshot, group: ShardGroup, shard: Shard) -> int | None:
    """Every serving owner has shared the shard at this time or later. None if that is not known of any time."""
    times = [last_shared(snapshot, group, shard, owner) for owner in shard.serving_owners()]
    known = [time for time in times if time is not None]
    return min(known) if known and len(known) == len(times) else None


def last_shared(snapshot: Snapshot, group: ShardGroup, shard: Shard, owner: ShardOwner) -> int | None:
    """When this serving owner last shared the copy that it has now. None if that is unknown."""
    record = find_current_record(snapshot, owner.node_id)
    if record is None or owner.damage:
        return None
    return find_reported_time(record, shard.id, group.create_revision, owner.since or 0)


def find_reported_time(record: Verification, shard_id: int, create_revision: int, serves_since: int) -> int | None:
    """The time that the record has for a shard which its node serves. ``create_revision`` is that of the group."""
    if create_revision > record.revision or serves_since > record.reported_at:
        return None  # the node did not have this copy when it made its report
    following = bisect_right(record.verified, shard_id, key=attrgetter("first_shard"))
    if not following:
        return None
    span = record.verified[following - 1]
    return span.time if shard_id <= span.last_shard else None


def findings_of(snapshot: Snapshot, shard_id: int) -> list[tuple[int, Finding]]:
    """The recorded findings for a shard, each with the id of the node that has made it. The newest come last."""
    records = filter(None, (find_current_record(snapshot, node.id) for node in snapshot.nodes()))
    found = [(record.node_id, each) for record in records for each in record.findings if each.shard_id == shard_id]
    return sorted(found, key=lambda pair: pair[1].time)


def find_current_record(snapshot: Snapshot, node_id: int) -> Verification | None:
    """The node's record, unless its spans and findings are from another epoch."""
    record = snapshot.verification(node_id)
    return record if record is not None and record.epoch == snapshot.position.epoch else None


class _Run(NamedTuple):
    """Neighbouring shards of a node that were all verified, between ``earliest`` and ``latest``."""

    first_shard: int
    last_shard: int
    shards: int
    earliest: int
    latest: int
    follows_gap: bool


def summarise_times(times: Sequence[tuple[int, int | None]], limit: int = MAX_SPANS) -> tuple[VerifiedSpan, ...]:
    """At most ``limit`` spans, in order, for all shards of a node: their ids in order, each with its time or None.

    No span covers a shard without a time, or has a later time than any of its shards. Neighbours with similar times are
    joined first. If gaps still leave too many spans, the smallest ones are left out.
    """
    runs, follows_gap = [], True
    for shard_id, time in times:
        if time is not None:
            runs.append(_Run(shard_id, shard_id, 1, time, time, follows_gap))
        follows_gap = time is None
    tolerance = SECOND
    while len(runs) > limit and not all(run.follows_gap for run in runs):
        runs = _join_runs(runs, tolerance)
        tolerance *= 4
    largest = sorted(runs, key=attrgetter("shards"), reverse=True)[:limit]
    return tuple(
        VerifiedSpan(first_shard=run.first_shard, last_shard=run.last_shard, time=run.earliest)
        for run in sorted(largest)
    )


def _join_runs(runs: list[_Run], tolerance: int) -> list[_Run]:
    joined = runs[:1]
    for run in runs[1:]:
        last = joined[-1]
        earliest, latest = min(last.earliest, run.earliest), max(last.latest, run.latest)
        if run.follows_gap or latest - earliest > tolerance:
            joined.append(run)
        else:
            shards = last.shards + run.shards
            joined[-1] = _Run(last.first_shard, run.last_shard, shards, earliest, latest, last.follows_gap)
    return joined
