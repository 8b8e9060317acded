"""`PersistentMap`: an immutable map that is fast to load and fast to copy with changes.

Snapshots need both. Measured with 100,000 shard groups: a dict is the fastest to fill from a listing and needs the
least memory, but copying it for each change takes milliseconds. A persistent hash trie can be changed in microseconds,
but is slow to fill. So a map consists of the **base**, a dict with the entries of the listing, and the **overlay**, a
hash trie with the changes since then. After as many changes as a quarter of the base has entries, both are merged into
a new base. Until then, the **journal** lists the changed keys, so comparing two copies costs only as much as the
changes between them.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, TypeVar, overload

from rpds import HashTrieMap

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")
D = TypeVar("D")

# None is a valid value, so these are objects that cannot be equal to any value.
_ABSENT: Final = object()  # the key is not in the overlay
_REMOVED: Final = object()  # in the overlay: the key was removed from the map

_MIN_MERGE_SIZE: Final = 1024
_EMPTY: Final[HashTrieMap[Any, Any]] = HashTrieMap()

_Journal: TypeAlias = "tuple[Any, _Journal] | None"
"""The key that was changed last, and the journal before that."""


class PersistentMap(Mapping[K, V]):
    """An immutable map. `set` and `remove` return changed copies, which share the unchanged entries.

    Any thread may read it. The order of iteration is undefined. Replaced and removed values stay in memory until the
    next merge.
    """

    __slots__ = ("_base", "_changes", "_journal", "_length", "_overlay")

    def __init__(
        self, base: dict[K, V], overlay: HashTrieMap[K, Any], length: int, journal: _Journal = None, changes: int = 0
    ) -> None:
        """Use `from_dict`."""
        self._base = base
        self._overlay = overlay
        self._length = length
        self._journal = journal
        self._changes = changes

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
        changed = dict(overlay.items())  # A dict is much faster to search than the trie.
        below = [item for item in self._base.items() if item[0] not in changed]
        return [*below, *(item for item in changed.items() if item[1] is not _REMOVED)]

    def __iter__(self) -> Iterator[K]:
        return (key for key, _ in self.items())

    def __repr__(self) -> str:
        return f"<PersistentMap of {self._length}: base {len(self._base)}, overlay {len(self._overlay)}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """For `pickle` and `copy`, which cannot follow the deep nesting of the journal."""
        return PersistentMap.from_dict, (dict(self.items()),)

    def keys_that_differ(self, other: PersistentMap[K, V]) -> list[K]:
        """The keys that only one map has, or with different values. Fast for a map and its changed copy."""
        if self._base is other._base:
            touched = self._find_touched_keys(other)
            return [key for key in touched if self.get(key, _ABSENT) != other.get(key, _ABSENT)]
        ours, theirs = dict(self.items()), dict(other.items())
        return [key for key in ours | theirs if ours.get(key, _ABSENT) != theirs.get(key, _ABSENT)]

    def _find_touched_keys(self, other: PersistentMap[K, V]) -> Iterable[K]:
        """The keys that were changed on the ways from the last common copy to two maps with the same base."""
        if self._changes < other._changes:
            return other._find_touched_keys(self)
        longer, shorter = self._journal, other._journal
        lead = self._changes - other._changes
        touched: dict[K, None] = {}
        while longer is not None and longer is not shorter:
            key, longer = longer
            touched[key] = None
            if lead:
                lead -= 1
            elif shorter is not None:
                key, shorter = shorter
                touched[key] = None
        return touched

    # --- Changed copies

    def set(self, key: K, value: V) -> PersistentMap[K, V]:
        """A copy in which the key has this value."""
        return self._with_changes((key,), self._overlay.insert(key, value), self._length + (key not in self))

    def set_all(self, keys: Iterable[K], value: V) -> PersistentMap[K, V]:
        """A copy in which all these keys have the value. This is several times as fast as `set` for each."""
        entries = dict.fromkeys(keys, value)
        added = sum(self.get(key, _ABSENT) is _ABSENT for key in entries)
        return self._with_changes(entries, self._overlay.update(entries), self._length + added)

    def remove(self, key: K) -> PersistentMap[K, V]:
        """A copy without the key. Raises KeyError if the map does not contain it."""
        if key not in self:
            raise KeyError(key)
        overlay = self._overlay.insert(key, _REMOVED) if key in self._base else self._overlay.remove(key)
        return self._with_changes((key,), overlay, self._length - 1)

    def _with_changes(self, keys: Collection[K], overlay: HashTrieMap[K, Any], length: int) -> PersistentMap[K, V]:
        changes = self._changes + len(keys)
        if changes <= max(_MIN_MERGE_SIZE, len(self._base) // 4):
            journal = self._journal
            for key in keys:
                journal = (key, journal)
            return PersistentMap(self._base, overlay, length, journal, changes)
        merged = self._base | dict(overlay.items())
        return self.from_dict({key: value for key, value in merged.items() if value is not _REMOVED})


EMPTY_MAP: Final[PersistentMap[Any, Any]] = PersistentMap.from_dict({})
