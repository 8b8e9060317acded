"""The fast parser, which reads all *simple* lines of a text at once, with Arrow, or those of a short one with Python.

A simple line is valid, has single spaces, no backslash outside of strings, and no quote or line end inside of them.
Nearly all lines are like that. This module refuses nothing: it leaves each doubtful line to `line_protocol`.
"""

import re
from functools import lru_cache
from operator import itemgetter
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import int64
from etcdmeta.node.data.points import POINT_SCHEMA
from etcdmeta.node.data.rows import KeyedPoint
from etcdmeta.node.data.series_memo import SeriesMemo
from etcdmeta.reference.line_protocol import MAX_POINT_FIELDS, TimeScale

PARSED_SCHEMA = POINT_SCHEMA.remove(POINT_SCHEMA.get_field_index("version"))

_MAX_LINE_BYTES = MAX_POINT_FIELDS * len(",v=1")
"""So short a line is never split into several points."""

# These stand for the separators outside of strings. No simple line has them in its fields.
_BETWEEN_WORDS = "\n"
_BEFORE_TIME = "\r"
_SEPARATORS = bytes.maketrans(b",= ", (_BETWEEN_WORDS + _BETWEEN_WORDS + _BEFORE_TIME).encode())

# Numbers with so few digits always fit into 64 bits.
_DIGITS = r"[1-8]?[0-9]{1,18}"
_FLOAT = rf"-?(?:{_DIGITS}(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9][0-9]?)?"
_STRING = r'"(?:[^\\"\r]|\\[^"\r])*"'
_FIELD = rf'[^\\,= "\t\r]+=(?:-?{_DIGITS}i|{_DIGITS}u|{_FLOAT}|{_STRING}|true|True|TRUE|false|False|FALSE|[tTfF])'
_FIELDS_AND_TIME = rf"^{_FIELD}(?:,{_FIELD})*(?: -?{_DIGITS})?$"
_WHOLE_FIELD = rf"(?>{_FIELD}(?![^, \t\r]))"
"""Unlike Arrow's patterns, those of Python would try every way to match all earlier fields before they fail."""
# Before Python 3.11.5, a possessive repeat can keep the text of its last, failed try. An atomic group prevents that.
_REST_OF_LINE = re.compile(rf"(?P<fields>{_WHOLE_FIELD}(?>,{_WHOLE_FIELD})*+)(?: (?P<time>-?{_DIGITS}))?[ \t\r]*+")
_NAME_AND_VALUE = re.compile(r'([^=]++)=("[^"]*+"|[^,]*+),?')
_SERIES = re.compile(r"(?![#\t\r\0\ufeff])[^\\,=]++(?>,[^\\,=]++=[^\\,=]++)*+")

_EVEN_BITS, _ODD_BITS = b"\x55", b"\xaa"
_NO_POSITION = pa.scalar(None, pa.int64())
_COMMA = pa.scalar(",", pa.string())


class SimpleLines(NamedTuple):
    """A point for each line, and the positions of the line's first byte and of the next line."""

    points: pa.RecordBatch
    starts: pa.Int64Array
    ends: pa.Int64Array


def parse_simple_lines(body: bytes, start: int, end: int, scale: TimeScale) -> SimpleLines | None:
    """Parses a range of whole lines. Returns None if none is simple.

    A line inside of a string can look simple, too. The caller notices that when it parses the other lines.
    """
    lines = _find_candidates(_view_as_text(body, start, end), start)
    if not lines:
        return None
    parts = pc.split_pattern(_mark_separators(lines["rest"]), _BEFORE_TIME, max_splits=1, reverse=True)
    series = lines["series"].dictionary_encode()
    keys = _series_keys.map(series.dictionary, pa.string())
    fields = _split_fields(_take_first_items(parts))
    units = _take_second_items(parts).cast(pa.int64()).fill_null(int64(scale.default))

    is_simple = pc.and_(keys.is_valid().take(series.indices), _is_in_range(units, scale))
    if len(fields.keys) > len(fields):
        is_simple = pc.and_(is_simple, _has_distinct_names(fields))
    if not is_simple.true_count:
        return None
    columns = [pc.multiply(units, int64(scale.unit)), _look_up(keys, series.indices), fields]
    points = _keep(pa.RecordBatch.from_arrays(columns, schema=PARSED_SCHEMA), is_simple)
    return SimpleLines(points, lines["start"].filter(is_simple), lines["end"].filter(is_simple))


def parse_few_simple_lines(body: bytes, scale: TimeScale) -> list[KeyedPoint] | None:
    """Parses a body that is too short for Arrow. Returns None unless all of its lines are simple."""
    try:
        lines = body.decode().split("\n")
    except UnicodeDecodeError:
        return None
    points = []
    for line in filter(None, lines):
        series, _, rest = line.partition(" ")
        key, parts = _series_keys[series], _REST_OF_LINE.fullmatch(rest)
        if key is None or parts is None:
            return None
        time = scale.unit * int(parts["time"] or scale.default)
        if not MIN_TIME <= time < MAX_TIME:
            return None
        points.append(KeyedPoint(time, key, dict(_NAME_AND_VALUE.findall(parts["fields"]))))
    return points


# --- Lines


def _view_as_text(body: bytes, start: int, end: int) -> pa.StringArray:
    """One string without its last line end. Lines that are not UTF-8 become blank, so that they are not simple."""
    if body.endswith(b"\n", start, end):
        end -= 1
    _, offsets = pa.array([start, end], pa.int32()).buffers()
    text = pa.StringArray.from_buffers(1, offsets, pa.py_buffer(body))
    try:
        text.validate(full=True)
    except pa.ArrowInvalid:
        lines = body[start:end].split(b"\n")
        kept = (line if line.decode(errors="ignore").encode() == line else b" " * len(line) for line in lines)
        return pa.array([b"\n".join(kept)], pa.string())
    return text


def _find_candidates(text: pa.StringArray, start: int) -> pa.RecordBatch:
    """The lines whose ``rest``, behind the first space, has the form of simple fields and perhaps a time."""
    texts = pc.split_pattern(text, "\n").values
    sizes = pc.add(pc.binary_length(texts), int64(len("\n")))
    ends = pc.cumulative_sum(sizes, start=int64(start))
    halves = pc.split_pattern(texts, " ", max_splits=1)
    lines = pa.record_batch({"start": pc.subtract(ends, sizes), "end": ends, "halves": halves})
    lines = _keep(lines, pc.and_(_has_two_items(halves), pc.less_equal(sizes, int64(_MAX_LINE_BYTES))))

    series = _take_first_items(lines["halves"])
    rests = pc.ascii_rtrim(_take_second_items(lines["halves"]), " \t\r")
    lines = pa.record_batch({"start": lines["start"], "end": lines["end"], "series": series, "rest": rests})
    return _keep(lines, pc.match_substring_regex(rests.view(pa.binary()), _FIELDS_AND_TIME))


def _has_two_items(lists: pa.ListArray) -> pa.BooleanArray:
    return pc.equal(lists.value_lengths(), int64(2))


def _take_first_items(lists: pa.ListArray) -> pa.StringArray:
    """Arrow has ``list_element`` for this, which is slower."""
    return lists.values.take(lists.offsets[:-1])


def _take_second_items(lists: pa.ListArray) -> pa.StringArray:
    """Null where a list has only one."""
    positions = pc.add(lists.offsets[:-1], int64(1))
    return lists.values.take(pc.if_else(_has_two_items(lists), positions, _NO_POSITION))


def _keep(batch: pa.RecordBatch, is_kept: pa.BooleanArray) -> pa.RecordBatch:
    """Arrow's filter would copy the batch even if all rows stay."""
    return batch.filter(is_kept) if is_kept.false_count else batch


def _mark_separators(rests: pa.StringArray) -> pa.StringArray:
    """Replaces the separators outside of strings, so that splitting leaves the strings whole.

    Each quote begins or ends a string here. So every second part between the quotes is outside.
    """
    _, offsets, data = rests.buffers()
    text = data.to_pybytes()
    if b'"' in text:
        parts = text.split(b'"')
        parts[::2] = b'"'.join(parts[::2]).translate(_SEPARATORS).split(b'"')
        text = b'"'.join(parts)
    else:
        text = text.translate(_SEPARATORS)
    return pa.StringArray.from_buffers(len(rests), offsets, pa.py_buffer(text))


# --- Series


def _find_series_key(series: str) -> str | None:
    """Sorts the tags. Returns None if the series is not simple."""
    if not _SERIES.fullmatch(series):
        return None
    tag_keys = series.replace("=", ",").split(",")[1::2]
    if len(tag_keys) <= 1:
        return series
    arrange = _find_order(",".join(tag_keys))
    if arrange is None:
        return None
    key = ",".join(arrange(series.split(",")))
    return series if key == series else key  # The memo then has the text only once.


@lru_cache
def _find_order(tag_keys: str) -> "itemgetter[tuple[int, ...]] | None":
    """Returns a function that sorts a measurement and these tags. None if a tag appears twice."""
    keys = tag_keys.split(",")
    positions = {key: position for position, key in enumerate(keys, 1)}
    if len(positions) < len(keys):
        return None
    return itemgetter(0, *(positions[key] for key in sorted(keys)))


_series_keys = SeriesMemo(_find_series_key)


def _look_up(keys: pa.StringArray, indices: pa.Int32Array) -> pa.DictionaryArray:
    """The node takes no null in a dictionary, even if no row uses it."""
    if keys.null_count:
        return keys.dictionary_encode().take(indices)
    return pa.DictionaryArray.from_arrays(indices, keys, safe=False)


# --- Fields


def _split_fields(texts: pa.StringArray) -> pa.MapArray:
    words = pc.split_pattern(texts, _BETWEEN_WORDS)
    offsets = pc.divide(words.offsets, pa.scalar(2, pa.int32()))
    names, values = _take_every_second(words.values, _EVEN_BITS), _take_every_second(words.values, _ODD_BITS)
    return pa.MapArray.from_arrays(offsets, names, values)


def _take_every_second(words: pa.StringArray, bits: bytes) -> pa.StringArray:
    mask = pa.py_buffer(bits * (len(words) // 8 + 1))
    return words.filter(pa.Array.from_buffers(pa.bool_(), len(words), [None, mask]))


def _has_distinct_names(fields: pa.MapArray) -> pa.BooleanArray:
    """Most lines have the same names as many others, so each list of names is checked once."""
    lists = pc.binary_join(pa.ListArray.from_arrays(fields.offsets, fields.keys), _COMMA).dictionary_encode()
    are_distinct = [len(set(names.split(","))) > names.count(",") for names in lists.dictionary.to_pylist()]
    return pa.array(are_distinct, pa.bool_()).take(lists.indices)


# --- Times


def _is_in_range(units: pa.Int64Array, scale: TimeScale) -> pa.BooleanArray:
    is_late_enough = pc.greater(units, int64(MIN_TIME // scale.unit))
    return pc.and_(is_late_enough, pc.less(units, int64(MAX_TIME // scale.unit)))
