"""Commands for the time after a restore: nodes report their files, and an operator releases the cluster.

schemas/README.md has the rules, under "Files after a restore".
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    check_unsigned,
    unchanged,
)
from etcdmeta.errors import ClusterHeld, NotFound, Refused
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.epochs import unaccepted_restore
from etcdmeta.model.files_after_restore_record import FileReport, UnlistedRange
from etcdmeta.model.files_after_restore_rules import kept_files, still_kept, still_released
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

_RANGE_FIELDS = ("policy_id", "database", "policy", "start", "end", "shards")


def require_not_held(snapshot: Snapshot, what: str) -> None:
    """Raises `ClusterHeld`. This needs no compare, because every commit compares the cluster record."""
    if snapshot.is_held:
        raise ClusterHeld(
            f"cannot {what}: the cluster is held after a restore",
            rule="restored metadata can call an owner active that lacks points, so no copy is moved or removed",
            remedy="`etcdmeta cluster files` shows what to do; `etcdmeta cluster release` ends the hold",
        )


class ReleaseCluster(Command):
    """Ends the hold after a restore: plans, repair and retention continue. Kept files stay, see `ReleaseFiles`.

    ``epoch``: the one that the operator has looked at.

    Writes: ``cluster``.
    Errors: `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "release cluster"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = require_epoch(context.snapshot, self.epoch)
        if not cluster.held:
            return unchanged("the cluster is not held")
        return _set_held(cluster, held=False).build("released the cluster: plans, repair and retention continue")


class HoldCluster(Command):
    """Holds the cluster again after its release.

    Writes: ``cluster``.
    Errors: `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "hold cluster"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    epoch: int

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        cluster = require_epoch(context.snapshot, self.epoch)
        if cluster.held:
            return unchanged("the cluster is already held")
        return _set_held(cluster, held=True).build("held the cluster: plans, repair and retention wait")


class RestoreReport:
    """For the commands of nodes after a restore. Reads wait for them, so a read-only cluster allows them."""

    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True

    @property
    def lasting(self) -> bool:
        return False


def require_accepted_epoch(snapshot: Snapshot, epoch: int) -> ClusterRecord:
    """`require_epoch` for a `RestoreReport`, which the store also lets pass before a restore is accepted."""
    if snapshot.has_unaccepted_restore:
        raise unaccepted_restore()
    return require_epoch(snapshot, epoch)


class ReportFiles(RestoreReport, Command):
    """Stores the `FileReport` of a node. Shards that an earlier report of this epoch keeps stay kept.

    ``unlisted`` has the fields of each `UnlistedRange`, and counts only in the first report that ``is_checked``.
    So does ``unnoted``.

    Compares: ``mod(files/N)``.
    Writes: ``files/N``.
    Errors: `NodeNotFound`, `InvalidInput`, `ClusterRestored`, `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "report files"

    node_id: int
    epoch: int
    shards: tuple[int, ...] = ()
    kept: tuple[int, ...] = ()
    is_final: bool = False
    is_checked: bool = False
    unlisted: tuple[tuple[int, str, str, int, int, tuple[int, ...]], ...] = ()

    @staticmethod
    def describe_range(unlisted: UnlistedRange) -> tuple[object, ...]:
        """Returns an item of ``unlisted``."""
        return tuple(getattr(unlisted, name) for name in _RANGE_FIELDS)

    unnoted: tuple[int, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        require_accepted_epoch(snapshot, self.epoch)
        check_unsigned((*self.shards, *self.kept, *self.unnoted), "id")
        node = snapshot.node(self.node_id)
        report = snapshot.file_report(node.id) or FileReport(node_id=node.id, epoch=self.epoch)
        kept, released = still_kept(snapshot, report, self.kept), still_released(snapshot, report)
        if self.is_checked and not report.is_checked:
            ranges = (dict(zip(_RANGE_FIELDS, each, strict=True)) for each in self.unlisted)
            unlisted = tuple(UnlistedRange.model_validate(each) for each in ranges)
            report = report.model_copy(update={"is_checked": True, "unlisted": unlisted, "unnoted": self.unnoted})
        builder = _update(snapshot, report, shards=self.shards, kept=kept, released=released, is_final=self.is_final)
        return builder.build(f"node {node.id} keeps files of {pluralize(len(kept), 'shard')} from before the restore")


class ReleaseFiles(Command):
    """Allows a node to delete the kept files of these shards, after its grace period, or to copy over them.

    Compares: ``mod(files/N)``.
    Writes: ``files/N``.
    Errors: `NodeNotFound`, `NotFound` (the node has not reported such files), `Refused` (there was another restore).
    """

    NAME: ClassVar[str] = "release files"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    node_id: int
    epoch: int
    shard_ids: tuple[int, ...]

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        report = _require_report(context.snapshot, self.node_id, self.epoch)
        new = set(self.shard_ids).difference(report.released)
        if unknown := new.difference(report.kept):
            raise _not_kept(min(unknown))
        if not new:
            return unchanged(f"node {self.node_id} has no such files to release")
        kept, released = tuple(i for i in report.kept if i not in new), (*report.released, *sorted(new))
        builder = _update(context.snapshot, report, kept=kept, released=released)
        return builder.build(f"released the files of {pluralize(len(new), 'shard')} on node {self.node_id}")


def file_releases(
    snapshot: Snapshot, node_ids: Collection[int] | None, shard_ids: Collection[int] | None
) -> list[ReleaseFiles]:
    """The commands that release the kept files of some nodes and shards, None for all. Raises `NotFound`."""
    epoch, missing, commands = snapshot.position.epoch, set(shard_ids or ()), []
    wanted = None if shard_ids is None else set(shard_ids)
    for node_id in node_ids or ():
        _require_report(snapshot, node_id, epoch)
    for node_id, kept in kept_files(snapshot).items():
        chosen = tuple(i for i in kept or () if wanted is None or i in wanted)
        if chosen and (node_ids is None or node_id in node_ids):
            commands.append(ReleaseFiles(node_id=node_id, epoch=epoch, shard_ids=chosen))
            missing.difference_update(chosen)
    if missing:
        raise _not_kept(min(missing))
    return commands


def _not_kept(shard_id: int) -> NotFound:
    return NotFound(
        f"there are no such kept files of shard {shard_id}",
        value=shard_id,
        rule="only files that a node has reported as kept can be released",
        remedy="`etcdmeta cluster files` lists them",
    )


def require_epoch(snapshot: Snapshot, epoch: int) -> ClusterRecord:
    """Raises `Refused` if the cluster was restored since the command's author looked at it."""
    if snapshot.cluster is None or snapshot.cluster.epoch != epoch:
        raise Refused(
            "the cluster was restored in the meantime",
            value=epoch,
            rule="a hold, a release or a report applies only to the state that its author has seen",
            remedy="`etcdmeta cluster files` shows the current state",
        )
    return snapshot.cluster


def _require_report(snapshot: Snapshot, node_id: int, epoch: int) -> FileReport:
    require_epoch(snapshot, epoch)
    report = snapshot.file_report(snapshot.node(node_id).id)
    if report is None:
        raise NotFound(
            f"node {node_id} has not reported its files",
            value=node_id,
            rule="a node reports them after a restore, as soon as its database runs",
            remedy="`etcdmeta cluster files` shows which nodes have",
        )
    return report


def _set_held(cluster: ClusterRecord, *, held: bool) -> TransactionBuilder:
    return TransactionBuilder().put(keys.CLUSTER, encode_record(cluster.model_copy(update={"held": held})))


def _update(snapshot: Snapshot, report: FileReport, **changes: Any) -> TransactionBuilder:
    """Writes the report with changed fields. It may replace one of an earlier epoch."""
    key, row = keys.file_report(report.node_id), snapshot.tables.file_reports.get(report.node_id)
    snapshot.require_readable(f"the file report of node {report.node_id}", "file report", report.node_id)
    builder = TransactionBuilder().put(key, encode_record(report.model_copy(update=changes)))
    return builder.require_absent(key) if row is None else builder.require_mod_revision(key, row[1])
