"""`CustomRecord`: a JSON value that a program keeps in the metadata, and the limits of such records."""

from typing import Any, Final, NamedTuple, TypeVar

from pydantic import BaseModel, Field, ValidationError

from etcdmeta.errors import InvalidInput, RecordTooLarge, RecordUnreadable, TooManyRecords
from etcdmeta.model.entities import Id, Record
from etcdmeta.model.json_values import check_plain_json, describe_misfit, parse_json, parse_model
from etcdmeta.model.names import check_printable_name
from etcdmeta.model.parse_marks import mark_models
from etcdmeta.model.unknown_fields import UnknownFields

M = TypeVar("M", bound=BaseModel)

CLUSTER_SCOPE: Final = 0
"""The database id of the records that belong to the cluster. No database has it."""

MAX_TEXT_BYTES: Final = 64 << 10
MAX_RECORDS: Final = 20_000
MAX_TOTAL_BYTES: Final = 16 << 20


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
                f"the custom record {self.name!r} is not JSON: {error}", value=self.name, remedy="set it anew"
            ) from None

    def parse(self, model: type[M]) -> M:
        """The value as a new instance of a pydantic model, which need not know all fields.

        Raises `RecordUnreadable` if the value does not fit the model.
        """
        try:
            parsed = parse_model(model, self.text)
        except ValidationError as error:
            raise RecordUnreadable(
                f"the custom record {self.name!r} does not fit {model.__name__}: {describe_misfit(error, model)}",
                value=self.name,
                remedy="use the model of the program that wrote it, or treat it as plain JSON",
            ) from None
        mark_models(parsed, self.text)
        return parsed

    def merge(self, changed: BaseModel) -> Any:
        """A changed value as plain JSON, with the fields of this record that its model does not know.

        Assigning the value that the model has read is no change. These are stored as the model writes them: a simple
        value that was moved to another key, and a changed part that the model reads in another shape, such as
        ``Json[…]``. If a before-validator renames a field, let it prefer the new name, because the old one stays.

        Without ``extra="allow"``, a nested model gets the unknown fields of:

        - itself, if it was changed, renamed or moved;
        - its original, if ``model_copy`` has made it;
        - the one with the same ``id`` (or ``_id``) in the same list or field, if it is new, whatever their names are;
        - the one that it replaces, if it is new and has the same name, or no name;
        - nothing, if it is new and has another name.

        The rule for an equal id does not hold for one that is null, empty, a default, or shared by several items of the
        list.

        In the last two rules, an object's name consists of its ``id`` and its ``name``, as far as it has these.
        Without both, items of a list must agree in ``kind``, in ``type``, and in the first key that ends in ``_id``,
        ``Id``, ``uid``, ``name``, ``login`` or ``email``. Models must also agree in their first string beside ``kind``
        and ``type``. A dict or a dataclass in a list counts as new, unless it is the very object that `update_record`
        has passed.

        The logger ``etcdmeta.records`` warns of these guesses:

        - A new object has replaced one with unknown fields.
        - One of several items that the model reads as equal was removed.
        - A list was changed from which a validator or a set drops items. These items are deleted.
        - A validator would read the stored form of a part as another value. That part is stored as the model writes it.

        Raises `RecordUnreadable`, `InvalidInput`.
        """
        return UnknownFields(self.name, self.value, self.parse(type(changed))).add_to(changed)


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
