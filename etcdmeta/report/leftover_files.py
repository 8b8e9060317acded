"""The leftover files that nodes have listed, as items and as a table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from etcdmeta.model.leftover_files_rules import Origin, ShardPlace, find_origin, find_places, has_given_intact_rows
from etcdmeta.model.names import format_policy, list_some
from etcdmeta.model.size_totals import SizeTotal
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.leftover_notices import DELETE_FILES, format_delete_command
from etcdmeta.report.listing import Column, problem_column
from etcdmeta.report.node_advice import advise_on_down_nodes
from etcdmeta.report.size_text import format_size_cell
from etcdmeta.report.text import format_time_to_second


class LeftoverItem(Item):
    """Files of shards that a node no longer owns, and that share a fate.

    - ``origin``: moved (the shard exists on other nodes), deleted (its group is marked as deleted), or dropped (the
      metadata does not have it any more; then ``database`` and ``policy`` are null).
    - ``deleteAt``: when the last of their grace periods ends, by the node's clock. Null if the node keeps files until
      an operator deletes them, or if the period has not begun, because the deleted group is not pruned yet.
    - ``due``: an operator has ended the grace period. ``discarded``: they need no hand-over.
    - ``problem``: why they stay, although their grace period is over or they must be handed over.
    - ``sizeBytes``: what they take on the node's disk, as last reported; null if that is unknown for any of the shards.
      ``minSizeBytes``: the sum of those that are known.
    """

    origin: str
    database: str | None
    policy: str | None
    shards: list[Id]
    delete_at: Time | None
    due: bool
    discarded: bool
    problem: OptionalText
    size_bytes: int | None = None
    min_size_bytes: int = 0


class _Kind(NamedTuple):
    """What the shards of one item have in common."""

    origin: Origin
    database: str | None
    policy: str | None
    has_time: bool
    due: bool
    discarded: bool
    problem: str


def make_leftover_items(snapshot: Snapshot, node_id: int) -> list[LeftoverItem] | None:
    """None if the node has never listed any. Shards that it owns again by now are left out."""
    record = snapshot.leftovers(node_id)
    if record is None:
        return None
    places, due, discarded = find_places(snapshot, record.shard_ids), set(record.due), set(record.discarded)
    names = {(db.id, policy.id): (db.name, policy.name) for db in snapshot.databases() for policy in db.policies()}

    def name(place: ShardPlace | None) -> tuple[str | None, str | None]:
        return (None, None) if place is None else names[place.database_id, place.policy_id]

    shards: dict[_Kind, list[int]] = defaultdict(list)
    times: dict[_Kind, int] = {}
    for batch in record.batches:
        for shard_id in batch.shards:
            place = places.get(shard_id)
            if (origin := find_origin(place, node_id)) is None:
                continue
            problem = batch.problem if origin is Origin.MOVED and shard_id not in discarded else ""
            has_time = batch.delete_at is not None
            kind = _Kind(origin, *name(place), has_time, shard_id in due, shard_id in discarded, problem)
            shards[kind].append(shard_id)
            if batch.delete_at is not None:
                times[kind] = max(batch.delete_at, times.get(kind, batch.delete_at))
    sizes = snapshot.copy_sizes(node_id) if shards else {}

    def make_item(kind: _Kind) -> LeftoverItem:
        shard_ids = sorted(shards[kind])
        known = [sizes[shard_id] for shard_id in shard_ids if shard_id in sizes]
        size = SizeTotal(sum(known), unknown=len(shard_ids) - len(known))
        return LeftoverItem.of(
            kind, shards=shard_ids, delete_at=times.get(kind), size_bytes=size.bytes, min_size_bytes=size.min_bytes
        )

    return sorted(map(make_item, shards), key=lambda item: (not item.problem, item.shards[0]))


class LeftoverRow(NamedTuple):
    """One row of the table. ``fate``: when the files are deleted, in words."""

    node_id: int
    item: LeftoverItem
    fate: str


def make_leftover_rows(snapshot: Snapshot, node_id: int, items: list[LeftoverItem]) -> list[LeftoverRow]:
    return [LeftoverRow(node_id, item, _describe_fate(snapshot, node_id, item)) for item in items]


def _describe_fate(snapshot: Snapshot, node_id: int, item: LeftoverItem) -> str:
    record = snapshot.leftovers(node_id)
    if item.problem:
        return "after a hand-over" if can_push(snapshot, node_id) else "when not needed"
    if snapshot.is_live(node_id) is False:
        return "node is down"
    if item.due:
        return "now"
    if item.delete_at is not None:
        return format_time_to_second(item.delete_at)
    return "on request" if record is None or record.grace is None else "after pruning"


def _describe_source(row: LeftoverRow) -> str | None:
    item = row.item
    return None if item.database is None or item.policy is None else format_policy(item.database, item.policy)


LEFTOVER_COLUMNS: tuple[Column[LeftoverRow], ...] = (
    Column("NODE", lambda row: f"n{row.node_id}", right=True),
    Column("LEFTOVER", lambda row: row.item.origin),
    Column("DB.POLICY", _describe_source, can_shorten=True),
    Column("SHARDS", lambda row: list_some(row.item.shards, 3)),
    Column("DELETION", lambda row: row.fate),
)
SIZE_COLUMN: Column[LeftoverRow] = Column(
    "SIZE", lambda row: format_size_cell(row.item.size_bytes, row.item.min_size_bytes), right=True
)
PROBLEM_COLUMN: Column[LeftoverRow] = problem_column(lambda row: row.item.problem or "")


def advise_on_leftovers(snapshot: Snapshot, rows: Sequence[LeftoverRow], now: int) -> list[Advice]:
    """How to free the space. ``now`` is in nanoseconds.

    ``--discard`` is offered only for the first damaged files whose intact rows the owners have got.
    """
    advice = []
    if any(not (row.item.due or row.item.problem) for row in rows):
        advice.append(Advice(DELETE_FILES, "to free the space now"))
    if stuck := next((row for row in rows if row.item.problem), None):
        shard_id = stuck.item.shards[0]
        down = [owner.node_id for owner in snapshot.shard(shard_id).owners if snapshot.is_live(owner.node_id) is False]
        # Other files probably wait for the same nodes, so their start comes before the deletion.
        advice = advise_on_down_nodes(snapshot, down, now) + advice
        advice.append(Advice(f"etcdmeta shard explain {shard_id}", "shows what the shard needs"))
    for row in rows:
        if row.item.problem and has_given_intact_rows(snapshot, row.node_id, row.item.shards[0]):
            return [*advice, advise_discarding(row.node_id, row.item.shards[0])]
    return advice


def advise_discarding(node_id: int, shard_id: int) -> Advice:
    """For damaged leftover files that have given their intact rows."""
    command = format_delete_command({node_id: [shard_id]})
    return Advice(f"{command} --discard", "gives up the damaged parts; the owners have the intact rows")
