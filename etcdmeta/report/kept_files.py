"""The files that nodes keep after a restore, as items."""

from __future__ import annotations

from etcdmeta.model.kept_files import kept_files, unmerged_files, was_restored
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.text import list_some


class KeptFilesItem(Item, kind="KeptFilesList", plural="nodes with files from before a restore"):
    """The files from before a restore that a node keeps. The lists are null if it has not reported its files.

    - ``kept``: shards of which it has files, although it does not serve them.
    - ``unlisted``: those of them that the metadata does not have. Their points cannot be read.
    - ``unmerged``: those of them that the metadata has, and whose serving owners may lack points of these files.
    """

    node: Id
    host: str
    kept: list[Id] | None
    unlisted: list[Id] | None
    unmerged: list[Id] | None


def make_files_listing(snapshot: Snapshot) -> Listing[KeptFilesItem]:
    items, unmerged = [], unmerged_files(snapshot)
    for node_id, kept in kept_files(snapshot).items():
        lists: dict[str, object] = dict.fromkeys(("kept", "unlisted", "unmerged"))
        if kept is not None:
            unlisted = [i for i in kept if snapshot.find_shard(i) is None]
            lists = {"kept": kept, "unlisted": unlisted, "unmerged": sorted(unmerged[node_id].difference(unlisted))}
        items.append(KeptFilesItem.of(snapshot.node(node_id), node=node_id, **lists))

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
        summary={"restored": was_restored(snapshot), "held": snapshot.is_held},
    )
