"""Lists a shard's series from its index. Only the files that reach beyond the range of time are read."""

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
        keys, pairs = found.file.keys, found.file.find_pairs(found.runs)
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
            stored = found.file.keys.fields.take(found.file.fields.filter(found.runs).flatten().unique())
            names = unescape_fields(stored.filter(query.selection.match_fields(stored)))
        else:
            names = found.file.keys.find_names(selected.take_series(found), only)
        yield pa.record_batch([names], schema=NAME_SCHEMA)


def _visit_files(selected: SelectedFiles, query: ShardQuery) -> Iterator[SelectedRuns | pa.RecordBatch]:
    """Yields the runs of the files inside the range. Then it yields the series and fields of the others' rows."""
    at_edges = []
    for file in select_files(selected.folder.files, query.start, query.end - 1):
        raise_if_ended(query)
        if file.first_time < query.start or file.last_time >= query.end:
            at_edges.append(file)
        elif found := selected.find_runs(file):
            yield found
    for file in at_edges:
        raise_if_ended(query)
        if rows := selected.read_between(file, PAIR_SCHEMA.names, query.start, query.end):
            yield drop_unused_names(rows.select(PAIR_SCHEMA.names).cast(PAIR_SCHEMA))
