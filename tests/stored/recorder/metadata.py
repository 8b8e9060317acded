"""Records the formats of the metadata. `tests.stored.test_metadata` opens them."""

import shutil
import time
from pathlib import Path
from unittest.mock import patch

from google.protobuf.json_format import MessageToDict

from etcdmeta import MetaStore, new_operation_id
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.embedded import Cluster
from etcdmeta.influxdb import decode
from etcdmeta.records import codec, keys
from etcdmeta.rpc.commands import COMMANDS, command_to_wire
from tests.backup.sample_cluster import DAY, NOW, read_store_records
from tests.influxdb.fixture_files import FIXTURES
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.every_command import create_base
from tests.stored.files import write_json
from tests.stored.newest_cluster import fill_newest_cluster
from tests.stored.recorder.commands import losing_etcd, run

LISTINGS = ("plan show 1 --moves", "import --list", "history --limit 1000")
IMPORTS = (
    "influxdb.bin --nodes 1=n1",
    "ownerless.bin --owner n1",
    "document.json --db тест --db metrics",
    "metadata.backup",
)


def record_metadata(endpoint):
    with MetaStore.open(endpoint, timeout=TIMEOUT) as store:
        store.init_cluster()
        fill_newest_cluster(store)
        record_cache_files(store, endpoint)
        record_fields(store)
    run("export document.json")
    run("backup metadata.backup")
    write_json(Path("listings.json"), {line: run(line) for line in LISTINGS})
    with losing_etcd(after_keys=20):
        run("restore metadata.backup --yes --cluster restoring", succeeds=False)
    record_imports()
    record_operation(endpoint)
    record_fingerprints()
    record_agent(endpoint)


def record_cache_files(store, endpoint):
    """Both have the last state. Only the changes file of ``running`` has its last two commits."""
    store.create_user("dropped", "password of dropped")
    with (
        patch("etcdmeta.store.cache_saver.SMALL_FILE_BYTES", 0),
        MetaStore.open(endpoint, timeout=TIMEOUT, cache_file="closed.cache"),
    ):
        changes = Path("closed.cache.changes")
        wait_until(changes.exists)
        store.drop_user("dropped")
        store.create_database("latest")

        def has_saved_database():
            header, _, records = changes.read_bytes().partition(b"\n")
            return b"latest" in records and b'"bytes": %d' % len(records) in header

        wait_until(has_saved_database)
        shutil.copy("closed.cache", "running.cache")
        shutil.copy(changes, "running.cache.changes")


def record_fields(store):
    """A document leaves out many kinds of records."""
    fields = {}
    for key, value in read_store_records(store).items():
        if message_type := codec._MESSAGE_TYPES.get(keys.parse_key(key)[0]):
            fields[key.decode()] = MessageToDict(message_type.FromString(value))
    write_json(Path("fields.json"), fields)


def record_imports():
    shutil.copyfile(FIXTURES / "v0.9-owners" / "small.bin", "influxdb.bin")
    data = decode(Path("influxdb.bin").read_bytes())
    for group in (group for policy in data.Databases[0].RetentionPolicies for group in policy.ShardGroups):
        del group.Shards[0].Owners[:], group.Shards[0].OwnerIDs[:]
    Path("ownerless.bin").write_bytes(data.SerializeToString())

    run("import influxdb.bin --yes --cluster imported")
    expected = {}
    with Cluster(1, unsafe_no_fsync=True) as other_etcd:
        for number, arguments in enumerate(IMPORTS):
            join, line = "node join --host here:8088", f"import {arguments} --yes"
            stopped = f"--cluster importing-{number}"
            run(f"{join} {stopped}")
            with losing_etcd(after_keys=15):
                run(f"{line} {stopped}", succeeds=False)
            assert run(f"import --list {stopped}")["items"][0]["state"] == "loading"

            finished = f"{stopped} --endpoints {other_etcd.endpoints[0]}"
            run(f"{join} {finished}")
            run(f"{line} {finished}")
            expected[arguments] = run(f"export - -o table {finished}")
    write_json(Path("imports.json"), expected)


def record_operation(endpoint):
    with MetaStore.open(endpoint, cluster="operation", timeout=TIMEOUT) as store:
        store.add_node("db-1:8088")
        store.create_database("metrics", duration="1h")
        store.create_shard_group("metrics", "autogen", at=time.time_ns())
        now = time.time_ns() + 30 * DAY
        done = store.execute(ExpireShardGroups(now=now, most=5), operation_id=new_operation_id())
    write_json(Path("operation.json"), {"id": done.operation_id, "now": now, "revision": done.revision})


def record_fingerprints():
    samples = [command for request in create_base().requests for command in request if command.NAME in COMMANDS]
    samples += [ExpireShardGroups(now=NOW, most=1)]
    wire = {command.fingerprint().hex(): MessageToDict(command_to_wire(command)) for command in samples}
    write_json(Path("fingerprints.json"), wire)


def record_agent(endpoint):
    run("node join --host other:8088 --cluster agent")
    run("db create metrics --cluster agent")
    addresses = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "endpoints": (endpoint,)}
    with Agent(AgentConfig(Path("agent"), "db-2:8088", cluster="agent", labels={"zone": "b"}, **addresses)):
        wait_until(Path("agent/members.json").exists)
