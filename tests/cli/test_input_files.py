"""Files as editors and other programs write them, and files that are too large or too deep."""

import bz2
import gc
import gzip
import io
import json
import lzma
import os
import subprocess
import sys

import pytest

from etcdmeta.agent.datadir import NodeIdentity, load_identity, save_identity
from etcdmeta.agent.sources import load_sources
from etcdmeta.backup.document import write_document
from etcdmeta.backup.file import MAGIC
from etcdmeta.backup.import_source import read_source
from etcdmeta.cli.main import main
from etcdmeta.errors import ConfigurationInvalid, MessageTooLarge
from etcdmeta.influxdb import rules
from etcdmeta.influxdb.importing import decode
from etcdmeta.influxdb.pb.meta_pb2 import Data
from etcdmeta.influxdb.sources import SourceUnreadable
from etcdmeta.influxql.parser import parse_query
from etcdmeta.reading import read_password, read_pem
from etcdmeta.replication.gate_file import Floor, GateFile
from etcdmeta.store.cache_file import load_snapshot
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.sizes import each_value_once

pytestmark = mostly_in_process

DOCUMENT = """{
"apiVersion": "etcdmeta/v1", "kind": "ClusterDocument", "counters": {},
"nodes": [{"id": "1", "host": "a:1"}, {"id": "2", "host": "b:1", "state": "joined"}],
"databases": [{"id": "3", "name": "m", "defaultPolicy": "p", "policies": [{
  "id": "4", "name": "p", "duration": "0s", "durationNs": 0, "replicas": 1,
  "shardGroupDuration": "168h", "shardGroupDurationNs": 604800000000000,
  "groups": [{"id": "5", "start": "2026-01-01", "end": "2026-01-02",
    "shards": [{"id": "6", "owners": [{"nodeId": "1", "status": "active"}]}]}]}]}]}
"""
GROUP_DURATION = '"168h", "shardGroupDurationNs": 604800000000000', '"0s", "shardGroupDurationNs": 0'
COUNTERS = dict.fromkeys(["Term", "Index", "ClusterID", "MaxNodeID", "MaxShardGroupID", "MaxShardID"], 1)


def imported(content):
    return write_document(read_source("-", io.BytesIO(content), now=1, timeout=1).metadata)


@pytest.mark.parametrize(
    ("encoding", "newline"),
    each_value_once(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"], ["\n", "\r\n", "\r"]),
)
def test_text_in_any_unicode_encoding(cli, tmp_path, encoding, newline):
    def save(text):
        (tmp_path / "file").write_text(text, encoding, newline=newline)
        return tmp_path / "file"

    for text in ("pä Ċss ", "pä Ċss \n", "pä Ċss \nsecond line\n"):
        assert read_password(io.BytesIO(save(text).read_bytes())) == "pä Ċss "
    assert imported(save(DOCUMENT).read_bytes()) == imported(DOCUMENT.encode())
    assert "blue" in cli("config", "show", "--config", str(save('# ä\ncluster = "blue"\n'))).out
    assert read_pem(save("-----BEGIN\nx\n")) == b"-----BEGIN\nx\n"


def test_a_byte_order_mark_is_not_part_of_the_input(etcd_cli, tmp_path):
    file = tmp_path / "password"
    file.touch(0o600)
    file.write_text("secret\r\n", "utf-8-sig")
    etcd_cli("cluster", "init")
    assert etcd_cli("user", "create", "u", "--password-file", str(file)).code == 0
    assert etcd_cli("user", "verify", "u", env={"ETCDMETA_USER_PASSWORD": "secret"}).code == 0
    assert etcd_cli("query", "-", "-o", "name", stdin="\ufeffSHOW USERS\r\n").lines == ["u"]


def test_a_closed_standard_input_is_empty(environ, monkeypatch, capsys):
    monkeypatch.setattr(gc, "set_threshold", lambda _: None)
    monkeypatch.setattr(os, "environ", environ)
    monkeypatch.setattr(sys, "stdin", None)  # as Python sets it after `<&-`
    code = main(["query", "-"])
    sys.stdin.close()
    assert (code, "no statement" in capsys.readouterr().err) == (2, True)


def test_a_gate_file_with_other_line_ends(tmp_path):
    gate = GateFile(tmp_path / "gate")
    gate.write(Floor(1, 2, 3, 4))
    gate.path.write_text(gate.path.read_text(), "utf-8-sig", newline="\r\n")
    assert gate.read() == Floor(1, 2, 3, 4)
    gate.close()


def test_documents_that_mean_the_same():
    for text in (
        json.dumps(dict(reversed(json.loads(DOCUMENT).items())), indent=100),
        DOCUMENT.replace("active", "Active").replace("joined", "JOINED"),
        DOCUMENT.replace(*GROUP_DURATION),
    ):
        assert imported(text.encode()) == imported(DOCUMENT.encode())


@pytest.mark.long
def test_documents_get_the_rules_of_every_source(etcd_cli, tmp_path):
    def run(old, new, *options):
        (tmp_path / "d").write_text(DOCUMENT.replace(old, new))
        return etcd_cli("import", str(tmp_path / "d"), *options)

    for old, new, code, cause in [
        (*GROUP_DURATION, 4, "policies[0].shardGroupDuration: it is 0"),
        ('{\n"api', '// mine\n{"api', 2, "line 1 column 1"),
        ("active", "aktiv", 4, "owners[0].status: 'aktiv'"),
        ('"m"', '"m\\nn"', 4, "databases[0].name: 'm\\nn'"),
        ('"p"', '""', 4, "empty-name"),
        ('"6"', '"0"', 4, "shards[0].id: it is 0"),
        ('"6"', f'"{2**63}"', 4, "no-ids-left"),
        ("b:1", "A:1", 4, "same-address"),
        ("{}", '{"shard": "2"}', 4, "counter-too-low"),
        ('"2026-01-01"', "20260101", 2, "groups[0].start"),
        ('"2026-01-01"', '"now"', 2, "groups[0].start"),
        ('"start"', '"deletedAt": 0, "start"', 2, "groups[0].deletedAt"),
        ('"start"', '"truncatedAt": "0", "start"', 2, "groups[0].truncatedAt"),
        ('"active"', '"failed", "status": "active"', 2, "'status' twice"),
        ('"active"}', '"active"}, {"nodeId": "1"}', 2, "owner twice"),
    ]:
        result = run(old, new, "--strict")
        assert (result.code, cause in result.err) == (code, True), result
    assert run(*GROUP_DURATION, "--strict", "--db", "m").code == 4
    assert etcd_cli("db", "list").code == 3  # there is still no cluster
    assert run("{}", '{"shard": "2"}', "--yes").code == 0
    (group,) = etcd_cli("group", "create", "m", "--at", "now", "-o", "json").items
    assert int(group["shards"][0]["id"]) > 6


@pytest.mark.long
def test_files_that_are_taken_for_backups_are_named(etcd_cli, tmp_path):
    for content, kind in [
        (gzip.compress(MAGIC), "with gzip"),
        (bz2.compress(MAGIC), "with bzip2"),
        (lzma.compress(MAGIC, preset=0), "with xz"),
        (bytes(16) + bytes.fromhex("edda0ced"), "snapshot of etcd"),
    ]:
        (tmp_path / "f").write_bytes(content)
        for command in ("restore", "cluster recover", "import"):
            result = etcd_cli(*command.split(), str(tmp_path / "f"))
            assert (result.code, kind in " ".join(result.err.split())) == (2, True), result


def test_the_limit_of_an_agents_small_files(tmp_path, caplog):
    identity, sources = tmp_path / "identity", tmp_path / "sources"
    save_identity(identity, NodeIdentity(bytes(32), 1, 2, "c"))
    sources.write_text('{"participates": false, "agents": ["a:1"]}')

    def pad(size):
        for path in identity, sources:
            path.write_bytes(path.read_bytes().ljust(size))

    pad(2**20)
    assert (load_identity(identity).node_id, load_sources(sources).agents) == (1, ("a:1",))
    pad(2**20 + 1)
    with pytest.raises(ConfigurationInvalid, match="1 MiB"):
        load_identity(identity)
    assert load_sources(sources) is None
    assert "1 MiB" in caplog.text


def test_the_limit_of_problems_spares_those_that_every_shard_can_have(monkeypatch):
    monkeypatch.setattr(rules, "MAX_PROBLEMS", 1)
    text = DOCUMENT.replace(*GROUP_DURATION).replace('{"nodeId": "1", "status": "active"}', "")
    assert imported(text.encode())
    with pytest.raises(SourceUnreadable, match=r"too many problems, such as counters\.shard"):
        imported(text.replace("{}", '{"shard": "2"}').encode())


def test_statements_behind_the_limit_are_not_parsed():
    assert len(parse_query("SHOW USERS;" * 3, limit=3)) == 3
    with pytest.raises(MessageTooLarge):
        parse_query("SHOW USERS;" * 60_000 + "nonsense", limit=1000)


@pytest.mark.long
def test_a_large_message_of_influxdb_is_checked_like_a_small_one():
    groups = [{"ID": n, "StartTime": n, "EndTime": n + 1, "DeletedAt": 0} for n in range(10_000)]
    policy = {"Name": b"p", "Duration": 0, "ShardGroupDuration": 1, "ReplicaN": 1, "ShardGroups": groups}
    data = Data(**COUNTERS, Databases=[{"Name": b"d", "DefaultRetentionPolicy": b"", "RetentionPolicies": [policy]}])
    assert decode(data.SerializeToString()) == data
    data.Databases[0].RetentionPolicies[0].ShardGroups[9000].ClearField("ID")
    with pytest.raises(SourceUnreadable, match=r"Databases\[0\].RetentionPolicies\[0\].ShardGroups\[9000\].ID"):
        decode(data.SerializePartialToString())


# The cap counts from what the process has after one import, because threads reserve addresses for each CPU.
CAPPED = """
import io, json, os, resource, sys
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession

def call(line):
    with open("huge") as stdin:
        session = CliSession(None, stdin, io.StringIO(), io.StringIO())
        return run(session, line.split()), session.stderr.getvalue()

call("import good --dry-run")
most = int(open("/proc/self/statm").read().split()[0]) * os.sysconf("SC_PAGESIZE") + (200 << 20)
resource.setrlimit(resource.RLIMIT_AS, (most, most))
resource.setrlimit(resource.RLIMIT_CPU, (30, 30))
print(json.dumps([call(line) for line in sys.argv[1:]]))
"""


@pytest.mark.long
@pytest.mark.soak
@on_real_etcd
def test_refusals_need_little_memory_and_time(tmp_path, environ, etcd_cluster, etcd_prefix):
    start, data = b'{"apiVersion":"etcdmeta/v1","kind":"ClusterDocument",', Data(**COUNTERS).SerializeToString()
    files = {
        "good": DOCUMENT.encode(),
        "empty-nodes": start + b'"nodes":[' + b"{}," * 700_000 + b"{}]}",
        "number-nodes": start + b'"nodes":[' + b"1," * 1_000_000 + b"1]}",
        "keys": start + b"".join(b'"%d":0,' % n for n in range(100_000)) + b'"x":0}',
        "deep": start + b'"x":' + b"[" * 50_000,
        "empty-databases": data + b"\x2a\x00" * 5_000_000,
        "unknown-fields": data + b"\x78\x00" * 5_000_000,
        "deep.toml": b"a = " + b"[" * 50_000,
        "dotted.toml": b"a." * 100_000 + b"a = 1",
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "folder").mkdir()
    sparse = ("huge", b"", 3), ("folder/meta.db", b"", 3), ("backup", MAGIC, 3), ("legal", MAGIC, 1), ("json", start, 5)
    for name, head, gibibytes in sparse:
        (tmp_path / name).touch(0o600)
        with (tmp_path / name).open("wb") as file:
            file.write(head.ljust(4096))
            file.truncate(gibibytes << 30)
    causes = {
        "import empty-nodes": "empty objects",
        "import number-nodes": "nodes[0]",
        "import keys": "1000 keys",
        "import deep": "64 levels",
        "import empty-databases": "lacks the field Databases[0].Name",
        "import unknown-fields": "200,000 unknown fields",
        "import huge": "256 MiB",
        "import -": "256 MiB",
        "import folder": "256 MiB",
        "import json": "4,096 MiB",
        "restore huge": "not a backup",
        "restore backup": "2,048 MiB",
        "restore legal": "memory",
        "cluster recover huge": "no metadata of a cluster",
        "query -": "16 MiB",
        "user create u --password-file huge": "4096 bytes",
        "db list --config huge": "1 MiB",
        "db list --config deep.toml": "64 levels",
        "db list --config dotted.toml": "64 levels",
    }
    environ |= {"ETCDMETA_ENDPOINTS": etcd_cluster.endpoints[0], "ETCDMETA_CLUSTER": etcd_prefix}
    environ |= {"ETCDMETA_TIMEOUT": "90s", "MALLOC_ARENA_MAX": "1"}
    command = [sys.executable, "-c", CAPPED, "import good", *causes]
    valid, *refused = json.loads(subprocess.check_output(command, cwd=tmp_path, env=environ))
    assert valid[0] == 0, valid
    for (line, cause), (code, message) in zip(causes.items(), refused, strict=True):
        assert (code, cause in message) == (2, True), (line, message)
    assert load_snapshot(tmp_path / "huge", "default") is None
