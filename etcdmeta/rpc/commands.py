"""Encodes commands for gRPC: the command's name, and its fields as a ``google.protobuf.Struct``.

People can write this form, too, for example for grpcurl:

- Durations are integer nanoseconds or text (``720h``, ``30d``, ``INF``). Times are integer nanoseconds or RFC 3339.
- The sizes of a policy are integer bytes or text (``500GB``). Its small sizes and durations need text with a unit.
- Integers beyond 2^53 are decimal text, because a Struct stores numbers as doubles. Such an integer that is sent as a
  number is refused, because it may have been rounded.
- An ascending list of integers may be an object ``{"gaps": […]}``: its first number, then the difference of each number
  to the one before it. It is written only if the command would be too large otherwise.
- Bytes are base64. Text that is not valid UTF-8 (names from old imports) is an object ``{"base64": "…"}``.

Fields that have their default value are left out. So an older agent understands a newer caller, unless that uses a new
field.

Commands contain hashes of passwords and of nodes' secrets. Errors therefore never repeat the value of a field.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import accumulate, pairwise
from pkgutil import iter_modules
from types import UnionType
from typing import Any, Final, Union, get_args, get_origin

from google.protobuf import struct_pb2

from etcdmeta import commands
from etcdmeta.commands import imports
from etcdmeta.commands.base import Command
from etcdmeta.errors import InvalidInput, InvalidTime, UnknownCommand
from etcdmeta.model.byte_sizes import LEAST_WITHOUT_UNIT, ByteSize
from etcdmeta.model.durations import Duration, needs_duration_unit
from etcdmeta.model.names import MAX_SHOWN_LENGTH, quote_short, text_from_bytes, text_to_bytes
from etcdmeta.model.times import parse_time
from etcdmeta.rpc.pb import agent_pb2 as pb

_MODULES: Final = [import_module(found.name) for found in iter_modules(commands.__path__, "etcdmeta.commands.")]
_NEED_ETCD: Final = (imports.BeginImport, imports.LoadImport, imports.PublishImport)
COMMANDS: Final[Mapping[str, type[Command]]] = {
    command.NAME: command
    for module in _MODULES
    for command in vars(module).values()
    if isinstance(command, type) and issubclass(command, Command) and command not in (Command, *_NEED_ETCD)
}
"""The commands that agents accept, by name. The ledger uses the same names."""

TIME_FIELDS: Final = frozenset(
    {"as_of", "at", "asked_since", "deleted_before", "lost_at", "now", "since", "until", "written_since"}
)
"""Integer fields that are times, in nanoseconds since 1970. All other integer fields are counts or ids."""

_MAX_EXACT_INTEGER: Final = 2**53
"""A double holds every integer up to this one exactly."""
_BASE64_KEY: Final = "base64"
_GAPS_KEY: Final = "gaps"
_GAP: Final = re.compile(r"[0-9]{1,20}")
_MAX_PLAIN_BYTES: Final = 4 * 2**20 - 4096
"""A larger command does not fit into a request that agents accept by default."""


def command_to_wire(command: Command) -> pb.Command:
    """Raises `UnknownCommand` if the command is not in `COMMANDS`, `InvalidInput` for text that cannot be encoded."""
    if COMMANDS.get(command.NAME) is not type(command):
        raise _unknown_command(command.NAME)
    message = pb.Command(name=command.NAME)
    values = command.model_dump(exclude_defaults=True)
    for name, value in values.items():
        _write_value(message.fields.fields[name], _write_unit(getattr(command, name)) or value)
    id_lists = {name: value for name, value in values.items() if _is_ascending_list(value)}
    if id_lists and message.ByteSize() > _MAX_PLAIN_BYTES:
        # An id beyond 2^53 is text, and takes twice the space of a number. Nearly all gaps are numbers.
        for name, ids in id_lists.items():
            gaps = [later - earlier for earlier, later in pairwise((0, *ids))]
            _write_value(message.fields.fields[name], {_GAPS_KEY: gaps})
    return message


def command_from_wire(message: pb.Command) -> Command:
    """Raises only `UnknownCommand` and `InvalidInput`, including its subclasses such as `InvalidDuration`."""
    kind = COMMANDS.get(message.name)
    if kind is None:
        raise _unknown_command(message.name)
    readers = _field_readers(kind)
    fields = {}
    for name, value in message.fields.fields.items():
        reader = readers.get(name)
        if reader is None:
            raise InvalidInput(
                f"{kind.NAME}: unknown field {quote_short(name)}",
                value=name[:MAX_SHOWN_LENGTH],
                rule=f"its fields are {', '.join(readers)}",
                remedy=_UPGRADE,
            )
        fields[name] = reader(f"{kind.NAME}: {name}", value)
    command = kind(**fields)
    for name in fields:
        _check_64_bits(f"{kind.NAME}: {name}", getattr(command, name))
    return command


_UPGRADE: Final = "check the spelling; if the caller is newer than the agent, upgrade the agent"


def _unknown_command(name: str) -> UnknownCommand:
    return UnknownCommand(
        f"unknown command {quote_short(name)}",
        value=name[:MAX_SHOWN_LENGTH],
        rule=f"the commands are {', '.join(COMMANDS)}",
        remedy=_UPGRADE,
    )


# --- Encoding values.


def _write_unit(value: object) -> str | None:
    """Returns text for a size or duration that the agent would refuse as a number."""
    if isinstance(value, ByteSize) and value < LEAST_WITHOUT_UNIT:
        return f"{value}B"
    return value.influxql() if isinstance(value, Duration) and needs_duration_unit(value) else None


def _is_ascending_list(value: Any) -> bool:
    is_list = isinstance(value, tuple) and len(value) > 1 and all(type(item) is int for item in value)
    return is_list and all(earlier < later for earlier, later in pairwise(value))


def _write_value(into: struct_pb2.Value, value: Any) -> None:
    match value:
        case None:
            into.null_value = struct_pb2.NULL_VALUE
        case bool():
            into.bool_value = value
        case int():
            if abs(value) <= _MAX_EXACT_INTEGER:
                into.number_value = value
            else:
                into.string_value = str(int(value))
        case float():
            into.number_value = value
        case Enum():
            _write_value(into, value.value)
        case str():
            _write_text(into, value)
        case bytes():
            into.string_value = base64.b64encode(value).decode("ascii")
        case Mapping():
            into.struct_value.SetInParent()
            for key, item in value.items():
                _write_value(into.struct_value.fields[_check_key(key)], item)
        case _:
            into.list_value.SetInParent()
            for item in value:
                _write_value(into.list_value.values.add(), item)


def _write_text(into: struct_pb2.Value, text: str) -> None:
    encoded = text_to_bytes(text)
    try:
        into.string_value = encoded.decode()
    except UnicodeDecodeError:
        into.struct_value.fields[_BASE64_KEY].string_value = base64.b64encode(encoded).decode("ascii")


def _check_key(key: str) -> str:
    if not key.isascii() and text_to_bytes(key).decode("utf-8", "replace") != key:
        raise InvalidInput(f"invalid key {quote_short(key)}", value=key, rule="a key is valid UTF-8")
    return key


# --- Decoding values. The type of the command's field decides how a value is read, never the value itself.

_Reader = Callable[[str, struct_pb2.Value], Any]


@cache
def _field_readers(kind: type[Command]) -> Mapping[str, _Reader]:
    return {name: _reader_for(name, field.annotation) for name, field in kind.model_fields.items()}


def _reader_for(name: str, annotation: Any) -> _Reader:
    if name in TIME_FIELDS:
        return _read_time
    kinds = set(_union_members(annotation))
    if bytes in kinds:
        return _read_bytes
    origins = {get_origin(kind) or kind for kind in kinds}
    if any(isinstance(origin, type) and issubclass(origin, Mapping) for origin in origins):
        return _read_mapping
    lists = [kind for kind in kinds if get_origin(kind) is tuple]
    if not lists:
        return _read_scalar
    return _list_reader([_reader_for("", item) for item in get_args(lists[0]) if item is not ...])


def _union_members(annotation: Any) -> Iterable[Any]:
    """The members of a union type, or the type itself if it is not a union."""
    return get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)


def _read_scalar(what: str, value: struct_pb2.Value) -> Any:
    """Reads text, a number, a boolean or null. The command's model then checks whether the field accepts it."""
    match value.WhichOneof("kind"):
        case "string_value":
            return value.string_value
        case "number_value":
            return _read_number(what, value.number_value)
        case "bool_value":
            return value.bool_value
        case "struct_value":
            return _read_encoded_text(what, value.struct_value)
        case "list_value":
            raise _invalid_value(what, "the field takes one value, not a list")
        case _:
            return None


def _read_number(what: str, number: float) -> int | float:
    if not number.is_integer():
        return number  # the command's model decides whether the field takes a fraction
    if abs(number) > _MAX_EXACT_INTEGER:
        raise _invalid_value(what, "a number beyond 2^53 must be sent as text, because a double may round it")
    return int(number)


def _read_time(what: str, value: struct_pb2.Value) -> Any:
    scalar = _read_scalar(what, value)
    if not isinstance(scalar, str):
        return scalar
    if scalar[:3].lower() == "now":
        raise InvalidTime(
            f"{what}: relative time {quote_short(scalar)}",
            value=scalar[:MAX_SHOWN_LENGTH],
            rule="a time is absolute, so that a repeated command means the same",
            remedy="use the form 2026-11-23T00:00:00Z, or integer nanoseconds",
        )
    return parse_time(scalar, now=0)


def _read_bytes(what: str, value: struct_pb2.Value) -> Any:
    match value.WhichOneof("kind"):
        case "string_value":
            return _decode_base64(what, value.string_value)
        case None | "null_value":
            return None
        case _:
            raise _invalid_value(what, "the value is base64 text")


def _read_mapping(what: str, value: struct_pb2.Value) -> Any:
    if value.WhichOneof("kind") != "struct_value":
        return _read_scalar(what, value)
    return {key: _read_scalar(what, item) for key, item in value.struct_value.fields.items()}


def _list_reader(readers: list[_Reader]) -> _Reader:
    """Returns a reader for lists. Each item has the reader at its place, or the last one."""

    def read_list(what: str, value: struct_pb2.Value) -> Any:
        if set(value.struct_value.fields) == {_GAPS_KEY}:
            return _read_gaps(what, value.struct_value.fields[_GAPS_KEY])
        if value.WhichOneof("kind") != "list_value":
            return _read_scalar(what, value)
        last = len(readers) - 1
        return tuple(readers[min(place, last)](what, item) for place, item in enumerate(value.list_value.values))

    return read_list


def _read_gaps(what: str, value: struct_pb2.Value) -> tuple[int, ...]:
    gaps = [str(_read_scalar(what, item)) for item in value.list_value.values]
    if not gaps or not all(_GAP.fullmatch(gap) for gap in gaps):
        raise _invalid_value(what, "gaps are a list of integers that are not negative and have at most 64 bits")
    return tuple(accumulate(map(int, gaps)))


def _read_encoded_text(what: str, fields: struct_pb2.Struct) -> str:
    if set(fields.fields) != {_BASE64_KEY} or fields.fields[_BASE64_KEY].WhichOneof("kind") != "string_value":
        raise _invalid_value(what, f'the value is text, or {{"{_BASE64_KEY}": "…"}} for text that is not UTF-8')
    return text_from_bytes(_decode_base64(what, fields.fields[_BASE64_KEY].string_value))


def _decode_base64(what: str, text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise _invalid_value(what, "the value is base64 text") from None


def _check_64_bits(what: str, value: Any) -> None:
    """Records, keys and counters hold at most 64 bits. Raises `InvalidInput`."""
    items = value.values() if isinstance(value, Mapping) else (value,)
    if any(isinstance(item, int) and not -(2**63) <= item < 2**64 for item in items):
        raise _invalid_value(what, "an integer has at most 64 bits")


def _invalid_value(what: str, rule: str) -> InvalidInput:
    """The error does not contain the value, which may be secret."""
    return InvalidInput(f"invalid value for {what}", value=what, rule=rule)
