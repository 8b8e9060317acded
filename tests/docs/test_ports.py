"""The addresses in examples have the port that belongs to their use, also in examples that no test can run."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import PAGES, ROOT

ETCD, ETCD_PEERS, NODE, AGENT, AGENT_HTTP = "2379", "2380", "8088", "8188", "9188"
KNOWN_PORTS = {ETCD, ETCD_PEERS, NODE, AGENT, AGENT_HTTP, "8086"}
_HOST = r"""["']?(?:[\w.-]+:)?"""
USES = {
    rf"agents?://{_HOST}": AGENT,
    rf"(?:--join|--listen|--advertise|agent status|grpcurl -plaintext)[ =]{_HOST}": AGENT,
    rf"\b(?:listen|advertise|join|agents) ?= ?\[?{_HOST}": AGENT,
    rf"AgentFence\([^()]*, {_HOST}": AGENT,
    rf"(?:--metrics[ =]|\bmetrics ?= ?){_HOST}": AGENT_HTTP,
    r":(?=\d+/(?:metrics|targets|api/v1)\b)": AGENT_HTTP,
    rf"(?:--endpoints[ =]|MetaStore\.open\()[\"']?(?:https?://)?{_HOST}": ETCD,
    rf"(?:--host[ =]|influxdb://){_HOST}": NODE,
}
"""What stands before a port, and the port that must follow."""


def find_wrong_ports(text: str) -> list[str]:
    """Only a port with another known use is wrong: examples with several processes need further ones."""
    lines = "\n".join(line for line in text.splitlines() if any(port in line for port in KNOWN_PORTS))
    return [
        f"{found[0]} should have the port {expected}"
        for before, expected in USES.items()
        for found in re.finditer(rf"{before}(\d+)\b", lines)
        if found[1] in KNOWN_PORTS - {expected}
    ]


@pytest.mark.parametrize(
    "text",
    [
        'AgentFence(store, node_id, "127.0.0.1:9188")',
        "--endpoints agent://db-1:2379",
        "--endpoints db-1:8188",
        "--join db-1:8088",
        'metrics = "0.0.0.0:8188"',
        "http://db-1:8188/metrics",
    ],
)
def test_a_wrong_port_is_found(text: str) -> None:
    assert find_wrong_ports(text)


def test_pages_and_source_have_the_right_ports() -> None:
    files = [*PAGES, *(ROOT / "etcdmeta").rglob("*.py"), *(ROOT / "schemas").rglob("*.proto")]
    assert [f"{file}: {wrong}" for file in files for wrong in find_wrong_ports(file.read_text())] == []
