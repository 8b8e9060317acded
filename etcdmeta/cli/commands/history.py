"""``etcdmeta history``: shows who changed what, and when, from the ledger of operations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Annotated, Any

import typer

from etcdmeta.cli.display.output import check_streaming_format, print_streamed_item
from etcdmeta.cli.display.pipes import has_reader
from etcdmeta.cli.runtime.app import single_command, subcommand
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import InvalidInput
from etcdmeta.report.history import describe_entry, make_history_item, make_history_listing
from etcdmeta.report.parse import check_time_range, parse_id, parse_policy, parse_time_argument
from etcdmeta.report.text import format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import TouchedKey


app = single_command()

_OptionalList = list[str] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class SubjectOptions:
    """The options that select operations by the objects that they changed."""

    db: Annotated[
        _OptionalList,
        typer.Option("--db", metavar="NAME", help="Only changes to this database, and its problems; repeatable."),
    ] = None
    rp: Annotated[
        _OptionalList, typer.Option("--rp", metavar="DB.POLICY", help="Only changes to this retention policy.")
    ] = None
    group: Annotated[_OptionalList, typer.Option("--group", metavar="ID", help="Only changes to this shard group.")] = (
        None
    )
    shard: Annotated[
        _OptionalList,
        typer.Option("--shard", metavar="ID", help="Only changes to this shard's group, and reports on its copies."),
    ] = None
    node: Annotated[
        _OptionalList,
        typer.Option("--node", metavar="NODE", help="Only changes to this node and its copies, and its problems."),
    ] = None
    name: Annotated[
        _OptionalList, typer.Option("--name", metavar="USER", help="Only changes to this database user.")
    ] = None
    plan: Annotated[_OptionalList, typer.Option("--plan", metavar="ID", help="Only changes to this plan.")] = None

    def resolve(self, snapshot: Snapshot) -> tuple[TouchedKey, ...]:
        """Return the filters for the store's history. Raises `InvalidInput`, `NotFound`."""
        from etcdmeta.store import touched_keys

        subjects: tuple[tuple[str, list[str] | None, Callable[[str], Any]], ...] = (
            ("database", self.db, str),
            ("policy", self.rp, parse_policy),
            ("group", self.group, lambda text: parse_id(text, "shard group")),
            ("shard", self.shard, lambda text: parse_id(text, "shard")),
            ("node", self.node, lambda text: snapshot.node(text).id),
            ("user", self.name, str),
            ("plan", self.plan, lambda text: parse_id(text, "plan")),
        )
        found = [touched_keys(snapshot, noun, parse(name)) for noun, names, parse in subjects for name in names or ()]
        return tuple(chain.from_iterable(found))


@subcommand(
    app,
    "history",
    epilog="If several of --db, --rp, --group, --shard, --node, --name and --plan are given, a match with any of them "
    "counts. With --follow the newest operations are printed last, and the command runs until Ctrl-C (exit code 130).",
)
def history(
    session: CliSession,
    limit: Annotated[int, typer.Option("--limit", "-n", metavar="N", min=1, help="Maximum number of operations.")] = 50,
    actor: Annotated[
        _OptionalList, typer.Option(metavar="NAME", help="Only operations by this actor (USER@MACHINE); repeatable.")
    ] = None,
    since: Annotated[
        int | None,
        typer.Option(
            metavar="TIME",
            parser=parse_time_argument,
            help="Only from this time on: RFC 3339, now-2h, or nanoseconds since 1970.",
        ),
    ] = None,
    operation: Annotated[str | None, typer.Option(metavar="ID", help="Only the operation with this id.")] = None,
    until: Annotated[
        int | None, typer.Option(metavar="TIME", parser=parse_time_argument, help="Only up to this time.")
    ] = None,
    command: Annotated[
        _OptionalList,
        typer.Option(metavar="NAME", help="Only commands that start with this, such as 'create database' or drop."),
    ] = None,
    *,
    subjects: SubjectOptions,
    show_all: Annotated[bool, typer.Option("--all", help="Also show the routine reports of the nodes.")] = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Continue to print operations as they happen.")
    ] = False,
) -> None:
    """Show who changed what, and when problems began and ended: the newest first.

    The actor is USER@MACHINE. It is followed by "via AGENT" if an agent has committed the operation, and by "as NAME"
    if the committing process has signed in to etcd with a password.

    Times are by the clock of the machine that issued the operation. An operation is shown as void if its result was
    unknown at first, and it is proven that it did not happen.

    The table leaves out the routine reports of the nodes, and the other formats only their reports of sizes. --all or
    --command shows them. `etcdmeta help last-night` explains the entries about problems.
    """
    actors = frozenset(actor) if actor else None
    commands = tuple(command or ())
    check_time_range(since, until)
    if follow:
        check_streaming_format(session.output)
        if operation is not None:
            raise InvalidInput("--follow cannot be used with --operation", rule="a finished operation never changes")
    store = session.store()
    snapshot, info = session.read_snapshot()
    touching = subjects.resolve(snapshot)
    with_sizes = show_all or operation is not None
    with_routine = with_sizes or not session.output.is_table
    entries = store.history(
        limit=limit + 1,  # One more shows whether the limit hides any.
        operation_id=operation,
        actors=actors,
        commands=commands,
        since=since,
        until=until,
        touching=touching,
        timeout=session.remaining_seconds(),
        with_sizes=with_sizes,
        with_routine=with_routine,
    )
    is_cut, entries = len(entries) > limit, entries[-limit:]
    if not follow:
        session.output.print_listing(make_history_listing(entries[::-1]), info)
        if is_cut and since is not None:
            oldest = format_time_to_second(entries[0].time)
            session.note(f"this list reaches back only to {oldest}; raise --limit to see more")
        return
    new_entries = store.follow_history(
        after=max((entry.revision for entry in entries), default=snapshot.revision),
        actors=actors,
        commands=commands,
        until=until,
        touching=touching,
        with_sizes=with_sizes,
        with_routine=with_routine,
    )
    session.note("following the history; press Ctrl-C to stop")
    for entry in chain(entries, new_entries):
        item = make_history_item(entry)
        generation = "-" if item.generation is None else item.generation
        line = f"{format_time_to_second(item.time)}  {generation}  {item.actor}  {describe_entry(item)}"
        print_streamed_item(session.output, item, info, line)
        if not has_reader(session.stdout):
            return
