"""Finds the measurement and the tags in an array of series keys. Pass a dictionary, which has each key once."""

from __future__ import annotations

import re
from collections.abc import Callable, Set
from contextlib import suppress
from functools import cached_property, partial
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.errors import InvalidInput
from etcdmeta.model.routing import series_key, split_series_key
from etcdmeta.node.data.batches import NAMES, int64, is_text, string, view_text_bytes

SEPARATORS = ", ="
"""In a tag, and in the name of a field, each of these gets a backslash."""
_MEASUREMENT_SEPARATORS = ", "
_MEASUREMENT = r"(?:\\,|[^,])*(?:\\,|[^,\\])"
_TEXT = r"(?:(?:\\[,=]|[^,=])*(?:\\[,=]|[^,=\\]))?"
_TAGS = f"(?:,{_TEXT}={_TEXT})*"
_WELL_FORMED = f"^{_MEASUREMENT}{_TAGS}$"
"""In such a key, no name ends with a backslash."""
_STAND_INS = {b"\\,": b"\xfe", b"\\=": b"\xff"}
"""Bytes that UTF-8 does not have. While they replace the escapes, each comma and ``=`` in a key is a separator."""
_FIRST, _SECOND = int64(0), int64(1)
_TAGS_TYPE = pa.map_(pa.string(), pa.string())
_MAX_SEARCHED_BYTES = 1000
"""Of the values in one pattern. It would take too long to compile more."""
_MAX_SEARCHES = 2
"""To split keys without escapes takes longer than to search them for so many tags."""


def escape_name(name: str) -> str:
    """Escapes the name of a tag or a field."""
    for separator in SEPARATORS:
        name = name.replace(separator, "\\" + separator)
    return name


def unescape_fields(stored: pa.StringArray) -> pa.StringArray:
    """The names by which a `Selection` finds these fields. One with a bare separator was stored without escapes."""
    is_unescaped = pc.match_substring_regex(stored, rf"(?:^|[^\\])[{SEPARATORS}]")
    return pc.if_else(is_unescaped, stored, _unescape(stored))


def split_series_keys(keys: Any) -> pa.Table:
    """Returns a row for each series key, with its ``measurement`` and the map of its ``tags``, all without escapes.

    ``keys`` is a list of strings, or a column of Arrow, Polars or pandas. A null gives nulls. Raises `InvalidInput`.
    """
    encoded = _load_keys(keys).dictionary_encode()
    split = SplitKeys(encoded.dictionary)
    measurements = _unescape(split.measurements, _MEASUREMENT_SEPARATORS)
    return pa.table({"measurement": measurements.take(encoded.indices), "tags": split.map_tags().take(encoded.indices)})


def _load_keys(keys: Any) -> pa.StringArray:
    with suppress(TypeError, ValueError, pa.ArrowNotImplementedError):
        column = pa.chunked_array(keys if hasattr(keys, "__arrow_c_stream__") else [keys])
        if pa.types.is_dictionary(column.type) and is_text(column.type):
            column = column.cast(NAMES)  # Arrow cannot decode the dictionaries of Polars as they are.
        if not isinstance(keys, str) and (is_text(column.type) or pa.types.is_null(column.type)):
            return column.cast(pa.string()).combine_chunks()
    raise InvalidInput(
        f"cannot read series keys from this {type(keys).__name__}",
        value=type(keys).__name__,
        rule="the keys are a list or a column of strings",
        remedy='pass table["series"], or [key] for a single key',
    )


def has_measurement(keys: pa.StringArray, measurement: str) -> pa.BooleanArray:
    """``measurement`` is not escaped."""
    spelled = series_key(measurement, {}).decode()
    without_tags = pc.equal(keys, string(spelled))
    if spelled.endswith("\\"):  # A comma after it is a part of another measurement's name.
        return without_tags
    return pc.or_(without_tags, pc.starts_with(keys, spelled + ","))


def find_measurements(keys: pa.StringArray) -> pa.StringArray:
    """The measurement of each key, without its escapes."""
    return _unescape(SplitKeys(keys).measurements, _MEASUREMENT_SEPARATORS)


def has_tag(keys: pa.StringArray, name: str, values: pa.StringArray) -> pa.BooleanArray:
    """Whether each key has one of these values for the tag. "" matches a key without it. Nothing is escaped."""

    def compare_values(some_keys: pa.StringArray) -> pa.BooleanArray:
        return pc.is_in(pc.coalesce(find_tag(some_keys, name), string("")), value_set=values)

    if not values or values.nbytes > _MAX_SEARCHED_BYTES or "" in (texts := values.to_pylist()):
        return compare_values(keys)
    # A pattern that extracts nothing is several times faster.
    choices = "|".join(re.escape(escape_name(text)) for text in texts)
    matches = pc.match_substring_regex(keys, f"{re.escape(f',{escape_name(name)}=')}(?:{choices})(?:,|$)")
    return _correct_escaped(keys, matches, compare_values)


def find_tag(keys: pa.StringArray, name: str) -> pa.StringArray:
    """The tag's value in each key, or null. Neither ``name`` nor the result is escaped."""
    if isinstance(keys, pa.ChunkedArray):
        keys = keys.combine_chunks()
    return _correct_escaped(keys, _extract_plain(keys, name), partial(_extract_escaped, name=name))


def _correct_escaped(keys: pa.StringArray, results: pa.Array, compute: Callable[[pa.Array], pa.Array]) -> pa.Array:
    """Computes the results again for the keys that have a backslash. A few of them thus do not slow the others."""
    # A program may pass `find_tag` anything that Arrow's functions take, such as a list.
    if isinstance(keys, pa.StringArray) and not _may_have_escapes(keys):
        return results
    has_escapes = pc.match_substring_regex(keys, r"\\")
    if not has_escapes.true_count:
        return results
    return pc.replace_with_mask(results, has_escapes, compute(keys.filter(has_escapes)))


def _may_have_escapes(keys: pa.StringArray) -> bool:
    """It may be true for the bytes of a null. A pattern would take several times longer."""
    *_, text = keys.buffers()
    if not keys or text is None:
        return False
    return b"\\" in view_text_bytes(keys.cast(pa.string())).to_pybytes()


def _extract_escaped(keys: pa.StringArray, name: str) -> pa.StringArray:
    label = re.escape(f",{escape_name(name)}=")
    values = _unescape(_extract(keys, f"^{_MEASUREMENT}{_TAGS}{label}(?P<value>{_TEXT}){_TAGS}$"))
    is_well_formed = pc.match_substring_regex(keys, _WELL_FORMED)
    if pc.all(is_well_formed).as_py():
        return values
    # A pattern could match the others in several ways, but a key must have one meaning.
    others = pc.filter(keys, pc.invert(is_well_formed)).unique()
    other_values = pa.array([_read_tag(key, name) for key in others.to_pylist()], values.type)
    return pc.if_else(is_well_formed, values, other_values.take(pc.index_in(keys, value_set=others)))


def make_label(name: str) -> bytes:
    """The form in which `SplitKeys` has the name of a tag."""
    label = escape_name(name).encode()
    for escape, stand_in in _STAND_INS.items():
        label = label.replace(escape, stand_in)
    return label


class SplitKeys:
    """Answers many questions about the same keys, which it splits at most once. `find_tag` searches each time."""

    def __init__(self, keys: pa.StringArray) -> None:
        self._keys = keys
        self._values: dict[str, pa.StringArray] = {}

    @cached_property
    def measurements(self) -> pa.StringArray:
        """With their escapes, as `series_key` spells them."""
        return self._restore(pc.list_element(pc.split_pattern(self._protected, ",", max_splits=1), _FIRST))

    def find_labels(self, labels: Set[bytes]) -> set[bytes]:
        """Those of the labels whose tags some key may have."""
        if len(labels) <= _MAX_SEARCHES:
            return set(labels)
        found = self._labels & labels
        if self._is_ambiguous is not None:
            for _, tags in map(split_series_key, self._keys.filter(self._is_ambiguous).to_pylist()):
                found.update(labels & set(map(make_label, tags)))
        return found

    def find_tag(self, name: str) -> pa.StringArray:
        """The result of the function `find_tag`."""
        if name not in self._values:
            may_search = not self._has_escapes and len(self._values) < _MAX_SEARCHES
            self._values[name] = _extract_plain(self._keys, name) if may_search else self._pick_values(name)
        return self._values[name]

    def map_tags(self) -> pa.MapArray:
        """All tags of each key, without escapes."""
        is_odd = pc.invert(pc.match_substring_regex(self._keys, _WELL_FORMED))
        if not is_odd.true_count:
            return self._map_well_formed_tags()
        usual = SplitKeys(self._keys.filter(pc.invert(is_odd))).map_tags()
        odd = [list(tags.items()) for _, tags in map(split_series_key, self._keys.filter(is_odd).to_pylist())]
        places = pc.sort_indices(pc.sort_indices(is_odd))
        return pa.concat_arrays([usual, pa.array(odd, _TAGS_TYPE)]).take(places)

    def _map_well_formed_tags(self) -> pa.MapArray:
        tags_of_keys = pc.list_slice(self._parts, 1)
        tags = tags_of_keys.flatten().dictionary_encode()
        halves = pc.split_pattern(tags.dictionary, "=", max_splits=1)
        names = _unescape(self._restore(pc.list_element(halves, _FIRST)))
        values = _unescape(self._restore(pc.list_element(halves, _SECOND)))
        return pa.MapArray.from_arrays(tags_of_keys.offsets, names.take(tags.indices), values.take(tags.indices))

    def _pick_values(self, name: str) -> pa.StringArray:
        prefix, tags = make_label(name) + b"=", self._tags
        has_name = pc.starts_with(tags.dictionary, prefix).take(tags.indices)
        places = pc.index_in(self._key_numbers, value_set=self._keys_of_tags.filter(has_name))
        found = tags.dictionary.take(tags.indices.filter(has_name).take(places))
        values = self._restore(pc.binary_replace_slice(found, 0, len(prefix), b""))
        if self._has_escapes:
            values = _unescape(values)
        if self._is_ambiguous is not None:
            searched = find_tag(self._keys.filter(self._is_ambiguous), name)
            values = pc.replace_with_mask(values, self._is_ambiguous, searched)
        return values

    @cached_property
    def _has_escapes(self) -> bool:
        return _may_have_escapes(self._keys)

    @cached_property
    def _is_ambiguous(self) -> pa.BooleanArray | None:
        """For each key, whether a backslash in it may not be an escape. None if there is no such key."""
        if not self._has_escapes:
            return None
        is_ambiguous = pc.and_not(
            pc.match_substring_regex(self._keys, r"\\"), pc.match_substring_regex(self._keys, _WELL_FORMED)
        )
        return is_ambiguous if is_ambiguous.true_count else None

    @cached_property
    def _protected(self) -> pa.BinaryArray:
        keys = self._keys.cast(pa.binary())
        if self._has_escapes:
            for escape, stand_in in _STAND_INS.items():
                keys = pc.replace_substring(keys, escape, stand_in)
        return keys

    def _restore(self, texts: pa.BinaryArray) -> pa.StringArray:
        if self._has_escapes:
            for escape, stand_in in _STAND_INS.items():
                texts = pc.replace_substring(texts, stand_in, escape)
        return texts.view(pa.string())

    @cached_property
    def _parts(self) -> pa.ListArray:
        """The measurement and the tags of each key.

        The first part of each key begins with a stray byte, so that no measurement is taken for a tag.
        """
        return pc.split_pattern(pc.binary_replace_slice(self._protected, 0, 0, b"\xfd"), ",")

    @cached_property
    def _tags(self) -> pa.DictionaryArray:
        return self._parts.flatten().dictionary_encode()

    @cached_property
    def _keys_of_tags(self) -> pa.Array:
        return pc.list_parent_indices(self._parts)

    @cached_property
    def _key_numbers(self) -> pa.Array:
        return pc.indices_nonzero(self._keys.is_valid()).view(pa.int64())

    @cached_property
    def _labels(self) -> set[bytes]:
        return set(
            pc.list_element(pc.split_pattern(self._tags.dictionary, "=", max_splits=1), _FIRST).unique().to_pylist()
        )


def _extract_plain(keys: pa.StringArray, name: str) -> pa.StringArray:
    """Like `find_tag`, for keys without escapes. This pattern is many times faster."""
    return _extract(keys, re.escape(f",{escape_name(name)}=") + "(?P<value>[^,]*)")


def _unescape(values: pa.StringArray, separators: str = SEPARATORS) -> pa.StringArray:
    for separator in separators:
        values = pc.replace_substring(values, "\\" + separator, separator)
    return values


def _read_tag(key: str, name: str) -> str | None:
    _, tags = split_series_key(key)
    return tags.get(name)


def _extract(keys: pa.StringArray, pattern: str) -> pa.StringArray:
    (values,) = pc.extract_regex(keys, pattern).flatten()
    return values
