"""After the same statement, the reference node has the same points as a real InfluxDB."""

import re
import subprocess

import pytest

from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.agent.http_client import ask
from tests.influxdb_server.server import HOST, TIMEOUT, InfluxServer
from tests.rigs.nodes import shared_rig
from tests.sizes import soak

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("influxdb-deletions")]

NOON = 1_578_225_600 * 10**9
"""2020-01-05T12:00:00Z"""
SERIES = ["m", "m,h=a", "m,h=a,r=x", "m,h=ab,r=x", "m,h=A", "m,hh=a", "mm,h=a", "n,r=a", r"m\,\ x,h\==it's\,\ \=é"]
TIMES = {"autogen": [NOON - 1, NOON, NOON + 1], "other": [4 * NOON]}
"""For each policy. The last one is in the year 2170."""

DELETING = [
    "DROP MEASUREMENT m",
    "DROP SERIES WHERE h = 'a'",
    "DELETE FROM m, n WHERE h::tag = ''",
    "DELETE FROM m WHERE (h = 'a' AND time > '2020-01-05T12:00:00Z') AND 'x' = r",
    r"""DELETE FROM "m, x" WHERE "h=" = 'it\'s, =é' AND time <= 1578225600s""",
    "DELETE WHERE time >= '2020-01-05 12:00:00' AND time < now() - 1h",
    "DELETE WHERE (h = 'a' OR h = 'A' OR h::tag = '') AND time > '2020-01-05T12:00:00Z'",
    soak("DROP SERIES FROM m, mm WHERE h = 'ab' OR h = 'a'"),
    soak("DELETE FROM m"),
    soak("DROP SERIES FROM m WHERE h = 'a' AND h = 'a'"),
    soak(f"DELETE WHERE time = {NOON}"),
    soak(f"DELETE WHERE {NOON} > TIME"),
    soak("DELETE WHERE time < '2020-01-05T13:00:00.000000001+01:00'"),
    soak("DELETE WHERE time > ('2020-01-05' + 12h) AND time > -1s"),
    soak("DELETE WHERE time > now()"),
    soak("DELETE FROM n WHERE time <= 9223372036854775807"),
]
MATCHING_NOTHING = """DROP MEASUREMENT M; DELETE WHERE h = 'a' AND h = 'ab'; DELETE WHERE unknown = 'a';
    DELETE WHERE _measurement = 'm'; DELETE WHERE time > 1578225600s AND time < 1578225600s"""
INVALID = """DELETE; DROP SERIES; DELETE FROM m LIMIT 0; DELETE FROM other.m; DELETE FROM m WHERE v = '';
    DELETE FROM m WHERE v > 1; DROP SERIES WHERE time > 0; DELETE WHERE time < '3000-01-01'; DELETE WHERE time > '2';
    DELETE WHERE time > '2020-01-05T12:00:00'; DELETE WHERE time::tag = ''; DROP MEASUREMENT /m/"""


class Twins:
    """A database with the same points in InfluxDB and at a node. Each point has its own value."""

    def __init__(self, server, rig):
        self.name = rig.create_database(replicas=1)
        self._server, self._node = server, rig.nodes[0]
        self.ports = [server.http_port, self._node.metrics_port]
        self.written = []
        server.query(f"CREATE DATABASE {self.name}")
        self.ask(q=f"CREATE RETENTION POLICY other ON {self.name} DURATION INF REPLICATION 1")
        for policy, times in TIMES.items():
            keys = [(series, time) for series in SERIES for time in times]
            points = dict(enumerate(keys, len(self.written)))
            lines = "\n".join(f"{series} v={value} {time}" for value, (series, time) in points.items())
            assert [answer.status for answer in self.ask("POST /write", body=lines.encode(), rp=policy)] == [204, 204]
            self.written += points

    def ask(self, request="POST /query", **parameters):
        return [ask(port, request, db=self.name, **parameters) for port in self.ports]

    def read_same_values(self):
        theirs, ours = [], []
        for policy in TIMES:
            (result,) = self._server.query(f"SELECT v FROM {self.name}.{policy}././")
            theirs += [value for series in result.get("series", []) for _, value in series["values"]]
            ours += [int(row.value) for row in self._node.read(self.name, policy=policy)]
        assert sorted(ours) == sorted(theirs)
        return sorted(ours)


@pytest.fixture(scope="module")
def servers(influxd, etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        host = rig.reserve_address()
        config = {"host": host, "metrics_listen": "127.0.0.1:0", "data_url": f"http://{host}"}
        rig.start_nodes(1, config=config, storage=ParquetStorage, routes=make_routes)
        server = InfluxServer(tmp_path_factory.mktemp("influxdb"), influxd)
        yield server, rig
        server.stop()


@pytest.fixture
def twins(servers):
    return Twins(*servers)


@pytest.mark.parametrize("statement", DELETING)
def test_same_points_are_deleted(twins, statement):
    theirs, ours = twins.ask(q=statement)
    assert theirs.results == [{"statement_id": 0}]
    ((_, deleted),) = ours.results[0]["series"][0]["values"]
    assert deleted == len(twins.written) - len(twins.read_same_values()) > 0


def test_same_statements_delete_nothing(twins):
    for statements, is_error in ((MATCHING_NOTHING, False), (INVALID, True)):
        for statement in statements.split(";"):
            assert ['"error"' in answer.text for answer in twins.ask(q=statement)] == [is_error] * 2, statement
    assert twins.read_same_values() == twins.written


def test_the_influx_shell_shows_counts_and_refusals(twins, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))

    def run(statement):
        command = ["influx", "-host", HOST, "-port", str(twins.ports[1]), "-database", twins.name, "-execute"]
        return subprocess.run([*command, statement], capture_output=True, text=True, timeout=TIMEOUT, check=False)

    assert re.findall(r"\w+", run("DROP MEASUREMENT n").stdout) == ["name", "deleted", "series", "values", "1", "4"]
    assert "warning: no point matches" in run("DROP MEASUREMENT n").stdout
    refused = run("DELETE WHERE h != 'a'")
    assert (refused.returncode, "only equal tags" in refused.stdout) == (1, True)
