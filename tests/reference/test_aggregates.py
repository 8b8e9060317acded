"""Selections and aggregates over HTTP, on one node with Parquet files and one with SQLite."""

import json
from collections import defaultdict
from contextlib import closing
from http.client import HTTPConnection
from queue import SimpleQueue
from unittest.mock import patch
from urllib.parse import urlencode

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.model.times import MIN_TIME
from etcdmeta.node import Row
from etcdmeta.node.batches import from_rows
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

POINTS = st.tuples(st.integers(-20, 20) | st.just(MIN_TIME), st.sampled_from("ab"), st.integers(-9, 9))


@given(st.lists(st.lists(st.lists(POINTS, max_size=4), max_size=3), min_size=1, max_size=3))
def test_result_does_not_depend_on_shards_and_batches(shards):
    aggregation, groups = Aggregation(every=10, by="host"), defaultdict(list)

    def make_batch(points):
        for time, host, value in points:
            groups[max(MIN_TIME, time // 10 * 10), host].append(value)
        return from_rows([Row(time, f"m,host={host}", "f", 1, f"{value}i") for time, host, value in points])

    with patch("etcdmeta.reference.aggregates._MIN_MERGED_ROWS", 2):
        answers = pa.concat_tables(aggregation.summarize(map(make_batch, shard)) for shard in shards)
    expected = [(*key, len(v), sum(v), min(v), max(v), sum(v) / len(v)) for key, v in sorted(groups.items())]
    assert [tuple(row.values()) for row in aggregation.combine(answers).to_pylist()] == expected


@pytest.fixture(scope="module")
def nodes(etcd_cluster, tmp_path_factory):
    """Each node has all of ``both``, and half of ``split``."""
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        for storage in (ParquetStorage, Storage):
            site.start_nodes(1, storage=storage, routes=make_routes)
        for database, replicas in (("both", 2), ("split", 1)):
            site.store.create_database(database, replicas=replicas)
            for line in LINES.strip().splitlines():
                response, _ = site.nodes[0].request("POST", f"/write?db={database}&precision=m", line)
                assert response.status == 204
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
