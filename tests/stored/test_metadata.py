"""Today's code opens the metadata that each release has stored. `tests.stored.recorder.metadata` wrote it."""

import json
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.backup.document import write_document
from etcdmeta.cache.metadata import ClusterMetadata
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.embedded.ports import PortLease
from etcdmeta.records import codec, keys
from etcdmeta.rpc.commands import command_from_wire
from etcdmeta.rpc.pb import agent_pb2
from tests.backup.sample_cluster import read_store_records
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.stored.files import copy_files, read_json
from tests.stored.recorded import FOLDER, RELEASES, older_ones_long, readdress_agent, run_command, since, start_etcd

CONTENT = ("nodes", "databases", "users", "customRecords")
OF_THE_MOMENT = r"^/(asOf|ageSeconds|revision|warnings)|/why$"
CHANGED_BY_IMPORT = r"/(databases|policies)/\d+/id$|/joinedAt$"


class Stored(NamedTuple):
    release: str
    endpoint: str
    folder: Path

    def read(self, name):
        return read_json(self.folder / name)

    def open(self, cluster="default"):
        return MetaStore.open(self.endpoint, cluster=cluster, timeout=TIMEOUT)

    def run(self, line, cluster="default"):
        return run_command(self.endpoint, self.folder, f"{line} --cluster {cluster}")

    def export(self, cluster="default"):
        return self.run("export - -o table", cluster)


@pytest.fixture(scope="module", params=older_ones_long(RELEASES))
def stored(request, tmp_path_factory, etcd_binaries):
    """The tests of one release share its etcd. Each changes only a cluster that no other one uses."""
    folder = copy_files(FOLDER / request.param / "metadata", tmp_path_factory.mktemp("stored"))
    with start_etcd(folder, etcd_binaries) as endpoint:
        yield Stored(request.param, endpoint, folder)


@pytest.fixture(autouse=True)
def _in_folder(stored, monkeypatch):
    monkeypatch.chdir(stored.folder)


@pytest.fixture
def closed_port():
    lease = PortLease("127.0.0.1", 1)
    yield f"127.0.0.1:{lease.ports[0]}"
    lease.release()


def flatten(value, path=""):
    """Returns the values of a JSON document by their paths. A list also has its length."""
    if not isinstance(value, dict | list):
        return {path: value}
    parts = value.items() if isinstance(value, dict) else [("length", len(value)), *enumerate(value)]
    return {inner: leaf for key, part in parts for inner, leaf in flatten(part, f"{path}/{key}").items()}


def find_differences(expected, found, ignore="^$"):
    """``found`` may have more keys."""
    found = flatten(found)
    pairs = {path: (value, found.get(path)) for path, value in flatten(expected).items()}
    return {path: pair for path, pair in pairs.items() if pair[0] != pair[1] and not re.search(ignore, path)}


def select_content(document):
    return {key: document[key] for key in CONTENT if key in document}


def test_records_in_etcd(stored):
    assert find_differences(stored.read("document.json"), stored.export(), "^/counters/plan") == {}
    for line, printed in stored.read("listings.json").items():
        assert find_differences(printed, stored.run(line), OF_THE_MOMENT) == {}, line
    with stored.open() as store:
        assert not store.snapshot().unreadable
        assert store.verify_password("ann", "password of ann")
        records = read_store_records(store)
    if (stored.folder / "fields.json").exists():
        for key, fields in stored.read("fields.json").items():
            message_type = codec._MESSAGE_TYPES[keys.parse_key(key.encode())[0]]
            assert MessageToDict(message_type.FromString(records[key.encode()])) == fields, key


@pytest.mark.parametrize(
    ("line", "cluster", "ignore"),
    [
        ("restore metadata.backup", "restored", "^$"),
        ("restore metadata.backup", "restoring", "^$"),
        ("import metadata.backup", "from-backup", CHANGED_BY_IMPORT),
        ("import document.json", "from-document", CHANGED_BY_IMPORT),
    ],
    ids=["restore", "interrupted restore", "import of the backup", "import of the document"],
)
def test_backup_and_document(stored, line, cluster, ignore):
    stored.run(f"{line} --yes", cluster)
    assert find_differences(select_content(stored.read("document.json")), stored.export(cluster), ignore) == {}


def test_cache_files_without_etcd(stored, closed_port):
    expected = select_content(stored.read("document.json"))
    for file in stored.folder.glob("*.cache"):
        with MetaStore.open(closed_port, cache_file=file, wait=False) as store:
            found = json.loads(write_document(ClusterMetadata(store.snapshot(), {}, {})))
        assert find_differences(expected, found, "/hash$") == {}, file.name


def test_a_finished_import_is_not_repeated(stored):
    with stored.open("imported") as store:
        generation = store.snapshot().generation
        stored.run("import influxdb.bin --yes", "imported")
        assert store.read_consistent().generation == generation


def test_interrupted_imports_continue(stored):
    for number, (arguments, expected) in enumerate(stored.read("imports.json").items()):
        cluster = f"importing-{number}"
        stored.run(f"import {arguments} --yes", cluster)
        assert find_differences(select_content(expected), stored.export(cluster), "/(deletedAt|joinedAt)$") == {}


def test_a_committed_operation_is_recognised(stored):
    operation = stored.read("operation.json")
    with stored.open("operation") as store:
        outcome = store.execute(ExpireShardGroups(now=operation["now"], most=5), operation_id=operation["id"])
    assert (outcome.revision, outcome.result["group_ids"]) == (operation["revision"], [1])


REMOVED_COMMANDS = {"request merge", "report merge", "roll over shard group"}
"""Nobody can repeat them; see changes.md."""


def test_fingerprints_are_recognised(stored):
    """During an upgrade, the previous release must also recognise those of today."""
    for text, wire in stored.read("fingerprints.json").items():
        if wire["name"] in REMOVED_COMMANDS:
            continue
        command = command_from_wire(ParseDict(wire, agent_pb2.Command()))
        assert command.has_fingerprint(bytes.fromhex(text)), command
        if stored.release in since("0.7"):
            assert command.fingerprint().hex() == text, command


def test_an_agent_starts_as_the_same_node(stored, caplog):
    directory = stored.folder / "agent"
    readdress_agent(directory, stored.endpoint)
    identity = stored.read("agent/node.json")
    addresses = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "endpoints": (stored.endpoint,)}
    with Agent(AgentConfig(directory, "db-2:8088", cluster="agent", **addresses)) as agent:
        wait_until(lambda: agent.store.read_consistent().is_live(2))
        snapshot = agent.store.snapshot()
        assert (agent.node_id, snapshot.node(2).labels, len(snapshot.nodes())) == (2, {"zone": "b"}, 2)
        assert snapshot.cluster.restore_notice is None
    assert stored.read("agent/node.json") == identity
    assert [message for message in caplog.messages if str(directory) in message] == []
