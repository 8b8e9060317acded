"""Which files are leftovers, which of them need a hand-over, and how a node lists them.

A node's files of a shard are *leftovers* if it is not an owner of the shard in a live group. Files that it keeps after
a restore are not: see `etcdmeta.model.files_after_restore_rules`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import NamedTuple

from etcdmeta.model.doubts import list_sources
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Shard
from etcdmeta.model.holders import awaits_pull
from etcdmeta.model.leftover_files_record import LeftoverBatch
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.snapshot import Snapshot

DEFAULT_GRACE = 24 * 3600 * SECOND
"""What screens assume of a node that has not reported its grace period."""
MAX_ID_BYTES = 320_000
"""For the ids of one list: 100,000 ids below two million. A record has three lists, and holds at most 1 MiB."""
MAX_TIMES = 500
MAX_PROBLEMS = 20
OTHER_PROBLEM = "the log of the node has the reason"


class Origin(StrEnum):
    """Why files are leftovers."""

    MOVED = "moved"
    """The shard exists, and the node is not among its owners."""
    DELETED = "deleted"
    """Its group is marked as deleted."""
    DROPPED = "dropped"
    """The metadata does not have it any more: its database or policy was dropped, or its group was pruned."""


class ShardPlace(NamedTuple):
    """Where the metadata has a shard."""

    database_id: int
    policy_id: int
    is_deleted: bool
    node_ids: Collection[int]


def find_places(snapshot: Snapshot, shard_ids: Iterable[int]) -> dict[int, ShardPlace]:
    """By shard id, without those that do not exist. This makes no models, so it suits 100,000 shards."""
    tables, wanted = snapshot.tables, set(shard_ids)
    places = {}
    for group_id in {tables.shards.get(shard_id) for shard_id in wanted}:
        row = None if group_id is None else tables.groups.get(group_id)
        if row is None:
            continue
        value, _, _, database_id, policy_id = row
        if tables.policy(database_id, policy_id) is None:
            continue
        group = snapshot.decoder.group_patterns(snapshot.decoder.keep_shards(value, wanted))
        for shard_id, pattern in group.shards:
            if shard_id in wanted:
                places[shard_id] = ShardPlace(database_id, policy_id, group.is_deleted, nodes_of(pattern))
    return places


def find_origin(place: ShardPlace | None, node_id: int) -> Origin | None:
    """None if the node's files of a shard at this place are not leftovers."""
    if place is None:
        return Origin.DROPPED
    if place.is_deleted:
        return Origin.DELETED
    return None if node_id in place.node_ids else Origin.MOVED


def find_leftovers(snapshot: Snapshot, node_id: int, shard_ids: Collection[int]) -> dict[int, Origin]:
    """The shards among these whose files on the node are leftovers."""
    places = find_places(snapshot, shard_ids)
    origins = {shard_id: find_origin(places.get(shard_id), node_id) for shard_id in shard_ids}
    return {shard_id: origin for shard_id, origin in origins.items() if origin is not None}


def find_listed_leftovers(snapshot: Snapshot, node_id: int) -> dict[int, Origin]:
    """What the node has listed, without the shards that it owns again by now."""
    record = snapshot.leftovers(node_id)
    return {} if record is None else find_leftovers(snapshot, node_id, record.shard_ids)


def why_files_stay(snapshot: Snapshot, shard: Shard, node_id: int) -> str:
    """Why the node's files may have points that no other live node has intact. Empty if there is no such reason."""
    if all(owner.node_id == node_id for owner in list_sources(snapshot, shard)):
        return "no live owner serves an intact copy"
    if awaits_pull(shard, node_id):
        return "the owners have not pulled from them since a loss"
    return "they were damaged, so the owners may lack some points" if node_id in shard.salvaged_holders else ""


def find_last_copies(snapshot: Snapshot, node_id: int, unlisted: Iterable[int] = ()) -> set[int]:
    """Returns the shards of which the node's files may have points that no other live node has intact.

    It looks at the leftovers that the node has listed, and at the shards in ``unlisted``.
    """
    record = snapshot.leftovers(node_id)
    listed = set() if record is None else record.shard_ids.difference(record.discarded)
    places = find_places(snapshot, listed.union(unlisted))
    shards = (snapshot.shard(shard_id) for shard_id, place in places.items() if not place.is_deleted)
    return {shard.id for shard in shards if why_files_stay(snapshot, shard, node_id)}


def is_known_to_use_copying(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node has shown that it runs `Copying`, which lists and deletes its leftovers.

    Only those jobs write these records. Without one, the node may run them and have had nothing to report.
    """
    tables = snapshot.tables
    return any(node_id in table for table in (tables.leftovers, tables.verifications, tables.starts, tables.size_pages))


def find_released(snapshot: Snapshot, node_id: int) -> set[int]:
    """The shards that need no hand-over, because an operator has released the node's files after a restore."""
    report = snapshot.file_report(node_id)
    return set() if report is None else set(report.released)


def find_discarded(snapshot: Snapshot, node_id: int) -> Collection[int]:
    """The shards that the node must not get, because their discarded points would return with its files.

    A shard leaves this list when the node reports that the files are gone.
    """
    record = snapshot.leftovers(node_id)
    return () if record is None else record.discarded


def has_given_intact_rows(snapshot: Snapshot, node_id: int, shard_id: int) -> bool:
    """Whether the node's damaged leftovers of the shard have no readable row that its owners lack."""
    record, shard = snapshot.leftovers(node_id), snapshot.find_shard(shard_id)
    if record is None or shard is None or not list_sources(snapshot, shard):
        return False  # The owner that got the rows may have lost them.
    if snapshot.is_live(node_id) is False:
        return False  # The node has not seen what has become of the owners since.
    if node_id in shard.salvaged_holders and not awaits_pull(shard, node_id):
        return True
    return any(batch.gave_intact_rows and shard_id in batch.shards for batch in record.batches)


def describe_discarded(node_id: int, shard_id: int) -> str:
    """Why the node cannot get a shard that `find_discarded` returns, and the way out."""
    return (
        f"node {node_id} must first delete its discarded files of shard {shard_id}: "
        f"`etcdmeta cluster delete-files {node_id} --shard {shard_id}`"
    )


# --- The list of a node


class Fate(NamedTuple):
    """What becomes of the files of one shard: see `LeftoverBatch`."""

    delete_at: int | None
    problem: str = ""
    gave_intact_rows: bool = False


def make_batches(fates: Mapping[int, Fate], preferred: Collection[int] = ()) -> tuple[LeftoverBatch, ...]:
    """The batches for the fates of shards, in a bounded size.

    Shards that do not fit are left out until others are deleted. The ``preferred`` ones, and those with a problem, are
    the last to be left out. If there are many different times, neighbours get the latest one among them.
    """

    def urgency(shard_id: int) -> tuple[bool, bool, int]:
        return shard_id not in preferred, not fates[shard_id].problem, shard_id

    listed = {shard_id: fates[shard_id] for shard_id in _take_what_fits(sorted(fates, key=urgency))}
    counts = Counter(fate.problem for fate in listed.values() if fate.problem)
    named = {"", *(problem for problem, _ in counts.most_common(MAX_PROBLEMS))}
    step = _choose_time_step({fate.delete_at for fate in listed.values() if fate.delete_at is not None})
    members: dict[tuple[str, bool, int | None], list[int]] = defaultdict(list)
    for shard_id, fate in sorted(listed.items()):
        problem = fate.problem if fate.problem in named else OTHER_PROBLEM
        # Files with a problem stay, so their times do not matter enough to repeat its text for each.
        period = None if problem or fate.delete_at is None else fate.delete_at // step
        members[problem, fate.gave_intact_rows, period].append(shard_id)
    batches = []
    for (problem, gave_intact_rows, _), shard_ids in members.items():
        times = [time for shard_id in shard_ids if (time := listed[shard_id].delete_at) is not None]
        fate = Fate(max(times, default=None), problem, gave_intact_rows)
        batches.append(LeftoverBatch(shards=tuple(shard_ids), **fate._asdict()))
    return tuple(batches)


def _take_what_fits(shard_ids: Iterable[int]) -> Iterator[int]:
    size = 0
    for shard_id in shard_ids:
        if not 0 <= shard_id < 2**64:
            continue  # a database may list a file whose name only looks like an id
        size += max(1, (shard_id.bit_length() + 6) // 7)  # protobuf stores seven bits in a byte
        if size > MAX_ID_BYTES:
            return
        yield shard_id


def _choose_time_step(times: Collection[int]) -> int:
    step = 60 * SECOND
    while len({time // step for time in times}) > MAX_TIMES:
        step *= 2
    return step
