"""Disks are slow, and writes queue up: all are acknowledged and stored once, or refused at once. Nobody is marked."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from queue import SimpleQueue
from urllib.request import urlopen

import pytest
from aiohttp import web

from etcdmeta import errors
from etcdmeta.dataplane.wire.encoding import CAN_WAIT_HEADER
from etcdmeta.dataplane.write_queue import WriteQueue
from etcdmeta.node.data import row_json
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.rows import Row
from etcdmeta.node.wire import encoding
from etcdmeta.reference.front import make_routes
from etcdmeta.replication.sends import DEFAULT_SEND_TIMEOUT_SECONDS
from tests.rigs.joining import turn_off_joining
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, make_points
from tests.rigs.times import patient_times
from tests.sizes import soak

CAN_WAIT = {CAN_WAIT_HEADER: "1"}


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        yield site


def start_impatient_nodes(site, count):
    """With the send timeout of production."""
    return site.start_nodes(count, times=patient_times(send_timeout=DEFAULT_SEND_TIMEOUT_SECONDS))


def slow_down(node, seconds, merges):
    def take_time(_shard_id):
        merges[node.node_id] += 1
        threading.Event().wait(seconds)

    node.storage.before["merge"] = take_time


def send_rows(node, shard, number, headers):
    """Begins a write on the wire, and returns the connection."""
    connection = HTTPConnection(node.config.host, timeout=TIMEOUT)
    body = row_json.encode_rows(from_rows([Row(NOW + number, "cpu,host=a", "load", 1, "1")]))
    connection.request("POST", f"{encoding.WRITE_PATH}?ticket={shard.ticket(node)}", body, headers)
    return connection


@pytest.fixture
def accepted(monkeypatch):
    """Gets an item for each write that enters the queue of an owner, and another when it leaves."""
    events, original = SimpleQueue(), WriteQueue._store

    async def store(queue, ticket, write, *arguments):
        events.put(("entered", write.rows["time"][0].as_py() - NOW))
        try:
            await original(queue, ticket, write, *arguments)
        finally:
            events.put(("left", write.rows["time"][0].as_py() - NOW))

    def wait_for(*event):
        while events.get(timeout=TIMEOUT) != event:
            pass

    monkeypatch.setattr(WriteQueue, "_store", store)
    return wait_for


@pytest.mark.long
@pytest.mark.parametrize("routers", [soak(1), 3])
def test_queue_of_three_seconds_is_acknowledged_and_stored_once(site, routers, monkeypatch):
    turn_off_joining(monkeypatch)
    nodes = start_impatient_nodes(site, 3)
    shard, merges = site.create_shard(replicas=2, points=1), Counter()
    for owner in shard.owners:
        slow_down(owner, 0.25, merges)

    def write_three_times(client):
        for number in range(3):
            nodes[client % routers].write(shard.database, make_points(1, first=1 + 3 * client + number))

    with ThreadPoolExecutor(12) as clients:
        list(clients.map(write_three_times, range(12)))
    assert merges == {owner.node_id: 36 for owner in shard.owners}
    assert [(owner.status, owner.attempt) for owner in shard.record().owners] == [("active", 0)] * 2


@pytest.mark.long
def test_owner_that_works_for_other_routers_is_not_taken_for_silent(site, accepted, monkeypatch):
    turn_off_joining(monkeypatch)
    start_impatient_nodes(site, 3)
    shard = site.create_shard(replicas=2, points=1)
    loaded, free = shard.owners
    slow_down(loaded, 0.25, Counter())
    slow_down(free, 0.25, Counter())
    others = [send_rows(loaded, shard, number, {}) for number in range(1, 17)]
    accepted("entered", 16)
    shard.others[0].write(shard.database, make_points(1, first=100), timeout=TIMEOUT)
    assert [(owner.status, owner.attempt) for owner in shard.record().owners] == [("active", 0)] * 2
    for connection in others:
        with closing(connection):
            assert connection.getresponse().status == 204


@pytest.mark.long
def test_owner_that_does_not_join_is_not_marked_because_its_peer_does(site, accepted):
    """It has a queue of three seconds, where its peer needs two merges."""
    start_impatient_nodes(site, 3)
    shard, merges = site.create_shard(replicas=2, points=1), Counter()
    older, joining = shard.owners
    slow_down(joining, 0.25, merges)
    slow_down(older, 0.25, merges)
    older._serving.shards._shards._merges._measure = lambda *_: 1
    others = [send_rows(owner, shard, number, {}) for number in range(1, 17) for owner in shard.owners]
    accepted("entered", 16)
    shard.others[0].write(shard.database, make_points(1, first=100), timeout=TIMEOUT)
    assert [(owner.status, owner.attempt) for owner in shard.record().owners] == [("active", 0)] * 2
    assert merges[joining.node_id] < merges[older.node_id]
    for connection in others:
        connection.close()


@pytest.mark.long
def test_owner_that_is_far_slower_than_its_peer_is_marked(site, monkeypatch):
    # On a busy machine the peer is slow, too. tests/replication/test_sends.py checks the real factor.
    monkeypatch.setattr("etcdmeta.replication.lateness.FAR_BEHIND_FACTOR", 0.1)
    turn_off_joining(monkeypatch)
    start_impatient_nodes(site, 2)
    shard = site.create_shard(replicas=2, points=1)
    fast, slow = shard.owners
    slow_down(slow, 1.0, Counter())
    with ThreadPoolExecutor(12) as clients:
        list(clients.map(lambda n: fast.write(shard.database, make_points(1, first=n)), range(12)))
    marks = [entry.summary for entry in site.store.history() if "must catch up" in entry.summary]
    assert f"node {slow.node_id} " in marks[0]
    assert "far behind" in marks[0]


def test_full_owner_refuses_only_routers_that_can_wait(site, accepted, monkeypatch):
    monkeypatch.setattr("etcdmeta.dataplane.write_queue.MAX_WAITING_BYTES", 1)
    (node,) = site.start_nodes(1)
    shard = site.create_shard(replicas=1, points=1)
    with node.storage.hold("merge") as is_held:
        first = send_rows(node, shard, 1, {})
        assert is_held.wait(TIMEOUT)
        without_header = send_rows(node, shard, 2, {})
        with closing(send_rows(node, shard, 3, CAN_WAIT)) as connection:
            refusal = connection.getresponse()
        assert refusal.status == 503
        assert [refusal.headers[name] for name in ("X-Reason", "Retry-After", "X-Progress")] == ["NODE_BUSY", "1", "1"]
    for connection in (first, without_header):
        with closing(connection):
            assert connection.getresponse().status == 204
    assert node.storage.times(shard.id) == [NOW, NOW + 1, NOW + 2]


@pytest.mark.long
def test_write_whose_sender_has_left_is_not_stored(site, accepted):
    (node,) = site.start_nodes(1)
    shard = site.create_shard(replicas=1, points=1)
    with node.storage.hold("merge") as is_held:
        first = send_rows(node, shard, 1, {})
        assert is_held.wait(TIMEOUT)
        with closing(send_rows(node, shard, 2, {})):
            accepted("entered", 2)
        accepted("left", 2)
    with closing(first):
        assert first.getresponse().status == 204
    assert node.storage.times(shard.id) == [NOW, NOW + 1]


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "result"),
    [(None, {"is_stored": True}), (errors.PointsRefused("no"), {"reason": "POINTS_REFUSED", "error": "no"})],
)
def test_waiting_write_hears_of_the_progress_before_its_result(site, accepted, error, result):
    (node,) = site.start_nodes(1)
    shard = site.create_shard(replicas=1, points=1)
    outcomes = SimpleQueue()

    def wait_for_outcome(_shard_id):
        if (outcome := outcomes.get(timeout=TIMEOUT)) is not None:
            raise outcome

    node.storage.before["merge"] = wait_for_outcome
    with closing(send_rows(node, shard, 1, {})):
        accepted("entered", 1)
        with closing(send_rows(node, shard, 2, CAN_WAIT)) as connection:
            accepted("entered", 2)
            outcomes.put(None)
            answer = connection.getresponse()
            assert (answer.status, json.loads(answer.readline())) == (202, {"progress": 2})
            outcomes.put(error)
            assert json.loads(answer.read()) == result


@pytest.mark.long
@pytest.mark.parametrize(
    "body", [soak(""), '{"progress":1}\n', soak('{"is_stored":'), '{"is_stored":"yes"}\n', "x" * 2**20], ids=len
)
def test_accepted_write_without_a_result_is_not_stored(site, body, monkeypatch):
    async def answer(*_):
        return web.Response(status=202, text=body)

    monkeypatch.setattr("etcdmeta.node.wire.server.NodeServer._write", answer)
    site.start_nodes(2)
    shard = site.create_shard(replicas=1)
    with pytest.raises(errors.NotAcknowledged):
        shard.others[0].write(shard.database, make_points(1), timeout=0.5)


@pytest.mark.long
@pytest.mark.parametrize("limit", ["etcdmeta.node.asking.intake.MAX_BYTES", "etcdmeta.dataplane.backlogs.MAX_WRITES"])
def test_client_beyond_the_backlog_gets_503_with_retry_after(site, limit, monkeypatch, caplog):
    monkeypatch.setattr(limit, 1)
    monkeypatch.setattr("etcdmeta.node.asking.intake.SMALL_BYTES", 0)
    (node,) = site.start_nodes(1, routes=make_routes, config={"metrics_listen": "127.0.0.1:0"})
    shard = site.create_shard(replicas=1, points=1)

    def write(number):
        return node.request("POST", f"/write?db={shard.database}", f"cpu,host=a load=1 {NOW + number}")

    with node.storage.hold("merge") as is_held:
        first = site.background.submit(write, 1)
        assert is_held.wait(TIMEOUT)
        refusal, body = write(2)
    assert (refusal.status, refusal.headers["Retry-After"], refusal.headers["X-Reason"]) == (503, "1", "NODE_BUSY")
    assert "node 1 is busy" in json.loads(body)["error"]
    assert (first.result()[0].status, write(3)[0].status) == (204, 204)
    assert node.storage.times(shard.id) == [NOW, NOW + 1, NOW + 3]
    assert f"writes begin to fail (database {shard.database}): node {node.node_id} is busy" in caplog.text
    with urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics", timeout=TIMEOUT) as metrics:
        assert b"etcdmeta_busy_answers_total 1.0" in metrics.read()
