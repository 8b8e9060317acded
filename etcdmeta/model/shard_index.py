"""`ShardIndex`: all shards, by the pattern of their owners.

What follows from the owners is worked out for one shard of each pattern, or of several that `ShardKinds` finds equal,
and multiplied. A commit changes few shard groups, so the index of a snapshot is made from that of another one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap

OwnerPattern = tuple[int | tuple[int, Hashable], ...]
"""For each owner of a shard its node id; unless it is simply active, together with what is special about it.

Shards with the same pattern differ only in their past: when, in which attempt and from where the owners got their
copies. A shard that is being copied has a pattern of its own, because it has its own progress.
"""

ShardRef = tuple[int, int, int]
"""The negative start time of a shard's group, the group's id, and the shard's id. This sorts the newest first."""

ShardsByPattern = Mapping[OwnerPattern, Sequence[ShardRef]]

Section = tuple[int, int, bool]
"""Database id, policy id, and whether the shard groups are deleted."""

_GroupRow = tuple[bytes, int, int, int, int]


class GroupPatterns(NamedTuple):
    """What the index needs of a shard group. ``shards``: the id and the pattern of each."""

    id: int
    start: int
    is_deleted: bool
    shards: Sequence[tuple[int, OwnerPattern]]


def nodes_of(pattern: OwnerPattern) -> list[int]:
    """The node id of each owner."""
    return [owner if isinstance(owner, int) else owner[0] for owner in pattern]


class ShardIndex(NamedTuple):
    """The shards of ``groups``, also those whose policy was dropped. Immutable; each list is sorted and not empty."""

    groups: PersistentMap[int, _GroupRow] = EMPTY_MAP
    sections: Mapping[Section, ShardsByPattern] = {}

    def updated(self, groups: PersistentMap[int, _GroupRow], decode: Callable[[bytes], GroupPatterns]) -> ShardIndex:
        """The index of other groups, newer or older ones. Only those that differ are decoded."""
        if groups is self.groups:
            return self
        changed = groups.keys_that_differ(self.groups)
        removed = _sort_in(map(self.groups.get, changed), decode)
        added = _sort_in(map(groups.get, changed), decode)
        sections = dict(self.sections)
        for section in removed.keys() | added.keys():
            if patterns := _replace(sections.pop(section, {}), removed[section], added[section]):
                sections[section] = patterns
        return ShardIndex(groups, sections)


def _replace(
    before: ShardsByPattern,
    removed: Mapping[OwnerPattern, list[ShardRef]],
    added: dict[OwnerPattern, list[ShardRef]],
) -> dict[OwnerPattern, Sequence[ShardRef]]:
    """The shards of one section after a change. ``added`` is used up."""
    patterns = dict(before)
    for pattern, refs in removed.items():
        if added.get(pattern) == refs:  # the other shards of a changed group
            del added[pattern]
            continue
        gone = set(refs)
        if left := [ref for ref in patterns.pop(pattern) if ref not in gone]:
            patterns[pattern] = left
    for pattern in added.keys() & patterns.keys():
        added[pattern] += patterns[pattern]
    for refs in added.values():
        refs.sort()
    patterns.update(added)
    return patterns


def _sort_in(
    rows: Iterable[_GroupRow | None], decode: Callable[[bytes], GroupPatterns]
) -> defaultdict[Section, defaultdict[OwnerPattern, list[ShardRef]]]:
    sections: defaultdict[Section, defaultdict[OwnerPattern, list[ShardRef]]] = defaultdict(lambda: defaultdict(list))
    for value, _, _, database_id, policy_id in filter(None, rows):
        group_id, start, is_deleted, shards = decode(value)
        patterns, age = sections[database_id, policy_id, is_deleted], -start
        for shard_id, pattern in shards:
            patterns[pattern].append((age, group_id, shard_id))
    return sections
