"""The status of many shards, at a cost that follows the number of patterns of owners, and the rows that are read.

`etcdmeta.model.health` has the rules. Here they are applied to one shard of each pattern in a `ShardIndex`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain, groupby, islice, repeat
from operator import itemgetter
from typing import NamedTuple, overload

from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.health import CountedStatuses, ShardStatus, ShardStatusBuilder, rank_by_health
from etcdmeta.model.persistentmap import PersistentMap
from etcdmeta.model.shard_index import OwnerPattern, ShardIndex, ShardRef, nodes_of
from etcdmeta.model.snapshot import Snapshot

PolicyName = tuple[str, str]
"""The names of a database and of its retention policy."""

_Policies = Mapping[tuple[int, int], tuple[str, RetentionPolicy]]
"""The name of the database and the policy, by their ids."""


class Cohort(NamedTuple):
    """Shards that are alike; see `count_alike`. ``first``: the newest one. ``members``: all of them, newest first."""

    first: ShardStatus
    size: int
    members: Mapping[PolicyName, Sequence[ShardRef]]


class ShardStatuses(CountedStatuses):
    """The status of some shards, worst first. Each is built when it is read, and is not kept."""

    def __init__(
        self, snapshot: Snapshot, builder: ShardStatusBuilder, policies: _Policies, cohorts: Iterable[Cohort]
    ) -> None:
        """Use `evaluate_statuses`."""
        self._snapshot, self._builder, self._policies = snapshot, builder, policies
        self.cohorts = sorted(cohorts, key=lambda cohort: rank_by_health(cohort.first))
        self._length = sum(cohort.size for cohort in self.cohorts)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[ShardStatus]:
        return self._build(self._in_order(), complete=True)

    @overload
    def __getitem__(self, place: int) -> ShardStatus: ...
    @overload
    def __getitem__(self, place: slice) -> list[ShardStatus]: ...
    def __getitem__(self, place: int | slice) -> ShardStatus | list[ShardStatus]:
        places = range(self._length)[place]
        if isinstance(places, int):
            return self[places : places + 1][0]
        end = max(places, default=-1) + 1
        head = list(islice(self._in_order(end), end))
        return list(self._build([head[number] for number in places], complete=True))

    def outlines(self) -> Iterator[ShardStatus]:
        """Much faster than iterating: each shard has the ``owners`` and ``last_attempt`` of its cohort's first one."""
        return self._build(self._in_order(), complete=False)

    def counted(self) -> list[tuple[ShardStatus, int]]:
        return [(cohort.first, cohort.size) for cohort in self.cohorts]

    def where(self, matches: Callable[[ShardStatus], object]) -> ShardStatuses:
        """The shards that match. The function may look only at what shards that are alike have in common."""
        cohorts = (cohort for cohort in self.cohorts if matches(cohort.first))
        return ShardStatuses(self._snapshot, self._builder, self._policies, cohorts)

    def count_by_policy(self) -> Counter[PolicyName]:
        """The number of shards of each policy, in the order of their first shards."""
        parts = [(_level(c), refs[0], name, len(refs)) for c in self.cohorts for name, refs in c.members.items()]
        counts: Counter[PolicyName] = Counter()
        for _, _, name, size in sorted(parts):
            counts[name] += size
        return counts

    def _in_order(self, limit: int | None = None) -> Iterator[tuple[ShardRef, ShardStatus]]:
        """Each shard with the first one of its cohort. Only the first ``limit`` are valid."""
        for _, cohorts in groupby(self.cohorts[:limit], _level):
            runs = [zip(refs, repeat(cohort.first)) for cohort in cohorts for refs in cohort.members.values()]
            yield from sorted(chain(*runs), key=itemgetter(0)) if limit is None else merge(*runs)

    def _build(self, entries: Iterable[tuple[ShardRef, ShardStatus]], *, complete: bool) -> Iterator[ShardStatus]:
        for group_id, of_group in groupby(entries, lambda entry: entry[0][1]):
            alike = {ref[2]: first for ref, first in of_group}
            group = self._snapshot.part_of_group(group_id, alike if complete else ())
            yield from self._builder.build_like(*self._policies[group.database_id, group.policy_id], group, alike)


def _level(cohort: Cohort) -> tuple[bool, int]:
    return rank_by_health(cohort.first)[:2]


def evaluate_statuses(
    snapshot: Snapshot,
    builder: ShardStatusBuilder,
    *,
    group_ids: Iterable[int] | None = None,
    shard_ids: Collection[int] = (),
    node_ids: Collection[int] = (),
    include_deleted: bool = False,
    skip: Callable[[OwnerPattern], bool] | None = None,
) -> ShardStatuses:
    """The status of all shards, or only of those in these groups, with these ids, and on any of these nodes.

    ``skip`` leaves patterns out before they are evaluated, which matters where thousands of them exist.
    """
    if group_ids is None:
        index = snapshot.shard_index()
    else:
        groups = PersistentMap.from_dict({group_id: snapshot.tables.groups[group_id] for group_id in group_ids})
        index = ShardIndex().updated(groups, snapshot.decoder.group_patterns)
    policies = {}
    alike: defaultdict[tuple[int, bool, OwnerPattern], dict[PolicyName, Sequence[ShardRef]]] = defaultdict(dict)
    for (database_id, policy_id, is_deleted), patterns in index.sections.items():
        if snapshot.tables.policy(database_id, policy_id) is None or (is_deleted and not include_deleted):
            continue
        database = snapshot.database_by_id(database_id)
        policy = database.policy_by_id(policy_id).record
        policies[database_id, policy_id], name = (database.name, policy), (database.name, policy.name)
        for pattern, refs in patterns.items():
            if skip is not None and skip(pattern):
                continue
            if selected := [ref for ref in refs if ref[2] in shard_ids] if shard_ids else refs:
                alike[policy.replicas, is_deleted, pattern][name] = selected

    by_first: defaultdict[int, dict[int, Mapping[PolicyName, Sequence[ShardRef]]]] = defaultdict(dict)
    for (_, _, pattern), of_pattern in alike.items():
        if not node_ids or any(node_id in node_ids for node_id in nodes_of(pattern)):
            _, group_id, shard_id = min(refs[0] for refs in of_pattern.values())
            by_first[group_id][shard_id] = of_pattern
    cohorts = []
    for group_id, by_shard in by_first.items():
        group = snapshot.part_of_group(group_id, by_shard)
        for first in builder.build(*policies[group.database_id, group.policy_id], group):
            members = by_shard[first.shard_id]
            cohorts.append(Cohort(first, sum(map(len, members.values())), members))
    return ShardStatuses(snapshot, builder, policies, cohorts)


def evaluate_node_shards(snapshot: Snapshot, node_id: int, now: int) -> ShardStatuses:
    """The status of the shards that a node owns, except in deleted groups."""
    return evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now), node_ids=(node_id,))
