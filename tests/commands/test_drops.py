"""When the name of a dropped database or policy can be used again."""

import pytest

from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.drops import ConfirmDrops
from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.commands.node import BeginNodeRemoval, FinishNodeRemoval
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.errors import DropNotSeen, RecordUnreadable
from etcdmeta.model import drops
from etcdmeta.model.entities import Shard, ShardGroup, ShardOwner
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put

from .conftest import MONDAY

UNGATED = 4
DROP, CREATE = DropDatabase(name="m"), CreateDatabase(name="m")


@pytest.fixture
def cluster(cluster):
    for node_id in cluster.add_nodes(UNGATED)[:-1]:
        cluster.run(SetGateUse(node_id=node_id, uses_gate=True))
    cluster.run(CREATE)
    cluster.run(CreatePolicy(database="m", name="other", duration="INF", replicas=1))
    return cluster


def add_shards(cluster, *shards):
    """Each is a list of owners in the default policy. A negative id stands for a failed owner."""
    owners = ([ShardOwner(node_id=abs(i), status="failed" if i < 0 else "active") for i in each] for each in shards)
    made = tuple(Shard(id=number, owners=tuple(each)) for number, each in enumerate(owners, 1))
    cluster.put_group(ShardGroup(id=1, database_id=1, policy_id=1, start=MONDAY, end=MONDAY + 1, shards=made))


def confirm(cluster, *node_ids):
    for node_id in node_ids:
        cluster.run(ConfirmDrops(node_id=node_id, drop_ids=(1,)))


def is_refused(cluster, command):
    try:
        cluster.prepare(command)
    except DropNotSeen:
        return True
    return False


@pytest.mark.parametrize(
    ("shards", "seen_by", "is_free"),
    [
        ([], [], True),
        ([[1]], [], False),
        ([[1]], [1], True),
        ([[1]], [2], False),
        ([[1, 2]], [2], True),
        ([[1, 2], [2, 3]], [1], False),
        ([[1, 2], [2, 3]], [2], True),
        ([[1, 2], [2, 3]], [1, 3], True),
        ([[1, -2]], [2], False),
        ([[1, -2]], [1], True),
        ([[UNGATED]], [], True),
        ([[1, UNGATED]], [UNGATED], False),
    ],
)
def test_one_serving_owner_of_each_shard_must_see_the_drop(cluster, shards, seen_by, is_free):
    if shards:
        add_shards(cluster, *shards)
    cluster.run(DROP)
    confirm(cluster, *seen_by)
    assert is_refused(cluster, CREATE) != is_free
    assert bool(cluster.snapshot.tables.drops) != is_free
    assert not is_refused(cluster, CreateDatabase(name="another"))


def new_policy(name, **fields):
    return CreatePolicy(database="m", name=name, duration="INF", replicas=1, **fields)


@pytest.mark.parametrize(
    ("command", "needs_name", "needs_default"),
    [
        (new_policy("autogen"), True, False),
        (new_policy("new"), False, False),
        (new_policy("new", default=True), False, True),
        (AlterPolicy(database="m", name="other", new_name="autogen"), True, False),
        (AlterPolicy(database="m", name="other", new_name="new"), False, False),
        (AlterPolicy(database="m", name="other", default=True), False, True),
        (SetDefaultPolicy(database="m", name="other"), False, True),
    ],
)
@pytest.mark.parametrize("was_default", [True, False])
def test_nothing_takes_the_place_of_a_dropped_policy(cluster, command, needs_name, needs_default, was_default):
    add_shards(cluster, [1])
    if not was_default:
        cluster.run(new_policy("default", default=True))
    cluster.run(DropPolicy(database="m", name="autogen"))
    must_wait = needs_name or (needs_default and was_default)
    assert is_refused(cluster, command) == must_wait
    forced = cluster.prepare(command.model_copy(update={"force": True}))
    assert any("n1 has not confirmed" in notice for notice in forced.notices) == must_wait
    confirm(cluster, 1)
    cluster.run(command)


@pytest.mark.parametrize("before", [DropPolicy(database="m", name="autogen"), DeleteShardGroup(group_id=1)])
def test_shards_that_went_before_the_database_count(cluster, before):
    add_shards(cluster, [1])
    cluster.run(before)
    cluster.run(DROP)
    assert is_refused(cluster, CREATE)


@pytest.mark.parametrize(
    "ending",
    [
        [SetGateUse(node_id=1, uses_gate=False)],
        [BeginNodeRemoval(node_id=1), FinishNodeRemoval(node_id=1)],
        [CreateDatabase(name="m", force=True), DROP],
    ],
)
def test_an_operator_can_end_the_wait(cluster, ending):
    add_shards(cluster, [1])
    cluster.run(DROP)
    for command in ending:
        cluster.run(command)
    cluster.run(CREATE)


def test_a_drop_does_not_miss_a_new_shard(cluster):
    outdated = cluster.prepare(DROP)
    add_shards(cluster, [1])
    assert not cluster.commit(outdated)


def test_a_creation_does_not_miss_a_whole_life_of_its_name(cluster):
    outdated = cluster.prepare(CreateDatabase(name="short"))
    cluster.run(CreateDatabase(name="short", replicas=UNGATED))
    cluster.add_group(MONDAY, "short")
    cluster.run(DropDatabase(name="short"))
    assert not cluster.commit(outdated)


def test_nodes_confirm_without_conflicts_and_no_record_piles_up(cluster):
    add_shards(cluster, [1], [2])
    cluster.run(DROP)
    assert all(map(cluster.commit, [cluster.prepare(ConfirmDrops(node_id=i, drop_ids=(1,))) for i in (1, 2)]))
    for _ in range(2):
        drop_id = cluster.run(CreateDatabase(name="m", replicas=UNGATED)).result["policy_id"]
        cluster.add_group(MONDAY, "m")
        cluster.run(DROP)
        cluster.run(ConfirmDrops(node_id=1, drop_ids=drops.list_unconfirmed(cluster.snapshot, 1)))
    assert not cluster.snapshot.tables.drops
    assert drops.find_seen_drops(cluster.snapshot, 1).drop_ids == (drop_id,)


def test_with_too_many_sets_of_owners_one_of_each_is_chosen(cluster, monkeypatch):
    monkeypatch.setattr(drops, "MAX_OWNER_SETS", 2)
    cluster.put(keys.node(1), cluster.snapshot.node(1).model_copy(update={"reports_liveness": True}))  # so it is down
    add_shards(cluster, [1, 2], [2, 3], [1, 3])
    cluster.run(DROP)
    (drop,) = drops.list_drops(cluster.snapshot)
    assert drops.list_awaited(cluster.snapshot, drop) == [[2], [3]]


def test_nodes_of_the_previous_release_are_not_awaited(cluster):
    cluster.put(keys.CLUSTER, cluster.snapshot.cluster.model_copy(update={"oldest_reader": 1, "oldest_writer": 1}))
    add_shards(cluster, [1])
    cluster.run(DROP)
    cluster.run(CREATE)


@pytest.mark.parametrize("key", [keys.group(1, 1, 0, 9), keys.node(9)])
def test_an_unreadable_record_stops_no_drop_and_may_hide_any_owner(cluster, key):
    cluster.write([Put(key, b"\xff")])
    assert not any(compare.covers(key) for compare in cluster.prepare(DROP).compares)
    cluster.run(DROP)
    (drop,) = drops.list_drops(cluster.snapshot)
    assert drops.list_awaited(cluster.snapshot, drop) == [[1], [2], [3]]


def test_an_unreadable_drop_may_have_any_name(cluster):
    cluster.write([Put(keys.drop(9), b"\xff")])
    with pytest.raises(RecordUnreadable):
        cluster.prepare(CreateDatabase(name="another"))
