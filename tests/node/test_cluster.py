"""Writes, reads and moves on three running nodes, which all tests share. Each test has a database of its own."""

import asyncio
import enum
import errno
import json
import logging
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from urllib.request import ProxyHandler, build_opener

import pytest
from aiohttp import web

from etcdmeta import errors
from etcdmeta.node import DataPoint, KeyedPoint, Row
from etcdmeta.node.data.rows import FIRST_KEY
from tests.rigs.nodes import HOUR, NOW, PAGE_ROWS, TIMEOUT, make_points, shared_rig, times
from tests.sizes import soak
from tests.store.worlds import wait_until

pytestmark = pytest.mark.xdist_group("node-cluster")


def make_routes(node):
    async def write(request):
        await node.write_async(request.query["db"], make_points(3), timeout=TIMEOUT)
        return web.Response(status=204)

    async def write_blocking(request):
        node.write(request.query["db"], make_points(3))

    async def write_in_the_only_thread(request):
        loop = asyncio.get_running_loop()
        one_thread = ThreadPoolExecutor(1)
        loop.set_default_executor(one_thread)
        try:
            async with asyncio.timeout(TIMEOUT / 2):
                await asyncio.to_thread(node.write, request.query["db"], make_points(3), timeout=TIMEOUT)
        finally:
            one_thread.shutdown(wait=False, cancel_futures=True)
            loop.set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))
        return web.Response(status=204)

    async def read(request):
        response = web.StreamResponse()
        async for row in node.read_async(request.query["db"]):
            await response.prepare(request)
            await response.write(b"%d\n" % row.time)
        return response

    posts = {"/write": write, "/blocking": write_blocking, "/in-thread": write_in_the_only_thread}
    return [web.get("/read", read), *(web.post(path, handler) for path, handler in posts.items())]


@pytest.fixture(scope="module")
def shared_site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        # Verification in the background would use up the failures that tests put into the storages.
        site.start_nodes(3, routes=make_routes, grace=0, verify_every=None, config={"metrics_listen": "127.0.0.1:0"})
        yield site


@pytest.fixture
def site(shared_site, caplog):
    """No test may cause a traceback in the log, except for an error of the storage."""
    yield shared_site
    for node in shared_site.nodes:
        node.storage.before.clear()
    tracebacks = [record.getMessage() for record in caplog.get_records("call") if record.exc_info]
    assert [message for message in tracebacks if not message.startswith("the storage failed")] == []


def write(node, shard, points, **options):
    node.write(shard.database, points, timeout=TIMEOUT, **options)


# --- Callers


def test_threads_write_through_all_nodes_and_each_node_reads_everything(site):
    database = site.create_database(replicas=2, group_duration="1h")
    points = [
        DataPoint(NOW + hour * HOUR + step, "cpu", {"host": f"h {host}"}, {"a": str(step), "ü": ""}, version=step)
        for hour in range(2)
        for step in range(8)
        for host in range(6)
    ]
    writes = [
        site.background.submit(site.nodes[n % 3].write, database, points[n::8], timeout=TIMEOUT) for n in range(8)
    ]
    for running in writes:
        running.result()

    expected = [
        Row(point.time, f"cpu,host=h\\ {point.tags['host'][-1]}", field, point.version, value)
        for point in points
        for field, value in point.fields.items()
    ]
    for node in site.nodes:
        assert list(node.read(database)) == expected
        assert list(node.read(database, NOW + 7, NOW + HOUR + 1)) == expected[7 * 12 : 9 * 12]


@pytest.mark.long
def test_point_with_its_key_replaces_the_one_with_its_tags(site):
    database = site.create_database(replicas=1)
    first, second, _ = site.nodes
    hosts = range(9)
    first.write(database, [DataPoint(NOW, "cpu", {"z": "1", "host": f"{n}"}, {"a": "old"}, 1) for n in hosts])
    keyed = [KeyedPoint(NOW, f"cpu,host={n},z=1", {"a": "new"}, 2) for n in hosts]
    asyncio.run(second.write_async(database, keyed, timeout=TIMEOUT))
    assert list(first.read(database)) == [Row(NOW, point.series, "a", 2, "new") for point in keyed]
    route = site.store.read_consistent().route
    shards = [route(database, "", NOW, series=point.series).shard for point in keyed]
    assert len({shard.id for shard in shards}) == 3
    for point, shard in zip(keyed, shards, strict=True):
        (owner,) = (node for node in site.nodes if node.node_id == shard.owners[0].node_id)
        rows = owner.storage.scan(shard.id, FIRST_KEY, NOW + 1, len(hosts))
        assert (point.series, "new") in [(row.series, row.value) for row in rows]


def test_foreign_event_loop(site):
    shard = site.create_shard(replicas=2)
    (node,) = shard.others

    async def write_and_read():
        await node.write_async(shard.database, iter(make_points(25)), timeout=TIMEOUT)
        return [row async for row in node.read_async(shard.database)]

    assert times(asyncio.run(write_and_read())) == times(make_points(25))


@pytest.mark.parametrize("path", ["/write", "/in-thread"])
def test_own_routes(site, path):
    shard, node = site.create_shard(replicas=2), site.nodes[0]
    assert node.request("POST", f"{path}?db={shard.database}")[0].status == 204
    assert list(map(int, node.request("GET", f"/read?db={shard.database}")[1].split())) == times(make_points(3))


@pytest.mark.parametrize(
    ("request_line", "status", "reason", "text"),
    [
        ("POST /blocking?db=any", 400, "InvalidInput", "use write_async"),
        ("POST /write?db=missing", 404, "NotAcknowledged", "missing"),
        ("GET /read?db=missing", 404, "DatabaseNotFound", "missing"),
        ("POST /shard/write?ticket=7", 400, "InvalidInput", "invalid ticket"),
        ("GET /shard/read?ticket=1.1.1.1.1.1&start=now", 400, "InvalidInput", "invalid value for start"),
        ("GET /shard/export?ticket=1.1.1.1.1.1", 503, "StaleRoute", "not node 1 of cluster 1"),
    ],
)
def test_errors_of_routes_become_answers(site, request_line, status, reason, text):
    response, body = site.nodes[0].request(*request_line.split())
    assert (response.status, response.headers["X-Reason"]) == (status, getattr(errors, reason).reason)
    assert text in json.loads(body)["error"]


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["HTTP/1.0", "HTTP/1.1"])
def test_error_in_the_middle_of_an_own_answer_cuts_it_off(site, protocol):
    shard = site.create_shard(replicas=1, points=25)
    (node,) = shard.owners
    node.storage.fail("scan", OSError(), after_calls=1, only_shard=shard.id)
    with socket.create_connection(node.config.host.split(":"), TIMEOUT) as client:
        client.sendall(
            f"GET /read?db={shard.database} {protocol}\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()
        )
        with client.makefile("rb") as answer, pytest.raises(ConnectionResetError):
            answer.read()


def test_status_page_is_served(site):
    with build_opener(ProxyHandler({})).open(
        f"http://127.0.0.1:{site.nodes[0].metrics_port}/", timeout=TIMEOUT
    ) as page:
        assert page.headers.get_content_type() == "text/html"


# --- Writes


def test_greatest_version_wins(site):
    shard = site.create_shard(replicas=2)
    (node,) = shard.others
    write(node, shard, make_points(2, value="z") + make_points(1, value="later in the call"))
    write(node, shard, make_points(1, first=1, value="later call"))
    write(node, shard, [point._replace(version=1) for point in make_points(2, value="zz")])
    assert [row.value for row in node.read(shard.database)] == ["later in the call", "later call"]


@pytest.mark.long
def test_member_of_an_enum_counts_as_its_text(site):
    class Name(str, enum.Enum):  # noqa: UP042 - unlike a StrEnum, it is not formatted as its text
        LOAD = "load"

    shard = site.create_shard(replicas=1)
    (node,) = shard.owners
    write(node, shard, [DataPoint(NOW, "cpu", {"host": "a"}, {Name.LOAD: "1"})])
    stored = node.storage.rows[shard.id]
    stored.update({key: row._replace(field="load") for key, row in stored.items()})  # as any file would return it
    assert [row.field for row in node.read(shard.database)] == ["load"]


def test_invalid_point_in_a_later_batch_stores_nothing(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 100)
    shard = site.create_shard(replicas=3)
    with pytest.raises(errors.PointsRefused, match="point 11 "):
        write(site.nodes[0], shard, [*make_points(10), DataPoint(NOW, "cpu", {}, {"load": 0.5})])
    assert [node.storage.times(shard.id) for node in site.nodes] == [[], [], []]


@pytest.mark.long
@pytest.mark.soak
def test_huge_write_and_huge_points(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", 20_000)
    shard = site.create_shard(replicas=2)
    (node,) = shard.others
    many_fields = DataPoint(NOW - 1, "cpu", {"host": "a"}, {f"{number:05}": "1" for number in range(15_000)})
    large_value = "\x01" * 4_500_000  # in JSON, this is more than the author's routes accept
    write(node, shard, [many_fields, *make_points(15_000), *make_points(1, first=15_000, value=large_value)])
    rows = list(node.read(shard.database))
    assert [row.field for row in rows[:15_000]] == list(many_fields.fields)
    assert times(rows[15_000:]) == times(make_points(15_001))
    assert rows[-1].value == large_value
    assert [owner.storage.times(shard.id) for owner in shard.owners] == [times(make_points(15_001))] * 2
    site.store.drop_database(shard.database)


@pytest.mark.long
def test_only_refused_points_are_not_acknowledged(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 100)
    database, node = site.create_database(replicas=2, duration="36500d"), site.nodes[0]
    good = make_points(4)
    expired = [DataPoint(-(2**62) + number, "cpu", {}, {"a": "x" * 99, "b": "x" * 99}) for number in range(2)]
    with pytest.raises(errors.NotAcknowledged, match="2 of 6 points") as raised:
        node.write(database, [expired[0], *good[:2], expired[1], *good[2:]], timeout=TIMEOUT)
    assert list(map(id, raised.value.points)) == list(map(id, expired))
    assert not raised.value.is_retryable
    assert isinstance(raised.value.__cause__, errors.PointsRefused)
    assert times(node.read(database)) == times(good)


@pytest.mark.long
def test_write_ends_at_the_first_batch_that_times_out(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 1)
    shard, points = site.create_shard(replicas=1), make_points(400)
    with shard.owners[0].storage.hold("merge"), pytest.raises(errors.NotAcknowledged) as raised:
        site.background.submit(shard.others[0].write, shard.database, points, timeout=0.2).result(TIMEOUT)
    assert raised.value.points == points
    assert raised.value.is_retryable
    assert not any(isinstance(cause, errors.NotAcknowledged) for _, cause in raised.value.failures)


# --- Errors of the storage


@pytest.mark.long
@pytest.mark.parametrize("is_local", [True, False])
def test_refused_points_mark_nobody(site, is_local):
    shard = site.create_shard(replicas=2)
    shard.owners[0].storage.fail("merge", errors.PointsRefused("load is not a number"))
    with pytest.raises(errors.NotAcknowledged, match="load is not a number") as raised:
        write(shard.owners[0] if is_local else shard.others[0], shard, make_points(1))
    assert not raised.value.is_retryable
    assert [(owner.serves, owner.attempt) for owner in shard.record().owners] == [(True, 0)] * 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "text"),
    [
        soak(KeyError("secret"), "KeyError"),
        (OSError(errno.EACCES, "secret"), "Permission denied"),
        (SystemExit("secret"), "SystemExit"),
    ],
)
def test_failing_storage_is_named_without_its_text_and_logged_once(site, caplog, error, text):
    """No other test may use these types of errors, because the nodes remember what they have logged."""
    shards = [site.create_shard(replicas=3, points=1) for _ in range(2)]
    for node in site.nodes:
        node.storage.fail("scan", error)
    for shard in shards * 2:
        with pytest.raises(errors.ShardUnavailable) as raised:
            list(site.nodes[0].read(shard.database))
        assert str(raised.value).count(f"scan() of shard {shard.id}: {text}") == 3
        assert "secret" not in str(raised.value)
    assert [record.exc_info[1] for record in caplog.records if record.levelno >= logging.ERROR] == [error] * 3


@pytest.mark.long
def test_changed_row_is_never_returned(site):
    shard = site.create_shard(replicas=2, points=25)

    def change_last_row(node):
        stored = node.storage.rows[shard.id]
        stored[max(stored)] = stored[max(stored)]._replace(value="2")

    change_last_row(shard.owners[0])
    assert [row.value for row in shard.owners[0].read(shard.database)] == ["1"] * 25

    shard = site.create_shard(replicas=1, points=25)
    change_last_row(shard.owners[0])
    with pytest.raises(errors.ShardUnavailable, match="checksum"):
        list(shard.owners[0].read(shard.database))
    with pytest.raises(errors.ShardUnavailable):
        list(shard.others[0].read(shard.database))


@pytest.mark.long
@pytest.mark.parametrize("mistake", ["order", "includes after", "ignores end"])
def test_wrong_scan_is_refused(site, monkeypatch, mistake):
    shard = site.create_shard(replicas=1, points=25)
    (node,) = shard.owners
    scan = node.storage.scan
    wrong_scans = {
        "order": lambda *arguments: scan(*arguments)[::-1],
        "includes after": lambda shard_id, after, *more: scan(shard_id, after._replace(field=""), *more),
        "ignores end": lambda shard_id, after, _, limit: scan(shard_id, after, NOW + HOUR, limit),
    }
    monkeypatch.setattr(node.storage, "scan", wrong_scans[mistake])
    with pytest.raises(errors.ShardUnavailable, match="out of order"):
        list(islice(node.read(shard.database, NOW, NOW + 15), 100))


# --- Reads


@pytest.mark.long
@pytest.mark.parametrize("is_local", [soak(True), False])
def test_read_yields_rows_before_the_scan_has_ended(site, is_local):
    shard = site.create_shard(replicas=1, points=25)
    rows = (shard.owners if is_local else shard.others)[0].read(shard.database)
    with shard.owners[0].storage.hold("scan", after_calls=1):
        first = site.background.submit(list, islice(rows, PAGE_ROWS)).result(TIMEOUT)
    assert times([*first, *rows]) == times(make_points(25))


@pytest.mark.parametrize("is_local", [soak(True), False])
def test_read_turns_to_another_owner_in_the_middle_of_a_point(site, is_local):
    shard = site.create_shard(replicas=2)
    points = [point._replace(fields={"a": "1", "b": "2", "c": "3"}) for point in make_points(9)]
    write(shard.owners[0], shard, points)
    scanned_by = []

    def fail_on_the_first_owner(node):
        scanned_by.append(node)
        if len(scanned_by) > 1 and node is scanned_by[0]:
            raise OSError

    for owner in shard.owners:
        owner.storage.before["scan"] = lambda _, owner=owner: fail_on_the_first_owner(owner)
    rows = (shard.owners if is_local else shard.others)[0].read(shard.database)
    assert [(row.time, row.field) for row in rows] == [(point.time, field) for point in points for field in "abc"]
    assert set(scanned_by) == set(shard.owners)


@pytest.mark.long
def test_a_read_of_a_damaged_shard_gives_its_advice_once(site):
    shard = site.create_shard(replicas=1, points=3)
    del shard.owners[0].storage.rows[shard.id]
    for node in (shard.owners[0], shard.others[0]):
        with pytest.raises(errors.ShardUnavailable, match="damaged") as raised:
            list(node.read(shard.database))
        assert str(raised.value).count("shard explain") == 1


@pytest.mark.long
@pytest.mark.parametrize("is_local", [True, soak(False)])
def test_part_of_a_shard_is_not_returned_as_the_whole(site, is_local):
    shard = site.create_shard(replicas=1, points=25)
    shard.owners[0].storage.fail("scan", OSError(), after_calls=1, only_shard=shard.id)
    rows = (shard.owners if is_local else shard.others)[0].read(shard.database)
    assert times(islice(rows, PAGE_ROWS)) == times(make_points(PAGE_ROWS))
    with pytest.raises(errors.ShardUnavailable, match=f"cannot read shard {shard.id}"):
        next(rows)


@pytest.mark.long
def test_read_follows_a_shard_that_moved_after_it_began(site):
    shard = site.create_shard(replicas=1, points=3)
    (source,), (target, reader) = shard.owners, shard.others
    write(reader, shard, make_points(1, first=-1))  # in an earlier group
    rows = reader.read(shard.database)
    assert next(rows).time == NOW - 1
    shard.move(source, target)
    source.store.read_consistent()
    assert times(rows) == times(make_points(3))


@pytest.mark.long
def test_read_joins_truncated_groups(site):
    shard = site.create_shard(replicas=2)
    (node,) = shard.others
    write(node, shard, make_points(30, value="old"))
    site.store.truncate_shard_groups(NOW + 5, database=shard.database)
    node.store.read_consistent()
    write(node, shard, make_points(40, value="new")[::2])
    assert site.store.read_consistent().policy(shard.database).group_count() == 2

    expected = {NOW + number: "old" for number in range(30)} | {NOW + number: "new" for number in range(0, 40, 2)}
    assert [(row.time, row.value) for row in node.read(shard.database)] == sorted(expected.items())


@pytest.mark.long
@pytest.mark.parametrize("how", [soak("closed"), "forgotten", "cancelled"])
def test_abandoned_read_lets_the_shard_be_deleted(site, how):
    shard = site.create_shard(replicas=1, points=25)
    (node,) = shard.owners

    async def cancel_during_a_scan():
        with node.storage.hold("scan") as reached:
            reading = asyncio.ensure_future(anext(node.read_async(shard.database)))
            assert await asyncio.to_thread(reached.wait, TIMEOUT)
            reading.cancel()
            await asyncio.wait([reading])
            assert reading.cancelled()

    rows = node.read(shard.database)
    if how == "cancelled":
        asyncio.run(cancel_during_a_scan())
    else:
        next(rows)
    if how == "closed":
        rows.close()
    else:
        del rows
    site.store.drop_database(shard.database)
    wait_until(lambda: shard.id not in node.storage.rows, "the shard is deleted")


@pytest.mark.long
def test_receiver_and_sender_that_disconnect(site):
    shard = site.create_shard(replicas=1, points=100)
    (node,) = shard.owners
    address, head = node.config.host.split(":"), f"?ticket={shard.ticket(node)} HTTP/1.1\r\nHost: localhost\r\n"
    with socket.create_connection(address, TIMEOUT) as sender:
        sender.sendall(f"POST /shard/write{head}Expect: 100-continue\r\nContent-Length: 99\r\n\r\n".encode())
        assert sender.recv(99).startswith(b"HTTP/1.1 100")
        sender.sendall(b'[[1,"cpu","load",1,"1"]]')
    with node.storage.hold("scan", after_calls=1) as reached, socket.create_connection(address, TIMEOUT) as receiver:
        receiver.sendall(f"GET /shard/export{head}\r\n".encode())
        assert reached.wait(TIMEOUT)
    assert node.storage.times(shard.id) == times(make_points(100))
    site.store.drop_database(shard.database)
    wait_until(lambda: shard.id not in node.storage.rows, "the shard is deleted")


# --- Moves


@pytest.mark.long
@pytest.mark.soak
def test_move_under_writes_and_the_deletion_afterwards(site, caplog):
    """In CI, the simulation and test_secured.py move shards under writes."""
    shard = site.create_shard(replicas=2, points=200)
    (source, stays), (target,) = shard.owners, shard.others
    acknowledged, has_moved = make_points(200), threading.Event()
    # This point is behind the export, so only its own write can bring it to the target.
    behind = DataPoint(NOW, "cpu", {"host": "a"}, {"early": "1"})
    scans = []

    def keep_writing():
        while not has_moved.is_set():
            points = make_points(2, first=len(acknowledged))
            write(site.nodes[len(acknowledged) % 3], shard, points)
            acknowledged.extend(points)

    source.storage.before["scan"] = scans.append
    with target.storage.hold("create") as reached:
        moving = site.background.submit(shard.move, source, target)
        assert reached.wait(TIMEOUT)
        writing = site.background.submit(keep_writing)
    try:
        wait_until(lambda: len(scans) > 1, "the export has passed its first page")
        write(stays, shard, [behind])
        moving.result(TIMEOUT)
        wait_until(lambda: shard.id not in source.storage.rows, "the source deletes the shard")
    finally:
        has_moved.set()
        writing.result(TIMEOUT)

    assert shard.statuses() == {stays.node_id: "active", target.node_id: "active"}
    assert target.storage.times(shard.id) == times([behind, *acknowledged])
    assert target.storage.rows[shard.id] == stays.storage.rows[shard.id]
    assert shard.id not in source.storage.rows
    assert "job.ticket" not in caplog.text


@pytest.mark.long
def test_copy_that_is_cut_off_fails(site, caplog):
    shard = site.create_shard(replicas=1, points=25)
    (source,), (target, _) = shard.owners, shard.others
    source.storage.fail("scan", OSError(), after_calls=1, only_shard=shard.id)
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    wait_until(lambda: shard.statuses()[target.node_id] != "copying", "the copy ends")
    owner = shard.record().owner(target.node_id)
    assert str(owner.status) == "failed"
    # The first try has brought a page, so only the next one counts as a failure.
    assert any("interrupted" in line and "cut off" in line for line in caplog.messages)
    assert owner.blamed_source == source.node_id
