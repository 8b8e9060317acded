"""Finds the troubles that a snapshot shows. `etcdmeta.report.etcd_troubles` finds those of etcd and of the cache."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from etcdmeta.commands.max_size_notices import warn_of_max_sizes
from etcdmeta.commands.node_selector_notices import warn_of_node_selectors
from etcdmeta.commands.query import no_node_runs_queries
from etcdmeta.commands.shard_size_notices import warn_of_shard_sizes
from etcdmeta.model.certificates import FirstEnd
from etcdmeta.model.entities import MAX_NAMED_IDS, NodeProblem
from etcdmeta.model.expiry import (
    OVERDUE_AFTER,
    cap_reached_message,
    classify_expired,
    expired_groups,
    max_groups_per_pass,
)
from etcdmeta.model.names import list_some, name_nodes, pluralize
from etcdmeta.model.node_problems import list_problems
from etcdmeta.model.other_etcd import find_etcd_split, find_move_away
from etcdmeta.model.releases import can_upgrade, find_too_old_agents, name_agents
from etcdmeta.model.shard_statuses import ShardStatuses
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.placement.overdue_moves import find_overdue_moves
from etcdmeta.report.advice import SEE_SHARDS, Advice
from etcdmeta.report.busy_nodes import find_busy_troubles
from etcdmeta.report.clocks import describe_clocks
from etcdmeta.report.cluster_health import NodeCounts, count_nodes
from etcdmeta.report.disk_advice import advise_on_disks, find_reliefs_of
from etcdmeta.report.disks import name_disks
from etcdmeta.report.hold_notices import advise_on_hold, find_file_warnings
from etcdmeta.report.impairment_advice import advise_on_impaired_nodes
from etcdmeta.report.node_advice import advise_on_down_nodes, advise_on_flapping, rank_down_nodes
from etcdmeta.report.node_problems import find_reported_problems, select_shown
from etcdmeta.report.plan_troubles import PlanTrouble
from etcdmeta.report.restore_troubles import find_restore_troubles
from etcdmeta.report.shard_checks import count_verification_problems
from etcdmeta.report.shard_troubles import find_shard_troubles
from etcdmeta.report.storage_problems import find_storage_troubles
from etcdmeta.report.trouble_kinds import TroubleKind as Kind
from etcdmeta.report.verdicts import Trouble


class Facts(NamedTuple):
    """See `StatusView`. ``database_ids``: those to which the filter limits the view; None if it names none."""

    snapshot: Snapshot
    statuses: ShardStatuses
    now: int
    plan_troubles: Sequence[PlanTrouble]
    filtered: bool
    database_ids: frozenset[int] | None = None


def find_troubles(facts: Facts) -> Iterator[Trouble]:
    """With a filter, only those of the selected shards, and those that concern every shard."""
    snapshot, now = facts.snapshot, facts.now
    nodes = count_nodes(snapshot, now)
    yield from find_shard_troubles(snapshot, facts.statuses, now)
    yield from _find_down_nodes(facts, nodes)
    yield from _find_node_problems(facts)
    yield from find_restore_troubles(snapshot, now, facts.database_ids)
    if snapshot.is_held:
        yield Trouble.of(Kind.HELD, steps=partial(advise_on_hold, snapshot))
    if unreadable := len(snapshot.unreadable):  # Any shard may be missing.
        restore = Advice(remark="Inspect each such key with `etcdctl get`, and restore its value.")
        yield Trouble.of(Kind.UNREADABLE_RECORDS, pluralize(unreadable, "record"), steps=[SEE_SHARDS, restore])
    if not facts.filtered:
        yield from _find_node_troubles(snapshot, nodes, now)
        yield from _find_plan_troubles(facts.plan_troubles)
        yield from _find_cluster_troubles(snapshot)
        yield from find_policy_troubles(snapshot, now)
        yield from _find_never_run(snapshot)


def _find_down_nodes(facts: Facts, nodes: NodeCounts) -> Iterator[Trouble]:
    down, databases_down = nodes.unplanned(nodes.down), nodes.unplanned(nodes.databases_down)
    silent = [node_id for node_id in down if node_id not in databases_down]

    def start() -> list[Advice]:
        return advise_on_down_nodes(facts.snapshot, rank_down_nodes(facts.statuses, down), facts.now)

    if down and len(nodes.down) == nodes.total:
        yield Trouble.of(Kind.ALL_NODES_DOWN, name_nodes(nodes.down), steps=start, node_ids=down)
    elif silent and not facts.filtered:
        yield Trouble.of(Kind.NODE_DOWN, name_nodes(silent), steps=start, node_ids=down)
    if databases_down and not facts.filtered:
        yield Trouble.of(Kind.DATABASE_DOWN, name_nodes(databases_down), steps=start, node_ids=down)


def _find_node_problems(facts: Facts) -> Iterator[Trouble]:
    """With a filter, only the requests that fail in its databases, and what may cause that."""

    def fails_selected(problem: NodeProblem) -> bool:
        if facts.database_ids is None or len(problem.database_ids) >= MAX_NAMED_IDS:  # It may omit further ones.
            return problem.fails_clients
        return problem.fails_clients and not facts.database_ids.isdisjoint(problem.database_ids)

    for reported in select_shown(find_reported_problems(facts.snapshot)):
        of_reporters = (problem for each in reported.reporters for problem in list_problems(facts.snapshot, each))
        kind = Kind.REQUESTS_FAIL if reported.problem.fails_clients else Kind.NODE_PROBLEM
        effects = (each for each in of_reporters if kind is Kind.NODE_PROBLEM or each.kind == reported.problem.kind)
        if not facts.filtered or (reported.can_fail_clients and any(map(fails_selected, effects))):
            yield Trouble(kind, reported.describe(), reported.list_steps())


def _find_node_troubles(snapshot: Snapshot, nodes: NodeCounts, now: int) -> Iterator[Trouble]:
    def relieve() -> list[Advice]:
        node_ids = {*nodes.storage_problems, *nodes.filling_disks}
        return advise_on_disks(snapshot, node_ids, find_reliefs_of(snapshot, node_ids, now), now)

    if unreachable := nodes.unplanned(nodes.unreachable):
        steps = partial(advise_on_impaired_nodes, snapshot, unreachable, now)
        yield Trouble.of(Kind.UNREACHABLE, name_nodes(unreachable), steps=steps, node_ids=unreachable)
    yield from find_storage_troubles(nodes.storage_problems, relieve)
    if disks := nodes.filling_disks:
        yield Trouble.of(Kind.DISK_NEARLY_FULL, name_disks(disks), steps=relieve, node_ids=sorted(disks))
    if flapping := nodes.unplanned(nodes.flapping):
        yield Trouble.of(Kind.FLAPPING, name_nodes(flapping), steps=partial(advise_on_flapping, snapshot, flapping))
    yield from find_busy_troubles(nodes.busy_items)
    yield from (Trouble.of(Kind.CLOCK, words) for words in describe_clocks(nodes.clock_offsets))
    records = filter(None, map(snapshot.liveness, snapshot.tables.live_node_ids))
    yield from find_expiries({r.node_id: FirstEnd(r.certificate_end, r.certificate_setting) for r in records}, now)
    if nodes.unchecked_databases:
        yield Trouble.of(Kind.NO_DATABASE_CHECK, name_nodes(nodes.unchecked_databases))
    if nodes.insecure:
        yield Trouble.of(Kind.INSECURE, name_nodes(nodes.insecure))


def find_expiries(ends: Mapping[int, FirstEnd], now: int) -> Iterator[Trouble]:
    """``ends``: by node id; 0 stands for this client. Nodes with the same setting and state share a trouble."""
    due: dict[tuple[bool, str], list[int]] = {}
    for node_id in sorted((each for each in ends if ends[each].is_near(now)), key=ends.__getitem__):
        due.setdefault((ends[node_id].time < now, ends[node_id].setting), []).append(node_id)
    for (is_over, setting), node_ids in due.items():
        first, holder = format_time(ends[node_ids[0]].time), name_nodes(node_ids) if node_ids[0] else "this client"
        kind = Kind.CERTIFICATE_EXPIRED if is_over else Kind.CERTIFICATE_EXPIRES
        renew = Advice("etcdmeta help production", "says how to renew a certificate")
        yield Trouble.of(kind, f"{setting} of {holder}, {'first ' * (len(node_ids) > 1)}at {first}", steps=[renew])


def _find_plan_troubles(found: Sequence[PlanTrouble]) -> Iterator[Trouble]:
    """Only the first has steps, because they are long."""
    if found:
        show = Advice(f"etcdmeta plan show {found[0].plan_id}", "it cannot continue" if found[0].is_blocked else "")
        steps = [found[0].advice, show]
        yield from (Trouble.of(Kind.PLAN, words, steps=steps) for words in dict.fromkeys(t.headline for t in found))


def _find_cluster_troubles(snapshot: Snapshot) -> Iterator[Trouble]:
    if (move := find_move_away(snapshot)) is not None:
        yield Trouble.of(Kind.OTHER_ETCD, f"{move.problem}; this one must stay read-only; {move.how_to_follow}")
    elif (split := find_etcd_split(snapshot)) is not None:
        yield Trouble.of(Kind.OTHER_ETCD, split.warning)
    if move is None and snapshot.cluster is not None and snapshot.cluster.read_only:
        allow = "`etcdmeta cluster read-only off` allows changes again"
        yield Trouble.of(Kind.READ_ONLY, f"nothing can be changed, and copies cannot finish; {allow}")
    if old := find_too_old_agents(snapshot):
        upgrade = Advice("etcdmeta help changes", "says how to upgrade")
        yield Trouble.of(Kind.OLD_RELEASE, name_agents(old), steps=[upgrade])
    elif can_upgrade(snapshot):  # An operator may want to keep the way back.
        finish = Advice("etcdmeta cluster upgrade", "finishes it; then no node can go back")
        yield Trouble.of(Kind.UPGRADE, "all nodes run the new release, but the upgrade is not finished", steps=[finish])
    yield from (Trouble.of(Kind.FILES_KEPT, words) for words in find_file_warnings(snapshot))
    if differing := count_verification_problems(snapshot)["withheld-rows"]:
        verify = Advice("etcdmeta shard verify", "brings the copies together")
        yield Trouble.of(Kind.COPIES_DIFFER, pluralize(differing, "shard"), steps=[verify])


def _find_never_run(snapshot: Snapshot) -> Iterator[Trouble]:
    """An import or a restore can bring them, and they can be older than the nodes."""
    if not no_node_runs_queries(snapshot):
        return
    databases = snapshot.databases()
    if queries := [f"{each.name!r} in {db.name!r}" for db in databases for each in db.queries()]:
        steps = [
            Advice("etcdmeta help jobs", "says how to compute a roll-up instead"),
            Advice("etcdmeta cq list", "shows the queries to drop"),
        ]
        count = pluralize(len(queries), "continuous query", "continuous queries")
        yield Trouble.of(Kind.NEVER_RUN, "runs", count, list_some(queries), steps=steps)
    policies = (policy for database in databases for policy in database.policies())
    if names := [f"{each.name!r} in {rp.database.name!r}" for rp in policies for each in rp.subscriptions()]:
        steps = [Advice("etcdmeta sub list", "shows the subscriptions to drop")]
        count = pluralize(len(names), "subscription")
        yield Trouble.of(Kind.NEVER_RUN, "forwards points to", count, list_some(names), steps=steps)


def find_policy_troubles(snapshot: Snapshot, now: int) -> Iterator[Trouble]:
    """The rules of retention policies that are not kept."""
    is_stopped = snapshot.is_held or (snapshot.cluster is not None and snapshot.cluster.read_only)
    routine, unusual = ([], []) if is_stopped else classify_expired(snapshot, now)
    if unusual and len(unusual) > (most := max_groups_per_pass(snapshot)):
        yield Trouble.of(Kind.RETENTION, cap_reached_message(len(unusual), most))
    elif (routine or unusual) and (overdue := sum(1 for _ in expired_groups(snapshot, now - OVERDUE_AFTER))):
        words = f"retention has not deleted {pluralize(overdue, 'shard group')} that expired over 2 h ago"
        yield Trouble.of(Kind.RETENTION, words, steps=[Advice("etcdmeta agent status", "it must run every 30 min")])
    yield from (Trouble.of(Kind.RETENTION, words) for words in warn_of_max_sizes(snapshot, now))
    yield from (Trouble.of(Kind.SHARD_SIZE, words) for words in warn_of_shard_sizes(snapshot, now))
    yield from (Trouble.of(Kind.NODE_SELECTOR, words) for words in warn_of_node_selectors(snapshot))
    for moves in find_overdue_moves(snapshot, now):
        yield Trouble.of(Kind.MOVES_STUCK if moves.is_stuck else Kind.MOVES_WAIT, moves.text)
