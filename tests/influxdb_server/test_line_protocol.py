"""The reference node answers writes as a real InfluxDB does, except for the differences that this module names."""

from __future__ import annotations

import gzip
import itertools
import json
import zlib
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any, NamedTuple

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.reaper import Reaper
from tests.influxdb_server.server import HOST, TIMEOUT, InfluxServer

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("influxdb-line-protocol")]

ACCEPTED = [
    *(b"", b"\n", b"# note", b"  # note\n\nm v=1 1\n", b"#\xff\nm v=1 1", b"\tm  v=1  1 ", b"m \tv=1 \t1"),
    *(b"\0m v=1 1\n\0", b"m,t=a\tb v=1 1", b"m,t=a\rb v=1 1", "größe,ort=東京 wert=1 1".encode()),
    *(rb"m,p=a\\,b v=1 1", rb"m,p=a\\ b v=1 1", rb"m,p\\=a=b v=1 1", rb"m,p=a\\\,b v=1 1", rb"m,p=a\\b,q=a\b v=1 1"),
    *(rb"m\=x v=1 1", b"m=x v=1 1", rb"\,m\ x v=1 1", rb"\#m v=1 1", b'm"x,t=a"b "v"=1 1', rb"m v\ \,\=x=1 1"),
    *(b"m,z=1,a-b=2,a=3,B=4 v=1 1", b"m,v=1 v=1 1", b'm v="" 1', b'm v="a,b=c d\n#\r" 1', rb'm v="\"a\n\\" 1'),
    *(b"m a=1.,b=.1,c=-1E+3,d=1e-999 1", b"m a=t,b=T,c=true,d=True,e=TRUE,f=f,g=F,h=false,i=False,j=FALSE 1"),
    *(b"m a=9223372036854775807i,b=-9223372036854775808i,c=00000000000000000000007i 1", b"m v=1 -1"),
    *(b"m v=1 000000000000000000000001", b"m v=1 9223372036854775805", b"m v=1 -9223372036854775806"),
    *(b"m v=1,v=2 1", b"m v=2 1\nm v=1 1", b"m v=1 1\nm w=2 1", b"m,a=1,b=2 v=2 1\nm,b=2,a=1 v=1 1"),
    *(rb"cpu\\,z=1,host=a v=1 1", rb"cpu\\,host=a,z=1 v=1 1"),
]
REFUSED = [
    *(b"m", b"m 1", b"m v=", b"m =1", b",t=1 v=1", b"m, v=1", b"m,t v=1", b"m,t= v=1", b"m,t=1, v=1", b"m,t=a=b v=1"),
    *(b"m,t=1,t=1 v=1", b'm,t="a b" v=1', b"m v=1,", b"m v=1, w=1", b"m\tv=1", b"m v=1\t1", b"m v=1 1 # note"),
    *(b"m v=+1", b"m v=.", b"m v=-", b"m v=1e", b"m v=1e3i", b"m v=1.0i", b"m v=1I", b"m v=0x10", b"m v=1_0"),
    *(b"m v=inf", b"m v=NaN", b"m v=1e999", b"m v=9223372036854775808i", b"m v=tRUE", b"m v='a'", b'm v="open'),
    *(b"m v=1 +1", b"m v=1 -", b"m v=1 1.0", b"m v=1 9223372036854775807", b"m v=1 -9223372036854775807"),
    *(b"m v=1 1\rm v=2 2\r", rb"m v\\,x=1 1", b"m" * 1_000_001 + b" v=1 1"),
]


class Write(NamedTuple):
    body: bytes
    query: str = ""
    encoding: str = "identity"

    def describe(self) -> str:
        """Compressed data contains the time, so it cannot name a test."""
        return f"{self.body[:30]!r}{self.query}" if self.encoding == "identity" else self.encoding


SAME_STATUS = [
    *((Write(body), 204) for body in ACCEPTED),
    *((Write(body), 400) for body in REFUSED),
    *((Write(b"m v=1 20", f"&precision={unit}"), 204) for unit in ("n", "ns", "u", "ms", "s", "m", "h")),
    (Write(b"m v=1 9223372037", "&precision=s"), 400),
    (Write(b"m v=1 1", "&rp=autogen&consistency=all"), 204),
    (Write(gzip.compress(b"m v=1 1\n") + gzip.compress(b"m v=2 2"), encoding="gzip"), 204),
    (Write(gzip.compress(b"m v=1 1")[:-5], encoding="gzip"), 400),
    (Write(b"m v=1 1", encoding="gzip"), 400),
]
DIFFERENCES = {
    "unsigned integer": (Write(b"m v=1u 1"), 400, 204),
    "CR LF": (Write(b"m v=1 1\r\n"), 400, 204),
    "tab at the end": (Write(b"m v=1 1\t"), 400, 204),
    "two types": (Write(b"m v=1 1\nm v=2i 2"), 400, 204),
    "tag time": (Write(b"m,time=1 v=1 1"), 400, 204),
    "field time": (Write(b"m time=1 1"), 400, 204),
    "backslashes at the end": (Write(rb"m,dir=C:\\ v=1 1"), 400, 204),
    "backslashes before a tag": (Write(rb"disk,dir=C:\\,host=a v=1 1"), 400, 204),
    "long series": (Write(b"m" * 65_536 + b" v=1 1"), 400, 204),
    "deflate": (Write(zlib.compress(b"m v=1 1"), encoding="deflate"), 400, 204),
    "unknown consistency": (Write(b"m v=1 1", "&consistency=some"), 400, 204),
    "CR after a comment": (Write(b"# note\rm v=1 1\r"), 204, 400),
    "lost line ends": (Write(b"# notem v=1 1m v=2 2"), 204, 400),
    "not UTF-8": (Write(b'm v="\xff" 1'), 204, 400),
    "text after a string": (Write(b'm v="a"b 1'), 204, 400),
    "= begins a tag value": (Write(b"m,t==b v=1 1"), 204, 400),
    "line end in a name": (Write(b"m\\\nx v=1 1"), 204, 400),
    "last time": (Write(b"m v=1 9223372036854775806"), 204, 400),
    "seconds without precision": (Write(b"m v=1 1767225600"), 204, 400),
    "unknown precision": (Write(b"m v=1 1", "&precision=d"), 204, 400),
    "unknown encoding": (Write(b"m v=1 1", encoding="br"), 204, 400),
    "large after decompression": (Write(gzip.compress(b"\n" * 25_000_001, 1), encoding="gzip"), 204, 413),
    "unknown policy": (Write(b"m v=1 1", "&rp=none"), 500, 404),
}


def send(address: str, method: str, path: str, body: bytes = b"", encoding: str = "identity") -> tuple[int, bytes]:
    with closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request(method, path, body, {"Content-Encoding": encoding})
        response = connection.getresponse()
        return response.status, response.read()


class Servers:
    """An InfluxDB and a reference node."""

    def __init__(self, influxdb: InfluxServer, node: str, store: MetaStore) -> None:
        self._influxdb = influxdb
        self.addresses = f"{HOST}:{influxdb.http_port}", node
        self._store = store
        self._numbers = itertools.count()

    def write(self, write: Write) -> tuple[str, tuple[int, ...]]:
        """Writes to a new database on both. Returns its name, and the statuses of InfluxDB and of the node."""
        database = f"d{next(self._numbers)}"
        self._influxdb.query(f"CREATE DATABASE {database}")
        self._store.create_database(database)
        path = f"/write?db={database}{write.query}"
        return database, tuple(send(to, "POST", path, write.body, write.encoding)[0] for to in self.addresses)

    def select(self, database: str) -> Any:
        """What InfluxDB has stored."""
        return self._influxdb.query(f"SELECT * FROM {database}../.*/ GROUP BY *; SHOW SERIES ON {database}")

    def read(self, database: str) -> bytes:
        """What the node has stored."""
        status, lines = send(self.addresses[1], "GET", f"/read?db={database}")
        assert status == 200
        return lines


@pytest.fixture(scope="module")
def servers(influxd: Reaper, etcd_cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    folder, endpoint = tmp_path_factory.mktemp("line-protocol"), etcd_cluster.endpoints[0]
    influxdb = InfluxServer(folder / "influxdb", influxd)
    try:
        with reference_nodes(1, folder) as (node,):
            node.start("--endpoints", endpoint, "--cluster", "line-protocol", "--ttl", "60s")
            with MetaStore.open(endpoint, cluster="line-protocol") as store:
                yield Servers(influxdb, node.host, store)
    finally:
        influxdb.stop()


@pytest.mark.parametrize(("write", "status"), SAME_STATUS, ids=[write.describe() for write, _ in SAME_STATUS])
def test_same_answer_and_points(servers: Servers, write: Write, status: int) -> None:
    database, statuses = servers.write(write)
    assert statuses == (status, status)
    # InfluxDB itself judges whether the node's lines mean the same as the original ones.
    copy, statuses = servers.write(Write(servers.read(database)))
    assert statuses == (204, 204)
    assert servers.select(copy) == servers.select(database)


@pytest.mark.parametrize("name", DIFFERENCES)
def test_documented_difference(servers: Servers, name: str) -> None:
    write, of_influxdb, of_node = DIFFERENCES[name]
    database, statuses = servers.write(write)
    assert statuses == (of_influxdb, of_node)
    assert bool(servers.read(database)) == (of_node == 204)


def test_two_backslashes_after_a_measurement_escape_the_comma(servers: Servers) -> None:
    """Neither sorts ``z=1`` as a tag. InfluxDB's index loses a backslash."""
    line = rb"cpu\\,z=1,host=a v=1 1"
    database, _ = servers.write(Write(line))
    _, listed = servers.select(database)
    assert listed["series"][0]["values"] == [[r"cpu\,z=1,host=a"]]
    assert servers.read(database) == line + b"\n"


@pytest.mark.parametrize("line", [b"malformed", rb"m C:\=1 2", b"m v=1 9223372036854775807", b'm,t= s="\nm v=2 2\n"'])
def test_both_store_the_valid_lines_of_a_malformed_body(servers: Servers, line: bytes) -> None:
    database, statuses = servers.write(Write(b"m v=1 1\n%b\nm v=3 3" % line))
    assert (statuses, servers.read(database)) == ((400, 400), b"m v=1 1\nm v=3 3\n")
    assert [value for _, value in servers.select(database)[0]["series"][0]["values"]] == [1, 3]


@pytest.mark.parametrize(
    ("body", "exists", "words"),
    [
        (b"m v=1 1\nbad", True, "partial write: unable to parse "),
        (b"bad", True, "unable to parse "),
        (b"m v=1 1", False, "database not found: "),
    ],
)
def test_both_begin_an_error_with_the_same_words(servers: Servers, body: bytes, exists: bool, words: str) -> None:
    database = servers.write(Write(b""))[0] if exists else "missing"
    for address in servers.addresses:
        assert json.loads(send(address, "POST", f"/write?db={database}", body)[1])["error"].startswith(words)


def test_only_the_node_stores_the_lines_after_an_open_quote(servers: Servers) -> None:
    database, statuses = servers.write(Write(b'm s="open 1\nm v=2 2\n'))
    assert statuses == (400, 400)
    assert ("series" in servers.select(database)[0], servers.read(database)) == (False, b"m v=2 2\n")
