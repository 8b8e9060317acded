"""The searches of an erasure find all that its tombstones select."""

import itertools
import math

from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows, keep_times, to_rows
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.storage.erasure_searches import plan_searches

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
TOMBSTONES = st.builds(make_tombstone, SELECTIONS, st.integers(0, 1), st.integers(1, 3), st.just(1))


def find_rows(searches):
    return {row for each in searches for row in to_rows(each.selection.filter(keep_times(ROWS, each.start, each.end)))}


@given(st.lists(TOMBSTONES, min_size=1, max_size=4), st.integers(1, 4))
def test_no_selected_row_is_missed(tombstones, limit):
    searches = plan_searches(tombstones, limit)
    assert len(searches) <= limit
    assert find_rows(searches) >= find_rows(tombstones)


def test_the_values_of_one_tag_need_one_search_and_no_other_row():
    selections = [Selection("m", tags={"a": "x"}), Selection("n", tags={"b": "x"}), Selection("m", tags={"a": ""})]
    tombstones = [make_tombstone(selection, 0, 2, 1) for selection in selections]
    searches = plan_searches(tombstones, math.inf)
    assert len(searches) == 2
    assert find_rows(searches) == find_rows(tombstones)
