"""The records: they are immutable and validated, and follow the rules of InfluxDB."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from etcdmeta.model.entities import ClusterRecord, Database, Node, Record, Shard, ShardGroup, ShardOwner, User
from etcdmeta.model.states import NodeState, OwnerStatus
from tests.model.snapshots import make_group

NODE = Node(id=1, host="h:1", labels={"zone": "a"}, identity_hash=b"secret!!", stored=b"bytes")


def test_records_are_immutable() -> None:
    with pytest.raises(ValidationError):
        NODE.host = "other:1"  # type: ignore[misc]
    with pytest.raises(TypeError):
        NODE.labels["zone"] = "b"  # type: ignore[index]
    labels = {"zone": "a"}
    node = Node(id=1, host="h:1", labels=labels)
    labels["zone"] = "b"
    assert node.labels == {"zone": "a"}, "the record has its own copy"


def test_unknown_field_is_an_error() -> None:
    with pytest.raises(ValidationError):
        Node(id=1, host="h:1", hots="h:1")  # type: ignore[call-arg]


@pytest.mark.parametrize("number", [-1, 2**64])
@pytest.mark.parametrize("kind", [Node, User, Database, Shard, ShardOwner, ClusterRecord])
def test_ids_are_unsigned_64_bit_integers(kind: type[Record], number: int) -> None:
    field = next(name for name in ("id", "node_id", "cluster_id") if name in kind.model_fields)
    others = {"host": "h:1", "name": "n", "epoch": 1}
    with pytest.raises(ValidationError):
        kind(**{field: number, **{k: v for k, v in others.items() if k in kind.model_fields}})


def test_internal_and_secret_fields_are_not_shown() -> None:
    for text in (repr(NODE), str(NODE), NODE.model_dump_json()):
        assert "secret" not in text
        assert "bytes" not in text
    assert json.loads(NODE.model_dump_json())["labels"] == {"zone": "a"}
    assert NODE.model_dump()["labels"] == {"zone": "a"}


def test_copy_keeps_the_stored_bytes() -> None:
    assert NODE.model_copy(update={"host": "i:1"}).stored == b"bytes"


@pytest.mark.parametrize("state", [*NodeState, "resting"])
def test_only_joined_nodes_accept_shards(state: NodeState | str) -> None:
    assert Node(id=1, host="h:1", state=state).takes_shards == (state == NodeState.JOINED)


# --- shard groups


@pytest.mark.parametrize(
    ("deleted_at", "truncated_at", "time", "holds"),
    [
        (None, None, -1, False),
        (None, None, 0, True),
        (None, None, 9, True),
        (None, None, 10, False),
        (None, 5, 4, True),
        (None, 5, 5, False),  # the truncation time itself is excluded
        (None, 0, 0, False),  # truncated at its own start, so it accepts nothing
        (None, 99, 9, True),  # truncated after its end: the end counts
        (None, 99, 10, False),
        (0, None, 5, False),  # 0 is a valid deletion time
        (7, 5, 4, False),
    ],
)
def test_group_contains(deleted_at: int | None, truncated_at: int | None, time: int, holds: bool) -> None:
    group = make_group(1, 0, 10, deleted_at=deleted_at, truncated_at=truncated_at)
    assert group.contains(time) is holds
    assert group.is_deleted == (deleted_at is not None)


@given(st.integers(0, 2**64 - 1), st.integers(1, 50))
def test_shard_for_a_point_hash(point_hash: int, count: int) -> None:
    group = make_group(1, 0, 10, 7, shards=count)
    assert group.shard_for(point_hash) is group.shards[point_hash % count]
    assert group.shard(99) is None


# --- owners


class FixedLiveness:
    """Liveness of some nodes."""

    def __init__(self, live: dict[int, bool]) -> None:
        self._live = live

    def is_live(self, node_id: int) -> bool | None:
        return self._live.get(node_id)


@pytest.mark.parametrize(
    ("status", "live", "serves"),
    [
        (OwnerStatus.ACTIVE, True, True),
        (OwnerStatus.ACTIVE, False, False),
        (OwnerStatus.ACTIVE, None, True),  # the node never reported, so only the status counts
        (OwnerStatus.LEAVING, True, True),
        (OwnerStatus.LEAVING, False, False),
        (OwnerStatus.COPYING, True, False),
        (OwnerStatus.FAILED, True, False),
        ("resting", True, False),  # a status that only a newer version knows
    ],
)
def test_serving_owners(status: OwnerStatus | str, live: bool | None, serves: bool) -> None:
    shard = Shard(id=1, owners=(ShardOwner(node_id=5, status=status),))
    assert bool(shard.serving_owners(FixedLiveness({} if live is None else {5: live}))) is serves
    assert shard.owners[0].serves == (status in {OwnerStatus.ACTIVE, OwnerStatus.LEAVING})
    owner = shard.owner(5)
    assert owner is shard.owners[0]
    assert shard.owner(6) is None


def test_shard_without_owners_is_valid() -> None:
    """Metadata of a single InfluxDB server have no owners at all."""
    assert Shard(id=1).serving_owners() == ()
    assert ShardGroup(id=1, database_id=1, policy_id=1, start=0, end=9, shards=(Shard(id=1),)).shards[0].owners == ()
