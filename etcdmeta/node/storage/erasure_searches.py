"""Joins tombstones into a few searches, which together find all rows that the tombstones select."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from etcdmeta.dataplane.streams import WORKING, Working
from etcdmeta.node.data.batches import NO_ROWS, Batch, count_until, join_batches, keep_newest, last_key
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.selection import CheckedKeys, Selection
from etcdmeta.node.data.windows import ALL_TIMES, TimeRange, unite_times

_MAX_JOINED_NAMES = 20_000
"""A storage prepares a selection for each page, while writes wait. With more names, the search omits the condition."""


class Search(NamedTuple):
    """The selected rows with ``start <= time < end``, as far as they are ``within`` these times, which are in order."""

    selection: Selection
    start: int
    end: int
    within: tuple[TimeRange, ...] = (ALL_TIMES,)

    def list_times(self) -> list[TimeRange]:
        parts = (TimeRange(max(self.start, times.start), min(self.end, times.end)) for times in self.within)
        return [times for times in parts if times.start < times.end]


class _Shape(NamedTuple):
    """Selections with the same shape differ only in their values, so one with all these selects little else."""

    measurement: str | None
    tag_names: frozenset[str]
    has_series: bool
    within: tuple[TimeRange, ...]


def plan_searches(wanted: Iterable[Search], limit: int) -> list[Search]:
    """Joins the searches that have the same shape. If more than ``limit`` remain, it joins them all."""
    by_shape = defaultdict[_Shape, list[Search]](list)
    for search in wanted:
        selection = search.selection
        shape = _Shape(selection.measurement, frozenset(selection.tags), selection.series is not None, search.within)
        by_shape[shape].append(search)
    if len(by_shape) > limit:
        return [_enclose(list(chain.from_iterable(by_shape.values())))]
    return list(map(_enclose, by_shape.values()))


def merge_scans(scans: Iterable[Iterator[Batch | Working]], budget: PageBudget) -> Iterator[Batch | Working]:
    """Yields the rows of all scans in the order of their keys, which is how a storage must get them."""
    waiting = dict.fromkeys(scans, NO_ROWS)
    while waiting:
        behind = next((scan for scan, rows in waiting.items() if not rows), None)
        if behind is None:
            yield from budget.split(_take_complete(waiting), budget.rows)
        elif (page := next(behind, None)) is None:
            del waiting[behind]
        elif page is WORKING:
            yield WORKING
        else:
            waiting[behind] = page
            if len(waiting) > 1:
                yield WORKING  # Writes must pass before the next scan reads its page.


def _take_complete(waiting: dict[Iterator[Batch | Working], Batch]) -> Batch:
    """Takes the rows up to the key that all scans have reached."""
    reached = min(map(last_key, waiting.values()))
    complete = []
    for scan, rows in waiting.items():
        count = count_until(rows, reached)
        complete.append(rows[:count])
        waiting[scan] = rows[count:]
    return complete[0] if len(complete) == 1 else keep_newest(join_batches(complete))


def _enclose(searches: Sequence[Search]) -> Search:
    """The result has only those conditions that all the searches have, each with all their values."""
    selections = [search.selection for search in searches]
    measurements = {each.measurement for each in selections}
    tag_names = set.intersection(*(set(each.tags) for each in selections))
    tags = {name: _unite([each.tags[name] for each in selections]) for name in sorted(tag_names)}
    series = _unite([each.series for each in selections])
    selection = Selection(
        measurements.pop() if len(measurements) == 1 else None,
        tags={name: values for name, values in tags.items() if values is not None},
        series=None if series is None else CheckedKeys(series),
        fields=_unite([each.fields for each in selections]),
    )
    start = min(search.start for search in searches)
    end = max(search.end for search in searches)
    within = unite_times(chain.from_iterable({search.within for search in searches}))
    return Search(selection, start, end, within)


def _unite(lists: Sequence[Sequence[str] | None]) -> list[str] | None:
    """None stands for all names."""
    names: set[str] = set()
    for each in lists:
        if each is None:
            return None
        names.update(each)
    longest = max(len(each or ()) for each in lists)
    return sorted(names) if len(names) <= max(longest, _MAX_JOINED_NAMES) else None
