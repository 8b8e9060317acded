"""``etcdmeta shard status``, ``show`` and ``wait``: the health of shards.

The other subcommands are in modules of their own: `explain` in `etcdmeta.report.shard_explain`, `map` and `timeline` in
`etcdmeta.cli.commands.shard_map`, and those that change owners in `etcdmeta.cli.commands.shard_owners`. The models for
JSON are imported where they are used, so that the screen of `shard status` appears sooner.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Literal, NamedTuple

import typer

from etcdmeta.cli.commands.shard_options import ShardOptions, make_status_view, parse_shard_id
from etcdmeta.cli.display.shard_screen import status_lines, status_screen
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.app import command_group, subcommand
from etcdmeta.cli.runtime.exit_codes import find_verdict_exit_code
from etcdmeta.cli.runtime.session import CONNECT_SECONDS, CliSession
from etcdmeta.cli.runtime.terminal import format_warning, print_screens, print_via_pager
from etcdmeta.cli.runtime.watching import Watch, WatchedScreen
from etcdmeta.errors import GroupNotFound
from etcdmeta.model.durations import parse_typed_duration
from etcdmeta.model.health import DAMAGED, Health, Heat, NodeAvailability, OwnerDetails, ShardStatus
from etcdmeta.model.names import format_policy, pluralize
from etcdmeta.model.outages import describe_old_data
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.quoting import quote_text
from etcdmeta.report.items import Item
from etcdmeta.report.shard_status import AlarmCheck, ShardFilter, StatusView
from etcdmeta.report.text import describe_copy, format_optional_time, format_size

app = command_group("shard")

ShardIds = Annotated[list[int], typer.Argument(metavar="ID", parser=parse_shard_id, help="Ids of shards.")]

# --- ``shard status``


@subcommand(
    app,
    "status",
    epilog="Filters of different kinds must all match; of several values for one filter, any may match."
    "\n\nExit code: 0 ok, 10 degraded, 11 unavailable, 12 unknown.",
)
def status(
    session: CliSession,
    shards: ShardOptions,
    max_age: Annotated[
        str, typer.Option(metavar="DURATION", help="If the data is older than this, the health is unknown.")
    ] = "30s",
    watch: Watch = False,
    sort: Annotated[Literal["health", "size"], typer.Option(help="The worst first, or the largest.")] = "health",
) -> int:
    """Show the health of shards, problems first, and what to do."""
    output, max_age_seconds = session.output, int(parse_typed_duration(max_age, allow_forever=False)) / 1e9
    alarm_check = AlarmCheck()

    def make_view(snapshot: Snapshot | None = None) -> StatusView:
        view = make_status_view(session, shards, snapshot, max_age=max_age_seconds)
        if sort == "size":
            view = view._replace(statuses=view.statuses.largest_first())
        timeout = min(CONNECT_SECONDS, session.remaining_seconds(CONNECT_SECONDS))
        return alarm_check.complete(view, session.store(), timeout)

    if watch:
        view = ShardStatusScreen(session, make_view).watch()
    else:
        session.store(or_agents=True)
        view = make_view()
        if output.is_table:
            if view.problem and not view.past and not session.quiet:
                session.source_warning.take()  # the first lines of the screen say it
            for warning in view.warnings:
                session.note(warning, level="warning")
            print_via_pager(session, status_lines(view, output.render_options()))
        else:
            from etcdmeta.report.shard_json import make_status_listing

            output.print_listing(make_status_listing(view), view.snapshot_info)
    return find_verdict_exit_code(view.summary.verdict)


# --- ``shard status --watch``


class _ShardRow(NamedTuple):
    """A shard, and the snapshot that has its sizes. A newer one may no longer have the shard."""

    status: ShardStatus
    snapshot: Snapshot

    def copy_sizes(self) -> list[int | None]:
        return [self.snapshot.copy_size(self.status.shard_id, owner.node_id) for owner in self.status.owners]


class ShardStatusScreen(WatchedScreen[StatusView, _ShardRow]):
    """The screen of `shard status`."""

    def __init__(self, session: CliSession, make_view: Callable[[Snapshot], StatusView]) -> None:
        super().__init__(session)
        self._make_view = make_view

    def evaluate(self, snapshot: Snapshot) -> StatusView:
        return self._make_view(snapshot)._replace(is_watched=True)

    def draw(self, view: StatusView) -> list[str]:
        screen = status_screen(view, self.session.output.render_options())
        # With --quiet, the screen has no header to say it, and on a terminal stderr is silent while it is redrawn.
        if view.problem and self.session.quiet and self.session.output.is_terminal:
            return [*format_warning(self.session, describe_old_data(view.snapshot_info.age, view.problem)), *screen]
        return screen

    def summarise(self, view: StatusView) -> object:
        return bool(view.problem), view.summary.verdict, view.summary.by_health

    def find_rows(self, view: StatusView) -> Mapping[int, _ShardRow]:
        return {status.shard_id: _ShardRow(status, view.snapshot) for status in view.statuses}

    def is_same_row(self, before: _ShardRow, after: _ShardRow) -> bool:
        if _comparable_fields(before.status) != _comparable_fields(after.status):
            return False
        return before.snapshot.tables.sizes is after.snapshot.tables.sizes or before.copy_sizes() == after.copy_sizes()

    def make_change_item(self, view: StatusView, action: str, row: _ShardRow) -> Item:
        from etcdmeta.report.shard_json import ShardStatusChangeItem, make_status_item

        shard = make_status_item(row.snapshot, row.status)
        return ShardStatusChangeItem.of(view.snapshot_info, action=action, verdict=view.summary.verdict, shard=shard)


def _comparable_fields(status: ShardStatus) -> tuple[int, Health, Heat, int, tuple[OwnerDetails, ...]]:
    """Return the fields that count as a change. The reason does not: it contains durations, which always grow."""
    return status.revision, status.health, status.heat, status.wanted, status.owners


# --- ``shard show``


@subcommand(app, "show")
def show(session: CliSession, ids: ShardIds) -> None:
    """Show all facts about shards and their owners."""
    from etcdmeta.report.shard_json import make_status_listing

    view = make_status_view(session, ShardFilter(shards=ids))
    statuses = view.select(ids)
    screens = (format_shard_details(status, view.snapshot) for status in statuses)
    print_screens(session, screens, make_status_listing(view, statuses), view.snapshot_info)


def format_shard_details(status: ShardStatus, snapshot: Snapshot) -> list[str]:
    """Format all facts about a shard, one per line."""
    health = f"{status.health} ({status.reason})" if status.reason else str(status.health)
    fields = [
        ("Shard", str(status.shard_id)),
        ("Policy", format_policy(status.database, status.policy)),
        ("Group", str(status.group_id)),
        ("Span", f"{format_optional_time(status.start)} to {format_optional_time(status.end)}"),
        ("Heat", str(status.heat)),
        ("Expires", format_optional_time(status.expires) or "never"),
        ("Size", format_size(snapshot.shard_size(status.shard_id)) or "unknown"),
    ]
    if status.is_deleted:
        fields.append(("Deleted", format_optional_time(status.deleted_at)))
    if status.truncated_at is not None:
        fields.append(("Truncated", format_optional_time(status.truncated_at)))
    fields += [("Health", health), ("Ready", f"{status.ready} of {pluralize(status.wanted, 'owner')}")]
    if not status.is_deleted:
        fields.append(("Writes need", pluralize(status.min_copies, "serving owner")))
    owners = [_format_owner_details(status.shard_id, owner, snapshot) for owner in status.owners]
    fields += [("Owner", text) for text in owners or ["none"]]
    fields += [("Fencing token", str(status.last_attempt)), ("Revision", str(status.revision))]
    return format_fields(fields)


def _format_owner_details(shard_id: int, owner: OwnerDetails, snapshot: Snapshot) -> str:
    node = snapshot.find_node(owner.node_id)
    host = "unknown node" if node is None else node.host
    record, progress = owner.record, owner.progress
    facts = [f"n{owner.node_id} {host}  {owner.shown_status}"]
    facts += describe_copy(progress)
    if progress is not None and progress.bytes_total:
        facts[1] += f" of {format_size(progress.bytes_total)}"
    if owner.missing_bytes:
        facts.append(f"waits for {format_size(owner.missing_bytes)} of free space")
    if (size := snapshot.copy_size(shard_id, owner.node_id)) is not None:
        facts.append(f"{format_size(size)} on disk")
    if record.source is not None:
        facts.append(f"from n{record.source}")
    if record.retries:
        facts.append(f"attempt {record.retries + 1}")
    if record.since is not None:
        facts.append(f"since {format_optional_time(record.since)}")
    if owner.availability is not NodeAvailability.UNREPORTED:
        facts.append(owner.node_state)
    if record.damage:
        facts.append(f"damage: {record.damage}")
    if record.reason not in ("", DAMAGED):
        facts.append(f"reason: {record.reason}")
    return ", ".join(facts)


# --- ``shard wait``

WaitGoal = Literal["ok", "active"]


@subcommand(
    app,
    "wait",
    epilog="Without --timeout, it waits as long as necessary.\n\nExit code: 0 reached, 124 not reached in time.",
)
def wait(
    session: CliSession,
    ids: ShardIds,
    goal: Annotated[
        WaitGoal, typer.Option("--for", help="ok: the health is ok; active: all owners are active.")
    ] = "ok",
) -> None:
    """Wait until shards are healthy, or all their owners active."""
    view: StatusView | None = None

    def find_missing(snapshot: Snapshot) -> str:
        nonlocal view
        view = make_status_view(session, ShardFilter(shards=ids), snapshot)
        return ", ".join(_describe_health(status) for status in view.statuses if not _has_reached(status, goal))

    session.read_snapshot()
    session.wait_for(goal, find_missing, remedy="set a longer --timeout")
    assert view is not None  # `find_missing` was called at least once
    if session.output.is_table:
        session.output.print_lines(
            f"shard {status.shard_id} is {_describe_reached_goal(status, goal)}" for status in view.statuses
        )
    else:
        from etcdmeta.report.shard_json import make_status_listing

        session.output.print_listing(make_status_listing(view), view.snapshot_info)


def _has_reached(status: ShardStatus, goal: WaitGoal) -> bool:
    """Raise `GroupNotFound` if the goal can never be reached, because the shard was deleted."""
    if status.is_deleted:
        raise GroupNotFound(f"group {status.group_id} of shard {status.shard_id} was deleted", value=status.group_id)
    if goal == "ok":
        return status.health is Health.OK
    return bool(status.owners) and all(owner.shown_status == OwnerStatus.ACTIVE for owner in status.owners)


def _describe_reached_goal(status: ShardStatus, goal: WaitGoal) -> str:
    owners = ", ".join(f"n{owner.node_id}" for owner in status.owners)
    return str(status.health) if goal == "ok" else f"active on {owners}"


def _describe_health(status: ShardStatus) -> str:
    return f"shard {status.shard_id} is {status.health}" + (f" ({quote_text(status.reason)})" if status.reason else "")
