"""InfluxQL's deletions at the port of a reference node, and through agents."""

import json
import logging
from typing import NamedTuple

import pyarrow.parquet as pq
import pytest
from influxdb import InfluxDBClient

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.errors import DeletionIncomplete, ShardUnavailable, StoreClosed
from etcdmeta.node import RowKey
from etcdmeta.node.asking.deletion.run import Deletion
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from tests.agent.http_client import ask
from tests.rigs.nodes import TIMEOUT, Node, NodeRig, shared_rig
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("reference-deletions")

OF_ANN = "cpu,customer=ann-4711 idle=2,load=1 1\n"
OF_BOB = "cpu,customer=bob load=3 2\n"
OF_MEMORY = "mem free=4 3\n"
POINTS = OF_ANN + OF_BOB + OF_MEMORY
DELETE_ANN = "DELETE FROM cpu WHERE customer = 'ann-4711'"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


class Database(NamedTuple):
    name: str
    node: Node

    def ask(self, request="POST /query", *, user=None, port=None, **parameters):
        """A user asks the node's agent. Without one, the admin asks the node's port."""
        port = port or (self.node.metrics_port if user else int(self.node.config.host.rpartition(":")[2]))
        return ask(port, request, u=user or "admin", p="pw", **{"db": self.name} | parameters)

    def write(self, **parameters):
        assert self.ask("POST /write", body=POINTS.encode(), **parameters).status == 204

    def read(self, **parameters):
        return self.ask("GET /read", **parameters).text

    def last_actor(self):
        return self.node.store.history(limit=1, commands=["finish deletion"])[0].actor


@pytest.fixture(scope="module")
def rig(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory) as rig:
        host = rig.reserve_address()
        config = {"host": host, "metrics_listen": "127.0.0.1:0", "data_url": f"http://{host}"}
        rig.start_nodes(1, config=config, storage=ParquetStorage, routes=make_routes)
        for user in ("admin", "reader", "writer"):
            rig.store.create_user(user, "pw", admin=user == "admin")
        yield rig


def create_database(rig):
    database = Database(rig.create_database(replicas=1), rig.nodes[0])
    rig.store.query(f"GRANT READ ON {database.name} TO reader; GRANT WRITE ON {database.name} TO writer")
    database.node.store.read_consistent()
    database.write()
    return database


@pytest.fixture
def database(rig):
    return create_database(rig)


@pytest.fixture(scope="module")
def untouched(rig):
    """For the tests that must delete nothing."""
    return create_database(rig)


def counts(name, series, values):
    return {"name": name, "columns": ["series", "values"], "values": [[series, values]]}


def test_counts_and_deletes_in_all_policies_of_one_database(database, untouched):
    database.node.store.query(f"CREATE RETENTION POLICY other ON {database.name} DURATION INF REPLICATION 1")
    database.write(rp="other")
    (result,) = database.ask(q=DELETE_ANN, dry_run="true", user="writer").results
    assert result == {"statement_id": 0, "series": [counts("would_delete", 1, 4)]}
    assert database.read() == database.read(rp="other") == POINTS
    (result,) = database.ask(body=f"q={DELETE_ANN}&dry_run=false".encode(), headers=FORM).results
    assert result == {"statement_id": 0, "series": [counts("deleted", 1, 4)]}
    assert database.read() == database.read(rp="other") == OF_BOB + OF_MEMORY
    answer = database.ask(q="DROP SERIES FROM cpu, mem", headers={"Accept": "text/csv"})
    assert answer.text == "name,tags,series,values\ndeleted,,2,4\n"
    assert (database.read(), untouched.read()) == ("", POINTS)


@pytest.mark.long
@pytest.mark.parametrize("start", ["1767614700000", soak("'1970-02-01'")])
def test_an_early_start_works_as_its_refusal_advises_beside_a_policy_without_such_points(database, start):
    database.node.store.query(f"CREATE RETENTION POLICY other ON {database.name} DURATION INF REPLICATION 1")
    assert database.ask("POST /write", body=b"cpu load=4 5000000000000000").status == 204
    advice = "AND time < '1980-01-01'"
    assert f"add {advice}" in database.ask(q=f"DELETE WHERE time > {start}").text
    (result,) = database.ask(q=f"DELETE WHERE time > {start} {advice}").results
    assert result == {"statement_id": 0, "series": [counts("deleted", 1, 1)]}


@pytest.mark.parametrize("user", [soak(None), "admin"])
@pytest.mark.parametrize(
    ("parameters", "status", "advice"),
    [
        ({"q": f"{DELETE_ANN}; DELETE FROM cpu WHERE load > 1"}, 400, "only equal tags"),
        ({"q": f"{DELETE_ANN}; DELETE WHERE time > 1767614400"}, 400, "seconds"),
        ({"q": "DELETE FROM cpu WHERE time > -1h"}, 400, "now() - 1h"),
        ({"q": "DELETE FROM cpu WHERE time < -3650d"}, 400, "now() - 1h"),
        ({"q": "DELETE FROM cpu WHERE time > -2h AND time < -1h"}, 200, "no point matches"),  # Its group has a point.
        ({"body": f"q={DELETE_ANN};DELETE WHERE {'t' * 10_001}='a'".encode(), "headers": FORM}, 400, "characters"),
        ({"q": f"{DELETE_ANN} -- a ticket AND time < 0"}, 400, "q@FILE"),
        ({"q": f"{DELETE_ANN} -- a ticket\nAND time < 0"}, 200, "no point matches"),
        ({"q": "DELETE WHERE host = '--'"}, 200, "no point matches"),
        ({"q": f"{DELETE_ANN}; SHOW SERIES"}, 400, "has no SHOW SERIES"),
        ({"q": f"{DELETE_ANN}; SHOW DATABASES"}, 400, "metadata"),
        ({"q": "DELETE FROM cpu" + "".join(f",m{number}" for number in range(1000))}, 413, "split it"),
        ({"q": "DELETE FROM cpu LIMIT 0"}, 400, "found LIMIT"),
        ({"q": f"{DELETE_ANN} AND customer = 'bob'"}, 200, "no point can match"),
        ({"q": "DELETE WHERE time > 2 AND time < 1"}, 200, "no point can match"),
        ({"q": "DELETE WHERE load = '1'"}, 200, "never fields"),
        *(({name: "true"}, 400, f"no parameter '{name}'") for name in ("dryrun", "dry-run", "DRY_RUN", "end")),
        *(({"dry_run": value}, 400, "true or false") for value in ("", "1", "ture", ["false", "true"])),
        ({"dry_run": "true", "body": b"dry_run=false", "headers": FORM}, 400, "true or false"),
        ({"body": b'{"dry_run": true}', "headers": {"Content-Type": "application/json"}}, 400, "would be ignored"),
        ({"rp": "autogen"}, 400, "all retention policies"),
        ({"db": ""}, 400, "database is required"),
        ({"min_copies": "0"}, 400, "min_copies"),
        ({"min_copies": "2"}, 400, "has 1 replica"),
        ({"headers": {"Origin": "http://other.example"}}, 403, "page"),
        ({"headers": {"Sec-Fetch-Site": "cross-site"}}, 403, "page"),
    ],
)
def test_requests_that_delete_nothing(untouched, user, parameters, status, advice):
    answer = untouched.ask(user=user, **{"q": DELETE_ANN} | parameters)
    assert (answer.status, advice in answer.text) == (status, True), answer.text
    assert untouched.read() == POINTS


@pytest.mark.parametrize(("user", "status"), [(None, 400), ("admin", 200)])
def test_both_ports_say_that_no_continuous_query_runs(untouched, user, status):
    statement = f"CREATE CONTINUOUS QUERY q ON {untouched.name} BEGIN SELECT v INTO t FROM m END"
    answer = untouched.ask(user=user, q=statement)
    assert (answer.status, "the reference node does not run them" in answer.text) == (status, True), answer.text


@pytest.mark.long
def test_a_huge_statement_is_refused_before_its_end_is_read(untouched):
    answer = untouched.ask(body=f"q=DELETE FROM m{',m' * 100_000}, nonsense nonsense".encode(), headers=FORM)
    assert (answer.status, "split it" in answer.text) == (413, True)


@pytest.mark.parametrize("user", [None, "writer"])
def test_clients_of_influxdb_find_the_reason_of_a_refusal(untouched, user):
    old, new = (
        untouched.ask(f"POST {path}", bucket=untouched.name, body=b"# note\nm v=\n", user=user)
        for path in ("/write", "/api/v2/write")
    )
    reason = json.loads(old.text)["error"]
    assert "line 2" in old.headers["X-Influxdb-Error"]
    assert json.loads(new.text) == {"code": "invalid", "message": reason, "error": reason}
    assert "found nonsense" in untouched.ask(q="DELETE nonsense", user=user).headers["X-Influxdb-Error"]


def test_only_a_post_deletes_at_the_port_of_the_node(untouched):
    for method in ("GET", "HEAD", "PUT", "DELETE", "OPTIONS"):
        assert untouched.ask(f"{method} /query", q=DELETE_ANN).status == 400
    assert "need POST" in untouched.ask("GET /query", q=DELETE_ANN).text
    assert untouched.read() == POINTS


def test_dry_run_drops_no_database(untouched):
    answer = untouched.ask(q=f"DROP DATABASE {untouched.name}", dry_run="true", user="admin")
    assert (answer.status, untouched.read()) == (400, POINTS)


@pytest.mark.long
def test_a_separate_agent_checks_privileges(rig, database):
    options = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "timeout": TIMEOUT, "services": ("none",)}
    config = AgentConfig(endpoints=rig.endpoints, cluster=rig.name, data_url=database.node.config.data_url, **options)
    refused = [("reader", DELETE_ANN), ("reader", "DROP SERIES FROM cpu"), ("writer", "DROP MEASUREMENT cpu")]
    with Agent(config) as agent:
        port = agent.metrics_port
        for user, statement in refused:
            for method in ("GET", "POST"):
                assert database.ask(f"{method} /query", q=statement, user=user, port=port).status == 403
        browser = {"User-Agent": "Mozilla/5.0"}
        assert database.ask("GET /query", q=DELETE_ANN, user="admin", port=port, headers=browser).status == 403
        counted = database.ask(q=DELETE_ANN, user="writer", port=port, dry_run="true")
        assert counted.results[0]["series"] == [counts("would_delete", 1, 2)]
        refusal = database.ask("POST /write", user="writer", port=port, min_copies="2", body=b"m v=1 1")
        assert (refusal.status, "1 of 1 points are not acknowledged" in refusal.text) == (400, True)
        assert database.read() == POINTS
        assert database.ask(q=DELETE_ANN, user="writer", port=port, headers={"X-Acting-For": "admin"}).results
    assert database.read() == OF_BOB + OF_MEMORY
    assert database.last_actor() == "writer@127.0.0.1 via writer@127.0.0.1"


def test_library_of_influxdb(database):
    with InfluxDBClient("127.0.0.1", database.node.metrics_port, "admin", "pw", database.name) as client:
        client.delete_series(measurement="cpu", tags={"customer": "bob"})
        client.drop_measurement("mem")
        assert database.read() == OF_ANN
        result = client.query("DELETE WHERE customer = $name", bind_params={"name": "ann-4711"})  # with GET
    assert (list(result.get_points()), database.read()) == ([{"series": 1, "values": 2}], "")


def test_a_claimed_author_does_not_hide_the_sender(database):
    assert database.ask(q=DELETE_ANN, headers={"X-Acting-For": "%0A" + "x" * 300}).results
    assert database.last_actor() == f"?{'x' * 89} via admin@127.0.0.1"


@pytest.mark.long
def test_tags_reach_neither_log_nor_history(rig, database, caplog):
    caplog.set_level(logging.DEBUG)
    for user in (None, "reader", "writer"):
        for rest in ("", " OR true", " '"):
            database.ask(q=DELETE_ANN + rest, user=user)
    assert database.read() == OF_BOB + OF_MEMORY
    assert "ann-4711" not in caplog.text + repr(rig.store.history())


@pytest.mark.long
@pytest.mark.parametrize(
    ("query", "error", "errors", "left"),
    [
        ("DELETE FROM mem; DELETE FROM cpu", DeletionIncomplete, ["failed", "not executed"], POINTS),
        ("DELETE FROM cpu; DELETE FROM mem", ShardUnavailable, [None, "failed"], OF_MEMORY),
        ("DELETE FROM cpu, mem", ShardUnavailable, ["failed"], OF_MEMORY),
        ("DELETE FROM mem", StoreClosed, ["failed"], POINTS),
    ],
)
def test_a_failure_half_way_is_no_success(database, monkeypatch, query, error, errors, left):
    delete = database.node.delete_async

    async def fail_for_memory(*arguments, selection, **options):
        if selection.measurement == "mem":
            raise error("failed")
        return await delete(*arguments, selection=selection, **options)

    monkeypatch.setattr(database.node, "delete_async", fail_for_memory)
    answer = database.ask(q=query, user="writer")
    assert (answer.status, answer.headers["X-Reason"]) == (503, "DELETION_INCOMPLETE")
    document = json.loads(answer.text)
    assert "failed" in document["error"]
    assert [result.get("error") for result in document["results"]] == errors
    assert database.read() == left
    assert all(len(result["series"]) == 1 for result in document["results"] if "error" not in result)


@pytest.mark.long
def test_a_statement_whose_erasure_is_interrupted_does_not_count_as_not_executed(database, monkeypatch):
    async def stop(*_):
        raise StoreClosed("stopping")

    monkeypatch.setattr(Deletion, "_await_erasure", stop)
    answer = database.ask(q="DELETE FROM cpu; DELETE FROM mem")
    assert (answer.status, answer.headers["X-Reason"]) == (503, "DELETION_INCOMPLETE")
    assert [result["error"] for result in json.loads(answer.text)["results"]] == ["stopping", "stopping"]


@pytest.mark.long
def test_a_dry_run_names_the_files_that_are_not_erased_yet(database, monkeypatch):
    def fail(*_):
        raise OSError

    monkeypatch.setattr(database.node.storage, "erase_rows", fail)
    database.ask(q=DELETE_ANN)
    (result,) = database.ask(q=DELETE_ANN, dry_run="true", user="writer").results
    assert [table["name"] for table in result["series"]] == ["would_delete", "remaining"]
    assert "until it has erased them" in result["messages"][0]["text"]


@pytest.mark.long
def test_the_answer_names_the_files_of_a_node_that_is_down(etcd_cluster, tmp_path):
    with NodeRig(etcd_cluster.endpoints, "remaining-files", tmp_path) as own:
        running, stopped = own.start_nodes(2, storage=ParquetStorage, routes=make_routes)
        database = Database(own.create_database(replicas=2), running)
        database.write()
        stopped.stop()
        (result,) = database.ask(q="DELETE FROM cpu, mem").results
    remaining = {"name": "remaining", "columns": ["node", "shards", "until"], "values": [[stopped.node_id, "1", None]]}
    assert result["series"] == [counts("deleted", 3, 4), remaining]
    assert [f"node {stopped.node_id}" in message["text"] for message in result["messages"]] == [True]


class WatchedStorage(ParquetStorage):
    """Notes its erasures, and the series that its selecting scans return."""

    def __init__(self, folder):
        super().__init__(folder)
        self.erasures, self.series = 0, set()

    def erase_rows(self, shard_id, keys):
        must_repeat = super().erase_rows(shard_id, keys)
        self.erasures += not keys and not must_repeat
        return must_repeat

    def scan_selected(self, *arguments):
        found = super().scan_selected(*arguments)
        if not isinstance(found, RowKey):
            self.series.update(found["series"].to_pylist())
        return found


@pytest.mark.long
def test_the_statements_of_a_request_share_an_erasure_that_reads_only_their_series(etcd_cluster, tmp_path):
    with NodeRig(etcd_cluster.endpoints, "shared-erasure", tmp_path) as own:
        nodes = own.start_nodes(2, storage=WatchedStorage, routes=make_routes, verify_every=None)
        database = Database(own.create_database(replicas=2), nodes[0])
        deleted = {"cpu,host=a", "cpu,host=b", "cpu,host=c", "mem,host=c", "mem,host=x,rack=1"}
        kept = {"cpu,host=x", "mem,host=a"}
        lines = "".join(f"{series} v={time} {time}\n" for series in deleted | kept for time in (1, 2))
        assert database.ask("POST /write", body=lines.encode()).status == 204
        statements = [
            "DELETE FROM cpu WHERE host = 'a' AND time = 1",
            "DELETE FROM cpu WHERE host = 'a' OR host = 'b'",
            "DROP SERIES FROM cpu, mem WHERE host = 'c'",
            "DELETE WHERE rack = '1'",
        ]
        results = database.ask(q=";".join(statements)).results
        numbers = [(1, 1), (2, 3), (2, 4), (1, 2)]
        assert [result["series"] for result in results] == [[counts("deleted", *each)] for each in numbers]
        for node in nodes:
            assert (node.storage.erasures, node.storage.series) == (1, deleted)
            files = pq.read_table(list(node.storage.folder.rglob("*.parquet")))
            assert sorted(files["series"].to_pylist()) == sorted([*kept, *kept])
