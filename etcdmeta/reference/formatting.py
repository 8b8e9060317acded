"""Turns the rows of a read into line protocol, and aggregates and lists into JSON or Arrow.

Names and values are stored with their escapes, and need none in a line.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable
from io import BytesIO
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from pydantic_core import to_json

from etcdmeta.node.data.batches import TRUE, key_at, last_key, renumber_names
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.queries import EDGES
from etcdmeta.node.data.rows import RowKey
from etcdmeta.reference.typed_values import TypedValues

ToItems = Callable[[pa.Table], list[Any]]
"""Returns the item of a JSON list for each row."""

_SPACE, _COMMA, _EQUALS, _LINE_END = (pa.scalar(text, pa.string()) for text in " ,=\n")
_JSON_ROWS_AT_A_TIME = 2000


async def format_batches(batches: AsyncIterable[pa.RecordBatch]) -> AsyncGenerator[bytes, None]:
    """Yields the lines for rows that are ordered by their keys. It yields parts, because a line can have any length."""
    previous: RowKey | None = None
    async for batch in batches:
        for rows in PageBudget.AS_ROWS.split(batch):
            first, last = key_at(rows, 0), last_key(rows)
            # The last line stays open, because the next rows may have more of its fields.
            text = _format_lines(rows).removesuffix(f" {last.time}".encode())
            if previous is None:
                yield text
            elif (first.time, first.series) == (previous.time, previous.series):
                yield b"," + text.removeprefix(f"{first.series} ".encode())
            else:
                yield _end_line(previous) + text
            previous = last
            await asyncio.sleep(0)  # The event loop must keep answering other nodes.
    if previous is not None:
        yield _end_line(previous)


def _end_line(key: RowKey) -> bytes:
    return f" {key.time}\n".encode()


def _format_lines(rows: pa.RecordBatch) -> bytes:
    """Without the last line end."""
    times, series = rows["time"], renumber_names(rows["series"])
    differs = pc.or_(pc.not_equal(times[1:], times[:-1]), pc.not_equal(series.indices[1:], series.indices[:-1]))
    edge = pa.repeat(TRUE, 1)
    offsets = pc.indices_nonzero(pa.concat_arrays([edge, differs, edge])).cast(pa.int32())
    first_rows = offsets[:-1]

    fields = pc.binary_join_element_wise(rows["field"].dictionary_decode(), rows["value"], _EQUALS)
    lines = pc.binary_join_element_wise(
        series.take(first_rows).dictionary_decode(),
        pc.binary_join(pa.ListArray.from_arrays(offsets, fields), _COMMA),
        times.take(first_rows).cast(pa.string()),
        _SPACE,
    )
    (text,) = pc.binary_join(pa.ListArray.from_arrays(pa.array([0, len(lines)], pa.int32()), lines), _LINE_END)
    return bytes(text.as_buffer())


def groups_to_objects(groups: pa.Table) -> list[dict[str, Any]]:
    objects: list[dict[str, Any]] = groups.to_pylist()
    for edge in set(EDGES).intersection(groups.column_names):
        values = TypedValues.parse(groups[edge].combine_chunks()).to_python()
        for group, value in zip(objects, values, strict=True):
            group[edge] = value
    return objects


def names_to_strings(names: pa.Table) -> list[str]:
    return list(names["name"].to_pylist())


async def format_json(
    tables: AsyncIterable[pa.Table], to_items: ToItems = groups_to_objects
) -> AsyncGenerator[bytes, None]:
    """Yields one list with an item for each row, each on its own line."""
    separator, has_begun = b",\n ", False
    yield b"["
    async for table in tables:
        for start in range(0, len(table), _JSON_ROWS_AT_A_TIME):
            if has_begun:
                yield separator
            has_begun = True
            items = to_items(table.slice(start, _JSON_ROWS_AT_A_TIME))
            yield separator.join(to_json(item, inf_nan_mode="null") for item in items)
            await asyncio.sleep(0)
    yield b"]\n"


async def format_arrow_tables(tables: AsyncIterator[pa.Table]) -> AsyncGenerator[bytes, None]:
    """Yields one stream. There must be a table, which gives the stream its columns."""
    sink = BytesIO()
    first = await anext(tables)
    with pa.ipc.new_stream(sink, first.schema) as writer:
        writer.write_table(first)
        async for table in tables:
            yield _drain(sink)
            writer.write_table(table)
    yield _drain(sink)


def _drain(sink: BytesIO) -> bytes:
    content = sink.getvalue()
    sink.seek(0)
    sink.truncate()
    return content
