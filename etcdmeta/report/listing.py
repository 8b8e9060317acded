"""`Listing`: items with their columns and summary, from which every output format is made."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.report.items import Item

MIN_REASON_WIDTH = 24
"""If a column for reasons would be narrower than this, the reasons are printed below their rows."""

RED, GREEN, MAGENTA = "31", "32", "35"

T = TypeVar("T")


class Column(NamedTuple, Generic[T]):
    """One column of a table.

    - ``text`` returns the cell of an item; None is shown as ``-``.
    - ``wide``: show the column only with ``-o wide``.
    - ``right``: align the cells to the right, as for numbers.
    - ``style`` returns the colour of an item's cell, or the colours of single words in it.
    - ``has_advice``: the cells are our own words, so the commands in them get the connection flags.

    If a terminal is too narrow, the columns with the highest ``drop_priority`` are left out first. Those with 0 stay.

    - ``below`` returns a text that is printed below the row if the column is left out.
    - ``instead``: the column that replaces this one if it is left out.
    - ``min_width``: before columns are left out, the cells of this one are wrapped to this width.
    - ``can_shorten``: cut the cells if the table is still too wide. For names. Other cells are wrapped.

    Cells are wrapped only at spaces and commas. If that is not enough, wide columns move below the rows, last first.
    """

    title: str
    text: Callable[[T], str | int | None]
    wide: bool = False
    right: bool = False
    style: Callable[[T], str | Mapping[str, str]] | None = None
    drop_priority: int = 0
    below: Callable[[T], str] | None = None
    instead: Column[T] | None = None
    min_width: int = 0
    can_shorten: bool = False
    has_advice: bool = False


def problem_column(text: Callable[[T], str], *, has_advice: bool = True) -> Column[T]:
    """Return the column PROBLEM. It is the first to move below the rows."""
    return Column(
        "PROBLEM",
        text,
        style=lambda _: RED,
        drop_priority=9,
        min_width=MIN_REASON_WIDTH,
        below=text,
        has_advice=has_advice,
    )


API_VERSION = "etcdmeta/v1"
ItemT = TypeVar("ItemT", bound=Item)
JsonObject = Mapping[str, Any]


class SnapshotInfo(NamedTuple):
    """Which state of the cluster an output shows.

    ``as_of``: when that state was known to be current, in nanoseconds since 1970. ``age``: seconds since then, infinite
    if the time is unknown.
    """

    cluster_id: int
    generation: int
    revision: int
    as_of: int
    age: float

    @classmethod
    def of(cls, snapshot: Snapshot, age: float) -> SnapshotInfo:
        """Describe a snapshot that was current ``age`` seconds ago."""
        return cls(
            cluster_id=snapshot.cluster.cluster_id if snapshot.cluster else 0,
            generation=snapshot.generation,
            revision=snapshot.revision,
            as_of=time.time_ns() - (int(age * 1e9) if math.isfinite(age) else 0),
            age=age,
        )


class LazyItems(Sequence[ItemT]):
    """Items that are made of ``sources`` when they are read, so that a long output needs no memory for them."""

    def __init__(self, make: Callable[[Any], ItemT], sources: Sequence[object]) -> None:
        self._make, self._sources = make, sources

    def __len__(self) -> int:
        return len(self._sources)

    def __iter__(self) -> Iterator[ItemT]:
        return map(self._make, self._sources)

    def __getitem__(self, place: int | slice) -> Any:
        if isinstance(place, slice):
            return LazyItems(self._make, self._sources[place])
        return self._make(self._sources[place])


@dataclass(frozen=True, slots=True)
class Listing(Generic[ItemT]):
    """The items that a command prints, and how each format shows them.

    - ``model``: describes the JSON of an item. Its fields are also the header of ``csv`` and ``tsv``.
    - ``columns``: the columns of ``table`` and ``wide``
    - ``name``: what ``-o name`` prints for an item: its name or id, as commands accept it; default: the first column
    - ``csv_cells``: functions for the fields whose ``csv`` cell is not simply their value
    - ``make_dicts``: a faster way to the result of `dicts`
    """

    model: type[ItemT]
    items: Sequence[ItemT]
    columns: Sequence[Column[ItemT]] = ()
    name: Callable[[ItemT], str] | None = None
    csv_cells: Mapping[str, Callable[[ItemT], str]] = field(default_factory=dict)
    summary: JsonObject = field(default_factory=dict)
    warnings: Sequence[str] = ()
    make_dicts: Callable[[], Iterator[JsonObject]] | None = None

    def dicts(self) -> Iterator[JsonObject]:
        """The items as JSON objects."""
        return self.make_dicts() if self.make_dicts else (item.to_dict() for item in self.items)


def make_envelope(
    kind: str, items: Iterable[JsonObject], info: SnapshotInfo | None, summary: JsonObject, warnings: Sequence[str]
) -> dict[str, Any]:
    """Return the JSON object that surrounds the items. Without ``info`` the fields about the cluster are null."""
    dated = info if info is not None and math.isfinite(info.age) else None
    return {
        "apiVersion": API_VERSION,
        "kind": kind,
        "clusterId": str(info.cluster_id) if info else None,
        "generation": info.generation if info else None,
        "revision": info.revision if info else None,
        "asOf": format_time(dated.as_of) if dated else None,
        "ageSeconds": round(dated.age, 3) if dated else None,
        "summary": dict(summary),
        "items": list(items),
        "warnings": list(warnings),
    }
