"""``etcdmeta restore``: restores a backup under a name that has no cluster in etcd, or compares the two."""

from __future__ import annotations

from typing import Annotated

import typer

from etcdmeta.admin.recovery import AskedAgents, prepare_restore
from etcdmeta.backup.create import compare_with_backup, require_etcd_access
from etcdmeta.backup.restore import abort_restore, read_unfinished_restore
from etcdmeta.backup.sources import FOLLOW_TIMEOUT
from etcdmeta.cli.commands.backup import find_stream, read_backup
from etcdmeta.cli.runtime.app import DRY_RUN, YES, single_command, subcommand
from etcdmeta.cli.runtime.exit_codes import REFUSED
from etcdmeta.cli.runtime.id_margin import IdMargin
from etcdmeta.cli.runtime.keep_expired import KeepExpired
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.cli.runtime.operator import agent_tls
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.errors import InvalidInput
from etcdmeta.model.epochs import describe_id_margin
from etcdmeta.model.names import pluralize
from etcdmeta.model.other_etcd import MOVE_STEPS
from etcdmeta.model.times import format_time
from etcdmeta.report.hold_notices import describe_next_steps
from etcdmeta.report.items import Id, Item
from etcdmeta.report.listing import Listing


class RestoreItem(Item, kind="RestoreList", plural="restores"):
    """The result of a restore, or of comparing a backup with a cluster.

    ``state``: planned, restored, verified, different or aborted. ``generation``: that of the restored cluster; null if
    nothing was restored. ``resumedFrom``: number of records that an interrupted restore had already written.
    ``missing``, ``changed``, ``added`` and ``firstDifference`` are set only by ``--verify``. ``idMargin``: how
    many ids of each kind a restore skips, at least.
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
    file: Annotated[str | None, typer.Argument(metavar="FILE", help="Backup file; - is standard input.")] = None,
    verify: Annotated[
        bool, typer.Option("--verify", help="Compare the cluster with the backup, without changing anything.")
    ] = False,
    abort: Annotated[bool, typer.Option("--abort", help="Remove what an interrupted restore has written.")] = False,
    keep_expired: KeepExpired = False,
    id_margin: IdMargin = None,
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


def finish_restore(session: CliSession, agents: AskedAgents, generation: int) -> None:
    """Wait until the agents that have answered follow the restored cluster, and say what comes next."""
    timeout = min(FOLLOW_TIMEOUT, session.remaining_seconds(FOLLOW_TIMEOUT))
    with session.show_progress("waiting for the agents"):
        late = agents.wait(generation, timeout=timeout)
    if late:
        session.note(f"not following yet: {', '.join(late)}; see `etcdmeta agent status`", level="warning")
    if agents.elsewhere:
        session.note(f"the nodes still use the old etcd; restart them with the new endpoints: see {MOVE_STEPS}")
    else:
        session.note(describe_next_steps(session.store().read_consistent()))


def _restore(session: CliSession, file: str, *, keep_expired: bool, id_margin: int | None) -> None:
    store = session.store()
    addresses = KnownAgents(session.settings, session.environ).addresses
    with session.show_progress(f"reading {file}, and asking the agents"):
        prepared = prepare_restore(
            store,
            file,
            agents=addresses,
            keep_expired=keep_expired,
            tls=agent_tls(session),
            id_margin=id_margin,
            timeout=session.remaining_seconds(),
            stream=find_stream(session, file),
        )
    if prepared.move_refusal is not None and not session.dry_run:
        raise prepared.move_refusal  # before the question
    header, count, resumed_from = prepared.backup.header, len(prepared.backup.records), prepared.resumed_from
    source, warnings = prepared.review()
    for warning in warnings:
        session.note(warning, level="warning")
    item = RestoreItem(
        file=file,
        state="planned",
        cluster=store.cluster_name,
        cluster_id=header.cluster_id,
        backup_generation=header.generation,
        records=count,
        resumed_from=resumed_from,
        id_margin=prepared.skipped_ids,
    )
    if session.dry_run:
        _print_restore(session, item, f"would restore {source}, to cluster {store.cluster_name!r}")
        session.note(describe_id_margin(prepared.skipped_ids))
        return
    resuming = f", and continues after the first {resumed_from} records" if resumed_from else ""
    margin = describe_id_margin(prepared.skipped_ids)
    confirm(session, f"this restores {source}, to cluster {store.cluster_name!r}{resuming}; {margin}")
    with session.show_progress("restoring") as progress:
        done = prepared.run(on_progress=progress.update)
    changes = {
        "state": "restored",
        "generation": done.generation,
        "resumed_from": done.resumed_from,
        "id_margin": done.skipped_ids,
    }
    _print_restore(session, item.model_copy(update=changes), f"restored {source} (generation {done.generation})")
    session.note(describe_id_margin(done.skipped_ids))
    if done.added_nodes:
        session.note(f"added the nodes that joined after the backup: {', '.join(f'n{i}' for i in done.added_nodes)}")
    finish_restore(session, prepared.agents, done.generation)


def _verify_restored(session: CliSession, file: str) -> int:
    """Returns the exit code."""
    backup = read_backup(session, file)
    with session.show_progress("comparing"):
        found = compare_with_backup(session.store(), backup, session.remaining_seconds())
    first = found.first_key.decode("ascii", "backslashreplace")
    item = RestoreItem(
        file=file,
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
