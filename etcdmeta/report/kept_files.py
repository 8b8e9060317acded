"""The files that nodes have beside those that they serve, as items: kept after a restore, or left over."""

from __future__ import annotations

from etcdmeta.model.files_after_restore_record import UnlistedRange
from etcdmeta.model.files_after_restore_rules import find_unnoted_files, kept_files, unmerged_files, was_restored
from etcdmeta.model.names import format_policy, list_some, name_nodes
from etcdmeta.model.restore_doubts import list_unlisted_ranges
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.report.advice import Advice
from etcdmeta.report.items import Id, Item, OptionalText, Time
from etcdmeta.report.leftover_files import LeftoverItem, make_leftover_items
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.text import format_period

_MAX_SHARDS_IN_COMMAND = 3


class UnlistedRangeItem(Item):
    """Reads of this range fail, because the node has files of ``shards`` there, which the restored metadata lacks.

    ``policy``: ``DB.POLICY``; null if the range applies to all policies.
    """

    policy: OptionalText
    start: Time
    end: Time
    shards: list[Id]


class KeptFilesItem(Item, kind="KeptFilesList", plural="nodes with files from before a restore"):
    """The files from before a restore that a node keeps. The lists are null if it has not reported its files.

    - ``kept``: shards of which it has files, although it does not serve them.
    - ``unlisted``: those of them that the metadata does not have. Their points cannot be read.
    - ``unmerged``: those of them that the metadata has, and whose serving owners may lack points of these files.
    - ``unlistedRanges``: where reads fail because of these files.
    - ``leftovers``: its other files of shards that it no longer owns. Null if it has never listed any.

    If the cluster was never restored, only nodes with leftover files have an item, and their other lists are empty.
    """

    node: Id
    host: str
    kept: list[Id] | None
    unlisted: list[Id] | None
    unmerged: list[Id] | None
    leftovers: list[LeftoverItem] | None = None
    unlisted_ranges: tuple[UnlistedRangeItem, ...] = ()


def make_files_listing(snapshot: Snapshot) -> Listing[KeptFilesItem]:
    items, unmerged, by_node = [], unmerged_files(snapshot), kept_files(snapshot)
    for node in snapshot.nodes():
        kept, leftovers = by_node.get(node.id, ()), make_leftover_items(snapshot, node.id)
        if node.id not in by_node and not leftovers:
            continue
        lists: dict[str, object] = dict.fromkeys(("kept", "unlisted", "unmerged"))
        if kept is not None:
            unlisted = [i for i in kept if snapshot.find_shard(i) is None]
            listed = unmerged.get(node.id, set()).difference(unlisted)
            lists = {"kept": kept, "unlisted": unlisted, "unmerged": sorted(listed)}
            lists["unlisted_ranges"] = _make_range_items(snapshot, node.id)
        items.append(KeptFilesItem.of(node, node=node.id, leftovers=leftovers, **lists))

    def count(shard_ids: list[int] | None) -> str:
        return "?" if shard_ids is None else f"{len(shard_ids):,}"

    return Listing(
        KeptFilesItem,
        items,
        columns=(
            Column("NODE", lambda item: f"n{item.node}", right=True),
            Column("HOST", lambda item: item.host),
            Column("KEPT", lambda item: count(item.kept), right=True),
            Column("UNLISTED", lambda item: count(item.unlisted), right=True),
            Column("UNMERGED", lambda item: count(item.unmerged), right=True),
            Column("SHARDS", lambda item: "not reported" if item.kept is None else list_some(item.kept, 3) or "-"),
        ),
        name=lambda item: str(item.node),
        csv_cells={"leftovers": _join_leftover_shards, "unlistedRanges": _join_ranges},
        summary={"restored": was_restored(snapshot), "held": snapshot.is_held},
    )


def _make_range_items(snapshot: Snapshot, node_id: int) -> tuple[UnlistedRangeItem, ...]:
    report = snapshot.file_report(node_id)
    ranges = () if report is None else report.kept_unlisted
    return tuple(UnlistedRangeItem.of(each, policy=name_unlisted_policy(each)) for each in ranges)


def name_unlisted_policy(unlisted: UnlistedRange) -> str:
    """Empty if the range applies to all policies."""
    return format_policy(unlisted.database, unlisted.policy) if unlisted.database else ""


RANGE_COLUMNS: tuple[Column[tuple[int, UnlistedRange]], ...] = (
    Column("NODE", lambda row: f"n{row[0]}", right=True),
    Column("UNLISTED IN", lambda row: name_unlisted_policy(row[1]) or "all policies"),
    Column("READS FAIL FOR", lambda row: format_period(row[1].start, row[1].end)),
    Column("SHARDS", lambda row: list_some(row[1].shards, 3)),
)
"""For the result of `list_unlisted_ranges`."""


def advise_on_unlisted_files(snapshot: Snapshot) -> list[Advice]:
    """How to get back the shards that a restore has lost, or to give them up."""
    lost = {node_id: set(shard_ids) for node_id, shard_ids in find_unnoted_files(snapshot).items()}
    for node_id, unlisted in list_unlisted_ranges(snapshot):
        lost.setdefault(node_id, set()).update(unlisted.shards)
    if not lost:
        return []
    shard_ids = sorted(set[int]().union(*lost.values()))
    release = "etcdmeta cluster release-files"
    if len(shard_ids) <= _MAX_SHARDS_IN_COMMAND:
        release += "".join(f" --shard {shard_id}" for shard_id in shard_ids)
    remark = (
        f"The metadata lacks shards whose files are on {name_nodes(lost)}. To get them back, take back the restore "
        "with newer metadata, or write their points again and then release the files."
    )
    return [Advice(remark=remark), Advice("etcdmeta help recovery", "says how"), Advice(release, "gives them up")]


def _join_ranges(item: KeptFilesItem) -> str:
    return ",".join(f"{format_time(each.start)}/{format_time(each.end)}" for each in item.unlisted_ranges)


def _join_leftover_shards(item: KeptFilesItem) -> str:
    return ",".join(map(str, sorted(shard_id for leftover in item.leftovers or () for shard_id in leftover.shards)))
