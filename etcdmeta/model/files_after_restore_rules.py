"""Which shard files the nodes keep after a restore, and which copies must still be merged.

Restored metadata does not know the shards that were created or moved after the backup. So the fact that a node is not
an owner says nothing about its files from before the restore. Each node lists them in a `FileReport`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta.errors import ShardNotFound
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.files_after_restore_record import FileReport, MergeState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus
from etcdmeta.model.tables import PolicyChildRow


def was_restored(snapshot: Snapshot) -> bool:
    """Whether the snapshot shows a restore. One that an older release accepted may be only in the ledger."""
    cluster = snapshot.cluster
    return cluster is not None and bool(cluster.epochs or cluster.generation_base or snapshot.tables.file_reports)


def kept_files(snapshot: Snapshot) -> dict[int, tuple[int, ...] | None]:
    """By node id, the shards whose files it keeps; None if it has not reported. Empty if there was no restore."""
    reports = {node.id: snapshot.file_report(node.id) for node in snapshot.nodes()} if was_restored(snapshot) else {}
    return {node_id: still_kept(snapshot, report) if report else None for node_id, report in reports.items()}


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


# --- Merging


class MergeStep(NamedTuple):
    """The owner ``target`` adds the points that the node ``source`` has of a shard to its own."""

    shard_id: int
    source: int
    target: int


def merge_steps(snapshot: Snapshot) -> Iterator[MergeStep]:
    """All steps of a merge, done or not: from each node that has reported files of a shard, to each other owner.

    Failed owners are no targets: they copy from a serving owner before they serve again. Shards that were created
    since the restore are left out: a file from before it with the same id has the points of another shard.
    """
    start = snapshot.cluster.epoch_start if snapshot.cluster else None
    highest = start.highest_shard if start and start.highest_shard else math.inf
    owners, sources = _Owners(snapshot), defaultdict(list)
    for node in snapshot.nodes():
        if report := snapshot.file_report(node.id):
            kept = set(report.kept)
            for shard_id in kept.union(report.shards):
                if shard_id <= highest and (shard_id in kept or node.id in owners.of_live(shard_id)):
                    sources[shard_id].append(node.id)
    for shard_id, node_ids in sorted(sources.items(), reverse=True):  # the newest data first
        for target, status in owners.of_live(shard_id).items():
            if status in SERVING_STATUSES or status == OwnerStatus.COPYING:
                yield from [MergeStep(shard_id, source, target) for source in node_ids if source != target]


@dataclass(frozen=True)
class MergeStatus:
    """How far the merge is.

    - ``done``, ``total``: steps. Each merges the files that one node has of one shard into one owner.
    - ``problems``: by node id, why it does not take part or why a step of it failed.
    - ``awaited``: the nodes that are expected to answer or to do further steps.
    """

    done: int
    total: int
    problems: Mapping[int, str]
    awaited: frozenset[int]

    @property
    def is_complete(self) -> bool:
        return self.done == self.total and not self.problems and not self.awaited


def merge_status(snapshot: Snapshot, silent: Collection[int] = ()) -> MergeStatus:
    """``silent``: nodes that have not answered in time."""
    problems: dict[int, str] = {}
    awaited: set[int] = set()
    reports = {node.id: report for node in snapshot.nodes() if (report := snapshot.file_report(node.id))}
    for node in snapshot.nodes():
        if snapshot.is_live(node.id) is False:
            problems[node.id] = "is down"
        elif node.id in silent:
            problems[node.id] = "did not answer"
        elif node.id in reports and not node.uses_gate:
            problems[node.id] = "does not use the gate"
        elif not is_merging(snapshot, node.id):
            awaited.add(node.id)
    absent, done, total = {*problems, *awaited}, 0, 0
    results = {node_id: (report.merged, report.failed) for node_id, report in reports.items()}
    for shard_id, source, target in merge_steps(snapshot):
        merged, failed = results.get(target, ((), ()))
        total += 1
        if (shard_id, source) in merged:
            done += 1
        elif (shard_id, source) in failed:
            problems.setdefault(target, f"could not merge {reports[target].failure}")
        elif target in reports and absent.isdisjoint((source, target)):
            awaited.add(target)
    return MergeStatus(done, total, dict(sorted(problems.items())), frozenset(awaited))


def is_merging(snapshot: Snapshot, node_id: int) -> bool:
    report = snapshot.file_report(node_id)
    return report is not None and report.merge == MergeState.RUNNING and snapshot.is_live(node_id) is not False


def unmerged_files(snapshot: Snapshot) -> dict[int, set[int]]:
    """By node id, the kept shards whose files may have points that a serving owner lacks, or that nobody serves."""
    merged = {node.id: report.merged for node in snapshot.nodes() if (report := snapshot.file_report(node.id))}
    owners = _Owners(snapshot)

    def is_merged(shard_id: int, source: int) -> bool:
        serving = [node_id for node_id, status in owners.of(shard_id).items() if status in SERVING_STATUSES]
        return bool(serving) and all((shard_id, source) in merged.get(node_id, ()) for node_id in serving)

    return {n: {i for i in kept or () if not is_merged(i, n)} for n, kept in kept_files(snapshot).items()}


def never_merged_files(snapshot: Snapshot) -> dict[int, set[int]]:
    """By node id, the kept shards that no node has merged. No verification can bring their points to the owners.

    Unlike `unmerged_files`, this does not depend on the present owners, because the points move with their shard.
    """
    kept = {node_id: shard_ids for node_id, shard_ids in kept_files(snapshot).items() if shard_ids}
    reports = filter(None, (snapshot.file_report(node.id) for node in snapshot.nodes()))
    merged = {step for report in reports for step in report.merged} if kept else set()
    return {node_id: {i for i in shard_ids if (i, node_id) not in merged} for node_id, shard_ids in kept.items()}
