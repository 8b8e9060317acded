"""Rows as JSON, for the wire and for the file of a salvage. All releases read this form, so it may not change."""

from __future__ import annotations

import json
from typing import Annotated

from pydantic import FailFast, Field, TypeAdapter

from etcdmeta import errors
from etcdmeta.node.data.batches import Batch, from_rows, to_checked_rows, to_rows
from etcdmeta.node.data.rows import Row, is_intact

Int64 = Annotated[int, Field(ge=-(2**63), lt=2**63)]
_Series = Annotated[str, Field(min_length=1)]
_ROWS = TypeAdapter[list[tuple[int, str, str, int, str]]](
    Annotated[list[tuple[Int64, _Series, str, Int64, str]], FailFast()]
)
_Checksum = Annotated[int, Field(ge=0, lt=2**32)]
_CHECKED_ROWS = TypeAdapter[list[tuple[int, str, str, int, str, int | None]]](
    Annotated[list[tuple[Int64, _Series, str, Int64, str, _Checksum | None]], FailFast()]
)


def encode_rows(batch: Batch) -> bytes:
    return encode_json([(row.time, row.series, row.field, row.version, row.value) for row in to_rows(batch)])


def encode_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def decode_rows(body: bytes) -> Batch:
    """Raises `PointsRefused`."""
    try:
        return from_rows([Row(*values) for values in _ROWS.validate_json(body, strict=True)])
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
    try:
        rows = [Row(*values) for values in _CHECKED_ROWS.validate_json(body, strict=True)]
    except ValueError:
        raise errors.PointsRefused("invalid rows") from None
    if not all(map(is_intact, rows)):
        raise errors.PointsRefused("a row does not match its checksum")
    return from_rows(rows)
