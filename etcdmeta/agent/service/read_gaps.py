"""The ranges of time in which a router in another language must refuse reads after a restore."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import is_
from typing import NamedTuple

from etcdmeta.copies.own_shards import ShardsWithHolders
from etcdmeta.model.doubts import find_report, is_unreported, list_awaited_nodes, must_pull_first
from etcdmeta.model.entities import Shard
from etcdmeta.model.files_after_restore_record import UnlistedRange
from etcdmeta.model.restore_doubts import applies_to, describe_awaited, describe_unlisted, list_unlisted_ranges
from etcdmeta.model.snapshot import PolicyView, Snapshot

_ALL_TIMES = -(2**63), 2**63 - 1
_MUST_PULL = "shards are in doubt after a restore, until their owners have pulled"


class Gap(NamedTuple):
    """As in ``node.proto``."""

    start: int
    end: int
    reason: str


class PolicyKey(NamedTuple):
    """The map is updated database by database."""

    database_id: int
    policy_id: int


Gaps = Mapping[PolicyKey, Sequence[Gap]]


class ReadGaps:
    """Finds the gaps for one stream of the shard map."""

    def __init__(self) -> None:
        self._with_holders = ShardsWithHolders(None)
        self._basis: tuple[object, ...] = (None,)
        self._gaps: Gaps = {}

    def find(self, snapshot: Snapshot) -> Gaps:
        """Can look at all groups, so call it in a thread."""
        if snapshot.cluster is None or not snapshot.cluster.epochs:
            return {}
        tables = snapshot.tables
        of_nodes = tables.nodes, tables.liveness, tables.starts, tables.leftovers, tables.file_reports
        basis = (tables.cluster, tables.databases, tables.groups, *of_nodes)
        if not all(map(is_, basis, self._basis)):
            self._basis, self._gaps = basis, self._list_gaps(snapshot)
        return self._gaps

    def _list_gaps(self, snapshot: Snapshot) -> Gaps:
        if awaited := _list_unreported(snapshot):
            gap = Gap(*_ALL_TIMES, describe_awaited(awaited))
            return {key: [gap] for key, _ in _list_policies(snapshot)}
        gaps = defaultdict(list, self._find_unguarded(snapshot))
        for key, gap in _find_unlisted(snapshot):
            gaps[key].append(gap)
        return dict(gaps)

    def _find_unguarded(self, snapshot: Snapshot) -> dict[PolicyKey, list[Gap]]:
        """The groups with an owner that must pull, and whose gate would answer all the same."""
        if all(find_report(snapshot, node.id) for node in snapshot.nodes() if node.uses_gate):
            return {}
        ranges = defaultdict[PolicyKey, set[tuple[int, int]]](set)
        for shard in self._with_holders.list_shards(snapshot):
            if _has_unguarded_owner(snapshot, shard):
                *_, database_id, policy_id = snapshot.row_of_shard(shard.id)
                group = snapshot.group_of_shard(shard.id)
                ranges[PolicyKey(database_id, policy_id)].add((group.start, group.end))
        return {key: _join(each, _MUST_PULL) for key, each in ranges.items()}


def _list_unreported(snapshot: Snapshot) -> list[int]:
    """The ids of the awaited nodes. During the hold, they include those whose database knows no doubt."""
    cluster = snapshot.cluster
    highest = cluster.ids_before_restore.get("node", 0) if cluster is not None and cluster.held else 0
    old = (node.id for node in snapshot.nodes() if node.uses_gate and node.id <= highest)
    return sorted({*list_awaited_nodes(snapshot), *(node_id for node_id in old if is_unreported(snapshot, node_id))})


def _list_policies(snapshot: Snapshot) -> Iterator[tuple[PolicyKey, PolicyView]]:
    for database in snapshot.databases():
        for policy in database.policies():
            yield PolicyKey(database.id, policy.id), policy


def _find_unlisted(snapshot: Snapshot) -> Iterator[tuple[PolicyKey, Gap]]:
    by_policy = defaultdict[object, list[tuple[int, UnlistedRange]]](list)
    for node_id, each in list_unlisted_ranges(snapshot):
        by_policy[each.policy_id, each.database, each.policy].append((node_id, each))
    for found in by_policy.values():
        _, first = found[0]
        gaps = {(each.start, each.end): describe_unlisted(node_id, each) for node_id, each in found}
        for key, policy in _list_policies(snapshot):
            if applies_to(first, policy):
                yield from ((key, Gap(start, end, reason)) for (start, end), reason in gaps.items())


def _has_unguarded_owner(snapshot: Snapshot, shard: Shard) -> bool:
    owners = () if shard.restore_doubt is None else shard.serving_owners()
    return any(find_report(snapshot, o.node_id) is None and must_pull_first(snapshot, shard, o) for o in owners)


def _join(ranges: Iterable[tuple[int, int]], reason: str) -> list[Gap]:
    """Joins the ranges that touch."""
    gaps: list[Gap] = []
    for start, end in sorted(ranges):
        if gaps and start <= gaps[-1].end:
            gaps[-1] = gaps[-1]._replace(end=max(end, gaps[-1].end))
        else:
            gaps.append(Gap(start, end, reason))
    return gaps
