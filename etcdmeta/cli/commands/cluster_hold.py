"""``etcdmeta cluster files`` and ``delete-files``; ``merge``, ``release`` and ``release-files`` after a restore."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated

import typer

from etcdmeta.admin.hold import describe_merge_problem, incomplete_merge, prepare_file_release, prepare_release
from etcdmeta.admin.leftovers import prepare_file_deletion
from etcdmeta.cli.commands.cluster import app, make_listing
from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.runtime.app import DRY_RUN, YES, Patience, subcommand
from etcdmeta.cli.runtime.execute import execute, note_remaining_data
from etcdmeta.cli.runtime.exit_codes import PARTLY_DONE, PartlyDone
from etcdmeta.cli.runtime.parse import parse_patience
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.base import Command
from etcdmeta.commands.hold import ReleaseFiles
from etcdmeta.commands.leftovers import DeleteLeftovers, DiscardShardFiles
from etcdmeta.copies.merging import PATIENCE_SECONDS, merge_copies, require_mergeable
from etcdmeta.model.files_after_restore_rules import kept_files, was_restored
from etcdmeta.model.merge_status import merge_status, needs_hold
from etcdmeta.model.names import pluralize
from etcdmeta.model.restore_doubts import list_unlisted_ranges
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import Advice
from etcdmeta.report.hold_notices import advise_on_hold
from etcdmeta.report.kept_files import RANGE_COLUMNS, advise_on_unlisted_files, make_files_listing
from etcdmeta.report.leftover_files import (
    LEFTOVER_COLUMNS,
    PROBLEM_COLUMN,
    SIZE_COLUMN,
    advise_on_leftovers,
    make_leftover_rows,
)
from etcdmeta.report.leftover_notices import describe_released_files
from etcdmeta.report.parse import parse_id
from etcdmeta.report.restore_troubles import advise_on_awaited_nodes, find_restore_troubles
from etcdmeta.store import MetaStore

OnlyShards = Annotated[
    list[int] | None,
    typer.Option(metavar="ID", parser=partial(parse_id, what="shard"), help="Only this shard; can be repeated."),
]


@subcommand(
    app,
    "files",
    epilog="LEFTOVER: why the node no longer needs the files; the shard has moved, its group is deleted, or it was "
    "dropped. DELETION: when the grace period ends. That of a deleted group begins after pruning, when retention has "
    "removed its record. Nodes without Copying list no leftover files.\n\n"
    "After a restore, KEPT: shards of which the node has files, although it does not serve them. UNLISTED: those "
    "that the restored metadata does not have. UNMERGED: those whose owners may lack points of these files. ?: the "
    "node has not reported, because its database does not run. A second table has the ranges of time in which reads "
    "fail because of unlisted files.",
)
def files(session: CliSession) -> None:
    """List leftover files, and those kept after a restore."""
    snapshot, info = session.read_snapshot()
    output, listing = session.output, make_files_listing(snapshot)
    rows = [row for item in listing.items for row in make_leftover_rows(snapshot, item.node, item.leftovers or [])]
    if not output.is_table:
        output.print_listing(listing, info)
        return
    if was_restored(snapshot):
        output.print_listing(listing, info)
        if ranges := list_unlisted_ranges(snapshot):
            output.print_lines([""])
            output.print_table(RANGE_COLUMNS, ranges)
        output.print_lines([""] if rows else [])
    if rows or not was_restored(snapshot):
        sizes = [SIZE_COLUMN] if snapshot.tables.sizes else []
        problems = [PROBLEM_COLUMN] if any(row.item.problem for row in rows) else []
        output.print_table([*LEFTOVER_COLUMNS, *sizes, *problems], rows)
    if not rows:
        session.note("no node lists leftover files")
    advice = _advise_on_kept_files(snapshot) + advise_on_leftovers(snapshot, rows, time.time_ns())
    if advice and not session.quiet:
        output.print_lines(["", *next_lines(advice, output.render_options())])


def _advise_on_kept_files(snapshot: Snapshot) -> list[Advice]:
    advice = advise_on_unlisted_files(snapshot)
    advice += advise_on_hold(snapshot) or advise_on_awaited_nodes(snapshot, time.time_ns())
    if not advice and any(kept_files(snapshot).values()):
        return [Advice("etcdmeta cluster release-files", "if you do not need them")]
    return advice


@subcommand(
    app,
    "delete-files",
    YES,
    DRY_RUN,
    epilog="A node that uses Copying, as each DatabaseNode does, keeps the files of shards that were moved, deleted or "
    "dropped for its grace period, a day by default; cluster files lists them. The files of a shard that still exists "
    "stay while no owner serves an intact copy, and after a loss until the owners have pulled from them. A database "
    "that can push its rows also first gives the owners the points that they lack."
    "\n\nExit code 8: a node is down; repeat the command when it is back.",
)
def delete_files(
    session: CliSession,
    nodes: Annotated[list[str] | None, typer.Argument(metavar="NODE", help="Id or host. Default: all.")] = None,
    shard: OnlyShards = None,
    discard: Annotated[
        bool, typer.Option("--discard", help="Skip the hand-over, and give up the points that the owners lack.")
    ] = False,
) -> int:
    """Have leftover files deleted now. Asks for confirmation."""
    store, timeout = session.store(), session.remaining_seconds()
    with session.show_progress("waiting for the nodes to list their files"):
        change = prepare_file_deletion(store, *(nodes or ()), shards=shard or None, discard=discard, timeout=timeout)
    for warning in change.warnings:
        session.note(warning, level="warning")
    if not change.commands:
        session.note("no node has listed such files; nothing changed")
    elif session.dry_run or session.flags.get("yes"):
        session.note(f"without --dry-run {change.question}" if session.dry_run else change.question)
    commands = _list_plannable(store, change.commands) if session.dry_run else change.commands
    execute(session, *commands, show=make_files_listing, question=change.question)
    if change.commands and not session.dry_run:
        session.note("the nodes do that in the background; `etcdmeta cluster files` shows what is left, and why")
    return PARTLY_DONE if change.is_partial and not session.dry_run else 0


def _list_plannable(store: MetaStore, commands: Sequence[Command]) -> Sequence[Command]:
    """Leaves out the deletions of files that only an earlier command would list. A dry run plans each one alone."""
    unlisted = {command.node_id for command in commands if isinstance(command, DiscardShardFiles)}
    later = [command for command in commands if isinstance(command, DeleteLeftovers) and command.node_id in unlisted]
    return [command for command in commands if command not in later or store.plan(command).changed]


@subcommand(
    app,
    "merge",
    DRY_RUN,
    epilog="The nodes merge their copies by themselves, if they use the gate. This command only waits, but holds a "
    "released cluster again if a node gives its files only then. It gives up after --patience without progress, or "
    "after 120 times as long while a live node pulls. Exit code 8: the merge is incomplete; the output says what "
    "each node needs.",
)
def merge(
    session: CliSession,
    patience: Patience = f"{PATIENCE_SECONDS:g}s",
) -> None:
    """After a restore, wait until the owners have all points."""
    seconds = parse_patience(patience)
    snapshot, info = session.read_snapshot()
    require_mergeable(snapshot)
    if holds_again := needs_hold(snapshot):
        session.note("this merge holds the cluster again, until `etcdmeta cluster release`", level="warning")
    if session.dry_run:
        status = merge_status(snapshot)
    else:
        with session.show_progress("waiting for the merge") as meter:
            meter.unit = "copies"
            status = merge_copies(
                session.store(),
                report=lambda status: meter.update(status.done, status.total),
                patience=seconds,
                timeout=session.remaining_seconds(),
            )
        snapshot, info = session.read_snapshot()
    output, done = session.output, f"merged {status.done:,} of {pluralize(status.total, 'copy', 'copies')}"
    if not output.is_table:
        listing = make_files_listing(snapshot)
        problems = {str(node_id): text for node_id, text in status.problems.items()}
        summary = {"merged": status.done, "copies": status.total, "complete": status.is_complete, "problems": problems}
        output.print_listing(replace(listing, summary={**listing.summary, **summary}), info)
    elif session.dry_run:
        output.print_message(f"would wait for {pluralize(status.total - status.done, 'copy', 'copies')}")
        for node_id in status.problems:
            session.note(describe_merge_problem(status, node_id), level="warning")
    elif status.is_complete:
        output.print_message(done)
        if snapshot.is_held or holds_again:
            session.note("Next: `etcdmeta cluster release`")
    for trouble in find_restore_troubles(snapshot, time.time_ns()):
        session.note(f"{trouble.words}; see `etcdmeta cluster files`", level="warning")
    if not status.is_complete and not session.dry_run:
        raise PartlyDone(done, incomplete_merge(status))


@subcommand(app, "release", YES, DRY_RUN, epilog="Files that the nodes keep stay until you release them, too.")
def release(session: CliSession) -> None:
    """After a restore, let plans, repair and retention continue."""
    change = prepare_release(session.store(), timeout=session.remaining_seconds())
    for warning in change.warnings:
        session.note(warning, level="warning")
    execute(session, *change.commands, show=partial(make_listing, session), question=change.question)


@subcommand(app, "release-files", YES, DRY_RUN, epilog="The nodes delete the files after their grace period.")
def release_files(
    session: CliSession,
    nodes: Annotated[
        list[str] | None, typer.Argument(metavar="NODE", help="Id or host. Default: all that have reported.")
    ] = None,
    shard: OnlyShards = None,
) -> None:
    """Give up the files that nodes keep after a restore."""
    timeout = session.remaining_seconds()
    change = prepare_file_release(session.store(), *(nodes or ()), shards=shard or None, timeout=timeout)
    for warning in change.warnings:
        session.note(warning, level="warning")
    if not change.commands:
        session.note("no node has reported such files; nothing changed")
    elif session.dry_run or session.flags.get("yes"):
        session.note(change.question)
    execute(session, *change.commands, show=make_files_listing, question=change.question)
    released = {each.node_id: each.shard_ids for each in change.commands if isinstance(each, ReleaseFiles)}
    note_remaining_data(session, describe_released_files(session.store().latest(), released))
