"""Base class and field types for the items of JSON output.

Every command defines its items as subclasses of `Item`. They are an interface: a field, once published, stays; new ones
may be added. Ids are decimal strings, times are RFC 3339, durations are Go text such as ``168h0m0s`` with integer
nanoseconds in a second field, and keys are camelCase. `etcdmeta.cli.schema` generates the JSON Schema from these
classes, so their docstrings are read by people who write scripts.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, WithJsonSchema
from pydantic.alias_generators import to_camel

from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import DEFER_BUILD
from etcdmeta.model.times import format_time

Id = Annotated[
    int,
    Field(ge=0, lt=2**64),
    PlainSerializer(str, return_type=str),
    WithJsonSchema({"type": "string", "pattern": "^[0-9]+$"}),
]
Time = Annotated[
    int,
    PlainSerializer(format_time, return_type=str),
    WithJsonSchema({"type": "string", "format": "date-time"}),
]
NULL_IF_EMPTY = BeforeValidator(lambda value: value or None)
OptionalId = Annotated[Id | None, NULL_IF_EMPTY]
"""Null if there is none, for which many records have 0."""
OptionalTime = Annotated[Time | None, NULL_IF_EMPTY]
OptionalText = Annotated[str | None, NULL_IF_EMPTY]
GoDuration = Annotated[
    Duration,
    PlainSerializer(str, return_type=str),
    WithJsonSchema({"type": "string", "description": "Duration in Go's format, such as 168h0m0s; 0s means unlimited"}),
]


class Item(BaseModel):
    """One item of an output.

    Classes whose items a command lists are declared as ``class DatabaseItem(Item, kind="DatabaseList",
    plural="databases")``: with the ``kind`` of the JSON envelope, and with what people call the items.
    """

    KIND: ClassVar[str] = ""
    PLURAL: ClassVar[str] = ""

    model_config = ConfigDict(
        alias_generator=to_camel,
        populate_by_name=True,
        extra="forbid",
        frozen=True,
        arbitrary_types_allowed=True,
        from_attributes=True,
        defer_build=DEFER_BUILD,
    )

    def __init_subclass__(cls, *, kind: str = "", plural: str = "", **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.KIND, cls.PLURAL = kind, plural

    @classmethod
    def of(cls, record: object, **fields: Any) -> Self:
        """Make an item of ``fields``, and for the others of the attributes of ``record`` with the same names."""
        names = [name for name in cls.model_fields if name not in fields and hasattr(record, name)]
        return cls.model_validate({name: getattr(record, name) for name in names} | fields)

    def to_dict(self) -> dict[str, Any]:
        """Return the item as a JSON object with camelCase keys."""
        return self.model_dump(mode="json", by_alias=True)
