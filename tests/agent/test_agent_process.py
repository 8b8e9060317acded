"""Complete agents on a real etcd, as processes and within this process."""

from __future__ import annotations

import asyncio
import json
import queue
import shutil
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig, heartbeat, membership
from etcdmeta.agent.times import DEFAULT_TIMES, AgentTimes
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.copies.copying import AgentFence
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Fenced, NodeAlreadyRunning, NodeRemoved, WrongCluster
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import Fence
from tests.agent.client import wait_until
from tests.agent.processes import SECONDS, AgentProcess

Start = Callable[..., AgentProcess]


@pytest.fixture
def start(tmp_path: Path, etcd_store: MetaStore) -> Iterator[Start]:
    """``start("db-1", "--endpoints", …)`` starts the agent of a node with that host name and data directory."""
    with ExitStack() as running:

        def run(name: str, *arguments: str, **env: str) -> AgentProcess:
            arguments_of_node = (
                "--data-dir",
                str(tmp_path / name),
                "--host",
                f"{name}:8088",
                "--listen",
                "127.0.0.1:0",
            )
            cluster = ("--cluster", etcd_store.cluster_name, "--metrics", "127.0.0.1:0")
            return running.enter_context(AgentProcess(tmp_path, *arguments_of_node, *cluster, *arguments, env=env))

        yield run


@pytest.fixture
def etcd(etcd_cluster: Cluster) -> tuple[str, str]:
    return "--endpoints", ",".join(etcd_cluster.endpoints)


@pytest.fixture
def config(tmp_path: Path, etcd_cluster: Cluster, etcd_store: MetaStore) -> Callable[..., AgentConfig]:
    def make(name: str, **more: Any) -> AgentConfig:
        settings: dict[str, Any] = {
            "data_dir": tmp_path / name,
            "host": f"{name}:8088",
            "listen": "127.0.0.1:0",
            "cluster": etcd_store.cluster_name,
            "timeout": SECONDS,
            "services": ("none",),
            **more,
        }
        if "join" not in more:
            settings.setdefault("endpoints", etcd_cluster.endpoints)
        return AgentConfig(**settings)

    return make


@pytest.fixture(autouse=True)
def time_to_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Agents in this process revoke their leases and save their cache files even if the machine is busy."""
    for name in ("REVOKE_TIMEOUT_SECONDS", "CLOSE_TIMEOUT_SECONDS"):
        monkeypatch.setattr(f"etcdmeta.agent.agent.{name}", SECONDS)


def give_up_after(seconds: float, monkeypatch: pytest.MonkeyPatch, leases: int = 1) -> None:
    """Shortens the wait for another process's lease. With a short lease instead, that process could really lose it."""
    lease = heartbeat.lease_seconds(AgentConfig(endpoints=("etcd:2379",)).ttl)
    for module in (heartbeat, membership):
        monkeypatch.setattr(module, "LEASE_EXPIRY_GRACE_SECONDS", seconds - leases * lease)


def copy_directory(source: Path, target: Path) -> None:
    """Leaves out temporary files, which a running agent may rename at any moment."""
    shutil.copytree(source, target, ignore=shutil.ignore_patterns(".*"))


class Systemd:
    """Receives notifications like systemd.

    It reads all the time, because the kernel keeps only ten datagrams of a socket and drops the others.
    """

    def __init__(self, address: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address.replace("@", "\0"))
        self._lines: queue.Queue[str] = queue.Queue()
        self._thread = threading.Thread(target=self._listen, name="peer-systemd", daemon=True)
        self._thread.start()

    def until(self, line: str) -> list[str]:
        """Returns all lines since the last call, up to the given one."""
        notifications: list[str] = []
        while line not in notifications:
            notifications.append(self._lines.get(timeout=SECONDS))
        return notifications

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join(SECONDS)
        self._socket.close()

    def _listen(self) -> None:
        while datagram := self._socket.recv(4096):
            for line in datagram.decode().splitlines():
                self._lines.put(line)


def is_down(snapshot: Snapshot) -> bool:
    return snapshot.is_live(1) is False


def test_an_agent_from_start_to_stop(
    start: Start, etcd: tuple[str, str], etcd_store: MetaStore, tmp_path: Path
) -> None:
    systemd = Systemd(str(tmp_path / "notify"))
    agent = start("db-1", *etcd, "--label", "zone=a", NOTIFY_SOCKET=str(tmp_path / "notify"), WATCHDOG_USEC="1000000")
    notifications = systemd.until("READY=1")
    assert agent.wait_for_log("ready")["node"] == 1
    assert "STOPPING=1" not in notifications
    node = etcd_store.wait_for(lambda snapshot: snapshot.is_live(1) and snapshot.node(1))
    assert (node.host, dict(node.labels)) == ("db-1:8088", {"zone": "a"})
    record = etcd_store.snapshot().liveness(1)
    assert record is not None
    assert record.agent_address == agent.address
    systemd.until("WATCHDOG=1")

    strategy = AgentStrategy(agent.address)
    status = strategy.call("Status", pb.StatusRequest(), deadline=float("inf"), endpoint=agent.address)
    strategy.close()
    assert (status.node_id, status.host, status.participates, status.state) == (1, "db-1:8088", True, "live")

    etcd_store.create_database("metrics")
    with MetaStore.open(f"agent://{agent.address}", cluster=etcd_store.cluster_name, timeout=SECONDS) as reader:
        assert reader.read_consistent().find_database("metrics") is not None
        reader.create_database("through-the-agent")
    code, metrics = agent.get("/metrics")
    assert code == 200
    assert 'etcdmeta_command_seconds_count{command="create database",outcome="done"} 1.0' in metrics
    assert 'etcdmeta_state{state="live"} 1.0' in metrics
    assert "etcdmeta_live 1.0" in metrics
    assert "etcdmeta_bytes_sent_total 0.0" not in metrics
    for path, word in (("/health", "ok"), ("/ready", "ready")):
        code, body = agent.get(path)
        assert (code, json.loads(body)["status"], json.loads(body)["node"]) == (200, word, "1")
    assert agent.get("/nothing")[0] == 404

    agent.process.send_signal(signal.SIGHUP)
    agent.wait_for_log("there are no certificates to reload")

    assert agent.end() == 0
    assert "STOPPING=1" in systemd.until("STOPPING=1")
    systemd.close()
    assert is_down(etcd_store.read_consistent()) or etcd_store.wait_for(is_down)
    assert not [line for line in agent.log if "exiting now" in line["message"]]
    directory = tmp_path / "db-1"
    assert (directory / "node.json").stat().st_mode & 0o777 == 0o600
    secret = json.loads((directory / "node.json").read_text())["secret"]
    assert secret not in json.dumps(agent.log)


@pytest.mark.long
def test_a_second_process_cannot_use_the_data_directory(start: Start, etcd: tuple[str, str]) -> None:
    first = start("db-1", *etcd)
    first.wait_for_log("ready")
    second = start("db-1", *etcd)
    assert second.wait() == 4
    assert second.log[-1]["reason"] == "NODE_ALREADY_RUNNING"
    assert first.end() == 0


@pytest.mark.long
def test_without_etcd_an_agent_serves_its_cache_file(
    start: Start, config: Callable[..., AgentConfig], etcd_store: MetaStore, tmp_path: Path
) -> None:
    etcd_store.create_database("metrics")
    with Agent(config("db-1")):
        pass
    assert (tmp_path / "db-1" / "picture.cache").exists()

    agent = start("db-1", "--endpoints", "127.0.0.1:1", "--timeout", "1s")
    agent.wait_for_log("serving data from the cache file")
    code, body = agent.get("/health")
    report = json.loads(body)
    assert (code, report["state"], report["source"], report["node"]) == (200, "stale", "cache", "1")
    assert report["ageSeconds"] > 0
    with MetaStore.open(f"agent://{agent.address}", cluster=etcd_store.cluster_name, timeout=5, wait=False) as reader:
        reader._wait_usable()
        assert reader.snapshot().find_database("metrics") is not None
        assert reader.freshness().age >= report["ageSeconds"]
    agent.wait_for_log("ready")
    assert agent.get("/ready")[0] == 200
    assert agent.end(signal.SIGINT) == 0

    with Agent(config("db-1")) as again:
        assert again.node_id == 1
    assert [node.id for node in etcd_store.read_consistent().nodes()] == [1]


@pytest.mark.long
def test_an_agent_joins_with_the_address_of_another(
    start: Start,
    config: Callable[..., AgentConfig],
    etcd_store: MetaStore,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Agent(config("db-1")) as first:
        assert first.node_id == 1
        second = start("db-2", "--join", first.address)
        assert second.wait_for_log("ready")["node"] == 2
        assert second.wait_for_log("following ")["message"].startswith("following etcd at ")
        with Agent(config("db-3", join=(first.address, second.address), delegate=True)) as third:
            assert isinstance(third.store.strategy, AgentStrategy)
            third.store.create_database("metrics")
            etcd_store.wait_for(lambda snapshot: snapshot.is_live(3) and snapshot.find_database("metrics"))
        etcd_store.wait_for(lambda snapshot: snapshot.is_live(3) is False)
        assert second.end() == 0

    # The addresses of etcd are saved, so the next start works even if no agent answers.
    with Agent(config("db-2", join=("127.0.0.1:1",)), times=AgentTimes(attempt=0.5)) as again:
        assert "no agent answers" in caplog.text
        assert again.node_id == 2
        wait_until(again.fence, "the node is live")


@pytest.mark.long
def test_a_removed_node_and_a_wrong_cluster_are_refused(
    config: Callable[..., AgentConfig], etcd_store: MetaStore
) -> None:
    with Agent(config("db-1")):
        pass
    with pytest.raises(WrongCluster, match="not 'another'"):
        Agent(config("db-1", cluster="another")).start()
    etcd_store.remove_node("db-1:8088")
    with pytest.raises(NodeRemoved):
        Agent(config("db-1")).start()


def test_commits_of_a_node_are_fenced_by_its_liveness(
    config: Callable[..., AgentConfig], etcd_store: MetaStore
) -> None:
    agent = Agent(config("db-1"))
    assert agent.fence() is None
    with agent:
        row = etcd_store.wait_for(lambda snapshot: snapshot.tables.liveness.get(1))
        fence = agent.fence()
        assert fence == Fence(keys.liveness(1), row[2], "the liveness of node 1")
        assert AgentFence(etcd_store, 1, agent.address)() == fence
        assert AgentFence(etcd_store, 2, agent.address)() is None
        etcd_store.execute(CreateDatabase(name="metrics"), fence=fence)
    assert agent.fence() is None
    assert AgentFence(etcd_store, 1, agent.address)() is None
    with pytest.raises(Fenced):
        etcd_store.execute(CreateDatabase(name="late"), fence=fence)


@pytest.mark.long
def test_a_second_process_of_a_live_node_gives_up(
    config: Callable[..., AgentConfig], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    give_up_after(0.5, monkeypatch, leases=2)  # A process with the same host waits for a second lease.
    with Agent(config("db-1")) as first:
        copy_directory(tmp_path / "db-1", tmp_path / "copy")
        copied_agent = Agent(config("copy", host="db-1:8088"))
        with pytest.raises(NodeAlreadyRunning, match="is already running"):
            asyncio.run(asyncio.wait_for(copied_agent.run(), SECONDS))
        assert first.fence() is not None
        first.store.wait_for(lambda snapshot: snapshot.is_live(1))


@pytest.mark.long
def test_a_copied_data_directory_does_not_move_a_live_node(
    config: Callable[..., AgentConfig], etcd_store: MetaStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy serves its cached data meanwhile, but is not ready."""
    with Agent(config("db-1")) as first:
        first.store.create_database("metrics")
    with Agent(config("db-1")) as first:
        copy_directory(tmp_path / "db-1", tmp_path / "copy")
        etcd_store.wait_for(lambda snapshot: snapshot.is_live(1))
        generation = etcd_store.read_consistent().generation
        give_up_after(DEFAULT_TIMES.attempt, monkeypatch)  # by then, other agents with a cache file are ready
        ready: list[bool] = []
        copied_agent = Agent(config("copy", host="db-77:8088"))
        with pytest.raises(NodeAlreadyRunning, match="at db-1:8088; this process is at db-77:8088"):
            asyncio.run(asyncio.wait_for(copied_agent.run(on_ready=lambda: ready.append(True)), SECONDS))
        assert not ready
        assert etcd_store.read_consistent().generation == generation, "the copy has written nothing"
        assert first.store.read_consistent().node(1).host == "db-1:8088"


@pytest.mark.long
def test_a_node_changes_its_host_after_the_lease_of_a_crashed_process(
    start: Start,
    etcd: tuple[str, str],
    config: Callable[..., AgentConfig],
    etcd_store: MetaStore,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(membership, "LEASE_EXPIRY_GRACE_SECONDS", SECONDS)  # a busy etcd ends leases late
    crashed = start("db-1", *etcd, "--ttl", "1s")
    crashed.wait_for_log("node 1 is live")
    etcd_store.wait_for(lambda snapshot: snapshot.is_live(1))
    crashed.process.kill()
    crashed.process.wait(SECONDS)
    with Agent(config("db-1", host="db-2:8088")) as moved:
        assert moved.node_id == 1
        etcd_store.read_consistent()
        node = etcd_store.wait_for(lambda snapshot: snapshot.is_live(1) and snapshot.node(1))
        assert node.host == "db-2:8088"
