"""``/targets``, at which Prometheus discovers the agents."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from tests.agent.client import SECONDS
from tests.agent.http_client import ask
from tests.agent.processes import AgentProcess
from tests.sizes import soak
from tests.store.worlds import new_deadline

Start = Callable[..., Agent]
NO_ETCD = "127.0.0.1:1"


@pytest.fixture
def start(tmp_path: Path, etcd_cluster: Cluster, etcd_store: MetaStore) -> Iterator[Start]:
    """``start("db-1", …)`` starts the agent of a node, with these fields of `AgentConfig`."""
    with ExitStack() as stack:

        def run(name: str, **options: Any) -> Agent:
            defaults = {
                "data_dir": tmp_path / name,
                "host": f"{name}:8088",
                "listen": "127.0.0.1:0",
                "metrics_listen": "127.0.0.1:0",
                "endpoints": tuple(etcd_cluster.endpoints),
                "cluster": etcd_store.cluster_name,
                "timeout": SECONDS,
            }
            return stack.enter_context(Agent(AgentConfig(**{**defaults, **options})))

        yield run


def address(agent: Agent) -> str:
    return f"127.0.0.1:{agent.metrics_port}"


def targets(agent: Agent) -> set[str]:
    answer = ask(agent.metrics_port, "GET /targets")
    assert (answer.status, answer.headers.get_content_type()) == (200, "application/json")
    [group] = json.loads(answer.text)
    assert list(group) == ["targets"]
    return set(group["targets"])


def catch_up(*agents: Agent) -> None:
    """Returns when the agents have seen all that has happened so far."""
    for agent in agents:
        agent.store.internal.read_with_liveness(SECONDS)
    # The store shows a snapshot just before its listeners get it, and they get one snapshot after the other.
    for agent in agents:
        agent.store.create_database(f"marker-{agent.store.read_consistent().generation}")


def publish(store: MetaStore, node_id: int, **fields: Any) -> None:
    """Writes a liveness record as another program would."""
    record = encode_record(Liveness(node_id=node_id, instance=1, since=1, **fields))
    put = Put(store.keyspace.absolute(keys.liveness(node_id)), record)
    store.strategy.transact(Transaction((), (put,)), deadline=new_deadline())


def test_every_agent_lists_the_agents_of_all_nodes_and_itself(start: Start) -> None:
    first = start("db-1")
    delegating = start("db-2", endpoints=(), join=(first.address,), delegate=True)
    start("db-3", metrics_listen=None)
    without_node = start("proxy", data_dir=None, host="")
    catch_up(first, delegating, without_node)

    assert targets(first) == targets(delegating) == {address(first), address(delegating)}
    assert targets(without_node) == {address(first), address(delegating), address(without_node)}


@pytest.mark.long
def test_a_node_that_is_down_stays_until_it_is_removed(start: Start, etcd_store: MetaStore) -> None:
    first, second = start("db-1"), start("db-2")
    second.stop()
    first.store.wait_for(lambda snapshot: snapshot.find_node(2) and snapshot.is_live(2) is False)
    catch_up(first)
    assert targets(first) == {address(first), address(second)}

    first.stop()
    restarted = start("db-1")
    assert targets(restarted) == {address(restarted), address(second)}

    etcd_store.remove_node(2)
    catch_up(restarted)
    assert targets(restarted) == {address(restarted)}


@pytest.mark.long
def test_the_list_follows_what_a_node_reports(start: Start, etcd_store: MetaStore) -> None:
    agent = start("db-1")
    node_id = etcd_store.join_node("db-2:8088", bytes(32)).id
    of_older_release = None
    for reported, listed in (
        (of_older_release, set()),
        ("db-2:9188", {"db-2:9188"}),
        (of_older_release, {"db-2:9188"}),
        ("[::1]:9189", {"[::1]:9189"}),
        ("", set()),
        ("db-2:9188/other?path", set()),
    ):
        publish(etcd_store, node_id, metrics_address=reported)
        catch_up(agent)
        assert targets(agent) == {address(agent), *listed}, reported


@pytest.mark.long
@pytest.mark.parametrize("content", [soak(""), soak("[]"), soak('{"nodes": []}'), '{"nodes": {"x": "a:1"}}'])
def test_a_damaged_file_is_ignored(start: Start, tmp_path: Path, content: str) -> None:
    start("db-1").stop()
    (tmp_path / "db-1" / "targets.json").write_text(content)
    agent = start("db-1")
    assert targets(agent) == {address(agent)}


@pytest.mark.long
def test_without_etcd_the_list_is_complete_or_refused(start: Start, etcd_store: MetaStore, tmp_path: Path) -> None:
    first, second = start("db-1"), start("db-2")
    catch_up(first)
    first.stop()

    def run(name: str) -> AgentProcess:
        node = "--data-dir", str(tmp_path / name), "--host", f"{name}:8088", "--listen", "127.0.0.1:0"
        cluster = "--cluster", etcd_store.cluster_name, "--endpoints", NO_ETCD
        return AgentProcess(tmp_path, *node, *cluster, "--metrics", "0")

    with run("db-1") as with_cache, run("db-3") as without_cache:
        with_cache.wait_for_log("serving data from the cache file")
        status, text = with_cache.get("/targets")
        assert status == 200
        assert len(json.loads(text)[0]["targets"]) == 2
        assert address(second) in text

        status, text = without_cache.get("/targets")
        assert status == 503
        assert "no metadata yet" in text


@pytest.mark.long
def test_it_needs_no_password_but_a_known_host(start: Start) -> None:
    agent = start("db-1", metrics_listen="0.0.0.0:0")
    [listed] = targets(agent)
    assert listed == f"db-1:{agent.metrics_port}"
    assert ask(agent.metrics_port, "GET /metrics", headers={"Host": listed}).status == 200
    assert ask(agent.metrics_port, "GET /targets", headers={"Host": "other.example"}).status == 421


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"metrics_listen": "10.0.0.1:9188", "advertise": "a.example:8188"}, "10.0.0.1:7"),
        ({"metrics_listen": "Mon.example:0"}, "Mon.example:7"),
        ({"metrics_listen": "[::1]:9188"}, "[::1]:7"),
        ({"metrics_listen": "::1:9188"}, "[::1]:7"),
        ({"metrics_listen": "0.0.0.0:9188"}, "db-1:7"),
        ({"metrics_listen": ":9188", "advertise": "a.example.:8188"}, "a.example.:7"),
        ({"metrics_listen": "[::0]:9188", "host": "[fd00::1]:8088"}, "[fd00::1]:7"),
        ({"metrics_listen": "0.0.0.0:9188", "advertise": "[fd00::1]:8188"}, "db-1:7"),
        ({"metrics_listen": "[::]:9188", "advertise": "10.0.0.1:8188"}, "db-1:7"),
        ({"metrics_listen": "0.0.0.0:9188", "host": "", "listen": "b.example:8188", "insecure": True}, "b.example:7"),
    ],
)
def test_the_address_of_a_port(settings: dict[str, Any], expected: str) -> None:
    config = AgentConfig(**{"endpoints": (NO_ETCD,), "host": "db-1:8088", **settings})
    assert config.metrics_address(7) == expected
    host = expected.rpartition(":")[0]
    assert host.lower().removesuffix(".") in config.host_names
