"""``etcdmeta job``: the jobs that the nodes' programs have added."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Annotated

import typer

from etcdmeta.admin.jobs import prepare_job_pause, prepare_job_resume
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.cli.display.next_steps import next_lines
from etcdmeta.cli.runtime.app import DRY_RUN, command_group, subcommand
from etcdmeta.cli.runtime.execute import execute
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.jobs import ClusterJobItem, ClusterJobs, find_job_troubles, make_job_listing, read_jobs
from etcdmeta.report.listing import Listing
from etcdmeta.report.verdicts import list_steps

app = command_group("job")

Names = Annotated[list[str], typer.Argument(metavar="NAME", help="Names of jobs.")]


@subcommand(app, "list")
def list_(session: CliSession) -> None:
    """List the jobs with their leaders and their last runs."""
    snapshot, info = session.read_snapshot()
    found, output = _read(session, snapshot), session.output
    output.print_listing(make_job_listing(found, time.time_ns()), info)
    if output.is_table and not session.quiet and (advice := list_steps(find_job_troubles(found))):
        output.print_lines(["", *next_lines(advice, output.render_options())])


@subcommand(app, "pause", DRY_RUN)
def pause(
    session: CliSession,
    names: Names,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="Why; shown with the job and in the history.")] = "",
    force: Annotated[bool, typer.Option("--force", help="Also accept a name that no node has reported.")] = False,
) -> None:
    """Keep jobs from running, and tell their runs to stop."""
    timeout = session.remaining_seconds()
    _run(session, prepare_job_pause(session.store(), *names, reason=reason, force=force, timeout=timeout), names)


@subcommand(app, "resume", DRY_RUN)
def resume(session: CliSession, names: Names) -> None:
    """End a pause, and the wait after failures or crashes."""
    _run(session, prepare_job_resume(session.store(), *names, timeout=session.remaining_seconds()), names)


def _run(session: CliSession, change: PreparedChange, names: list[str]) -> None:
    def show(snapshot: Snapshot) -> Listing[ClusterJobItem]:
        listing = make_job_listing(_read(session, snapshot), time.time_ns())
        return replace(listing, items=[item for item in listing.items if item.name in names])

    execute(session, *change.commands, show=show)


def _read(session: CliSession, snapshot: Snapshot) -> ClusterJobs:
    return read_jobs(session.store(), snapshot, time.monotonic() + session.remaining_seconds(CONNECT_SECONDS))
