"""``check_write`` sees what clients write, and fails only the writes that it refuses or cannot judge."""

import asyncio
import threading
from contextlib import ExitStack

import pyarrow as pa
import pytest

from etcdmeta import MetaStore
from etcdmeta.errors import ConfigurationInvalid, NotAcknowledged, PointsRefused, Unavailable, WaitTimedOut
from etcdmeta.node import DataPoint, restore_points, save_points
from etcdmeta.reference.arrow_bodies import LEFT_OUT_HEADER
from etcdmeta.reference.front import make_routes
from tests.late import late_watch
from tests.rigs.lazy_functions import LAZY_FUNCTIONS
from tests.rigs.nodes import NOW, TIMEOUT, make_points, shared_rig, times
from tests.rigs.waiting import wait_until

pytestmark = pytest.mark.xdist_group("write-check")

GOOD, REFUSED, UNAVAILABLE, FAULTY, BLOCKING = "1", "400", "503", "500", "408"
NO_MATCH, EXITING = "404", "410"


class Check:
    """Acts on the values. ``calls``: the rows of each call."""

    def __init__(self):
        self.calls, self.release = [], threading.Event()

    def __call__(self, node, database, rows):
        node.store.latest().database(database)
        self.calls.append(rows)
        values = rows["value"].to_pylist()
        if BLOCKING in values:
            self.release.wait(4 * TIMEOUT)
        if REFUSED in values:
            raise PointsRefused(f"not welcome: {rows['series'].dictionary.to_pylist()}")
        if UNAVAILABLE in values or BLOCKING in values:
            raise Unavailable("etcd is away")
        if FAULTY in values:
            raise ZeroDivisionError
        if NO_MATCH in values:
            next(iter(()))
        if EXITING in values:
            raise SystemExit


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, page_rows=2000) as site:
        site.check = Check()
        site.start_nodes(2, routes=make_routes, check_write=site.check)
        yield site


@pytest.fixture(autouse=True)
def check(site):
    site.check.calls.clear()
    site.check.release.clear()
    yield site.check
    site.check.release.set()


@pytest.fixture
def node(site):
    return site.nodes[0]


@pytest.fixture
def database(site, node):
    name = site.create_database(2, shards_per_group=2)
    node.store.create_shard_group(name, "", NOW)
    return name


def make_table(values):
    row = {"series": "cpu", "field": "v", "version": 1}
    return pa.Table.from_pylist([row | {"time": NOW + at, "value": value} for at, value in enumerate(values)])


def begin_writes(node, database, values):
    points = [DataPoint(NOW + at, f"m{at}", {}, {"u": GOOD, "v": value}) for at, value in enumerate(values)]
    return [asyncio.ensure_future(node.write_async(database, [point], timeout=4 * TIMEOUT)) for point in points]


def test_it_sees_a_write_once_and_no_copy(site, check):
    shard = site.create_shard(replicas=1, points=1)
    shard.move(shard.owners[0], shard.others[0])
    (rows,) = check.calls
    assert rows.to_pylist() == [{"time": NOW, "series": "cpu,host=a", "field": "load", "value": "1"}]


@pytest.mark.parametrize(("value", "status"), [(REFUSED, 400), (UNAVAILABLE, 503), (FAULTY, 500)])
def test_no_route_gets_past_it(node, database, tmp_path, value, status):
    save_points(make_table([GOOD, value]), tmp_path / "backup")
    bodies = {
        f"/write?db={database}": "cpu v=1\n" * 600 + f"cpu v={value}",
        f"/api/v2/write?bucket={database}": f"cpu v={value}",
        f"/write?db={database}&format=arrow": (tmp_path / "backup").read_bytes(),
    }
    for path, body in bodies.items():
        response, _ = node.request("POST", path, body)
        assert (response.status, response.getheader(LEFT_OUT_HEADER)) == (status, None)
    with pytest.raises((PointsRefused, Unavailable, ZeroDivisionError)):
        restore_points(node, database, tmp_path / "backup")
    assert not list(node.read(database))


@pytest.mark.parametrize(("value", "error"), [(NO_MATCH, "StopIteration"), (EXITING, "SystemExit")])
def test_a_signal_fails_only_the_write_and_frees_its_thread(node, database, monkeypatch, value, error):
    monkeypatch.setattr("etcdmeta.node.asking.check_threads.THREADS_PER_DATABASE", 1)
    with pytest.raises(RuntimeError, match=error):
        node.write(database, make_points(1, value=value), timeout=TIMEOUT)
    node.write(database, make_points(1, first=1), timeout=TIMEOUT)
    assert times(node.read(database)) == [NOW + 1]


def test_a_table_of_several_pieces_is_stored_whole_or_not_at_all(node, database, check, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.tables.conversion.PIECE_VALUES", 10)
    with pytest.raises(PointsRefused):
        node.write_columns(database, make_table([GOOD] * 5 + [REFUSED]))
    assert len(check.calls) > 1
    with pytest.raises(NotAcknowledged) as caught:
        node.write_columns(database, make_table([GOOD] * 3 + [UNAVAILABLE, GOOD, GOOD]))
    assert caught.value.points == list(range(6))
    assert not list(node.read(database))
    node.write_columns(database, make_table([GOOD] * 6))
    assert len(list(node.read(database))) == 6


@pytest.mark.parametrize(("value", "text"), [(REFUSED, "only the first 2 points"), (UNAVAILABLE, "2 of 4 points")])
def test_a_stream_ends_at_the_piece_that_fails(node, database, value, text):
    with pytest.raises((PointsRefused, NotAcknowledged), match=text):
        node.write_columns(database, make_table([GOOD, GOOD, GOOD, value, GOOD]).to_reader(2))
    assert times(node.read(database)) == [NOW, NOW + 1]


def test_it_does_not_see_writes_that_cannot_be_stored(node, database, check):
    with pytest.raises(PointsRefused):
        node.write(database, [*make_points(1), None])
    for name, policy in (("missing", ""), (database, "missing")):
        with pytest.raises(NotAcknowledged, match="missing") as caught:
            node.write(name, make_points(1), policy=policy)
        assert not caught.value.is_retryable
    assert not check.calls


def test_it_finds_a_new_database_in_a_cache_that_lags(site, node, monkeypatch):
    def catch_up(timeout=None):
        lag.close()
        return MetaStore.read_consistent(node.store, timeout)

    with ExitStack() as lag:
        lag.enter_context(late_watch(node.store))
        monkeypatch.setattr(node.store, "read_consistent", catch_up)
        node.write(site.create_database(1), make_points(1), timeout=TIMEOUT)


@pytest.mark.long
def test_joined_writes_share_calls_and_only_the_guilty_ones_fail(node, database, check, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.asking.join_queue.PATIENCE_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.node.asking.write_check.PATIENCE_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.node.asking.write_check.MAX_SEARCH_SECONDS", TIMEOUT)
    guilty = {50: REFUSED, 51: UNAVAILABLE, 70: FAULTY}

    async def write():
        writes = begin_writes(node, database, [guilty.get(at, GOOD) for at in range(200)])
        return await asyncio.gather(*writes, return_exceptions=True)

    errors = {at: error for at, error in enumerate(asyncio.run(write())) if error}
    assert list(map(type, errors.values())) == [PointsRefused, NotAcknowledged, ZeroDivisionError]
    assert errors[50].message == "not welcome: ['m50']"
    assert errors[51].is_retryable
    assert times(errors[51].points) == [NOW + 51]
    assert {row.time - NOW for row in node.read(database)} == set(range(200)) - set(guilty)
    assert len(check.calls) < 100


@pytest.mark.long
def test_checks_that_block_hold_up_no_other_write_and_do_not_begin_again(node, database, check):
    async def write():
        writes = begin_writes(node, database, [GOOD, BLOCKING] * 8)
        await asyncio.wait_for(asyncio.gather(*writes[::2]), TIMEOUT)
        await asyncio.to_thread(wait_until, lambda: count_lone_blocked() == 8)
        calls = len(check.calls)
        check.release.set()
        for blocked in writes[1::2]:
            with pytest.raises(NotAcknowledged, match="etcd is away"):
                await blocked
        assert len(check.calls) == calls

    def count_lone_blocked():
        return sum(rows["value"].to_pylist() == [GOOD, BLOCKING] for rows in check.calls)

    asyncio.run(write())
    assert {row.time - NOW for row in node.read(database)} == set(range(0, 16, 2))


def test_a_write_waits_for_its_check_only_until_its_timeout(node, database):
    with pytest.raises(NotAcknowledged, match="check of the write") as caught:
        node.write(database, make_points(1, value=BLOCKING), timeout=0.05)
    assert isinstance(caught.value.__cause__, WaitTimedOut)


@pytest.mark.parametrize("function", [5, asyncio.sleep])
def test_a_check_that_would_never_run_is_refused(site, function):
    with pytest.raises(ConfigurationInvalid, match="check_write"):
        site.start_nodes(1, check_write=function)


@pytest.mark.parametrize("function", LAZY_FUNCTIONS)
def test_a_decorated_check_whose_body_has_not_run_lets_no_write_pass(node, database, monkeypatch, function):
    monkeypatch.setattr(Check, "__call__", lambda *_: function())
    with pytest.raises(TypeError, match=r"check_write\(\) has returned"):
        node.write(database, make_points(1))
    assert node.request("POST", f"/write?db={database}", "cpu v=1")[0].status == 500
    assert not list(node.read(database))


def test_other_results_of_a_check_are_ignored(node, database, monkeypatch):
    for result in (True, False, [None], "fine"):
        monkeypatch.setattr(Check, "__call__", lambda *_, result=result: result)
        node.write(database, make_points(1), timeout=TIMEOUT)
