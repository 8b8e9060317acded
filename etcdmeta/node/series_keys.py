"""Finds the measurement and the tags in an array of series keys. Pass a dictionary, which has each key once."""

from __future__ import annotations

import re

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.routing import series_key
from etcdmeta.node.table_column import string
from etcdmeta.node.wide import SEPARATORS, escape_name

_MEASUREMENT = r"(?:\\,|[^,])*(?:\\,|[^,\\])"
# A value that ends with a backslash seems to escape the next comma. It then runs into an "=", and gives way.
_TEXT = r"(?:\\[,=]|[^,=])*"
_TAGS = f"(?:,{_TEXT}={_TEXT})*"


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
    has_escapes = pc.match_substring_regex(keys, r"\\").true_count > 0
    if not has_escapes:  # This pattern is many times faster.
        return _extract(keys, f"{label}(?P<value>[^,]*)")
    values = _extract(keys, f"^{_MEASUREMENT}{_TAGS}{label}(?P<value>{_TEXT}){_TAGS}$")
    for separator in SEPARATORS:
        values = pc.replace_substring(values, "\\" + separator, separator)
    return values


def _extract(keys: pa.StringArray, pattern: str) -> pa.StringArray:
    (values,) = pc.extract_regex(keys, pattern).flatten()
    return values
