"""`Tombstone`: what a shard remembers of a deletion. "Deletions" in schemas/README.md has the rules."""

from __future__ import annotations

import io
from collections.abc import Iterable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from etcdmeta.errors import InvalidInput
from etcdmeta.node.data.row_json import Int64
from etcdmeta.node.data.selection import Selection
from etcdmeta.node.data.selection_json import SelectionBody

MAX_TOMBSTONE_BYTES = 1_000_000
"""Each owner keeps it in memory for as long as the shard exists."""


class _TombstoneBody(SelectionBody):
    start: Int64
    end: Int64
    version: Int64


@dataclass(frozen=True)
class Tombstone:
    """It *covers* the selected rows with ``start <= time < end`` whose version is at most ``version``.

    ``line`` is its JSON, which also identifies it.
    """

    line: bytes = field(repr=False)
    selection: Selection = field(repr=False, compare=False)
    start: int
    end: int
    version: int


_in_use: WeakValueDictionary[bytes, Tombstone] = WeakValueDictionary()
"""Most tombstones are in many shards, and other nodes send them again and again. Each is decoded and kept once."""


def make_tombstone(selection: Selection, start: int, end: int, version: int) -> Tombstone:
    """Raises `InvalidInput`."""
    body = _TombstoneBody.of(selection, start=start, end=end, version=version)
    line = body.model_dump_json(exclude_defaults=True).encode()
    if len(line) > MAX_TOMBSTONE_BYTES:
        raise InvalidInput(
            f"the selection of the deletion has {len(line):,} bytes",
            value=len(line),
            rule=f"it has at most {MAX_TOMBSTONE_BYTES:,}, because the shards remember it",
            remedy="select by a tag that the series share, or split the deletion",
        )
    return decode_tombstone(line)


def decode_tombstone(line: bytes) -> Tombstone:
    """Raises `InvalidInput`."""
    if (known := _in_use.get(line)) is not None:
        return known
    try:
        body = _TombstoneBody.model_validate_json(line, strict=True)
        tombstone = Tombstone(line, body.to_selection(), body.start, body.end, body.version)
    except ValueError:
        rule = "it is a selection in JSON, with start, end and version"
        raise InvalidInput("invalid tombstone", rule=rule, remedy="see `etcdmeta help wire`") from None
    return _in_use.setdefault(line, tombstone)


def encode_tombstones(tombstones: Iterable[Tombstone]) -> bytes:
    return b"".join(tombstone.line + b"\n" for tombstone in tombstones)


def decode_tombstones(body: bytes) -> list[Tombstone]:
    """Raises `InvalidInput`."""
    # A list of all lines would take many times the size of a body that has only line ends.
    return [decode_tombstone(line.rstrip(b"\r\n")) for line in io.BytesIO(body)]
