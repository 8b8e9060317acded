"""Rows as JSON, for the wire and for the file of a salvage. Other languages and old files have this form."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Annotated

from pydantic import Field, RootModel

from etcdmeta import errors
from etcdmeta.model.bounded_json import BoundedModel, split_rows
from etcdmeta.node.data.batches import Batch, from_rows, join_batches, to_checked_rows, to_rows
from etcdmeta.node.data.rows import Row, is_intact

Int64 = Annotated[int, Field(ge=-(2**63), lt=2**63)]
_Series = Annotated[str, Field(min_length=1)]
_Checksum = Annotated[int, Field(ge=0, lt=2**32)]


class _Rows(BoundedModel, RootModel[list[tuple[Int64, _Series, str, Int64, str]]]):
    pass


class _CheckedRows(BoundedModel, RootModel[list[tuple[Int64, _Series, str, Int64, str, _Checksum | None]]]):
    pass


def encode_rows(batch: Batch) -> bytes:
    return encode_json([(row.time, row.series, row.field, row.version, row.value) for row in to_rows(batch)])


def encode_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def decode_rows(body: bytes) -> Batch:
    """Raises `PointsRefused`."""
    try:
        return join_batches([from_rows(rows) for rows in _decode_pieces(_Rows, body)])
    except ValueError:
        raise errors.PointsRefused(
            "invalid rows",
            rule="they are a JSON list of [time, series, field, version, value], with a series that is not empty",
            remedy="see `etcdmeta help wire`",
        ) from None


def encode_checked_rows(batch: Batch) -> bytes:
    """With the checksum as a sixth element. Only the answers about differences have it."""
    return encode_json(to_checked_rows(batch))


def decode_checked_rows(body: bytes) -> Batch:
    """Raises `PointsRefused`, also if a row does not match its checksum."""
    batches, are_intact = [], True
    try:
        for rows in _decode_pieces(_CheckedRows, body):
            are_intact = are_intact and all(map(is_intact, rows))
            batches.append(from_rows(rows))
    except ValueError:
        raise errors.PointsRefused("invalid rows") from None
    if not are_intact:
        raise errors.PointsRefused("a row does not match its checksum")
    return join_batches(batches)


def _decode_pieces(kind: type[_Rows | _CheckedRows], body: bytes) -> Iterator[list[Row]]:
    """As objects, all rows of a large body would take 30 times its size. Raises ValueError."""
    for piece in split_rows(body):
        yield [Row(*values) for values in kind.model_validate_json(piece, strict=True).root]
