"""Requests as Telegraf, Kapacitor and broken networks send them, with a database that records what reaches it."""

import gzip
import json
import socket
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import Mock

import bcrypt
import pytest
from aiohttp import web
from influxdb_client import InfluxDBClient
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.page import page_routes
from tests.agent import certs
from tests.agent.client import SECONDS
from tests.agent.http_client import ask, http_agent
from tests.store.worlds import wait_until

__all__ = ["http_agent"]

SETUP = "CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES; CREATE DATABASE d"
ADMIN = {"u": "admin", "p": "pw"}
GZIP = {"Content-Encoding": "gzip"}


@pytest.fixture
def database():
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
            server.last_request = self
            self.send_response(server.status)
            self.send_header("Retry-After", "1")
            if server.reason:
                self.send_header("X-Reason", server.reason)
            self.end_headers()
            self.wfile.write(server.answer)

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        server.bodies, server.url = [], f"http://127.0.0.1:{server.server_port}"
        server.status, server.answer, server.reason = 204, b"", ""
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_only_whole_bodies_reach_the_database(http_agent, database, monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.http.query.MAX_WRITE_BYTES", 2**20)
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    line = b"m v=123456\n"
    whole = gzip.compress(line, 0)
    for body in (*(whole[:size] for size in range(1, len(whole))), whole.replace(b"456", b"457"), whole + b"x", line):
        assert ask(port, "POST /write", db="d", headers=GZIP, body=body).status == 400, body
    assert ask(port, "POST /write", db="d", headers=GZIP, body=gzip.compress(line * 10**5)).status == 413
    for rest in (b"Content-Length: 10\r\n\r\nm v=123", b"Transfer-Encoding: chunked\r\n\r\n7\r\nm v=123\r\n"):
        with socket.create_connection(("127.0.0.1", port), SECONDS) as connection:
            connection.sendall(b"POST /write?db=d HTTP/1.1\r\nHost: 127.0.0.1\r\n" + rest)
            connection.shutdown(socket.SHUT_WR)
            assert b" 204 " not in connection.recv(100)
    form, drop = GZIP | {"Content-Type": "application/x-www-form-urlencoded"}, gzip.compress(b"q=DROP+DATABASE+d2", 0)
    assert [ask(port, headers=form, body=body).status for body in (drop[:-9], drop)] == [400, 200]
    for encoding, body in (("gzip", whole * 2), ("deflate", zlib.compress(line * 20_000)), ("identity", line)):
        assert ask(port, "POST /write", db="d", headers={"Content-Encoding": encoding}, body=body).status == 204
    assert database.bodies == [line * 2, line * 20_000, line]


def test_client_of_influxdb_2_writes_to_a_database_that_has_only_the_old_path(http_agent, database):
    store, port = http_agent(data_url=database.url)
    store.query(f"{SETUP}; CREATE DATABASE e; CREATE USER ann WITH PASSWORD 'p:w'; GRANT WRITE ON d TO ann")

    def write(token, bucket):
        with InfluxDBClient(f"http://127.0.0.1:{port}", token, org="-", timeout=SECONDS * 1000) as client:
            client.write_api(SYNCHRONOUS).write(bucket, record="m v=1 5", write_precision="us")

    for token, bucket, status in [
        ("ann:no", "d", 401),
        ("ann", "d", 401),
        ("ann:p:w", "e", 403),
        ("ann:p:w", "f", 404),
    ]:
        with pytest.raises(ApiException) as refusal:
            write(token, bucket)
        assert refusal.value.status == status
    assert ask(port, "POST /api/v2/write", bucket="e", db="d", u="ann", p="p:w", body=b"m v=1").status == 403
    write("ann:p:w", "d/autogen")
    assert database.bodies == [b"m v=1 5"]
    assert database.last_request.path == "/write?org=-&precision=u&db=d&rp=autogen"
    assert database.last_request.headers["Authorization"] == "Basic YW5uOnA6dw=="

    database.status = 503
    with pytest.raises(ApiException) as refusal:
        write("ann:p:w", "d")
    assert refusal.value.retry_after == "1"


def test_each_refusal_has_its_reason_where_clients_of_influxdb_2_read_it(http_agent, database):
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    long_reason = "line 1: " + "🌡" * 1000
    database.status, database.answer = 400, json.dumps({"error": long_reason}).encode()
    for options, code, reason in [
        ({"bucket": "d", "headers": {"Accept-Encoding": "gzip"}}, "invalid", long_reason),
        ({"bucket": "none"}, "not found", "database not found"),
        ({"bucket": "d", "headers": {"Host": "other.example"}}, "invalid", "unknown host"),
    ]:
        answer = ask(port, "POST /api/v2/write", body=b"m v=", **options)
        refusal = json.loads(answer.text)
        assert answer.headers.get_content_type() == "application/json"
        assert (refusal["code"], refusal["message"][: len(reason)]) == (code, reason)
        assert refusal["error"] == refusal["message"]
        assert answer.headers["X-Influxdb-Error"].startswith(reason[:7])
        assert len(answer.headers["X-Influxdb-Error"]) <= 1024
    assert "gzip" not in database.last_request.headers.get("Accept-Encoding", "")


def test_refusals_name_the_way(http_agent, monkeypatch):
    monkeypatch.setattr("etcdmeta.agent.http.forward.SILENCE_TIMEOUT_SECONDS", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store, port = http_agent(data_url=f"http://127.0.0.1:{silent.getsockname()[1]}")
        store.create_database("d")
        for request, status, way in [
            ("POST /api/v2/buckets", 404, "CREATE DATABASE"),
            ("GET /write", 405, "use POST"),
            ("POST /write", 503, "split it into shorter ranges of time"),
        ]:
            answer = ask(port, request, db="d")
            assert (answer.status, way in answer.text) == (status, True), answer


def test_files_with_statements_as_editors_save_them(http_agent):
    _, port = http_agent()
    start = b'--b\r\nContent-Disposition: form-data; name="q"; filename="q.txt"\r\n\r\n'
    for kind, body in (
        ("multipart/form-data; boundary=b", start + "SHOW USERS\r\n".encode("utf-8-sig") + b"\r\n--b--\r\n"),
        ("multipart/form-data; boundary=b", start + "SHOW USERS\r\n".encode("utf-16") + b"\r\n--b--\r\n"),
        ("application/x-www-form-urlencoded", b"q=%EF%BB%BFSHOW+USERS%0D%0A"),
    ):
        assert ask(port, headers={"Content-Type": kind}, body=body).results == ask(port, q="SHOW USERS").results


def test_damaged_forms_change_nothing(http_agent):
    store, port = http_agent()
    part = b'--b\r\nContent-Disposition: form-data; name="q"\r\n%s\r\n\r\nCREATE DATABASE d\r\n--b--\r\n'
    multipart, form = "multipart/form-data; boundary=b", "application/x-www-form-urlencoded"
    answers = [
        ask(port, q='CREATE DATABASE "café"'.encode("latin-1")),
        ask(port, headers={"Content-Type": form}, body=b"q=CREATE+DATABASE+%22caf%E9%22"),
        ask(port, headers={"Content-Type": multipart}, body=part % b"no header"),
        ask(port, headers={"Content-Type": multipart}, body=part % b"Content-Transfer-Encoding: x"),
    ]
    assert [answer.status for answer in answers] == [400] * 4
    ask(port, headers={"Content-Type": f"{form}; charset=latin-1"}, body=b"q=CREATE+DATABASE+%22th%E9%22")
    assert [database.name for database in store.read_consistent().databases()] == ["thé"]


def test_routes_of_programs_get_whole_bodies_too(etcd_cluster, etcd_store):
    async def echo(request):
        return web.Response(text=await request.text())

    ports, body = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"}, gzip.compress(b"text")
    config = AgentConfig(endpoints=etcd_cluster.endpoints, cluster=etcd_store.cluster_name, **ports)
    with Agent(config, routes=lambda *_: [web.post("/echo", echo)]) as agent:
        assert ask(agent.metrics_port, "POST /echo", headers=GZIP, body=body).text == "text"
        assert ask(agent.metrics_port, "POST /echo", headers=GZIP, body=body[:-1]).status == 400


@pytest.mark.long
def test_simultaneous_writes_share_one_check(http_agent, database, monkeypatch):
    store, port = http_agent(data_url=database.url)
    store.query(SETUP)
    monkeypatch.setattr(bcrypt, "checkpw", Mock(wraps=bcrypt.checkpw))
    with ThreadPoolExecutor(60) as pool:
        for name in ("one", "two"):
            store.create_database(name)
            writes = [pool.submit(ask, port, "POST /write", db="d", body=b"m v=1", **ADMIN) for _ in range(60)]
            assert {write.result().status for write in writes} == {204}
    assert bcrypt.checkpw.call_count == 1


@pytest.mark.long
@pytest.mark.parametrize(("grace", "status"), [(3600, 200), (0, 503)])
def test_logins_during_an_outage(etcd_cluster, etcd_prefix, proxy_factory, grace, status):
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    ports = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "endpoints": (proxy.address,), "sync": False}
    config = AgentConfig(cluster=etcd_prefix, login_grace=grace, timeout=SECONDS, **ports)
    with Agent(config, routes=page_routes) as agent:
        store, port = agent.store, agent.metrics_port
        store.init_cluster()
        store.query(SETUP)
        assert ask(port, q="CREATE DATABASE later", **ADMIN).status == 200
        store.internal._timeout = 0.05
        proxy.cut()
        wait_until(lambda: store.freshness().state != "live", "the outage is noticed")
        shown = ask(port, q="SHOW DATABASES", consistent="false", **ADMIN)
        assert shown.status == ask(port, "GET /", **ADMIN).status == status


@pytest.mark.long
def test_readers_see_their_own_queries_and_no_token(http_agent, caplog):
    caplog.set_level("DEBUG")
    store, port = http_agent()
    store.query(f"{SETUP}; CREATE DATABASE e; CREATE USER ann WITH PASSWORD 'pw'; GRANT READ ON d TO ann")
    store.query("CREATE CONTINUOUS QUERY q ON e BEGIN SELECT v INTO t FROM m END")
    ann = {"u": "ann", "p": "pw", "db": "d"}
    for login, names in ((ann, ["d"]), (ADMIN, ["d", "e"])):
        assert [each["name"] for each in ask(port, q="SHOW CONTINUOUS QUERIES", **login).results[0]["series"]] == names
    url = "http://~subscriber:s3cret,s3cret=@kapacitor:9092"
    create = f"CREATE SUBSCRIPTION k ON d.autogen DESTINATIONS ANY '{url}'"
    answers = [ask(port, q=query, **ann) for query in (create, "SHOW SUBSCRIPTIONS")]
    queries = create, create.replace("9092", "1"), create.replace("9092", "x y"), create.replace("ANY", "")
    answers += [ask(port, "GET /query", q=query, **ADMIN) for query in queries]
    assert [answer.status for answer in answers] == [403, 403, 200, 200, 200, 400]
    assert url in ask(port, q="SHOW SUBSCRIPTIONS", **ADMIN).text
    assert "s3cret" not in f"{answers} {caplog.text} {store.history()} {store.snapshot().policy('d').subscriptions()}"


@pytest.mark.long
def test_a_wrong_certificate_of_the_database_is_named(http_agent, tmp_path):
    authority = certs.Authority()
    _, other_port = http_agent(tls=certs.write(tmp_path, authority.server(), authority.pem))
    store, port = http_agent(data_url=f"https://127.0.0.1:{other_port}")
    store.create_database("d")
    for request in ("POST /write", "GET /read"):
        answer = ask(port, request, db="d")
        assert (answer.status, "its certificate is not accepted" in answer.text) == (503, True), answer.text


def test_a_node_that_knows_of_a_drop_before_the_agent_is_not_taken_for_a_stock_influxd(http_agent, database):
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    database.status, database.answer = 404, b'{"error": "database not found: d"}'
    assert ask(port, "POST /write", db="d", body=b"m v=1").status == 503
    database.reason = "DATABASE_NOT_FOUND"
    assert ask(port, "POST /write", db="d", body=b"m v=1").status == 404


@pytest.mark.parametrize(
    ("request_line", "parameters", "status", "text"),
    [
        *(
            ("POST /query", {"q": statement, "dry_run": "true"}, 400, "would ignore dry_run")
            for statement in ("DELETE FROM precious", "DROP SERIES FROM precious", "DROP MEASUREMENT precious")
        ),
        ("GET /query", {"q": "SELECT v FROM m; DELETE FROM precious", "dry_run": "true"}, 400, "would ignore dry_run"),
        ("POST /query", {"q": "DELETE FROM precious", "dry-run": "true"}, 400, "write dry_run=true"),
        ("POST /query", {"q": "DROP DATABASE d", "dryRun": "true"}, 400, "write dry_run=true"),
        ("POST /query", {"q": "SELECT v INTO precious FROM m", "dry_run": "true"}, 400, "dry_run is for DELETE"),
        ("POST /query", {"q": "DELETE FROM precious", "min_copies": "2"}, 400, "would ignore min_copies"),
        ("POST /write", {"dry_run": "true", "body": b"precious v=1"}, 400, "has no dry run"),
        # After a status of 4xx, a collector would discard its points.
        ("POST /write", {"min_copies": "2", "body": b"precious v=1"}, 503, "would ignore min_copies"),
        ("POST /api/v2/write", {"min_copies": "2", "body": b"precious v=1"}, 503, "would ignore min_copies"),
    ],
)
def test_no_parameter_of_ours_goes_to_a_database_that_ignores_it(
    http_agent, database, request_line, parameters, status, text
):
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    database.status, database.answer = 200, b'{"results": [{"statement_id": 0}]}'
    answer = ask(port, request_line, db="d", bucket="d", **parameters)
    assert not any(database.bodies)
    assert (answer.status, text in answer.text) == (status, True), answer.text
    assert store.read_consistent().find_database("d")


def test_the_defaults_of_our_parameters_suit_every_database(http_agent, database):
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    assert ask(port, db="d", q="DELETE FROM m", dry_run="false", min_copies="1").status == 204
    assert ask(port, "POST /write", db="d", min_copies="1", body=b"m v=1").status == 204
    assert ask(port, db="d", q="SELECT v FROM m", dry_run="true").status == 204
    assert len(database.bodies) == 3


def test_a_busy_database_is_not_taken_for_one_without_a_dry_run(http_agent, database):
    store, port = http_agent(data_url=database.url)
    store.create_database("d")
    database.status = 503
    assert ask(port, db="d", q="DELETE FROM precious", dry_run="true").status == 503
    assert b"precious" not in b"".join(database.bodies)
