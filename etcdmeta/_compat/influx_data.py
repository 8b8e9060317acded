"""The first release's names for the fields of InfluxDB's `Data`."""

from __future__ import annotations

from functools import cache
from typing import Any

from etcdmeta.model.names import text_from_bytes


class Part:
    """A message inside `Data`. Its fields have names like ``replica_n``, text is a string, and lists are tuples."""

    def __init__(self, message: Any) -> None:
        self._message = message

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        if name == "effective_owners":
            return self.owner_ids or self.owners
        return _read_field(self._message, name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Part) and self._message == other._message

    def __hash__(self) -> int:
        return hash(self._message.SerializeToString(deterministic=True))


@cache
def _fields(descriptor: Any) -> dict[str, Any]:
    return {field.name.lower(): field for field in descriptor.fields}


def _read_field(message: Any, name: str) -> Any:
    field = _fields(message.DESCRIPTOR).get(name.replace("_", ""))
    if field is None:
        raise AttributeError(f"{message.DESCRIPTOR.name} has no attribute {name!r}")
    value = getattr(message, field.name)
    if field.is_repeated:
        return tuple(_convert(item, name) for item in value)
    return _convert(value, name) if field.is_required or message.HasField(field.name) else None


def _convert(value: Any, name: str) -> Any:
    if name == "owners":
        return value.NodeID
    if isinstance(value, bytes):
        return value if name == "hash" else text_from_bytes(value)
    return value if isinstance(value, int) else Part(value)


def __getattr__(name: str) -> property:
    """The property of `Data` with this name."""
    if name.startswith("_"):
        raise AttributeError(name)
    return property(lambda data: _read_field(data, name))
