"""The HTTP port of a complete agent, also under attack."""

from __future__ import annotations

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.http import server as http_server
from etcdmeta.embedded import Cluster
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.store import MetaStore
from tests.agent.client import SECONDS


@pytest.fixture
def config(etcd_cluster: Cluster, etcd_store: MetaStore) -> AgentConfig:
    return AgentConfig(
        endpoints=tuple(etcd_cluster.endpoints),
        cluster=etcd_store.cluster_name,
        listen="127.0.0.1:0",
        advertise="Agent-1.example:8188",
        metrics_listen="127.0.0.1:0",
    )


@pytest.fixture
def port(config: AgentConfig) -> Iterator[int]:
    with Agent(config) as agent:
        assert agent.metrics_port
        yield agent.metrics_port


def ask(port: int, path: str, method: str = "GET", **headers: str) -> tuple[int, str, str]:
    """Returns the status, content type and body."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=SECONDS)
    try:
        connection.request(method, path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.headers["Content-Type"], answer.read().decode()
    finally:
        connection.close()


def test_metrics_and_health_are_served(port: int) -> None:
    code, kind, body = ask(port, "/metrics?x=y")
    assert (code, kind.split(";")[0]) == (200, "text/plain")
    assert 'etcdmeta_state{state="live"} 1.0' in body
    _, kind, body = ask(port, "/metrics", Accept="application/openmetrics-text; version=1.0.0")
    assert (kind.split(";")[0], body.splitlines()[-1]) == ("application/openmetrics-text", "# EOF")
    code, kind, body = ask(port, "/health")
    assert (code, kind.split(";")[0], json.loads(body)["status"]) == (200, "application/json", "ok")
    assert ask(port, "/ready")[0] == 200
    assert ask(port, "/metrics", "HEAD")[2] == ""
    assert ask(port, "/other")[0] == 404
    assert ask(port, "/metrics", "POST")[0] == 405


@pytest.mark.long
def test_silent_connections_do_not_keep_others_out(config: AgentConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "MAX_CONNECTIONS", 128)
    with Agent(config) as agent, ExitStack() as stack:
        port = agent.metrics_port or 0
        silent = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), SECONDS))
            for _ in range(http_server.MAX_CONNECTIONS + 8)
        ]
        assert ask(port, "/health")[0] == 200
        assert silent[0].recv(1) == b"", "the oldest connections were closed"


@pytest.mark.parametrize("sent", [b"", b"GET /metrics HTTP/1.1\r\nHost: "])
def test_a_connection_without_a_complete_request_is_closed(
    config: AgentConfig, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(http_server, "IDLE_TIMEOUT_SECONDS", 0.2)
    with Agent(config) as agent, socket.create_connection(("127.0.0.1", agent.metrics_port or 0), SECONDS) as slow:
        slow.sendall(sent)
        assert slow.recv(1) == b""


def test_addresses_and_configured_names_are_known_hosts(port: int) -> None:
    for host in ["127.0.0.1", "127.0.0.1:9188", "[::1]:9188", "10.1.2.3", "localhost", "agent-1.example:9188"]:
        assert ask(port, "/metrics", Host=host)[0] == 200, host


def test_other_hosts_are_refused(port: int) -> None:
    for host in ["evil.example", "127.0.0.1.evil.example", "agent-1.example.evil:9188", "[", ""]:
        code, _, body = ask(port, "/health", Host=host)
        assert code == 421, host
        assert "--advertise" in body, host


def test_a_port_in_use_is_refused(config: AgentConfig, port: int) -> None:
    taken = replace(config, metrics_listen=f"127.0.0.1:{port}")
    with pytest.raises(ConfigurationInvalid, match="cannot serve metrics"):
        Agent(taken).start()
