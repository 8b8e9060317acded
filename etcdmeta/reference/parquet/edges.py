"""`EdgeReader`: reads the rows that can have the first or the last value of a group of series.

It walks from that end of the range, one span of time after another. A group that has had a row is *settled*, because
no later span can change its value. Of a block, it reads only the row groups with a series that is not settled.
"""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Iterator, Sequence
from operator import attrgetter

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import int64, string
from etcdmeta.node.data.queries import Edge, ShardQuery
from etcdmeta.node.data.series_keys import SplitKeys
from etcdmeta.node.data.windows import TimeRange
from etcdmeta.reference.parquet.file_list import Block, select_files
from etcdmeta.reference.parquet.querying import QueryReader, raise_if_ended
from etcdmeta.reference.parquet.selecting import SelectedFiles

_SPANS_PER_FILE = 10
"""A span has at least the rows of a full file divided by this, because each has a fixed cost."""
_MAX_NAME_BYTES = int64(200)
"""A longer name of a group is replaced by its hash, because the names of all groups are copied again and again."""
_NO_TAG, _COLON, _NOTHING = string("-"), string(":"), string("")


class EdgeReader:
    """Serves one end of one query, and needs a `SelectedFiles` of its own. ``tags`` make the groups."""

    def __init__(
        self, selected: SelectedFiles, query: ShardQuery, edge: Edge, tags: Sequence[str], file_bytes: int
    ) -> None:
        self._selected = selected
        self._reader = QueryReader(selected, query, file_bytes)
        self._query = query
        self._edge = edge
        self._tags = tags
        self._least_bytes = file_bytes // _SPANS_PER_FILE
        self._rest = TimeRange(query.start, query.end)
        blocks = select_files(selected.folder.file_list.list_as_blocks(), query.start, query.end - 1)
        if edge == "first":
            self._ahead = deque(sorted(blocks, key=attrgetter("first_time")))
        else:
            self._ahead = deque(sorted(blocks, key=attrgetter("last_time"), reverse=True))
        self._begun: list[Block] = []
        """The blocks of earlier spans that may reach into the next one."""
        self._settled: pa.StringArray = pa.array([], pa.string())
        self._recent_settled_keys: pa.StringArray = pa.array([], pa.string())

    def read(self, columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yields these columns of some rows. With tags, ``series`` must be one of them."""
        is_complete = False
        while self._ahead and not is_complete:
            span = self._take_span()
            if self._tags:
                yield from self._read_unsettled(columns, span)
                continue
            for rows in self._reader.read_range(columns, *span):
                is_complete = True  # Without tags, there is only one group.
                yield rows

    def _read_unsettled(self, columns: Sequence[str], span: TimeRange) -> Iterator[pa.RecordBatch]:
        found: pa.StringArray = self._settled[:0]
        for rows in self._reader.read_range(columns, *span):
            series = rows["series"]
            groups = self._name_groups(series.dictionary)
            is_unsettled = pc.invert(pc.is_in(groups, value_set=self._settled))
            if unsettled := rows.filter(is_unsettled.take(series.indices)):
                found = pa.concat_arrays([found, groups.take(unsettled["series"].indices.unique())]).unique()
                yield unsettled
        self._settled = pa.concat_arrays([self._settled, found])

    def _take_span(self) -> TimeRange:
        """It has at least as many new bytes as it reads again, so no layout of blocks makes the work quadratic."""
        sizes = {block: self._narrow(block) for block in self._begun}
        self._begun = [block for block, size in sizes.items() if size]
        lacking_bytes = max(1, self._least_bytes, sum(sizes.values()))
        while self._ahead and lacking_bytes > 0:
            self._begun.append(self._ahead.popleft())
            lacking_bytes -= self._narrow(self._begun[-1])
        start, end = self._rest
        if not self._ahead:
            return self._rest
        if self._edge == "first":
            border = max(start, self._ahead[0].first_time)
            self._rest = TimeRange(border, end)
            return TimeRange(start, border)
        border = min(end, self._ahead[0].last_time + 1)
        self._rest = TimeRange(start, border)
        return TimeRange(border, end)

    def _narrow(self, block: Block) -> int:
        """Leaves out the row groups of settled series. Returns about the bytes of the others."""
        raise_if_ended(self._query)
        first_time, last_time = self._rest.start, self._rest.end - 1
        if self._settled and select_files([block], first_time, last_time):
            self._selected.narrow(block, self._find_unsettled)
        return self._selected.estimate_bytes(self._selected.find_files(block, first_time, last_time))

    def _find_unsettled(self, keys: pa.StringArray) -> pa.BooleanArray:
        """Block after block has much the same keys, and to find their tags takes longer than to look them up."""
        is_unsettled = pc.invert(pc.is_in(keys, value_set=self._recent_settled_keys))
        if is_unsettled.true_count:
            is_settled = pc.is_in(self._name_groups(keys.filter(is_unsettled)), value_set=self._settled)
            is_unsettled = pc.replace_with_mask(is_unsettled, is_unsettled, pc.invert(is_settled))
            self._recent_settled_keys = keys.filter(pc.invert(is_unsettled))
        return is_unsettled

    def _name_groups(self, keys: pa.StringArray) -> pa.StringArray:
        """Returns a text for each key. Two are equal only if all the tags are, because each value has its length."""
        split, parts = SplitKeys(keys), []
        for values in map(split.find_tag, self._tags):
            with_length = pc.binary_join_element_wise(pc.binary_length(values).cast(pa.string()), values, _COLON)
            parts.append(pc.coalesce(with_length, _NO_TAG))
        return _hash_long_names(pc.binary_join_element_wise(*parts, _NOTHING))


def _hash_long_names(names: pa.StringArray) -> pa.StringArray:
    """No other name begins with ``#``."""
    is_long = pc.greater(pc.binary_length(names), _MAX_NAME_BYTES)
    if not is_long.true_count:
        return names
    hashes = [f"#{hashlib.sha256(name).hexdigest()}" for name in names.filter(is_long).view(pa.binary()).to_pylist()]
    return pc.replace_with_mask(names, is_long, pa.array(hashes, pa.string()))
