"""Small writes that wait at the same time are stored together, and each gets the result that it would get alone."""

import asyncio
import random
import re
import resource
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.client import HTTPConnection

import polars as pl
import pyarrow as pa
import pytest

from etcdmeta import errors
from etcdmeta.agent.service.server import raise_open_files
from etcdmeta.node import DataPoint, KeyedPoint, Selection, TableLayout
from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.data.pages import MAX_PAGE_ROWS, PAGE_ROWS
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import HOUR, TIMEOUT, shared_rig
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("joined-writes")

DAY = 24 * HOUR
REFUSED, FATAL = '"refused"', '"fatal"'
"""The storages refuse the first value, and fail on the second one without saying why."""
LAYOUT = TableLayout("cpu", tags=["host"])


class Picky:
    """``merges``: the rows of each call that has stored some. Calls for the shards in ``held`` wait."""

    def __init__(self, folder):
        super().__init__(folder)
        self.merges, self.calls, self.held, self.is_waiting = [], 0, {}, threading.Event()

    def merge(self, shard_id, rows):
        self.calls += 1
        listed = to_rows(rows) if isinstance(rows, pa.RecordBatch) else rows
        if (release := self.held.get(shard_id)) is not None:
            self.is_waiting.set()
            release.wait(4 * TIMEOUT)
        for row in listed:
            if row.value == REFUSED:
                raise errors.PointsRefused(f"{row.series} is not welcome")
            if row.value == FATAL:
                raise ValueError("out of range")
        super().merge(shard_id, rows)
        self.merges.append(listed)


class PickyRows(Picky, MemoryStorage):
    pass


class PickyColumns(Picky, ParquetStorage):
    pass


on_columns = pytest.mark.parametrize("shared_site", [soak(PickyRows), PickyColumns], indirect=True)
"""Writes are batched before they reach a storage, so CI runs each test on only one. By default that keeps rows."""


@pytest.fixture(scope="module", params=[PickyRows, soak(PickyColumns)])
def shared_site(request, etcd_cluster, tmp_path_factory):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    raise_open_files(8192)  # A port's limit is a part of the one at its start.
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=2000) as site:
        site.start_nodes(2, storage=request.param, routes=make_routes, verify_every=None)
        yield site
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.fixture
def site(shared_site, monkeypatch):
    monkeypatch.setattr("etcdmeta.replication.backlog._SLOW_SECONDS", TIMEOUT)  # A busy machine is no overload.
    for node in shared_site.nodes:
        node.storage.merges.clear()
    return shared_site


@pytest.fixture
def node(site):
    return site.nodes[0]


@pytest.fixture
def now(node):
    """Noon of yesterday, so that the points near it have one group."""
    return node.now() // DAY * DAY - 12 * HOUR


@pytest.fixture
def _patience(monkeypatch):
    """For tests that count merges. On a busy machine, a batch would not wait for the previous one."""
    monkeypatch.setattr("etcdmeta.node.asking.join_queue.PATIENCE_SECONDS", TIMEOUT)


def create_database(site, now, *, replicas=2, shards=1):
    database = site.create_database(replicas, duration="30d", group_duration="1d", shards_per_group=shards)
    site.store.create_shard_group(database, "", now)
    for node in site.nodes:
        node.store.read_consistent()
    return database


def point(time, host="a", value="1", **options):
    return DataPoint(time, "cpu", {"host": str(host)}, {"v": value}, **options)


def read(node, database):
    return [(row.time, row.series, row.field, row.value) for row in node.read(database)]


def count_merges(site):
    return max(len(node.storage.merges) for node in site.nodes)


def run_at_once(calls):
    async def run():
        return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(run())


# --- Any mix of requests


def make_request(chance, number, now):
    """Returns a function that sends the request to a node and a database."""
    own = f"own{number}"
    times = [now + chance.randrange(3) + chance.choice([0, 0, 0, -DAY]) for _ in range(chance.randint(1, 5))]
    hosts = [chance.choice(["a", "b", "c", own]) for _ in times]
    values = [str(chance.randrange(100)) for _ in times]
    versions = [chance.choice([None, None, 5]) for _ in times]
    options = {"min_copies": chance.choice([1] * 8 + [2, 3])}
    at = chance.randrange(len(times))
    match chance.choice(["refused", "expired", "deleted", "invalid", "all expired", *[""] * 12]):
        case "refused":  # Its key is its own, because a storage never sees a row that a joined one overwrites.
            hosts[at], values[at] = f"refused{number}", REFUSED
        case "expired":
            times[at] -= chance.randint(40, 42) * DAY
        case "all expired":
            times = [time - 50 * DAY - number for time in times]
        case "deleted":
            hosts[at], versions[at] = "gone", 7
        case "invalid":
            times[at] = 2**63 - 1
    series = [f"cpu,host={host}" for host in hosts]
    match chance.choice(["points", "keyed", "table", "wide", "lines"]):
        case "points":
            points = list(map(lambda *row: point(*row[:3], version=row[3]), times, hosts, values, versions))
            return lambda node, database: node.write_async(database, points, **options)
        case "keyed":
            series[at] += chance.choice([""] * 8 + [",a=unsorted"])
            points = list(map(KeyedPoint, times, series, [{"v": value} for value in values], versions))
            return lambda node, database: node.write_async(database, points, **options)
        case "table":
            columns = {"time": times, "series": series, "field": ["v"] * len(times), "value": values}
            table = pa.table(columns | {"version": versions})
            return lambda node, database: node.write_columns_async(database, table, **options)
        case "wide":
            cells = [chance.choice([value.strip('"'), value.strip('"'), None]) for value in values]
            table = pa.table({"time": times, "host": hosts, "v": pa.array(cells, pa.string())})
            return lambda node, database: node.write_columns_async(database, table, layout=LAYOUT, **options)
    # Requests on different connections have no order, so these have their own keys.
    lines = [
        f"web{number},host={host} v={value} {time}" for host, value, time in zip(hosts, values, times, strict=True)
    ]
    body = "\n".join(lines) + chance.choice(["", "", "\n", "\n# comment", '\nm s="open', "\nm\\", "\nm v="])
    return lambda node, database: asyncio.to_thread(post, node, database, body, options["min_copies"])


def post(node, database, body, min_copies=1):
    response, text = node.request("POST", f"/write?db={database}&min_copies={min_copies}", body)
    return response.status, text.decode()


def describe(answer, database):
    """Leaves out what differs between two databases."""
    if isinstance(answer, errors.NotAcknowledged):
        causes = {(type(cause), str(cause)) for _, cause in answer.failures}
        answer = str(answer), answer.is_retryable, sorted(map(repr, answer.points)), sorted(map(repr, causes))
    elif isinstance(answer, errors.EtcdMetaError):
        answer = type(answer), str(answer)
    assert not isinstance(answer, Exception), answer
    return re.sub(r"the version \d+ \(.*?\)", "a version", repr(answer).replace(database, "DB"))


@on_columns
@pytest.mark.parametrize("seed", [1, *map(soak, range(2, 40))])
def test_any_mix_has_the_same_answers_and_rows_as_one_by_one(site, node, now, seed):
    chance = random.Random(seed)
    requests = [make_request(chance, number, now) for number in range(50)]
    alone, joined = (create_database(site, now, shards=1 + seed % 3) for _ in range(2))
    for database in (alone, joined):
        node.delete(database, selection=Selection(tags={"host": "gone"}))

    expected = [describe(*run_at_once([send(node, alone)]), alone) for send in requests]
    answers = run_at_once([send(node, joined) for send in requests])
    assert [describe(answer, joined) for answer in answers] == expected
    assert read(node, joined) == read(node, alone)
    assert len(set(expected)) > 5


# --- What is joined


@pytest.mark.long
@pytest.mark.parametrize("form", [soak("points"), "tables", "threads"])
@pytest.mark.usefixtures("_patience")
def test_a_burst_into_a_new_group_takes_few_merges(site, node, now, form):
    database, count = site.create_database(replicas=2), 64 if form == "threads" else 300
    node.store.read_consistent()
    if form == "points":
        answers = run_at_once(node.write_async(database, [point(now, host)]) for host in range(count))
    elif form == "tables":
        tables = [pa.table({"time": [now], "host": [host], "v": [1.5]}) for host in range(count)]
        answers = run_at_once(node.write_columns_async(database, table, layout=LAYOUT) for table in tables)
    else:
        together = threading.Barrier(count)

        def write(host):
            together.wait(TIMEOUT)
            return node.write(database, [point(now, host)])

        with ThreadPoolExecutor(count) as threads:
            answers = list(threads.map(write, range(count)))
    assert answers == [None] * count
    assert count_merges(site) < count / 2
    assert len(read(node, database)) == count


@pytest.mark.long
@on_columns
def test_a_thousand_connections_get_no_refusal(site, node, now, monkeypatch):
    # The first write is held until the last one is sent, however long that takes on a busy machine.
    for method in ("write_async", "write_columns_async"):
        monkeypatch.setattr(node, method, partial(getattr(node, method), timeout=TIMEOUT))
    database = create_database(site, now)
    connections = [HTTPConnection(node.config.host, timeout=TIMEOUT) for _ in range(1001)]
    with hold(site, database, now):
        for host, connection in enumerate(connections):
            connection.request("POST", f"/write?db={database}", f"cpu,host={host} v=1 {now}")
    statuses = Counter(connection.getresponse().status for connection in connections)
    for connection in connections:
        connection.close()
    assert statuses == {204: 1001}


@pytest.mark.long
@pytest.mark.usefixtures("_patience")
def test_bad_requests_leave_the_others_joined(site, node, now):
    database = create_database(site, now)
    node.delete(database, selection=Selection(tags={"host": "gone"}))
    bad = [point(now - 40 * DAY), point(now, "gone", version=1), point(2**63)]
    writes = [[bad[number % 3] if number % 5 == 0 else point(now, number)] for number in range(300)]
    writes[77] = [point(now, "x", REFUSED)]
    answers = run_at_once(node.write_async(database, points, timeout=TIMEOUT) for points in writes)
    assert [number for number, answer in enumerate(answers) if answer] == sorted([*range(0, 300, 5), 77])
    assert count_merges(site) < 30


@pytest.mark.long
@pytest.mark.usefixtures("_patience")
def test_many_refused_writes_cost_fewer_calls_than_no_joining(site, node, now):
    database, values = create_database(site, now), [REFUSED if host % 16 == 5 else "1" for host in range(128)]
    node.storage.calls = 0
    writes = [[point(now, host, value)] for host, value in enumerate(values)]
    answers = run_at_once(node.write_async(database, points, timeout=TIMEOUT) for points in writes)
    assert [answer and answer.is_retryable for answer in answers] == [None if v == "1" else False for v in values]
    assert node.storage.calls < 100


@pytest.mark.long
def test_a_caller_that_changes_its_frame_does_not_harm_the_others(site, node, now):
    database = create_database(site, now)
    frames = [pl.DataFrame({"time": [now], "host": [host], "v": [1]}) for host in range(4)]

    async def scenario():
        with hold(site, database, now):
            writes = [node.write_columns_async(database, frame, layout=LAYOUT, timeout=TIMEOUT) for frame in frames]
            tasks = list(map(asyncio.create_task, writes))
            await asyncio.to_thread(node.storage.is_waiting.wait, TIMEOUT)
            frames[2].extend(frames[2].with_columns(host=pl.col("host") + 10))
        await asyncio.gather(*tasks)

    asyncio.run(scenario())
    assert {f"cpu,host={host}" for host in range(4)} <= {series for _, series, *_ in read(node, database)}


@pytest.mark.long
def test_a_value_on_which_the_storage_fails_harms_only_its_write(site, node, now):
    database = create_database(site, now)
    node.write(database, [point(now, "first")])

    async def scenario():
        values = [FATAL if host == 13 else "1" for host in range(20)]
        writes = [node.write_async(database, [point(now, *each)], timeout=TIMEOUT) for each in enumerate(values)]
        tasks = list(map(asyncio.create_task, writes))
        fatal = tasks.pop(13)
        await asyncio.gather(*tasks)
        assert fatal.cancel()

    asyncio.run(scenario())
    assert len(read(node, database)) == 20
    assert all(owner.serves for owner in find_shard(site, database, now).owners)


@pytest.mark.long
def test_lines_without_a_time_keep_their_own(site, node, now):
    database = create_database(site, now)
    answers = run_at_once(asyncio.to_thread(post, node, database, f"cpu v={value}") for value in range(30))
    assert answers == [(204, "")] * 30
    assert sorted(int(value) for *_, value in read(node, database)) == list(range(30))


def test_a_write_is_stored_although_one_that_overwrites_it_is_refused(site, node, now):
    database = create_database(site, now)
    writes = [[point(now, "first")], [point(now, value="1")], [point(now, value="2"), point(now, "b", REFUSED)]]
    answers = run_at_once(node.write_async(database, points) for points in writes)
    assert [answer is None for answer in answers] == [True, True, False]
    assert (now, "cpu,host=a", "v", "1") in read(node, database)


@pytest.mark.long
def test_a_deleted_point_is_refused_although_a_newer_one_has_its_key(site, node, now):
    database = create_database(site, now)
    node.delete(database, selection=Selection())
    writes = [[point(now, "first")], [point(now, version=1)], [point(now, value="2")]]
    answers = run_at_once(node.write_async(database, points) for points in writes)
    assert [answer is None for answer in answers] == [True, False, True]


@pytest.mark.long
def test_no_merge_has_more_than_a_page_or_half_a_write(site, node, now, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", 10_000)
    database = create_database(site, now)
    writes = [[point(now + time, host, "1" * 300) for time in range(7)] for host in range(40)]
    assert run_at_once(node.write_async(database, points) for points in writes) == [None] * 40
    for rows in (rows for each in site.nodes for rows in each.storage.merges):
        assert sum(len(row.value) for row in rows) <= 10_000
        assert set(Counter(row.series for row in rows).values()) == {7}


@pytest.mark.long
def test_a_storage_of_rows_gets_no_more_joined_ones_than_it_scans_at_once(site, node, now):
    database = create_database(site, now)
    writes = [[point(now + time, host) for time in range(100)] for host in range(45)]
    assert run_at_once(node.write_async(database, points) for points in writes) == [None] * 45
    limit = PAGE_ROWS if isinstance(node.storage, PickyRows) else MAX_PAGE_ROWS
    assert max(len(rows) for each in site.nodes for rows in each.storage.merges) <= limit


# --- Shards that hang, and callers that leave


def find_shard(site, database, now, host="a"):
    ((route, _),) = site.store.read_consistent().route_all(database, "", [point(now, host)])
    return route.shard


@contextmanager
def hold(site, database, now):
    """The merges of the shard of host a wait during the block."""
    shard_id, release = find_shard(site, database, now).id, threading.Event()
    for node in site.nodes:
        node.storage.is_waiting.clear()
        node.storage.held[shard_id] = release
    try:
        yield
    finally:
        release.set()


@pytest.mark.long
def test_a_shard_that_hangs_holds_up_only_the_writes_that_have_points_for_it(site, node, now):
    database = create_database(site, now, shards=2)
    stuck_shard = find_shard(site, database, now)
    free = next(host for host in range(99) if find_shard(site, database, now, host).id != stuck_shard.id)

    def write(time, *hosts):
        return asyncio.create_task(node.write_async(database, [point(time, host) for host in hosts], timeout=TIMEOUT))

    async def scenario():
        stuck = []
        with hold(site, database, now):
            for time in range(now, now + 10):  # That is more batches than a router sends to a node at a time.
                stuck += [write(time, "a"), write(time, "a", free)]
                await asyncio.gather(write(time, free), write(time + HOUR, free))
            stuck += [write(now, *["a"] * 501) for _ in range(40)]
            await write(now, *[free] * 501)
            assert not any(task.done() for task in stuck)
        await asyncio.gather(*stuck)

    asyncio.run(scenario())
    assert len(read(node, database)) == 30


def test_the_others_go_on_when_a_caller_leaves_or_times_out(site, node, now):
    database = create_database(site, now)

    async def scenario():
        with hold(site, database, now):
            tasks = [
                asyncio.create_task(node.write_async(database, [point(now, host)], timeout=TIMEOUT))
                for host in range(6)
            ]
            hasty = [node.write_async(database, [point(now, f"hasty{host}")], timeout=0.3) for host in range(3)]
            answers = await asyncio.gather(*hasty, return_exceptions=True)
            assert [(type(answer), len(answer.points)) for answer in answers] == [(errors.NotAcknowledged, 1)] * 3
            for host in (0, 1, 3):
                tasks[host].cancel()
        await asyncio.gather(*(tasks[host] for host in (2, 4, 5)))

    asyncio.run(scenario())
    assert {f"cpu,host={host}" for host in (2, 4, 5)} <= {series for _, series, *_ in read(node, database)}


# --- One database cannot shut out the others


@pytest.mark.long
def test_small_writes_pass_large_ones_that_are_being_converted(site, node, now):
    flooded, quiet = (create_database(site, now) for _ in range(2))
    release = threading.Event()

    class SlowFields(dict):
        def values(self):
            release.wait(2 * TIMEOUT)
            return super().values()

    async def scenario():
        large = [KeyedPoint(now + time, "cpu", SlowFields(v="1")) for time in range(501)]
        flood = [asyncio.create_task(node.write_async(flooded, large)) for _ in range(4)]
        try:
            small = (node.write_async(quiet, [point(now, host)]) for host in range(5))
            await asyncio.wait_for(asyncio.gather(*small), TIMEOUT)
        finally:
            release.set()
        await asyncio.gather(*flood)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize(
    "limit",
    ["dataplane.backlogs.MAX_WRITES", "node.asking.intake.MAX_BYTES", "dataplane.write_queue.MAX_WAITING_BYTES"],
)
def test_a_flood_of_one_database_leaves_room_for_another(site, node, now, monkeypatch, limit):
    flooded, quiet = (create_database(site, now) for _ in range(2))
    body = "\n".join(f"cpu,host=a v=1 {now + time}" for time in range(1000))
    monkeypatch.setattr(f"etcdmeta.{limit}", 5 if limit.endswith("WRITES") else 5 * len(body))

    async def scenario():
        with hold(site, flooded, now):
            flood = [site.background.submit(post, node, flooded, body) for _ in range(8)]
            if "write_queue" not in limit:
                status, text = await next(asyncio.as_completed(map(asyncio.wrap_future, flood)))
                assert (status, f"of them for the database '{flooded}'" in text) == (503, True)
            assert [post(node, quiet, lines)[0] for lines in (f"cpu v=1 {now}", body)] == [204, 204]
        assert 204 in [sent.result()[0] for sent in flood]

    asyncio.run(scenario())
