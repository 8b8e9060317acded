"""Commands survive encoding and decoding, and invalid input is refused."""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator
from importlib import import_module
from types import UnionType
from typing import Any, Union, get_args, get_origin

import pytest
from google.protobuf import json_format, struct_pb2
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import etcdmeta.commands
from etcdmeta.commands.base import Command
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.imports import BeginImport, LoadImport, PublishImport
from etcdmeta.commands.node import AddNode, UpdateNode
from etcdmeta.commands.policy import CreatePolicy
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.commands.user import CreateUser
from etcdmeta.errors import InvalidDuration, InvalidInput, InvalidName, InvalidTime, UnknownCommand
from etcdmeta.model.durations import DAY, HOUR, Duration
from etcdmeta.model.states import NodeState, SubscriptionMode
from etcdmeta.model.times import MAX_TIME
from etcdmeta.rpc.commands import COMMANDS, TIME_FIELDS, command_from_wire, command_to_wire
from etcdmeta.rpc.pb import agent_pb2 as pb
from tests.rpc.command_strategies import commands_of
from tests.sizes import examples, soak

HASH = b"$2a$04$" + b"x" * 53
BY_NAME = pytest.mark.parametrize("kind", COMMANDS.values(), ids=COMMANDS)


def message_from_json(command_name: str, /, **fields: Any) -> pb.Command:
    """Creates a message from JSON values, as grpcurl does."""
    message = pb.Command(name=command_name)
    json_format.ParseDict(fields, message.fields)
    return pb.Command.FromString(message.SerializeToString())


def each_type_of_field_once() -> Iterator[Any]:
    """Yields all commands as cases. CI runs only those with a type of field that no earlier one has."""
    seen: set[str] = set()
    for name, kind in COMMANDS.items():
        types = {repr(field.annotation) for field in kind.model_fields.values()}
        yield soak(kind, id=name) if types <= seen else pytest.param(kind, id=name)
        seen |= types


def send(command: Command) -> Command:
    return command_from_wire(pb.Command.FromString(command_to_wire(command).SerializeToString()))


# --- All commands.


def test_all_commands_are_registered() -> None:
    for module in pkgutil.iter_modules(etcdmeta.commands.__path__):
        import_module(f"etcdmeta.commands.{module.name}")
    ours = {kind for kind in Command.__subclasses__() if kind.__module__.startswith("etcdmeta.")}
    assert ours - set(COMMANDS.values()) == {BeginImport, LoadImport, PublishImport}  # an import needs etcd itself
    assert all(name == kind.NAME for name, kind in COMMANDS.items())


@BY_NAME
def test_commands_survive_encoding(kind: type[Command]) -> None:
    @settings(max_examples=examples(15), deadline=None, suppress_health_check=list(HealthCheck))
    @given(commands_of(kind))
    def check(command: Command) -> None:
        arrived = send(command)
        assert type(arrived) is kind
        assert arrived == command
        assert arrived.fingerprint() == command.fingerprint()
        assert arrived.model_dump() == command.model_dump()  # includes the secrets

    check()


def test_a_list_within_a_pair_survives_encoding() -> None:
    pulls = ((2, (1,)), (3, tuple(range(1, 500))))
    report = ReportDoubts(node_id=1, pulls=pulls, asked_since=-HOUR, written_since=MAX_TIME)
    assert send(report) == report


NUMBERS = {
    "at_once", "attempt", "cluster_id", "compared_rows", "count", "databases", "done", "epoch", "expected_cluster_id",
    "first_database", "first_group", "first_policy", "first_shard", "first_user", "floor", "generation", "grace",
    "group_id", "groups", "import_id", "lacking", "most", "node_id", "number", "page", "per_source", "per_target",
    "plan_id", "policies", "records", "replacement", "replicas", "request", "revision", "seen", "sent_rows", "shard_id",
    "shard_size", "shards_per_group", "source", "starts", "target", "total", "undoes", "users", "version",
    "max_size", "withheld_rows", "asked_revision", "answered_revision", "start_id", "stopped_id",
    "series", "shards", "values", "sent_tombstones", "times", "database_id", "holder",
    "known_epoch", "known_generation", "found_bytes", "most_bytes",
}  # fmt: skip


def test_every_integer_field_is_a_time_or_a_number() -> None:
    """Every integer field must be listed, in `TIME_FIELDS` if it is a time and in `NUMBERS` otherwise."""
    for kind in COMMANDS.values():
        for name, field in kind.model_fields.items():
            union = get_origin(field.annotation) in (Union, UnionType)
            parts = set(get_args(field.annotation)) if union else {field.annotation}
            if int in parts:
                assert (name in NUMBERS) != (name in TIME_FIELDS), f"{kind.__name__}.{name}"


def test_default_values_are_not_sent() -> None:
    assert set(command_to_wire(CreateDatabase(name="d")).fields.fields) == {"name"}
    assert set(command_to_wire(CreateDatabase(name="d", duration=None, replicas=2)).fields.fields) == {
        "name",
        "replicas",
    }


# --- Forms that people write.


def test_durations_can_be_text_or_numbers() -> None:
    for written in ("720h", "30d", "2592000000000000", 2592000000000000):
        command = command_from_wire(
            message_from_json("create policy", database="d", name="p", duration=written, replicas=1)
        )
        assert command == CreatePolicy(database="d", name="p", duration=Duration(30 * DAY), replicas=1)
    command = command_from_wire(
        message_from_json("create policy", database="d", name="p", duration="INF", replicas="3")
    )
    assert command == CreatePolicy(database="d", name="p", duration=Duration(0), replicas=3)
    arrived = send(CreatePolicy(database="d", name="p", duration=HOUR, replicas=1, group_duration=Duration(2**63 - 1)))
    assert isinstance(arrived, CreatePolicy)
    assert arrived.group_duration == 2**63 - 1


def test_times_can_be_text_or_numbers() -> None:
    for written in ("2026-11-23T00:00:00Z", "2026-11-23", "1795392000000000000"):
        command = command_from_wire(message_from_json("create shard group", database="d", at=written))
        assert command == CreateShardGroup(database="d", at=1795392000000000000)
    assert command_from_wire(message_from_json("create shard group", database="d", at=-5)) == CreateShardGroup(
        database="d", at=-5
    )
    with pytest.raises(InvalidTime, match="2026-11-23T00"):
        command_from_wire(message_from_json("create shard group", database="d", at="now-2h"))
    with pytest.raises(InvalidInput, match=r"2\^53"):
        command_from_wire(message_from_json("create shard group", database="d", at=1795392000000000000))


def test_integers_of_64_bits() -> None:
    command = AddNode(host="h1:8088", cluster_id=2**64 - 1, epoch=2**53 + 1)
    fields = command_to_wire(command).fields.fields
    assert fields["cluster_id"].string_value == "18446744073709551615"
    assert fields["epoch"].string_value == "9007199254740993"
    assert command_from_wire(message_from_json("update node", node_id="7", state="draining")) == UpdateNode(
        node_id=7, state=NodeState.DRAINING
    )
    for invalid in (2.5, 1e300, 2**64, "2" * 5000, str(2**64), "seven", [7], {"a": 7}, None):
        with pytest.raises(InvalidInput):
            command_from_wire(message_from_json("update node", node_id=invalid))


def test_lists_and_mappings() -> None:
    command = command_from_wire(
        message_from_json("create subscription", database="d", name="s", mode="ALL", destinations=["http://h1:9092"])
    )
    assert command == CreateSubscription(
        database="d", name="s", mode=SubscriptionMode.ALL, destinations=("http://h1:9092",)
    )
    labels = {"base64": "QQ==", "zone": "a"}
    assert send(UpdateNode(node_id=1, labels=labels)) == UpdateNode(node_id=1, labels=labels)
    assert send(UpdateNode(node_id=1, labels={"base64": "QQ=="})) == UpdateNode(node_id=1, labels={"base64": "QQ=="})
    assert send(UpdateNode(node_id=1, labels={})) == UpdateNode(node_id=1, labels={})


def test_names_that_are_not_utf8() -> None:
    """Old imports can contain such names, and it must be possible to drop these databases."""
    command = DropDatabase(name="caf\udce9")
    message = command_to_wire(command)
    assert json_format.MessageToDict(message.fields) == {"name": {"base64": "Y2Fm6Q=="}}
    assert send(command) == command
    for invalid in ({"base64": "Y2Fm6Q==", "more": 1}, {"base64": 7}, {}, {"base64": "?"}, {"base64": "é"}):
        with pytest.raises(InvalidInput):
            command_from_wire(message_from_json("drop database", name=invalid))


def test_text_that_cannot_be_encoded_is_refused() -> None:
    with pytest.raises(InvalidName):
        command_to_wire(DropDatabase(name="\ud83d"))
    with pytest.raises(InvalidInput):
        command_to_wire(UpdateNode(node_id=1, labels={"caf\udce9": "x"}))


# --- Invalid input.


def test_unknown_commands_and_fields_are_refused() -> None:
    with pytest.raises(UnknownCommand, match="frobnicate") as unknown:
        command_from_wire(message_from_json("frobnicate"))
    assert unknown.value.value == "frobnicate"
    assert "create database" in str(unknown.value.rule)
    with pytest.raises(UnknownCommand):
        command_from_wire(pb.Command(name="x" * 100_000))
    with pytest.raises(InvalidInput, match="unknown field 'self'") as no_field:
        command_from_wire(message_from_json("drop database", name="d", self=1))
    assert no_field.value.rule == "its fields are name"
    with pytest.raises(InvalidInput, match="invalid value for name"):
        command_from_wire(message_from_json("drop database"))


def test_an_unregistered_command_cannot_be_encoded() -> None:
    class UnregisteredCommand(DropDatabase):
        NAME = "drop database"

    with pytest.raises(UnknownCommand):
        command_to_wire(UnregisteredCommand(name="d"))


SECRETS = ["hunter2", {"base64": "aHVudGVyMg=="}, ["hunter2"], {"hunter2": 1}, 7, True, None, "aHVudGVyMg"]


@pytest.mark.parametrize("secret", SECRETS, ids=str)
@pytest.mark.parametrize("name", ["create user", "set password"])
def test_errors_do_not_contain_secrets(name: str, secret: Any) -> None:
    with pytest.raises(InvalidInput) as refused:
        command_from_wire(message_from_json(name, name="u", password_hash=secret))
    error = refused.value
    texts = f"{error!r} {error.value!r} {error.rule!r} {error.remedy!r} {error.__cause__!r}"
    assert "hunter2" not in texts
    assert "aHVudGVy" not in texts


def test_secrets_are_sent() -> None:
    arrived = send(CreateUser(name="u", password_hash=HASH))
    assert isinstance(arrived, CreateUser)
    assert arrived.password_hash == HASH
    assert "2a" not in repr(arrived)


_leaves = (
    st.none()
    | st.booleans()
    | st.floats()
    | st.integers(-(2**70), 2**70).map(str)
    | st.text(st.characters(exclude_categories=("Cs",)), max_size=12)
    | st.sampled_from(["30d", "INF", "now", "now-1h", "2026-11-23", "QUJD", "joined", "active", "ALL", "9" * 5000])
)
_values = st.recursive(
    _leaves,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(["base64", "a", "database"]), inner, max_size=3)
    ),
    max_leaves=5,
)


def set_value(into: struct_pb2.Value, value: Any) -> None:
    """Sets a value without json_format, which refuses some values that a client can send, such as infinity."""
    match value:
        case None:
            into.null_value = struct_pb2.NULL_VALUE
        case bool():
            into.bool_value = value
        case float():
            into.number_value = value
        case str():
            into.string_value = value
        case list():
            into.list_value.SetInParent()
            for part in value:
                set_value(into.list_value.values.add(), part)
        case dict():
            into.struct_value.SetInParent()
            for key, part in value.items():
                set_value(into.struct_value.fields[key], part)


@pytest.mark.long
@pytest.mark.parametrize("kind", list(each_type_of_field_once()))
def test_any_field_values_are_accepted_or_refused(kind: type[Command]) -> None:
    names = st.sampled_from([*kind.model_fields, *kind.model_fields, *kind.model_fields, "self", "plan", ""])

    @settings(max_examples=examples(40), deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.dictionaries(names, _values | st.just(...), max_size=len(kind.model_fields) + 1))
    def check(fields: dict[str, Any]) -> None:
        message = pb.Command(name=kind.NAME)
        for name, value in fields.items():
            set_value(message.fields.fields[name], value)  # ... leaves the value empty
        try:
            command = command_from_wire(pb.Command.FromString(message.SerializeToString()))
        except InvalidInput:
            return
        assert type(command) is kind
        assert send(command) == command

    check()


@given(st.binary(max_size=200))
def test_random_messages_are_refused(encoded: bytes) -> None:
    """Any bytes that are a valid protobuf message."""
    from google.protobuf.message import DecodeError

    try:
        message = pb.Command.FromString(encoded)
    except DecodeError:
        return  # the dispatcher refuses these bytes before
    with pytest.raises((UnknownCommand, InvalidInput)):
        command_from_wire(message)


def test_a_deeply_nested_value_is_refused() -> None:
    value = struct_pb2.Value(string_value="x")
    for _ in range(40):
        value = struct_pb2.Value(list_value=struct_pb2.ListValue(values=[value]))
    message = pb.Command(name="create subscription")
    message.fields.fields["destinations"].CopyFrom(value)
    with pytest.raises(InvalidInput, match="not a list"):
        command_from_wire(message)


def test_an_invalid_duration_has_its_own_error() -> None:
    with pytest.raises(InvalidDuration, match="30 fortnights"):
        command_from_wire(message_from_json("create database", name="d", duration="30 fortnights"))
