"""Checks entries, cuts them into batches, and encodes them for the wire. No Python code runs for each valid entry."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from itertools import accumulate, chain
from operator import add, attrgetter

from etcdmeta.errors import PointsRefused
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.shard_server.engine import Entry

MAX_ENTRY_BYTES = 10_000_000
BATCH_ENTRIES = 10_000
BATCH_BYTES = 2_000_000
"""A batch ends at its limit of entries, or with the entry that brings it to this size.

An owner seems silent while it stores a batch, and the node's event loop stands still while it routes one.
"""
MAX_BODY_BYTES = 2 * MAX_ENTRY_BYTES
"""The largest batch fits, with its numbers."""

_COUNT = struct.Struct(">I")
_NUMBER_BYTES_PER_ENTRY = struct.calcsize(">qII")

get_series = attrgetter("series")
_get_time = attrgetter("time")
_get_data = attrgetter("data")
_make_entry = partial(tuple.__new__, Entry)
"""The constructor of a named tuple is Python code."""


def check_entries(entries: Sequence[Entry]) -> None:
    """Raises `PointsRefused` for an entry that cannot be sent. The router would mark an owner for the failed send."""
    if not entries or not find_broken_rule(entries):
        return
    for index, entry in enumerate(entries):
        if rule := find_broken_rule([entry]):
            remedy = "correct it, and write all entries again"
            raise PointsRefused(f"invalid entry at index {index}", value=index, rule=rule, remedy=remedy)


def find_broken_rule(entries: Sequence[Entry]) -> str:
    """Returns a rule that one of the entries breaks, or an empty string. There must be at least one entry."""
    if not all(issubclass(kind, Entry) for kind in set(map(type, entries))):
        return "it must be an Entry(time, series, data)"
    times, series = list(map(_get_time, entries)), list(map(get_series, entries))
    if set(map(type, times)) != {int} or min(times) < MIN_TIME or max(times) > MAX_TIME:
        return "its time must be an int of 64 bits, in nanoseconds since 1970"
    if set(map(type, series)) != {str} or not all(series):
        return "its series must be a str that is not empty"
    if set(map(type, map(_get_data, entries))) != {bytes}:
        return "its data must be bytes"
    try:
        largest = max(_measure_each(entries))
    except UnicodeEncodeError:
        return "its series must be valid Unicode"
    return f"its series and data must have at most {MAX_ENTRY_BYTES:,} bytes" if largest > MAX_ENTRY_BYTES else ""


def _measure_each(entries: Sequence[Entry]) -> Iterator[int]:
    series_bytes = map(len, map(str.encode, map(get_series, entries)))
    return map(add, series_bytes, map(len, map(_get_data, entries)))


def count_bytes(entries: Sequence[Entry]) -> int:
    return sum(_measure_each(entries))


def measure_share(entries: Sequence[Entry]) -> float:
    """Returns which part of a batch the entries fill."""
    return max(len(entries) / BATCH_ENTRIES, count_bytes(entries) / BATCH_BYTES)


def cut_into_batches(entries: list[Entry]) -> list[list[Entry]]:
    totals = list(accumulate(_measure_each(entries), initial=0))
    batches, start = [], 0
    while start < len(entries):
        end = min(start + BATCH_ENTRIES, bisect_left(totals, totals[start] + BATCH_BYTES))
        batches.append(entries[start:end])
        start = end
    return batches


def encode_entries(entries: Sequence[Entry]) -> bytes:
    """The body has their count, all times, the lengths of all texts, and the texts: all series, and then all data."""
    texts = [*map(str.encode, map(get_series, entries)), *map(_get_data, entries)]
    numbers = struct.pack(_format_numbers(len(entries)), *map(_get_time, entries), *map(len, texts))
    return b"".join(chain([_COUNT.pack(len(entries)), numbers], texts))


def decode_entries(body: bytes) -> list[Entry]:
    """Raises `PointsRefused`."""
    with suppress(UnicodeError, struct.error):
        read = BytesIO(body).read
        (count,) = _COUNT.unpack(read(_COUNT.size))
        number_bytes = count * _NUMBER_BYTES_PER_ENTRY
        numbers = struct.unpack(_format_numbers(count), read(number_bytes))
        times, lengths = numbers[:count], numbers[count:]
        if _COUNT.size + number_bytes + sum(lengths) == len(body):
            texts = list(map(read, lengths))
            return list(map(_make_entry, zip(times, map(bytes.decode, texts[:count]), texts[count:], strict=True)))
    raise PointsRefused("the body is not a list of entries", remedy="run the same release on all nodes")


def _format_numbers(count: int) -> str:
    return f">{count}q{2 * count}I"
