"""Reference nodes, with InfluxDB's own clients."""

import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import ExitStack, closing
from gzip import compress
from http.client import HTTPConnection, IncompleteRead
from pathlib import Path

import influxdb_client
import pytest
from influxdb import InfluxDBClient
from influxdb_client.client.write_api import SYNCHRONOUS

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.errors import InvalidTime, NotAcknowledged, ShardUnavailable
from etcdmeta.node import DatabaseNode
from etcdmeta.node.data.pages import PAGE_ROWS
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.influxdb_server.conftest import influxd  # noqa: F401
from tests.rigs.nodes import NodeRig
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("reference")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("reference")


@pytest.fixture(scope="module")
def cluster(etcd_cluster, folder):
    """The addresses of two nodes, and the HTTP port of the first one's agent."""
    with NodeRig(etcd_cluster.endpoints, "reference", folder, page_rows=PAGE_ROWS) as rig:
        host = rig.reserve_address()
        with_http = {"host": host, "metrics_listen": "127.0.0.1:0", "data_url": f"http://{host}"}
        (one,) = rig.start_nodes(1, config=with_http, storage=ParquetStorage, routes=make_routes)
        joining = {"endpoints": (), "join": (one.address,), "delegate": True}
        (two,) = rig.start_nodes(1, config=joining, storage=ParquetStorage, routes=make_routes)
        yield one.config.host, two.config.host, one.metrics_port


def request(url, body=None, headers=()):
    try:
        with urllib.request.urlopen(
            urllib.request.Request(f"http://{url}", body, dict(headers)), timeout=60
        ) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)["error"]


@pytest.mark.parametrize("gzip", [soak(False), True])
def test_python_client(cluster, gzip):
    _, two, port = cluster
    with InfluxDBClient("127.0.0.1", port) as admin:
        admin.create_database(f"python{gzip}")
    fields = {"load": 0.5, "cores": 8, "note": 'a "b"', "up": True}
    points = [{"measurement": "cpu", "tags": {"host": f"h {n}"}, "time": 100 + n, "fields": fields} for n in range(4)]
    with InfluxDBClient("127.0.0.1", port, database=f"python{gzip}", gzip=gzip) as client:
        client.write_points(points, time_precision="s")
    lines = [f'cpu,host=h\\ {n} cores=8i,load=0.5,note="a \\"b\\"",up=True 10{n}000000000\n' for n in (1, 2)]
    assert request(f"{two}/read?db=python{gzip}&start=101000000000&end=103000000000") == (200, "".join(lines))


def test_the_agent_passes_on_reads_as_the_node_answers_them(cluster):
    one, _, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE same")
    assert request(f"{one}/write?db=same", "m,host=é+1 v=1 1\nm,host=b v=3 2".encode())[0] == 204

    def fetch(host, method, target):
        with closing(HTTPConnection(host, timeout=60)) as connection:
            connection.request(method, target)
            answer = connection.getresponse()
            names = ("Content-Type", "Content-Length", "X-Selects", "X-May-Be-Incomplete", "X-Reason")
            return answer.status, [answer.headers[name] for name in names], answer.read()

    for method, target, status in [
        ("GET", "/read?db=same&tag.host=%C3%A9%2B1&tag.host=b", 200),
        ("GET", "/read?db=same&format=arrow&consistent=false", 200),
        ("GET", "/read?db=same&end=now+1h", 200),
        ("HEAD", "/read?db=same", 200),
        ("GET", "/aggregate?db=same&field=v&function=min&function=last&by=host", 200),
        *(("GET", f"{path}db=same", 200) for path in ("/measurements?", "/tags?", "/tag-values?tag=host&", "/fields?")),
        ("GET", "/read?db=same&tag.host!=b", 400),
        ("GET", "/read?db=missing", 404),
    ]:
        answer = fetch(f"127.0.0.1:{port}", method, target)
        assert (answer[0], answer) == (status, fetch(one, method, target)), target


def test_client_of_influxdb_2_at_both_ports(cluster):
    one, two, port = cluster
    request(
        f"127.0.0.1:{port}/query", b"q=CREATE DATABASE v2; CREATE RETENTION POLICY p ON v2 DURATION INF REPLICATION 1"
    )
    for host, bucket, precision in [(f"127.0.0.1:{port}", "v2/p", "us"), (one, "v2", "ms")]:
        point = influxdb_client.Point("cpu").tag("host", "h 1").field("cores", 8).time(5, precision)
        with influxdb_client.InfluxDBClient(f"http://{host}", ":", org="-", enable_gzip=True, timeout=60_000) as client:
            client.write_api(SYNCHRONOUS).write(bucket, record=point)
    assert request(f"{two}/read?db=v2&rp=p") == (200, "cpu,host=h\\ 1 cores=8i 5000\n")
    assert request(f"{two}/read?db=v2") == (200, "cpu,host=h\\ 1 cores=8i 5000000\n")


@pytest.mark.long
@pytest.mark.usefixtures("influxd")
def test_influx_import(cluster, tmp_path):
    _, two, port = cluster
    lines = "".join(f"m,n={n % 7} v={n}i {n}\n" for n in range(6000))
    (tmp_path / "dump").write_text(f"# DDL\nCREATE DATABASE dump\n# DML\n# CONTEXT-DATABASE: dump\n{lines}")
    command = ["influx", "-host", "127.0.0.1", "-port", str(port), "-import", "-path", tmp_path / "dump"]
    subprocess.run(command, check=True, timeout=120, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)})
    assert request(f"{two}/read?db=dump") == (200, lines)


def make_wide_line(fields):
    return b"m" * 100_000 + b" " + b",".join(b"f%d=1" % n for n in range(fields)) + b"\n"


@pytest.mark.parametrize("lines", [2, 1000, pytest.param(50_000, marks=pytest.mark.long)])
def test_valid_lines_beside_bad_ones_are_stored_at_every_door(cluster, lines):
    one, two, port = cluster
    doors = [f"{one}/write?db=", f"{one}/api/v2/write?bucket="]
    doors += [door.replace(one, f"127.0.0.1:{port}") for door in doors]
    good = [b"m,host=%s v=%di %d\n" % (b"h" * 80, n, n) for n in range(lines)]
    body = b"".join([good[0], b'log text="Gr\xfc\xdfe" 1\n', b'm s="open 1\n', *good[1:], b"disk C:\\=1 1"])
    for number, door in enumerate(doors):
        name = f"partial{lines}-{number}"
        request(f"127.0.0.1:{port}/query", f'q=CREATE DATABASE "{name}"'.encode())
        sent = (compress(body, 1), {"Content-Encoding": "gzip"}) if number % 3 else (body,)
        status, text = request(door + name, *sent)
        assert request(f"{two}/read?db={name}") == (200, b"".join(good).decode()), door
        assert status == 400
        assert text.startswith(f"partial write: unable to parse line 2, and 2 more (3, {lines + 3}); the text must be")


def test_partial_write_is_said_only_if_sending_again_cannot_help(cluster, monkeypatch):
    one, _, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE words WITH DURATION 1d")
    for body, start, stored in [
        (b"a\nb", "unable to parse line 1, and 1 more (2);", 0),
        (b"a v=1\nold v=1 1", "partial write: 1 of 2 points are not acknowledged", 1),
        (b"b v=1\nseconds v=1 1767225600", "partial write: 1 of 2 points are not acknowledged", 2),
        (b"c v=1\nold v=1 1\nbad", "partial write: unable to parse line 3; 1 of 2 points are not acknowledged", 3),
        (make_wide_line(3000) + b"d v=1", "partial write: unable to parse line 1; each field counts", 4),
    ]:
        status, text = request(f"{one}/write?db=words", body)
        assert (status, text[: len(start)]) == (400, start)
        assert request(f"{one}/read?db=words")[1].count("\n") == stored

    async def fail(*_, **__):
        raise NotAcknowledged.from_failures([([0], InvalidTime("early")), ([1], ShardUnavailable("down"))], 2)

    monkeypatch.setattr(DatabaseNode, "write_async", fail)
    status, text = request(f"{one}/write?db=words", b"m v=1\nm v=2\nbad")
    # Telegraf would discard its batch after these words, whatever the status.
    assert (status, "partial write" in text, "unable to parse" in text) == (503, False, False)


def test_a_missing_database_has_the_words_of_influxdb(cluster):
    one, _, port = cluster
    for host in (one, f"127.0.0.1:{port}"):
        for target, body in [
            ("write?db=none", b"m v=1"),
            ("write?db=none", b"bad"),
            ("write?db=none&format=arrow", b""),
            ("api/v2/write?bucket=none", b"m v=1"),
            ("read?db=none", None),
            *([("query?db=none", b"q=DROP MEASUREMENT m")] if host == one else []),
        ]:
            status, text = request(f"{host}/{target}", body)
            assert (status, text.startswith("database not found: "), "none" in text) == (404, True, True), target


@pytest.mark.long
def test_refusals_store_nothing(cluster):
    one, two, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE strict WITH REPLICATION 1")
    for url, body, status, text in [
        ("write?db=strict", b"m v=1 1767225600", 400, "precision=s"),  # first, while 1970 has no shard group
        ("write?db=strict", b"# note\nm v=\n", 400, "line 2"),
        ("write?db=strict", b"# DDL\nCREATE DATABASE other\n# DML\nm v=1 1\n", 400, "influx -import"),
        ("write?db=strict&precision=d", b"m v=1 1", 400, "precision"),
        ("write?db=strict&min_copies=2", b"m v=1 1", 400, "min_copies"),
        ("write?db=strict&min_copies=two", b"m v=1 1", 400, "invalid value for min_copies: 'two'"),
        ("write?db=strict&min_copies=0", b"m v=1 1", 400, "at least 1"),
        ("write?db=strict", b"# note\rm v=1 1\r", 400, "replace each CR"),
        ("write?db=strict&rp=none", b"m v=1 1", 404, "none"),
        ("write?db=none", b"", 404, "no database"),
        ("read?db=none", None, 404, "no database"),
        ("read", None, 400, "database is required"),
        ("write?db=strict", None, 405, "use POST /write"),
        ("read?db=strict", b"", 405, "GET /read"),
        ("", None, 404, "--metrics"),
        ("api/v2/write?bucket=strict&precision=h", b"m v=1 1", 400, "use ns, us, ms, s"),
        ("api/v2/write?bucket=/autogen&db=strict", b"m v=1 1", 404, "DATABASE/POLICY"),
        ("api/v2/write%0A", b"m v=1 1", 404, "use POST /write"),
        ("shard/write", None, 404, "use POST /write"),
        ("write", b"m v=1 1", 400, "database is required"),
        ("write?db=none", b"m v=1 1", 404, "no database"),
        ("read?db=strict&start=soon", None, 400, "start"),
        ("shard/write", b"[]", 400, "ticket"),
        ("shard/write?ticket=1.1.1.1.1.1", b"[" * 50_000, 400, "invalid rows"),
        ("shard/write?ticket=1.1.1.1.1.1", b'[["soon", "m", "v", 1, "1"]]', 400, "invalid rows"),
        ("write?db=strict", make_wide_line(1500) * 2, 413, "too many"),
        ("read?db=strict&start=1767614700000", None, 400, "multiply milliseconds by 1000000"),
        ("aggregate?db=strict&field=v&end=1767614700000000", None, 400, "multiply microseconds by 1000,"),
    ]:
        answer = request(f"{two}/{url}", body)
        assert (answer[0], text in answer[1]) == (status, True), answer
    status, text = request(f"127.0.0.1:{port}/query?db=strict", b"q=SELECT v FROM m")
    assert (status, "has no SELECT" in text) == (400, True)
    assert request(f"{two}/write?db=strict", compress(b"m v=123456", 0)[:-11], {"Content-Encoding": "gzip"})[0] == 400
    too_large = b"m v=1 1".ljust(25_000_001, b"\n")
    for body, headers in ((too_large, {}), (compress(too_large, 1), {"Content-Encoding": "gzip"})):
        status, text = request(f"{two}/write?db=strict", body, headers)
        assert (status, "at most 25,000,000 bytes" in text, "split it" in text) == (413, True, True)
    for bounds in (f"end={10**30}", "start=0&end=5000", "start=1970-01-01T00:00:01Z&end=1970-02-01"):
        assert request(f"{one}/read?db=strict&{bounds}") == (200, "")


@pytest.mark.long
def test_wide_lines_with_many_tags_are_stored(cluster):
    one, two, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE wide")
    tags = "".join(f",tag{number:02}=fifteen-letters" for number in range(25))
    fields = ",".join(f"f{number:03}=1" for number in range(300))
    lines = "".join(f"m{tags} {fields} {time}\n" for time in range(2000))
    assert request(f"{one}/write?db=wide", lines.encode()) == (204, "")
    assert request(f"{two}/read?db=wide&field=f299")[1].count("\n") == 2000


@pytest.mark.long
@pytest.mark.parametrize("encoding", ["gzip", "gzip, identity"])
def test_gzip_may_be_filled_with_zeros(cluster, encoding):
    _, two, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE blocks")
    lines = [f'm v="{encoding}" {time}\n' for time in (1, 2)]
    body = b"".join(compress(line.encode()).ljust(100_000, b"\0") for line in lines)
    assert request(f"{two}/write?db=blocks", body + b"x", {"Content-Encoding": encoding})[0] == 400
    assert request(f"{two}/write?db=blocks", body, {"Content-Encoding": encoding})[0] == 204
    assert request(f"{two}/read?db=blocks") == (200, "".join(lines))


@pytest.mark.long
def test_large_writes_are_sent_in_batches(cluster):
    one, _, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE large WITH DURATION 1d REPLICATION 1")
    now = time.time_ns()
    lines = "".join(f"m,long={'x' * 10_000} v={n}i {now + n}\n" for n in range(550))
    status, text = request(f"{one}/write?db=large&min_copies=2", lines.encode())
    assert (status, text[:10]) == (400, "550 of 550")
    status, text = request(f"{one}/write?db=large", f"expired v=1 1\n{lines}expired v=1 2".encode())
    assert (status, text[:23]) == (400, "partial write: 2 of 552")
    assert request(f"{one}/read?db=large") == (200, lines)


@pytest.mark.parametrize("encoding", [soak("gzip"), "x-gzip"])
def test_later_value_wins(cluster, encoding):
    one, two, port = cluster
    request(f"127.0.0.1:{port}/query", f'q=CREATE DATABASE "{encoding}"'.encode())
    filler = f"filler,long={'x' * 100_000} v=1 -1\n"
    body = compress(f"m,b=1,a=1 v=9,w=9 5\n{filler * 12}m,a=1,b=1 v=3,v=2 5\n".encode())
    assert request(f"{one}/write?db={encoding}", body, {"Content-Encoding": encoding}) == (204, "")
    assert request(f"{two}/read?db={encoding}&start=0") == (200, "m,a=1,b=1 v=2,w=9 5\n")


@pytest.mark.long
def test_read_that_fails_is_never_taken_for_complete(cluster, folder, etcd_cluster):
    one, _, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE cut")
    lines = "".join(f'm v="{"x" * 100_000}" {n}\n' for n in range(11))
    late = 1767225600 * 10**9
    assert request(f"{one}/write?db=cut", f"{lines}m v=1 {late}".encode())[0] == 204
    with closing(HTTPConnection(one, timeout=60)) as connection:
        connection.request("HEAD", "/read?db=cut")
        assert connection.getresponse().read() == b""
        connection.request("GET", "/read?db=cut")
        assert connection.getresponse().read().decode() == f"{lines}m v=1 {late}\n"

    with MetaStore.open(etcd_cluster.endpoints[0], cluster="reference") as store:
        shard = store.snapshot().route("cut", "", late, "m", {}).shard
    for file in folder.glob(f"*/shards/{shard.id}/*.parquet"):
        file.unlink()
    status, text = request(f"{one}/read?db=cut&start=5")
    assert (status, f"cannot read shard {shard.id}" in text) == (503, True)
    for host in (one, f"127.0.0.1:{port}"):
        with pytest.raises((ConnectionResetError, IncompleteRead)):
            request(f"{host}/read?db=cut")
    host, _, node_port = one.partition(":")
    with socket.create_connection((host, int(node_port)), timeout=60) as old_client, old_client.makefile("rb") as file:
        old_client.sendall(b"GET /read?db=cut HTTP/1.0\r\n\r\n")
        with pytest.raises(ConnectionResetError):
            file.read()


WITHOUT_BACKGROUND_COMPACTION = (
    "-c",
    "import etcdmeta.reference as node; del node.ParquetStorage.take_compaction_step; node.main()",
)
"""That begins after ten seconds, so its memory would count for the requests only on a busy machine."""


def find_peak_megabytes(node):
    status = Path(f"/proc/{node._process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) // 1000


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize("repetitions", [1, soak(2_000_000)], ids=["distinct fields", "also one field repeated"])
def test_large_bodies_need_little_memory(etcd_cluster, etcd_prefix, tmp_path, unforked, repetitions):
    fields = b",".join(b"f%06d=1" % n for n in range(400_000))
    with reference_nodes(1, tmp_path, program=WITHOUT_BACKGROUND_COMPACTION) as (node,):
        node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, "--ttl", "60s")
        with MetaStore.open(etcd_cluster.endpoints[0], cluster=etcd_prefix) as store:
            store.create_database("d")
        before = find_peak_megabytes(node)
        for body, status in [
            (b"m " + b"v=1," * repetitions + b"v=1 1", 204),
            (b"m " + fields + b" 2", 204),
            (b"m" * 100_000 + b" " + fields[: 700 * 10 - 1] + b" 3", 204),
            (b"m," + fields * 5 + b" v=1 1", 400),
            (b"m v=1\n" * 500_000 + b"malformed", 400),
        ]:
            assert request(f"{node.host}/write?db=d", body)[0] == status
        assert request(f"{node.host}/read?db=d&end=3") == (200, f"m v=1 1\nm {fields.decode()} 2\n")
        assert find_peak_megabytes(node) - before < 120


@pytest.mark.long
def test_an_answer_in_http_1_0_ends_normally_only_if_it_is_whole(etcd_cluster, etcd_prefix, tmp_path):
    """A proxy such as nginx speaks it. The system closes the sockets of a killed process."""
    lines = "".join(f'm v="{"x" * 100_000}" {n}\n' for n in range(200)).encode()
    with reference_nodes(1, tmp_path) as (node,), ExitStack() as stack:
        node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_prefix, "--ttl", "60s")
        with MetaStore.open(etcd_cluster.endpoints[0], cluster=etcd_prefix) as store:
            store.create_database("d")
        assert request(f"{node.host}/write?db=d", lines)[0] == 204

        def begin_read():
            host, _, port = node.host.partition(":")
            connection = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
            connection.sendall(b"GET /read?db=d HTTP/1.0\r\n\r\n")
            file = stack.enter_context(connection.makefile("rb"))
            assert b" 200 " in file.readline()
            return file

        assert begin_read().read().endswith(lines)
        cut = begin_read()
        node.kill()
        with pytest.raises(ConnectionResetError):
            cut.read()
