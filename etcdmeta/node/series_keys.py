"""Finds the measurement and the tags in an array of series keys. Pass a dictionary, which has each key once."""

from __future__ import annotations

import re

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.routing import series_key
from etcdmeta.node.table_column import string
from etcdmeta.node.wide import SEPARATORS, escape_name

_MEASUREMENT = r"(?:\\,|[^,])*(?:\\,|[^,\\])"
_TEXT = r"(?:(?:\\[,=]|[^,=])*(?:\\[,=]|[^,=\\]))?"
_LENIENT_TEXT = r"(?:\\[,=]|[^,=])*"
"""It may end with a backslash, which then only seems to escape the next comma."""


def has_measurement(keys: pa.StringArray, measurement: str) -> pa.BooleanArray:
    """``measurement`` is not escaped."""
    spelled = series_key(measurement, {}).decode()
    without_tags = pc.equal(keys, string(spelled))
    if spelled.endswith("\\"):  # A comma after it is a part of another measurement's name.
        return without_tags
    return pc.or_(without_tags, pc.starts_with(keys, spelled + ","))


def find_tag(keys: pa.StringArray, name: str) -> pa.StringArray:
    """The tag's value in each key, or null. Neither ``name`` nor the result is escaped."""
    label = re.escape(f",{escape_name(name)}=")
    has_escapes = pc.any(pc.match_substring_regex(keys, r"\\")).as_py()
    if not has_escapes:  # This pattern is many times faster.
        return _extract(keys, f"{label}(?P<value>[^,]*)")
    is_well_formed = pc.match_substring_regex(keys, f"^{_MEASUREMENT}(?:,{_TEXT}={_TEXT})*$")
    values = _extract_escaped(keys, label, _TEXT)
    if not pc.all(is_well_formed).as_py():
        values = pc.if_else(is_well_formed, values, _extract_escaped(keys, label, _LENIENT_TEXT))
    for separator in SEPARATORS:
        values = pc.replace_substring(values, "\\" + separator, separator)
    return values


def _extract_escaped(keys: pa.StringArray, label: str, text: str) -> pa.StringArray:
    tags = f"(?:,{text}={text})*"
    return _extract(keys, f"^{_MEASUREMENT}{tags}{label}(?P<value>{text}){tags}$")


def _extract(keys: pa.StringArray, pattern: str) -> pa.StringArray:
    (values,) = pc.extract_regex(keys, pattern).flatten()
    return values
