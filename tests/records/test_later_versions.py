"""This version keeps fields and statuses that it does not know when it changes a record.

The tests simulate a later version: the current schema with additional fields in every message, in a separate descriptor
pool. A record of that version is decoded, changed and encoded by the current code, then read with the later schema.
"""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import Grant, Node, RetentionPolicy, Shard, ShardGroup, ShardOwner, Subscription
from etcdmeta.model.states import OwnerStatus, Privilege
from etcdmeta.records.codec import decode_record, encode_record
from etcdmeta.records.pb import records_pb2 as pb

FIELD = descriptor_pb2.FieldDescriptorProto


@pytest.fixture(scope="module")
def later_messages() -> dict[str, Any]:
    """The message classes of the later version: each has four additional fields, one per wire type in use."""
    schema = descriptor_pb2.FileDescriptorProto()
    pb.DESCRIPTOR.CopyToProto(schema)
    for message in schema.message_type:
        for number, (name, kind) in enumerate(
            [
                ("later_text", FIELD.TYPE_STRING),
                ("later_number", FIELD.TYPE_SINT64),
                ("later_fixed", FIELD.TYPE_FIXED32),
            ],
            start=1000,
        ):
            message.field.add(name=name, number=number, type=kind, label=FIELD.LABEL_OPTIONAL)
        message.field.add(
            name="later_parts",
            number=1003,
            type=FIELD.TYPE_MESSAGE,
            type_name=".etcdmeta.v1.NameRef",
            label=FIELD.LABEL_REPEATED,
        )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(schema)
    return {
        message.name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"etcdmeta.v1.{message.name}"))
        for message in schema.message_type
    }


def fill_later_fields(message: Any, text: str) -> Any:
    message.later_text, message.later_number, message.later_fixed = text, -7, 77
    message.later_parts.add(id=5)
    return message


def has_later_fields(message: Any, text: str) -> bool:
    seen = message.later_text, message.later_number, message.later_fixed, [part.id for part in message.later_parts]
    return seen == (text, -7, 77, [5])


def test_changed_node_keeps_later_fields(later_messages: dict[str, Any]) -> None:
    stored = fill_later_fields(
        later_messages["Node"](id=3, host="old:1", labels={"zone": "a"}, state="resting"), "node"
    )
    node = decode_record(Node, (stored.SerializeToString(), 2, 1))
    assert node.state == "resting"
    assert not node.takes_shards
    changed = node.model_copy(update={"host": "new:1", "labels": {"rack": "7"}})
    found = later_messages["Node"].FromString(encode_record(changed))
    assert has_later_fields(found, "node")
    assert (found.host, dict(found.labels), found.state) == ("new:1", {"rack": "7"}, "resting")


def test_changed_policy_keeps_later_fields(later_messages: dict[str, Any]) -> None:
    stored = fill_later_fields(later_messages["RetentionPolicy"](id=3, name=b"p", replicas=2, duration=9), "policy")
    policy = decode_record(RetentionPolicy, (stored.SerializeToString(), 2, 1), (1,))
    changed = policy.model_copy(update={"name": "q", "duration": Duration(0), "replicas": 0})
    found = later_messages["RetentionPolicy"].FromString(encode_record(changed))
    assert has_later_fields(found, "policy")
    assert (found.name, found.duration, found.replicas) == (b"q", 0, 0)


@pytest.fixture
def stored_group(later_messages: dict[str, Any]) -> Any:
    """Two shards with two owners each, all with later fields."""
    group = fill_later_fields(later_messages["ShardGroup"](id=9, start=0, end=100, truncated_at=50), "group")
    for shard_id in (1, 2):
        shard = fill_later_fields(group.shards.add(id=shard_id, last_attempt=4), f"shard {shard_id}")
        for node_id in (1, 2):
            fill_later_fields(shard.owners.add(node_id=node_id, status="resting"), f"owner {shard_id}.{node_id}")
    return group


def decoded(stored: Any) -> ShardGroup:
    return decode_record(ShardGroup, (stored.SerializeToString(), 2, 1), (1, 1))


def test_changed_group_keeps_later_fields_in_all_parts(later_messages: dict[str, Any], stored_group: Any) -> None:
    group = decoded(stored_group)
    owner = group.shards[0].owners[0]
    assert owner.status == "resting"
    assert not owner.serves, "an unknown status does not count as serving"
    owners = (
        owner.model_copy(update={"reason": "why", "since": 5}),
        group.shards[0].owners[1],
        ShardOwner(node_id=3, status=OwnerStatus.COPYING),
    )
    shards = (group.shards[0].model_copy(update={"owners": owners}), group.shards[1])
    changed = group.model_copy(update={"shards": shards, "deleted_at": 7, "truncated_at": None})
    found = later_messages["ShardGroup"].FromString(encode_record(changed))
    assert has_later_fields(found, "group")
    assert (found.deleted_at, found.HasField("truncated_at")) == (7, False)
    first, second = found.shards
    assert has_later_fields(first, "shard 1")
    assert has_later_fields(second, "shard 2")
    assert [o.node_id for o in first.owners] == [1, 2, 3]
    assert has_later_fields(first.owners[0], "owner 1.1")
    assert has_later_fields(first.owners[1], "owner 1.2")
    assert [o.status for o in first.owners] == ["resting", "resting", "copying"]
    assert (first.owners[0].reason, first.owners[0].since) == ("why", 5)
    assert not first.owners[2].later_text, "a new owner must not inherit fields"
    assert second == stored_group.shards[1]


def test_shards_and_owners_are_matched_by_id_not_position(later_messages: dict[str, Any], stored_group: Any) -> None:
    group = decoded(stored_group)
    turned = tuple(
        shard.model_copy(update={"owners": tuple(reversed(shard.owners))}) for shard in reversed(group.shards)
    )
    found = later_messages["ShardGroup"].FromString(encode_record(group.model_copy(update={"shards": turned})))
    assert [s.id for s in found.shards] == [2, 1]
    for shard in found.shards:
        assert has_later_fields(shard, f"shard {shard.id}")
        assert [o.node_id for o in shard.owners] == [2, 1]
        for owner in shard.owners:
            assert has_later_fields(owner, f"owner {shard.id}.{owner.node_id}")


def test_removed_parts_lose_their_later_fields(later_messages: dict[str, Any], stored_group: Any) -> None:
    group = decoded(stored_group)
    kept = group.shards[1].model_copy(update={"owners": group.shards[1].owners[1:]})
    found = later_messages["ShardGroup"].FromString(encode_record(group.model_copy(update={"shards": (kept,)})))
    assert [s.later_text for s in found.shards] == ["shard 2"]
    assert [o.later_text for o in found.shards[0].owners] == ["owner 2.2"]


def test_new_record_has_no_later_fields(later_messages: dict[str, Any]) -> None:
    group = ShardGroup(id=1, database_id=1, policy_id=1, start=0, end=9, shards=(Shard(id=1),))
    found = later_messages["ShardGroup"].FromString(encode_record(group))
    assert (found.later_text, len(found.later_parts), found.shards[0].later_text) == ("", 0, "")


@pytest.mark.parametrize("change", [{}, {"duration": Duration(3_600_000_000_000)}])
def test_without_stored_bytes_later_fields_are_lost(later_messages: dict[str, Any], change: dict[str, object]) -> None:
    """Shows that the other tests of this module can fail."""
    stored = fill_later_fields(later_messages["RetentionPolicy"](id=3, name=b"p", replicas=2), "policy")
    policy = decode_record(RetentionPolicy, (stored.SerializeToString(), 2, 1), (1,))
    assert isinstance(policy, RetentionPolicy)
    without_bytes = policy.model_copy(update={**change, "stored": b""})
    assert not has_later_fields(later_messages["RetentionPolicy"].FromString(encode_record(without_bytes)), "policy")


def test_unknown_statuses_are_kept() -> None:
    subscription = decode_record(
        Subscription, (pb.Subscription(name=b"s", mode="SOME").SerializeToString(), 2, 1), (1, 1)
    )
    assert subscription.mode == "SOME"
    changed = subscription.model_copy(update={"destinations": ("udp://h:1",)})
    assert pb.Subscription.FromString(encode_record(changed)).mode == "SOME"

    grant = decode_record(Grant, (pb.Grant(privilege="admin of this").SerializeToString(), 2, 1), (1, 1))
    assert not isinstance(grant.privilege, Privilege)
    assert pb.Grant.FromString(encode_record(grant)).privilege == "admin of this"

    node = decode_record(Node, (pb.Node(id=1, host="h:1", state="asleep").SerializeToString(), 2, 1))
    assert isinstance(node, Node)
    assert pb.Node.FromString(encode_record(node.model_copy(update={"host": "i:1"}))).state == "asleep"
