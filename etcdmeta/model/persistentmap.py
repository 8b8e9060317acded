"""`PersistentMap`: an immutable map that is fast to load and fast to copy with changes.

Snapshots need both. Measured with 100,000 shard groups: a dict is the fastest to fill from a listing and needs the
least memory, but copying it for each change takes milliseconds. A persistent hash trie can be changed in microseconds,
but is slow to fill. So a map consists of the **base**, a dict with the entries of the listing, and the **overlay**, a
hash trie with the changes since then. When the overlay has grown to a quarter of the base, both are merged into a new
base.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar, overload

from rpds import HashTrieMap

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")
D = TypeVar("D")

# None is a valid value, so these are objects that cannot be equal to any value.
_ABSENT: Final = object()  # the key is not in the overlay
_REMOVED: Final = object()  # in the overlay: the key was removed from the map

_MIN_MERGE_SIZE: Final = 1024
_EMPTY: Final[HashTrieMap[Any, Any]] = HashTrieMap()


class PersistentMap(Mapping[K, V]):
    """An immutable map. `set` and `remove` return changed copies, which share the unchanged entries.

    Any thread may read it. The order of iteration is undefined. Replaced and removed values stay in memory until the
    next merge.
    """

    __slots__ = ("_base", "_length", "_overlay")

    def __init__(self, base: dict[K, V], overlay: HashTrieMap[K, Any], length: int) -> None:
        """Use `from_dict`."""
        self._base = base
        self._overlay = overlay
        self._length = length

    @classmethod
    def from_dict(cls, base: dict[K, V]) -> PersistentMap[K, V]:
        """A map with the entries of ``base``, which must not be changed afterwards."""
        return cls(base, _EMPTY, len(base))

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get(self, key: K, default: V | D) -> V | D: ...
    def get(self, key: K, default: Any = None) -> Any:
        value = self._overlay.get(key, _ABSENT)
        if value is _ABSENT:
            return self._base.get(key, default)
        return default if value is _REMOVED else value

    def __getitem__(self, key: K) -> V:
        value: Any = self.get(key, _ABSENT)
        if value is _ABSENT:
            raise KeyError(key)
        return value  # type: ignore[no-any-return]

    def __contains__(self, key: object) -> bool:
        return self.get(key, _ABSENT) is not _ABSENT  # type: ignore[arg-type]

    def __len__(self) -> int:
        return self._length

    def items(self) -> Iterable[tuple[K, V]]:  # type: ignore[override]
        """Faster than the inherited method, which looks up each key."""
        overlay = self._overlay
        if not overlay:
            return self._base.items()
        below = [item for item in self._base.items() if item[0] not in overlay]
        return [*below, *(item for item in overlay.items() if item[1] is not _REMOVED)]

    def __iter__(self) -> Iterator[K]:
        return (key for key, _ in self.items())

    def __repr__(self) -> str:
        return f"<PersistentMap of {self._length}: base {len(self._base)}, overlay {len(self._overlay)}>"

    def keys_that_differ(self, other: PersistentMap[K, V]) -> list[K]:
        """The keys that only one map has, or with different values. Fast for a map and its changed copy."""
        if self._base is other._base:
            ours, theirs = dict(self._overlay.items()), dict(other._overlay.items())
            touched = (key for key in ours | theirs if ours.get(key, _ABSENT) is not theirs.get(key, _ABSENT))
            return [key for key in touched if self.get(key, _ABSENT) != other.get(key, _ABSENT)]
        ours, theirs = dict(self.items()), dict(other.items())
        return [key for key in ours | theirs if ours.get(key, _ABSENT) != theirs.get(key, _ABSENT)]

    # --- Changed copies

    def set(self, key: K, value: V) -> PersistentMap[K, V]:
        """A copy in which the key has this value."""
        return self._with_overlay(self._overlay.insert(key, value), self._length + (key not in self))

    def remove(self, key: K) -> PersistentMap[K, V]:
        """A copy without the key. Raises KeyError if the map does not contain it."""
        if key not in self:
            raise KeyError(key)
        overlay = self._overlay.insert(key, _REMOVED) if key in self._base else self._overlay.remove(key)
        return self._with_overlay(overlay, self._length - 1)

    def _with_overlay(self, overlay: HashTrieMap[K, Any], length: int) -> PersistentMap[K, V]:
        if len(overlay) <= max(_MIN_MERGE_SIZE, len(self._base) // 4):
            return PersistentMap(self._base, overlay, length)
        merged = self._base | dict(overlay.items())
        return self.from_dict({key: value for key, value in merged.items() if value is not _REMOVED})


EMPTY_MAP: Final[PersistentMap[Any, Any]] = PersistentMap.from_dict({})
