"""Problems in InfluxDB's metadata are reported, and repaired, kept or refused by their rules."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest
from hypothesis import HealthCheck, given, settings

from etcdmeta.cache.metadata import ClusterMetadata, iterate_groups
from etcdmeta.influxdb import Data, ProblemList, Rule, Treatment, read_metadata
from etcdmeta.influxdb.exporting import HTTP_HOST_LABEL
from etcdmeta.influxdb.pb.meta_pb2 import (
    DatabaseInfo,
    NodeInfo,
    RetentionPolicyInfo,
    ShardGroupInfo,
    ShardInfo,
    ShardOwner,
    SubscriptionInfo,
    UserInfo,
    UserPrivilege,
)
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.states import NodeState, Privilege
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from tests.influxdb.fixture_files import FIXTURES, NEGATIVE
from tests.influxdb.strategies import DATA
from tests.sizes import examples

NOW = 1_800_000_000_000_000_000
HASH = b"$2a$10$" + b"x" * 53
WEEK = 7 * 86_400 * 10**9
LAST_WEEK = 9_222_940_800_000_000_000
"""The last Monday before the latest time that InfluxDB can store."""
COUNTERS = {
    "Term": 0, "Index": 0, "ClusterID": 0, "MaxNodeID": 9, "MaxShardGroupID": 9, "MaxShardID": 9
}  # fmt: skip


def read(data: Data) -> tuple[ClusterMetadata, ProblemList]:
    return read_metadata(data.SerializeToString(), now=NOW)


def make_policy(*groups: ShardGroupInfo, **fields: object) -> RetentionPolicyInfo:
    fields = {"Name": b"p", "Duration": 0, "ShardGroupDuration": 10, "ReplicaN": 1} | fields
    return RetentionPolicyInfo(ShardGroups=groups, **fields)


def make_database(*policies: RetentionPolicyInfo, name: bytes = b"d") -> DatabaseInfo:
    return DatabaseInfo(Name=name, DefaultRetentionPolicy=b"p" if policies else b"", RetentionPolicies=policies)


def make_data(*groups: ShardGroupInfo, **fields: object) -> Data:
    databases = [make_database(make_policy(*groups))]
    return Data(**{**COUNTERS, "Nodes": [NodeInfo(ID=1, Host=b"a:1")], "Databases": databases, **fields})


def make_shard(shard_id: int, *owners: int) -> ShardInfo:
    return ShardInfo(ID=shard_id, Owners=[ShardOwner(NodeID=owner) for owner in owners])


def make_group(group_id: int, start: int, end: int, *shards: ShardInfo, **fields: int) -> ShardGroupInfo:
    shards = shards or (make_shard(group_id, 1),)
    return ShardGroupInfo(ID=group_id, StartTime=start, EndTime=end, Shards=shards, **{"DeletedAt": 0, **fields})


def make_user(name: bytes = b"u", *privileges: UserPrivilege) -> UserInfo:
    return UserInfo(Name=name, Hash=HASH, Admin=False, Privileges=privileges)


def read_groups(metadata: ClusterMetadata) -> list[ShardGroup]:
    return [*metadata.snapshot.groups(include_deleted=True)]


@pytest.mark.parametrize(
    ("file", "rules", "refused"),
    [
        ("odd-duplicate-database", {Rule.DUPLICATE_NAME, Rule.DUPLICATE_SHARD_ID}, True),
        ("odd-duplicate-shard-id", {Rule.DUPLICATE_SHARD_ID}, True),
        ("odd-start-after-end", {Rule.START_AFTER_END}, True),
        ("odd-overlapping-groups", {Rule.OVERLAPPING_GROUPS}, True),
        ("odd-max-ids-too-low", {Rule.COUNTER_TOO_LOW}, False),
        ("odd-owner-is-no-node", {Rule.OWNER_IS_NO_NODE}, False),
        ("odd-default-rp-dangling", {Rule.DANGLING_DEFAULT}, False),
        ("odd-privileges", {Rule.PRIVILEGE_UNKNOWN, Rule.PRIVILEGE_TWICE, Rule.PRIVILEGE_ON_NOTHING}, False),
        ("odd-empty-names", {Rule.EMPTY_NAME, Rule.EMPTY_USER}, True),
        ("odd-invalid-utf8-database-name", {Rule.UNREADABLE_NAME}, False),
    ],
)
def test_files_with_problems(file: str, rules: set[Rule], refused: bool) -> None:
    _, problems = read_metadata((NEGATIVE / f"{file}.bin").read_bytes(), now=NOW)
    assert rules <= set(problems.counts)
    assert problems.has_refused is refused


def test_owners_are_the_ones_that_influxdb_decodes() -> None:
    raw = (FIXTURES / "v0.9-owners" / "mixed.bin").read_bytes()
    decoded = json.loads((FIXTURES / "v0.9-owners" / "mixed.decoded.json").read_text())
    expected = {
        shard["ID"]: [owner["NodeID"] for owner in shard["Owners"] or ()]
        for d in decoded["Databases"]
        for p in d["RetentionPolicies"] or ()
        for g in p["ShardGroups"] or ()
        for shard in g["Shards"] or ()
    }
    metadata, _ = read_metadata(raw, now=NOW)
    shards = [shard for group in iterate_groups(metadata.snapshot) for shard in group.shards]
    assert {shard.id: [owner.node_id for owner in shard.owners] for shard in shards} == expected
    nodes = metadata.snapshot.nodes(include_removed=True)
    assert {node.id for node in nodes if node.state == NodeState.REMOVED} == {2, 101, 102}


def test_data_nodes_and_meta_nodes_are_merged() -> None:
    metadata, _ = read_metadata((FIXTURES / "v0.10.0" / "rich.bin").read_bytes(), now=NOW)
    nodes = metadata.snapshot.nodes()
    assert [(node.id, node.host) for node in nodes][:2] == [
        (4, "tcp-node2.example.invalid:8088"),
        (6, "tcp-node3.example.invalid:8088"),
    ]
    assert nodes[0].labels[HTTP_HOST_LABEL] == "node2.example.invalid:8088"
    assert metadata.max_ids["node"] == 9
    meta_nodes = [NodeInfo(ID=1, Host=b"m", TCPHost=b"a:1"), NodeInfo(ID=2, Host=b"n", TCPHost=b"b:1")]
    data_nodes = [NodeInfo(ID=1, Host=b"a:80", TCPHost=b"a:1")]
    metadata, problems = read(Data(**COUNTERS | {"MaxNodeID": 0}, DataNodes=data_nodes, MetaNodes=meta_nodes))
    (node,) = metadata.snapshot.nodes()
    assert (node.id, node.host, node.labels[HTTP_HOST_LABEL]) == (1, "a:1", "a:80")
    assert [problem.path for problem in problems if problem.rule is Rule.META_NODE_ONLY] == ["MetaNodes[1]"]
    assert metadata.max_ids["node"] == 2  # the id of the meta node is not used again


def test_unset_times_are_none() -> None:
    metadata, problems = read(make_data(make_group(1, 1, 10, DeletedAt=7), make_group(2, 10, 20, TruncatedAt=0)))
    one, other = read_groups(metadata)
    assert (one.deleted_at, one.truncated_at, other.deleted_at, other.truncated_at) == (7, None, None, None)
    assert not problems.counts


def test_overlapping_groups_are_truncated() -> None:
    metadata, problems = read(make_data(make_group(2, 8, 18), make_group(1, 1, 10), make_group(3, 9, 12, DeletedAt=1)))
    assert {group.id: group.truncated_at for group in read_groups(metadata)} == {1: 8, 2: None, 3: None}
    (problem,) = problems
    assert (problem.rule, problem.path) == (Rule.OVERLAPPING_GROUPS, "Databases[0].RetentionPolicies[0].ShardGroups[1]")
    assert problem.rule.treatment is Treatment.REPAIRED
    assert problem.description == "groups 1 and 2 overlap from 1970-01-01T00:00:00.000000008Z"


def test_a_time_that_exceeds_64_bits_becomes_the_limit() -> None:
    """InfluxDB 0.9 writes such a group for a point at the latest time, and 1.6 for one at the earliest time."""
    first_end = LAST_WEEK - 30_499 * WEEK
    last, first = make_group(1, LAST_WEEK, LAST_WEEK + WEEK - 2**64), make_group(2, first_end - WEEK + 2**64, first_end)
    metadata, problems = read(make_data(last, first))
    assert {group.id: (group.start, group.end) for group in read_groups(metadata)} == {
        1: (LAST_WEEK, MAX_TIME), 2: (MIN_TIME, first_end)
    }  # fmt: skip
    assert problems.counts == {Rule.TIME_OVERFLOW: 2}
    _, problems = read(make_data(make_group(1, LAST_WEEK, LAST_WEEK - WEEK)))
    assert problems.has_refused


def test_a_password_in_a_destination_is_kept_and_not_shown() -> None:
    """InfluxDB accepts it and shows it to everybody who can list subscriptions. The import keeps it and reports it."""
    urls = ("http://a:1/x@y", "http://me:s3cret@b:1/w?p=1", "udp://s3cret@c:2")
    subscription = SubscriptionInfo(Name=b"s", Mode=b"ALL", Destinations=[url.encode() for url in urls])
    metadata, problems = read(Data(**COUNTERS, Databases=[make_database(make_policy(Subscriptions=[subscription]))]))
    assert metadata.snapshot.policy("d", "p").subscription("s").destinations == urls
    path = "Databases[0].RetentionPolicies[0].Subscriptions[0].Destinations"
    assert [(problem.path, problem.rule.treatment) for problem in problems] == [
        (f"{path}[{n}]", Treatment.KEPT) for n in (1, 2)
    ]
    assert "s3cret" not in repr(problems)


def test_data_of_a_real_server_is_imported_completely() -> None:
    truth = json.loads((FIXTURES / "v1.6" / "truth.json").read_text())
    metadata, problems = read_metadata((FIXTURES / "v1.6" / "meta.db").read_bytes(), now=NOW)
    snapshot = metadata.snapshot
    shown = json.dumps(truth, ensure_ascii=False)
    assert len(snapshot.databases()) == 15
    assert sum(len(database.policies()) for database in snapshot.databases()) == 26
    assert all(json.dumps(database.name, ensure_ascii=False) in shown for database in snapshot.databases())
    assert snapshot.privileges(snapshot.user("both")) == {
        "метрики": Privilege.ALL, 'quo"ted': Privilege.READ, "telegraf": Privilege.ALL
    }  # fmt: skip
    assert problems.counts[Rule.SHARD_WITHOUT_OWNERS] == 222


@pytest.mark.parametrize(
    ("data", "rule"),
    [
        (make_data(make_group(1, 1, 2, make_shard(1, 1, 1))), Rule.OWNER_TWICE),
        (make_data(make_group(1, 1, 2, make_shard(0, 1))), Rule.ID_ZERO),
        (make_data(make_group(1, 1, 2, make_shard(1, 0))), Rule.ID_ZERO),
        (make_data(ShardGroupInfo(ID=1, StartTime=1, EndTime=2, DeletedAt=0)), Rule.GROUP_WITHOUT_SHARDS),
        (make_data(make_group(1, -(2**63), 5)), Rule.TIME_OUT_OF_RANGE),
        (make_data(make_group(1, LAST_WEEK, LAST_WEEK + WEEK - 2**64)), Rule.TIME_OVERFLOW),
        (make_data(make_group(1, 0, 5)), Rule.TIME_UNSET),
        (make_data(make_group(1, 1, 2), make_group(1, 2, 3, make_shard(2, 1))), Rule.DUPLICATE_GROUP_ID),
        (make_data(MaxShardID=2**64 - 1), Rule.NO_IDS_LEFT),
        (make_data(Users=[make_user(), make_user()]), Rule.DUPLICATE_USER),
        (make_data(Users=[make_user(b"u", UserPrivilege(Database=b"d", Privilege=9))]), Rule.PRIVILEGE_UNKNOWN),
        (make_data(Nodes=[NodeInfo(ID=1, Host=b"a:1"), NodeInfo(ID=2, Host=b"a:1")]), Rule.DUPLICATE_NODE),
        (make_data(Nodes=[NodeInfo(ID=1, Host=b"\xff:1")]), Rule.UNREADABLE_ADDRESS),
        (make_data(Databases=[make_database(make_policy(Duration=-1))]), Rule.DURATION_NEGATIVE),
        (make_data(Databases=[make_database(make_policy(ShardGroupDuration=0))]), Rule.GROUP_DURATION_UNSET),
        (make_data(Databases=[make_database(make_policy(ReplicaN=0))]), Rule.NO_REPLICAS),
        (make_data(Databases=[make_database(name=b"a/b")]), Rule.UNUSUAL_NAME),
    ],
)
def test_each_rule_alone(data: Data, rule: Rule) -> None:
    _, problems = read(data)
    assert set(problems.counts) == {rule}
    assert problems.has_refused is (rule.treatment is Treatment.REFUSED)
    assert all(problem.description and problem.rule.resolution and problem.path for problem in problems)


def test_a_duplicate_database_gets_a_name_that_is_free() -> None:
    metadata, _ = read(make_data(Databases=[make_database(name=name) for name in (b"d", b"d", b"d~2", b"")]))
    assert [database.name for database in metadata.snapshot.databases()] == ["d", "d~3", "d~2", "unnamed"]


@pytest.mark.long
@settings(max_examples=examples(100), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(DATA)
def test_repaired_metadata_is_consistent(data: Data) -> None:
    metadata, problems = read(data)
    assert Rule.ODD_ENCODING not in problems.counts
    groups = read_groups(metadata)
    assert len(groups) == sum(len(policy.ShardGroups) for d in data.Databases for policy in d.RetentionPolicies)
    databases = metadata.snapshot.databases()
    assert len({database.name for database in databases}) == len(databases) == len(data.Databases)
    for database in databases:
        assert len({policy.name for policy in database.policies()}) == len(database.policies())
        for policy in database.policies():
            live = sorted((g.start, g.effective_end) for g in policy.groups() if g.start < g.effective_end)
            assert all(end <= next_start for (_, end), (next_start, _) in pairwise(live))
