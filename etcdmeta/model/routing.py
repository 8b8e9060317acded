"""Which shard stores a point: the hash of its series, and the results of `Snapshot.route` and `Snapshot.route_all`.

The rule is that of InfluxDB 1.x. A point's time selects the shard group. The hash of its series key, modulo the number
of shards, selects the shard.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from operator import itemgetter
from typing import Final, Generic, Protocol, TypeAlias, TypeVar, cast

from etcdmeta.errors import PointsRefused
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.fnv import fnv1a_64
from etcdmeta.model.names import text_to_bytes

T = TypeVar("T")

AnySeries: TypeAlias = bytes | str | int
"""A series as its key, which `series_key` returns, or as its hash, which `point_hash` returns.

Hashes are faster beside a thread that computes, because hashing a key releases the interpreter lock for a moment.
"""

MAX_REMEMBERED_SERIES: Final = 250_000
"""With three short tags each, they need about 100 MB."""
_MAX_REMEMBERED_LAYOUTS: Final = 1000
_MAX_REMEMBERED_CHARACTERS: Final = 4096
"""Of one series. Otherwise a few huge ones could fill the memory."""
_MISSES_PER_ENTRY: Final = 8
"""A full table starts anew after so many misses for each of its entries. Filling it costs little then."""
_MAX_HASH: Final = 2**64 - 1

# In a key, a backslash before a separator is always an escape. Any other backslash belongs to the name.
_MEASUREMENT = r"(?:[^\\, ]++|\\[, ]?+)++"
_TAG_KEY = r"(?:[^\\, =]++|\\[, =]?+)*+"
_TAG_VALUE = r"(?:[^\\, =]++|\\[, =]?+)++"
# Before Python 3.11.5, a possessive repeat can keep the text of its last, failed try. An atomic group prevents that.
_KEY = re.compile(f"{_MEASUREMENT}(?P<tags>(?>,{_TAG_KEY}={_TAG_VALUE})*+)")
_TAG = re.compile(f",({_TAG_KEY})={_TAG_VALUE}")

# A name that ends with a backslash seems to escape the next separator. If that leaves no valid tag, it gives way.
_LENIENT_PART = r"(?:[^\\,=]++|\\[,=]?)"
_LENIENT_TAG = re.compile(rf",({_LENIENT_PART}*)=({_LENIENT_PART}+)(?=,|\Z)")
_UNTIL_TAGS = re.compile(r"(?:[^\\,]++|\\,?+)*+")


class TimedPoint(Protocol):
    """What routing reads of a point that brings its series key or its hash. ``time`` is in nanoseconds since 1970."""

    @property
    def time(self) -> int: ...


class Point(TimedPoint, Protocol):
    """What routing reads of a database's own class for points, unless it is given their series."""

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


class _Table(Generic[T]):
    """Remembers values by tuples of names, up to ``limit`` of them. Any thread may use it.

    A full table keeps its entries and takes no others. If it made room for each, then series that report in turn would
    push each other out before their next point. But series also end, so the table starts anew after many misses.
    """

    __slots__ = ("_limit", "_misses_while_full", "entries")

    def __init__(self, limit: int) -> None:
        self.entries: dict[tuple[str, ...], T] = {}
        self._limit = limit
        self._misses_while_full = 0
        """Threads can lose a step of this count, which only delays the new start."""

    def offer(self, names: tuple[str, ...], value: T) -> None:
        """Call this after each miss."""
        if len(self.entries) >= self._limit:
            self._misses_while_full += 1
            if self._misses_while_full >= _MISSES_PER_ENTRY * self._limit:
                self._misses_while_full = 0
                self.entries.clear()
        elif sum(map(len, names)) <= _MAX_REMEMBERED_CHARACTERS:
            self.entries[names] = value


class _KeyLayout:
    """What the keys of all series with these tag keys have in common. It saves escaping and sorting them again."""

    __slots__ = ("arrange", "labels")

    def __init__(self, tag_keys: tuple[str, ...]) -> None:
        escaped = [_escape_tag(key) for key in tag_keys]
        self.labels = tuple([f",{key}=" for key in escaped])
        first_value, first_label = 1, 1 + len(escaped)
        positions = [0]
        for index in sorted(range(len(escaped)), key=lambda index: text_to_bytes(escaped[index])):
            positions += first_label + index, first_value + index
        self.arrange: Callable[[tuple[str, ...]], Iterable[str]] = itemgetter(*positions)
        """Takes ``(measurement, *tag values, *labels)``, and returns them in the order of the key."""


_layouts = _Table[_KeyLayout](_MAX_REMEMBERED_LAYOUTS)


def series_key(measurement: str, tags: Mapping[str, str]) -> bytes:
    """The key of a series as in the line protocol, with sorted tags: ``cpu,host=a,region=west``.

    The arguments are not escaped. As in InfluxDB, the escaped keys are sorted, and a tag without a value is left out.
    """
    if not all(tags.values()):
        tags = {key: value for key, value in tags.items() if value}  # here, None counts as no value, too
    return _make_key((measurement, *tags, *tags.values()))


def _make_key(names: tuple[str, ...]) -> bytes:
    """``names``: ``(measurement, *tag keys, *tag values)``, which a caller has at hand after a miss in its table."""
    middle = len(names) // 2 + 1
    measurement, tag_keys, values = names[0], names[1:middle], names[middle:]
    if not all(values):
        are_kept = [value != "" for value in values]
        tag_keys, values = tuple(compress(tag_keys, are_kept)), tuple(compress(values, are_kept))
    layout = _layouts.entries.get(tag_keys)
    if layout is None:
        layout = _KeyLayout(tag_keys)
        _layouts.offer(tag_keys, layout)
    # Few series need an escape, and one look at all their texts shows that.
    texts = measurement + "".join(values)
    if "," in texts or " " in texts or "=" in texts:
        measurement, values = _escape_measurement(measurement), tuple(map(_escape_tag, values))
    return text_to_bytes("".join(layout.arrange((measurement,) + values + layout.labels)))  # noqa: RUF005 - faster


def _escape_measurement(text: str) -> str:
    return text.replace(",", r"\,").replace(" ", r"\ ")


def _escape_tag(text: str) -> str:
    return text.replace(",", r"\,").replace(" ", r"\ ").replace("=", r"\=")


def unescape_measurement(text: str) -> str:
    """Removes the escapes of commas and spaces.

    A measurement needs no escape for ``=``, so a backslash before it belongs to the name.
    """
    return text.replace(r"\,", ",").replace(r"\ ", " ")


def unescape_tag(text: str) -> str:
    return text.replace(r"\,", ",").replace(r"\ ", " ").replace(r"\=", "=")


def split_series_key(key: str) -> tuple[str, dict[str, str]]:
    """The measurement and the tags that a key reads as, without their escapes."""
    measurement = _UNTIL_TAGS.match(key)
    assert measurement is not None  # The pattern also matches an empty text.
    tags = _LENIENT_TAG.findall(key, measurement.end())
    return unescape_measurement(measurement[0]), {unescape_tag(name): unescape_tag(value) for name, value in tags}


def reads_back(measurement: str, tags: Mapping[str, str]) -> bool:
    """Whether the key of this series reads as the same series. If not, another series may have the same key.

    A key has no escape for a backslash, so one at the end of a name looks like the escape of the next separator.
    """
    if "\\\0" not in "\0".join((measurement, *tags, *tags.values(), "")):
        return True
    key = series_key(measurement, tags).decode(errors="surrogateescape")
    return split_series_key(key) == (measurement, {name: value for name, value in tags.items() if value})


def is_series_key(text: str) -> bool:
    """Whether `series_key` gives this text for some measurement and tags: they are escaped, sorted and not empty.

    That includes the key of each series that `reads_back`.
    """
    if match := _KEY.fullmatch(text):
        return _are_sorted(match["tags"])
    # The pattern takes a backslash at the end of a name for an escape.
    measurement, tags = split_series_key(text)
    return bool(measurement) and series_key(measurement, tags) == text_to_bytes(text)


def _are_sorted(tags: str) -> bool:
    # Without escapes, keys and values simply alternate. Splitting them is twice as fast as the pattern.
    tag_keys = _TAG.findall(tags) if "\\" in tags else tags.replace("=", ",").split(",")[1::2]
    return tag_keys == sorted(set(tag_keys), key=None if tags.isascii() else text_to_bytes)


def may_be_series_key(text: str) -> bool:
    """Like `is_series_key`, but it also accepts keys that do not read back. Shards and backups can have those."""
    if match := _KEY.fullmatch(text):
        return _are_sorted(match["tags"])
    if " " in text.replace("\\ ", ""):
        return False
    return "\\," in text or "\\=" in text


def point_hash(measurement: str, tags: Mapping[str, str]) -> int:
    """InfluxDB's hash of a series: the 64-bit FNV-1a of its `series_key`. It is the same in every process."""
    return fnv1a_64(series_key(measurement, tags))


def to_series_hash(series: AnySeries) -> int:
    """The hash of a series that is given as its key or its hash. Raises `PointsRefused` if it can be neither.

    A key is hashed as it is. To check its order and its escapes would cost as much as to build it.
    """
    if type(series) is int and 0 <= series <= _MAX_HASH:
        return series
    key = text_to_bytes(series) if isinstance(series, str) else series
    if not (isinstance(key, bytes) and key):
        raise PointsRefused(
            f"a point cannot be routed by the series {series!r}",
            value=series,
            rule="a series is its key, as bytes or str and not empty, or its hash, as an int from 0 to 2**64 - 1",
            remedy="pass the result of series_key() or point_hash(); convert a signed hash with `% 2**64`",
        )
    return fnv1a_64(key)


def to_series_hashes(given: Sequence[AnySeries]) -> Iterable[int]:
    """`to_series_hash` for each. If all have the same type, they are checked at once, which saves a call for each."""
    types = set(map(type, given))
    if types == {bytes} and all(given):
        return map(fnv1a_64, cast("Sequence[bytes]", given))
    if types == {str} and all(given):
        texts = cast("Sequence[str]", given)
        if all(map(str.isascii, texts)):
            return map(fnv1a_64, map(str.encode, texts))
    return map(to_series_hash, given)


class SeriesHashes(_Table[int]):
    """Remembers `point_hash` by ``(measurement, *tag keys, *tag values)``."""

    __slots__ = ()

    def __init__(self, limit: int = MAX_REMEMBERED_SERIES) -> None:
        super().__init__(limit)

    def find(self, measurement: str, tags: Mapping[str, str]) -> int:
        names = measurement, *tags, *tags.values()
        series_hash = self.entries.get(names)
        if series_hash is None:
            series_hash = fnv1a_64(_make_key(names))
            self.offer(names, series_hash)
        return series_hash

    def find_all(self, points: Iterable[Point]) -> list[int]:
        """`find` for each point. It repeats that code, because calls would be a large part of its time."""
        hashes, find_known = list[int](), self.entries.get
        for point in points:
            tags = point.tags
            names = point.measurement, *tags, *tags.values()
            series_hash = find_known(names)
            if series_hash is None:
                series_hash = fnv1a_64(_make_key(names))
                self.offer(names, series_hash)
            hashes.append(series_hash)
        return hashes
