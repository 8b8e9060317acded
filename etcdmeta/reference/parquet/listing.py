"""Lists a shard's series from the indexes. It reads only the files that have none, or reach beyond the range."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import pyarrow as pa

from etcdmeta.node.data.batches import drop_unused_names
from etcdmeta.node.data.listings import FIELDS, NAME_SCHEMA, PAIR_SCHEMA, find_names_of_rows
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.series_keys import unescape_fields
from etcdmeta.reference.parquet.block_index import BlockIndex
from etcdmeta.reference.parquet.file_list import Block, select_files
from etcdmeta.reference.parquet.querying import raise_if_ended
from etcdmeta.reference.parquet.selecting import SelectedFiles


def list_series(selected: SelectedFiles, query: ShardQuery, only: str) -> Iterator[pa.RecordBatch]:
    """Yields series and fields, or with ``only`` names; see `DatabaseNode.list_series`. They may repeat."""
    list_from_index = partial(_list_from_index, selection=query.selection, only=only)
    for block in select_files(selected.folder.file_list.list_as_blocks(), query.start, query.end - 1):
        raise_if_ended(query)
        is_inside = query.start <= block.first_time and block.last_time < query.end
        is_listed = is_inside and (yield from selected.stream_index(block, list_from_index))
        if not is_listed:
            for pairs in _read_pairs(selected, block, query):
                yield from _reduce(pairs, only)


def _list_from_index(index: BlockIndex, selection: Selection, only: str) -> Iterator[pa.RecordBatch]:
    if only and selection == Selection(selection.measurement):
        for names in index.list_values(only, selection.measurement):
            yield pa.record_batch([unescape_fields(names) if only == FIELDS else names], schema=NAME_SCHEMA)
        return
    for pairs in index.list_pairs(selection.measurement):
        if selected_pairs := selection.filter(pairs):
            yield from _reduce(selected_pairs, only)


def _read_pairs(selected: SelectedFiles, block: Block, query: ShardQuery) -> Iterator[pa.RecordBatch]:
    for file in selected.find_files(block, query.start, query.end - 1):
        raise_if_ended(query)
        if rows := selected.read_between(file, PAIR_SCHEMA.names, query.start, query.end):
            yield rows.select(PAIR_SCHEMA.names).cast(PAIR_SCHEMA)


def _reduce(pairs: pa.RecordBatch, only: str) -> Iterable[pa.RecordBatch]:
    pairs = drop_unused_names(pairs)
    return find_names_of_rows(pairs, only) if only else [pairs]
