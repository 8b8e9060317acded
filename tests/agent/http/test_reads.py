"""Reads through the agent's HTTP port, with a database whose answers the tests control."""

import http.client
import queue
import socket
import ssl
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, quote, urlsplit

import pytest
from aiohttp import web

from etcdmeta.agent import Agent, AgentConfig, open_to
from etcdmeta.errors import Unavailable
from etcdmeta.node.wire.server import NodeServer
from tests.agent import certs
from tests.agent.client import SECONDS
from tests.agent.http_client import ask

pytestmark = pytest.mark.xdist_group("agent-reads")

PATHS = ("/read", "/aggregate", "/measurements", "/tags", "/tag-values", "/fields")
ANN = {"Authorization": "Token ann:pw"}
LINE = b"m v=1 1\n"
BREAK = None


class Database(BaseHTTPRequestHandler):
    """With the parameter ``stream``, it sends the chunks that the test puts into ``parts``, up to an empty one."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.targets.append(self.path)
        self.close_connection = True
        if "silent" in self.path:
            self.server.events.put("asked")
            self.server.events.put("left" if self.rfile.read(1) == b"" else "more")
            return
        self.send_response(200)
        self.send_header("Connection", "close")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        parts = iter(lambda: self.server.parts.get(timeout=SECONDS), BREAK) if "stream" in self.path else [LINE, b""]
        for part in parts:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(part), part))
            if not part:
                return

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Database) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def database(server):
    server.targets, server.parts, server.events = [], queue.Queue(), queue.Queue()
    return server


def make_agent(etcd_cluster, cluster, server, **options):
    config = AgentConfig(
        endpoints=etcd_cluster.endpoints,
        cluster=cluster,
        listen="127.0.0.1:0",
        metrics_listen="127.0.0.1:0",
        data_url=f"http://127.0.0.1:{server.server_port}",
        timeout=SECONDS,
    )
    return Agent(config, **options)


@pytest.fixture(scope="module")
def agent(etcd_cluster, server):
    with make_agent(etcd_cluster, "agent-reads", server) as agent:
        agent.store.init_cluster()
        agent.store.query(
            "CREATE USER admin WITH PASSWORD 'pw' WITH ALL PRIVILEGES; CREATE USER ann WITH PASSWORD 'pw';"
            "CREATE DATABASE mine; CREATE DATABASE other; GRANT READ ON mine TO ann; GRANT WRITE ON other TO ann"
        )
        yield agent


def get(agent, target, headers=ANN):
    """Sends the target as it is spelled. Returns the status and the body."""
    with closing(http.client.HTTPConnection("127.0.0.1", agent.metrics_port, timeout=SECONDS)) as connection:
        connection.request("GET", target, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.read()


@pytest.mark.parametrize("path", PATHS)
def test_a_read_needs_the_privilege_on_its_database(agent, database, path):
    assert get(agent, f"{path}?db=mine", {})[0] == 401
    assert get(agent, f"{path}?db=other")[0] == 403
    assert get(agent, f"{path}?db=other") == get(agent, f"{path}?db=missing")
    assert ask(agent.metrics_port, f"POST {path}", db="mine", headers=ANN).status == 405
    assert database.targets == []
    assert get(agent, f"{path}?db=mine") == (200, LINE)
    assert get(agent, f"{path}?db=other", {"Authorization": "Token admin:pw"}) == (200, LINE)
    assert database.targets == [f"{path}?db=mine", f"{path}?db=other"]


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("", 400),
        ("db=", 400),
        ("db=mine&db=other", 400),
        ("db=other&db=mine", 400),
        ("db=&db=other", 400),
        ("db=mine&%64%62=other", 400),
        ("db=mine&DB=other", 400),
        ("db=mine&db[]=other", 400),
        ("db=mine&+db=other", 400),
        ("db=mine&db%00=other", 400),
        ("Db=mine", 400),
        ("db=mine%FF", 400),
        ("db=%6Fther", 403),
        ("db=MINE", 403),
        ("db=mine+", 403),
        ("db=mine;db=other", 403),
        ("db=mine%26db=other", 403),
        ("db=mine/../other", 403),
    ],
)
def test_no_spelling_reaches_another_database(agent, database, query, status):
    assert get(agent, f"/read?{query}")[0] == status
    assert database.targets == []


@pytest.mark.parametrize("text", ["x;db=other", "x&db=other", "x%26db=other", "a+b c#d", "cpu,host=é\\ 🌡", "\r\n"])
def test_the_database_gets_the_parameters_that_the_agent_has_checked(agent, database, text):
    sent = quote(text, safe=";")
    assert get(agent, f"/read?%64b=%6Dine&series={sent}&series=b&tag.{sent}=")[0] == 200
    (target,) = database.targets
    assert ";" not in target
    expected = [("db", "mine"), ("series", text), ("series", "b"), (f"tag.{text}", "")]
    assert parse_qsl(urlsplit(target).query, keep_blank_values=True) == expected


def test_a_selection_does_not_grow_beyond_the_limit_of_the_node(agent, database):
    target = "/read?db=mine" + "&series=cpu,host=a:1,path=/x" * 10
    assert get(agent, target)[0] == 200
    assert database.targets == [target]


def test_no_route_between_nodes_is_reachable(agent, database):
    for path in NodeServer(None, [], None, None, None).node_paths:
        for spelling in (path, f"/read/..{path}", f"/read%2F..{path}", f"/read%3F{path}", f"/{path}"):
            for method in ("GET", "POST"):
                answer = ask(agent.metrics_port, f"{method} {spelling}", db="mine", u="admin", p="pw")
                assert answer.status in (404, 405), spelling
    assert database.targets == []


def begin_stream(port, version, target="/read?db=mine&stream=1"):
    """Returns the connection, and the response after its head."""
    connection = socket.create_connection(("127.0.0.1", port), SECONDS)
    head = f"GET {target} HTTP/{version}\r\nHost: 127.0.0.1\r\nAuthorization: Token ann:pw\r\n\r\n"
    connection.sendall(head.encode())
    with connection:  # The response keeps the socket open.
        response = http.client.HTTPResponse(connection)
    response.begin()
    return response


def assert_cut(response):
    with response, pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
        response.read()


@pytest.mark.parametrize("version", ["1.1", "1.0"])
def test_an_answer_is_streamed_and_a_cut_one_does_not_look_whole(agent, database, version, caplog):
    whole = begin_stream(agent.metrics_port, version)
    database.parts.put(LINE)
    assert whole.read(len(LINE)) == LINE
    database.parts.put(b"")
    assert whole.read() == b""

    cut = begin_stream(agent.metrics_port, version)
    database.parts.put(LINE)
    assert cut.read(len(LINE)) == LINE
    database.parts.put(BREAK)
    assert_cut(cut)
    assert "the answer to /read is cut off" in caplog.text


def test_an_answer_is_cut_when_its_user_loses_the_privilege(agent, database):
    agent.store.query("CREATE DATABASE lent; GRANT READ ON lent TO ann")
    response = begin_stream(agent.metrics_port, "1.1", "/read?db=lent&stream=1")
    agent.store.query("REVOKE READ ON lent FROM ann")
    database.parts.put(LINE)
    database.parts.put(b"")
    assert_cut(response)


@pytest.mark.long
def test_the_database_notices_that_the_client_has_left(agent, database):
    with socket.create_connection(("127.0.0.1", agent.metrics_port), SECONDS) as connection:
        connection.sendall(b"GET /aggregate?db=mine&silent=1&u=ann&p=pw HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        assert database.events.get(timeout=SECONDS) == "asked"
    assert database.events.get(timeout=SECONDS) == "left"


@pytest.mark.long
def test_a_stop_cuts_an_answer(agent, database, etcd_cluster):
    with make_agent(etcd_cluster, agent.config.cluster, database) as stopping:
        response = begin_stream(stopping.metrics_port, "1.0")
    database.parts.put(BREAK)
    assert_cut(response)


@pytest.mark.long
def test_a_program_keeps_its_own_route_and_its_error_cuts_the_answer(agent, database, etcd_cluster):
    async def read(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(LINE)
        raise Unavailable("the rest is missing")

    with (
        make_agent(etcd_cluster, agent.config.cluster, database, routes=lambda *_: [web.get("/read", read)]) as own,
        pytest.raises(ConnectionResetError),
        begin_stream(own.metrics_port, "1.0") as response,
    ):
        response.read()
    assert database.targets == []


@pytest.mark.long
def test_a_whole_answer_over_tls_in_http_1_0_survives_the_close(etcd_cluster, etcd_prefix, tmp_path):
    """The agent closes the connection while the system still has most of the answer."""
    authority, body, is_sent = certs.Authority(), LINE * 2500, threading.Event()

    async def send(request):
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(body)
        is_sent.set()
        return response

    ports = {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"}
    files = certs.write(tmp_path, authority.server(), authority.pem)
    config = AgentConfig(endpoints=etcd_cluster.endpoints, cluster=etcd_prefix, tls=files, **ports)
    context = ssl.create_default_context(cadata=authority.pem.decode())
    with context.wrap_socket(socket.socket(), server_hostname="127.0.0.1") as connection:
        connection.settimeout(SECONDS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with Agent(config, routes=lambda *_: [web.get("/large", open_to("everybody")(send))]) as agent:
            connection.connect(("127.0.0.1", agent.metrics_port))
            connection.sendall(b"GET /large HTTP/1.0\r\n\r\n")
            assert is_sent.wait(SECONDS)
            socket.socket.shutdown(connection, socket.SHUT_WR)
        assert b"".join(iter(lambda: connection.recv(2**16), b"")).endswith(body)
