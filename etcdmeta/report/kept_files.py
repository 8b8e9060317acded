"""The files that nodes have beside those that they serve, as items: kept after a restore, or left over."""

from __future__ import annotations

from etcdmeta.model.files_after_restore_rules import kept_files, unmerged_files, was_restored
from etcdmeta.model.names import list_some
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.items import Id, Item
from etcdmeta.report.leftover_files import LeftoverItem, make_leftover_items
from etcdmeta.report.listing import Column, Listing


class KeptFilesItem(Item, kind="KeptFilesList", plural="nodes with files from before a restore"):
    """The files from before a restore that a node keeps. The lists are null if it has not reported its files.

    - ``kept``: shards of which it has files, although it does not serve them.
    - ``unlisted``: those of them that the metadata does not have. Their points cannot be read.
    - ``unmerged``: those of them that the metadata has, and whose serving owners may lack points of these files.
    - ``leftovers``: its other files of shards that it no longer owns. Null if it has never listed any.

    If the cluster was never restored, only nodes with leftover files have an item, and their other lists are empty.
    """

    node: Id
    host: str
    kept: list[Id] | None
    unlisted: list[Id] | None
    unmerged: list[Id] | None
    leftovers: list[LeftoverItem] | None = None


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
        csv_cells={"leftovers": _join_leftover_shards},
        summary={"restored": was_restored(snapshot), "held": snapshot.is_held},
    )


def _join_leftover_shards(item: KeptFilesItem) -> str:
    return ",".join(map(str, sorted(shard_id for leftover in item.leftovers or () for shard_id in leftover.shards)))
