"""The steps after a restore: merge the copies, release the cluster, and give up the files that nodes keep."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.commands.hold import ReleaseCluster, file_releases
from etcdmeta.copies.merging import PATIENCE_SECONDS, merge_copies
from etcdmeta.errors import NodeUnavailable
from etcdmeta.model.files_after_restore_rules import MergeStatus, unmerged_files, was_restored
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.hold_notices import describe_kept_files, describe_release
from etcdmeta.report.kept_files import KeptFilesItem, make_files_listing
from etcdmeta.report.parse import check_shard_id
from etcdmeta.store import MetaStore
from etcdmeta.store.reading import require_cluster


def kept_files(store: MetaStore) -> list[KeptFilesItem]:
    """The files from before a restore that each node keeps."""
    snapshot = require_cluster(store, store.snapshot())
    return list(make_files_listing(snapshot).items) if was_restored(snapshot) else []


def merge(
    store: MetaStore,
    *,
    patience: float = PATIENCE_SECONDS,
    timeout: float | None = None,
    on_progress: Callable[[MergeStatus], None] = lambda _status: None,
) -> MergeStatus:
    """After a restore, give owners the points of all copies. A cluster that was released is held again.

    Raises `Refused` unless the databases use the gate; `NodeUnavailable` if a node could not merge, or was silent for
    ``patience`` seconds; and `WaitTimedOut`. Another call does only what is left.
    """
    status = merge_copies(store, report=on_progress, patience=patience, timeout=timeout)
    if not status.is_complete:
        raise incomplete_merge(status)
    return status


def incomplete_merge(status: MergeStatus) -> NodeUnavailable:
    causes = "".join(f"; n{node_id} {text}" for node_id, text in status.problems.items())
    remedy = (
        "start or repair the databases of these nodes, and run `etcdmeta cluster merge` again; "
        "if only damaged files are left, `etcdmeta cluster release` goes on without the rest of their points"
    )
    return NodeUnavailable(f"the merge is incomplete{causes}", remedy=remedy)


def prepare_release(store: MetaStore, *, timeout: float | None = None) -> PreparedChange:
    """Prepare to let plans, repair and retention continue. The warnings say what they will delete or miss."""
    snapshot = require_cluster(store, store.read_consistent(timeout))
    commands = [ReleaseCluster(epoch=snapshot.position.epoch)]
    if not snapshot.is_held:
        return PreparedChange(store, commands)
    question = "this lets plans, repair and retention remove copies again"
    return PreparedChange(store, commands, question, describe_release(snapshot))


def prepare_file_release(
    store: MetaStore, *nodes: int | str, shards: Collection[int] | None = None, timeout: float | None = None
) -> PreparedChange:
    """Prepare to give up kept files: by default of all nodes that have reported, and all shards.

    Raises `InvalidInput` and `NotFound`.
    """
    for shard_id in shards or ():
        check_shard_id(shard_id)
    snapshot = require_cluster(store, store.read_consistent(timeout))
    commands = file_releases(snapshot, [snapshot.node(node).id for node in nodes] or None, shards)
    released = {command.node_id: command.shard_ids for command in commands}
    return PreparedChange(store, commands, _describe_loss(snapshot, released) if commands else "")


def _describe_loss(snapshot: Snapshot, released: Mapping[int, Collection[int]]) -> str:
    unmerged = unmerged_files(snapshot)
    lost = sorted({i for node_id, shard_ids in released.items() for i in unmerged[node_id].intersection(shard_ids)})
    text = f"this deletes the files of {describe_kept_files(released)}"
    if lost:
        return f"{text}; they may have the only copy of points of {pluralize(len(lost), 'shard')}: {list_some(lost)}"
    return f"{text}; all of them were merged into the owners"
