"""Converts the points of several small writes at once, because each conversion has a high fixed cost."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain
from typing import Any, NamedTuple

import pyarrow as pa

from etcdmeta.dataplane.bisection import Bisection
from etcdmeta.model.timeline import Timeline
from etcdmeta.node.asking.batch_router import WriteOptions
from etcdmeta.node.asking.outcome import Outcome
from etcdmeta.node.asking.pieces import Piece
from etcdmeta.node.asking.routed_rows import RoutedRows, split_parts
from etcdmeta.node.asking.versions import Reservation
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import PointSource, open_points
from etcdmeta.node.data.rows import AnyPoint
from etcdmeta.node.tables.conversion import open_table
from etcdmeta.node.tables.table_sources import load_table
from etcdmeta.node.tables.wide import TableLayout
from etcdmeta.replication.groups import GROUPS_PER_COMMIT

MAX_POINTS = 500
"""Of a small write. The points of a larger one cost more than its batch does."""


@dataclass(frozen=True, slots=True)
class GivenTable:
    """The arguments of `DatabaseNode.write_columns`."""

    table: Any
    layout: TableLayout | None


@dataclass(eq=False)
class SmallWrite:
    """One call of the node, with ``total`` points. It gets its ``reservation`` when it stops waiting.

    The ``outcome`` is None if the caller must write the points by itself.
    """

    given: Sequence[AnyPoint] | GivenTable
    total: int
    options: WriteOptions
    outcome: asyncio.Future[Outcome | None] = field(default_factory=asyncio.Future)
    reservation: Reservation = field(init=False)

    def leave_alone(self) -> None:
        if not self.outcome.done():  # Its caller may have left.
            self.outcome.set_result(None)

    def load(self) -> Hashable:
        """Brings a table into Arrow, and returns its form. Writes of one form can be converted together."""
        if not isinstance(self.given, GivenTable):
            return None
        table = load_table(self.given.table)
        if len(table) != self.total:  # The positions of the other writes' points would be wrong.
            raise ValueError("the caller has changed its table")
        self.given = GivenTable(table, self.given.layout)
        return self.given.layout, table.schema.remove_metadata().serialize().to_pybytes()


class JoinedRows(NamedTuple):
    """The rows of several writes, in ``parts`` for one shard each. No write has rows in two pages.

    Their positions are those in ``piece``. There, each write has its points from its item of ``starts`` on.
    """

    timeline: Timeline
    writes: Sequence[SmallWrite]
    starts: Sequence[int]
    piece: Piece
    parts: list[RoutedRows]

    @property
    def reservation(self) -> Reservation:
        """The writes have got their versions at the same moment."""
        first, last = self.writes[0].reservation, self.writes[-1].reservation
        return first._replace(versions=range(first.versions.start, last.versions.stop))


class Joined(NamedTuple):
    """The result of `join_writes`. Each write is in one of the two lists."""

    together: list[JoinedRows]
    alone: list[SmallWrite]


def join_writes(writes: Sequence[SmallWrite], timeline: Timeline | None, budget: PageBudget) -> Joined:
    """Converts the writes. One that is invalid, or needs several batches, is left alone. This blocks.

    ``timeline`` is None if the cache lacks the policy.
    """
    if timeline is None:
        return Joined([], list(writes))
    joined = Joined([], [])
    by_form: defaultdict[Hashable, list[SmallWrite]] = defaultdict(list)
    for write in writes:
        try:
            by_form[write.load(), write.reservation.moment].append(write)
        except Exception:  # noqa: BLE001 - only this write may meet it, when it is alone
            joined.alone.append(write)
    for alike in by_form.values():
        converted = _convert_alike(alike, timeline, budget)
        joined.together.extend(converted.together)
        joined.alone.extend(converted.alone)
    return joined


def _convert_alike(writes: Sequence[SmallWrite], timeline: Timeline, budget: PageBudget) -> Joined:
    """Converts writes of one form. The search for invalid ones splits the others, so it converts those again."""
    searched = _convert_by_halving(writes, timeline, budget)
    if not searched.alone or len(searched.together) < 2:
        return searched
    left_alone = set(searched.alone)
    others = _convert_by_halving([write for write in writes if write not in left_alone], timeline, budget)
    return Joined(others.together, [*searched.alone, *others.alone])


def _convert_by_halving(writes: Sequence[SmallWrite], timeline: Timeline, budget: PageBudget) -> Joined:
    joined, search = Joined([], []), Bisection(writes)
    for some in chain.from_iterable(search):
        if (rows := _try_to_convert(some, timeline, budget)) is not None:
            joined.together.append(rows)
        elif len(some) == 1:
            joined.alone.extend(some)
        else:
            search.split(some)
    return joined


def _try_to_convert(writes: Sequence[SmallWrite], timeline: Timeline, budget: PageBudget) -> JoinedRows | None:
    """None if one of the writes is invalid, or if they are too much for one piece or for their batches."""
    try:
        (points,) = _open_together(writes).read()
        piece = Piece(points, 0)
    except Exception:  # noqa: BLE001 - the write that causes it raises it again when it is alone
        return None
    versions = (write.reservation.versions for write in writes)
    piece.new_versions = pa.array(list(chain.from_iterable(versions)), pa.int64())
    starts = list(accumulate((write.total for write in writes[:-1]), initial=0))
    parts: list[RoutedRows] = []
    for page in _cut_between_writes(piece, starts, budget):
        if page is None:
            return None
        of_groups = list(piece.route(page).split_by_group(timeline, GROUPS_PER_COMMIT))
        if len(of_groups) > GROUPS_PER_COMMIT:
            return None
        parts += split_parts(timeline, of_groups)
    return JoinedRows(timeline, writes, starts, piece, parts)


def _open_together(writes: Sequence[SmallWrite]) -> PointSource:
    """They must be loaded, and have one form."""
    tables = [write.given for write in writes if isinstance(write.given, GivenTable)]
    if tables:
        return open_table(pa.concat_tables([given.table for given in tables]), tables[0].layout)
    lists = [write.given for write in writes if not isinstance(write.given, GivenTable)]
    return open_points(list(chain.from_iterable(lists)))


def _cut_between_writes(piece: Piece, starts: Sequence[int], budget: PageBudget) -> Iterator[pa.RecordBatch | None]:
    """Yields pages of whole writes, and ends with None at a write that is larger than a page.

    Alone, a write that a storage refuses would leave none of its rows in that shard.
    """
    for rows in piece.unsent:
        rest = rows
        while (count := budget.count_first_page(rest, budget.joined_rows)) < len(rest):
            positions = rest["position"][: count + 1].to_pylist()
            start_of_cut_write = starts[bisect_right(starts, positions[-1]) - 1]
            count = bisect_right(positions, start_of_cut_write - 1)
            if not count:
                yield None
                return
            yield rest[:count]
            rest = rest[count:]
        yield rest
