"""The entries of the ledger, as items."""

from __future__ import annotations

from typing import TYPE_CHECKING

from etcdmeta.commands.problem import find_recorded_problem
from etcdmeta.report.items import Id, Item, OptionalText, OptionalTime, Time
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.text import format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.store import HistoryEntry


class RecordedProblemItem(Item):
    """A lasting problem that has begun at ``since``. In the entry of its end, ``until`` is not null.

    - ``kind``: that of a storage problem or of a node's problem; or disk-filling, busy, clock-skew, shards-unavailable,
      job-fails, job-crashes, or job-overdue.
    - ``nodeIds``: the nodes that have it. ``otherNodeIds``: some that cannot reach those, or that have run the ``job``.
    - ``times``: how often it has begun in this period.
    """

    kind: str
    since: Time
    until: OptionalTime
    node_ids: tuple[Id, ...]
    other_node_ids: tuple[Id, ...]
    database_ids: tuple[Id, ...]
    job: OptionalText
    cause: OptionalText
    times: int


class HistoryItem(Item, kind="HistoryList", plural="operations"):
    """An operation from the ledger.

    ``generation`` is null if the operation is void, or if etcd has compacted its revision. ``time`` is by the clock of
    the ``actor``. ``touched``: keys that the operation changed; the list may be cut, ``touchedCount`` is their number.
    ``void``: the result was unknown at first, and it is proven that the operation did not happen.
    ``problem``: null unless the entry records the beginning or the end of a lasting problem.
    """

    operation_id: str
    generation: int | None
    revision: int
    time: Time
    actor: str
    command: str
    summary: str
    touched: list[str]
    touched_count: int
    void: bool
    problem: RecordedProblemItem | None = None


def make_history_item(entry: HistoryEntry) -> HistoryItem:
    recorded = find_recorded_problem(entry.command, entry.result)
    if recorded is None:
        return HistoryItem.of(entry)
    database_ids = [recorded.database_id] if recorded.database_id else recorded.database_ids
    return HistoryItem.of(entry, problem=RecordedProblemItem.of(recorded, database_ids=database_ids))


def make_history_listing(entries: list[HistoryEntry]) -> Listing[HistoryItem]:
    return Listing(
        HistoryItem,
        list(map(make_history_item, entries)),
        columns=(
            Column("GENERATION", lambda item: item.generation, right=True),
            Column("TIME", lambda item: format_time_to_second(item.time)),
            Column("ACTOR", lambda item: item.actor),
            Column("WHAT", describe_entry),
            Column("COMMAND", lambda item: item.command, wide=True),
            Column("OPERATION", lambda item: item.operation_id, wide=True),
            Column("REVISION", lambda item: item.revision, wide=True, right=True),
            Column("TOUCHED", lambda item: item.touched_count, wide=True, right=True),
        ),
        name=lambda item: item.operation_id,
    )


def describe_entry(item: HistoryItem) -> str:
    return f"void: {item.command}" if item.void else item.summary
