"""The status of a member for a user that is not root, to whom etcd 3.5.30 refuses the call."""

import socket
import threading
import time
from contextlib import closing
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from etcdmeta.consensus.channels import ClientTls, Endpoint
from etcdmeta.consensus.etcd.client import EtcdStrategy
from etcdmeta.consensus.etcd.http_status import read_http_status
from etcdmeta.embedded.ports import PortLease
from tests.reference.guide import start_etcd
from tests.store.worlds import TIMEOUT, wait_until


def test_the_pages_say_the_same_as_the_call(etcd_cluster_factory):
    (endpoint,) = etcd_cluster_factory(1, quota_bytes=5 << 20).endpoints
    host, port = endpoint.split(":")
    with closing(EtcdStrategy(endpoint)) as strategy:

        def agree():  # etcd's database may grow between the two requests.
            called = strategy.status(endpoint, deadline=time.monotonic() + TIMEOUT)
            read = read_http_status(Endpoint(host, int(port)), ClientTls(), time.monotonic() + TIMEOUT)
            return read == replace(called, quota=5 << 20)

        wait_until(agree, "both are equal")


@pytest.mark.long
def test_the_user_of_the_production_guide_gets_it_without_a_proxy(etcd_cluster_factory, tmp_path, monkeypatch):
    site = start_etcd(tmp_path, etcd_cluster_factory, 2)
    lease = PortLease("127.0.0.1", 1)
    for name in ("http_proxy", "https_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{lease.ports[0]}")
    try:
        with site.open_store() as store:
            members = store.members(timeout=TIMEOUT).values()
    finally:
        lease.release()
    (leader,) = (member for member in members if member.is_leader)
    assert [member.leader for member in members] == [leader.member_id] * 2
    assert all(member.version and member.db_size and member.revision for member in members)


@pytest.mark.parametrize("page", [b"", b"\xff", b"[]", b'{"raft.status": {"id": "1", "lead": "1"}}'])
def test_other_pages_leave_it_unknown(page):
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(page), page))

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        serving = threading.Thread(target=server.handle_request, daemon=True)
        serving.start()
        assert read_http_status(Endpoint(*server.server_address), ClientTls(), time.monotonic() + TIMEOUT) is None
        serving.join()


def test_a_silent_port_leaves_it_unknown():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert read_http_status(Endpoint(*silent.getsockname()), ClientTls(), time.monotonic() + 0.05) is None
