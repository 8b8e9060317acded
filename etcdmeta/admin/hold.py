"""The steps after a restore: wait for the merge, release the cluster, and give up the files that nodes keep."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.commands.hold import ReleaseCluster, file_releases
from etcdmeta.copies.merging import PATIENCE_SECONDS, merge_copies
from etcdmeta.errors import NodeUnavailable
from etcdmeta.model.files_after_restore_record import UnlistedRange
from etcdmeta.model.files_after_restore_rules import MergeStatus, unmerged_files, was_restored
from etcdmeta.model.names import list_some, pluralize
from etcdmeta.model.restore_doubts import list_unlisted_ranges
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.hold_notices import describe_kept_files, describe_release
from etcdmeta.report.kept_files import KeptFilesItem, make_files_listing, name_unlisted_policy
from etcdmeta.report.parse import check_shard_id
from etcdmeta.report.plan_review import describe_shard_data
from etcdmeta.report.text import format_period
from etcdmeta.store import MetaStore
from etcdmeta.store.reading import require_cluster

_MAX_REMEDIES = 3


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
    """After a restore, wait until the owners have pulled the points of all copies.

    It holds a released cluster again if a node gives its files only then.

    Raises `Refused` unless the databases use the gate; `NodeUnavailable` if a node needs an operator, or after
    ``patience`` seconds without progress (120 times as long while a live node pulls); and `WaitTimedOut`.
    """
    status = merge_copies(store, report=on_progress, patience=patience, timeout=timeout)
    if not status.is_complete:
        raise incomplete_merge(status)
    return status


def incomplete_merge(status: MergeStatus) -> NodeUnavailable:
    causes = "".join(f"; n{node_id} {text}" for node_id, text in status.problems.items())
    remedies = [f"n{node_id}: {remedy}" for node_id, remedy in status.remedies.items()]
    remedy = "; ".join(remedies[:_MAX_REMEDIES]) or "see `etcdmeta shard status`"
    return NodeUnavailable(f"the merge is incomplete{causes}", remedy=remedy)


def describe_merge_problem(status: MergeStatus, node_id: int) -> str:
    return f"n{node_id} {status.problems[node_id]}; {status.remedies[node_id]}"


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
    if not commands:
        return PreparedChange(store, commands)
    return PreparedChange(store, commands, _describe_loss(snapshot, released), _warn_of_ranges(snapshot, released))


def _describe_loss(snapshot: Snapshot, released: Mapping[int, Collection[int]]) -> str:
    unmerged = unmerged_files(snapshot)
    lost = sorted({i for node_id, shard_ids in released.items() for i in unmerged[node_id].intersection(shard_ids)})
    text = f"this deletes the files of {describe_kept_files(released)}"
    if not lost:
        return f"{text}; all of them were merged into the owners"
    text += f"; they may have the only copy of points of {pluralize(len(lost), 'shard')}: {list_some(lost)}"
    if listed := [shard_id for shard_id in lost if shard_id in snapshot.tables.shards]:
        text += f"; the owners of {describe_shard_data(snapshot, listed)} will not get these points"
    return text


def _warn_of_ranges(snapshot: Snapshot, released: Mapping[int, Collection[int]]) -> list[str]:
    """Says for each policy which time the released files of unlisted shards cover."""
    chosen = {node_id: set(shard_ids) for node_id, shard_ids in released.items()}
    by_policy: dict[str, list[UnlistedRange]] = {}
    for node_id, unlisted in list_unlisted_ranges(snapshot):
        if not chosen.get(node_id, set()).isdisjoint(unlisted.shards):
            by_policy.setdefault(name_unlisted_policy(unlisted) or "all policies", []).append(unlisted)
    periods = {
        name: format_period(min(each.start for each in ranges), max(each.end for each in ranges))
        for name, ranges in sorted(by_policy.items())
    }
    return [f"reads of {name} within {period} will lack the points of these files" for name, period in periods.items()]
