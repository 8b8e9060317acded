"""When reports make a node unreachable, and what the screens, `ok-to-stop`, readers and planners make of that."""

from collections import Counter
from itertools import permutations, product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from etcdmeta.commands.group import choose_new_owners
from etcdmeta.model.catch_up import NoCatchUp, find_backlog, why_no_catch_up
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.entities import Liveness, NodeProblem, ProbeReport
from etcdmeta.model.moves import allowed_sources, assess_move
from etcdmeta.model.node_problems import select_reported
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.model.probes import choose_named, choose_sample, find_probed_nodes, find_probers, is_widespread
from etcdmeta.model.retargeting import find_lost_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.placement import choose_new_targets, plan_decommission, plan_repair, plan_replication
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.records import keys
from etcdmeta.replication.reads import ShardFinder
from etcdmeta.report.idle_nodes import find_idle_nodes
from etcdmeta.report.impairment_advice import advise_on_unreachable_node
from etcdmeta.report.node_problems import find_unreachable_nodes
from etcdmeta.report.nodes import format_node_state, make_node_listing
from etcdmeta.report.plan_review import review_plan
from etcdmeta.report.shard_json import make_status_listing
from etcdmeta.report.stop_check import check_stop, describe_absence
from tests.model.snapshots import SnapshotBuilder, apply_events
from tests.model.test_snapshot_cost import CountingDecoder
from tests.report.snapshots import NOW, WEEK, ClusterBuilder, owner
from tests.report.test_damage import change_node, explain, gated, view_of
from tests.report.test_shard_advice import BY_HAND, behind, plan, planned, suggest


def make_record(node_id, *missed, reached=(), uses_port=True, awaits_peer=False, **fields):
    report = NodeProblem(kind="unreachable", detail="why", since=NOW - 5 * MINUTE, node_ids=missed, **fields)
    probes = ProbeReport(reached_node_ids=reached, awaits_peer=awaits_peer) if uses_port else None
    return Liveness(node_id=node_id, instance=1, since=1, problems=(report,) if missed else (), probes=probes)


def report(cluster, node_id, *missed, **options):
    cluster.put(keys.liveness(node_id), make_record(node_id, *missed, **options))
    return cluster


def block(cluster, node_id):
    """Of the four nodes of `gated`, all others report this one."""
    for other in range(1, 5):
        report(cluster, other, *[node_id] * (other != node_id))
    return cluster


def make_cluster(nodes):
    cluster = ClusterBuilder()
    for node_id in range(1, nodes + 1):
        cluster.node(node_id)
        report(cluster, node_id)
    return cluster


def find_faults(cluster, cannot_reach):
    """Lets each node report as `Reachability` does, with traffic between all nodes. Returns the snapshot after that."""
    snapshot = cluster.snapshot()
    builder, node_ids = SnapshotBuilder(), snapshot.tables.live_node_ids
    builder.revision = snapshot.revision
    for node_id in node_ids * 2:
        missed = {other for other in node_ids if other != node_id and cannot_reach(node_id, other)}
        misses_many = is_widespread(snapshot, missed, choose_sample(snapshot, node_id))
        named = choose_named(snapshot, node_id, missed, is_widespread=misses_many)
        reached = [other for other in find_probed_nodes(snapshot, node_id) - missed if snapshot.unreached_by(other)]
        record = make_record(node_id, *named, reached=tuple(reached), is_widespread=misses_many)
        record = record.model_copy(update={"problems": select_reported(snapshot, node_id, record.problems)})
        snapshot, _ = apply_events(snapshot, builder.put(keys.liveness(node_id), record))
    return snapshot


def blocked(*node_ids):
    return lambda _, other: other in node_ids


def mute(*node_ids):
    return lambda one, _: one in node_ids


def apart(side):
    return lambda one, other: (one in side) != (other in side)


# --- The verdict

FAULTS = {
    "a blocked port": (3, blocked(2), [2]),
    "a node that is cut off": (3, apart({2}), [2]),
    "a broken reporter": (3, mute(2), []),
    "one broken link": (3, lambda *ends: set(ends) == {1, 2}, []),
    "a cluster of two": (2, blocked(2), []),
    "two blocked ports of three": (3, blocked(2, 3), [2, 3]),
    "two against two": (4, apart({1, 2}), []),
    "two against three": (5, apart({1, 2}), [1, 2]),
    "two broken reporters": (5, mute(1, 2), []),
    "12 against 12": (24, apart(range(1, 13)), []),
    "12 against 12, by turns": (24, apart(range(1, 25, 2)), []),
    "8 against 16": (24, apart(range(1, 9)), range(1, 9)),
    "50 against 50": (100, apart(range(1, 51)), []),
    "a rack of 20 among 100": (100, apart(range(41, 61)), range(41, 61)),
    "a blocked port behind five broken reporters": (100, lambda one, other: one <= 5 or other == 6, [6]),
}


@pytest.mark.parametrize(("nodes", "fault", "unreachable"), FAULTS.values(), ids=FAULTS)
def test_who_is_unreachable(nodes, fault, unreachable):
    assert find_unreachable_nodes(find_faults(make_cluster(nodes), fault)) == list(unreachable)


def test_the_verdict_ends_with_a_report_or_its_reporter():
    builder = SnapshotBuilder()
    snapshot = find_faults(make_cluster(3), blocked(2))
    for event in (builder.put(keys.liveness(1), make_record(1)), builder.delete(keys.liveness(1))):
        after, _ = apply_events(snapshot, event)
        assert (after.unreached_by(2), after.capabilities(2).impairments) == ((3,), ())


@pytest.mark.parametrize("nodes", [2, 3, 4, 5, 6, 24, 100])
def test_each_node_has_a_few_probers_among_those_that_use_the_port(nodes):
    snapshot = report(make_cluster(nodes + 1), 2, uses_port=False).snapshot()
    assert not find_probed_nodes(snapshot, 2) | find_probers(snapshot, 2)
    for node_id in snapshot.tables.probing_node_ids:
        probers = find_probers(snapshot, node_id)
        assert len(probers - {2}) == min(4, nodes - 1)
        assert all(node_id in find_probed_nodes(snapshot, prober) for prober in probers)


def test_nodes_that_report_at_the_same_moment_name_a_whole_rack():
    snapshot, rack = make_cluster(100).snapshot(), range(43, 51)
    named = Counter(each for one in range(1, 21) for each in choose_named(snapshot, one, rack, is_widespread=False))
    assert min(named[node_id] for node_id in rack) >= 2


def test_a_fault_costs_the_same_among_many_nodes():
    def measure(nodes):
        snapshot = find_faults(make_cluster(nodes), blocked(7))
        decoder = CountingDecoder()
        snapshot = Snapshot(snapshot.tables, snapshot.revision, decoder)
        after, _ = apply_events(snapshot, SnapshotBuilder().put(keys.liveness(9), make_record(9)))
        assert after.capabilities(7).is_unreachable
        assert select_reported(after, 9, make_record(9, 7).problems) == ()
        return len(after.unreached_by(7)), decoder.decoded.total(), len(choose_sample(after, 9)) <= 64

    assert measure(100) == measure(300) == (5, 8, True)


# --- Screens


@pytest.mark.parametrize(
    ("owners", "ready", "health", "reason"),
    [
        ([owner(1), owner(2)], 1, "degraded", "n2: unreachable"),
        ([owner(1), behind(2)], 1, "degraded", "n2: unreachable, must catch up"),
        ([owner(2)], 0, "unavailable", "n2: unreachable · the policy wants 2 owners"),
        ([owner(1), owner(2), owner(3)], 2, "ok", "n2: unreachable"),
    ],
)
def test_its_copies_are_not_ready(owners, ready, health, reason):
    view = view_of(block(gated(*owners), 2))
    (status,) = view.statuses
    assert (status.ready, status.health, status.reason) == (ready, health, reason)
    listing = make_status_listing(view)
    assert [each.impairment for each in listing.items[0].owners if each.node_id == 2] == ["unreachable"]
    assert "unreachable" in [problem["kind"] for problem in listing.summary["wrong"]]


def test_its_owners_have_a_mark_of_their_own():
    (status,) = view_of(block(gated(owner(1), owner(2)), 2)).statuses
    assert [each.condition for each in status.owners] == ["active", "unreachable"]


def test_a_single_report_changes_the_health_of_no_shard():
    view = view_of(report(gated(owner(1), owner(2)), 1, 2))
    assert (view.summary.verdict, view.statuses[0].health, view.statuses[0].ready) == ("degraded", "ok", 2)


def test_the_advice_begins_with_the_network_and_gives_no_data_up():
    assert suggest(block(gated(owner(1), behind(2)), 2)) == (BY_HAND, "node show 2", "shard repair 1")
    assert suggest(block(gated(behind(1), owner(2)), 2)) == (BY_HAND, "node show 2")
    assert "other nodes cannot reach its node" in explain(block(gated(owner(1), behind(2)), 2)).owners[1].waits_for[0]


def test_its_row_shows_the_cause():
    snapshot = block(gated(owner(1)), 2).snapshot()
    reporter, item = make_node_listing(snapshot, map(snapshot.node, (1, 2))).items
    assert format_node_state(reporter) == "live"
    assert (format_node_state(item), item.unreached_by) == ("live (unreachable)", (1, 3, 4))


# --- ok-to-stop


def make_pairs(nodes):
    """Each two nodes share a shard."""
    cluster = make_cluster(nodes)
    cluster.policy("db", "p", replicas=2)
    pairs = [pair for pair in permutations(range(1, nodes + 1), 2) if pair[0] < pair[1]]
    cluster.group(1, ("db", "p"), NOW, {number: list(map(owner, pair)) for number, pair in enumerate(pairs, 1)})
    return cluster


def find_stoppable(snapshot):
    return [node.id for node in snapshot.nodes() if check_stop(snapshot, [node.id], NOW)]


@pytest.mark.parametrize("fault", [blocked(2), mute(2), apart({2})], ids=["blocked", "mute", "cut off"])
@pytest.mark.parametrize("nodes", [3, 8])
def test_only_the_broken_node_may_be_stopped(nodes, fault):
    assert find_stoppable(find_faults(make_pairs(nodes), fault)) == [2]


def test_one_report_is_enough_for_a_no_also_to_its_reporter():
    snapshot = report(make_pairs(3), 3, 2).snapshot()
    assert find_stoppable(snapshot) == [2]
    assert check_stop(snapshot, [1], NOW).reasons == ["1 shard: n3 cannot reach n2; see `etcdmeta node show 2`"]


def test_the_only_copy_gives_a_no_with_a_way_out():
    (reason,) = check_stop(block(gated(owner(2)), 2).snapshot(), [2], NOW).reasons
    assert "restart it anyway" in reason


def test_in_an_even_partition_the_nodes_that_no_report_names_do_not_count_either():
    cluster = make_cluster(24)
    cluster.policy("db", "p", replicas=2)
    cluster.group(1, ("db", "p"), NOW, {1: [owner(12), owner(24)]})
    snapshot = find_faults(cluster, apart(range(1, 13)))
    assert not snapshot.unreached_by(12)
    (reason,) = check_stop(snapshot, [24], NOW).reasons
    assert "cannot reach many nodes" in reason


@example({link for link in permutations(range(1, 5), 2) if set(link) != {1, 3}}, (1, 3))
@given(st.sets(st.sampled_from(list(permutations(range(1, 5), 2)))), st.sampled_from(list(product((1, 2), (3, 4)))))
def test_a_yes_makes_no_shard_unavailable(broken_links, owners):
    cluster = make_cluster(4)
    cluster.policy("db", "p", replicas=2)
    cluster.group(1, ("db", "p"), NOW, {1: list(map(owner, owners))})
    snapshot = find_faults(cluster, lambda *link: link in broken_links)
    for stopped, partner in permutations(owners):
        after, _ = apply_events(snapshot, SnapshotBuilder().delete(keys.liveness(stopped)))
        assert after.capabilities(partner).serves_reads or not check_stop(snapshot, [stopped], NOW)


# --- Decisions


def test_it_does_not_catch_up_and_is_not_back():
    snapshot = block(gated(owner(1), behind(2)), 2).snapshot()
    shard = snapshot.shard(1)
    assert why_no_catch_up(snapshot, shard, shard.owner(2)) is NoCatchUp.UNREACHABLE
    assert describe_absence(snapshot, 2, NOW) == "n2: unreachable"
    assert find_backlog(snapshot, 2).awaited == {1}


def test_a_read_asks_it_last_unless_it_reads_itself():
    snapshot = block(gated(owner(1), owner(2), down=1), 2).snapshot()
    for local, order in {3: [1, 2], 2: [2, 1]}.items():
        (read,) = ShardFinder(local).find(snapshot, "db", "p", NOW, NOW + WEEK)
        assert [each.node_id for each in read.owners] == order


def test_it_is_the_last_choice_for_a_new_group_and_as_a_target():
    cluster = block(gated(owner(1), owner(2)), 3)
    assert sorted(choose_new_owners(cluster.snapshot(), 1, 0, {}, NOW)) == [(1,), (2,), (4,)]
    assert sorted(*choose_new_owners(cluster.snapshot(), 4, 0, {}, NOW)) == [1, 2, 3, 4]
    assert plan_decommission(cluster.snapshot(), [1]).moves == (Move(1, 1, 4),)
    assert plan_decommission(change_node(cluster, 4, state="draining").snapshot(), [1]).moves == (Move(1, 1, 3),)


@pytest.mark.parametrize(
    ("probing", "waiting", "replicas", "chosen"),
    [
        ((1, 2, 3, 4), {3}, 1, {1, 2, 4}),
        ((1, 2, 3, 4), {3}, 4, {1, 2, 3, 4}),
        ((2, 3), {3}, 1, {1, 2, 4}),
        ((3,), {3}, 1, {1, 2, 3, 4}),  # no peer can confirm it
        ((1, 2, 3, 4), {2, 3, 4}, 1, {1, 2, 3, 4}),  # all are just starting
    ],
)
def test_a_node_that_awaits_a_peer_is_chosen_last(probing, waiting, replicas, chosen):
    cluster = gated(owner(1), owner(2))
    for node_id in range(1, 5):
        report(cluster, node_id, uses_port=node_id in probing, awaits_peer=node_id in waiting)
    assert set().union(*choose_new_owners(cluster.snapshot(), replicas, 0, {}, NOW)) == chosen
    if chosen == {1, 2, 4}:
        assert plan_decommission(cluster.snapshot(), [1]).moves == (Move(1, 1, 4),)


def test_it_is_not_avoided_while_all_nodes_return():
    cluster = make_cluster(3)
    for node_id in (1, 2, 3):
        record = make_record(node_id, awaits_peer=node_id == 3)
        cluster.put(keys.liveness(node_id), record.model_copy(update={"since": NOW, "interruptions": (NOW,)}))
    assert len(choose_new_owners(cluster.snapshot(), 1, 0, {}, NOW)) == 3
    assert len(choose_new_owners(cluster.snapshot(), 1, 0, {}, NOW + MINUTE)) == 2


def test_it_is_the_last_choice_as_a_source():
    def find_sources(*owners):
        return [each.node_id for each in allowed_sources(block(gated(*owners), 2).snapshot(), Move(1, 2, 3))]

    assert find_sources(owner(1), owner(2)) == [1]
    assert find_sources(owner(2)) == [2]


def test_its_copy_is_lost_for_a_repair_and_never_the_one_that_stays():
    assert plan_repair(block(gated(owner(1), owner(2)), 2).snapshot()).moves == (Move(1, 2, 3),)
    ((_, why),) = plan_repair(block(gated(owner(2)), 2).snapshot()).left_out
    assert why == "only an unreachable node has a complete copy"
    assert plan_replication(block(gated(owner(1), owner(2), owner(3)), 2).snapshot()).moves == (Move(1, 2, 0),)


def test_plans_name_the_cause_and_warn_of_a_copy_that_must_come_from_it():
    cluster = block(gated(owner(1), owner(2)), 2)
    cluster.group(2, ("db", "p"), NOW + WEEK, {2: [owner(2)]})
    snapshot = cluster.snapshot()
    question, warnings = review_plan(snapshot, plan_repair(snapshot))
    assert (question.endswith("cause: n2: unreachable (1)"), warnings) == (True, [])
    _, (warning,) = review_plan(snapshot, plan_decommission(snapshot, [2]))
    assert warning.startswith("1 shard can only be copied from n2")
    *_, drain = advise_on_unreachable_node(snapshot, snapshot.node(2), NOW)
    assert drain.remark.endswith("cannot move 1 shard")


def test_no_new_group_is_advised_for_its_sake():
    cluster = block(gated(owner(1)), 4)
    for node_id in range(1, 5):
        change_node(cluster, node_id, has_rows=True)
    cluster.policy("db", "single", replicas=1)
    cluster.group(2, ("db", "single"), NOW, {2: [owner(1)]})
    assert [idle.node_ids for idle in find_idle_nodes(cluster.snapshot(), NOW, least_size=0)] == [(2, 3)]


@pytest.mark.parametrize("has_copied", [False, True])
def test_a_move_waits_for_it_and_then_takes_another_target(has_copied):
    move = Move(1, 1, 3)
    cluster = block(planned(move, PlanState.RUNNING, owner(1), owner(2), *[owner(3)] * has_copied), 3)
    snapshot, later = cluster.snapshot(), NOW + 10 * MINUTE
    assert assess_move(snapshot, plan(PlanState.RUNNING), move).blocked_reason.endswith("is unreachable")
    assert not find_lost_nodes(snapshot, NOW)
    assert choose_new_targets(snapshot, 3, find_lost_nodes(snapshot, later)).popitem()[1] == 4
    snapshot = change_node(cluster, 4, state="draining").snapshot()
    (obstacle,) = find_obstacles(snapshot, snapshot.plan(3), later)
    assert str(obstacle).startswith("node 3 is unreachable, and no other node is free for shard 1: check its firewall")
