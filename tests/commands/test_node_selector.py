"""The node selector of a policy: how it is written, set and turned off, and what the commands say about it."""

import copy
import pickle

import pytest

from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group_maintenance import PrecreateShardGroups
from etcdmeta.commands.node import DrainNode, LabelNode, UpdateNode
from etcdmeta.commands.node_selector_notices import warn_of_node_selectors
from etcdmeta.commands.plan import StartPlan
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy
from etcdmeta.commands.shard import AssignOwner, BeginCopy, FailOwner, RemoveOwner, SetOwnerStatus
from etcdmeta.errors import DatabaseExists, InvalidInput, PolicyExists
from etcdmeta.model.durations import HOUR, WEEK, Duration
from etcdmeta.model.labels import MAX_LABELS, to_node_selector
from etcdmeta.model.plans import Move
from etcdmeta.model.states import OwnerStatus
from tests.commands.conftest import MONDAY, SimulatedCluster
from tests.commands.test_shard_size import report
from tests.store.every_command import create_plan

SSD, HDD = {"disk": "ssd"}, {"disk": "hdd"}
FIRST = "this is the first node selector in the cluster"
REBALANCE = "no shard moves until you run `etcdmeta plan rebalance`"


def make_cluster(*labels, replicas=2):
    """Has a node for each set of labels. By default, nodes 1 and 2 have an SSD, and nodes 3 and 4 have none."""
    cluster = SimulatedCluster()
    labels = labels or (SSD, SSD, HDD, HDD)
    for node_id, of_node in zip(cluster.add_nodes(len(labels)), labels, strict=True):
        cluster.run(UpdateNode(node_id=node_id, labels=of_node))
    cluster.run(CreateDatabase(name="metrics", replicas=replicas))
    return cluster


def alter(cluster, **settings):
    return cluster.run(AlterPolicy(database="metrics", name="autogen", **settings))


def create_policy(cluster, name="p", **settings):
    return cluster.run(CreatePolicy(database="metrics", name=name, duration=Duration(0), replicas=1, **settings))


def create_database(cluster, **settings):
    return cluster.run(CreateDatabase(name="d", replicas=1, **settings))


def list_owners(group):
    return sorted(owner.node_id for shard in group.shards for owner in shard.owners)


# --- How it is written


@pytest.mark.parametrize(
    ("written", "selector"),
    [
        (None, None),
        ({}, {}),
        ("off", {}),
        ("OFF", {}),
        ("disk=ssd", SSD),
        (" disk = ssd , rack=1,", {"disk": "ssd", "rack": "1"}),
        ("disk=off", {"disk": "off"}),
        ("disk=", {"disk": ""}),
        ("disks=a,b", {"disks": "a,b"}),
        (r"note=a\,b=c", {"note": "a,b=c"}),
        ({"disk!": "=ssd"}, {"disk!": "=ssd"}),
    ],
)
def test_a_selector_is_written_like_labels(written, selector):
    assert to_node_selector(written) == selector


@pytest.mark.parametrize(
    "written",
    ["", "ssd", "=ssd", "disk-", "disk!=hdd", "disk==ssd", "disk=ssd,disk=nvme", "off,a=b", {"rack": 1}, ["a=b"], 0],
    ids=repr,
)
def test_other_operators_and_types_are_refused(written):
    with pytest.raises(InvalidInput, match="invalid node selector"):
        to_node_selector(written)


# --- The setting


def test_a_selector_replaces_the_old_one_and_stays_until_it_is_turned_off():
    cluster = make_cluster()
    for settings, summary, selector in (
        ({"node_selector": {"rack": "1", "disk": "ssd"}}, "disk=ssd,rack=1", {"disk": "ssd", "rack": "1"}),
        ({"node_selector": {"disk": "ssd", "rack": "1"}}, "already has these settings", {"disk": "ssd", "rack": "1"}),
        ({"node_selector": HDD}, "disk=hdd", HDD),
        ({"replicas": 1}, "1", HDD),
        ({"node_selector": {}}, "off", {}),
        ({"node_selector": {}}, "already has these settings", {}),
    ):
        assert alter(cluster, **settings).summary.endswith(summary)
        assert cluster.snapshot.policy("metrics").node_selector == selector


@pytest.mark.parametrize(("create", "conflict"), [(create_policy, PolicyExists), (create_database, DatabaseExists)])
def test_creating_it_again_fails_only_with_another_selector(create, conflict):
    cluster = make_cluster()
    created = create(cluster, node_selector=SSD)
    assert "node selector disk=ssd" in created.summary
    matches, first = created.notices
    assert (matches, first.startswith(FIRST)) == ("2 of 4 joined nodes match disk=ssd: n1, n2", True)
    assert not create(cluster, node_selector=SSD).changed
    assert not create(cluster).changed
    for other in (HDD, {}, SSD | {"rack": "1"}):
        with pytest.raises(conflict, match="node selector disk=ssd"):
            create(cluster, node_selector=other)


@pytest.mark.parametrize("run", [alter, create_policy, create_database])
def test_labels_that_no_node_can_have_are_refused(run):
    cluster = make_cluster()
    too_many = {f"label{number}": "" for number in range(MAX_LABELS + 1)}
    for selector in ({"": "a"}, {"a=b": "c"}, {"a": "b\n"}, {"a": "é" * 128}, too_many):
        with pytest.raises(InvalidInput, match="label"):
            run(cluster, node_selector=selector)


@pytest.mark.parametrize("selector", [{}, {"rack": "1", "disk": "ssd"}], ids=["off", "set"])
def test_the_record_of_a_policy_can_be_hashed_pickled_and_copied_but_not_changed(selector):
    cluster = make_cluster()
    alter(cluster, node_selector=selector)
    record = cluster.snapshot.policy("metrics").record
    assert len({record, copy.deepcopy(record), pickle.loads(pickle.dumps(record))}) == 1
    with pytest.raises(TypeError):
        record.node_selector["disk"] = "hdd"


def test_precreation_uses_the_matching_nodes():
    cluster = make_cluster()
    alter(cluster, node_selector=HDD)
    cluster.add_group(MONDAY)
    cluster.now = MONDAY + WEEK - HOUR
    cluster.run(PrecreateShardGroups(until=cluster.now + 2 * HOUR))
    assert list(map(list_owners, cluster.snapshot.groups())) == [[3, 4]] * 2


# --- What setting it says


@pytest.mark.parametrize(
    ("selector", "notice"),
    [
        (SSD, "2 of 3 joined nodes match disk=ssd: n1, n2"),
        (SSD | {"rack": "1"}, "1 of 3 joined nodes matches disk=ssd,rack=1: n2"),
        ({"disk": "SSD"}, "0 of 3 joined nodes match disk=SSD; the nodes have disk=ssd"),
        ({"rack": ""}, "0 of 3 joined nodes match rack=; the nodes have rack=1"),
    ],
)
def test_it_counts_the_joined_nodes_that_have_all_labels(selector, notice):
    cluster = make_cluster(SSD, SSD | {"rack": "1"}, {"rack": "1"}, SSD)
    cluster.run(DrainNode(node_id=4))
    assert alter(cluster, node_selector=selector).notices[:2] == (notice, "no copy of metrics.autogen is misplaced")


@pytest.mark.parametrize(
    ("selector", "sizes", "notice"),
    [
        (SSD, {1: 7, 3: 100, 4: 200}, f"2 of 4 copies of metrics.autogen are misplaced (300 B); {REBALANCE}"),
        (SSD, {1: 7, 3: 100}, f"2 of 4 copies of metrics.autogen are misplaced (at least 100 B); {REBALANCE}"),
        (SSD, {1: 7}, f"2 of 4 copies of metrics.autogen are misplaced (size unknown); {REBALANCE}"),
        (SSD, {3: 0, 4: 0}, f"2 of 4 copies of metrics.autogen are misplaced (0 B); {REBALANCE}"),
        ({"disk": "tape"}, {}, "4 of 4 copies of metrics.autogen are misplaced (size unknown)"),
    ],
    ids=["known", "partly known", "unknown", "empty", "nowhere to go"],
)
def test_it_says_how_much_is_misplaced_and_moves_nothing(selector, sizes, notice):
    cluster = make_cluster(replicas=1)
    create_policy(cluster, "other")
    cluster.add_group(MONDAY, policy="other")
    group = cluster.add_group(MONDAY)
    for number, shard in enumerate(group.shards):
        if shard.owners[0].node_id in sizes:
            report(cluster, group, sizes[shard.owners[0].node_id], shard=number)
    assert alter(cluster, node_selector=selector).notices[1] == notice
    assert cluster.snapshot.group(group.id) == group


A, B = SSD | {"zone": "a"}, SSD | {"zone": "b"}


@pytest.mark.parametrize(
    ("labels", "replicas", "problem", "is_lasting"),
    [
        ((A, B), 2, None, False),
        ((SSD, SSD), 2, None, False),
        ((A, A), 1, None, False),
        ((A, A), 2, "all nodes that match disk=ssd are in zone a, so the copies of a shard of metrics.autogen", True),
        ((A, HDD), 2, "metrics.autogen wants 2 copies, but only 1 joined node matches disk=ssd", True),
        ((A, B), 3, "metrics.autogen wants 3 copies, but only 2 joined nodes match disk=ssd", True),
        ((HDD, HDD), 1, "no joined node matches disk=ssd, so other nodes get all copies of metrics.autogen", True),
    ],
)
def test_it_warns_of_too_few_nodes_and_of_a_single_zone(labels, replicas, problem, is_lasting):
    cluster = make_cluster(*labels, HDD | {"zone": "c"}, replicas=replicas)
    _, _, *warnings, _ = alter(cluster, node_selector=SSD).notices
    assert [warning[: len(problem or "")] for warning in warnings] == ([problem] if problem else [])
    assert warn_of_node_selectors(cluster.snapshot) == (warnings if is_lasting else [])


@pytest.mark.parametrize(("selector", "other_zone"), [(A, "c"), (SSD, "a")])
def test_a_single_zone_that_was_chosen_is_named_only_once(selector, other_zone):
    cluster = make_cluster(A, A, HDD | {"zone": other_zone})
    assert any("are in zone a" in notice for notice in alter(cluster, node_selector=selector).notices)
    assert warn_of_node_selectors(cluster.snapshot) == []


def test_a_value_that_hides_another_label_gets_a_warning():
    assert "is one label" in alter(make_cluster(), node_selector={"disk": "ssd zone=a"}).notices[0]


def test_more_replicas_warn_only_if_too_few_nodes_match():
    cluster = make_cluster(replicas=1)
    alter(cluster, node_selector=SSD)
    assert alter(cluster, replicas=2).notices == ()
    (notice,) = alter(cluster, replicas=3).notices
    assert "wants 3 copies, but only 2 joined nodes match" in notice
    assert alter(cluster, new_name="autogen", duration=Duration(WEEK)).notices == ()
    assert alter(cluster, node_selector={}).notices == ()


def test_only_the_first_selector_in_the_cluster_says_that_other_policies_use_all_nodes():
    def is_first(transaction):
        return any(notice.startswith(FIRST) for notice in transaction.notices)

    cluster = make_cluster()
    assert is_first(alter(cluster, node_selector=SSD))
    assert not is_first(alter(cluster, node_selector=HDD))
    alter(cluster, node_selector={})
    assert is_first(create_database(cluster, node_selector=SSD))
    assert not is_first(create_policy(cluster.copy(), node_selector=SSD))
    cluster.run_all_steps(DropDatabase(name="d"))
    assert is_first(alter(cluster, node_selector=SSD))


def test_the_warnings_of_many_policies_are_counted():
    cluster = make_cluster(HDD)
    for name in "abcde":
        create_policy(cluster, name, node_selector=SSD)
    *named, rest = warn_of_node_selectors(cluster.snapshot)
    assert (len(named), rest.startswith("too few nodes match 2 other policies")) == (3, True)


def test_the_forecast_of_a_shard_size_counts_the_matching_nodes():
    cluster = make_cluster(SSD, HDD, HDD, replicas=1)
    assert "about 26,280 shards a year" in alter(cluster, shard_size=2**30).notices[0]
    assert "about 8,760 shards a year" in alter(cluster, node_selector=SSD).notices[0]


# --- When labels change


GAINED = "now matches metrics.{}; `etcdmeta plan rebalance` gives it its share"
LOST = f"n1 no longer matches metrics.autogen, so 1 of its copies is misplaced; {REBALANCE}"


@pytest.mark.parametrize(
    ("command", "notices"),
    [
        (LabelNode(node_id=1, labels={"rack": "1"}), ()),
        (LabelNode(node_id=1, without=("disk",)), (LOST,)),
        (LabelNode(node_id=3, labels=SSD), ("n3 " + GAINED.format("autogen"), "n3 no longer matches metrics.slow")),
        (UpdateNode(node_id=1, labels=HDD), ("n1 " + GAINED.format("slow"), LOST)),
        (UpdateNode(node_id=1, labels={}), (LOST,)),
        (UpdateNode(node_id=1, host="other:8088"), ()),
    ],
)
def test_new_labels_name_the_policies_that_the_node_starts_or_stops_matching(command, notices):
    cluster = make_cluster()
    alter(cluster, node_selector=SSD)
    create_policy(cluster, "slow", node_selector=HDD)
    create_policy(cluster, "anywhere")
    cluster.add_group(MONDAY)
    cluster.add_group(MONDAY, policy="anywhere")
    assert cluster.run(command).notices == notices


# --- When an operator names a target


def begin_copy(cluster, source, target):
    return cluster.run(BeginCopy(shard_id=1, source=source, target=target))


def set_status(cluster, source, target):
    return cluster.run(SetOwnerStatus(shard_id=1, node_id=target, status=OwnerStatus.COPYING, source=source))


def assign(cluster, _, target):
    for owner in cluster.snapshot.shard(1).owners:
        cluster.run(RemoveOwner(shard_id=1, node_id=owner.node_id, force=True, reason="gone", allow_last=True))
    return cluster.run(AssignOwner(shard_id=1, node_id=target))


def start_plan(cluster, source, target):
    return cluster.run(StartPlan(plan_id=cluster.run(create_plan(Move(1, source, target))).result["plan_id"]))


@pytest.mark.parametrize("name_target", [begin_copy, set_status, assign, start_plan])
@pytest.mark.parametrize("target", [3, 4])
def test_a_named_target_is_obeyed_and_has_a_notice_if_it_does_not_match(name_target, target):
    cluster = make_cluster(SSD, SSD, {}, HDD)
    alter(cluster, node_selector=SSD, shards_per_group=2)
    cluster.add_group(MONDAY)
    cluster.run(LabelNode(node_id=3, labels=SSD))
    notices = [notice.partition(";")[0] for notice in name_target(cluster, 1, target).notices if "misplaced" in notice]
    assert notices == ["1 copy of metrics.autogen will be misplaced, because n4 does not match disk=ssd"] * (
        target == 4
    )
    if name_target is start_plan:
        assert [move.to_node for move in cluster.snapshot.plan_moves(1)] == [target]
    else:
        assert cluster.snapshot.shard(1).owner(target)


@pytest.mark.parametrize("catch_up", [begin_copy, set_status])
def test_a_misplaced_owner_catches_up_without_a_notice(catch_up):
    cluster = make_cluster(SSD, HDD)
    alter(cluster, node_selector=SSD)
    cluster.add_group(MONDAY)
    cluster.run(FailOwner(shard_id=1, node_id=2, reason="missed writes"))
    assert catch_up(cluster, 1, 2).notices == ()
