"""`CustomRecord`: a JSON value that a program keeps in the metadata, and the limits of such records."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple, Self, TypeVar

from pydantic import BaseModel, Field, ValidationError

from etcdmeta.errors import InvalidInput, RecordTooLarge, RecordUnreadable, TooManyRecords
from etcdmeta.model.entities import Id, Record
from etcdmeta.model.json_values import check_plain_json, describe_misfit, parse_json, parse_model
from etcdmeta.model.names import check_printable_name, quote_short
from etcdmeta.model.round_trip import find_losses, to_plain_json, unwrap

M = TypeVar("M", bound=BaseModel)

CLUSTER_SCOPE: Final = 0
"""The database id of the records that belong to the cluster. No database has it."""

MAX_TEXT_BYTES: Final = 64 << 10
MAX_RECORDS: Final = 20_000
MAX_TOTAL_BYTES: Final = 16 << 20

_MAX_NAMED_FIELDS: Final = 5
_ON_PURPOSE: Final = (
    "to replace the value on purpose, give set_record plain JSON, "
    'such as model_dump(mode="json", by_alias=True, round_trip=True)'
)


class CustomRecord(Record):
    """A JSON value that a program has stored under a name, for one database or for the cluster (``database_id`` 0).

    ``text`` is the JSON as it was written. ``version`` grows with each change; pass it as ``if_version``.
    """

    database_id: Id
    name: str
    text: str = Field(repr=False)
    version: Id

    @property
    def value(self) -> Any:
        """The value as plain JSON. Each call returns a new copy. Raises `RecordUnreadable`."""
        try:
            return parse_json(self.text)
        except ValueError as error:
            raise RecordUnreadable(
                f"the custom record {self.name!r} is not JSON: {error}", value=self.name, remedy="set it to plain JSON"
            ) from None

    def parse(self, model: type[M]) -> M:
        """The value as a new instance of a pydantic model, which need not know all fields.

        Raises `RecordUnreadable` if the value does not fit the model.
        """
        try:
            return parse_model(model, self.text)
        except ValidationError as error:
            raise RecordUnreadable(
                f"the custom record {self.name!r} does not fit {model.__name__}: {describe_misfit(error, model)}",
                value=self.name,
                remedy=f"use the model of the program that wrote it, or read it as plain JSON; {_ON_PURPOSE}",
            ) from None

    def merge(self, changed: BaseModel) -> Any:
        """A changed model as plain JSON, if it can replace this value without a loss. Store it with this ``version``.

        The model's class must give back all that is stored, at the same place and with the same value. Stored fields
        that the class does not declare must be in ``changed``, unless they were deleted from it.

        Raises `RecordUnreadable`, which names the fields, and `InvalidInput`.
        """
        plain = to_plain_json(changed)
        ModelWriter.of(changed).check(self, is_version_required=True)
        return plain


class ModelWriter(NamedTuple):
    """What decides whether an instance of a model may replace a stored value."""

    model: type[BaseModel]
    extras: frozenset[tuple[str, ...]]
    """The paths of the undeclared fields that the instance has, or that were deleted from it."""

    @classmethod
    def of(cls, value: BaseModel) -> Self:
        return cls(type(value), frozenset(_list_extras(value)))

    def check(self, record: CustomRecord, *, is_version_required: bool) -> None:
        """Raises `RecordUnreadable`. Only a caller who has seen the record can replace a nested model on purpose."""
        stored = _list_extras(parse_without_loss(record, self.model))
        missing = [path for path in stored if path not in self.extras and (len(path) == 1 or not is_version_required)]
        if missing:
            raise RecordUnreadable(
                f"this {self.model.__name__} lacks {_name_fields([*map('.'.join, missing)])} "
                f"of the custom record {record.name!r}",
                value=record.name,
                rule='extra="allow" keeps undeclared fields only in the object that has read them, and in its copies',
                remedy=f"read the record again, and change that object or its model_copy; {_ON_PURPOSE}",
            )


def _list_extras(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Also those of the models in its fields. Items have no fixed place, so they are left out."""
    if isinstance(value := unwrap(value), BaseModel):
        declared = type(value).model_fields.keys()
        # pydantic leaves the name of a deleted field in this set, and passes it on to copies.
        yield from (
            (*path, name) for name in sorted({*(value.model_fields_set - declared), *(value.model_extra or ())})
        )
        for name in declared:
            yield from _list_extras(getattr(value, name, None), (*path, name))


def parse_without_loss(record: CustomRecord, model: type[M]) -> M:
    """Raises `RecordUnreadable` unless the model gives back all that is stored."""
    stored, parsed = record.value, record.parse(model)
    if losses := find_losses(stored, parsed):
        raise RecordUnreadable(
            f"{model.__name__} would lose or alter {_name_fields(losses)} of the custom record {record.name!r}",
            value=record.name,
            rule="a model can change a record only if it gives back all that is stored",
            remedy='keep an undeclared field with extra="allow" on its own model, which must not be a dataclass; '
            f"change a declared field so that it is written as it is stored; {_ON_PURPOSE}",
        )
    return parsed


def _name_fields(paths: list[str]) -> str:
    named = ", ".join(quote_short(path) if path else "the value" for path in paths[:_MAX_NAMED_FIELDS])
    more = len(paths) - _MAX_NAMED_FIELDS
    return f"{named} and {more:,} more" if more > 0 else named


class CustomUsage(NamedTuple):
    """The number of custom records in a cluster, and the bytes that store their values."""

    records: int = 0
    bytes: int = 0


def count_change(usage: CustomUsage, old: bytes | None, new: bytes | None) -> CustomUsage:
    """The usage after one stored value has replaced another. None stands for a record that does not exist."""
    records = usage.records + (new is not None) - (old is not None)
    return CustomUsage(records, usage.bytes + len(new or b"") - len(old or b""))


def check_room(before: CustomUsage, after: CustomUsage) -> None:
    """Raises `TooManyRecords`. A change that adds nothing passes, also in a cluster that is above a limit."""
    has_too_many = after.records > max(before.records, MAX_RECORDS)
    is_too_large = after.bytes > max(before.bytes, MAX_TOTAL_BYTES)
    if has_too_many or is_too_large:
        raise TooManyRecords(
            f"the cluster would have {after.records:,} custom records with {after.bytes:,} bytes",
            value=after.records if has_too_many else after.bytes,
            rule=f"every node holds them all, so the limits are {MAX_RECORDS:,} and {MAX_TOTAL_BYTES >> 20} MiB",
            remedy="delete some; `etcdmeta record list` shows them",
        )


def check_record_name(name: str) -> str:
    """Returns the name, or raises `InvalidName`."""
    return check_printable_name(name, "custom record")


def check_record_text(text: str) -> str:
    """Returns the text if a record can have it. Raises `RecordTooLarge`, `InvalidInput`."""
    size = len(text.encode("utf-8", "surrogatepass"))
    if size > MAX_TEXT_BYTES:
        raise RecordTooLarge(
            f"the value has {size:,} bytes",
            value=size,
            rule=f"a custom record holds at most {MAX_TEXT_BYTES >> 10} KiB of JSON",
            remedy="split it into several records, or store it as points",
        )
    try:
        value = parse_json(text)
    except ValueError as error:
        raise InvalidInput(
            f"the value is not JSON: {error}",
            rule="a custom record holds one JSON value",
            remedy='correct it there; examples are 5, "text" and {"unit": "ms"}',
        ) from None
    check_plain_json(value)
    return text


def describe_record(name: str, database: str) -> str:
    """For messages. ``database`` is empty for a record of the cluster."""
    scope = f"database {database!r}" if database else "the cluster"
    return f"custom record {name!r} of {scope}"
