"""A cluster's metadata is converted for each version of InfluxDB, and what the version cannot store is listed."""

from __future__ import annotations

import pytest

from etcdmeta.cache.metadata import ClusterMetadata
from etcdmeta.errors import Refused
from etcdmeta.influxdb import Dialect, export_data, read_metadata
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import ShardOwner, User
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from tests.commands.conftest import SimulatedCluster
from tests.influxdb.fixture_files import FIXTURES
from tests.sizes import soak

MONDAY = 1_440_979_200_000_000_000


@pytest.fixture
def world() -> SimulatedCluster:
    made = SimulatedCluster()
    made.add_nodes(3)
    made.add_database(replicas=2)
    made.add_group(MONDAY)
    return made


def metadata_of(world: SimulatedCluster, **hashes: bytes) -> ClusterMetadata:
    return ClusterMetadata(world.snapshot, {int(user[1:]): value for user, value in hashes.items()}, {"node": 7})


def test_a_snapshot_is_exported_and_read_again(world: SimulatedCluster) -> None:
    data, losses = export_data(metadata_of(world), Dialect.V0_9_6)
    assert losses == ()
    assert (data.Term, data.Index, data.MaxNodeID) == (1, world.snapshot.generation, 7)
    again, problems = read_metadata(data.SerializeToString(), now=1)
    assert not problems.counts
    (stored,) = world.snapshot.groups()
    (exported,) = again.snapshot.groups()
    assert (exported.id, exported.start, exported.end) == (stored.id, stored.start, stored.end)
    assert [[o.node_id for o in s.owners] for s in exported.shards] == [
        [o.node_id for o in s.owners] for s in stored.shards
    ]
    assert [(n.id, n.host) for n in again.snapshot.nodes()] == [(n.id, n.host) for n in world.snapshot.nodes()]
    default = again.snapshot.databases()[0].default_policy
    assert default is not None
    assert default.name == "autogen"
    same, _ = export_data(metadata_of(world), Dialect.V0_9_6)
    assert same.SerializeToString() == data.SerializeToString()


def test_a_move_by_age_is_named_as_a_loss(world: SimulatedCluster) -> None:
    world.alter_policy(move_after=Duration.parse("7d"), move_to={"disk": "hdd"})
    _, (loss,) = export_data(metadata_of(world), Dialect.V0_9_6)
    assert loss.kind == "policy's move by age"


def test_owners_that_do_not_serve_are_left_out(world: SimulatedCluster) -> None:
    (group,) = world.snapshot.groups()
    shard = group.shards[0]
    owners = (*shard.owners[:1], ShardOwner(node_id=3, status=OwnerStatus.COPYING, source=1, attempt=1))
    shards = (shard.model_copy(update={"owners": owners}), *group.shards[1:])
    world.put_group(group.model_copy(update={"shards": shards}))
    data, losses = export_data(metadata_of(world), Dialect.V0_9_6)
    (exported,) = data.Databases[0].RetentionPolicies[0].ShardGroups
    assert [owner.NodeID for owner in exported.Shards[0].Owners] == [shard.owners[0].node_id]
    assert {loss.kind for loss in losses} == {"owner's status copying", "owner that does not serve"}
    data, _ = export_data(metadata_of(world), Dialect.V0_9_6, all_owners=True)
    assert data.Databases[0].RetentionPolicies[0].ShardGroups[0].Shards[0].Owners[-1].NodeID == 3


@pytest.mark.parametrize(
    ("other_status", "all_owners", "expected", "loss"),
    [
        ("active", False, [2], "damaged owner"),
        ("active", True, [2, 1], "owner's damage"),
        ("failed", False, [1], "owner's damage"),
    ],
)
def test_a_damaged_owner_is_listed_only_as_a_last_resort_and_never_silently(
    world: SimulatedCluster, other_status: str, all_owners: bool, expected: list[int], loss: str
) -> None:
    (group,) = world.snapshot.groups()
    owners = (ShardOwner(node_id=1, damage="a row is changed"), ShardOwner(node_id=2, status=other_status))
    world.put_group(group.model_copy(update={"shards": (group.shards[0].model_copy(update={"owners": owners}),)}))
    data, losses = export_data(metadata_of(world), Dialect.V0_9_6, all_owners=all_owners)
    (exported,) = data.Databases[0].RetentionPolicies[0].ShardGroups[0].Shards
    assert [owner.NodeID for owner in exported.Owners] == expected
    assert loss in {found.kind for found in losses}


def test_a_user_without_a_hash_is_refused(world: SimulatedCluster) -> None:
    world.put(keys.user(1), User(id=1, name="u"))
    with pytest.raises(Refused, match="hash of user 'u'"):
        export_data(metadata_of(world), Dialect.V1)
    data, _ = export_data(metadata_of(world, u1=b"$2a$x"), Dialect.V1)
    assert [(user.Name, user.Hash, len(user.Privileges)) for user in data.Users] == [(b"u", b"$2a$x", 0)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("file", "dialect", "losses"),
    [
        ("v0.10.0", Dialect.V0_9_4, {"subscription": 2, "node's HTTP address": 5}),
        soak("v0.10.0", Dialect.V0_9_6, {"node's HTTP address": 5}),
        soak("v0.10.0", Dialect.V0_10, {}),
        ("v0.10.0", Dialect.V1, {"node": 5}),
        ("v1.0.0", Dialect.V0_10, {"truncation of a shard group": 79}),
        soak("v1.0.0", Dialect.V1, {}),
    ],
)
def test_losses_of_a_dialect(file: str, dialect: Dialect, losses: dict[str, int]) -> None:
    metadata, _ = read_metadata((FIXTURES / file / "rich.bin").read_bytes(), now=1)
    data, found = export_data(metadata, dialect)
    assert {loss.kind: loss.number for loss in found} == losses
    again, _ = read_metadata(data.SerializeToString(), now=1)
    _, lost_again = export_data(again, dialect)
    assert lost_again == ()
