"""A server starts, stops, ends by itself, and guards its port."""

import asyncio
import json
import pickle
import queue
import ssl
import subprocess
import sys
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from aiohttp import web

from etcdmeta import Job, errors
from etcdmeta.agent import AgentConfig
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.embedded import TlsFiles
from etcdmeta.shard_server import Engine, Entry, ShardServer, wire
from tests.agent import certs
from tests.rigs.nodes import NOW, make_points
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine
from tests.shard_server.rig import SERIES, expect_refusal, fail, hanging, make_times, query, stored, write


@pytest.mark.long
@pytest.mark.usefixtures("unforked")
def test_a_program_with_tls_and_a_password_imports_nothing_of_rows(rig, etcd_cluster_factory, tmp_path):
    tls = rig.tls
    etcd = etcd_cluster_factory(1, tls=TlsFiles(tls.client_ca, tls.cert, tls.key), extra_args=["--bcrypt-cost=4"])
    etcd.enable_auth("correct-horse")
    common = AgentConfig(endpoints=tuple(etcd.endpoints), listen="127.0.0.1:0", tls=tls, ttl=TIMEOUT, timeout=TIMEOUT)
    common = replace(common, cacert=str(tls.client_ca), cert=str(tls.cert), key=str(tls.key))
    common = replace(common, user="root", password="correct-horse")
    configs = [replace(common, data_dir=tmp_path / name / "agent", host=rig.reserve_address()) for name in "abc"]
    done = subprocess.run(
        [sys.executable, "-m", "tests.shard_server.program"],
        input=pickle.dumps((configs, make_times(), NOW)),
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
        timeout=2 * TIMEOUT,
        check=True,
    )
    assert json.loads(done.stdout) == {"answers": ["ff00ff01ff02"] * 3, "stored": [0, 3, 3], "imported": []}


def test_a_plain_with_serves_and_frees_the_folders(rig):
    server = rig.make_server()
    with pytest.raises(errors.Unavailable, match="not started"):
        asyncio.run(server.write("logs", "", []))
    with server:
        shard = rig.create_shard(replicas=1)
        write(server, shard, b"first")
    with pytest.raises(errors.StoreClosed):
        query(server, shard)
    with rig.make_successor(server) as successor:
        assert query(successor, shard) == b"first"


def test_an_incomplete_or_mistaken_engine_is_refused_at_once(rig, tmp_path):
    class Async(FileEngine):
        async def export(self, shard_id):
            yield b""

    class WithoutFolder(FileEngine):
        def __init__(self):
            pass

    async def on_failure(_error):
        pass

    methods = {"create", "store", "answer", "export", "merge", "salvage", "drop", "shards", "size"}
    for name in methods:
        others = dict.fromkeys(methods - {name}, lambda *_: None)
        with pytest.raises(TypeError, match=name):
            type("Incomplete", (Engine,), others)(tmp_path)
    config = rig.make_server().config
    for engine in (object(), FileEngine, WithoutFolder()):
        with pytest.raises(errors.ConfigurationInvalid, match=r"MyEngine\(folder\)"):
            ShardServer(config, engine)
    with pytest.raises(errors.ConfigurationInvalid, match=r"Async\.export is async"):
        ShardServer(config, Async(tmp_path))
    for size in (lambda *_: 0, lambda engine, shard_id: engine.file(shard_id).stat().st_size):
        with pytest.raises(errors.ConfigurationInvalid, match="return None for a shard that does not exist"):
            ShardServer(config, type("WrongSize", (FileEngine,), {"size": size})(tmp_path))
    with pytest.raises(errors.ConfigurationInvalid, match="on_failure"):
        ShardServer(config, FileEngine(tmp_path), on_failure=on_failure)


@pytest.mark.long
def test_a_node_starts_and_heals_although_a_file_of_all_shards_is_damaged(rig, shard):
    class WithCatalog(FileEngine):
        def size(self, shard_id):
            if "salvage" not in self.calls:
                raise errors.ShardDamaged("the catalog is cut off")
            return super().size(shard_id)

    shard.owners[0].stop()
    owner = rig.make_successor(shard.owners[0], storage=WithCatalog)
    owner.start()
    assert query(owner, shard) == b"first"
    wait_until(lambda: "salvage" in owner.storage.calls and stored(owner, shard) == [b"first"])


@pytest.mark.long
def test_the_program_learns_that_its_node_was_removed(rig):
    failures = queue.Queue()
    stopped, removed = rig.start_servers(2, on_failure=failures.put)
    twin = rig.make_successor(removed, on_failure=failures.put)
    with pytest.raises(errors.ConfigurationInvalid, match="another worker"):
        twin.start()
    rig.do(f"node remove {removed.node_id} --yes")
    assert isinstance(failures.get(timeout=TIMEOUT), errors.NodeRemoved)
    with pytest.raises(errors.StoreClosed, match=r"has ended.*removed"):
        asyncio.run(removed.write("logs", "", []))
    with pytest.raises(errors.NodeRemoved):
        removed.stop()
    with pytest.raises(errors.NodeRemoved):
        rig.make_successor(removed, on_failure=failures.put).start()
    stopped.stop()
    assert failures.empty(), "neither a refused start nor a stop is a failure of a running node"


@pytest.mark.long
def test_a_job_writes_through_its_server(rig):
    def note(run):
        run.node.store.create_database("logs")
        asyncio.run(run.node.write("logs", "", [Entry(NOW, SERIES, b"from the job")]))
        has_run.set()

    has_run = threading.Event()
    (server,) = rig.start_servers(1, jobs=[Job("note", "1h", note)], times=make_times(job_takeover=0))
    assert has_run.wait(TIMEOUT)
    assert asyncio.run(server.query("logs", "", NOW, NOW + 1, b"")) == [b"from the job"]


@pytest.mark.long
@pytest.mark.parametrize("method", ["store", "answer"])
def test_a_server_stops_although_its_engine_hangs(rig, method):
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(server, shard, b"first")
    with hanging(server, method) as is_hanging:
        request = rig.background.submit(write if method == "store" else query, server, shard, b"second")
        assert is_hanging.wait(TIMEOUT)
        server.stop(TIMEOUT)
        assert isinstance(request.exception(TIMEOUT), errors.StoreClosed)
        with pytest.raises(errors.EtcdMetaError, match="gate"):  # A late call must not meet the next server.
            rig.make_successor(server).start()


@pytest.mark.long
def test_only_nodes_may_use_the_port_and_probes_find_that_out(rig, shard, tmp_path):
    owner = shard.owners[0]
    stranger = certs.write(tmp_path / "stranger", rig.authority.client("a.example"), rig.authority.pem)
    context = ssl.create_default_context(cafile=stranger.client_ca)
    context.load_cert_chain(stranger.cert, stranger.key)
    for method, path in (("POST", wire.WRITE_PATH), ("POST", wire.QUERY_PATH), ("GET", wire.EXPORT_PATH)):
        with closing(HTTPSConnection(owner.config.host, context=context, timeout=TIMEOUT)) as connection:
            connection.request(method, f"{path}?ticket={shard.ticket(owner)}")
            assert connection.getresponse().status == 403

    async def probe(tls, node_id):
        client = wire.EntryPeers(None, ServerCertificates(tls))
        try:
            return await client.probe(node_id, owner.config.host)
        finally:
            await client.close()

    assert asyncio.run(probe(rig.tls, owner.node_id)) == ""
    assert asyncio.run(probe(rig.tls, 99)) == f"n{owner.node_id} answers there"
    assert "refuses the names" in asyncio.run(probe(stranger, owner.node_id))


@pytest.mark.long
def test_a_route_of_a_node_with_rows_cannot_acknowledge_entries(rig):
    async def accept_anything(_request):
        return web.Response(status=204)

    routes = [web.route("*", "/{path:.*}", accept_anything)]
    (with_rows,) = rig.start_nodes(1, config={"tls": rig.tls}, routes=lambda _: routes)
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=2)
    write(server, shard, b"first")
    assert shard.statuses()[with_rows.node_id] != "active"
    assert stored(server, shard) == [b"first"]


@pytest.mark.long
def test_a_server_names_a_node_of_another_kind(rig):
    (with_rows,) = rig.start_nodes(1, config={"tls": rig.tls}, routes=None)
    shard_with_rows = rig.create_shard(replicas=1)
    (server,) = rig.start_servers(1, times=make_times(problem_look=0.05, lasting_problem=0.1))
    with pytest.raises(errors.ShardUnavailable, match="is another kind of node"):
        query(server, shard_with_rows)
    rig.wait_for(lambda now: "it is not a ShardServer" in str(now.liveness(server.node_id)))

    rig.store.begin_copy(shard_with_rows.id, with_rows.node_id, server.node_id)
    rig.wait_for(lambda now: "is another kind of node" in now.shard(shard_with_rows.id).owner(server.node_id).reason)


@pytest.mark.long
def test_a_node_of_another_kind_gets_a_clear_refusal(rig):
    rig.start_servers(1)
    shard_with_entries = rig.create_shard(replicas=1)
    (with_rows,) = rig.start_nodes(1, config={"tls": rig.tls}, routes=None)
    expect_refusal(partial(with_rows.write, shard_with_entries.database, make_points(1)), "this is a ShardServer")
    with pytest.raises(errors.ShardUnavailable, match="this is a ShardServer"):
        list(with_rows.read(shard_with_entries.database))


@pytest.mark.long
def test_requests_are_counted_and_lasting_failures_reach_the_screens(rig):
    def fails_and_is_reported():
        with pytest.raises(errors.ShardUnavailable):
            query(server, shard)
        return "reads" in rig.run("health").text

    (server,) = rig.start_servers(1, times=make_times(problem_look=0.05, lasting_problem=0.5))
    shard = rig.create_shard(replicas=1)
    write(server, shard, b"first", b"second")
    assert server._metrics.registry.get_sample_value("etcdmeta_points_written_total") == 2
    assert "reads" not in rig.run("health").text
    server.storage.before["answer"] = fail
    wait_until(fails_and_is_reported)


def test_the_first_failed_request_is_logged_and_counted(rig, caplog):
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(server, shard, b"first")
    server.storage.before["answer"] = fail
    with pytest.raises(errors.ShardUnavailable):
        query(server, shard)
    assert f"queries begin to fail (database {shard.database}): " in caplog.text
    labels = {"operation": "query", "reason": "unavailable"}
    assert server._metrics.registry.get_sample_value("etcdmeta_refused_requests_total", labels) == 1
