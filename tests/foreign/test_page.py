"""The commands and requests of etcdmeta/docs/languages.md work as they are printed."""

import json
import os
import re
import shutil
import subprocess
import zipfile
from urllib.parse import quote

import grpc
import pytest

from etcdmeta import errors, new_operation_id
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.records.pb import records_pb2
from tests.agent.client import expect_error
from tests.docs.pages import ROOT, read_blocks
from tests.foreign.node import ShardMap, connect

PAGE = ROOT / "etcdmeta" / "docs" / "languages.md"
SCHEMAS = sorted(str(path.relative_to(ROOT / "schemas")) for path in (ROOT / "schemas").rglob("*.proto"))
JAVA_GETTERS = dict(re.findall(r"^\| `(\w+\.\w+)` \| `(get\w+\(\))` \|$", PAGE.read_text(), re.MULTILINE))
"""By field. protoc warns of these fields, and only renaming them would end that."""


def block(words):
    """The one code block of the page that contains these words."""
    (text,) = (found.text for found in read_blocks(PAGE) if words in found.text)
    return text


def run(script, folder, *programs):
    """Runs a script that needs these programs, and must succeed."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"{missing} not found: see .ci/run")
    environment = {"PATH": os.environ["PATH"]}  # without a proxy
    done = subprocess.run(
        ["bash", "-euc", script], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def files(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def warned_fields(stderr):
    """For each line, the field whose Java methods it is about, or else the line."""
    conflict = r'field "[\w.]+\.(\w+\.\w+)" is conflicting with another field'
    return {match[1] if (match := re.search(conflict, line)) else line for line in stderr.splitlines()}


# --- Generate a client


@pytest.fixture
def project(tmp_path):
    """A folder with a wheel that has only the schemas. .ci/run checks that the real one has the same."""
    with zipfile.ZipFile(tmp_path / "etcdmeta-1-py3-none-any.whl", "w") as wheel:
        for name in SCHEMAS:
            wheel.write(ROOT / "schemas" / name, f"etcdmeta/schemas/{name}")
    return tmp_path


@pytest.mark.long
def test_all_schemas_compile_for_go_without_a_warning(tmp_path):
    done = run(f"protoc --go_out='{tmp_path}' {' '.join(SCHEMAS)}", ROOT / "schemas", "protoc", "protoc-gen-go")
    assert done.stderr == ""
    assert len(files(tmp_path)) == len(SCHEMAS)
    assert "\npackage agentv1\n" in (tmp_path / "etcdmeta/agent/v1/node.pb.go").read_text()


@pytest.mark.long
def test_all_schemas_compile_for_java_with_the_same_names_and_only_the_documented_warnings(tmp_path):
    done = run(f"protoc --java_out='{tmp_path}' {' '.join(SCHEMAS)}", ROOT / "schemas", "protoc")
    assert warned_fields(done.stderr) == set(JAVA_GETTERS)
    assert len(JAVA_GETTERS) == 4, "give new fields names that do not conflict"
    code = "".join(path.read_text() for path in tmp_path.rglob("*.java"))
    assert [getter for getter in JAVA_GETTERS.values() if f" {getter} {{" not in code] == []
    released = ("agent/v1/Agent", "agent/v1/Node", "v1/Backup", "v1/RecordsOuterClass", "v1/Views", "influxdb/Meta")
    assert files(tmp_path) >= {f"etcdmeta/{name}.java" for name in released}


@pytest.mark.long
def test_the_commands_for_go_put_the_client_into_the_users_module(project):
    done = run(block("unzip") + block("--go_out"), project, "unzip", "protoc", "protoc-gen-go", "protoc-gen-go-grpc")
    assert done.stderr == ""
    assert files(project / "internal/agentv1") == {"agent.pb.go", "agent_grpc.pb.go", "node.pb.go", "node_grpc.pb.go"}


@pytest.mark.long
def test_the_commands_for_java_generate_the_client(project):
    done = run(block("unzip") + block("--java_out"), project, "unzip", "protoc", "grpc_java_plugin")
    assert warned_fields(done.stderr) == {field for field in JAVA_GETTERS if field.startswith("PruneLedgerResponse.")}
    classes = {"Agent.java", "Node.java", "MetadataGrpc.java", "DataNodeGrpc.java"}
    assert files(project / "src/main/java/etcdmeta/agent/v1") == classes


# --- Databases and users


@pytest.fixture
def agent(etcd_cluster, etcd_store, stack, tmp_path):
    """It starts after these users exist, because InfluxQL answers from its cache."""
    for name in ("ann", "boss", "zoë.b"):
        etcd_store.create_user(name, "correct horse", admin=name == "boss")
    for database, privilege in (("a.b", "read"), ("c", "write"), ("d", "all"), ("e", "read")):
        etcd_store.create_database(database)
        etcd_store.grant("ann", database, privilege)
    etcd_store.revoke("ann", "e", "read")
    etcd_store.grant("zoë.b", "c", "read")
    config = AgentConfig(
        data_dir=tmp_path / "agent",
        host="db-1:8088",
        listen="127.0.0.1:0",
        metrics_listen="127.0.0.1:0",
        endpoints=tuple(etcd_cluster.endpoints),
        cluster=etcd_store.cluster_name,
        services=(),
        timeout=30,
        ttl=60,
    )
    return stack.enter_context(Agent(config))


@pytest.fixture
def metadata(service, agent, stack):
    channel = stack.enter_context(grpc.insecure_channel(agent.address))
    return connect(service.file.pool.FindServiceByName("etcdmeta.agent.v1.Metadata"), channel)


def curl(agent, script):
    """The results of the query."""
    script = script.replace(":9188", f":{agent.metrics_port}").replace("curl", "curl --user 'boss:correct horse'")
    return json.loads(run(script, ROOT, "curl").stdout)["results"]


def assert_has_metrics(store):
    policy = store.read_consistent().policy("metrics", "")
    assert (policy.duration, policy.record.has_auto_replicas) == (30 * 86400 * 10**9, True)


def test_curl_creates_a_database(agent, etcd_store):
    script = block("CREATE DATABASE")
    assert curl(agent, script) == curl(agent, script) == [{"statement_id": 0}]
    assert_has_metrics(etcd_store)
    assert "error" in curl(agent, script.replace("30d", "7d"))[0]


def test_execute_creates_a_database(agent, metadata, client, etcd_store):
    def execute(request):
        return metadata("Execute", **json.loads(request.replace("NEW-UUIDV7", new_operation_id()))).outcomes[0]

    request = block("create database")
    assert execute(request).changed
    assert_has_metrics(etcd_store)
    assert ShardMap(None, client(agent)("WatchShardMap")).default_groups(b"metrics")[0] is not None
    assert not execute(request).changed
    assert type(expect_error(lambda: execute(request.replace("30d", "7d")))[0]) is errors.DatabaseExists


@pytest.mark.long
def test_a_custom_record_is_set_and_read(metadata, etcd_store):
    def execute(**fields):
        request = json.loads(block("set record").replace("NEW-UUIDV7", new_operation_id()))
        request["operations"][0]["command"]["fields"] |= fields
        return json.loads(metadata("Execute", **request).outcomes[0].result)

    version = execute()["version"]
    key = f"/etcdmeta/{etcd_store.cluster_name}/state/db/0000000000000000/custom/=limits".encode()
    stored = records_pb2.CustomRecord.FromString(metadata("Read", key=key).kvs[0].value)
    assert (json.loads(stored.text), stored.version) == ({"series": 1000}, version)
    assert type(expect_error(execute)[0]) is errors.RecordChanged
    assert execute(if_version=version)["version"] > version


@pytest.mark.long
def test_verify_password_checks_a_password(metadata):
    request = json.loads(block('"password"'))
    assert metadata("VerifyPassword", **request).correct
    assert not metadata("VerifyPassword", **request | {"password": "wrong"}).correct
    assert not metadata("VerifyPassword", **request | {"user": "nobody"}).correct


@pytest.mark.long
def test_the_keys_of_the_page_lead_to_privileges(metadata):
    prefix = f"/etcdmeta/{metadata('Status').cluster}/state/"
    rows = re.findall(r"^\| `(\S+)` \| `etcdmeta\.v1\.(\w+)` \|", PAGE.read_text(), re.MULTILINE)

    def privilege(user, database):
        names = {"USER": user, "DATABASE": database}
        words = {word: quote(name, safe="").replace(".", "%2E") for word, name in names.items()}
        for key, message in rows:
            found = metadata("Read", key=(prefix + re.sub("[A-Z_]+", lambda word: words[word[0]], key)).encode()).kvs
            if not found:
                return "none"
            record = getattr(records_pb2, message).FromString(found[0].value)
            if message == "NameRef":
                words[key.partition("=")[2] + "_ID"] = f"{record.id:016x}"
            elif message == "User" and record.admin:
                return "admin"
        return record.privilege

    assert [privilege("ann", name) for name in ("a.b", "c", "d", "e")] == ["read", "write", "all", "none"]
    assert privilege("zoë.b", "c") == "read"
    assert privilege("boss", "c") == "admin"
    assert privilege("zoë.b", "d") == privilege("nobody", "c") == privilege("ann", "missing") == "none"
