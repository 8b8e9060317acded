"""``etcdmeta query``: InfluxQL statements about metadata."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from operator import itemgetter
from typing import Annotated

import typer
from pydantic import JsonValue

from etcdmeta.cli.display.text import escape_unprintable
from etcdmeta.cli.runtime.app import DRY_RUN, YES, single_command, subcommand
from etcdmeta.cli.runtime.destinations import check_destination_arguments, has_user
from etcdmeta.cli.runtime.execute import make_item, note_remaining_data, print_dry_run
from etcdmeta.cli.runtime.exit_codes import PARTLY_DONE, report_error
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.commands.database import DropDatabase
from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.commands.policy import AlterPolicy, DropPolicy
from etcdmeta.commands.query import DropContinuousQuery
from etcdmeta.commands.subscription import CreateSubscription, DropSubscription
from etcdmeta.commands.user import DropUser
from etcdmeta.errors import EtcdMetaError, InvalidInput, NotFound
from etcdmeta.influxql.results import StatementResult, format_cell, format_csv
from etcdmeta.influxql.statements import DropShard, NewPassword, Statement
from etcdmeta.model.names import pluralize
from etcdmeta.model.retention import is_expired
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.reading import MAX_TEXT_BYTES, as_binary, read_text
from etcdmeta.report.databases import make_database_item
from etcdmeta.report.items import Item
from etcdmeta.report.leftover_notices import (
    describe_deleted_files,
    describe_dropped_files,
    describe_dropped_shard,
    describe_expiring_files,
    describe_surplus_copies,
)
from etcdmeta.report.listing import Column, Listing

_EPILOG = """\b
  etcdmeta query 'SHOW DATABASES'
  etcdmeta query 'SHOW RETENTION POLICIES' --db metrics

Statements run in order, and the first error stops them. Those that delete something ask for confirmation first. Those
with a password are accepted only from stdin. --dry-run checks each statement alone against the current metadata."""


class SeriesItem(Item):
    """A table, with InfluxDB's columns and types."""

    name: str
    tags: dict[str, str]
    columns: list[str]
    values: list[list[JsonValue]]


class StatementItem(Item, kind="StatementResultList", plural="statements"):
    """The result of a statement. SHOW has ``series``, the others have a ``summary``."""

    statement: str
    changed: bool
    summary: str
    series: list[SeriesItem]


app = single_command()


@subcommand(app, "query", YES, DRY_RUN, epilog=_EPILOG)
def query(
    session: CliSession,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="Statements, separated by semicolons; - reads stdin.")],
    db: Annotated[str | None, typer.Option("--db", metavar="DB", help="Database for statements without ON.")] = None,
) -> int:
    """Execute InfluxQL statements about metadata, such as SHOW DATABASES."""
    from etcdmeta.influxql.parser import parse_query
    from etcdmeta.store.query import StatementExecutor

    try:
        statements = parse_query(read_text(as_binary(session.stdin), MAX_TEXT_BYTES) if text == "-" else text, db or "")
    except OSError as error:
        raise InvalidInput(f"cannot read standard input: {error.strerror}") from None
    if not statements:
        raise InvalidInput("the query has no statement", remedy="`etcdmeta help influxql` lists the statements")
    if text != "-":
        _check_argument(session, statements)
    session.may_show_old_data = all(statement.is_read_only for statement in statements)
    snapshot, _ = session.read_snapshot()
    if session.dry_run:
        _dry_run(session, statements)
        _note_remaining_data(session, statements, snapshot)
        return 0
    if losses := [f"{each.text} {loss}" for each in statements if (loss := _describe_loss(each, snapshot))]:
        confirm(session, escape_unprintable("; ".join(losses)))
    executor = StatementExecutor(session.store(), hides_tokens=True)
    results: list[StatementResult] = []
    try:
        with session.show_progress("executing statements"):
            for statement in statements:
                results.append(executor.execute(statement, session.remaining_seconds()))  # noqa: PERF401 - for errors
    except (EtcdMetaError, KeyboardInterrupt) as error:
        if not any(result.changed for result in results):
            raise
        # Not `PartlyDone`, which advises to repeat the command: not every query can be repeated.
        session.note(f"only the first {len(results)} of {len(statements)} statements were executed", level="warning")
        return report_error(session, error, code=PARTLY_DONE)
    finally:
        if results:
            _print_results(session, statements, results)
            _note_remaining_data(session, statements[: len(results)], snapshot)
    return 0


def _check_argument(session: CliSession, statements: Sequence[Statement]) -> None:
    actions = [statement.action for statement in statements]
    urls = [url for action in actions if isinstance(action, CreateSubscription) for url in action.destinations]
    if has_user(urls) or any(isinstance(action, NewPassword) for action in actions):
        raise InvalidInput(
            "the query contains a password",
            rule="passwords are not accepted in arguments, which other users of this machine can see",
            remedy="give - as the query, and the statements on stdin",
        )
    check_destination_arguments(session, urls)


def _describe_loss(statement: Statement, snapshot: Snapshot) -> str:
    """Return what a statement deletes, or "" if it needs no confirmation."""
    try:
        match statement.action:
            case DropDatabase(name=name):
                item = make_database_item(snapshot.database(name))
                records = f" and {pluralize(item.custom_records, 'custom record')}" if item.custom_records else ""
                return f"deletes the database with {pluralize(item.shard_groups, 'shard group')}{records}"
            case DropPolicy(database=database, name=name):
                count = snapshot.database(database).policy(name).group_count()
                return f"deletes the policy with {pluralize(count, 'shard group')}"
            case AlterPolicy(database=database, name=name, duration=duration) if duration:
                groups, now = snapshot.database(database).policy(name).groups(), time.time_ns()
                count = sum(is_expired(group.end, duration, now) for group in groups)
                return f"lets {pluralize(count, 'shard group')} expire" if count else ""
            case DropShard(shard_id):
                return f"deletes its data on {pluralize(len(snapshot.shard(shard_id).owners), 'node')}"
            case DropUser() | DropContinuousQuery() | DropSubscription():
                return "cannot be undone"
    except NotFound:  # the statement reports that itself
        return ""
    return ""


def _note_remaining_data(session: CliSession, statements: Sequence[Statement], before: Snapshot) -> None:
    for statement in statements:
        with suppress(NotFound):  # the statement has changed nothing, or an earlier one has created its object
            note_remaining_data(session, *_describe_remaining_data(statement, before))


def _describe_remaining_data(statement: Statement, before: Snapshot) -> list[str]:
    match action := statement.action:
        case DropDatabase():
            return [describe_dropped_files(before, before.database(action.name).policies())]
        case DropPolicy():
            return [describe_dropped_files(before, [before.policy(action.database, action.name)])]
        case AlterPolicy():
            policy = before.policy(action.database, action.name)
            return [describe_expiring_files(policy, action.duration), describe_surplus_copies(policy, action.replicas)]
        case DropShard():
            commands = action.commands(before)
            if group_ids := [each.group_id for each in commands if isinstance(each, DeleteShardGroup)]:
                return [describe_deleted_files(before, group_ids)]
            return [describe_dropped_shard(before, action.shard_id)] if commands else []
    return []


def _dry_run(session: CliSession, statements: Sequence[Statement]) -> None:
    from etcdmeta.store.query import IDEMPOTENT_DROPS, StatementExecutor

    store, items = session.store(), []
    for statement in statements:
        try:
            commands = StatementExecutor(store).commands(statement)
            items += [make_item(command, store.plan(command)) for command in commands]
        except NotFound as error:
            if not isinstance(statement.action, IDEMPOTENT_DROPS):
                raise
            session.note(f"{error.message}; nothing would change")
    print_dry_run(session, items)


def _print_results(session: CliSession, statements: Sequence[Statement], results: Sequence[StatementResult]) -> None:
    output = session.output
    for warning in dict.fromkeys(warning for result in results for warning in result.warnings):
        session.note(warning, level="warning")
    if output.is_table:
        _print_tables(session, results)
    elif output.format in ("csv", "tsv"):
        output.stream.write(format_csv(results, "," if output.format == "csv" else "\t", output.protect))
    elif output.format == "name":
        rows = (row for result in results for row in result.rows)
        output.print_lines(output.protect(format_cell(row.get("name", next(iter(row.values()))))) for row in rows)
    else:
        items = [StatementItem.of(result, statement=statements[index].text) for index, result in enumerate(results)]
        output.print_listing(Listing(StatementItem, items), session.read_snapshot()[1])


def _print_tables(session: CliSession, results: Sequence[StatementResult]) -> None:
    output = session.output
    gap: list[str] = []
    for result in results:
        if result.summary:
            output.print_message(result.summary if result.changed else f"{result.summary}; nothing changed")
        elif not result.series:
            session.note("no results")
        for series in result.series:
            titles = {"name": series.name, "tags": format_cell(series.tags)}
            output.print_lines([*gap, *(f"{key}: {escape_unprintable(text)}" for key, text in titles.items() if text)])
            rows = [["?" if value is None else format_cell(value) for value in row] for row in series.values]
            output.print_table([Column(name, itemgetter(index)) for index, name in enumerate(series.columns)], rows)
            gap = [""]
