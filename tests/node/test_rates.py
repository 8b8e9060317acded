"""What a node counts of its clients' requests, and what the screens say when it refuses them."""

import asyncio
import json
import math
import subprocess
from contextlib import ExitStack, closing
from unittest.mock import Mock
from urllib.request import urlopen

import pyarrow as pa
import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families

from etcdmeta import errors
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.model.entities import NodeLoad
from etcdmeta.model.load import find_busy_nodes
from etcdmeta.node import DataPoint, TableLayout
from etcdmeta.node.asking.intake import Intake
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.data.rows import Row
from etcdmeta.node.metrics import NodeMetrics
from etcdmeta.reference.front import make_routes
from etcdmeta.report.busy_nodes import BusyNodeItem, find_busy_troubles
from tests.alerts.promtool import IS_EXPECTED
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, make_points, shared_rig
from tests.rigs.waiting import wait_until
from tests.sizes import soak

WITH_METRICS = {"metrics_listen": "127.0.0.1:0"}


class CountingStorage(MemoryStorage):
    def answer_query(self, query):
        return pa.table({"rows": [len(query.rows.read_all())]})


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        site.start_nodes(2, routes=make_routes, config=WITH_METRICS, storage=CountingStorage)
        yield site


def fetch(node, path):
    with urlopen(f"http://127.0.0.1:{node.metrics_port}{path}", timeout=TIMEOUT) as answer:
        return answer.read().decode()


def count_from_now(node, prefixes=("points_", "refused_", "request_seconds")):
    """Returns a function that gives the counters that have grown, with the values of their labels."""

    def read():
        return {
            " ".join([sample.name.removeprefix("etcdmeta_"), *sample.labels.values()]): sample.value
            for family in text_string_to_metric_families(fetch(node, "/metrics"))
            for sample in family.samples
            if sample.name.removeprefix("etcdmeta_").startswith(prefixes) and sample.name.endswith(("_total", "_count"))
        }

    before = read()
    return lambda: {name: more for name, value in read().items() if (more := value - before.get(name, 0))}


def test_each_way_to_write_and_read_counts_points_at_the_node_that_was_called(site):
    (node, other), database = site.nodes, site.create_database(replicas=2)
    counted, at_other, calls = count_from_now(node), count_from_now(other), count_from_now(other, "storage_call")
    by_database = count_from_now(node, "database_points")
    # With three fields, some points are divided between two pages.
    points = [
        DataPoint(NOW + number // 2, "cpu", {"n": str(number)}, dict.fromkeys("abc", "1")) for number in range(20)
    ]
    table, layout = pa.table({"time": [NOW], "a": [1.0], "b": [2.0]}), TableLayout("wide")

    async def use_asyncio():
        await node.write_async(database, points)
        await node.write_columns_async(database, table, layout=layout)
        assert [row async for row in node.read_async(database)]
        assert [batch async for batch in node.read_columns_async(database)]
        await node.query_async(database, b"")

    asyncio.run(use_asyncio())
    node.write(database, points)
    node.write_columns(database, table.to_reader(), layout=layout)
    assert len(list(node.read(database))) == len(node.read_columns(database).read_all()) == 62
    node.query(database, b"")
    assert counted() == {
        "points_written_total": 2 * 21,
        "points_read_total": 4 * 21,
        "request_seconds_count write": 4,
        "request_seconds_count read": 4,
        "request_seconds_count query": 2,
    }
    assert by_database() == {f"database_points_written_total {site.store.snapshot().database(database).id}": 2 * 21}
    assert at_other() == {}
    assert calls()["storage_call_seconds_count merge"] >= 4
    assert 'method="answer_query"' in fetch(node, "/metrics") + fetch(other, "/metrics")
    if IS_EXPECTED:
        subprocess.run(["promtool", "check", "metrics"], input=fetch(node, "/metrics"), text=True, check=True)


def test_a_read_that_is_closed_early_is_no_refusal(site):
    node, shard = site.nodes[0], site.create_shard(replicas=2, points=50)
    counted = count_from_now(node, ("refused_", "request_seconds"))
    with closing(node.read(shard.database)) as rows:
        next(rows)
    wait_until(lambda: counted() == {"request_seconds_count read": 1}, counted)


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "body", "labels", "written"),
    [
        soak("/write", "cpu a=1", "write invalid", 0),
        soak("/write?db=none", "cpu a=1", "write not_found", 0),
        soak("/write?db={}", "no point", "write invalid", 0),
        ("/write?db={}", "cpu a=1,b=1\ncpu a=1,b=1 5", "write invalid", 1),  # The second one has expired.
        soak("/write?db={}&format=arrow", "no stream of Arrow", "write invalid", 0),
        ("/read?db=none", None, "read not_found", 0),
        ("/aggregate?db=none&field=a", None, "query not_found", 0),
        ("/anything", None, "other not_found", 0),
    ],
)
def test_a_refusal_counts_once(site, path, body, labels, written):
    node, database = site.nodes[0], site.create_database(replicas=2, duration="1d")
    counted = count_from_now(node)
    node.request("POST" if body else "GET", path.format(database), body)
    found = counted()
    assert found.pop("points_written_total", 0) == written
    assert found == {f"refused_requests_total {labels}": 1}


@pytest.mark.long
def test_the_screens_name_a_busy_node_and_the_owner_that_holds_it_up(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        monkeypatch.setattr("etcdmeta.dataplane.backlogs.MAX_WRITES", 1)
        site.start_nodes(2, routes=make_routes, config=WITH_METRICS | {"ttl": 6})
        shard = site.create_shard(replicas=1)
        (owner,), (router,) = shard.owners, shard.others
        assert site.store.read_consistent().node_load(router.node_id) == NodeLoad()
        lines = ["health", "check", "shard status", "node list --exit-code", f"node show {router.node_id}"]
        counted = count_from_now(router, "refused_")

        with owner.storage.hold("merge") as is_held:
            first = site.background.submit(router.write, shard.database, make_points(1), timeout=TIMEOUT)
            assert is_held.wait(TIMEOUT)
            with pytest.raises(errors.NotAcknowledged):
                router.write(shard.database, make_points(1))
            for _ in range(2):  # The queue refuses the first one, and the intake the second.
                router.request("POST", f"/write?db={shard.database}", f"cpu,host=a load=1 {NOW}")
                monkeypatch.setattr("etcdmeta.node.asking.intake.MAX_BYTES", 0)
                monkeypatch.setattr("etcdmeta.node.asking.intake.SMALL_BYTES", -1)
        first.result()
        assert counted() == {"refused_requests_total write busy": 3}
        site.wait_for(lambda now: [load.refused_fraction for load in find_busy_nodes(now).values()] == [0.75])

        words = f"busy: n{router.node_id} refuses 75 % of writes"
        words += f", chiefly to database {shard.database}"
        assert f"{words}, waiting for n{owner.node_id}" in site.run("health").text
        busy = {"nodeId": str(router.node_id), "refusedFraction": 0.75, "waitsFor": [str(owner.node_id)]}
        busy["databases"] = [shard.database]
        assert json.loads(site.run("health -q -o json").text)["summary"]["nodes"]["busy"] == [busy]
        wait_until(lambda: words in fetch(owner, "/api/v1/summary"))
        for line, code in zip(lines, (10, 1, 10, 0, 0), strict=True):
            answer = site.run(line)
            assert (words in answer.text, answer.code) == (True, code), f"{line}: {answer.text}"


@pytest.mark.parametrize(
    ("of_first", "of_second", "named", "advice"),
    [
        ([], [], "", ""),
        (["logs"], ["logs"], ", chiefly to database logs", " to that database"),
        (["b", "a a"], ["c", "d"], ', chiefly to databases "a a", b, c and 1 more', " to those databases"),
    ],
)
def test_one_warning_covers_all_busy_nodes(of_first, of_second, named, advice):
    first = BusyNodeItem(node_id=1, refused_fraction=0.875, waits_for=(), databases=of_first)
    second = BusyNodeItem(node_id=3, refused_fraction=0.5, waits_for=(), databases=of_second)
    assert find_busy_troubles([]) == []
    assert [trouble.words for trouble in find_busy_troubles([first, second])] == [
        f"busy: n1, n3 refuse 50 to 87 % of writes{named}: spread the clients over more nodes, or send less{advice}"
    ]


def test_only_existing_databases_have_a_series_and_their_number_is_limited(meta_store, monkeypatch):
    monkeypatch.setattr("etcdmeta.dataplane.traffic.metrics.MAX_LABELLED_DATABASES", 2)
    registry = CollectorRegistry()
    metrics = NodeMetrics(registry, LoadMeter(30), Mock(), lambda: meta_store)
    a, b, c = (str(meta_store.create_database(name).id) for name in "abc")

    def count(**points):
        for database, number in points.items():
            metrics.count_written(database, number)
        samples = (sample for family in registry.collect() for sample in family.samples)
        return {s.labels["database_id"]: s.value for s in samples if s.name == "etcdmeta_database_points_written_total"}

    assert count(none=1, a=2, b=4, c=8) == {a: 2, b: 4, "other": 9}
    meta_store.drop_database("a")
    assert count(b=16) == {b: 20, "other": 9}
    assert count(c=32) == {b: 20, c: 32, "other": 9}


@pytest.mark.parametrize(
    ("refused", "named"),
    [("aaaaab", "a"), ("bbbaaac", "ab"), ("abcde", ""), (["", "none", "\ud800\n" * 10_000, "a"], "a")],
)
def test_the_databases_with_the_most_refusals_are_named(meta_store, monkeypatch, refused, named):
    ids = {name: meta_store.create_database(name).id for name in "abcde"}
    meter = LoadMeter(30)
    metrics = NodeMetrics(CollectorRegistry(), meter, Mock(), lambda: meta_store)
    for database in refused:
        with pytest.raises(errors.NodeBusy), metrics.admitting(database), metrics.writing(database):
            raise errors.NodeBusy("too many writes are waiting")
        with pytest.raises(errors.InvalidInput), metrics.admitting("e"):
            raise errors.InvalidInput("this is not because of the load")
    monkeypatch.setattr("etcdmeta.dataplane.traffic.load_meter._MAX_PERIODS", math.inf)
    assert meter.measure() == NodeLoad(refused_fraction=0.5, refused_database_ids=tuple(ids[name] for name in named))


def test_a_duration_has_the_wait_in_the_intake_but_not_the_pauses_of_a_reader(meta_store, simulated_clock):
    clock, registry, intake = simulated_clock, CollectorRegistry(), Intake()
    metrics = NodeMetrics(registry, LoadMeter(30), Mock(), lambda: meta_store)
    with intake.admit(1, 0):
        clock.now += 5
        for _ in range(2):
            with metrics.writing("db"):
                clock.now += 1

    async def make_pages():
        clock.now += 2
        yield from_rows([Row(NOW, "cpu", "a", 1, "1")])

    async def read_slowly():
        async for _ in metrics.reading("db", make_pages()):
            clock.now += 60

    asyncio.run(read_slowly())
    assert registry.get_sample_value("etcdmeta_request_seconds_sum", {"operation": "write"}) == 7
    assert registry.get_sample_value("etcdmeta_request_seconds_sum", {"operation": "read"}) == 2


def test_a_rate_shows_at_once_is_steady_and_falls_to_zero(simulated_clock):
    clock, meter = simulated_clock, LoadMeter(30)

    def measure_after(points):
        meter.count_points(written=points)
        clock.now += 3
        return meter.measure().points_written_per_second

    assert {measure_after(0) for _ in range(20)} == {0}
    assert {measure_after(points) for points in [300, 330, 270] * 20} == {100}
    falling = [measure_after(0) for _ in range(20)]
    assert falling[8] > 0
    assert set(falling[9:]) == {0}


@pytest.mark.parametrize(
    ("sends", "named"), [([], ()), ([1, 2, 2, 2], (2,)), ([3, 3, 3, 1, 1], (1, 3)), (range(1, 99), (1, 2, 3, 4, 5))]
)
def test_the_owners_with_the_most_open_sends_are_named_until_the_refusals_are_over(simulated_clock, sends, named):
    clock, meter = simulated_clock, LoadMeter(30)
    with ExitStack() as waits:
        for owner_id in sends:
            waits.enter_context(meter.waiting_for(owner_id))
        meter.count_refused_write(None)
    clock.now += 3
    assert meter.measure() == NodeLoad(refused_fraction=1, waits_for=named)
    clock.now += 30
    assert meter.measure() == NodeLoad()
