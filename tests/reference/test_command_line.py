"""The options of ``python -m etcdmeta.reference``, and the starts that it refuses."""

import math
import os
import shlex
import subprocess
import sys
import urllib.request
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web

from etcdmeta import MetaStore, reference
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli import node_program
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import Job, ShardStorage
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.docs.pages import CommandLine

REQUIRED = "--data-dir", "db", "--host", "127.0.0.1:8088"


@pytest.fixture
def program(monkeypatch, tmp_path):
    """Runs the command line in this process, but starts no node. Returns the exit code and the node's arguments."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(node_program, "DatabaseNode", lambda config, storage, **more: (config, storage, more))

    def call(*arguments, storage=Storage, jobs=(), variables=None):
        nodes = []

        def main(program):
            session = CliSession(variables or {"ETCDMETA_CONFIG": os.devnull}, stdout=sys.stdout, stderr=sys.stderr)
            return run(session, list(arguments), program)

        monkeypatch.setattr(node_program, "_run_node", lambda _, node, url: nodes.append(node))
        monkeypatch.setattr(node_program, "main", main)
        return node_program.run_node_program(storage, make_routes, jobs=jobs), *nodes

    return call


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), {"listen": "127.0.0.1:0", "ttl": 10, "delegate": False, "metrics_listen": None, "data_url": None}),
        (("--ttl", "1m"), {"ttl": 60}),
        (("--metrics", "8086"), {"metrics_listen": "127.0.0.1:8086", "data_url": "http://127.0.0.1:8088"}),
        (("--endpoints", "a:1, b:2"), {"endpoints": ("a:1", "b:2")}),
    ],
)
def test_flags_configure_the_agent(program, arguments, expected):
    code, (config, _, _) = program(*REQUIRED, *arguments)
    assert (code, {name: getattr(config, name) for name in expected}) == (0, expected)


@pytest.mark.parametrize(
    ("text", "seconds"), [("1", 1), ("0", 0), ("0.5", 0.5), ("1h", 3600), ("inf", math.inf), ("INF", math.inf)]
)
def test_grace(program, text, seconds):
    _, (_, _, more) = program(*REQUIRED, "--grace", text)
    assert more["grace"] == seconds


@pytest.mark.parametrize("more", ["", "--endpoints b:2", "--delegate"])
def test_join_means_the_same_as_for_an_agent(program, monkeypatch, more):
    arguments = *REQUIRED, "--join", "a:1", "--listen", "127.0.0.1:0", *more.split()
    agents = []
    monkeypatch.setattr("etcdmeta.agent.process.StandaloneAgent", lambda config, **_: config)
    monkeypatch.setattr("etcdmeta.agent.process.run", agents.append)
    assert run(CliSession({"ETCDMETA_CONFIG": os.devnull}), ["agent", "run", *arguments]) == 0
    _, (config, _, _) = program(*arguments)
    assert (config.join, config.delegate) == (("a:1",), more == "--delegate")
    assert [replace(config, data_dir=Path("db"), disk=None)] == agents


@pytest.mark.parametrize(
    ("variables", "file", "text"),
    [
        ({"ETCDMETA_NO_SYNC": "perhaps"}, "", "ETCDMETA_NO_SYNC"),
        ({"ETCDMETA_TIMEOUT": "soon"}, "", "ETCDMETA_TIMEOUT"),
        ({}, '[agent]\nttl = "soon"', "--ttl: 'soon'"),
    ],
)
def test_a_bad_setting_stops_the_node(program, tmp_path, capsys, variables, file, text):
    (tmp_path / "config.toml").write_text(file)
    assert program(*REQUIRED, variables={"ETCDMETA_CONFIG": "config.toml", **variables}) == (2,)
    assert text in capsys.readouterr().err


def test_the_node_gets_the_jobs_unless_two_have_one_name(program):
    job = Job("means", "1m", print)
    _, (_, _, more) = program(*REQUIRED, jobs=[job])
    assert more["jobs"] == (job,)
    assert program(*REQUIRED, jobs=[job, job]) == (2,)


def test_folders_and_defaults(program):
    _, (config, storage, more) = program(*REQUIRED, "--shard-files", "lost")
    assert (str(config.data_dir), str(storage.folder)) == ("db/agent", "db/shards")
    assert (more["grace"], more["shard_files"]) == (86400, "lost")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--grace", "-1"), "at least 0"),
        (("--grace", "nan"), "at least 0"),
        (("--grace", "soon"), "'soon' is not a duration"),
        (("--end", "a:1"), "No such option: --end"),
        (("--ttl", "60"), "write 60s"),
        (("--verify-every", "60"), "write 60s"),
        (("--host", "nowhere"), "the port is missing"),
        (("--shard-files", "some"), "'intact', 'lost'"),
        (("--data-dir", "odd/shards"), "choose another --data-dir"),
        (("--data-dir", "odd"), "choose another --data-dir"),
    ],
)
def test_invalid_option_names_a_way_out(program, tmp_path, capsys, arguments, text):
    (tmp_path / "odd").mkdir()
    (tmp_path / "odd" / "shards").touch()
    assert program(*REQUIRED, *arguments) == (2,)
    printed = capsys.readouterr().err
    assert (text in printed, "remedy:" in printed) == (True, True), printed


def test_an_incomplete_storage_is_not_a_defect_of_etcdmeta(program, capsys):
    class WithoutMethods(ShardStorage):
        pass

    assert program(*REQUIRED, storage=WithoutMethods) == (2,)
    assert "cannot create the storage" in capsys.readouterr().err


def test_sqlite_does_not_start_on_parquet_shards(program, capsys, monkeypatch, tmp_path):
    ParquetStorage(tmp_path / "db" / "shards").create(7)
    with monkeypatch.context() as patch:
        patch.setattr(node_program, "run_node_program", lambda make_storage, _, **__: make_storage)
        with pytest.raises(SystemExit) as ended:
            reference.main(Storage)
    assert program(*REQUIRED, storage=ended.value.code) == (2,)
    assert "start this node with ParquetStorage" in capsys.readouterr().err


def test_help_fits_80_columns(program, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert program("--help") == (0,)
    printed = capsys.readouterr().out
    assert "--shard-files" in printed
    assert [line for line in printed.splitlines() if len(line) > 80] == []


@pytest.mark.long
def test_node_takes_over_from_an_agent(etcd_cluster, etcd_prefix, tmp_path):
    """It keeps the identity, takes its options from the agent's file, and serves the status page."""
    endpoint = etcd_cluster.endpoints[0]
    lease = PortLease("127.0.0.1", 1)
    with reference_nodes(1, tmp_path) as (node,), MetaStore.open(endpoint, cluster=etcd_prefix) as store:
        config = AgentConfig(
            data_dir=node.folder, host=node.host, listen="127.0.0.1:0", endpoints=(endpoint,), cluster=etcd_prefix
        )
        with Agent(config) as agent:
            node_id = agent.node_id
        file = tmp_path / "config.toml"
        file.write_text(
            f'[agent]\ndata-dir = "{node.folder}"\nhost = "{node.host}"\nlisten = "{node.agent}"\n'
            f'label = ["zone=a"]\nmetrics = "{lease.ports[0]}"\nttl = "60s"\n'
        )
        options = "--config", str(file), "--endpoints", endpoint, "--cluster", etcd_prefix
        node.launch([sys.executable, "-m", "etcdmeta.reference", *options])
        node.wait_until_ready()

        (member,) = store.read_consistent().nodes()
        assert (node.id, member.id, dict(member.labels)) == (node_id, node_id, {"zone": "a"})
        assert not (node.folder / "agent").exists()
        assert f"serving at {node.agent}" in node.output()
        with urllib.request.urlopen(f"http://127.0.0.1:{lease.ports[0]}/", timeout=60) as page:
            assert page.headers.get_content_type() == "text/html"
        node.stop()
    lease.release()


@pytest.mark.long
def test_refused_start_explains_itself(etcd_cluster, etcd_prefix, tmp_path):
    options = "--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix

    def check_refusal(folder, host, code, remedy, *more):
        command = [sys.executable, "-m", "etcdmeta.reference", "--data-dir", folder, "--host", host, "-q"]
        command += *options, *more
        environment = {"ETCDMETA_CONFIG": os.devnull}
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=120)
        assert (ended.returncode, remedy in ended.stderr) == (code, True), ended.stderr
        assert "Traceback" not in ended.stderr

    with reference_nodes(2, tmp_path) as (node, other):
        node.start(*options)
        with MetaStore.open(etcd_cluster.endpoints[0], cluster=etcd_prefix) as store:
            store.create_database("d")
        urllib.request.urlopen(f"http://{node.host}/write?db=d", b"m v=1 1", timeout=60).close()
        check_refusal(other.folder, node.host, 2, "choose another address with --host")
        check_refusal(node.folder, other.host, 4, "give this one its own --data-dir")
        node.stop()
        (node.shards / "gate").unlink()
        check_refusal(node.folder, node.host, 4, "start once with --shard-files ")
        node.start(*options, "--shard-files", "intact")
        assert (node.shards / "gate").exists()
        assert (node.shards / "1").is_dir()
        assert urllib.request.urlopen(f"http://{node.host}/read?db=d", timeout=60).read() == b"m v=1 1\n"
        check_refusal(other.folder, "a..b:80", 2, "cannot be resolved", "--insecure")


@pytest.mark.long
def test_node_leaves_with_its_own_data_dir(etcd_cluster, etcd_prefix, tmp_path):
    options = "--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix
    with reference_nodes(1, tmp_path) as (node,):
        node.start(*options)
        node.stop()
    terminal = CommandLine({})
    printed = terminal.run(shlex.join(["etcdmeta", "node", "leave", "--yes", "--data-dir", str(node.folder), *options]))
    assert terminal.exit_code == 0, printed
    with MetaStore.open(etcd_cluster.endpoints[0], cluster=etcd_prefix) as store:
        assert store.read_consistent().nodes() == ()


def test_main_puts_own_routes_before_the_refusal_of_all_others(monkeypatch):
    async def count(_request):
        return web.json_response(0)

    def find_paths(_storage, routes, **_):
        return [route.path for route in routes(None)]

    monkeypatch.setattr(node_program, "run_node_program", find_paths)
    with pytest.raises(SystemExit) as ended:
        reference.main(routes=lambda _node: [web.get("/count", count)])
    assert ended.value.code[:3] == ["/count", "/write", "/read"]


def test_the_node_reports_the_disk_of_its_shards_unless_another_is_named(program):
    _, (config, storage, _) = program(*REQUIRED)
    assert config.disk == storage.folder
    _, (config, _, _) = program(*REQUIRED, "--disk", "other", "--weight", "2.5")
    assert (config.disk.name, config.weight) == ("other", 2.5)
