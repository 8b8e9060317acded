"""Records survive encoding and decoding, old data keeps its meaning, and too large records are refused."""

from __future__ import annotations

from typing import TypeVar

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from etcdmeta.errors import RecordTooLarge
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ContinuousQuery,
    Node,
    Record,
    RetentionPolicy,
    ShardGroup,
)
from etcdmeta.model.plans import Move
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.records import codec, keys
from etcdmeta.records.codec import (
    MAX_VALUE_BYTES,
    RecordDecoder,
    encode_moves,
    encode_name_ref,
    encode_record,
    encode_secret,
)
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import records_pb2 as pb
from tests.records.strategies import RECORDS, groups, ids, moves
from tests.sizes import examples

MOD, CREATE = 20, 10
R = TypeVar("R", bound=Record)


def decode(record: R, value: bytes) -> R:
    """Decodes as a snapshot does: ids that the value does not contain come from the key."""
    ids = [getattr(record, name) for name in codec._FORMATS[type(record)].ids]
    return codec.decode_record(type(record), (value, MOD, CREATE), ids)


def as_stored(record: Record, value: bytes) -> Record:
    return record.model_copy(update={"mod_revision": MOD, "create_revision": CREATE, "stored": value})


@pytest.mark.parametrize("kind", RECORDS, ids=lambda kind: kind.__name__)
@settings(max_examples=examples(30))
@given(data=st.data())
def test_record_survives_encoding_and_rewriting(kind: type[Record], data: st.DataObject) -> None:
    record, successor = data.draw(RECORDS[kind]), data.draw(RECORDS[kind])
    value = encode_record(record)
    found = decode(record, value)
    assert found == as_stored(record, value)
    assert encode_record(found) == value, "encoding again must give the same bytes"
    rewritten = encode_record(successor.model_copy(update={"stored": value}))
    assert decode(successor, rewritten) == as_stored(successor, rewritten), "nothing of the old record is kept"


def test_strategies_cover_every_record_class() -> None:
    assert set(RECORDS) == set(Record.__subclasses__())


@pytest.mark.long
@given(groups)
def test_group_summary_equals_the_model(group: ShardGroup) -> None:
    value = encode_record(group)
    assert codec.decode_group_summary(value) == (
        group.id,
        group.start,
        group.end,
        group.effective_end,
        group.is_deleted,
        group.truncated_at is not None,
        tuple(shard.id for shard in group.shards),
    )
    placements = [(shard.id, {owner.node_id: owner.status for owner in shard.owners}) for shard in group.shards]
    assert list(RecordDecoder().group_placements(value)) == ([] if group.is_deleted else placements)


@given(st.lists(moves, max_size=8))
def test_page_of_moves_survives_encoding_and_decoding(page: list[Move]) -> None:
    assert RecordDecoder().moves((encode_moves(page), MOD, CREATE)) == tuple(page)


@given(ids)
def test_name_ref_decodes_to_the_record_id(record_id: int) -> None:
    assert RecordDecoder().named_id((encode_name_ref(record_id), 1, 1)) == record_id


@given(st.binary(max_size=80))
def test_secret_survives_encoding_and_decoding(hashed: bytes) -> None:
    assert codec.decode_secret(encode_secret(hashed)) == hashed


# --- values written by earlier versions


def test_owner_without_status_is_active() -> None:
    old = pb.ShardGroup(id=1, end=9, shards=[pb.Shard(id=7, owners=[pb.ShardOwner(node_id=3)])])
    group = codec.decode_record(ShardGroup, (old.SerializeToString(), 1, 1), (1, 1))
    owner = group.shards[0].owners[0]
    assert owner.status is OwnerStatus.ACTIVE
    assert owner.serves
    assert (owner.source, owner.since) == (None, None)
    assert encode_record(group) == old.SerializeToString(), "the stored bytes must not change"


def test_node_without_state_is_joined() -> None:
    node = codec.decode_record(Node, (pb.Node(id=1, host="h:1").SerializeToString(), 1, 1))
    assert node.state is NodeState.JOINED
    assert not node.reports_liveness


def test_time_zero_is_not_the_same_as_no_time() -> None:
    at_epoch = ShardGroup(id=1, database_id=1, policy_id=1, start=-5, end=5, deleted_at=0, truncated_at=0)
    found = decode(at_epoch, encode_record(at_epoch))
    assert isinstance(found, ShardGroup)
    assert (found.deleted_at, found.truncated_at, found.effective_end) == (0, 0, 0)


# --- invalid values

KINDS_WITH_A_VALUE = [kind for kind in RecordKind if kind is not RecordKind.OTHER]


@pytest.mark.parametrize("kind", KINDS_WITH_A_VALUE, ids=lambda kind: kind.value)
def test_undecodable_value_is_refused(kind: RecordKind) -> None:
    with pytest.raises(ValueError, match=r"^not a valid [A-Z]"):
        codec.check_value(kind, b"\xff\xff no protobuf")
    codec.check_value(kind, b"")  # valid: every field may be absent


def test_values_of_unknown_keys_are_not_checked() -> None:
    codec.check_value(RecordKind.OTHER, b"\xff\xff no protobuf")


def test_record_larger_than_a_transaction_is_refused() -> None:
    fits = ContinuousQuery(database_id=1, name="", query="x" * (MAX_VALUE_BYTES - 4))
    assert len(encode_record(fits)) == MAX_VALUE_BYTES
    with pytest.raises(RecordTooLarge) as caught:
        encode_record(fits.model_copy(update={"query": "x" * (MAX_VALUE_BYTES - 3)}))
    assert caught.value.value == MAX_VALUE_BYTES + 1
    assert caught.value.rule
    assert caught.value.remedy


def test_order_of_labels_does_not_change_the_bytes() -> None:
    one = Node(id=1, host="h:1", labels={"zone": "a", "rack": "7"})
    other = Node(id=1, host="h:1", labels={"rack": "7", "zone": "a"})
    assert encode_record(one) == encode_record(other)


def test_identity_hash_is_not_printed_or_dumped() -> None:
    node = Node(id=1, host="h:1", identity_hash=b"0123456789abcdef")
    assert "0123456789abcdef" not in repr(node)
    assert "identity_hash" not in node.model_dump()


def test_durations_are_decoded_as_durations() -> None:
    policy = RetentionPolicy(
        id=1, database_id=1, name="p", replicas=1, duration=Duration.parse("INF"), group_duration=Duration.parse("7d")
    )
    found = decode(policy, encode_record(policy))
    assert isinstance(found, RetentionPolicy)
    assert found.group_duration.influxql() == "1w"
    assert found.duration.influxql() == "INF"


def test_decoder_returns_the_key_of_a_record() -> None:
    """Snapshots need it, because the model layer cannot import `etcdmeta.records.keys`."""
    decoder = RecordDecoder()
    assert decoder.key("database name", "a/b") == keys.database_name("a/b")
    assert decoder.key("policy", 1, 2) == keys.policy_info(1, 2)
