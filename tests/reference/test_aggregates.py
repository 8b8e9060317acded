"""Selections and aggregates over HTTP, on one node with Parquet files and one with SQLite."""

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, closing
from http.client import HTTPConnection, IncompleteRead
from queue import SimpleQueue
from threading import Event
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import urlencode

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.model.times import MIN_TIME
from etcdmeta.node import Row
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.storage.answer_memory import NoRoom, report_memory
from etcdmeta.node.storage.query_calls import MAX_RUNNING_QUERIES
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.nodes import TIMEOUT, shared_rig

pytestmark = pytest.mark.xdist_group("reference-aggregates")

MINUTE = 60 * 10**9
ODD = "x' OR 1=1, .*"
LINES = r"""
cpu,host=a,region=west load=1,note="up" 1
cpu,host=b load=2i 1
cpu,host=a,region=west load=100 2
cpu,host=a,region=west load=3 2
cpu load=4u 2
cpu,host=x'\ OR\ 1\=1\,\ .* idle\ time=5 2
cpu2,host=a load=6 2
loss,epoch=7,host=c value=1 2
"""

POINTS = st.tuples(
    st.integers(-20, 20) | st.just(MIN_TIME), st.sampled_from(["a", "é", "\uffff", None]), st.integers(-9, 9)
)


@given(st.lists(st.lists(st.lists(POINTS, max_size=4), max_size=3), min_size=1, max_size=3))
def test_result_does_not_depend_on_shards_and_batches(shards):
    aggregation, groups = Aggregation(every=10, by="host"), defaultdict(list)

    def series(host):
        return "m" if host is None else f"m,host={host}"

    def make_batch(points):
        for time, host, value in points:
            groups[max(MIN_TIME, time // 10 * 10), host].append(value)
        return from_rows([Row(time, series(host), "f", 1, f"{value}i") for time, host, value in points])

    limits = {"_PART_BYTES": 50, "_MAX_UNMERGED_BYTES": 100, "_MAX_UNSORTED_BYTES": 50}
    with patch.multiple("etcdmeta.reference.sorted_groups", **limits):
        answers = pa.concat_tables(aggregation.summarize(map(make_batch, shard)) for shard in shards)
        result = aggregation.combine(answers)
    ordered = sorted(groups.items(), key=lambda item: [(part is None, part) for part in item[0]])
    expected = [(*key, len(v), sum(v), min(v), max(v), sum(v) / len(v)) for key, v in ordered]
    assert [tuple(row.values()) for row in result.to_pylist()] == expected


@pytest.fixture(scope="module")
def nodes(etcd_cluster, tmp_path_factory):
    """Each node has all of ``both``, and half of ``split``. Only one of them has ``one``."""
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        for storage in (ParquetStorage, Storage):
            site.start_nodes(1, storage=storage, routes=make_routes)
        for database, replicas in (("both", 2), ("split", 1)):
            site.store.create_database(database, replicas=replicas)
            for line in LINES.strip().splitlines():
                response, _ = site.nodes[0].request("POST", f"/write?db={database}&precision=m", line)
                assert response.status == 204
        site.store.create_database("one", replicas=1, shards_per_group=1)
        assert site.nodes[0].request("POST", "/write?db=one", "cpu,host=a load=1 1")[0].status == 204
        yield site.nodes


def get_everywhere(nodes, path):
    answers = [node.request("GET", f"{path}&db={database}") for node in nodes for database in ("both", "split")]
    ((status, body),) = {(response.status, body) for response, body in answers}
    return status, body.decode()


@pytest.mark.parametrize(
    ("parameters", "fields"),
    [
        ("measurement=cpu&tag.host=a&field=load", ["load=1", "load=3"]),
        ("tag.host=b&tag.host=", ["load=2i", "load=4u"]),
        ("series=cpu2,host=a&series=cpu,host=a&u=me&p=secret", ["load=6"]),
        (urlencode({"tag.host": ODD, "field": "idle time"}), ["time=5"]),
        ("tag.host=.*", []),
        ("end=1970-01-01T01:02:00+01:00&trace_id=7&precision=ns", ['load=1,note="up"', "load=2i"]),
        ("start=now-1h", []),
        ("tag.host=b&pretty=true&chunked=true&chunk_size=9&epoch=ms&precision=s&format=text", ["load=2i"]),
        ("end=61000000000&format=csv&format=json&time_precision=s", ['load=1,note="up"', "load=2i"]),
        ("measurement=cpu2&epoch=ns", ["load=6"]),
        ("start=1767614700000", []),  # The policy has points in 1970.
    ],
)
def test_read_takes_a_selection(nodes, parameters, fields):
    status, text = get_everywhere(nodes, f"/read?{parameters}")
    assert (status, [line.split()[-2] for line in text.splitlines()]) == (200, fields)


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ("field=load&measurement=cpu", [{"count": 4, "sum": 10, "min": 1, "max": 4, "mean": 2.5}]),
        ("field=load&every=1m&function=sum", [{"time": MINUTE, "sum": 3}, {"time": 2 * MINUTE, "sum": 13}]),
        ("field=load&by=region&function=mean", [{"tag": "west", "mean": 2}, {"tag": None, "mean": 4}]),
        ("field=idle+time&by=host&function=max", [{"tag": ODD, "max": 5}]),
        ("field=note&function=count", [{"count": 1}]),
        ("field=unknown", []),
        ("field=load&start=now-1h&every=1m", []),
    ],
)
def test_aggregate(nodes, parameters, expected):
    status, text = get_everywhere(nodes, f"/aggregate?{parameters}")
    assert (status, json.loads(text)) == (200, expected)
    _, stream = nodes[0].request("GET", f"/aggregate?db=split&format=arrow&{parameters}")
    assert pa.ipc.open_stream(stream).read_all().to_pylist() == expected


LOOKALIKES = ("tags", "tag", "tag[host]", "Series", "feild", "_measurement", "where", "q", "host", "stop", "region")


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        *((f"/read?{name}=a", f"no parameter {name!r}") for name in LOOKALIKES),
        ("/read?measurement=cpu&limit=1", "no parameter 'limit'"),
        ("/read?measurement=", "not empty"),
        ("/read?measurement=a&measurement=b", "takes one measurement"),
        ("/read?series=cpu,region=west,host=a", "sorted"),
        ("/read?epoch=7", "no parameter 'epoch'"),
        ("/aggregate?field=load&format=csv", "json, arrow"),
        ("/aggregate?by=host", "field is required"),
        ("/aggregate?field=load&field=note", "takes one field"),
        ("/aggregate?field=load&interval=1m", "no parameter 'interval'"),
        ("/aggregate?field=load&every=60", "no unit"),
        ("/aggregate?field=load&every=0s", "longer than 0"),
        ("/aggregate?field=load&function=median", "one of count"),
        ("/aggregate?field=note", "is not a number"),
    ],
)
def test_refusal(nodes, path, problem):
    status, text = get_everywhere(nodes, path)
    assert status == 400
    assert problem in json.loads(text)["error"]


def test_query_ends_when_its_client_leaves(nodes, monkeypatch):
    begun = SimpleQueue()

    def answer(query):
        begun.put(query)
        query.ended.wait(2 * TIMEOUT)

    for node in nodes:
        monkeypatch.setattr(node.storage, "answer_query", answer)
    with closing(HTTPConnection(nodes[0].config.host)) as client:
        client.request("GET", "/aggregate?db=split&field=load&timeout=1h")
        queries = [begun.get(timeout=TIMEOUT) for _ in nodes]
    assert all(query.ended.wait(TIMEOUT) for query in queries)


PEAK_PROGRAM = """
import pyarrow as pa
from etcdmeta.reference.aggregates import Aggregation

def count_groups(aggregation, key, batches):
    series = pa.DictionaryArray.from_arrays(pa.repeat(pa.scalar(0, pa.int32()), 20_000), [key])
    times = (pa.arange(20_000 * number, 20_000 * (number + 1)) for number in range(batches))
    rows = (pa.record_batch({"time": each, "series": series, "value": pa.repeat("1", 20_000)}) for each in times)
    groups = sum(map(len, aggregation.combine_in_parts(aggregation.summarize(rows))))
    print(groups, pa.default_memory_pool().max_memory())

count_groups(Aggregation(by="host"), "m,host=" + "x" * 8000, 1)
count_groups(Aggregation(every=1), "m", 100)
"""


@pytest.mark.long
def test_memory_follows_the_answer():
    """It has a process of its own, because Arrow cannot reset its peak."""
    output = subprocess.run([sys.executable, "-c", PEAK_PROGRAM], capture_output=True, check=True).stdout
    long_tag, peak_of_long_tag, intervals, peak_of_intervals = map(int, output.split())
    assert (long_tag, intervals) == (1, 2_000_000)
    assert peak_of_long_tag < 5_000_000
    assert peak_of_intervals < 2.5 * 40 * intervals


@pytest.fixture
def large(nodes, monkeypatch):
    """With ``by``, an answer is large, and no two fit. The first that is large stays so until ``large.may_end``."""
    monkeypatch.setattr("etcdmeta.node.storage.answer_memory.SMALL_BYTES", 1000)
    monkeypatch.setattr("etcdmeta.node.storage.answer_memory.SHARED_BYTES", 2000)
    state = SimpleNamespace(has_room=SimpleQueue(), may_end=Event())

    def summarize(aggregation, batches, summarize=Aggregation.summarize):
        answer = summarize(aggregation, batches)
        if aggregation.by:
            try:
                report_memory(Aggregation, 1500)
            except NoRoom:
                state.has_room.put(False)
                raise
            state.has_room.put(True)
            state.may_end.wait(TIMEOUT)
        return answer

    monkeypatch.setattr(Aggregation, "summarize", summarize)
    yield state
    state.may_end.set()


@pytest.mark.parametrize("end", ["answer", "client leaves"])
def test_large_queries_wait_for_each_other_and_small_ones_pass(nodes, large, end):
    small = "/aggregate?db=one&field=load&function=count"
    with ExitStack() as stack:

        def begin(node, parameters=""):
            client = stack.enter_context(closing(HTTPConnection(node.config.host, timeout=TIMEOUT)))
            client.request("GET", f"{small}&by=host{parameters}")
            return client

        first = begin(nodes[0])
        assert large.has_room.get(timeout=TIMEOUT)
        waiting = []
        for number in range(2 * MAX_RUNNING_QUERIES):
            waiting.append(begin(nodes[number % 2]))
            assert not large.has_room.get(timeout=TIMEOUT)
        assert [json.loads(node.request("GET", small)[1]) for node in nodes] == [[{"count": 1}]] * 2
        assert begin(nodes[0], "&timeout=100ms").getresponse().status == 503
        if end == "client leaves":
            first.close()
            while not large.has_room.get(timeout=TIMEOUT):
                pass
        large.may_end.set()
        assert all(json.load(client.getresponse()) == [{"tag": "a", "count": 1}] for client in waiting)


def test_a_client_that_does_not_fetch_a_large_answer_gives_way(nodes, monkeypatch):
    monkeypatch.setattr("etcdmeta.reference.front._SLOW_CLIENT_SECONDS", 0.5)
    monkeypatch.setattr("etcdmeta.node.storage.answer_memory.SHARED_BYTES", 1)
    answer = pa.table({"tag": [f"{number:04}{'x' * 8000}" for number in range(3000)], "count": [1] * 3000})
    for node in nodes:
        monkeypatch.setattr(node.storage, "answer_query", lambda _: answer)
    path = "/aggregate?db=one&field=load&function=count&by=host&format=arrow"
    for node in nodes:  # the owner, and the other one
        with closing(HTTPConnection(node.config.host, timeout=TIMEOUT)) as idle:
            idle.request("GET", path)
            unread = idle.getresponse()
            assert pa.ipc.open_stream(node.request("GET", path)[1]).read_all() == answer
            with pytest.raises((ConnectionError, IncompleteRead)):
                unread.read()
