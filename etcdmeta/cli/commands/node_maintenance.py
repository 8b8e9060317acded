"""``etcdmeta node ok-to-stop``, ``start-maintenance`` and ``end-maintenance``: planned restarts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from etcdmeta.admin import maintenance
from etcdmeta.cli.commands.node import app
from etcdmeta.cli.runtime.app import DRY_RUN, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.exit_codes import REFUSED
from etcdmeta.cli.runtime.operator import agent_tls
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.commands.node_maintenance import EndMaintenance, StartMaintenance
from etcdmeta.model.durations import parse_typed_duration
from etcdmeta.report.listing import Listing
from etcdmeta.report.nodes import list_nodes
from etcdmeta.report.stop_check import StopCheck

Nodes = Annotated[list[str], typer.Argument(metavar="NODE", help="Nodes, by id or host.")]


@subcommand(app, "ok-to-stop", epilog="Exit code: 0 yes, 4 no, 5 unknown, 124 no yes within --timeout.")
def ok_to_stop(
    session: CliSession,
    nodes: Nodes,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the answer is yes.")] = False,
    min_copies: Annotated[
        int | None,
        typer.Option(metavar="N", help="Copies that each shard must keep. By default, as many as its writes need."),
    ] = None,
) -> int:
    """Check that reads and writes go on if these nodes stop."""
    store = session.store(wait=not wait)  # The wait also outlasts an etcd that is away at its start.
    with _show_wait(session) as show:
        answer = maintenance.ok_to_stop(
            store,
            *nodes,
            min_copies=min_copies,
            wait=wait,
            timeout=session.remaining_seconds(),
            on_wait=show,
            tls=agent_tls(session),
        )
    for warning in answer.warnings:
        session.note(warning, level="warning")
    if session.output.is_table:
        for line in (answer.headline, *(f"  {reason}" for reason in answer.reasons)):
            session.output.print_message(session.output.complete(line))
    else:
        listing = Listing(StopCheck, [answer.with_flags(session.flags)], name=lambda item: "yes" if item else "no")
        session.output.print_listing(listing, session.read_snapshot()[1])
    return 0 if answer else REFUSED


@subcommand(app, "start-maintenance", DRY_RUN, epilog="The period ends by itself. Starting it again sets a new end.")
def start_maintenance(
    session: CliSession,
    nodes: Nodes,
    period: Annotated[str, typer.Option("--for", metavar="DURATION", help="At most 7d.")] = maintenance.DEFAULT_PERIOD,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="Why; shown with the node and in the history.")] = "",
) -> None:
    """Let nodes be down without a repair or an alert."""
    duration = parse_typed_duration(period, allow_forever=False)
    ids = maintenance.find_node_ids(session.read_snapshot()[0], nodes)
    commands = (StartMaintenance(node_id=node_id, duration=duration, reason=reason) for node_id in ids)
    execute(session, *commands, show=list_nodes(*ids))


@subcommand(app, "end-maintenance", DRY_RUN, epilog="Exit code: 124 if they are not back within --timeout.")
def end_maintenance(
    session: CliSession,
    nodes: Nodes,
    wait: Annotated[bool, typer.Option("--wait", help="First wait until they are live and have caught up.")] = False,
) -> None:
    """End the maintenance period of nodes."""
    if wait and not session.dry_run:
        store = session.store(wait=False)  # The wait also outlasts an etcd that is away at its start.
        with _show_wait(session) as show:
            maintenance.wait_until_back(store, *nodes, timeout=session.remaining_seconds(), on_wait=show)
    ids = maintenance.find_node_ids(session.read_snapshot()[0], nodes)
    execute(session, *(EndMaintenance(node_id=node_id) for node_id in ids), show=list_nodes(*ids))


@contextmanager
def _show_wait(session: CliSession) -> Iterator[maintenance.OnWait]:
    """The first cause stays on the screen, and in the log of a script. Later ones replace each other."""
    first = iter([session.note])
    try:
        yield lambda missing: next(first, session.status_line.draw)(f"waiting: {missing}")
    finally:
        session.status_line.draw("")
