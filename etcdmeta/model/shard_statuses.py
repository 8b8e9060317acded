"""The status of many shards, at a cost that follows the number of their kinds, and the rows that are read.

`etcdmeta.model.health` has the rules. Here they are applied to one shard of each kind; see `ShardKinds`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from heapq import merge, nlargest, nsmallest
from itertools import chain, filterfalse, groupby, islice, repeat
from operator import itemgetter
from typing import Any, NamedTuple, overload

from etcdmeta.model.entities import RetentionPolicy, ShardOwner
from etcdmeta.model.health import (
    IN_DOUBT,
    CountedStatuses,
    OwnerDetails,
    ShardStatus,
    ShardStatusBuilder,
    rank_by_health,
)
from etcdmeta.model.node_preferences import Unmatched, find_young_groups
from etcdmeta.model.persistentmap import PersistentMap
from etcdmeta.model.shard_index import OwnerPattern, ShardIndex, ShardRef, ShardsByPattern, nodes_of
from etcdmeta.model.shard_kinds import ShardKinds
from etcdmeta.model.size_totals import DataSize, SizeSums, add_up_sizes
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.starts_record import DoubtReport

PolicyName = tuple[str, str]
"""The names of a database and of its retention policy."""

_Policies = Mapping[tuple[int, int], tuple[str, RetentionPolicy]]
"""The name of the database and the policy, by their ids."""


class Cohort(NamedTuple):
    """Shards that are alike; see `count_alike`. ``first``: the newest one. ``members``: all of them, newest first."""

    first: ShardStatus
    size: int
    members: Mapping[PolicyName, Sequence[ShardRef]]


_Members = Mapping[PolicyName, ShardsByPattern]
_Entry = tuple[ShardRef, ShardStatus]
"""A shard, and the status of one that is of its kind."""


class _Kind(NamedTuple):
    """Shards of one kind; see `count_kinds`. ``first``: the newest one. Each list of ``members`` is newest first."""

    first: ShardStatus
    size: int
    members: _Members

    @classmethod
    def of(cls, cohort: Cohort) -> _Kind:
        owners = cohort.first.owners
        pattern = tuple(owner.node_id if owner.record.serves else (owner.node_id, owner.status) for owner in owners)
        return cls(cohort.first, cohort.size, {name: {pattern: refs} for name, refs in cohort.members.items()})

    def by_pattern(self) -> dict[OwnerPattern, dict[PolicyName, Sequence[ShardRef]]]:
        """The members of each of its cohorts."""
        cohorts: defaultdict[OwnerPattern, dict[PolicyName, Sequence[ShardRef]]] = defaultdict(dict)
        for name, patterns in self.members.items():
            for pattern, refs in patterns.items():
                cohorts[pattern][name] = refs
        return cohorts


class ShardStatuses(CountedStatuses):
    """The status of some shards, worst first. Each is built when it is read, and is not kept.

    `kinds` and `of_kind` are fast in any cluster. `cohorts`, `counted` and `where` tell all nodes apart, and take about
    a second for 25,000 patterns of owners.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        builder: ShardStatusBuilder,
        policies: _Policies,
        cohorts: Iterable[Cohort | _Kind],
        *,
        is_whole: bool = False,
    ) -> None:
        """Use `evaluate_statuses`. ``is_whole``: these are all shards of the snapshot, except the deleted ones."""
        self._is_whole = is_whole
        self._snapshot, self._builder, self._policies = snapshot, builder, policies
        kinds = (_Kind.of(cohort) if isinstance(cohort, Cohort) else cohort for cohort in cohorts)
        self._kinds = sorted(kinds, key=lambda kind: rank_by_health(kind.first))
        self._length = sum(kind.size for kind in self._kinds)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[ShardStatus]:
        return self._build(self._in_order(lambda first, _: first), complete=True)

    @overload
    def __getitem__(self, place: int) -> ShardStatus: ...
    @overload
    def __getitem__(self, place: slice) -> list[ShardStatus]: ...
    def __getitem__(self, place: int | slice) -> ShardStatus | list[ShardStatus]:
        places = range(self._length)[place]
        if isinstance(places, int):
            return self[places : places + 1][0]
        end = max(places, default=-1) + 1
        head = list(islice(self._head(end), end))
        return list(self._build([head[number] for number in places], complete=True))

    def outlines(self) -> Iterator[ShardStatus]:
        """Much faster than iterating, but ``last_attempt`` and the past of the ``owners`` are not the shard's own.

        Shards that are alike share their tuple of owners.
        """
        ordinary: dict[tuple[int, bool], OwnerDetails] = {}

        def on_node(owner: OwnerDetails, node_id: int) -> OwnerDetails:
            if owner.node_id == node_id:
                return owner
            key = node_id, owner.misplaced
            if key not in ordinary:
                ordinary[key] = owner._replace(record=ShardOwner(node_id=node_id))
            return ordinary[key]

        def with_owners(first: ShardStatus, pattern: OwnerPattern) -> ShardStatus:
            return first._replace(owners=tuple(map(on_node, first.owners, nodes_of(pattern))))

        # Callers recognise a tuple of owners by its id, so all must exist until the last shard is read.
        return self._build(list(self._in_order(with_owners)), complete=False)

    def kinds(self) -> list[tuple[ShardStatus, int]]:
        return [(kind.first, kind.size) for kind in self._kinds]

    def patterns_by_kind(self, policy: PolicyName) -> Iterator[tuple[ShardStatus, ShardsByPattern]]:
        """The first shard of each kind, and the policy's shards of that kind. Their owners have the same conditions."""
        return ((kind.first, kind.members[policy]) for kind in self._kinds if policy in kind.members)

    def of_kind(self, matches: Callable[[ShardStatus], object]) -> ShardStatuses:
        """The shards that match. The function may look only at what shards of one kind have in common."""
        kinds = [kind for kind in self._kinds if matches(kind.first)]
        if len(kinds) == len(self._kinds):
            return self
        return ShardStatuses(self._snapshot, self._builder, self._policies, kinds)

    @cached_property
    def cohorts(self) -> list[Cohort]:
        """The sets of shards that are alike, worst first."""
        cohorts = []
        members_by_first, firsts = {}, []
        for kind in self._kinds:
            for members in kind.by_pattern().values():
                newest = min(refs[0] for refs in members.values())
                _, _, shard_id = newest
                if shard_id == kind.first.shard_id:
                    cohorts.append(Cohort(kind.first, _count(members), members))
                else:
                    members_by_first[shard_id] = members
                    firsts.append((newest, kind.first))
        for first in self._build(sorted(firsts, key=itemgetter(0)), complete=True):
            members = members_by_first[first.shard_id]
            cohorts.append(Cohort(first, _count(members), members))
        return sorted(cohorts, key=lambda cohort: rank_by_health(cohort.first))

    def counted(self) -> list[tuple[ShardStatus, int]]:
        return [(cohort.first, cohort.size) for cohort in self.cohorts]

    def where(self, matches: Callable[[ShardStatus], object]) -> ShardStatuses:
        """The shards that match. The function may look only at what shards that are alike have in common."""
        cohorts = (cohort for cohort in self.cohorts if matches(cohort.first))
        return ShardStatuses(self._snapshot, self._builder, self._policies, cohorts)

    def count_by_policy(self) -> Counter[PolicyName]:
        """The number of shards of each policy, in the order of their first shards."""
        parts = [
            (_level(kind), _newest(patterns), name, _count(patterns))
            for kind in self._kinds
            for name, patterns in kind.members.items()
        ]
        counts: Counter[PolicyName] = Counter()
        for _, _, name, size in sorted(parts):
            counts[name] += size
        return counts

    def sizes(self) -> Mapping[int, int]:
        """Each known `Snapshot.shard_size` of these shards, by shard id."""
        return self._size_sums.by_shard if self._snapshot.tables.sizes else {}

    def total_size(self) -> DataSize:
        """How large these shards are together."""
        return sum(self._size_sums.by_part.values(), DataSize())

    def largest_first(self) -> ShardStatuses:
        """The same shards in order of their `sizes`, and unknown ones last. Their `kinds` are still worst first."""
        return _LargestFirst(self._snapshot, self._builder, self._policies, self._kinds, is_whole=self._is_whole)

    @cached_property
    def _size_sums(self) -> SizeSums:
        if self._is_whole:
            return self._snapshot.size_sums()
        parts = (patterns for kind in self._kinds for patterns in kind.members.values())
        return add_up_sizes(self._snapshot, dict(enumerate(parts)))

    def _in_order(self, describe: Callable[[ShardStatus, OwnerPattern], ShardStatus]) -> Iterator[_Entry]:
        """All shards, each with what ``describe`` makes of the first one of its kind and of its pattern."""
        for _, kinds in groupby(self._kinds, _level):
            entries: list[_Entry] = []
            for kind in kinds:
                for pattern, members in kind.by_pattern().items():
                    entries += zip(chain(*members.values()), repeat(describe(kind.first, pattern)))
            yield from sorted(entries, key=itemgetter(0))

    def _head(self, limit: int) -> Iterator[_Entry]:
        """The first shards, each with the first one of its kind. Only the first ``limit`` are valid."""
        for _, kinds in groupby(self._kinds[:limit], _level):
            runs = [
                zip(refs, repeat(kind.first))
                for kind in kinds
                for patterns in kind.members.values()
                for refs in nsmallest(limit, patterns.values(), key=itemgetter(0))
            ]
            yield from merge(*runs)

    def _build(self, entries: Iterable[_Entry], *, complete: bool) -> Iterator[ShardStatus]:
        for group_id, of_group in groupby(entries, lambda entry: entry[0][1]):
            alike = {ref[2]: first for ref, first in of_group}
            group = self._snapshot.part_of_group(group_id, alike if complete else ())
            yield from self._builder.build_like(*self._policies[group.database_id, group.policy_id], group, alike)


class _LargestFirst(ShardStatuses):
    """The result of `ShardStatuses.largest_first`. Shards of equal size stay worst first."""

    _UNKNOWN = -1

    def outlines(self) -> Iterator[ShardStatus]:
        # Sorting afterwards is faster, because the shards of a group are then built together.
        worst_first = ShardStatuses(self._snapshot, self._builder, self._policies, self._kinds).outlines()
        sizes = self.sizes()
        return iter(sorted(worst_first, key=lambda status: sizes.get(status.shard_id, self._UNKNOWN), reverse=True))

    def _in_order(self, describe: Callable[[ShardStatus, OwnerPattern], ShardStatus]) -> Iterator[_Entry]:
        sizes = self.sizes()

        def find_size(entry: _Entry) -> int:
            (_, _, shard_id), _ = entry
            return sizes.get(shard_id, self._UNKNOWN)

        return iter(sorted(super()._in_order(describe), key=find_size, reverse=True))

    def _head(self, limit: int) -> Iterator[_Entry]:
        """Only the shards that are large enough are sorted."""
        sizes = self.sizes()
        if not 0 < limit <= len(sizes):
            return self._in_order(lambda first, _: first)
        least = nlargest(limit, sizes.values())[-1]
        large = {shard_id for shard_id, size in sizes.items() if size >= least}
        ranked = [
            (-sizes[shard_id], _level(kind), (age, group_id, shard_id), kind.first)
            for kind in self._kinds
            for patterns in kind.members.values()
            for age, group_id, shard_id in chain.from_iterable(patterns.values())
            if shard_id in large
        ]
        return ((ref, first) for _, _, ref, first in nsmallest(limit, ranked))


def _level(kind: _Kind) -> tuple[bool, int]:
    return rank_by_health(kind.first)[:2]


def _newest(patterns: ShardsByPattern) -> ShardRef:
    return min([refs[0] for refs in patterns.values()])


def _count(lists: Mapping[Any, Sequence[ShardRef]]) -> int:
    return sum(map(len, lists.values()))


def evaluate_statuses(
    snapshot: Snapshot,
    builder: ShardStatusBuilder,
    *,
    group_ids: Iterable[int] | None = None,
    shard_ids: Collection[int] = (),
    node_ids: Collection[int] = (),
    include_deleted: bool = False,
) -> ShardStatuses:
    """The status of all shards, or only of those in these groups, with these ids, and on any of these nodes.

    Shards of one kind have the same owners on ``node_ids``.
    """
    if group_ids is None:
        index = snapshot.shard_index()
    else:
        groups = PersistentMap.from_dict({group_id: snapshot.tables.groups[group_id] for group_id in group_ids})
        index = ShardIndex().updated(groups, snapshot.decoder.group_patterns)

    @cache
    def kinds_with(unmatched: Unmatched) -> ShardKinds:
        return ShardKinds(snapshot, builder, distinct=node_ids, unmatched=unmatched)

    policies = {}
    members: defaultdict[Hashable, dict[PolicyName, ShardsByPattern]] = defaultdict(dict)
    discarded = _find_discarding_nodes(snapshot)
    for (database_id, policy_id, is_deleted), patterns in index.sections.items():
        if snapshot.tables.policy(database_id, policy_id) is None or (is_deleted and not include_deleted):
            continue
        database = snapshot.database_by_id(database_id)
        view = database.policy_by_id(policy_id)
        policy = view.record
        policies[database_id, policy_id] = database.name, policy
        selected = _with_ids(patterns, shard_ids) if shard_ids else patterns
        if node_ids:
            selected = _on_nodes(snapshot, selected, frozenset(node_ids))
        by_age = {False: selected} if is_deleted else _split_by_age(view, selected, builder.now)
        for (is_old, unlisted_on), part in _split_by_unlisted(by_age, builder.unlisted_overlaps).items():
            unmatched = builder.find_unmatched(policy, is_old=is_old)
            sure, doubted = (part, {}) if is_deleted else _split_by_doubt(part, builder.doubt_reports, discarded)
            for kind, of_kind in chain(kinds_with(unmatched).split(sure).items(), doubted.items()):
                key = policy.replicas, is_deleted, is_old, unlisted_on, unmatched, kind
                members[key][database.name, policy.name] = of_kind
    kinds = _evaluate_kinds(snapshot, builder, policies, members.values())
    is_whole = group_ids is None and not (shard_ids or node_ids or include_deleted)
    return ShardStatuses(snapshot, builder, policies, kinds, is_whole=is_whole)


def _split_by_age(policy: PolicyView, patterns: ShardsByPattern, now: int) -> dict[bool, ShardsByPattern]:
    """The live shards of each tier of the policy, by whether they are old."""
    if not policy.record.has_tiering:
        return {False: patterns}
    young_groups = find_young_groups(policy, now)
    young: defaultdict[OwnerPattern, list[ShardRef]] = defaultdict(list)
    old: defaultdict[OwnerPattern, list[ShardRef]] = defaultdict(list)
    for pattern, refs in patterns.items():
        for ref in refs:
            _, group_id, _ = ref
            (young if group_id in young_groups else old)[pattern].append(ref)
    return {False: young, True: old}


def _split_by_unlisted(
    by_age: Mapping[bool, ShardsByPattern], overlaps: Mapping[int, tuple[int, ...]]
) -> Mapping[tuple[bool, tuple[int, ...]], ShardsByPattern]:
    """The shards by whether they are old, and by the nodes whose unlisted files overlap them."""
    if not overlaps:
        return {(is_old, ()): patterns for is_old, patterns in by_age.items()}
    parts: defaultdict[tuple[bool, tuple[int, ...]], dict[OwnerPattern, list[ShardRef]]] = defaultdict(dict)
    for is_old, patterns in by_age.items():
        for pattern, refs in patterns.items():
            for ref in refs:
                _, group_id, _ = ref
                parts[is_old, overlaps.get(group_id, ())].setdefault(pattern, []).append(ref)
    return parts


def _find_discarding_nodes(snapshot: Snapshot) -> Mapping[int, tuple[int, ...]]:
    """By shard id, the nodes whose files of it are discarded or released."""
    found: dict[int, tuple[int, ...]] = {}
    for record in filter(None, map(snapshot.leftovers, snapshot.tables.leftovers)):
        for shard_id in record.discarded:
            found[shard_id] = (*found.get(shard_id, ()), record.node_id)
    for report in filter(None, map(snapshot.file_report, snapshot.tables.file_reports)):
        for shard_id in report.released:
            found[shard_id] = (*found.get(shard_id, ()), report.node_id)
    return found


def _split_by_doubt(
    patterns: ShardsByPattern, reports: Mapping[int, DoubtReport], discarded: Mapping[int, tuple[int, ...]]
) -> tuple[ShardsByPattern, Mapping[Hashable, ShardsByPattern]]:
    """The shards whose pattern says all about their doubts, and the others by kind.

    These share their owners, their pulls after a crash, and the holders whose files are ``discarded``.
    """
    if not (reports or discarded):
        return patterns, {}
    sure = dict(patterns)
    doubted: dict[Hashable, ShardsByPattern] = {}
    for pattern, refs in patterns.items():
        own_reports = [reports[node_id] for node_id in nodes_of(pattern) if node_id in reports]
        may_have_holders = not all(isinstance(owner, int) for owner in pattern)
        given_up = discarded if may_have_holders else {}
        if not (own_reports or given_up):
            continue
        by_pulls: defaultdict[Hashable, list[ShardRef]] = defaultdict(list)
        for ref in refs:
            by_pulls[given_up.get(ref[2]), *[report.find_pulled(ref[2]) for report in own_reports]].append(ref)
        del sure[pattern]
        if unreported := by_pulls.pop((None,) * (1 + len(own_reports)), None):
            sure[pattern] = unreported
        doubted |= {(IN_DOUBT, pattern, pulls): {pattern: alike} for pulls, alike in by_pulls.items()}
    return sure, doubted


def _with_ids(patterns: ShardsByPattern, shard_ids: Collection[int]) -> ShardsByPattern:
    selected = {pattern: [ref for ref in refs if ref[2] in shard_ids] for pattern, refs in patterns.items()}
    return {pattern: refs for pattern, refs in selected.items() if refs}


def _on_nodes(snapshot: Snapshot, patterns: ShardsByPattern, node_ids: frozenset[int]) -> ShardsByPattern:
    others = frozenset(snapshot.tables.nodes) - node_ids
    candidates = filterfalse(others.issuperset, patterns)  # this quickly rules out nearly all the rest
    return {pattern: patterns[pattern] for pattern in candidates if not node_ids.isdisjoint(nodes_of(pattern))}


def _evaluate_kinds(
    snapshot: Snapshot, builder: ShardStatusBuilder, policies: _Policies, kinds: Iterable[_Members]
) -> Iterator[_Kind]:
    """Evaluates the newest shard of each kind."""
    by_first: defaultdict[int, dict[int, _Members]] = defaultdict(dict)
    for members in kinds:
        _, group_id, shard_id = min(map(_newest, members.values()))
        by_first[group_id][shard_id] = members
    for group_id, by_shard in by_first.items():
        group = snapshot.part_of_group(group_id, by_shard)
        for first in builder.build(*policies[group.database_id, group.policy_id], group):
            members = by_shard[first.shard_id]
            yield _Kind(first, sum(map(_count, members.values())), members)


def evaluate_node_shards(snapshot: Snapshot, node_id: int, now: int) -> ShardStatuses:
    """The status of the shards that a node owns, except in deleted groups."""
    return evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now), node_ids=(node_id,))
