"""Lists a shard's series from its index. It reads only files that are not in that, or reach beyond the range."""

from __future__ import annotations

from collections.abc import Iterator
from weakref import WeakKeyDictionary

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import drop_unused_names, int64
from etcdmeta.node.data.listings import FIELDS, NAME_SCHEMA, PAIR_SCHEMA, find_names_of_rows, unpack_pairs
from etcdmeta.node.data.name_table import NameTable
from etcdmeta.node.data.queries import ShardQuery
from etcdmeta.node.data.series_keys import unescape_fields
from etcdmeta.reference.parquet.file_list import select_files
from etcdmeta.reference.parquet.key_table import KeyTable
from etcdmeta.reference.parquet.querying import raise_if_ended
from etcdmeta.reference.parquet.selecting import SelectedFiles, SelectedRuns


def list_pairs(selected: SelectedFiles, query: ShardQuery) -> Iterator[pa.RecordBatch]:
    """Yields series and fields. File after file has much the same, so most repetitions are left out as numbers."""
    seen = WeakKeyDictionary[KeyTable, NameTable]()
    for found in _visit_files(selected, query):
        if not isinstance(found, SelectedRuns):
            yield found
            continue
        keys, pairs = found.index.keys, found.index.find_pairs(found.runs)
        known = seen.setdefault(keys, NameTable(pa.int64()))
        first_new = int64(len(known))
        is_new = pc.greater_equal(known.add(pairs), first_new)
        series, fields = unpack_pairs(pairs.filter(is_new))
        columns = [keys.spell_series(series), pa.DictionaryArray.from_arrays(fields, keys.fields)]
        yield pa.record_batch(columns, schema=PAIR_SCHEMA)


def list_names(selected: SelectedFiles, query: ShardQuery, only: str) -> Iterator[pa.RecordBatch]:
    """``only``: see `DatabaseNode.list_series`."""
    for found in _visit_files(selected, query):
        if not isinstance(found, SelectedRuns):
            names = find_names_of_rows(found, only)
        elif only == FIELDS:
            stored = found.index.keys.fields.take(found.index.fields.filter(found.runs).flatten().unique())
            names = unescape_fields(stored.filter(query.selection.match_fields(stored)))
        else:
            names = found.index.keys.find_names(selected.claim_series(found), only)
        yield pa.record_batch([names], schema=NAME_SCHEMA)


def _visit_files(selected: SelectedFiles, query: ShardQuery) -> Iterator[SelectedRuns | pa.RecordBatch]:
    """Yields the runs of the indexed files inside the range, and then the series and fields of the others' rows."""
    others = []
    for file in select_files(selected.folder.files, query.start, query.end - 1):
        raise_if_ended(query)
        is_inside = query.start <= file.first_time and file.last_time < query.end
        index = selected.find_index(file) if is_inside else None
        if index is None:
            others.append(file)
        elif found := selected.find_runs(index):
            yield found
    for file in others:
        raise_if_ended(query)
        if rows := selected.read_between(file, PAIR_SCHEMA.names, query.start, query.end):
            yield drop_unused_names(rows.select(PAIR_SCHEMA.names).cast(PAIR_SCHEMA))
