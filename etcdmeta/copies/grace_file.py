"""The file in which a node keeps its grace periods. schemas/formats.md describes it."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple

from pydantic import BaseModel, Field

from etcdmeta.durable_files import is_out_of_space, replace_file
from etcdmeta.reading import MIB, read_file
from etcdmeta.replication.sealed_files import overwrite, seal, unseal

log = logging.getLogger(__name__)

_FORMAT: Final = "etcdmeta grace 1"
_MAX_BYTES = 64 * MIB
_RESERVED_BYTES = 4096
"""The least size of the file. On a full disk, it has no more room than it had before."""


class SavedPeriod(NamedTuple):
    """The node has run for so many ``seconds`` without owning the shard.

    ``last_attempt`` is that of the shard, or None if the metadata no longer has it.
    """

    shard_id: int
    seconds: float
    last_attempt: int | None


class LastLook(NamedTuple):
    """The node, and the metadata in which it has last seen its leftovers."""

    cluster_id: int
    node_id: int
    epoch: int
    generation: int


class SavedPeriods(NamedTuple):
    """The contents of the file."""

    last_look: LastLook
    periods: Sequence[SavedPeriod]


class _Period(BaseModel):
    seconds: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    shards: dict[int, int | None]


class _Content(BaseModel):
    format: Literal["etcdmeta grace 1"]
    cluster_id: int
    node_id: int
    epoch: int
    generation: int
    periods: list[_Period]


def read_periods(path: Path) -> SavedPeriods | None:
    """Returns None if the file is missing or unusable. That only delays deletions."""
    try:
        line = unseal(read_file(path, _MAX_BYTES))
        content = _Content.model_validate_json(line or b"")
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is damaged, or has another format"
        log.warning("cannot read %s, so the grace periods of leftover files begin again: %s", path, why)
        return None
    last_look = LastLook(content.cluster_id, content.node_id, content.epoch, content.generation)
    periods = [
        SavedPeriod(shard_id, period.seconds, last_attempt)
        for period in content.periods
        for shard_id, last_attempt in period.shards.items()
    ]
    return SavedPeriods(last_look, periods)


def write_periods(path: Path, saved: SavedPeriods) -> None:
    """Raises OSError. On a full disk, it keeps the oldest periods that fit, whose end then frees space for the rest."""
    try:
        replace_file(path, _encode(saved.last_look, saved.periods).ljust(_RESERVED_BYTES))
    except OSError as error:
        if not (is_out_of_space(error) and path.is_file()):
            raise
        periods, room = sorted(saved.periods, key=lambda period: -period.seconds), path.stat().st_size
        while len(content := _encode(saved.last_look, periods)) > room and periods:
            periods = periods[: len(periods) * 3 // 4]
        overwrite(path, content, _MAX_BYTES)


def _encode(last_look: LastLook, periods: Iterable[SavedPeriod]) -> bytes:
    by_seconds = defaultdict[float, dict[int, int | None]](dict)
    for period in periods:
        by_seconds[period.seconds][period.shard_id] = period.last_attempt
    joined = [_Period(seconds=seconds, shards=shards) for seconds, shards in by_seconds.items()]
    return seal(_Content(format=_FORMAT, **last_look._asdict(), periods=joined).model_dump_json())
