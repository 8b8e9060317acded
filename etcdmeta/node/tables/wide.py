"""`TableLayout` describes a wide table. `wide_writes` turns such a table into points, and `wide_reads` builds one."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import pyarrow as pa

from etcdmeta.errors import InvalidInput
from etcdmeta.node.tables.wide_values import FIELD_TYPE_RULE, find_spelling

UNSPELLABLE = r"\n|\\([, =]|$)"
"""The line protocol has no escape for these. Such a name would be read as other tags, or as a further point."""
UNSPELLABLE_RULE = "a name or tag has no newline, and no backslash at its end or before a comma, space or ="
_SKIPPED_AT_THE_START = ("\t", "\r", "\0", "\N{BYTE ORDER MARK}")


@dataclass(frozen=True)
class TableLayout:
    """Describes a table of one measurement, with a row for each point: a time, tags and typed fields.

    Raises `InvalidInput` for a name or type that a point cannot have.
    """

    measurement: str
    tags: Sequence[str] = ()
    """The names of the columns that are tags."""
    fields: Mapping[str, pa.DataType] | None = field(default=None, hash=False)
    """The names and Arrow types of the fields. A read needs them. For a write, None means all other columns."""
    time: str = "time"
    """The name of the column with the time."""

    def __post_init__(self) -> None:
        # They are copied, so that the caller cannot change them after the checks.
        object.__setattr__(self, "tags", _copy_tags(self.tags))
        if self.fields is not None:
            object.__setattr__(self, "fields", _copy_fields(self.fields))
        columns = [self.time, *self.tags, *(self.fields or ())]
        for name in (self.measurement, *columns):
            if rule := find_broken_name_rule(name):
                raise _refusal("the name", name, rule, "choose another name")
        if self.measurement.startswith("#"):
            rule = "in the line protocol, # begins a comment"
            raise _refusal("the measurement", self.measurement, rule, "choose another name")
        for name, count in Counter(columns).items():
            if count > 1:
                raise _refusal("a second column", name, "a column is the time, a tag or a field", "name it once")


def find_broken_name_rule(name: object) -> str | None:
    if not isinstance(name, str) or not name or re.search("[\ud800-\udfff]", name):
        return "a name is a string of valid Unicode, and not empty"
    if name.startswith(_SKIPPED_AT_THE_START):
        return "a name does not begin with a tab, CR, NUL or byte order mark"
    return UNSPELLABLE_RULE if re.search(UNSPELLABLE, name) else None


def _copy_tags(tags: object) -> tuple[str, ...]:
    if isinstance(tags, str | Mapping) or not isinstance(tags, Iterable):
        raise _refusal("the tags", tags, "tags is a list of the names of columns", 'write it like tags=["host"]')
    return tuple(tags)


def _copy_fields(fields: object) -> dict[str, pa.DataType]:
    remedy = 'write it like fields={"load": pyarrow.float64()}'
    if not isinstance(fields, Mapping) or not fields:
        raise _refusal("the fields", fields, "fields maps at least one name to an Arrow type", remedy)
    for name, kind in fields.items():
        if not isinstance(kind, pa.DataType):
            raise _refusal(f"the field {name!r} with the type", kind, "it must be a type of pyarrow", remedy)
        if pa.types.is_dictionary(kind) or find_spelling(kind) is None:
            raise _refusal(f"the field {name!r} with the type", str(kind), FIELD_TYPE_RULE, remedy)
    return dict(fields)


def _refusal(what: str, value: object, rule: str, remedy: str) -> InvalidInput:
    return InvalidInput(f"a layout cannot have {what} {value!r}", value=value, rule=rule, remedy=remedy)
