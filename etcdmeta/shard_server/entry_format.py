"""How entries look on the wire, and which ones fit there."""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence

from etcdmeta.errors import MessageTooLarge, PointsRefused
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.shard_server.engine import Entry

MAX_WRITE_BYTES = 25_000_000
"""An owner gets its entries of a write in one request, and seems silent while it stores them."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_HEADER = struct.Struct(">qII")
"""The time, and the lengths of the series in UTF-8 and of the data, which follow."""


def check_entries(entries: Sequence[Entry]) -> None:
    """Refuses entries that cannot be sent. Otherwise the router would mark an owner for the failed send."""
    size = 0
    for index, entry in enumerate(entries):
        if rule := _find_broken_rule(entry):
            remedy = "pass Entry(time, series, data)"
            raise PointsRefused(f"invalid entry at index {index}", value=index, rule=rule, remedy=remedy)
        size += _HEADER.size + len(entry.series.encode()) + len(entry.data)
    if size > MAX_WRITE_BYTES:
        rule, remedy = f"it has at most {MAX_WRITE_BYTES:,}", "split it into several writes"
        raise MessageTooLarge(f"the write has {size:,} bytes", value=size, rule=rule, remedy=remedy)


def _find_broken_rule(entry: object) -> str:
    if not isinstance(entry, Entry):
        return "it must be an Entry"
    if type(entry.time) is not int or not MIN_TIME <= entry.time <= MAX_TIME:
        return "its time must be an int of 64 bits"
    if type(entry.series) is not str or not entry.series or _SURROGATE.search(entry.series):
        return "its series must be a str of valid Unicode that is not empty"
    return "" if type(entry.data) is bytes else "its data must be bytes"


def encode_entries(entries: Sequence[Entry]) -> bytes:
    return b"".join(map(_encode_entry, entries))


def _encode_entry(entry: Entry) -> bytes:
    series = entry.series.encode()
    return _HEADER.pack(entry.time, len(series), len(entry.data)) + series + entry.data


def decode_entries(body: bytes) -> list[Entry]:
    """Raises `PointsRefused`."""
    entries, position = [], 0
    try:
        while position < len(body):
            time, series_bytes, data_bytes = _HEADER.unpack_from(body, position)
            series_start = position + _HEADER.size
            data_start = series_start + series_bytes
            position = data_start + data_bytes
            entries.append(Entry(time, body[series_start:data_start].decode(), body[data_start:position]))
    except (UnicodeError, struct.error):
        raise _refuse_body() from None
    if position > len(body):
        raise _refuse_body()
    return entries


def _refuse_body() -> PointsRefused:
    return PointsRefused("the body is not a list of entries", remedy="run the same release on all nodes")
