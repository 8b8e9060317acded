"""``agent status``, ``health`` and ``check`` through real agents."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from etcdmeta import MetaStore
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import SystemClock
from etcdmeta.testing import LocalCluster, LocalStrategy, local_store
from etcdmeta.testing.stores import InProcessAgent, serve_agent
from tests.cli.commands.test_check import parse_status_line
from tests.cli.conftest import Cli

NAME = "prod"


@pytest.fixture
def agents() -> Iterator[tuple[InProcessAgent, InProcessAgent]]:
    """Two agents of one cluster that has a node."""
    cluster = LocalCluster()
    with (
        local_store(LocalStrategy(cluster), cluster=NAME) as one,
        local_store(LocalStrategy(cluster), cluster=NAME) as other,
    ):
        one.add_node("h1:8088")
        other.wait_for(lambda snapshot: snapshot.nodes(), 20)
        with serve_agent(one) as first, serve_agent(other) as second:
            yield first, second


def test_agent_status(cli: Cli, agents: tuple[InProcessAgent, InProcessAgent]) -> None:
    first, second = (serving.address for serving in agents)
    result = cli("agent", "status", first, second, "-o", "json")
    assert result.code == 0
    assert [item["address"] for item in result.items] == [first, second]
    for item in result.items:
        assert (item["state"], item["source"], item["cluster"], item["generation"]) == ("live", "etcd", NAME, 2)
        assert item["live"] is True
        assert item["version"]
        assert item["ageSeconds"] < 20
    agents[1].stop()
    assert cli("agent", "status", first, second).code == 10
    agents[0].stop()
    assert cli("agent", "status", first, second).code == 11


def test_agent_status_asks_configured_agents(cli: Cli, agents: tuple[InProcessAgent, InProcessAgent]) -> None:
    first, second = (serving.address for serving in agents)
    result = cli("agent", "status", "--endpoints", f"agent://{first},{second}", "--cluster", NAME, "-o", "json")
    assert result.code == 0
    assert [item["address"] for item in result.items] == [first, second]
    assert result.json["generation"] == 2


def test_health_and_check_through_agents(cli: Cli, agents: tuple[InProcessAgent, InProcessAgent]) -> None:
    first, second = (serving.address for serving in agents)
    connection = ("--endpoints", f"agent://{first},{second}", "--cluster", NAME)
    result = cli("health", *connection, "-o", "json")
    assert (result.code, result.json["warnings"], result.json["summary"]["verdict"]) == (0, [], "ok")
    assert {(item["leader"], item["dbSize"], item["problem"]) for item in result.items} == {(None, None, None)}
    assert [line.split()[2] for line in cli("health", *connection).lines[2:]] == ["ROLE", "agent", "agent"]
    word, values = parse_status_line(cli("check", *connection))
    assert (word, values["members"], values["nodes"]) == ("OK", "2", "1")
    assert "db_size" not in values
    agents[1].stop()
    result = cli("check", *connection)
    assert parse_status_line(result)[0] == "WARNING"
    assert second in result.out
    agents[0].stop()
    assert parse_status_line(cli("check", *connection, "--timeout", "300ms"))[0] == "CRITICAL"


class ClockOneHourBehind(SystemClock):
    """Nodes that join now seem to have joined an hour ago, so they are down if they do not report."""

    def now(self) -> int:
        return time.time_ns() - 3_600 * 10**9


@pytest.mark.long
def test_nodes_that_are_down(cli: Cli) -> None:
    with local_store(clock=ClockOneHourBehind(), cluster=NAME) as store, serve_agent(store) as agent:
        connection = ("--endpoints", f"agent://{agent.address}", "--cluster", NAME)
        for number in (1, 2):
            store.join_node(f"h{number}:8088", bytes([number]) * 32)
        assert "all nodes are down: n1, n2" in _check(cli, connection, "CRITICAL")
        assert cli("health", *connection).code == 11

        _report_live(store, agent, 1)
        assert "- node down: n2" in _check(cli, connection, "WARNING")
        result = cli("health", *connection)
        assert result.code == 10
        assert "1 of 2 nodes live" in result.lines[0]

        _report_live(store, agent, 2)
        assert "2 of 2 nodes live" in _check(cli, connection, "OK")


def _check(cli: Cli, connection: tuple[str, ...], word: str) -> str:
    result = cli("check", *connection)
    assert parse_status_line(result)[0] == word, result.out
    return result.out


def _report_live(store: MetaStore, agent: InProcessAgent, node_id: int) -> None:
    """Returns when the agent serves the report, which is a moment after its own store has it."""
    record = Liveness(node_id=node_id, instance=1, since=1, schema_version=SCHEMA_VERSION)
    key = store.keyspace.absolute(keys.liveness(node_id))
    store.strategy.transact(Transaction((), (Put(key, encode_record(record)),)), deadline=time.monotonic() + 20)
    with MetaStore.open(f"agent://{agent.address}", cluster=NAME, timeout=20) as client:
        client.wait_for(lambda snapshot: snapshot.is_live(node_id), 20)


@pytest.mark.long
def test_warning_if_agent_lost_its_connection_to_etcd(cli: Cli) -> None:
    link = LocalStrategy(LocalCluster())
    with local_store(link, cluster=NAME) as store:
        store.create_database("metrics")
        with serve_agent(store) as serving:
            connection = ("--endpoints", f"agent://{serving.address}", "--cluster", NAME)
            assert cli("db", "list", "-q", *connection).err == ""
            link.disconnect()
            deadline = time.monotonic() + 20
            while store.freshness().state == "live":
                assert time.monotonic() < deadline
                threading.Event().wait(0.01)  # there is no event to wait for
            result = cli("db", "list", "-q", "--timeout", "4s", *connection)
    assert result.code == 12
    assert "metrics" in result.out
    assert "warning: the data shown is" in result.err
    assert "has no connection to etcd" in result.err


def test_the_configured_agent_answers_instead_of_etcd(
    cli: Cli, agents: tuple[InProcessAgent, InProcessAgent], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The short timeout below ends the wait for etcd. The agent may take as long as a busy machine needs.
    open_store = KnownAgents.open_store
    monkeypatch.setattr(KnownAgents, "open_store", lambda agents, _: open_store(agents, 60))
    file = tmp_path / "config.toml"
    file.write_text(f'endpoints = "127.0.0.1:1"\ncluster = "{NAME}"\n[agent]\nlisten = "{agents[0].address}"')
    result = cli("node", "list", "--config", str(file), "--timeout", "300ms")
    assert "h1:8088" in result.out
    assert "showing what the agents know" in result.err
    assert cli("node", "list", "--config", str(file), "--timeout", "300ms", "--endpoints", "127.0.0.1:2").code == 5
