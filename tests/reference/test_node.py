"""Reference nodes as processes, with InfluxDB's own clients."""

import json
import os
import subprocess
import time
import urllib.request
from gzip import compress

import pytest
from influxdb import InfluxDBClient

from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded.ports import PortLease
from tests.influxdb_server.conftest import influxd  # noqa: F401

pytestmark = pytest.mark.xdist_group("reference")


@pytest.fixture(scope="module")
def cluster(etcd_cluster, tmp_path_factory):
    """The addresses of two nodes, and the HTTP port of the first one's agent."""
    lease = PortLease("127.0.0.1", 1)
    options = "--cluster", "reference", "--ttl", "60"
    with reference_nodes(2, tmp_path_factory.mktemp("reference")) as (one, two):
        one.start("--endpoints", etcd_cluster.endpoints[0], "--http", f"127.0.0.1:{lease.ports[0]}", *options)
        two.start("--join", one.agent, *options)
        yield one.host, two.host, lease.ports[0]
        two.stop()
        one.stop()
    lease.release()


def request(url, body=None, headers=()):
    try:
        with urllib.request.urlopen(
            urllib.request.Request(f"http://{url}", body, dict(headers)), timeout=60
        ) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)["error"]


@pytest.mark.parametrize("gzip", [False, True])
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


@pytest.mark.usefixtures("influxd")
def test_influx_import(cluster, tmp_path):
    _, two, port = cluster
    lines = "".join(f"m,n={n % 7} v={n}i {n}\n" for n in range(6000))
    (tmp_path / "dump").write_text(f"# DDL\nCREATE DATABASE dump\n# DML\n# CONTEXT-DATABASE: dump\n{lines}")
    command = ["influx", "-host", "127.0.0.1", "-port", str(port), "-import", "-path", tmp_path / "dump"]
    subprocess.run(command, check=True, timeout=120, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)})
    assert request(f"{two}/read?db=dump") == (200, lines)


def test_refusals_store_nothing(cluster):
    one, two, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE strict")
    for url, body, status, text in [
        ("write?db=strict", b"m v=1 1\nm v=\n", 400, "line 2"),
        ("write?db=strict&precision=d", b"m v=1 1", 400, "precision"),
        ("write?db=strict&min_copies=2", b"m v=1 1", 503, "min_copies"),
        ("write", b"m v=1 1", 400, "database is required"),
        ("write?db=none", b"m v=1 1", 404, "no database"),
        ("read?db=strict&start=soon", None, 400, "start"),
        ("shard/write", b"[]", 400, "ticket"),
        ("shard/write", b"[" * 50_000, 400, "invalid rows"),
        ("shard/write", b'[["soon", "m", "v", 1, "1"]]', 400, "invalid rows"),
        ("write?db=strict", b"m" * 100_000 + b" " + b",".join(b"f%d=1" % n for n in range(3000)), 400, "too many"),
    ]:
        answer = request(f"{two}/{url}", body)
        assert (answer[0], text in answer[1]) == (status, True), answer
    status, text = request(f"127.0.0.1:{port}/query?db=strict", b"q=SELECT v FROM m")
    assert (status, "has no SELECT" in text) == (400, True)
    for body in (compress(b"m v=123456", 0)[:-11], compress(b"\n" * 25_000_001)):
        assert request(f"{two}/write?db=strict", body, {"Content-Encoding": "gzip"})[0] == 400
    assert request(f"{one}/read?db=strict&end={10**30}") == (200, "")


def test_large_writes_are_sent_in_batches(cluster):
    one, _, port = cluster
    request(f"127.0.0.1:{port}/query", b"q=CREATE DATABASE large WITH DURATION 1d")
    now = time.time_ns()
    lines = "".join(f"m,long={'x' * 10_000} v={n}i {now + n}\n" for n in range(250))
    status, text = request(f"{one}/write?db=large&min_copies=2", lines.encode())
    assert (status, text[:10]) == (503, "250 of 250")
    status, text = request(f"{one}/write?db=large", f"expired v=1 1\n{lines}expired v=1 2".encode())
    assert (status, text[:8]) == (400, "2 of 252")
    assert request(f"{one}/read?db=large") == (200, lines)
