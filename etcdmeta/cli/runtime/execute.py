"""Executes commands and prints what they changed, or with ``--dry-run`` what they would change."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BeforeValidator, JsonValue

from etcdmeta.cli.display.output import Output
from etcdmeta.cli.runtime.exit_codes import PartlyDone
from etcdmeta.cli.runtime.session import CliSession, confirm
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.names import pluralize
from etcdmeta.records.transaction import Compare, CompareTarget, Delete, DeleteRange, Put, Write
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Listing

if TYPE_CHECKING:
    from etcdmeta.commands.base import Command, PreparedTransaction
    from etcdmeta.model.snapshot import Snapshot
    from etcdmeta.store import Outcome


ListingFactory = Callable[["Snapshot"], Listing[Any]]


def execute(
    session: CliSession,
    *commands: Command,
    show: ListingFactory | Listing[Any],
    question: str = "",
    only_changes: bool = False,
) -> None:
    """Execute commands in order, each with all its steps, and print the result.

    ``show`` provides the records for formats such as ``-o json``: a function of the snapshot after the change, or, for
    records that the commands delete, a listing made before. With ``--dry-run`` nothing is executed.

    If there is a ``question``, it is asked first; see `confirm`. If a command is refused, the error comes before the
    question. ``only_changes``: do not tell people of commands whose work an earlier one has done.

    Raises what the commands raise, or `PartlyDone` if an earlier one had already changed something.
    """
    store = session.store()
    if session.dry_run:
        print_dry_run(session, [make_item(command, store.plan(command)) for command in commands])
        return
    if question:
        for command in commands:
            store.plan(command)
        confirm(session, question)
    outcomes: list[Outcome] = []
    try:
        for command in commands:
            with session.show_progress(command.NAME):
                step = command
                outcomes.append(store.execute(step, timeout=session.remaining_seconds()))
                while outcomes[-1].more:
                    step = step.next_step(outcomes[-1].result)
                    outcomes.append(store.execute(step, timeout=session.remaining_seconds()))
    except (EtcdMetaError, KeyboardInterrupt) as error:
        changed = sum(outcome.changed for outcome in outcomes)
        if not changed:
            raise
        _print_outcomes(session, outcomes, show)
        raise PartlyDone(f"{pluralize(changed, 'operation')} had already been done", error) from error
    if only_changes and session.output.is_table:
        outcomes = [outcome for outcome in outcomes if outcome.changed]
    _print_outcomes(session, outcomes, show)


def note_remaining_data(session: CliSession, *sentences: str) -> None:
    """Say what a command leaves in place: sentences from `etcdmeta.report.leftover_notices`, which may be empty."""
    for sentence in filter(None, sentences):
        session.note(f"without --dry-run {sentence}" if session.dry_run else sentence)


def _print_outcomes(session: CliSession, outcomes: Sequence[Outcome], show: ListingFactory | Listing[Any]) -> None:
    output = session.output
    for outcome in outcomes:
        for notice in outcome.notices:
            session.note(notice, level="warning")
    if output.is_table:
        for _, similar in groupby(outcomes, key=lambda outcome: (outcome.summary, outcome.changed)):
            output.print_message(_format_outcome(list(similar)))
        return
    snapshot, info = session.read_snapshot()
    listing = show if isinstance(show, Listing) else show(snapshot)
    operations = [
        {
            "operationId": str(outcome.operation_id),
            "generation": outcome.generation,
            "changed": outcome.changed,
            "message": outcome.summary,
        }
        for outcome in outcomes
    ]
    output.print_listing(replace(listing, summary={"operations": operations}), info)


def _format_outcome(similar: Sequence[Outcome]) -> str:
    """Return one sentence for consecutive outcomes with the same summary."""
    last = similar[-1]
    text = last.summary if last.changed else f"{last.summary}; nothing changed"
    if last.generation is None:
        return text
    if len(similar) == 1:
        return f"{text} (generation {last.generation})"
    return f"{text}, {len(similar)} times (generations {similar[0].generation} to {last.generation})"


# --- ``--dry-run``: the transaction that a command would send.

_Key = Annotated[str, BeforeValidator(lambda key: key.decode("ascii", "backslashreplace"))]


class PreparedTransactionItem(Item, kind="PlanList", plural="plans"):
    """The transaction that a command would send to etcd.

    ``expected``: conditions that must hold, or nothing is written. ``more``: whether another step would follow. New ids
    may be different when the command is executed.
    """

    command: str
    summary: str
    changed: bool
    more: bool
    expected: list[ExpectedItem]
    written: list[WrittenItem]
    result: Mapping[str, JsonValue]
    notices: list[str]


class ExpectedItem(Item):
    """A condition of the transaction on one key, or on all keys from ``key`` to ``rangeEnd``."""

    key: _Key
    range_end: _Key | None
    condition: str
    number: int


class WrittenItem(Item):
    """A write of the transaction. ``bytes``: size of the value; null if the key is deleted."""

    action: str
    key: _Key
    range_end: _Key | None
    bytes: int | None


def print_dry_run(session: CliSession, items: Sequence[PreparedTransactionItem]) -> None:
    """Print prepared transactions without sending them."""
    if session.output.is_table:
        for item in items:
            session.output.print_lines(format_dry_run(item, session.output))
        session.note("dry run: nothing was written")
        return
    session.output.print_listing(Listing(PreparedTransactionItem, items, name=lambda item: item.command))


def make_item(command: Command, transaction: PreparedTransaction) -> PreparedTransactionItem:
    return PreparedTransactionItem.of(
        transaction,
        command=command.NAME,
        expected=[_make_expected_item(compare) for compare in transaction.compares],
        written=[_make_written_item(write) for write in transaction.writes],
        result=dict(transaction.result),
    )


def _make_expected_item(compare: Compare) -> ExpectedItem:
    counter = compare.target.value
    if compare.target is CompareTarget.CREATE and compare.number == 0:
        condition = "absent"
    else:
        condition = f"{counter} {'less than' if compare.less else 'equals'}"
    return ExpectedItem.of(compare, condition=condition)


def _make_written_item(write: Write) -> WrittenItem:
    match write:
        case Put():
            return WrittenItem.of(write, action="put", range_end=None, bytes=len(write.value))
        case Delete():
            return WrittenItem.of(write, action="delete", range_end=None, bytes=None)
        case DeleteRange():
            return WrittenItem.of(write, action="deleteRange", key=write.start, range_end=write.end, bytes=None)


def format_dry_run(item: PreparedTransactionItem, output: Output) -> list[str]:
    """Return the lines that describe a prepared transaction to people."""
    lines = [f"result would be: {item.summary}" if item.changed else f"{item.summary}; nothing would change"]
    for expected in item.expected:
        key = _format_key_range(expected.key, expected.range_end)
        number = "" if expected.condition == "absent" else f" {expected.number}"
        lines.append(f"  expects  {key}  {expected.condition}{number}")
    for written in item.written:
        size = "" if written.bytes is None else f"  {written.bytes} bytes"
        verb = "puts   " if written.action == "put" else "deletes"
        lines.append(f"  {verb}  {_format_key_range(written.key, written.range_end)}{size}")
    lines.extend(f"  note     {output.complete(notice)}" for notice in item.notices)
    if item.more:
        lines.append("  more     another step would follow, which depends on the result of this one")
    return output.fit(lines)


def _format_key_range(key: str, range_end: str | None) -> str:
    return key if range_end is None else f"{key} … {range_end}"
