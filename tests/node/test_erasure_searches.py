"""The searches of an erasure find all that its tombstones select."""

import itertools
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.dataplane.streams import WORKING
from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows, keep_times, to_rows
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.windows import ALL_TIMES, TimeRange
from etcdmeta.node.storage import erasure_searches
from etcdmeta.node.storage.erasure_searches import Search, merge_scans, plan_searches

SERIES = ["".join(parts) for parts in itertools.product("mn", ["", ",a=x", ",a=y"], ["", ",b=x", ",b=y"])]
ROWS = from_rows([Row(*key, 1, "1") for key in itertools.product(range(3), SERIES, "uv")])


def some_of(names):
    return st.lists(st.sampled_from(names), max_size=2)


SELECTIONS = st.builds(
    Selection,
    st.sampled_from([None, "m", "n"]),
    tags=st.dictionaries(st.sampled_from("ab"), some_of(["", "x", "y"])),
    series=st.none() | some_of(SERIES),
    fields=st.none() | some_of("uv"),
)
WITHIN = st.sampled_from([(ALL_TIMES,), (TimeRange(0, 1),), (TimeRange(0, 1), TimeRange(2, 3))])
TOMBSTONES = st.builds(Search, SELECTIONS, st.integers(0, 1), st.integers(1, 3), WITHIN)


def find_rows(searches):
    return {
        row
        for each in searches
        for times in each.list_times()
        for row in to_rows(each.selection.filter(keep_times(ROWS, *times)))
    }


@given(st.lists(TOMBSTONES, min_size=1, max_size=4), st.integers(1, 4), st.sampled_from([1, 100]))
def test_no_selected_row_is_missed(tombstones, limit, names):
    with patch.object(erasure_searches, "_MAX_JOINED_NAMES", names):
        searches = plan_searches(tombstones, limit)
    assert len(searches) <= limit
    assert find_rows(searches) >= find_rows(tombstones)


def test_the_values_of_one_tag_need_one_search_and_no_other_row():
    selections = [Selection("m", tags={"a": "x"}), Selection("n", tags={"b": "x"}), Selection("m", tags={"a": ""})]
    tombstones = [Search(selection, 0, 2) for selection in selections]
    searches = plan_searches(tombstones, 3)
    assert len(searches) == 2
    assert find_rows(searches) == find_rows(tombstones)


@given(st.lists(st.tuples(st.sets(st.integers(0, 9)), st.integers(1, 4)), max_size=3))
def test_the_storage_gets_the_keys_of_all_searches_in_order_and_once(searches):
    def scan(times, page_rows):
        rows = from_rows([Row(time, "m", "v", 1, "1") for time in sorted(times)])
        for start in range(0, len(rows), page_rows):
            yield from (WORKING, rows.slice(start, page_rows))

    pages = merge_scans(itertools.starmap(scan, searches), PageBudget.AS_ROWS)
    found = [row.time for page in pages if page is not WORKING for row in to_rows(page)]
    assert found == sorted(set().union(*(times for times, _ in searches)))
