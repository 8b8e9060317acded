"""`Selection`: which series and fields a read or a query is about."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TypeAlias

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput
from etcdmeta.model.routing import may_be_series_key
from etcdmeta.node.data.batches import FALSE, TRUE
from etcdmeta.node.data.series_keys import escape_name, has_measurement, has_tag

_Texts: TypeAlias = str | Iterable[str]
_Condition: TypeAlias = Callable[[pa.StringArray], pa.BooleanArray]

_MAX_TAG_NAME_CHARACTERS = 10_000
"""The name becomes a part of a pattern, whose size is limited."""
_EXCERPT_CHARACTERS = 200
_SAMPLED_KEYS = 50
_MIN_KEYS_FOR_SAMPLE = 2000


class CheckedKeys(tuple[str, ...]):
    """Series keys that a `Selection` has accepted, here or on the asking node. Many take long to check again."""

    __slots__ = ()


@dataclass(frozen=True, init=False)
class Selection:
    """Selects the rows that meet all given conditions: ``Selection("cpu", tags={"host": ["a", "b"]}, fields="load")``.

    - ``tags``: for each name the value, or several of which one must match. "" matches the series without that tag.
    - ``series``: whole keys, as a `Row` has them. Only their shards are asked.

    Texts are compared exactly, and only ``series`` has escapes. None sets no condition, but an empty list selects
    nothing. Raises `InvalidInput`.
    """

    measurement: str | None
    tags: Mapping[str, tuple[str, ...]] = field(hash=False)
    series: tuple[str, ...] | None
    fields: tuple[str, ...] | None

    def __init__(
        self,
        measurement: str | None = None,
        *,
        tags: Mapping[str, _Texts] | None = None,
        series: _Texts | None = None,
        fields: _Texts | None = None,
    ) -> None:
        if measurement is not None:
            _check_name("the measurement", measurement)
        object.__setattr__(self, "measurement", measurement)
        object.__setattr__(self, "tags", {} if tags is None else _copy_tags(tags))
        object.__setattr__(self, "series", None if series is None else _copy_keys(series))
        object.__setattr__(self, "fields", None if fields is None else _copy_fields(fields))

    def filter(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """The selected ones of rows whose ``series`` and ``field`` are dictionaries, as in `ROW_SCHEMA`."""
        for name, match in (("field", self.match_fields), ("series", self.match_series)):
            matches = match(rows[name].dictionary)
            if matches.false_count:
                rows = rows.filter(matches.take(rows[name].indices))
        return rows

    def match_series(self, keys: pa.StringArray) -> pa.BooleanArray:
        """For each series key, whether it meets the conditions on the measurement, the tags and the series."""
        if isinstance(keys, pa.ChunkedArray):
            keys = keys.combine_chunks()
        elif not isinstance(keys, pa.Array):
            keys = pa.array(keys, pa.string())
        matches = pa.repeat(TRUE, len(keys))
        # Each condition sees only the keys that have met the earlier ones. So a more exact selection costs no more.
        for condition in _put_strictest_first(self._conditions, keys):
            is_met = pc.coalesce(condition(keys), FALSE)
            if is_met.false_count:
                keys = keys.filter(is_met)
                matches = pc.replace_with_mask(matches, matches, is_met)
            if not keys:
                break
        return matches

    def match_fields(self, names: pa.StringArray) -> pa.BooleanArray:
        """For each name of a field as rows have it, whether it is selected."""
        if self.fields is None:
            return pa.repeat(TRUE, len(names))
        return pc.is_in(names, value_set=self._stored_fields)

    @cached_property
    def _conditions(self) -> list[_Condition]:
        conditions: list[_Condition] = []
        if self.series is not None:
            conditions.append(partial(pc.is_in, value_set=pa.array(self.series, pa.string())))
        if self.measurement is not None:
            conditions.append(partial(has_measurement, measurement=self.measurement))
        for name, values in self.tags.items():
            conditions.append(partial(has_tag, name=name, values=pa.array(values, pa.string())))
        return conditions

    @cached_property
    def _stored_fields(self) -> pa.StringArray:
        """A `DataPoint` stores a name as it is, whereas tables and the line protocol escape it."""
        names = self.fields or ()
        return pa.array([*names, *map(escape_name, names)], pa.string())


EVERYTHING = Selection()


def check_selection(selection: object) -> Selection:
    """For a caller's argument. None selects everything."""
    if selection is None:
        return EVERYTHING
    if not isinstance(selection, Selection):
        remedy = 'write it like selection=Selection("cpu", tags={"host": "a"})'
        raise _refusal("the type", type(selection).__name__, "it is a Selection", remedy)
    return selection


def _put_strictest_first(conditions: list[_Condition], keys: pa.StringArray) -> list[_Condition]:
    if len(conditions) <= 1 or len(keys) < _MIN_KEYS_FOR_SAMPLE:
        return conditions
    sample = keys.take(pa.arange(0, len(keys), len(keys) // _SAMPLED_KEYS))
    return sorted(conditions, key=lambda condition: condition(sample).true_count)


def check_tag_name(name: str) -> None:
    _check_name("the tag", name)
    if len(name) > _MAX_TAG_NAME_CHARACTERS:
        rule = f"its name has at most {_MAX_TAG_NAME_CHARACTERS:,} characters"
        raise _refusal("the tag", name, rule, "select whole series instead")


def _copy_tags(tags: object) -> dict[str, tuple[str, ...]]:
    if not isinstance(tags, Mapping):
        raise _refusal("the tags", tags, "tags maps names to values", 'write it like tags={"host": "a"}')
    for name in tags:
        check_tag_name(name)
    return {name: _copy_texts(f"the tag {name!r} with the value", values) for name, values in tags.items()}


def _copy_keys(given: object) -> tuple[str, ...]:
    if isinstance(given, CheckedKeys):
        return given
    keys = _copy_texts("the series", given)
    for key in keys:
        if not may_be_series_key(key):
            rule = "a series key has its escapes, and its tags are sorted, not repeated and not empty"
            raise _refusal("the series", key, rule, "copy it from a read, or select by the measurement and tags")
    return CheckedKeys(keys)


def _copy_fields(given: object) -> tuple[str, ...]:
    names = _copy_texts("the field", given)
    for name in names:
        _check_name("the field", name)
    return names


def _copy_texts(what: str, given: object) -> tuple[str, ...]:
    if isinstance(given, pa.Array | pa.ChunkedArray):
        given = given.to_pylist()
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        return (_check_text(what, given),)
    return tuple(sorted({_check_text(what, text) for text in given}))


def _check_name(what: str, name: object) -> None:
    if not _check_text(what, name):
        raise _refusal(what, name, "a name is not empty", "leave it out to select all")


def _check_text(what: str, text: object) -> str:
    if isinstance(text, re.Pattern):
        raise _refusal(what, text, "texts are compared exactly", "filter a list of series; see `etcdmeta help queries`")
    if not isinstance(text, str) or re.search("[\ud800-\udfff]", text):
        raise _refusal(what, text, "names and values are strings of valid Unicode", "convert it to such a string")
    return text


def _refusal(what: str, value: object, rule: str, remedy: str) -> InvalidInput:
    shown = repr(value)[:_EXCERPT_CHARACTERS]
    return InvalidInput(f"a selection cannot have {what} {shown}", value=value, rule=rule, remedy=remedy)
