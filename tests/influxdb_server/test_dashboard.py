"""Lists, first and last values, and groups are those of a real InfluxDB, except for the differences at the end."""

import json
from itertools import permutations
from urllib.parse import urlencode

import pytest

from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.influxdb_server.server import InfluxServer, StatementRefused, quote_identifier
from tests.rigs.nodes import shared_rig

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("influxdb-dashboard")]

MINUTE = 60 * 10**9
LINES = r"""
cpu,host=a,region=west float=0.1,integer=9223372036854775807i,string="say \"é\" \\ \n",boolean=T 1
cpu,host=b,region=west float=-2e3,integer=2i,string="",boolean=false 2
cpu,host=a,region=east float=3,integer=3i,string="3",boolean=t 3
cpu,host=a,region=west float=4.5,integer=4i,string="a,b=c d",boolean=F 4
cpu,host=B float=5,integer=5i,string="true",boolean=True 6
cpu float=.5,integer=-9223372036854775807i,string="z",boolean=f 7
a\,\ b,k\,\ \==v\,\ \=é,path=C:\dir f\,\ \==1 1
a\,\ b,k\,\ \==it's,host=a f\,\ \==2,other=1 2
later,host=z,rack=1 v=1 100000
"""
TIED_FIELDS = [
    'float=9,integer=9007199254740992i,string="a",boolean=f',
    'float=10,integer=9007199254740993i,string="a b",boolean=f',
    r'float=-11,integer=99i,string="\"",boolean=T',
]
TIES = [
    f"tie,case={case},host={host} {fields} 1"
    for case, order in enumerate(permutations(TIED_FIELDS))
    for host, fields in zip("abc", order, strict=True)
]
TYPES = ["float", "integer", "string", "boolean"]


class Twins:
    """The same points in InfluxDB, and spread over two nodes."""

    def __init__(self, server, rig):
        self._server, self._node = server, rig.nodes[0]
        self._database = rig.create_database(replicas=1)
        server.query(f"CREATE DATABASE {self._database}")
        path, lines = f"/write?db={self._database}&precision=m", LINES + "\n".join(TIES)
        assert server.http(path, lines)[0] == self._node.request("POST", path, lines.encode())[0].status == 204

    def ours(self, path, parameters):
        response, body = self._node.request("GET", f"{path}?db={self._database}&{urlencode(parameters, doseq=True)}")
        assert response.status == 200, body
        return json.loads(body)

    def theirs(self, statement):
        """The rows of all tables, with their tags as the node names them."""
        status, text = self._server.http("/query", {"db": self._database, "epoch": "ns", "q": statement})
        if '"error"' in text:
            raise StatementRefused(text, status)
        rows = []
        for table in json.loads(text)["results"][0].get("series", []):
            tags = {f"tag.{name}": value or None for name, value in table.get("tags", {}).items()}
            rows += [tags | dict(zip(table["columns"], row, strict=True)) for row in table.get("values", [])]
        return rows

    def their_names(self, statement, column):
        return sorted({row[column] for row in self.theirs(statement)})


@pytest.fixture(scope="module")
def twins(influxd, etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        rig.start_nodes(2, storage=ParquetStorage, routes=make_routes)
        server = InfluxServer(tmp_path_factory.mktemp("influxdb"), influxd)
        yield Twins(server, rig)
        server.stop()


def to_set(rows, *columns):
    assert rows
    return {tuple(row[column] for column in columns) for row in rows}


@pytest.mark.parametrize(
    ("statement", "path", "parameters"),
    [
        ("MEASUREMENTS", "/measurements", {}),
        ("MEASUREMENTS WHERE host = 'a'", "/measurements", {"tag.host": "a"}),
        ("TAG KEYS", "/tags", {}),
        ('TAG KEYS FROM "a, b"', "/tags", {"measurement": "a, b"}),
        ("TAG KEYS WHERE host = 'B'", "/tags", {"tag.host": "B"}),
        ("TAG VALUES WITH KEY = host", "/tag-values", {"tag": "host"}),
        ("TAG VALUES WITH KEY = path", "/tag-values", {"tag": "path"}),
        ('TAG VALUES WITH KEY = "k, ="', "/tag-values", {"tag": "k, ="}),
        ("TAG VALUES WITH KEY = host WHERE region = 'west'", "/tag-values", {"tag": "host", "tag.region": "west"}),
        ("TAG VALUES WITH KEY = host WHERE rack = ''", "/tag-values", {"tag": "host", "tag.rack": ""}),
        ("FIELD KEYS", "/fields", {}),
        ('FIELD KEYS FROM "a, b"', "/fields", {"measurement": "a, b"}),
    ],
)
def test_same_names(twins, statement, path, parameters):
    column = {"/measurements": "name", "/tags": "tagKey", "/tag-values": "value", "/fields": "fieldKey"}[path]
    assert twins.ours(path, parameters) == twins.their_names(f"SHOW {statement}", column) != []


@pytest.mark.parametrize("edge", ["first", "last"])
@pytest.mark.parametrize(
    ("measurement", "field", "tags"),
    [*(("cpu", field, ["region", "host"]) for field in TYPES), ("a, b", "f, =", ["k, =", "path"])],
)
def test_same_first_and_last_values(twins, edge, measurement, field, tags):
    select = f"SELECT {edge}({quote_identifier(field)}) FROM {quote_identifier(measurement)}"
    for by, clause in (([], ""), (tags, f"GROUP BY {', '.join(map(quote_identifier, tags))}")):
        ours = twins.ours("/aggregate", {"measurement": measurement, "field": field, "function": edge, "by": by})
        columns = [edge, *(f"tag.{name}" for name in by)]
        assert to_set(ours, f"{edge}_time", *columns) == to_set(twins.theirs(f"{select} {clause}"), "time", *columns)


def test_same_groups_of_intervals_and_several_tags(twins):
    functions = ["count", "sum", "min", "max", "mean", "first", "last"]
    calls = ", ".join(f"{function}(float)" for function in functions)
    theirs = twins.theirs(f"SELECT {calls} FROM cpu WHERE time < 1h GROUP BY time(5m), host, region fill(none)")
    grouping = {"every": "5m", "by": ["host", "region"]}
    ours = twins.ours("/aggregate", {"measurement": "cpu", "field": "float", "function": functions} | grouping)
    columns = ["time", "tag.host", "tag.region", *functions]
    assert to_set(ours, *columns) == to_set(theirs, *columns)


@pytest.mark.parametrize("field", TYPES)
def test_same_value_wins_a_tie(twins, field):
    """Without ``GROUP BY time``, InfluxDB's choice also depends on which series has which value."""
    select = f"SELECT first({field}), last({field}) FROM tie WHERE time < 1h GROUP BY time(1h), case fill(none)"
    theirs = to_set(twins.theirs(select), "first", "last")
    for grouping in ({}, {"by": "case"}, {"by": "case", "every": "1h"}):
        ours = twins.ours(
            "/aggregate", {"measurement": "tie", "field": field, "function": ["first", "last"]} | grouping
        )
        assert to_set(ours, "first", "last") == theirs


# --- Differences


def test_only_the_node_limits_every_list_by_time(twins):
    later, condition = {"start": 100_000 * MINUTE}, "WHERE time >= 100000m"
    assert twins.ours("/tag-values", {"tag": "host"} | later) == ["z"]
    assert twins.their_names(f"SHOW TAG VALUES WITH KEY = host {condition}", "value") == ["B", "a", "b", "c", "z"]
    assert twins.ours("/tags", later) == ["host", "rack"]
    assert "region" in twins.their_names(f"SHOW TAG KEYS {condition}", "tagKey")
    assert (twins.ours("/measurements", later), twins.ours("/fields", later)) == (["later"], ["v"])
    for names in ("MEASUREMENTS", "FIELD KEYS"):
        with pytest.raises(StatementRefused):
            twins.theirs(f"SHOW {names} {condition}")


def test_only_the_node_needs_one_series_to_meet_all_conditions_for_a_measurement(twins):
    assert twins.their_names("SHOW MEASUREMENTS WHERE host = 'b' AND region = 'east'", "name") == ["cpu"]
    assert twins.ours("/measurements", {"tag.host": "b", "tag.region": "east"}) == []


def test_only_the_node_has_the_times_of_both_edges(twins):
    ours = twins.ours("/aggregate", {"measurement": "cpu", "field": "float", "function": ["first", "last"]})
    assert ours == [{"first": 0.1, "first_time": MINUTE, "last": 0.5, "last_time": 7 * MINUTE}]
    assert twins.theirs("SELECT first(float), last(float) FROM cpu") == [{"time": 0, "first": 0.1, "last": 0.5}]
