"""Which shard files the nodes keep after a restore, and whether the owners have pulled from them.

Restored metadata does not know the shards that were created or moved after the backup. So the fact that a node is not
an owner says nothing about its files from before the restore. Each node lists them in a `FileReport`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from etcdmeta.errors import ShardNotFound
from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.files_after_restore_record import FileReport
from etcdmeta.model.holders import list_lacking_owners
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES
from etcdmeta.model.tables import PolicyChildRow


def was_restored(snapshot: Snapshot) -> bool:
    """Whether the snapshot shows a restore. One that an older release accepted may be only in the ledger."""
    cluster = snapshot.cluster
    return cluster is not None and bool(cluster.epochs or cluster.generation_base or snapshot.tables.file_reports)


def kept_files(snapshot: Snapshot) -> dict[int, tuple[int, ...] | None]:
    """By node id, the shards whose files it keeps; None if it has not reported. Empty if there was no restore."""
    reports = {node.id: snapshot.file_report(node.id) for node in snapshot.nodes()} if was_restored(snapshot) else {}
    return {node_id: still_kept(snapshot, report) if report else None for node_id, report in reports.items()}


def is_kept(snapshot: Snapshot, node_id: int, shard_id: int) -> bool:
    """Whether the node has reported that it keeps its files of the shard. Such files are never pushed."""
    return shard_id in (kept_files(snapshot).get(node_id) or ())


def find_unnoted_files(snapshot: Snapshot) -> dict[int, list[int]]:
    """By node id, the kept shards that a restore may have lost. They stop no read, because their range is unknown."""
    start = snapshot.cluster.epoch_start if snapshot.cluster else None
    if start is not None and start.is_move:
        return {}
    found = {}
    for report in filter(None, (snapshot.file_report(node.id) for node in snapshot.nodes())):
        candidates = filter(report.keeps, report.unnoted) if report.is_checked else report.kept
        if shard_ids := [i for i in candidates if i not in snapshot.tables.shards]:
            found[report.node_id] = shard_ids
    return found


def still_kept(snapshot: Snapshot, report: FileReport, more: Iterable[int] = ()) -> tuple[int, ...]:
    """The kept shards of a report and ``more``, without those that were released or that the node serves by now."""
    shard_ids = sorted({*report.kept, *more}.difference(report.released))
    return _without_served(snapshot, report.node_id, shard_ids)


def still_released(snapshot: Snapshot, report: FileReport) -> tuple[int, ...]:
    """The released shards that the node does not serve by now. Nobody has given up the files of a new copy."""
    return _without_served(snapshot, report.node_id, report.released)


def _without_served(snapshot: Snapshot, node_id: int, shard_ids: Iterable[int]) -> tuple[int, ...]:
    owners = _Owners(snapshot)
    return tuple(i for i in shard_ids if owners.of(i).get(node_id) not in SERVING_STATUSES)


def find_owner(snapshot: Snapshot, node_id: int, shard_id: int) -> ShardOwner | None:
    shard = snapshot.find_shard(shard_id)
    return None if shard is None else shard.owner(node_id)


class _Owners:
    """Finds the status of each owner of many shards. A model of each shard would take ten times as long."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._found: dict[int, Mapping[int, str]] = {}

    def of_live(self, shard_id: int) -> Mapping[int, str]:
        """By node id. Empty if the shard does not exist, or its group is deleted."""
        if shard_id not in self._found and (row := self._find_row(shard_id)) is not None:
            self._found.update(self._snapshot.decoder.group_placements(row[0]))
        return self._found.get(shard_id, {})

    def of(self, shard_id: int) -> Mapping[int, str]:
        """Like `of_live`, but also for a deleted group."""
        if statuses := self.of_live(shard_id):
            return statuses
        shard = self._snapshot.find_shard(shard_id)
        return {} if shard is None else {owner.node_id: owner.status for owner in shard.owners}

    def _find_row(self, shard_id: int) -> PolicyChildRow | None:
        with suppress(ShardNotFound):
            return self._snapshot.row_of_shard(shard_id)
        return None


def next_report(
    snapshot: Snapshot, node_id: int, previous: FileReport | None, shard_ids: Collection[int], highest_id: int
) -> FileReport:
    """The report of a node in a restored cluster that has files of ``shard_ids``.

    ``previous``: its last report in this epoch. ``highest_id``: the counter of shard ids.

    A shard stays kept while its files are missing, because a disk may just not be mounted.
    """
    cluster = snapshot.cluster
    assert cluster is not None
    report = previous or FileReport(node_id=node_id, epoch=cluster.epoch)
    report = report.model_copy(update={"released": still_released(snapshot, report)})
    if report.is_final and not cluster.held:
        return report.model_copy(update={"kept": still_kept(snapshot, report)})
    boundary = cluster.highest_shard_before_restore if cluster.epoch_start else None  # older releases store none
    old = tuple(sorted(i for i in shard_ids if boundary is None or not boundary < i <= highest_id))
    # A copy that the restored metadata calls unfinished or failed may have become the only good one. That does not
    # apply to copies that began later, so it counts only directly after a restore.
    # Neither does the id prove then that a file is new: the restore may have skipped too few.
    is_first = previous is None and boundary is not None
    owners = _Owners(snapshot)
    unowned = [i for i in (shard_ids if is_first else old) if node_id not in owners.of(i)]
    kept = still_kept(snapshot, report, (*old, *unowned) if is_first else unowned)
    return report.model_copy(update={"shards": old, "kept": kept, "is_final": not cluster.held})


# --- The merge


@dataclass(frozen=True)
class MergeStatus:
    """How far the owners are with the pulls after a restore.

    - ``done``, ``total``: the serving copies of the shards that the restore, or a loss, has put in doubt.
    - ``problems``: by node id, why it does not report, give its points, or pull. ``remedies``: what to do about that.
    - ``awaited``: the nodes that are expected to report or to pull, and those whose problem can pass by itself.
    """

    done: int
    total: int
    problems: Mapping[int, str]
    awaited: frozenset[int]
    remedies: Mapping[int, str] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return self.done == self.total and not self.problems and not self.awaited


def find_merged_earlier(snapshot: Snapshot, report: FileReport) -> set[int]:
    """The kept shards of a report whose points nodes of 0.7.0 have merged into all owners.

    The points have moved with their shard since. So it counts who has served it then, and who has not copied it since.
    """
    start = snapshot.cluster.epoch_start if snapshot.cluster else None
    reports = [each for each in map(snapshot.file_report, snapshot.tables.file_reports) if each is not None]
    merged_by, served_by = defaultdict[int, set[int]](set), defaultdict[int, set[int]](set)
    for each in reports:
        for shard_id, source in zip(each.merged_shards, each.merged_sources, strict=False):
            if source == report.node_id:
                merged_by[shard_id].add(each.node_id)
        for shard_id in set(each.shards).difference(each.kept, each.released):
            served_by[shard_id].add(each.node_id)

    def is_merged(shard_id: int) -> bool:
        if start is None or (shard := snapshot.find_shard(shard_id)) is None:
            return False
        uncopied = {o.node_id for o in shard.serving_owners() if not (o.attempt and (o.since or 0) > start.began_at)}
        return uncopied | served_by[shard_id] <= merged_by[shard_id]

    return set(filter(is_merged, merged_by.keys() & report.kept))


def unmerged_files(snapshot: Snapshot) -> dict[int, set[int]]:
    """By node id, the kept shards whose files may have points that an owner lacks, or that nobody serves."""
    owners, is_waiting = _Owners(snapshot), bool(list_awaited_nodes(snapshot))

    def is_merged(shard_id: int, node_id: int) -> bool:
        report = snapshot.file_report(node_id)
        if is_waiting or report is None or not report.is_checked:
            return False
        is_served = any(status in SERVING_STATUSES for status in owners.of(shard_id).values())
        return is_served and not list_lacking_owners(snapshot.shard(shard_id), node_id)

    return {n: {i for i in kept or () if not is_merged(i, n)} for n, kept in kept_files(snapshot).items()}
