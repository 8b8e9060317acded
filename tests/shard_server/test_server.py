"""The data plane serves an engine that knows no rows. All servers here have mutual TLS."""

import asyncio
import json
import pickle
import ssl
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from dataclasses import fields, replace
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from aiohttp import web

from etcdmeta import errors
from etcdmeta.agent import AgentConfig
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.embedded import TlsFiles
from etcdmeta.shard_server import wire
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.server import ShardServer
from tests.agent import certs
from tests.rigs.nodes import NOW, NodeRig, Shard
from tests.rigs.times import patient_times, without_patience
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import REFUSED, FileEngine

SERIES = "web"


def make_times():
    patient = patient_times(first_retry=0.02)
    return DataPlaneTimes(**{field.name: getattr(patient, field.name) for field in fields(DataPlaneTimes)})


class ServerRig(NodeRig):
    """Its nodes are `ShardServer`s, unless they are made with ``routes``. A server's ``storage`` is its engine."""

    def __init__(self, endpoints, name, folder):
        super().__init__(endpoints, name, folder)
        self.authority = certs.Authority()
        self.tls = certs.write(folder / "tls", self.authority.server(), self.authority.pem)

    def start_servers(self, count):
        servers = [self.make_node(config={"tls": self.tls}, storage=FileEngine) for _ in range(count)]
        list(self.background.map(ShardServer.start, servers))
        return servers

    def _add(self, config, storage, options):
        if "routes" in options:
            return super()._add(config, storage, options)
        server = ShardServer(config, storage, grace=0, times=make_times())
        server.storage = storage
        self._resources.callback(server.stop, TIMEOUT)
        self.nodes.append(server)
        return server

    def create_shard(self, replicas):
        database = self.create_database(replicas)
        group = self.store.create_shard_group(database, "", NOW)
        for node in self.running_nodes():
            node.store.read_consistent()
        return Shard(self, database, group.id, self.store.snapshot().route(database, "", NOW, series=SERIES).shard.id)


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with ServerRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


@pytest.fixture
def shard(rig):
    """It has two owners and the entry b"first". A third server owns nothing of it."""
    rig.start_servers(3)
    shard = rig.create_shard(replicas=2)
    write(shard.others[0], shard, b"first")
    return shard


def write(server, shard, *data, first=0):
    entries = [Entry(NOW + first + number, SERIES, each) for number, each in enumerate(data)]
    asyncio.run(server.write(shard.database, "", entries, timeout=TIMEOUT))


def query(server, shard, request=b"", start=NOW, end=NOW + 1000, **options):
    return b"".join(asyncio.run(server.query(shard.database, "", start, end, request, **options)))


def stored(server, shard):
    return [data for _, data in server.storage.load(shard.id)]


def fail():
    raise OSError("the disk has failed")


@contextmanager
def hanging(server, method):
    """Yields an event that is set when a call hangs."""
    reached, released = threading.Event(), threading.Event()
    server.storage.before[method] = lambda: (reached.set(), released.wait(4 * TIMEOUT))
    try:
        yield reached
    finally:
        del server.storage.before[method]
        released.set()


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


def test_any_bytes_reach_both_owners_and_come_back_through_each_server(rig, shard):
    # Some look like an error, a sign of life or the end on the wire. The last needs several pages.
    data = [b"E{}", b"[]", b"", bytes(8), bytes(range(256)) * 9000]
    for server in rig.nodes:
        write(server, shard, *data, first=1)
    assert [stored(server, shard) for server in (*shard.owners, *shard.others)] == [[b"first", *data]] * 2 + [[]]
    for server in rig.nodes:
        assert query(server, shard) == b"".join([b"first", *data])
        assert query(server, shard, b"E{") == b"E{}"
        assert query(server, shard, start=NOW + 2, end=NOW + 3) == b"[]"
        assert query(server, shard, b"nothing") == b""


@pytest.mark.long
def test_calls_for_one_shard_never_overlap(rig, shard):
    def work(number):
        server, data = rig.nodes[number % 3], b"<%d>" % number
        write(server, shard, data, first=number)
        assert query(server, shard, data) == data

    list(rig.background.map(work, range(60)))
    assert [server.storage.overlaps for server in rig.nodes] == [[]] * 3


@pytest.mark.long
def test_a_query_turns_to_the_next_owner_and_fails_only_without_one(rig, shard):
    first, second = shard.owners
    first.storage.before["answer"] = fail
    assert [query(server, shard) for server in rig.nodes] == [b"first"] * 3
    second.storage.before["answer"] = fail
    for server in rig.nodes:
        with pytest.raises(errors.ShardUnavailable, match=r"(node \d: the storage failed.*){2}"):
            query(server, shard)


@pytest.mark.long
def test_an_engine_may_refuse_a_request_and_must_answer_with_bytes(rig, shard):
    def answer(_shard_id, request, *_):
        if request == b"invalid":
            raise errors.InvalidQuery("the request makes no sense")
        return {b"None": None, b"text": "text"}[request]

    for owner in shard.owners:
        owner.storage.answer = answer
    for server in rig.nodes:
        with pytest.raises(errors.InvalidQuery, match="makes no sense"):
            query(server, shard, b"invalid")
        for request in (b"None", b"text"):
            with pytest.raises(errors.ShardUnavailable, match="not bytes"):
                query(server, shard, request)


@pytest.mark.long
def test_an_export_that_yields_none_is_no_copy(rig, shard):
    source, (target,) = shard.owners[0], shard.others
    source.storage.export = lambda _shard_id: (part for part in [None])
    rig.store.begin_copy(shard.id, source.node_id, target.node_id)
    rig.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    assert shard.statuses()[target.node_id] == "failed"


@pytest.mark.long
def test_a_method_that_has_not_run_has_stored_nothing(rig, shard):
    async def never_runs(*_):
        pass

    (source, other), (target,) = shard.owners, shard.others
    target.storage.merge = never_runs
    rig.store.begin_copy(shard.id, source.node_id, target.node_id)
    rig.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    assert shard.statuses()[target.node_id] == "failed"
    other.storage.store = other.storage.merge = never_runs
    write(source, shard, b"second", first=1)
    assert shard.statuses()[other.node_id] != "active"


@pytest.mark.long
def test_damage_that_an_engine_finds_is_logged(shard, caplog):
    def find_damage():
        raise errors.ShardDamaged("a line is cut off")

    owner = shard.owners[0]
    owner.storage.before["answer"] = find_damage
    assert query(owner, shard) == b"first"
    wait_until(lambda: "a line is cut off" in caplog.text)


@pytest.mark.long
def test_a_hanging_engine_is_reported_and_another_owner_answers(rig, shard):
    owner = shard.owners[0]
    with hanging(owner, "answer") as is_hanging:
        asking = rig.background.submit(query, owner, shard)
        assert is_hanging.wait(TIMEOUT)
        with without_patience(owner._times):
            assert asking.result(TIMEOUT) == b"first"
            wait_until(lambda: [problem.kind for problem in owner.storage_problems] == ["hangs"])
    wait_until(lambda: not owner.storage_problems)


@pytest.mark.long
def test_a_query_ends_at_its_timeout(shard):
    first, second = shard.owners
    with hanging(first, "answer"), hanging(second, "answer"), pytest.raises(errors.QueryTimedOut):
        query(shard.others[0], shard, timeout=0.3)


@pytest.mark.long
def test_an_owner_that_missed_a_write_catches_up(rig, shard):
    kept, stopped = shard.owners
    stopped.stop()
    write(kept, shard, b"second", first=1)
    assert shard.statuses()[stopped.node_id] == "failed"
    returned = rig.make_successor(stopped)
    returned.start()
    shard.wait_until_all_serve()
    kept.stop()
    assert query(returned, shard) == b"firstsecond"


@pytest.mark.long
def test_lost_files_give_no_empty_answer_and_heal(shard):
    owner = shard.owners[0]
    owner.storage.file(shard.id).unlink()
    assert query(owner, shard) == b"first"
    wait_until(lambda: stored(owner, shard) == [b"first"])


@pytest.mark.long
def test_the_files_of_a_dropped_database_are_deleted(rig, shard):
    rig.store.drop_database(shard.database)
    wait_until(lambda: not any(server.storage.shards() for server in rig.nodes))


@pytest.mark.long
def test_bad_input_stores_nothing_and_marks_nobody(rig, shard):
    good = Entry(NOW + 1, SERIES, b"good")
    cases = [
        (good._replace(data="text"), errors.PointsRefused, "index 1; its data"),
        (good._replace(series="\ud800"), errors.PointsRefused, "index 1; its series"),
        (good._replace(series=""), errors.PointsRefused, "index 1; its series"),
        (good._replace(time=True), errors.PointsRefused, "index 1; its time"),
        (good._replace(time=2**63), errors.PointsRefused, "index 1; its time"),
        (tuple(good), errors.PointsRefused, "index 1; it must be an Entry"),
        (good._replace(data=bytes(25_000_000)), errors.MessageTooLarge, "split it"),
        (good._replace(data=REFUSED), errors.NotAcknowledged, "the engine refuses"),
    ]
    for server in rig.nodes:
        for entry, kind, words in cases:
            with pytest.raises(kind, match=words):
                asyncio.run(server.write(shard.database, "", [good, entry]))
        for request in ("text", bytes(1_000_001)):
            with pytest.raises(errors.InvalidQuery):
                query(server, shard, request)
    assert [stored(owner, shard) for owner in shard.owners] == [[b"first"]] * 2
    assert set(shard.statuses().values()) == {"active"}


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
