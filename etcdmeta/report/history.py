"""The entries of the ledger, as items."""

from __future__ import annotations

from typing import TYPE_CHECKING

from etcdmeta.report.items import Item, Time
from etcdmeta.report.listing import Column, Listing
from etcdmeta.report.text import format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.store import HistoryEntry


class HistoryItem(Item, kind="HistoryList", plural="operations"):
    """An operation from the ledger.

    ``generation`` is null if the operation is void, or if etcd has compacted its revision. ``time`` is by the clock of
    the ``actor``. ``touched``: keys that the operation changed; the list may be cut, ``touchedCount`` is their number.
    ``void``: the result was unknown at first, and it is proven that the operation did not happen.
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


def make_history_listing(entries: list[HistoryEntry]) -> Listing[HistoryItem]:
    return Listing(
        HistoryItem,
        [HistoryItem.model_validate(entry) for entry in entries],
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
