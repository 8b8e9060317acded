"""Selections, aggregates and lists over HTTP, on one node with Parquet files and one with SQLite."""

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, closing
from http.client import HTTPConnection, IncompleteRead
from itertools import pairwise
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
from etcdmeta.node.data.batches import from_rows, replace_column
from etcdmeta.node.storage.answer_memory import NoRoom, report_memory
from etcdmeta.node.storage.query_calls import MAX_RUNNING_QUERIES
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.nodes import TIMEOUT, shared_rig
from tests.sizes import soak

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
disk\ io,dev=sda,dev\,bus=x\,1,host=d busy=T,bytes=18446744073709551615u,state="\"a\" \\ é" 3
"""

POINTS = st.tuples(
    st.integers(-20, 20) | st.just(MIN_TIME), st.sampled_from(["a", "é", "\uffff", None]), st.integers(-9, 9)
)


def aggregate_in_small_parts(aggregation, shards):
    limits = {"_PART_BYTES": 50, "_MAX_UNMERGED_BYTES": 100, "_MAX_UNSORTED_BYTES": 50}
    with (
        patch.multiple("etcdmeta.reference.sorted_groups", **limits),
        patch("etcdmeta.reference.aggregates._GROUPED_ROWS", 3),
    ):
        return aggregation.combine(pa.concat_tables(map(aggregation.summarize, shards)))


@pytest.mark.long
@given(st.lists(st.lists(st.lists(POINTS, max_size=4), max_size=3), min_size=1, max_size=3))
def test_result_does_not_depend_on_shards_and_batches(shards):
    aggregation, groups = Aggregation(every=10, by="host"), defaultdict(list)

    def series(host):
        return "m" if host is None else f"m,host={host}"

    def make_batch(points):
        for time, host, value in points:
            groups[max(MIN_TIME, time // 10 * 10), host].append(value)
        return from_rows([Row(time, series(host), "f", 1, f"{value}i") for time, host, value in points])

    result = aggregate_in_small_parts(aggregation, [map(make_batch, shard) for shard in shards])
    ordered = sorted(groups.items(), key=lambda item: [(part is None, part) for part in item[0]])
    expected = [(*key, len(v), sum(v), min(v), max(v), sum(v) / len(v)) for key, v in ordered]
    assert [tuple(row.values()) for row in result.to_pylist()] == expected


NUMBERS = [f"{-(2**53) - 1}i", f"{-(2**53)}i", "-1.5", "9", "9.0", "10i", f"{2**64 - 2}u", f"0{2**64 - 1}u", "1e20"]
STRINGS = ['""', r'"\""', '"10"', '"9"', '"a"', '"a b"', '"é"']
TIE_ORDER = {"first": ["untyped", "t", "F", *NUMBERS, *STRINGS], "last": ["untyped", "F", "t", *NUMBERS, *STRINGS]}
"""Each value wins over those before it."""
TAGS = {"m": (None, None), "m,a=1": ("1", None), "m,a=1,b=2": ("1", "2"), r"m,b=\,": (None, ",")}
MIXED_POINTS = st.tuples(st.integers(-2, 1), st.sampled_from(list(TAGS)), st.sampled_from(TIE_ORDER["last"]))


@pytest.mark.long
@pytest.mark.parametrize("edge", TIE_ORDER)
def test_ties_are_decided_by_the_values(edge):
    for loser, winner in pairwise(TIE_ORDER[edge]):
        for values in ([loser, winner], [winner, loser]):
            summary = Aggregation(functions=(edge,)).summarize([pa.record_batch({"time": [1, 1], "value": values})])
            assert summary[edge].to_pylist() == [winner]


@pytest.mark.long
@given(st.lists(st.lists(st.lists(MIXED_POINTS, max_size=8), max_size=3), min_size=1, max_size=3), st.booleans())
def test_first_and_last_do_not_depend_on_shards_and_batches(shards, is_grouped):
    grouping = {"every": 2, "by": ("a", "b")} if is_grouped else {}
    aggregation, groups = Aggregation(functions=("first", "last"), **grouping), defaultdict(list)

    def make_batch(points):
        for time, series, value in points:
            groups[(time // 2 * 2, *TAGS[series]) if is_grouped else ()].append((value, time))
        rows = from_rows([Row(time, series, "f", 1, value) for time, series, value in points])
        return replace_column(rows, "value", rows["value"].dictionary_encode()) if len(points) % 2 else rows

    def find_edges(points):
        first = max(points, key=lambda point: (-point[1], TIE_ORDER["first"].index(point[0])))
        last = max(points, key=lambda point: (point[1], TIE_ORDER["last"].index(point[0])))
        return (*first, *last)

    result = aggregate_in_small_parts(aggregation, [map(make_batch, shard) for shard in shards])
    keys = sorted(groups, key=lambda key: [(part is None, part) for part in key])
    assert [tuple(row.values()) for row in result.to_pylist()] == [key + find_edges(groups[key]) for key in keys]


@pytest.mark.parametrize("other", ['"up"', "true"])
def test_values_of_other_fields_in_a_dictionary_do_not_matter(other):
    values = pa.DictionaryArray.from_arrays([0, 0], ["2i", other])
    summary = Aggregation().summarize([pa.record_batch({"time": [1, 2], "value": values})])
    assert summary["sum"].to_pylist() == [4]


@pytest.fixture(scope="module")
def nodes(etcd_cluster, tmp_path_factory):
    """Each node has all of ``both``, and half of ``split``. Only one of them has ``one``."""
    with shared_rig(etcd_cluster, tmp_path_factory) as site:
        for storage in (ParquetStorage, Storage):
            site.start_nodes(1, storage=storage, routes=make_routes, verify_every=None)
        for database, replicas in (("both", 2), ("split", 1)):
            site.store.create_database(database, replicas=replicas)
            for line in LINES.strip().splitlines():
                response, _ = site.nodes[0].request("POST", f"/write?db={database}&precision=m", line.encode())
                assert response.status == 204
        site.store.create_database("one", replicas=1, shards_per_group=1)
        assert site.nodes[0].request("POST", "/write?db=one", "cpu,host=a load=1 1")[0].status == 204
        yield site.nodes


def get_everywhere(nodes, path):
    """Each storage answers alone, and then both together."""
    sources = [*((node, "both") for node in nodes), (nodes[0], "split")]
    answers = [node.request("GET", f"{path}&db={database}") for node, database in sources]
    ((status, body),) = {(response.status, body) for response, body in answers}
    return status, body.decode()


@pytest.mark.parametrize(
    ("parameters", "fields"),
    [
        ("measurement=cpu&tag.host=a&field=load", ["load=1", "load=3"]),
        soak("tag.host=b&tag.host=", ["load=2i", "load=4u"]),
        soak("series=cpu2,host=a&series=cpu,host=a&u=me&p=secret", ["load=6"]),
        (urlencode({"tag.host": ODD, "field": "idle time"}), ["time=5"]),
        soak("tag.host=.*", []),
        ("end=1970-01-01T01:02:00+01:00&trace_id=7&precision=ns", ['load=1,note="up"', "load=2i"]),
        soak("start=now-1h", []),
        ("tag.host=b&pretty=true&chunked=true&chunk_size=9&epoch=ms&precision=s&format=text", ["load=2i"]),
        soak("end=61000000000&format=csv&format=json&time_precision=s", ['load=1,note="up"', "load=2i"]),
        soak("measurement=cpu2&epoch=ns", ["load=6"]),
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
        soak("field=load&by=region&function=mean", [{"tag": "west", "mean": 2}, {"tag": None, "mean": 4}]),
        soak("field=idle+time&by=host&function=max", [{"tag": ODD, "max": 5}]),
        soak("field=note&function=count", [{"count": 1}]),
        (
            "field=load&by=region&by=host&tag.host=a&function=sum",
            [{"tag.region": "west", "tag.host": "a", "sum": 4}, {"tag.region": None, "tag.host": "a", "sum": 6}],
        ),
        soak("field=note&by=host&by=host&function=count", [{"tag.host": "a", "count": 1}]),
        ("field=note&by=time&by=.[&function=count", [{"tag.time": None, "tag..[": None, "count": 1}]),
        ("field=busy&by=dev,bus&function=count", [{"tag": "x,1", "count": 1}]),
        soak("field=busy&by=epoch,region&function=count", [{"tag": None, "count": 1}]),  # Only other series have these.
        soak("field=unknown", []),
        ("field=unknown&function=first&function=last", []),
        soak("field=load&start=now-1h&function=last", []),
        soak("field=load&start=now-1h&every=1m", []),
    ],
)
def test_aggregate(nodes, parameters, expected):
    status, text = get_everywhere(nodes, f"/aggregate?{parameters}")
    assert (status, json.loads(text)) == (200, expected)
    _, stream = nodes[0].request("GET", f"/aggregate?db=split&format=arrow&{parameters}")
    assert pa.ipc.open_stream(stream).read_all().to_pylist() == expected


@pytest.mark.parametrize(
    ("parameters", "value", "text", "minute"),
    [
        soak("field=load", 6.0, "6", 2),
        soak("field=load&measurement=cpu", 4, "4u", 2),
        ("field=load&tag.region=west", 3.0, "3", 2),  # It has overwritten a greater value.
        soak(f"field=load&end={2 * MINUTE}", 2, "2i", 1),
        ("field=bytes", 2**64 - 1, "18446744073709551615u", 3),
        soak("field=busy", True, "T", 3),
        ("field=state", '"a" \\ é', r'"\"a\" \\ é"', 3),
    ],
)
def test_last_value_keeps_its_type(nodes, parameters, value, text, minute):
    (row,) = json.loads(get_everywhere(nodes, f"/aggregate?function=last&{parameters}")[1])
    assert (row, type(row["last"])) == ({"last": value, "last_time": minute * MINUTE}, type(value))
    _, stream = nodes[0].request("GET", f"/aggregate?db=split&format=arrow&function=last&{parameters}")
    assert pa.ipc.open_stream(stream).read_all().to_pylist() == [row | {"last": text}]


def test_first_value_beside_other_functions(nodes):
    _, text = get_everywhere(nodes, "/aggregate?field=load&function=first&function=mean")
    assert json.loads(text) == [{"first": 2, "first_time": MINUTE, "mean": 3.2}]


class History:
    """A new database with groups of a day. Each node answers from its own storage."""

    def __init__(self, nodes, database):
        self._nodes, self._database = nodes, database
        nodes[0].store.create_database(database, replicas=2, group_duration="1d")

    def write(self, host, values_by_hour):
        lines = "\n".join(f"m,host={host} v={value} {hour}" for hour, value in values_by_hour.items())
        self._post("/write?precision=h", lines)

    def delete(self, condition):
        self._post(f"/query?{urlencode({'q': f'DELETE WHERE {condition}'})}", "")

    def _post(self, path, body):
        response, text = self._nodes[0].request("POST", f"{path}&db={self._database}&min_copies=2", body)
        assert response.status in (200, 204), text

    def get(self, path):
        (body,) = {node.request("GET", f"{path}&db={self._database}")[1] for node in self._nodes}
        return json.loads(body)

    def find_edges(self, host):
        path = f"/aggregate?field=v&tag.host={host}"
        both = self.get(f"{path}&function=first&function=last")
        alone = zip(self.get(f"{path}&function=first"), self.get(f"{path}&function=last"), strict=True)
        assert [first | last for first, last in alone] == both
        return [row[edge] for row in both for edge in ("first", "last")]


@pytest.mark.long
def test_first_and_last_values_in_other_groups_and_after_deletions(nodes):
    history = History(nodes, "days")
    history.write("steady", {1: 0, 100: 0})
    history.write("brief", {25: 4, 26: 3, 50: 2, 75: 1})
    assert history.find_edges("brief") == [4, 1]
    history.delete("host = 'brief' AND time >= '1970-01-04' AND time < '1970-01-05'")
    history.delete("host = 'brief' AND time <= 25h")
    assert history.find_edges("brief") == [3, 2]
    assert history.get("/tag-values?tag=host") == ["brief", "steady"]
    history.delete("host = 'brief'")
    assert history.find_edges("brief") == []
    assert history.get("/tag-values?tag=host") == ["steady"]


@pytest.mark.long
def test_last_value_does_not_ask_the_older_groups(nodes, answered):
    history = History(nodes, "weeks")
    history.write("a", {24 * day + 1: day for day in range(8)})
    assert history.get("/aggregate?field=v&function=last")[0]["last"] == 7
    assert min(query.start for query, _ in answered) > 0


@pytest.mark.soak
def test_last_value_behind_a_truncation(nodes):
    history, store = History(nodes, "truncated"), nodes[0].store
    history.write("a", {1: 1, 20: 9})
    history.write("late", {21: 7})
    store.truncate_shard_groups(5 * 60 * MINUTE, database="truncated")
    store.read_consistent()
    history.write("a", {10: 2})
    assert len(list(store.read_consistent().policy("truncated").groups())) == 2
    assert history.find_edges("a") == [1, 9]
    history.write("a", {20: 3})
    history.write("late", {6: 8})
    assert (history.find_edges("a"), history.find_edges("late")) == ([1, 3], [8, 7])
    assert "late" in history.get("/tag-values?tag=host&start=1970-01-01T21:00:00Z")


@pytest.fixture
def answered(nodes, monkeypatch):
    """Each query that a storage gets, with its answer."""
    calls = []
    for node in nodes:

        def answer(query, answer_query=node.storage.answer_query):
            summary = answer_query(query)
            calls.append((query, summary))
            return summary

        monkeypatch.setattr(node.storage, "answer_query", answer)
    return calls


@pytest.mark.long
@pytest.mark.parametrize(
    ("parameters", "encoded", "columns"),
    [
        (
            "",
            b'{"every":null,"by":null,"functions":["count","sum","min","max","mean"]}',
            {"count": "int64", "sum": "double", "min": "double", "max": "double"},
        ),
        (
            "every=1s&by=host&function=max&function=mean&function=max",
            b'{"every":1000000000,"by":"host","functions":["max","mean","max"]}',
            {"time": "int64", "tag": "string", "count": "int64", "sum": "double", "max": "double"},
        ),
    ],
)
def test_requests_keep_their_form_between_nodes(nodes, answered, parameters, encoded, columns):
    get_everywhere(nodes, f"/aggregate?field=load&{parameters}")
    assert {(query.request, summary.schema) for query, summary in answered} == {(encoded, pa.schema(columns))}


@pytest.mark.parametrize(
    ("path", "names"),
    [
        soak("/measurements?", ["cpu", "cpu2", "disk io", "loss"]),
        ("/measurements?tag.host=a&consistent=false&timeout=1m&rp=autogen", ["cpu", "cpu2"]),
        soak("/measurements?start=now-1h", []),
        ("/tags?", ["dev", "dev,bus", "epoch", "host", "region"]),
        soak("/tags?field=idle+time", ["host"]),
        soak("/tags?series=cpu", []),
        ("/tag-values?tag=host&measurement=cpu", ["a", "b", ODD]),
        soak("/tag-values?tag=host&tag.region=west", ["a"]),
        soak("/tag-values?tag=dev,bus", ["x,1"]),
        soak("/tag-values?tag=unknown", []),
        ("/fields?measurement=cpu", ["idle time", "load", "note"]),
        soak("/fields?tag.host=b", ["load"]),
    ],
)
def test_list(nodes, path, names):
    status, text = get_everywhere(nodes, path)
    assert (status, json.loads(text)) == (200, names)
    _, stream = nodes[0].request("GET", f"{path}&db=split&format=arrow")
    assert pa.ipc.open_stream(stream).read_all() == pa.table({"name": pa.array(names, pa.string())})


@pytest.mark.parametrize("path", ["/measurements?", "/tags?", "/tag-values?tag=host", "/fields?"])
def test_list_needs_a_database_and_get(nodes, path):
    requests = [("GET", path), ("GET", f"{path}&db=unknown"), ("POST", f"{path}&db=both")]
    assert [nodes[0].request(*request)[0].status for request in requests] == [400, 404, 405]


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
        ("/aggregate?field=note&function=last&function=max", "is not a number"),
        ("/aggregate?field=load&by=host,region", "write by=host&by=region"),
        ("/aggregate?field=load&by=host&by=rack,+region", "write by=rack&by=region"),
        ("/aggregate?field=load&by=host&by=", "the name of a tag"),
        ("/aggregate?field=load&by=host&by=a%00", "the character NUL"),
        pytest.param("/aggregate?field=load" + 33 * "&by=a", "at most 32 tags", id="many tags"),
        ("/measurements?host=a", "no parameter 'host'"),
        ("/tags?tag=host", "no parameter 'tag'"),
        ("/fields?format=csv", "json, arrow"),
        ("/tag-values?key=host", "tag is required"),
        ("/tag-values?tag=host&limit=1", "no parameter 'limit'"),
        ("/tag-values?tag=host&tag=region", "takes one tag"),
        ("/tag-values?tag=host,region", "with tag=host and another with tag=region"),
        ("/tag-values?tag=tag.host", "with tag=host"),
        ("/aggregate?field=load&by=tag.host", "write by=host"),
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
import json
import pyarrow as pa
from etcdmeta.errors import InvalidQuery
from etcdmeta.reference.aggregates import Aggregation

def count_groups(aggregation, key, batches, value="1"):
    zeros = pa.repeat(pa.scalar(0, pa.int32()), 20_000)
    series, values = (pa.DictionaryArray.from_arrays(zeros, [text]) for text in (key, value))
    times = (pa.arange(20_000 * number, 20_000 * (number + 1)) for number in range(batches))
    rows = (pa.record_batch({"time": each, "series": series, "value": values}) for each in times)
    try:
        groups = sum(map(len, aggregation.combine_in_parts(aggregation.summarize(rows))))
    except InvalidQuery:
        groups = None
    print(json.dumps([groups, pa.default_memory_pool().max_memory()]))

LONG, EDGES = "x" * 8000, ("first", "last")
count_groups(Aggregation(by="host"), f"m,host={LONG}", 1)
count_groups(Aggregation(by=("a", "b"), functions=EDGES), f"m,a={LONG},b={LONG}", 1, f'"{LONG}"')
count_groups(Aggregation(every=1), "m", 100)
count_groups(Aggregation(every=8, by=("a", "b"), functions=EDGES), f"m,a={LONG},b={LONG}", 1, f'"{LONG}"')
count_groups(Aggregation(every=1, functions=EDGES), "m", 1, f'"{LONG}"')
"""


@pytest.mark.long
@pytest.mark.soak
def test_memory_follows_the_answer():
    """It has a process of its own, because Arrow cannot reset its peak. The large answers have 80 MB, the last 320."""
    output = subprocess.run([sys.executable, "-c", PEAK_PROGRAM], capture_output=True, check=True).stdout
    groups, peaks = zip(*map(json.loads, output.splitlines()), strict=True)
    assert groups == (1, 1, 2_000_000, 2500, None)
    assert max(peaks[:2]) < 5_000_000
    assert max(peaks) < 2.5 * 80_000_000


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


@pytest.mark.long
@pytest.mark.parametrize("end", [soak("answer"), "client leaves"])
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


@pytest.mark.long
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
