"""Sizes and durations without a unit, and the units of sizes, in each interface."""

import asyncio
import json
from datetime import timedelta

import pytest
from google.protobuf.json_format import ParseDict
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta import AsyncMetaStore, Duration, MetaStore, admin
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy
from etcdmeta.errors import InvalidInput, InvalidQuery
from etcdmeta.model.byte_sizes import MAX_SIZE, format_exact_size, parse_size
from etcdmeta.model.durations import MINUTE
from etcdmeta.model.names import format_size
from etcdmeta.rpc.commands import command_from_wire, command_to_wire
from etcdmeta.rpc.pb import agent_pb2
from tests.cli.etcd_choice import mostly_in_process

pytestmark = mostly_in_process

HDD = {"disk": "hdd"}


@pytest.fixture
def store(etcd_cli, etcd_cluster, etcd_prefix):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=60) as opened:
        opened.add_node("first:1")
        opened.create_database("d", move_after="7d", move_to=HDD)
        yield opened


def decode(command, **fields):
    return command_from_wire(ParseDict({"name": command, "fields": fields}, agent_pb2.Command()))


async def alter_in_coroutine(**setting):
    async with AsyncMetaStore.open("local://") as store:
        await store.init_cluster()
        await store.create_database("d", move_after="7d", move_to=HDD)
        await store.alter_policy("d", "autogen", **setting)


NEW_POLICY = {"duration": "30d", "replicas": 1, "move_after": "7d", "move_to": HDD}
INTERFACES = {
    "create_database": lambda store, setting: store.create_database("new", **NEW_POLICY | setting),
    "create_policy": lambda store, setting: store.create_policy("d", "new", **NEW_POLICY | setting),
    "alter_policy": lambda store, setting: store.alter_policy("d", "autogen", **setting),
    "async": lambda _, setting: asyncio.run(alter_in_coroutine(**setting)),
    "CreateDatabase": lambda _, setting: CreateDatabase(name="new", **setting),
    "CreatePolicy": lambda _, setting: CreatePolicy(database="d", name="new", **NEW_POLICY | setting),
    "AlterPolicy": lambda _, setting: AlterPolicy(database="d", name="autogen", **setting),
    "gRPC": lambda _, setting: decode("alter policy", database="d", name="autogen", **setting),
}
WITHOUT_UNIT = [
    ("max_size", 500, "500GB"),
    ("shard_size", 2**20 - 1, "1048575B"),
    ("duration", 2592000, "2592000s"),
    ("group_duration", 86400, "86400s"),
    ("move_after", 604800, "604800s"),
    ("move_after", 30 * 86400 * 1000, "2592000000s"),
]


@pytest.mark.parametrize("interface", INTERFACES)
@pytest.mark.parametrize("kind", [int, str])
def test_programs_cannot_leave_out_the_unit(store, interface, kind):
    before = store.read_consistent().generation
    for name, number, advice in WITHOUT_UNIT:
        with pytest.raises(InvalidInput, match="has no unit") as refused:
            INTERFACES[interface](store, {name: kind(number)})
        assert advice in refused.value.remedy
    assert store.read_consistent().generation == before


@pytest.mark.parametrize("value", [timedelta(days=7).total_seconds(), 0.5, True])
def test_other_numbers_are_no_nanoseconds_either(store, value):
    with pytest.raises(InvalidInput, match="duration"):
        store.alter_policy("d", "autogen", move_after=value)


@pytest.mark.parametrize(
    "line",
    [
        "db create new --max-size 500",
        "rp create d.new --duration 1d --replicas 1 --shard-size 500",
        "rp alter d.autogen --max-size 500 --yes",
        "rp alter d.autogen --move-after 604800",
        "health --quota 8",
    ],
)
def test_commands_need_the_unit(etcd_cli, store, line):
    before = store.read_consistent().generation
    result = etcd_cli(*line.split())
    assert (result.code, "has no unit" in result.err, store.read_consistent().generation) == (2, True, before)


def test_the_quota_and_influxql_need_the_unit(store):
    with pytest.raises(InvalidInput, match="8GiB"):
        admin.health(store, quota=8)
    with pytest.raises(InvalidQuery, match="expected duration"):
        store.query("ALTER RETENTION POLICY autogen ON d SHARD DURATION 86400")


@pytest.mark.parametrize(
    ("name", "value", "stored"),
    [
        ("max_size", 2**20, 2**20),
        ("max_size", "500B", 500),
        ("max_size", "10gb", 10**10),
        ("shard_size", "1KiB", 1024),
        ("shard_size", 0, 0),
        ("move_after", 60 * 10**9, MINUTE),
        ("move_after", "1.5ms", 1_500_000),
        ("move_after", timedelta(milliseconds=1), 10**6),
        ("move_after", Duration(7), 7),
        ("move_after", 0, 0),
    ],
)
def test_clear_values_are_stored_and_reach_an_agent(store, name, value, stored):
    assert getattr(store.alter_policy("d", "autogen", **{name: value}), name) == stored
    command = AlterPolicy(database="d", name="autogen", **{name: value})
    received = command_from_wire(command_to_wire(command))
    assert (getattr(received, name), received.fingerprint()) == (stored, command.fingerprint())
    assert command.public_fields()[name] == stored


def test_a_maintenance_period_can_be_computed_in_nanoseconds(store):
    assert admin.start_maintenance(store, 1, duration=30 * MINUTE - 123)[0].maintenance_until
    with pytest.raises(InvalidInput, match="30m or 2h"):
        admin.start_maintenance(store, 1, duration=1800)


@pytest.mark.parametrize(
    ("text", "size", "shown"),
    [
        ("10gb", 10 * 10**9, "10GB (9.3 GiB)"),
        ("10Gb", 10 * 10**9, "10GB (9.3 GiB)"),
        ("500GB", 500 * 10**9, "500GB (466 GiB)"),
        ("512MB", 512 * 10**6, "512MB (488 MiB)"),
        ("1.5 TB", 15 * 10**11, "1500GB (1.4 TiB)"),
        ("5000000", 5 * 10**6, "5MB (4.8 MiB)"),
        ("1500MiB", 1500 << 20, "1500MiB (1.5 GiB)"),
        ("1.5 GiB", 3 << 29, "1.5 GiB"),
    ],
)
def test_the_answer_shows_what_a_size_was_taken_for(etcd_cli, store, text, size, shown):
    assert f"max size: {shown}" in " ".join(etcd_cli("rp", "alter", "d.autogen", "--max-size", text).out.split())
    assert store.read_consistent().policy("d").max_size == size
    assert f"shard size {shown}" in " ".join(etcd_cli("db", "create", "new", "--shard-size", text).out.split())
    assert f"shard size {shown}" in " ".join(etcd_cli("db", "create", "new", "--shard-size", "off").err.split())


@pytest.mark.parametrize(
    ("text", "advice"),
    [("10m", "10MB or 10MiB"), ("1.5G", "1.5GB or 1.5GiB"), ("8Gi", "8GB or 8GiB"), ("1,5GB", "1.5GB")],
)
def test_unclear_sizes_are_refused_with_the_way_out(text, advice):
    with pytest.raises(InvalidInput) as refused:
        parse_size(text)
    assert advice in refused.value.remedy


@given(st.integers(1, MAX_SIZE) | st.builds(pow, st.sampled_from([2, 10]), st.integers(0, 18)))
def test_printed_sizes_can_be_pasted(size):
    assert parse_size(format_exact_size(size)) == size
    assert parse_size(format_size(size)) == pytest.approx(size, rel=0.05)


def export_with(store, path, **keys):
    document = json.loads(admin.export_document(store))
    document["databases"][0]["policies"][0] |= keys
    path.write_text(json.dumps(document))
    return str(path)


@pytest.mark.parametrize(
    "keys",
    [
        {"moveAfter": 604800},
        {"moveAfter": "604800"},
        {"duration": 2592000, "durationNs": 2592000},
        {"shardGroupDuration": 86400, "shardGroupDurationNs": 86400},
    ],
)
def test_a_document_needs_the_units_of_durations(etcd_cli, store, tmp_path, keys):
    file = export_with(store, tmp_path / "edited.json", **keys)
    store.drop_database("d")
    result = etcd_cli("import", file, "--yes")
    key, number = next(iter(keys.items()))
    assert (result.code, store.read_consistent().find_database("d")) == (2, None)
    assert all(part in result.err for part in (f"policies[0].{key}:", "has no unit", f"{number}s"))


def test_tiny_values_of_an_export_are_imported_and_do_not_block_other_changes(etcd_cli, store, tmp_path):
    store.alter_policy("d", "autogen", max_size="500B", shard_size="2B", move_after="604.8us")
    file = export_with(store, tmp_path / "export.json")
    store.drop_database("d")
    result = etcd_cli("import", file, "--yes")
    assert (result.code, "tiny-size, 2 ×" in result.err) == (0, True)
    assert etcd_cli("rp", "alter", "d.autogen", "--replicas", "2", "--move-to", "disk=tape").code == 0
    policy = store.read_consistent().policy("d")
    assert (policy.replicas, policy.max_size, policy.shard_size, policy.move_after) == (2, 500, 2, 604800)
