"""The one list of a cluster's troubles, for `health`, `check`, `shard status` and the status page.

To add a trouble, yield it from a function in `_FINDERS`. Its verdict, exit code, words and steps then reach each screen
that it names. If `health` and `shard status` rate or word a trouble differently, its function yields one for each.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from etcdmeta.cache.builder import SnapshotLoader
from etcdmeta.commands.node_selector_notices import warn_of_node_selectors
from etcdmeta.errors import ClusterDestroyed, ClusterRestored
from etcdmeta.model.health import Health, NodeCondition, ShardStatus, condition_of
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.other_etcd import find_etcd_split, find_move_away
from etcdmeta.model.releases import can_upgrade, find_too_old_agents, name_agents
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import find_underused_nodes
from etcdmeta.placement.overdue_moves import find_overdue_moves
from etcdmeta.report.advice import AFTER_RESTORE, CHECK_ETCD, WATCH_COPIES, Advice, show_nodes
from etcdmeta.report.busy_nodes import RELIEVE_BUSY_NODES, list_busy_nodes, name_busy_nodes, warn_of_busy_nodes
from etcdmeta.report.clocks import describe_clocks
from etcdmeta.report.cluster_health import MAX_CACHE_AGE_SECONDS, ClusterHealth
from etcdmeta.report.disk_advice import advise_on_disks, find_reliefs_of
from etcdmeta.report.disks import find_filling_disks, name_filling_disks
from etcdmeta.report.etcd_alarms import advise_on_alarms, describe_alarm
from etcdmeta.report.etcd_troubles import find_cache_troubles, find_endpoint_troubles
from etcdmeta.report.hold_notices import advise_on_hold
from etcdmeta.report.idle_nodes import advise_on_idle_nodes, find_idle_nodes, warn_of_idle_nodes
from etcdmeta.report.impairment_advice import advise_on_impaired_nodes
from etcdmeta.report.node_advice import advise_on_down_nodes, advise_on_flapping
from etcdmeta.report.node_problems import (
    find_reported_problems,
    find_unreachable_nodes,
    name_unreachable_nodes,
    select_shown,
)
from etcdmeta.report.plan_troubles import LackOfSpace, PlanTrouble, find_plan_troubles
from etcdmeta.report.shard_troubles import describe_causes, describe_shard_troubles
from etcdmeta.report.status_advice import advise_on_shards
from etcdmeta.report.storage_problems import name_storage_problems
from etcdmeta.report.verdicts import Screen, Trouble, TroubleKind


class ShownShards(NamedTuple):
    """What only `shard status` knows. See `StatusView` for the fields that it has, too.

    - ``worst``: the worst health of the shards.
    - ``is_current``: the cache follows etcd. ``is_too_old``: its data is older than the user accepts.
    - ``max_nodes``: for how many nodes a step is repeated.
    """

    statuses: Sequence[ShardStatus]
    worst: Health
    plan_troubles: Sequence[PlanTrouble]
    filtered: bool
    is_current: bool
    is_too_old: bool
    is_watched: bool
    max_nodes: int


@dataclass(frozen=True, slots=True)
class Facts:
    """What a screen knows. `health` has ``health``, and `shard status` has ``shards``.

    ``now`` is in nanoseconds. ``alarms`` are those of etcd.
    """

    snapshot: Snapshot
    now: int
    alarms: Sequence[str]
    health: ClusterHealth | None = None
    shards: ShownShards | None = None

    @property
    def filtered(self) -> bool:
        """Whether the user has asked about some shards only. Most troubles of the cluster do not count then."""
        return self.shards is not None and self.shards.filtered


def find_troubles(facts: Facts, screen: Screen) -> list[Trouble]:
    """The troubles that a screen shows, in the order in which an operator deals with them."""
    return [trouble for find in _FINDERS for trouble in find(facts) if screen in trouble.screens]


def find_health_troubles(found: ClusterHealth, snapshot: Snapshot | None, now: int) -> list[Trouble]:
    """Those of `health` and `check`. ``snapshot`` is the one in which ``found`` has counted, if there is one."""
    if snapshot is None:
        snapshot = SnapshotLoader(0).finish(0)  # An empty one has no troubles.
    troubles = find_troubles(Facts(snapshot, now, found.alarms, health=found), Screen.HEALTH)
    if found.cache.age > MAX_CACHE_AGE_SECONDS:  # Such data says nothing about the nodes and shards of now.
        return [trouble for trouble in troubles if trouble.kind in _KNOWN_WITH_OLD_DATA]
    return troubles


_KNOWN_WITH_OLD_DATA = frozenset(
    {TroubleKind.ETCD, TroubleKind.SLOW_ENDPOINT, TroubleKind.CACHE, TroubleKind.RISK, TroubleKind.UNCHECKED}
)


def _just(*steps: Advice) -> partial[Iterable[Advice]]:
    """Steps that need no calculation."""
    return partial(list, steps)


# --- etcd, and the data that comes from it


def _lost_metadata(facts: Facts) -> Iterator[Trouble]:
    problem = facts.health.cache.problem if facts.health else None
    if isinstance(problem, ClusterRestored):
        yield Trouble(TroubleKind.CACHE, Health.UNAVAILABLE, problem.message, _just(*AFTER_RESTORE), blocks=True)
    if isinstance(problem, ClusterDestroyed):
        steps = _just(Advice("etcdmeta help recovery", "keep the agents running"))
        yield Trouble(TroubleKind.CACHE, Health.UNAVAILABLE, problem.message, steps, blocks=True)
    if facts.snapshot.has_unaccepted_restore:
        yield Trouble(TroubleKind.CACHE, Health.UNKNOWN, "", _just(*AFTER_RESTORE), Screen.SHARD_STATUS, blocks=True)


def _outdated_shards(facts: Facts) -> Iterator[Trouble]:
    shards = facts.shards
    if shards and (shards.is_too_old or not shards.is_current):
        severity = Health.UNKNOWN if shards.is_too_old else Health.OK
        yield Trouble(TroubleKind.CACHE, severity, "", _just(CHECK_ETCD), Screen.SHARD_STATUS, blocks=True)


def _endpoints(facts: Facts) -> Iterable[Trouble]:
    return find_endpoint_troubles(facts.health) if facts.health else ()


def _alarms(facts: Facts) -> Iterator[Trouble]:
    """No other step works while etcd accepts no changes, and no agent gets a lease."""
    steps = partial(advise_on_alarms, facts.alarms)
    see_health = _just(Advice("etcdmeta health", "shows how to end etcd's alarm"))
    for_shards = Health.OK if facts.filtered else Health.DEGRADED  # Some writes fail although all shards are ok.
    for words in map(describe_alarm, facts.alarms):
        yield Trouble(TroubleKind.ETCD, Health.UNAVAILABLE, words, steps, blocks=True)
        yield Trouble(TroubleKind.ETCD, for_shards, words, see_health, Screen.SHARD_STATUS, blocks=True)


def _cache(facts: Facts) -> Iterable[Trouble]:
    return find_cache_troubles(facts.health) if facts.health else ()


# --- Nodes


def _down_nodes(facts: Facts) -> Iterator[Trouble]:
    if facts.health is None:
        return
    nodes = facts.health.nodes
    down, databases_down = nodes.unplanned(nodes.down), nodes.unplanned(nodes.databases_down)
    steps = partial(advise_on_down_nodes, facts.snapshot, down, facts.now)
    if down and not nodes.live:
        words = f"all nodes that report their liveness are down: {name_nodes(nodes.down)}"
        yield Trouble(TroubleKind.NODE_DOWN, Health.UNAVAILABLE, words, steps)
    elif silent := [node_id for node_id in down if node_id not in databases_down]:
        yield Trouble(TroubleKind.NODE_DOWN, Health.DEGRADED, f"down: {name_nodes(silent)}", steps)
    if databases_down:
        yield Trouble(TroubleKind.NODE_DOWN, Health.DEGRADED, f"database down: {name_nodes(databases_down)}", steps)


def _all_nodes_down(facts: Facts) -> Iterator[Trouble]:
    """The shards usually show this. But there may be none, or the filter may select none.

    That is only a warning, because scripts rely on the exit code of an empty list.
    """
    shards, snapshot, now = facts.shards, facts.snapshot, facts.now
    if shards is None or shards.is_too_old or shards.worst is not Health.OK:
        return
    nodes = list(snapshot.nodes())
    if any(condition_of(node, snapshot.is_live(node.id), now) is NodeCondition.JOINING for node in nodes):
        return
    if nodes and all(snapshot.is_live(node.id) is False for node in nodes):
        steps = partial(advise_on_down_nodes, snapshot, [node.id for node in nodes], now, shards.max_nodes)
        words = "all nodes are down"
        yield Trouble(TroubleKind.NODE_DOWN, Health.OK, words, steps, Screen.SHARD_STATUS, blocks=True)


def _unreachable_nodes(facts: Facts) -> Iterator[Trouble]:
    """As for a disk, `shard status` only names them. In maintenance, a node may be as absent as one that is down."""
    if facts.shards and facts.shards.is_too_old:
        return
    snapshot, now = facts.snapshot, facts.now
    unreachable = find_unreachable_nodes(snapshot)
    unplanned = [node_id for node_id in unreachable if not snapshot.node(node_id).is_in_maintenance(now)]
    for words in name_unreachable_nodes(unplanned):
        steps = partial(advise_on_impaired_nodes, snapshot, unplanned, now)
        yield Trouble(TroubleKind.UNREACHABLE, Health.DEGRADED, words, steps)
    for words in name_unreachable_nodes(unreachable):
        steps = partial(advise_on_impaired_nodes, snapshot, [] if facts.filtered else unreachable, now)
        yield Trouble(TroubleKind.UNREACHABLE, Health.OK, words, steps, Screen.SHARD_STATUS)


def _disks(facts: Facts) -> Iterator[Trouble]:
    """`shard status` only names these. What they do to shards is in the health of those shards."""
    snapshot, now = facts.snapshot, facts.now
    problems, filling = snapshot.all_storage_problems(), find_filling_disks(snapshot)

    def relieve() -> list[Advice]:
        node_ids = {*problems, *filling}
        return advise_on_disks(snapshot, node_ids, find_reliefs_of(snapshot, node_ids, now), now)

    for words in name_storage_problems(problems):
        yield Trouble(TroubleKind.STORAGE, Health.DEGRADED, words, relieve)
        yield Trouble(TroubleKind.STORAGE, Health.OK, words, screens=Screen.SHARD_STATUS)
    for words in name_filling_disks(filling):
        show = show_nodes(sorted(filling), "says how to relieve the disk")
        yield Trouble(TroubleKind.DISK, Health.DEGRADED, words, relieve)
        yield Trouble(
            TroubleKind.DISK, Health.OK, words, _just() if facts.filtered else _just(*show), Screen.SHARD_STATUS
        )


def _flapping_nodes(facts: Facts) -> Iterator[Trouble]:
    if facts.health and (flapping := facts.health.nodes.unplanned(facts.health.nodes.flapping)):
        steps = partial(advise_on_flapping, facts.snapshot, flapping)
        yield Trouble(TroubleKind.FLAPPING, Health.DEGRADED, f"flapping: {name_nodes(flapping)}", steps)


def _busy_nodes(facts: Facts) -> Iterator[Trouble]:
    """Only a warning: no point is lost, and a script that restarts degraded nodes would add to the load."""
    if facts.shards and facts.shards.is_too_old:
        return
    busy, steps = list_busy_nodes(facts.snapshot), _just(RELIEVE_BUSY_NODES)
    for warning in warn_of_busy_nodes(busy):
        yield Trouble(TroubleKind.BUSY, Health.OK, warning, steps)
        yield Trouble(TroubleKind.BUSY, Health.OK, name_busy_nodes(busy), steps, Screen.SHARD_STATUS)


def _node_problems(facts: Facts) -> Iterator[Trouble]:
    """They count on the nodes whose clients keep failing. The cause of that then stands among the reasons, too."""
    if facts.shards and facts.shards.is_too_old:
        return
    found = find_reported_problems(facts.snapshot)
    failing = {node_id for reported in found if reported.problem.fails_clients for node_id in reported.reporters}
    for reported in select_shown(found):
        counts = reported.can_fail_clients and not failing.isdisjoint(reported.reporters) and not facts.filtered
        severity = Health.DEGRADED if counts else Health.OK
        screens = Screen.HEALTH | Screen.SHARD_STATUS
        yield Trouble(TroubleKind.NODE_PROBLEM, severity, reported.describe(), _just(*reported.list_steps()), screens)


def _jobs(facts: Facts) -> Iterable[Trouble]:
    return facts.health.job_troubles if facts.health else ()


def _clocks(facts: Facts) -> Iterator[Trouble]:
    """Only a warning: the nodes keep working, and scripts rely on the exit code of such a cluster."""
    for words in describe_clocks(facts.health.nodes.clock_offsets) if facts.health else ():
        yield Trouble(TroubleKind.CLOCK, Health.OK, words)


def _other_etcd(facts: Facts) -> Iterator[Trouble]:
    """Changes no exit code, like a clock. In the etcd that is being left, the warning about read-only says it."""
    split = find_etcd_split(facts.snapshot) if facts.health else None
    if split is not None and find_move_away(facts.snapshot) is None:
        yield Trouble(TroubleKind.OTHER_ETCD, Health.OK, split.warning)


def _releases(facts: Facts) -> Iterator[Trouble]:
    """An upgrade that is not finished is only a warning, because an operator may want to keep the way back."""
    if facts.health is None:
        return
    if old := find_too_old_agents(facts.snapshot):
        steps = _just(Advice("etcdmeta help changes", "says how to upgrade"))
        yield Trouble(TroubleKind.RELEASE, Health.DEGRADED, f"too old for this cluster: {name_agents(old)}", steps)
    elif can_upgrade(facts.snapshot):
        words = "all nodes run the new release, but the upgrade is not finished"
        steps = _just(Advice("etcdmeta cluster upgrade", "finishes it; then no node can go back"))
        yield Trouble(TroubleKind.RELEASE, Health.OK, words, steps)


def _idle_nodes(facts: Facts) -> Iterator[Trouble]:
    """Names the live nodes that get no writes.

    Only a warning: no point is at risk, and scripts rely on the exit code of such a cluster.
    """

    def truncate() -> list[Advice]:
        return advise_on_idle_nodes(find_idle_nodes(facts.snapshot, facts.now))

    for words in warn_of_idle_nodes(facts.snapshot, facts.now) if facts.health else ():
        yield Trouble(TroubleKind.PLACEMENT, Health.OK, words)
    if facts.shards and facts.shards.worst is Health.OK and not facts.filtered:
        yield Trouble(TroubleKind.PLACEMENT, Health.OK, "", truncate, Screen.SHARD_STATUS)


def _node_selectors(facts: Facts) -> Iterator[Trouble]:
    """Names the selectors whose nodes are too few or in one zone. Only a warning, because all copies exist."""
    for words in warn_of_node_selectors(facts.snapshot) if facts.health else ():
        yield Trouble(TroubleKind.PLACEMENT, Health.OK, words)


def _overdue_moves(facts: Facts) -> Iterator[Trouble]:
    """Names the old shards that have not moved. Only those that are stuck are a risk, of which `check` warns."""
    for overdue in find_overdue_moves(facts.snapshot, facts.now) if facts.health else ():
        yield Trouble(TroubleKind.RISK if overdue.is_stuck else TroubleKind.PLACEMENT, Health.OK, overdue.text)


def _underused_nodes(facts: Facts) -> Iterator[Trouble]:
    """Only if nothing else counts. Shards that are not ok need the copies first, and the lines of the screen."""

    def rebalance() -> Iterator[Advice]:
        underused = find_underused_nodes(facts.snapshot, facts.now)
        if len(underused) > 1:
            names = name_nodes(node.node_id for node in underused)
            yield Advice("etcdmeta plan rebalance", f"{names} own far less than their shares")
        elif underused:
            (node,) = underused
            owns = f"n{node.node_id} owns {pluralize(node.owners, 'shard')}"
            yield Advice("etcdmeta plan rebalance", f"{owns}; its share is {node.share:,.0f}")

    shards = facts.shards
    if shards and shards.worst is Health.OK and not (shards.filtered or shards.plan_troubles or facts.snapshot.is_held):
        yield Trouble(TroubleKind.PLACEMENT, Health.OK, "", rebalance, Screen.SHARD_STATUS)


# --- Shards and plans


def _shown_shards(facts: Facts) -> Iterator[Trouble]:
    """The table of `shard status` says what is wrong with them. Even shards that are ok can have a next step."""
    if (shards := facts.shards) is None:
        return

    def steps() -> Iterator[Advice]:
        yield from advise_on_hold(facts.snapshot)  # A repair waits for the release.
        of_plans = {_show_plan(plan).command for plan in shards.plan_troubles[:1]}
        for step in advise_on_shards(
            facts.snapshot, shards.statuses, facts.now, filtered=shards.filtered, max_nodes=shards.max_nodes
        ):
            is_this_screen = shards.is_watched and step == WATCH_COPIES
            if not is_this_screen and step.command not in of_plans:
                yield step

    yield Trouble(TroubleKind.SHARDS, shards.worst, "", steps, Screen.SHARD_STATUS)


def _unavailable_shards(facts: Facts) -> Iterator[Trouble]:
    """For `health` these are only degraded, because the metadata can still be read and changed."""

    def steps() -> Iterator[Advice]:
        yield from advise_on_hold(facts.snapshot)  # A repair waits for the release.
        yield Advice("etcdmeta shard status", "shows the unavailable shards")

    if facts.health and (number := facts.health.unavailable_shards):
        yield Trouble(TroubleKind.SHARDS, Health.DEGRADED, f"{pluralize(number, 'shard')} unavailable", steps)


def _hold(facts: Facts) -> Iterator[Trouble]:
    if facts.snapshot.is_held:
        held = Trouble(
            TroubleKind.HOLD, Health.DEGRADED, "held after a restore", partial(advise_on_hold, facts.snapshot)
        )
        yield replace(held, words=f"{held.words}: owners may lack points; plans, repair and retention wait")
        yield replace(held, screens=Screen.SHARD_STATUS)


_SEE_SHARDS = Advice("etcdmeta shard status", "shows why, and whether to wait or to act")


def _copies(facts: Facts) -> Iterator[Trouble]:
    counts = facts.health.shard_troubles if facts.health else {}
    for words in (*describe_causes(facts.snapshot, counts, facts.now), *describe_shard_troubles(counts)):
        yield Trouble(TroubleKind.COPIES, Health.DEGRADED, words, _just(_SEE_SHARDS))


def _plans(facts: Facts) -> Iterator[Trouble]:
    def steps_for_health() -> Iterator[Advice]:
        troubles = find_plan_troubles(facts.snapshot, facts.now)
        yield from (trouble.advice for trouble in troubles if isinstance(trouble, LackOfSpace))
        yield _SEE_SHARDS

    for words in facts.health.plan_troubles if facts.health else ():
        yield Trouble(TroubleKind.PLAN, Health.DEGRADED, words, steps_for_health)
    if facts.shards and facts.shards.plan_troubles:
        first = facts.shards.plan_troubles[0]
        if facts.shards.worst is Health.OK or isinstance(first, LackOfSpace):
            steps = _just(first.advice, _show_plan(first))
        else:  # The steps for the shards need the lines of the screen.
            steps = _just(_show_plan(first)._replace(remark=first.headline))
        yield Trouble(TroubleKind.PLAN, Health.DEGRADED, first.headline, steps, Screen.SHARD_STATUS)


def _show_plan(trouble: PlanTrouble) -> Advice:
    return Advice(f"etcdmeta plan show {trouble.plan_id}", "it cannot continue" if trouble.is_blocked else "")


# --- Warnings


def _warnings(facts: Facts) -> Iterator[Trouble]:
    if facts.health:
        yield from (Trouble(TroubleKind.RISK, Health.OK, words) for words in facts.health.warnings)
        yield from (Trouble(TroubleKind.UNCHECKED, Health.OK, words) for words in facts.health.unchecked)


_FINDERS = (
    _lost_metadata,
    _outdated_shards,
    _endpoints,
    _alarms,
    _cache,
    _all_nodes_down,
    _shown_shards,
    _down_nodes,
    _unreachable_nodes,
    _disks,
    _flapping_nodes,
    _busy_nodes,
    _clocks,
    _other_etcd,
    _releases,
    _unavailable_shards,
    _hold,
    _node_problems,
    _copies,
    _plans,
    _jobs,
    _node_selectors,
    _overdue_moves,
    _idle_nodes,
    _underused_nodes,
    _warnings,
)
"""Their order is that of the steps, and that of reasons with the same severity."""
