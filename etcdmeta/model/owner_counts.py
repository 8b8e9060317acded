"""`OwnerCounts`: how many shards each node owns. Placement, commands and screens all use this one count.

An owner counts whatever its status is, if its shard group is not deleted and its retention policy exists. The groups
are scanned once. After that, `etcdmeta.cache.builder` makes the counts of each snapshot from those of the previous one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from etcdmeta.model.persistentmap import EMPTY_MAP, PersistentMap
from etcdmeta.model.tables import Decoder, Tables

PolicyKey = tuple[int, int]
"""The ids of a database and of its retention policy."""


class OwnerCounts(Mapping[int, int]):
    """The number of owners by node id. Snapshots share it, so nothing in it may be changed.

    ``total`` has these numbers, and ``by_policy`` those of each policy. Nodes and policies without owners are left out.
    """

    __slots__ = ("by_policy", "total")

    def __init__(self, total: Mapping[int, int], by_policy: PersistentMap[PolicyKey, Mapping[int, int]]) -> None:
        """Use `of`."""
        self.total = total
        self.by_policy = by_policy

    @classmethod
    def of(cls, tables: Tables, decoder: Decoder) -> OwnerCounts:
        """Scans all shard groups."""
        counts = cls({}, EMPTY_MAP)
        for database_id, database in tables.databases.items():
            for policy_id in database.policies:
                counts = counts.recounted((database_id, policy_id), tables, decoder)
        return counts

    def recounted(self, policy: PolicyKey, tables: Tables, decoder: Decoder) -> OwnerCounts:
        """A copy with the owners that the policy has in ``tables``. It has none if it does not exist."""
        table = tables.policy(*policy)
        indexes = () if table is None else (table.serving, table.truncated)
        group_ids = {group_id for index in indexes for _, _, group_id in index}
        owners = decoder.count_owners(tables.groups[group_id][0] for group_id in group_ids)
        return self.changed(policy, added=owners, removed=self.by_policy.get(policy, {}))

    def changed(self, policy: PolicyKey, *, added: Mapping[int, int], removed: Mapping[int, int]) -> OwnerCounts:
        """A copy in which the policy has gained and lost these owners."""
        if added == removed:
            return self
        steps = Counter(added)
        steps.subtract(removed)
        of_policy = _add(self.by_policy.get(policy, {}), steps)
        by_policy = self.by_policy.set(policy, of_policy) if of_policy else self.by_policy.remove(policy)
        return OwnerCounts(_add(self.total, steps), by_policy)

    def __getitem__(self, node_id: int) -> int:
        return self.total[node_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self.total)

    def __len__(self) -> int:
        return len(self.total)


def _add(counts: Mapping[int, int], steps: Mapping[int, int]) -> dict[int, int]:
    sums = dict(counts)
    for node_id, step in steps.items():
        if count := sums.pop(node_id, 0) + step:
            sums[node_id] = count
    return sums
