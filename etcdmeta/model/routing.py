"""Which shard stores a point: the hash of its series, and the results of `Snapshot.route` and `Snapshot.route_all`.

The rule is that of InfluxDB 1.x. A point's time selects the shard group. The hash of its series key, modulo the number
of shards, selects the shard.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Protocol

from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.names import text_to_bytes

MAX_REMEMBERED_SERIES: Final = 250_000
"""With three short tags each, they need about 100 MB."""
_MAX_REMEMBERED_CHARACTERS: Final = 4096
"""Of one series. Otherwise a few huge ones could fill the memory."""

_FNV_OFFSET_BASIS: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3
_MEASUREMENT_ESCAPES: Final = str.maketrans({",": r"\,", " ": r"\ "})
_TAG_ESCAPES: Final = str.maketrans({",": r"\,", " ": r"\ ", "=": r"\="})


class Point(Protocol):
    """What routing reads of a database's own class for points. ``time`` is in nanoseconds since 1970."""

    @property
    def time(self) -> int: ...
    @property
    def measurement(self) -> str: ...
    @property
    def tags(self) -> Mapping[str, str]: ...


@dataclass(frozen=True, slots=True)
class Route:
    """The shard that stores a point.

    ``owners`` can take the point now: their status takes writes, and their nodes are not down. There may be none.
    Writing to them alone loses points when a shard moves or a node returns. `etcdmeta.replication.Router` does not.
    """

    group: ShardGroup
    shard: Shard
    owners: tuple[ShardOwner, ...]

    @property
    def write_set(self) -> tuple[ShardOwner, ...]:
        """The owners that must store a point before it is acknowledged: also those that copy, or are down."""
        return tuple(owner for owner in self.shard.owners if owner.in_write_set)

    @property
    def token(self) -> int:
        """The fencing token of a write. It grows whenever the write set gains an owner."""
        return self.shard.last_attempt


@dataclass(frozen=True, slots=True)
class MissingGroup:
    """No shard group covers a point's time. The fields are the arguments for `MetaStore.create_shard_group`."""

    database: str
    policy: str
    at: int


def series_key(measurement: str, tags: Mapping[str, str]) -> bytes:
    """The key of a series as in the line protocol, with sorted tags: ``cpu,host=a,region=west``.

    The arguments are not escaped. As in InfluxDB, the escaped keys are sorted, and a tag without a value is left out.
    """
    escaped = sorted(
        (text_to_bytes(key.translate(_TAG_ESCAPES)), text_to_bytes(value.translate(_TAG_ESCAPES)))
        for key, value in tags.items()
        if value
    )
    return b",".join([text_to_bytes(measurement.translate(_MEASUREMENT_ESCAPES)), *map(b"=".join, escaped)])


def point_hash(measurement: str, tags: Mapping[str, str]) -> int:
    """InfluxDB's hash of a series: the 64-bit FNV-1a of its `series_key`. It is the same in every process."""
    result = _FNV_OFFSET_BASIS
    for byte in series_key(measurement, tags):
        result = (result ^ byte) * _FNV_PRIME & 0xFFFF_FFFF_FFFF_FFFF
    return result


class SeriesHashes(dict[tuple[str, ...], int]):
    """Remembers `point_hash` by ``(measurement, *tag keys, *tag values)``. Any thread may use it."""

    def __missing__(self, series: tuple[str, ...]) -> int:
        middle = len(series) // 2 + 1
        result = point_hash(series[0], dict(zip(series[1:middle], series[middle:], strict=True)))
        if sum(map(len, series)) <= _MAX_REMEMBERED_CHARACTERS:
            if len(self) >= MAX_REMEMBERED_SERIES:
                self.clear()
            self[series] = result
        return result
