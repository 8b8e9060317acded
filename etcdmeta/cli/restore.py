"""``etcdmeta restore``: restores a backup under a cluster name that is not in use, or compares the two."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.backup.create import compare_with_backup, require_etcd_access
from etcdmeta.backup.restore import abort_restore, find_unfinished_restore, read_unfinished_restore, restore_backup
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.cli.app import DRY_RUN, YES, single_command, subcommand
from etcdmeta.cli.backup import read_backup
from etcdmeta.cli.exit_codes import REFUSED
from etcdmeta.cli.items import Id, Item
from etcdmeta.cli.keep_expired import KeepExpired, find_expired
from etcdmeta.cli.output import Listing
from etcdmeta.cli.session import CliSession, confirm
from etcdmeta.errors import InvalidInput
from etcdmeta.model.names import pluralize
from etcdmeta.model.times import format_time


class RestoreItem(Item, kind="RestoreList", plural="restores"):
    """The result of a restore, or of comparing a backup with a cluster.

    ``state``: planned, restored, verified, different or aborted. ``generation``: that of the restored cluster; null if
    nothing was restored. ``resumedFrom``: number of records that an interrupted restore had already written.
    ``missing``, ``changed``, ``added`` and ``firstDifference`` are set only by ``--verify``.
    """

    file: str | None
    state: str
    cluster: str
    cluster_id: Id | None = None
    backup_generation: int | None = None
    generation: int | None = None
    records: int
    resumed_from: int = 0
    missing: int | None = None
    changed: int | None = None
    added: int | None = None
    first_difference: str | None = None


app = single_command()


@subcommand(
    app,
    "restore",
    YES,
    DRY_RUN,
    epilog="The cluster becomes visible when all of it is restored. If a restore is interrupted, run the same command "
    "again to finish it, or use --abort to remove what it has written. Exit code of --verify: 0 identical, 4 "
    "different.",
)
def restore(
    session: CliSession,
    file: Annotated[Path | None, typer.Argument(metavar="FILE", help="Backup file.")] = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Compare the cluster with the backup, without changing anything.")
    ] = False,
    abort: Annotated[bool, typer.Option("--abort", help="Remove what an interrupted restore has written.")] = False,
    keep_expired: KeepExpired = False,
) -> int:
    """Restore a backup under a cluster name that is not in use (--cluster).

    Ids, users and history are the same as before. The cluster gets a new epoch and the next generation.
    """
    if (file is None) != abort or (abort and verify):
        raise InvalidInput("give either FILE or --abort", rule="--verify needs FILE")
    session.store(wait=verify)
    if file is None:
        _abort_restore(session)
    elif verify:
        return _verify_restored(session, file)
    else:
        _restore(session, file, keep_expired=keep_expired)
    return 0


def _restore(session: CliSession, file: Path, *, keep_expired: bool) -> None:
    store = session.store()
    require_etcd_access(store.strategy)
    backup = read_backup(session, file)
    expired, unlimited_policies = find_expired(load_snapshot(backup.records), keep=keep_expired)
    if expired:
        session.note(expired, level="warning")
    if unlimited_policies:
        backup = backup.with_policies(unlimited_policies)
    header, count = backup.header, len(backup.records)
    unfinished = find_unfinished_restore(
        store.strategy, store.keyspace, store.internal.deadline(session.remaining_seconds())
    )
    resumed_from = unfinished[0].done if unfinished and unfinished[0].digest == backup.end.sha256 else 0
    source = (
        f"generation {header.generation} of cluster {header.cluster_id} ({header.cluster}, taken "
        f"{format_time(header.created_at)}): {pluralize(count, 'record')}"
    )
    item = RestoreItem(
        file=str(file),
        state="planned",
        cluster=store.cluster_name,
        cluster_id=header.cluster_id,
        backup_generation=header.generation,
        records=count,
        resumed_from=resumed_from,
    )
    if session.dry_run:
        _print_restore(session, item, f"would restore {source}, to cluster {store.cluster_name!r}")
        return
    resuming = f", and continues after the first {resumed_from} records" if resumed_from else ""
    confirm(session, f"this restores {source}, to cluster {store.cluster_name!r}{resuming}")
    with session.show_progress("restoring") as progress:
        done = restore_backup(
            store.strategy,
            store.keyspace,
            backup,
            source=str(file),
            actor=store.actor,
            now=time.time_ns(),
            report=progress.update,
        )
    changes = {"state": "restored", "generation": done.generation, "resumed_from": done.resumed_from}
    _print_restore(session, item.model_copy(update=changes), f"restored {source} (generation {done.generation})")


def _verify_restored(session: CliSession, file: Path) -> int:
    """Returns the exit code."""
    backup = read_backup(session, file)
    with session.show_progress("comparing"):
        found = compare_with_backup(session.store(), backup, session.remaining_seconds())
    first = found.first_key.decode("ascii", "backslashreplace")
    item = RestoreItem(
        file=str(file),
        state="different" if first else "verified",
        cluster=session.settings.cluster,
        cluster_id=backup.header.cluster_id,
        backup_generation=backup.header.generation,
        records=len(backup.records),
        missing=len(found.missing),
        changed=len(found.changed),
        added=len(found.added),
        first_difference=first or None,
    )
    if not first:
        _print_restore(session, item, f"identical: {pluralize(item.records, 'record')} of cluster {item.cluster_id}")
        return 0
    counts = f"{item.missing} missing, {item.changed} changed, {item.added} added since the backup"
    _print_restore(session, item, f"different: {counts}; the first difference is {first}")
    return REFUSED


def _abort_restore(session: CliSession) -> None:
    store = session.store()
    require_etcd_access(store.strategy)
    marker, _ = read_unfinished_restore(
        store.strategy, store.keyspace, store.internal.deadline(session.remaining_seconds())
    )
    records = (
        f"{marker.done} of {pluralize(marker.records, 'record')} from the restore of "
        f"{marker.source} by {marker.author}, started {format_time(marker.started_at)}"
    )
    item = RestoreItem(file=marker.source, state="planned", cluster=store.cluster_name, records=marker.done)
    if session.dry_run:
        _print_restore(session, item, f"would remove {records}")
        return
    confirm(session, f"this removes {records}")
    abort_restore(store.strategy, store.keyspace)
    _print_restore(session, item.model_copy(update={"state": "aborted"}), f"removed {records}")


def _print_restore(session: CliSession, item: RestoreItem, message: str) -> None:
    session.output.print_result(message, Listing(RestoreItem, [item], name=lambda item: item.cluster))
