"""Which shards have the points of a time range, and which owners can be asked for them."""

from __future__ import annotations

import random
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import permutations
from typing import Final, NamedTuple

from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.base import require_readable_range
from etcdmeta.errors import InvalidTime, ShardUnavailable, Unavailable, WaitTimedOut
from etcdmeta.model.capabilities import ReadOrder
from etcdmeta.model.clocks import find_reported_time
from etcdmeta.model.doubts import find_report, list_sources, must_pull_first
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.model.restore_doubts import RESTORE_RULE, is_merging, is_settled, require_listed, require_reports
from etcdmeta.model.routing import AnySeries, to_series_hashes
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.starts_record import DoubtReport
from etcdmeta.model.successors import list_deleted_successors
from etcdmeta.model.times import MIN_TIME, YEAR_1971, AnyTime, format_time, guess_other_unit, to_time
from etcdmeta.records import keys
from etcdmeta.replication.tickets import (
    NO_REVISION,
    Destination,
    find_count_revision,
    find_return_revision,
    make_destination,
    require_trusted,
)
from etcdmeta.store.local_cache import Freshness

MAX_REMEMBERED_SHARDS: Final = 10_000
"""For each router. With three owners each, they and their decoded groups need about 55 MB."""
_MAX_PERMUTED_OWNERS: Final = 3


class ShardRead(NamedTuple):
    """A shard to read. Each of the ``owners`` has all its points: ask them in this order until one answers.

    Those that cannot serve reads now come last. Damaged ones follow only if no intact owner is live.
    ``left_out``: the times of a truncated group whose later writes are deleted, by their starts.
    """

    group: ShardGroup
    shard: Shard
    owners: tuple[Destination, ...]
    left_out: tuple[tuple[int, int], ...] = ()

    def ranges(self, start: int, end: int) -> list[tuple[int, int]]:
        """The parts of a range to read from this shard, as start and end. Usually that is the whole range."""
        ranges = []
        for gap_start, gap_end in self.left_out:
            ranges.append((start, min(end, gap_start)))
            start = max(start, gap_end)
        return [(low, high) for low, high in (*ranges, (start, end)) if low < high]


class _Rank(NamedTuple):
    """Owners are asked in the order of their ranks, in which the lower value comes first."""

    is_damaged: bool
    order: ReadOrder
    is_remote: bool


class _NodeFacts(NamedTuple):
    """Everything about a node on which a `ShardRead` depends. ``rank``: that of an intact owner there."""

    host: str
    is_up: bool
    rank: _Rank
    demanded_revision: int
    return_revision: int
    doubts: DoubtReport | None


class _Basis(NamedTuple):
    """Everything outside a shard group on which its `ShardRead`s depend. ``nodes``: those of its owners."""

    cluster_id: int
    epoch: int
    nodes: tuple[_NodeFacts, ...]


class _KnownGroup(NamedTuple):
    """``choices``: for each shard the equally good answers, which differ in the order of its owners."""

    group: ShardGroup
    node_ids: tuple[int, ...]
    basis: _Basis
    choices: tuple[tuple[ShardRead, ...], ...]


class ShardFinder:
    """Answers `Router.shards_between`. Any thread may use it.

    It remembers the answers for each group until the group or its `_Basis` changes, and draws one for each shard.
    """

    def __init__(self, local_node: int | None, freshness: Callable[[], Freshness] | None = None) -> None:
        """``freshness``: that of the store. It says whether a read that is not consistent is one without etcd."""
        self._freshness = freshness
        self._local_node = local_node
        self._lock = threading.Lock()
        self._groups: dict[tuple[int, bool], _KnownGroup] = {}
        """By the group's id, and by whether the read is consistent."""
        self._shard_count = 0

    def find(
        self,
        snapshot: Snapshot,
        database: str,
        policy: str,
        start: AnyTime,
        end: AnyTime,
        series: Iterable[AnySeries] | None = None,
        consistent: bool = False,
    ) -> list[ShardRead]:
        """See `Router.shards_between`."""
        return self.find_in_groups(snapshot, find_groups(snapshot, database, policy, start, end), series, consistent)

    def find_in_groups(
        self, snapshot: Snapshot, groups: Iterable[ShardGroup], series: Iterable[AnySeries] | None, consistent: bool
    ) -> list[ShardRead]:
        """Like `find`, for some of the groups of `find_groups`."""
        found = self._find_reads(snapshot, groups, series, consistent)
        reads = [read if read.group.truncated_at is None else _with_left_out(snapshot, read) for read in found]
        if consistent or self._freshness is None or self._freshness().state is FollowerState.LIVE:
            return reads
        return [read._replace(owners=tuple(map(_without_revision, read.owners))) for read in reads]

    def _find_reads(
        self, snapshot: Snapshot, groups: Iterable[ShardGroup], series: Iterable[AnySeries] | None, consistent: bool
    ) -> list[ShardRead]:
        cluster = require_trusted(snapshot)
        facts_of = cache(partial(_describe_node, snapshot, self._local_node, consistent))
        if series is not None:
            shards = _find_shards_of_series(groups, series)
            return [random.choice(_find_choices(snapshot, group, shard, facts_of)) for group, shard in shards]

        def basis_of(node_ids: Iterable[int]) -> _Basis:
            return _Basis(cluster.cluster_id, cluster.epoch, tuple(map(facts_of, node_ids)))

        reads: list[ShardRead] = []
        for group in groups:
            known = self._groups.get((group.id, consistent))
            # Snapshots share the object of a group until it changes.
            if known is None or known.group is not group or known.basis != basis_of(known.node_ids):
                node_ids = tuple({owner.node_id for shard in group.shards for owner in shard.owners})
                choices = tuple(_find_choices(snapshot, group, shard, facts_of) for shard in group.shards)
                known = _KnownGroup(group, node_ids, basis_of(node_ids), choices)
                if not any(is_merging(snapshot, shard) for shard in group.shards):  # That depends on further nodes.
                    self._remember((group.id, consistent), known)
            # `random.choice` would take three times as long.
            reads += [choices[int(random.random() * len(choices))] for choices in known.choices]
        return reads

    def _remember(self, key: tuple[int, bool], known: _KnownGroup) -> None:
        """Forgets all other groups if there is no room for this one."""
        with self._lock:
            if key not in self._groups:
                if self._shard_count + len(known.choices) > MAX_REMEMBERED_SHARDS:
                    self._groups, self._shard_count = {}, 0
                self._shard_count += len(known.choices)
            self._groups[key] = known


def _with_left_out(snapshot: Snapshot, read: ShardRead) -> ShardRead:
    group, policy = read.group, snapshot.policy_of(read.group)
    cut = group.effective_end
    left_out = [(span.start, span.end) for span in list_deleted_successors(policy, group)]
    if policy.duration:  # Metadata of 0.7.0 has no records of the first successors, if they expired days ago.
        starts = (live.start for live in policy.groups_between(cut, group.end) if live.id != group.id)
        until = min(
            find_reported_time(snapshot) - policy.duration, *(start for start in starts if start >= cut), group.end
        )
        left_out[:0] = [(cut, until)] if cut < until else []
    return read._replace(left_out=tuple(left_out))


def _without_revision(owner: Destination) -> Destination:
    return owner._replace(ticket=owner.ticket._replace(revision=NO_REVISION))


def find_groups(snapshot: Snapshot, database: str, policy: str, start: AnyTime, end: AnyTime) -> list[ShardGroup]:
    """The groups that a read must ask. Raises `ShardUnavailable` if others may have points, after a restore."""
    groups = find_listed_groups(snapshot, database, policy, start, end)
    if not is_settled(snapshot):
        require_reports(snapshot)
        require_listed(snapshot, snapshot.policy(database, policy), to_time(start), to_time(end))
    return groups


def find_listed_groups(
    snapshot: Snapshot, database: str, policy: str, start: AnyTime, end: AnyTime
) -> list[ShardGroup]:
    """The groups that may have points with ``start <= time < end``, in the order of their starts."""
    low, high = to_time(start), to_time(end)
    if low > high:
        raise InvalidTime(
            f"the range ends at {format_time(high)}, before its start at {format_time(low)}",
            value=high,
            rule="a range includes its start and excludes its end",
            remedy="exchange the two times",
        )
    require_trusted(snapshot)
    view = snapshot.policy(database, policy)
    require_readable_range(snapshot, *keys.groups_range(view.database.id, view.id), "cannot find all shards")
    _check_unit(low, view)
    _check_unit(high, view)
    return list(view.groups_between(low, high - 1)) if low < high else []


async def find_current_owners(
    shard: ShardRead, start: int, end: int, find_shards: Callable[[int, int], Awaitable[list[ShardRead]]]
) -> list[Destination]:
    """Returns who serves a shard of a read now. ``find_shards`` asks the router for a range of time."""
    try:
        # The router refuses a range in which any shard lacks an owner, and earlier groups no longer matter.
        current = await find_shards(max(start, shard.group.start), min(end, shard.group.end))
    except (Unavailable, WaitTimedOut):
        return []  # the failures of the owners explain more
    return [owner for found in current if found.shard.id == shard.shard.id for owner in found.owners]


def _find_shards_of_series(
    groups: Iterable[ShardGroup], series: Iterable[AnySeries]
) -> Iterator[tuple[ShardGroup, Shard]]:
    hashes = set(to_series_hashes([series] if isinstance(series, AnySeries) else list(series)))

    @cache
    def find_indexes(shard_count: int) -> list[int]:
        return sorted({series_hash % shard_count for series_hash in hashes}) if shard_count else []

    for group in groups:
        for index in find_indexes(group.shard_count):
            yield group, group.shard_for(index)


def _describe_node(snapshot: Snapshot, local_node: int | None, consistent: bool, node_id: int) -> _NodeFacts:
    node, capabilities = snapshot.find_node(node_id), snapshot.capabilities(node_id)
    is_remote = node_id != local_node
    order = capabilities.read_order if is_remote else capabilities.own_read_order
    rank = _Rank(is_damaged=False, order=order, is_remote=is_remote)
    demanded_revision = find_count_revision(snapshot, node_id) if consistent else 0
    return_revision = find_return_revision(snapshot, node_id) if consistent else 0
    report = find_report(snapshot, node_id)
    doubts = report if report is not None and report.has_doubts else None
    if consistent and doubts is not None:  # A partner whose database has recovered keeps its liveness record.
        changes = (mod_revision for _, mod_revision, _ in snapshot.tables.liveness.values())
        demanded_revision = max(demanded_revision, *changes, 0)
    host = "" if node is None else node.host
    return _NodeFacts(host, capabilities.is_up, rank, demanded_revision, return_revision, doubts)


def _find_choices(
    snapshot: Snapshot, group: ShardGroup, shard: Shard, facts_of: Callable[[int], _NodeFacts]
) -> tuple[ShardRead, ...]:
    # The gate of a damaged owner refuses reads while an intact one can answer.
    owners = shard.intact_owners() if list_sources(snapshot, shard) else shard.serving_owners()
    if not owners:
        raise ShardUnavailable(
            f"no node serves shard {shard.id}",
            value=shard.id,
            rule="a read without this shard would be incomplete",
            remedy=f"`etcdmeta shard explain {shard.id}` shows what it needs",
        )
    if shard.restore_doubt is not None:
        owners = _leave_out_short_owners(snapshot, shard, owners)
    by_rank: defaultdict[_Rank, list[Destination]] = defaultdict(list)
    for owner in owners:
        facts = facts_of(owner.node_id)
        rank = facts.rank._replace(is_damaged=True) if owner.damage else facts.rank
        if (facts.doubts is not None or owner.holders or owner.lacks_points) and must_pull_first(
            snapshot, shard, owner
        ):
            rank = rank._replace(order=ReadOrder.LAST)  # Its report may be behind, so it is still worth a try.
        returns = (facts_of(other.node_id).return_revision for other in shard.owners if other is not owner)
        demanded_revision = max(facts.demanded_revision, *returns, 0)
        by_rank[rank].append(make_destination(snapshot, group, shard, owner.node_id, demanded_revision))
    orders: list[tuple[Destination, ...]] = [()]
    for rank in sorted(by_rank):
        orders = [better + equals for better in orders for equals in _fair_orders(by_rank[rank])]
    return tuple([ShardRead(group, shard, order) for order in orders])


def _leave_out_short_owners(snapshot: Snapshot, shard: Shard, owners: Sequence[ShardOwner]) -> tuple[ShardOwner, ...]:
    """Leaves out the owners that would answer before they have pulled. Raises `ShardUnavailable` if none is left."""
    left = tuple(o for o in owners if find_report(snapshot, o.node_id) or not must_pull_first(snapshot, shard, o))
    if not left:
        raise ShardUnavailable(
            f"shard {shard.id} is in doubt, until its owners have pulled",
            value=shard.id,
            rule=RESTORE_RULE,
            remedy=f"try again; see `etcdmeta shard explain {shard.id}`",
        )
    return left


def _fair_orders(equals: Sequence[Destination]) -> Iterable[tuple[Destination, ...]]:
    """Orders in which each owner has each place equally often. Many owners have too many permutations to keep."""
    if len(equals) <= _MAX_PERMUTED_OWNERS:
        return permutations(equals)
    return ((*equals[first:], *equals[:first]) for first in range(len(equals)))


def has_group_before_1971(policy: PolicyView) -> bool:
    return next(policy.groups_between(MIN_TIME, YEAR_1971 - 1), None) is not None


def _check_unit(bound: int, policy: PolicyView) -> None:
    """Refuses a bound that looks like milliseconds or microseconds, unless the policy has a group before 1971.

    A bound in a wrong unit would select all points, or none. But a policy may really have points of that time.
    """
    unit = guess_other_unit(bound)
    if unit is not None and not has_group_before_1971(policy):
        raise InvalidTime(
            f"time {bound} looks like {unit.name}: as nanoseconds it is {format_time(bound)}",
            value=bound,
            rule=f"a number is nanoseconds since 1970, and the policy {policy.name!r} has no points before 1971",
            remedy=f"multiply {unit.name} by {unit.nanoseconds}, or pass a date",
        )
