"""A router that remembers the owners of shards answers like one that works them out for each query."""

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from etcdmeta.cache.builder import apply_revision
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.entities import Liveness, Node, StorageProblem, StorageProblemKind
from etcdmeta.model.starts_record import NodeStarts
from etcdmeta.model.verification_record import Verification
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import DELETE_EVENT, PUT_EVENT, Event, KeyValue
from etcdmeta.replication import reads
from etcdmeta.replication.reads import ShardFinder
from etcdmeta.replication.tickets import make_destination
from tests.report.snapshots import WEEK, ClusterBuilder, owner
from tests.sizes import examples

NODES, LOCAL = (1, 2, 3, 4), 1
EVERYTHING = "db", "rp", 0, 100 * WEEK


def make_snapshot(groups=3, nodes=(2, 3, 4)):
    cluster = ClusterBuilder()
    for node in NODES:
        cluster.node(node)
    cluster.policy("db", "rp")
    for group in range(1, groups + 1):
        cluster.group(group, ("db", "rp"), group * WEEK, {group: list(map(owner, nodes))})
    return cluster.snapshot()


def commit(snapshot, key, record):
    revision = snapshot.revision + 1
    value = b"" if record is None else encode_record(record)
    event = Event(DELETE_EVENT if record is None else PUT_EVENT, KeyValue(key, value, 1, revision))
    return apply_revision(snapshot, [event], revision, 0)[0]


def change_something(snapshot, random):
    node, group = random.choice(NODES), snapshot.group(random.randint(1, 3))
    report = Liveness(node_id=node, instance=1, since=1)
    hangs = StorageProblem(kind=StorageProblemKind.HANGS)
    owners = tuple(
        owner(node_id, random.choice(["active"] * 3 + ["leaving", "failed"]), damage=random.choice(["", "", "bad"]))
        for node_id in random.sample(NODES, 3)
    )
    shard = group.shards[0].model_copy(update={"owners": owners, "last_attempt": random.randrange(9)})
    changes = [
        (keys.liveness(node), None),
        (keys.liveness(node), report),
        (keys.liveness(node), report.model_copy(update={"database_problem": "down"})),
        (keys.liveness(node), report.model_copy(update={"storage_problems": (hangs,)})),
        (keys.node(node), Node(id=node, host=f"new{random.randrange(9)}:1", reports_liveness=True)),
        (keys.CLUSTER, snapshot.cluster.model_copy(update={"epoch": snapshot.cluster.epoch + 1})),
        *[(keys.group(1, 1, group.start, group.id), group.model_copy(update={"shards": (shard,)}))] * 3,
    ]
    return commit(snapshot, *random.choice(changes))


def rank(snapshot, shard, node_id):
    is_remote = node_id != LOCAL
    is_down = snapshot.is_live(node_id) is False if is_remote else bool(snapshot.database_problem(node_id))
    hangs = snapshot.storage_hangs(node_id)
    return bool(shard.owner(node_id).damage), hangs, is_down and not hangs, is_remote


@settings(max_examples=examples(15), phases=[Phase.generate], deadline=None, suppress_health_check=list(HealthCheck))
@given(st.randoms(use_true_random=True))
def test_answers_follow_every_change(random):
    finder, history = ShardFinder(LOCAL), [make_snapshot()]
    for _ in range(30):
        history.append(change_something(history[-1], random))
        for snapshot in (history[-1], random.choice(history)):  # another thread may still have an older one
            groups = list(snapshot.groups())
            if not all(group.shards[0].serving_owners() for group in groups):
                with pytest.raises(ShardUnavailable):
                    finder.find(snapshot, *EVERYTHING)
                continue
            for read, group in zip(finder.find(snapshot, *EVERYTHING), groups, strict=True):
                (shard,) = group.shards
                owners = shard.intact_owners() if shard.intact_owners(snapshot) else shard.serving_owners()
                assert (read.group, read.shard) == (group, shard)
                assert sorted(read.owners) == sorted(
                    make_destination(snapshot, group, shard, o.node_id) for o in owners
                )
                ranks = [rank(snapshot, shard, found.node_id) for found in read.owners]
                assert ranks == sorted(ranks)


def test_only_a_consistent_read_demands_the_owners_latest_count_of_starts():
    finder, snapshot = ShardFinder(None), make_snapshot(groups=1, nodes=(2,))
    for key, record in (
        (keys.verification(2), Verification(node_id=2, starts=1)),
        (keys.starts(2), NodeStarts(node_id=2, count=2)),
        (keys.verification(2), Verification(node_id=2, starts=3)),
    ):
        snapshot = commit(snapshot, key, record)
        for consistent, revision in (True, snapshot.revision), (False, snapshot.group(1).mod_revision):
            (read,) = finder.find(snapshot, *EVERYTHING, consistent=consistent)
            assert read.owners[0].ticket.revision == revision


@pytest.mark.parametrize(("nodes", "expected"), [((2, 3, 4), 6), (NODES, 4)])
def test_each_query_has_its_own_list_and_spreads_the_load_anew(nodes, expected):
    finder, snapshot, orders = ShardFinder(None), make_snapshot(nodes=nodes), set()
    for _ in range(200):
        found = finder.find(snapshot, *EVERYTHING)
        orders.add(tuple(destination.node_id for destination in found[0].owners))
        found.clear()
    assert len(orders) == expected
    assert {order[0] for order in orders} == set(nodes)


@pytest.mark.parametrize(("limit", "is_remembered"), [(5, True), (4, False)])
def test_tickets_outlast_other_commits_up_to_a_limit(monkeypatch, limit, is_remembered):
    monkeypatch.setattr(reads, "MAX_REMEMBERED_SHARDS", limit)
    finder, before = ShardFinder(LOCAL), make_snapshot(groups=5)
    first = min(finder.find(before, *EVERYTHING)[0].owners)
    labelled = commit(before, keys.node(2), before.node(2).model_copy(update={"labels": {"zone": "a"}}))
    again = min(finder.find(commit(labelled, keys.liveness(1), None), *EVERYTHING)[0].owners)
    assert again == first
    assert (again is first) == is_remembered
