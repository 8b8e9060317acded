"""A policy with shorter groups says which existing groups still take its points, and how to end them."""

import re
import shlex
import time

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.node import SetNodeKind
from etcdmeta.commands.policy import AlterPolicy
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.durations import DAY, HOUR, WEEK
from etcdmeta.model.expiry import expired_groups
from etcdmeta.model.times import parse_time
from tests.commands.conftest import MONDAY, SimulatedCluster


def create_two_weeks(store):
    store.add_node("db-1:8088")
    store.create_database("my db")
    return [store.create_shard_group("my db", "autogen", time.time_ns() + days * DAY) for days in (0, 7)]


@pytest.mark.parametrize(
    "command",
    [
        "rp alter 'my db.autogen' --duration 2h --shard-duration 1h --name short",
        """query 'ALTER RETENTION POLICY autogen ON "my db" DURATION 2h SHARD DURATION 1h'""",
    ],
)
def test_the_advice_begins_short_groups(etcd_cli, etcd_cluster, etcd_prefix, command):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=60) as store:
        _, next_week = create_two_weeks(store)
        without_rows = etcd_cli(*shlex.split(command), "--dry-run").out
        assert ("still take" in without_rows, "truncate" in without_rows) == (True, False)
        store.execute(SetNodeKind(node_id=1, has_rows=True))
        assert "group truncate" in etcd_cli(*shlex.split(command), "--dry-run").out
        said = etcd_cli(*shlex.split(command)).messages
        (advice,) = re.findall("`etcdmeta (.*?)`", said)
        assert etcd_cli(*shlex.split(advice), stdin="y\n", terminal=True).code == 0

        snapshot = store.read_consistent()
        for moment in (time.time_ns(), next_week.start + DAY):
            group = store.create_shard_group("my db", "", moment)
            assert group.end - group.start <= HOUR

    group_id, text = re.search(r"group (\d+) expire only at (\S+),", said).groups()
    expiry = parse_time(text, now=0)
    for moment, is_expired in ((expiry - 1, False), (expiry + 1, True)):
        assert any(group.id == int(group_id) for _, group in expired_groups(snapshot, moment)) == is_expired


@pytest.mark.parametrize(
    ("change", "notices"),
    [({"group_duration": "1d"}, 1), ({"group_duration": "2w"}, 0), ({"duration": "30d"}, 0), ({"replicas": 2}, 0)],
)
def test_only_longer_groups_are_named(meta_store, change, notices):
    create_two_weeks(meta_store)
    assert len(meta_store.alter_policy("my db", "autogen", **change).notices) == notices


@pytest.mark.parametrize(
    ("before", "change", "is_measured", "is_named"),
    [
        ({}, {"shard_size": "100MiB"}, True, True),
        ({}, {"max_size": "1000MiB"}, True, True),
        ({"shard_size": 2**40}, {"shard_size": "100MiB"}, True, True),
        ({}, {"shard_size": "100MiB"}, False, False),
        ({}, {"shard_size": "1TiB"}, True, False),
        ({"shard_size": 2**20}, {"shard_size": "100MiB"}, True, True),
        ({"shard_size": 2**20}, {"shard_size": 0}, True, False),
    ],
)
def test_a_new_size_names_the_group_that_outlasts_it(before, change, is_measured, is_named):
    cluster = SimulatedCluster()
    (node_id,) = cluster.add_nodes(1)
    cluster.add_database()
    last_week, this_week = cluster.add_group(MONDAY - WEEK), cluster.add_group(MONDAY)
    cluster.alter_policy(**before)
    cluster.now = MONDAY + DAY
    if is_measured:
        sizes = {last_week.shards[0].id: 700 * 2**20, this_week.shards[0].id: 100 * 2**20}
        for command in ReportSizes.split(node_id, cluster.snapshot.position.epoch, [0], sizes):
            cluster.run(command)
    notices = cluster.run(AlterPolicy(database="metrics", name="autogen", **change)).notices
    assert any(f"group {this_week.id} still takes points until" in notice for notice in notices) == is_named
