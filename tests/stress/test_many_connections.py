"""Clients cannot use up the files of a node, however many connections they leave open, and in whatever state."""

import secrets
import socket
import ssl
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection

import pytest

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded.ports import PortLease
from tests.agent import certs, http2
from tests.rigs.waiting import TIMEOUT
from tests.stress.crowded_node import FILES

CONNECTIONS = FILES + 20

_UNFINISHED_BODY = b"HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\nm v="
_UNREAD_ANSWER = "a request whose answer it does not read"
_REQUESTS = {
    "nothing": b"",
    "half of a head": b"GET /read HTTP/1.1\r\nHo",
    "a whole request": b"GET /other HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n",
    "half of a write": b"POST /write?db=metrics " + _UNFINISHED_BODY,
    "half of a request for the author": b"POST /echo " + _UNFINISHED_BODY,
    _UNREAD_ANSWER: b"GET /endless HTTP/1.1\r\nHost: localhost\r\n\r\n",
}


class Site:
    """Two nodes that own all shards. Clients crowd the first one."""

    def __init__(self, store, nodes, http_address, tls):
        self.store, self.http_address, self.tls = store, http_address, tls
        self.crowded, self.peer = nodes
        self._points = 0

    def connect(self, address):
        if self.tls is None:
            return HTTPConnection(address, timeout=TIMEOUT)
        return HTTPSConnection(address, timeout=TIMEOUT, context=self.tls)

    def ask(self, address, path, body=None):
        """Repeats the request only if the answer says so."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            with closing(self.connect(address)) as connection:
                connection.request("GET" if body is None else "POST", path, body)
                response = connection.getresponse()
                answer = response.status, response.read().decode()
            if "Retry-After" not in response.headers or time.monotonic() > deadline:
                return answer
            time.sleep(0.1)

    def check_service(self):
        """Each write needs a new shard, and so new files on both nodes."""
        for node in (self.peer, self.crowded):
            self._points += 1
            line = f"m v=1i {self._points * 10**15}"
            assert self.ask(node.host, "/write?db=metrics&min_copies=2", line) == (204, "")
            assert self.ask(node.host, f"/read?db=metrics&start={self._points * 10**15}") == (200, f"{line}\n")
        assert self.ask(self.http_address, "/health")[0] == 200
        snapshot = self.store.read_consistent()
        assert all(owner.serves for group in snapshot.policy("metrics").groups() for owner in group.shards[0].owners)
        log = self.crowded.output()
        assert "Too many open files" not in log
        assert "Traceback" not in log
        assert len(log.splitlines()) < 40, log[-2000:]


@contextmanager
def start_site(etcd_cluster, folder, *, has_tls):
    name, tls = f"test-{secrets.token_hex(6)}", None
    options = ["--endpoints", ",".join(etcd_cluster.endpoints), "--cluster", name, "--ttl", "60s"]
    if has_tls:
        authority = certs.Authority()
        files = certs.write(folder / "tls", authority.server(), authority.pem)
        options += ["--tls-cert", str(files.cert), "--tls-key", str(files.key), "--tls-client-ca", str(files.client_ca)]
        tls = ssl.create_default_context(cafile=files.client_ca)
        tls.load_cert_chain(files.cert, files.key)
    with ExitStack() as stack:
        store = stack.enter_context(MetaStore.open(etcd_cluster.endpoints, cluster=name, timeout=TIMEOUT))
        store.init_cluster()
        lease = PortLease("127.0.0.1", 1)
        stack.callback(lease.release)
        http_address = f"127.0.0.1:{lease.ports[0]}"
        nodes = stack.enter_context(reference_nodes(2, folder, program=("-m", "tests.stress.crowded_node")))
        nodes[0].start(*options, "--metrics", http_address, wait=False)
        nodes[1].start(*options)
        nodes[0].wait_until_ready()
        store.create_database("metrics", replicas=2)
        site = Site(store, nodes, http_address, tls)
        site.check_service()
        yield site


def crowd(stack, address, sent, tls=None):
    """Opens more connections than the node has files. It may close them at any time."""
    host, port = address.split(":")
    for _ in range(CONNECTIONS):
        connection = stack.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(TIMEOUT)
        connection.connect((host, int(port)))
        with suppress(ConnectionError, ssl.SSLError):
            if tls is not None:
                connection = stack.enter_context(tls.wrap_socket(connection, server_hostname=host))
            connection.sendall(sent)


def check_burst(node):
    """Each complete request gets an answer, even if more arrive at once than the port takes."""
    with ExitStack() as stack:
        node.pause()
        clients = [stack.enter_context(closing(HTTPConnection(node.host, timeout=TIMEOUT))) for _ in range(CONNECTIONS)]
        for client in clients:
            client.request("POST", "/write?db=metrics", "burst v=1i 1")
        node.resume()
        assert {client.getresponse().status for client in clients} <= {204, 503}


def ask_as_peer(connection):
    """The node takes any client of its wire for a peer, also if the ticket is invalid."""
    connection.request("GET", "/shard/read")
    with connection.getresponse() as response:
        return response.status, response.read()


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("has_tls", "kinds"),
    [(False, list(_REQUESTS)), (True, [_UNREAD_ANSWER]), (True, list(_REQUESTS))],
    ids=["plain", "tls", "tls-all"],
)
def test_a_node_works_while_clients_crowd_its_ports(etcd_cluster, tmp_path, has_tls, kinds):
    with start_site(etcd_cluster, tmp_path, has_tls=has_tls) as site, closing(site.connect(site.crowded.host)) as peer:
        answer = ask_as_peer(peer)
        for kind in kinds:
            with ExitStack() as stack:
                crowd(stack, site.crowded.host, _REQUESTS[kind], site.tls)
                site.check_service()
        with ExitStack() as stack:
            for address in (site.crowded.host, site.http_address, site.crowded.agent):
                crowd(stack, address, http2.TLS_HELLO if has_tls else b"")
            site.check_service()
        if not has_tls:
            check_burst(site.crowded)
        assert ask_as_peer(peer) == answer, "the idle connection of a peer stays open"
        assert "has too many connections" in site.crowded.output()
