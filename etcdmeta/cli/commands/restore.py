"""``etcdmeta restore``: restores a backup under a name that has no cluster in etcd, or compares the two."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from etcdmeta.backup.create import READ_TIMEOUT, compare_with_backup, require_etcd_access
from etcdmeta.backup.restore import abort_restore, check_restorable, read_unfinished_restore, restore_backup
from etcdmeta.backup.sources import FOLLOW_TIMEOUT, RecoverySource, ask_agents, wait_for_agents
from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.cli.commands.backup import read_backup
from etcdmeta.cli.runtime.app import DRY_RUN, YES, single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import REFUSED
from etcdmeta.cli.runtime.keep_expired import KeepExpired, find_expired
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession, confirm
from etcdmeta.errors import InvalidInput
from etcdmeta.model.epochs import ID_MARGIN, MAX_ID_MARGIN
from etcdmeta.model.names import pluralize
from etcdmeta.model.times import format_time
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Listing

IdMargin = Annotated[
    int,
    typer.Option(
        "--id-margin",
        metavar="N",
        min=0,
        max=MAX_ID_MARGIN,
        help="How many ids of each kind to skip above all known ones, because lost changes may have used them.",
    ),
]


class RestoreItem(Item, kind="RestoreList", plural="restores"):
    """The result of a restore, or of comparing a backup with a cluster.

    ``state``: planned, restored, verified, different or aborted. ``generation``: that of the restored cluster; null if
    nothing was restored. ``resumedFrom``: number of records that an interrupted restore had already written.
    ``missing``, ``changed``, ``added`` and ``firstDifference`` are set only by ``--verify``. ``idMargin``: how
    many ids of each kind a restore skips.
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
    id_margin: int | None = None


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
    id_margin: IdMargin = ID_MARGIN,
) -> int:
    """Restore a backup into an emptied etcd, or as a copy under a new name (--cluster).

    Ids, users and history are the same as in the backup. The cluster's agents may keep running; if they have newer
    metadata, `etcdmeta cluster recover` restores that instead.
    """
    if (file is None) != abort or (abort and verify):
        raise InvalidInput("give either FILE or --abort", rule="--verify needs FILE")
    session.store(wait=verify)
    if file is None:
        _abort_restore(session)
    elif verify:
        return _verify_restored(session, file)
    else:
        _restore(session, file, keep_expired=keep_expired, id_margin=id_margin)
    return 0


def ask_cluster_agents(
    session: CliSession, addresses: Sequence[str] = (), files: Sequence[RecoverySource] = ()
) -> list[RecoverySource]:
    """`ask_agents` with the session's settings, and the agents that earlier commands have seen."""
    addresses = [*addresses, *KnownAgents(session.settings, session.environ).addresses]
    store, (ca, cert, key) = session.store(), map(session.settings.get, ("cacert", "cert", "key"))
    timeout = min(CONNECT_SECONDS, session.remaining_seconds(CONNECT_SECONDS * 4) / 4)  # leaves time for the rest
    with session.show_progress("asking the agents"):
        return ask_agents(
            store.strategy, store.keyspace, addresses, timeout=timeout, files=files, ca=ca, cert=cert, key=key
        )


def finish_restore(session: CliSession, agents: Sequence[RecoverySource], generation: int) -> None:
    """Wait until the agents that have answered follow the restored cluster, and say what comes next."""
    ca, cert, key = map(session.settings.get, ("cacert", "cert", "key"))
    addresses = [agent.name for agent in agents if agent.generation]
    timeout = min(FOLLOW_TIMEOUT, session.remaining_seconds(FOLLOW_TIMEOUT))
    with session.show_progress("waiting for the agents"):
        late = wait_for_agents(addresses, generation, timeout=timeout, ca=ca, cert=cert, key=key)
    if late:
        session.note(f"not following yet: {', '.join(late)}; see `etcdmeta agent status`", level="warning")
    session.note("plans, repair and retention wait until you release the cluster: see `etcdmeta help recovery`")


def _restore(session: CliSession, file: Path, *, keep_expired: bool, id_margin: int) -> None:
    store = session.store()
    require_etcd_access(store.strategy)
    backup = read_backup(session, file)
    expired, unlimited_policies = find_expired(load_snapshot(backup.records), keep=keep_expired)
    if expired:
        session.note(expired, level="warning")
    if unlimited_policies:
        backup = backup.with_policies(unlimited_policies)
    header, count = backup.header, len(backup.records)
    agents = ask_cluster_agents(session)
    known = [state.snapshot for state in {agent.state for agent in agents} if state]
    deadline = store.internal.deadline(session.remaining_seconds(READ_TIMEOUT))
    unfinished = check_restorable(store.strategy, store.keyspace, backup, deadline, known).marker
    resumed_from = unfinished.done if unfinished else 0
    if (newest := max((agent.generation or 0 for agent in agents), default=0)) > header.generation:
        session.note(
            f"the agents have generation {newest}, and this gives up all changes after generation "
            f"{header.generation}; to keep them, see `etcdmeta cluster recover --dry-run`",
            level="warning",
        )
    session.note(f"{id_margin} ids of each kind are skipped above all known ones")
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
        id_margin=id_margin,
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
            id_margin=id_margin,
            known=known,
        )
    changes = {"state": "restored", "generation": done.generation, "resumed_from": done.resumed_from}
    _print_restore(session, item.model_copy(update=changes), f"restored {source} (generation {done.generation})")
    if done.added_nodes:
        session.note(f"added the nodes that joined after the backup: {', '.join(f'n{i}' for i in done.added_nodes)}")
    finish_restore(session, agents, done.generation)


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
