"""The move by age of a policy: how it is set and turned off, what the commands say about it, and its plans."""

import re

import pytest

from etcdmeta.commands.node import LabelNode
from etcdmeta.commands.node_selector_notices import warn_of_node_selectors
from etcdmeta.commands.plan import MAX_ENDED_PLANS, AbortPlan, PausePlan, StartPlan
from etcdmeta.commands.retarget import RetargetMoves
from etcdmeta.commands.shard import BeginCopy
from etcdmeta.errors import ClusterHeld, DatabaseExists, InvalidInput, PlanConflict, PolicyExists
from etcdmeta.model.durations import DAY, WEEK, Duration
from etcdmeta.model.plans import Move, MovePlan, PlanKind
from etcdmeta.placement import PlanDraft
from etcdmeta.records import keys
from tests.commands.test_node_selector import alter, create_database, create_policy
from tests.placement.mixed_cluster import HDD, SSD, TieredCluster
from tests.report.snapshots import owner
from tests.services.applying.plans import owner_statuses

RULE = {"move_after": Duration(WEEK), "move_to": HDD}
OFF = {"move_after": Duration(0), "move_to": {}}
TURN_OFF = "to turn the rule off, run `etcdmeta rp alter metrics.autogen --move-after off`"


def make_cluster(disks="sshh", *, replicas=2, gate=True):
    """Returns a cluster whose policy prefers the fast nodes, and has no rule for old shards yet."""
    cluster = TieredCluster(disks, replicas=replicas, gate=gate)
    cluster.alter_policy(**OFF)
    return cluster


def get_rule(cluster):
    policy = cluster.snapshot.policy("metrics")
    return policy.move_after, policy.move_to


def say(cluster, **settings):
    """Alters the policy, and returns all notices as one text."""
    return "\n".join(alter(cluster, **settings).notices)


# --- The setting


def test_each_half_can_be_changed_alone_and_either_turns_the_rule_off():
    cluster = make_cluster()
    for settings, summary, rule in (
        (RULE, "disk=hdd", (WEEK, HDD)),
        (RULE, "already has these settings", (WEEK, HDD)),
        ({"move_after": Duration(DAY)}, "1d", (DAY, HDD)),
        ({"move_to": {"rack": "1"}}, "rack=1", (DAY, {"rack": "1"})),
        ({"node_selector": {}, "replicas": 1}, "off", (DAY, {"rack": "1"})),
        ({"move_after": Duration(0)}, "off", (0, {})),
        (RULE, "disk=hdd", (WEEK, HDD)),
        ({"move_to": {}}, "off", (0, {})),
        (OFF, "already has these settings", (0, {})),
    ):
        assert alter(cluster, **settings).summary.endswith(summary)
        assert get_rule(cluster) == rule


@pytest.mark.parametrize("run", [alter, create_policy, create_database])
def test_half_a_rule_is_refused_and_changes_nothing(run):
    cluster = make_cluster()
    before = dict(cluster.kvs)
    for half in ({"move_after": Duration(WEEK)}, {"move_to": HDD}, RULE | {"move_to": {}}, OFF | {"move_to": HDD}):
        with pytest.raises(InvalidInput, match="incomplete rule for old shards") as refusal:
            run(cluster, shards_per_group=3, **half)
        assert "--move-after 7d --move-to disk=hdd" in refusal.value.remedy
    with pytest.raises(InvalidInput, match="label"):
        run(cluster, **RULE | {"move_to": {"": "hdd"}})
    assert cluster.kvs == before


@pytest.mark.parametrize("contradiction", [RULE | {"move_to": {}}, OFF | {"move_to": SSD}])
def test_one_half_cannot_be_turned_off_while_the_other_is_set(contradiction):
    cluster = TieredCluster("sh")
    with pytest.raises(InvalidInput, match="incomplete rule"):
        alter(cluster, **contradiction)


@pytest.mark.parametrize(("create", "conflict"), [(create_policy, PolicyExists), (create_database, DatabaseExists)])
def test_creating_it_again_fails_only_with_another_rule(create, conflict):
    cluster = make_cluster()
    assert "moves after 1w to disk=hdd" in create(cluster, **RULE).summary
    assert not create(cluster, **RULE).changed
    assert not create(cluster).changed
    for other, existing in (
        (RULE | {"move_after": Duration(DAY)}, "1w"),
        (RULE | {"move_to": SSD}, "hdd"),
        (OFF, "1w"),
    ):
        with pytest.raises(conflict, match=existing):
            create(cluster, **other)


# --- What will move


@pytest.mark.parametrize(
    ("sizes", "used", "extent", "fit"),
    [
        ({10: 100, 20: 200}, [550, 550], "600 B", "they fit: 600 B are free up to 85 % of the disks of n3, n4"),
        ({10: 100, 20: 200}, [550, 551], "600 B", "they do not fit: 1 B are missing"),
        ({10: 100, 20: 200}, [0, 750], "600 B", "they do not fit: 200 B are missing"),
        ({10: 100, 20: 200}, [550, 950], "600 B", "they do not fit: 300 B are missing"),
        ({10: 100, 20: 200}, [0], "600 B", "unknown, because the free space on n4 is not reported"),
        ({10: 100}, [550, 550], "at least 200 B", "whether they fit is unknown: 600 B are free"),
        ({10: 100}, [800, 800], "at least 200 B", "they do not fit: 100 B are missing"),
        ({}, [550, 550], "size unknown", "whether they fit is unknown: 600 B are free"),
    ],
    ids=["fit", "one byte", "one small disk", "overfull", "no disk", "one size", "too much already", "no size"],
)
def test_a_new_rule_says_how_many_bytes_will_move_and_whether_they_fit(sizes, used, extent, fit):
    cluster = make_cluster()
    cluster.add_shards([1, 2], [1, 2], [3, 4])
    recent = cluster.add_shard(1, 2, day=-1)
    cluster.report_sizes(sizes | {30: 7, recent: 7})
    for node, used_bytes in enumerate(used, 3):
        cluster.report_disk(node, used_bytes, database=0)
    matches, notice = alter(cluster, **RULE).notices
    assert matches == "2 of 4 joined nodes match disk=hdd: n3, n4"
    assert notice.startswith(f"4 copies of metrics.autogen ({extent}) will move to disk=hdd, in 5m at the earliest; ")
    assert fit in notice


@pytest.mark.parametrize(
    ("owners", "sizes", "used"),
    [
        ([[1, 3], [1, 3]], {10: 100, 20: 100}, [200, 850]),
        ([[1, 3], [1, 4]], {10: 100, 20: 100}, [0, 850]),
    ],
    ids=["the node with room owns them", "the node with room owns one"],
)
def test_room_on_a_node_that_owns_the_shard_already_does_not_make_its_other_copy_fit(owners, sizes, used):
    cluster = make_cluster()
    cluster.add_shards(*owners)
    cluster.report_sizes(sizes)
    for node, used_bytes in enumerate(used, 3):
        cluster.report_disk(node, used_bytes, database=0)
    notices = say(cluster, **RULE)
    assert len(cluster.plan().moves) < 2
    assert "they do not fit" in notices


@pytest.mark.parametrize(
    ("disks", "day", "texts"),
    [
        ("sshh", -7, ["no copy of metrics.autogen has to move yet"]),
        ("ssh", -8, ["1 copy of metrics.autogen (size unknown) will move", "only 1 joined node matches disk=hdd"]),
        ("sss", -8, ["1 shard of metrics.autogen should move now, but no matching node", "change --move-to"]),
    ],
    ids=["nothing is old", "too few nodes", "no node"],
)
def test_a_new_rule_promises_only_the_moves_that_are_possible(disks, day, texts):
    cluster = make_cluster(disks)
    cluster.add_shard(1, 2, day=day)
    notices = say(cluster, **RULE)
    assert [text for text in texts if text not in notices] == []


def test_only_a_change_of_the_rule_repeats_what_will_move():
    cluster = make_cluster()
    cluster.add_shard(1, 2, day=-3)
    alter(cluster, **RULE)
    assert "2 copies of metrics.autogen (size unknown) will move" in say(cluster, move_after=Duration(DAY))
    assert say(cluster, shards_per_group=2) == ""


# --- Other notices


@pytest.mark.parametrize("run", [alter, create_policy, create_database])
def test_a_new_rule_warns_of_nodes_without_a_gate(run):
    cluster = make_cluster()
    assert "gate" not in " ".join(run(cluster.copy(), **RULE).notices)
    cluster.change_node(1, uses_gate=False)
    warning = "can be lost, backfill included: the database on n1 does not use the gate"
    assert warning in " ".join(run(cluster, **RULE).notices)


def test_a_new_rule_says_what_would_keep_it_from_working():
    cluster = make_cluster()
    assert not re.search("for now|wait|are the same", say(cluster.copy(), **RULE))
    assert "are the same, so the age" in say(cluster.copy(), **RULE, node_selector=HDD)
    assert "other nodes keep all copies" in say(cluster.copy(), **RULE | {"move_to": {"disk": "hhd"}})
    cluster.change_node(4, reports_liveness=True)
    assert "the moves from and to n4 wait" in say(cluster.copy(), **RULE)
    cluster.change_node(3, reports_liveness=True)
    assert "no shard moves for now: 2 of 4 nodes are down" in say(cluster, **RULE)


def test_a_rule_without_a_node_selector_says_that_new_groups_use_the_cheap_nodes_too():
    assert "new groups of metrics.autogen use all nodes" in say(make_cluster(), node_selector={}, **RULE)


def test_a_duration_that_leaves_no_time_for_the_move_is_named_once():
    cluster, warning = make_cluster(), "no shard of metrics.autogen will move after 1w, because its groups expire"
    assert warning in say(cluster, duration=Duration(8 * DAY), **RULE)
    assert warning not in say(cluster, shards_per_group=2)
    assert warning not in say(cluster, duration=Duration(9 * DAY))
    assert warning in say(cluster, duration=Duration(WEEK))


def test_a_longer_duration_that_lets_the_moves_begin_says_what_will_move():
    cluster = make_cluster()
    cluster.add_shard(1, 2, day=-8)
    alter(cluster, duration=Duration(8 * DAY), **RULE)
    assert cluster.list_due_shards() == []
    notices = say(cluster, duration=Duration(30 * DAY))
    assert cluster.list_due_shards() != []
    assert "2 copies of metrics.autogen (size unknown) will move" in notices


@pytest.mark.parametrize("settings", [OFF, {"move_after": Duration(30 * DAY)}], ids=["off", "later"])
def test_shards_that_are_no_longer_old_are_said_to_stay_until_a_rebalance(settings):
    cluster = TieredCluster("sh", gate=True)
    cluster.add_shard(2, day=-10)
    notices = say(cluster, **settings)
    assert "1 of 1 copy of" in notices
    assert "until you run `etcdmeta plan rebalance`" in notices
    assert cluster.list_due_shards() == []


def test_a_new_label_says_which_copies_move_by_themselves():
    cluster = TieredCluster("sshh")
    cluster.add_shards([3], [3], [1])
    cluster.add_shard(3, day=-1)
    gained, lost = cluster.run(LabelNode(node_id=3, labels=SSD)).notices
    assert gained.startswith("n3 now matches the recent part of metrics.autogen")
    assert lost.endswith(
        "old part of metrics.autogen, so 2 of its copies are misplaced; "
        "the service tiering moves them if a matching node is free"
    )


def test_too_few_cheap_nodes_are_a_lasting_warning():
    (warning,) = warn_of_node_selectors(TieredCluster("ssh", replicas=2).snapshot)
    assert warning.startswith("the old part of metrics.autogen wants 2 copies, but only 1 joined node matches disk=hdd")


@pytest.mark.parametrize(("target", "is_misplaced"), [(2, True), (4, False)])
def test_a_copy_of_an_old_shard_to_a_fast_node_is_obeyed_with_a_notice(target, is_misplaced):
    cluster = TieredCluster("sshh", gate=True)
    cluster.add_shards([3])
    notices = " ".join(cluster.run(BeginCopy(shard_id=10, source=3, target=target)).notices)
    assert ("the service tiering moves such copies" in notices) == is_misplaced
    assert cluster.snapshot.shard(10).owner(target)


# --- Plans


def start_move(*owners, kind=PlanKind.TIERING):
    """Returns a cluster in which plan 1 moves the old shard 10 from node 1 to node 3. The shard has these owners."""
    cluster = TieredCluster("sshh", replicas=2, gate=True)
    cluster.add_shards([1, 2])
    cluster.start(PlanDraft(kind, (Move(10, 1, 3),)))
    cluster.add_shards(owners)
    return cluster


GIVE_UP = RetargetMoves(plan_id=1, targets=((0, 0),))


@pytest.mark.parametrize(
    ("kind", "settings", "notices"),
    [(PlanKind.TIERING, {}, 1), (PlanKind.TIERING, OFF, 0), (PlanKind.REBALANCE, {}, 0)],
)
def test_an_abort_says_how_to_turn_the_rule_off_if_the_service_would_begin_again(kind, settings, notices):
    cluster = start_move(1, 2, kind=kind)
    cluster.alter_policy(**settings)
    assert [notice.endswith(TURN_OFF) for notice in cluster.run(AbortPlan(plan_id=1)).notices] == [True] * notices


def test_only_a_plan_of_the_service_can_give_up_a_move_whose_target_works():
    cluster = start_move(1, 2, kind=PlanKind.REBALANCE)
    assert not cluster.run(GIVE_UP).changed
    cluster.run(PausePlan(plan_id=1))
    with pytest.raises(PlanConflict):
        cluster.run(GIVE_UP)


def test_a_move_that_is_done_is_not_given_up():
    assert not start_move(2, 3).run(GIVE_UP).changed


def test_no_move_is_given_up_while_the_cluster_is_held():
    cluster = start_move(1, 2)
    cluster.put(keys.CLUSTER, cluster.snapshot.cluster.model_copy(update={"held": True}))
    with pytest.raises(ClusterHeld):
        cluster.run(GIVE_UP)


@pytest.mark.parametrize("status", ["copying", "failed"])
def test_an_incomplete_copy_is_kept_if_it_may_be_the_last(status):
    cluster = start_move(1, 2, owner(3, status, source=1, attempt=1))
    cluster.stop(1)
    with_source = cluster.copy()
    with_source.run(GIVE_UP)
    assert owner_statuses(with_source.snapshot, 10) == {1: "active", 2: "active"}
    cluster.stop(2)
    assert not cluster.run(GIVE_UP).changed


def test_giving_up_does_not_remove_a_copy_that_has_finished_meanwhile():
    cluster = start_move(1, 2, owner(3, "copying", source=1, attempt=1))
    giving_up = cluster.prepare(GIVE_UP)
    cluster.add_shards([1, 2, 3])
    assert not cluster.commit(giving_up)


@pytest.mark.parametrize(("undoes", "deleted"), [(0, {3, 4}), (3, {4})], ids=["any plan", "an undo"])
def test_ended_plans_of_the_service_are_deleted_first_but_not_one_that_is_being_undone(undoes, deleted):
    cluster = TieredCluster("sh")
    cluster.add_shards([2])
    plan_ids = range(1, MAX_ENDED_PLANS + 3)
    for plan_id in plan_ids:
        kind = PlanKind.DECOMMISSION if plan_id <= 2 else PlanKind.TIERING
        cluster.put(keys.plan(plan_id), MovePlan(id=plan_id, kind=kind, state="done"))
    cluster.highest_ids["plan"] = plan_ids[-1]
    plan_id = cluster.store(
        PlanDraft(PlanKind.UNDO if undoes else PlanKind.REBALANCE, (Move(10, 2, 1),), undoes=undoes)
    )
    assert {*plan_ids} - {plan.id for plan in cluster.snapshot.plans()} == deleted
    assert cluster.run(StartPlan(plan_id=plan_id)).changed
