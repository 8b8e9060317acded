"""Keeps rows or keys in memory in a fraction of their size. It favours speed, because they are there only briefly."""

from __future__ import annotations

import pyarrow as pa

from etcdmeta.node.data.batches import drop_unused_names

_WRITING = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
_READING = pa.ipc.IpcReadOptions(use_threads=False)


def compress(rows: pa.RecordBatch) -> pa.Buffer:
    if len(rows["series"].dictionary) > len(rows):
        rows = drop_unused_names(rows)
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema, options=_WRITING) as writer:
        writer.write_batch(rows)
    return pa.py_buffer(sink.getvalue().to_pybytes())  # The sink's own buffer may be up to twice as large.


def decompress(compressed: pa.Buffer) -> pa.RecordBatch:
    return pa.ipc.open_stream(compressed, options=_READING).read_next_batch()
