"""Agents on an etcd that is full and requires a password. Their user is not root."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.member import EtcdctlFailed
from etcdmeta.testing.plugin import ClusterFactory
from tests.agent.http_client import ask
from tests.sizes import soak
from tests.store.worlds import TIMEOUT, wait_until

PASSWORD = "correct-horse"
CAUSE, WAY_OUT = "database space exceeded", "`etcdctl alarm disarm`"


@pytest.fixture
def etcd(etcd_cluster_factory: ClusterFactory) -> Cluster:
    etcd = etcd_cluster_factory(1, quota_bytes=1_000_000, extra_args=["--bcrypt-cost=4"])
    etcd.etcdctl("role", "add", "writer")
    etcd.etcdctl("role", "grant-permission", "writer", "--prefix=true", "readwrite", "/etcdmeta/")
    etcd.etcdctl("user", "add", "ann", "--interactive=false", stdin=f"{PASSWORD}\n")
    etcd.etcdctl("user", "grant-role", "ann", "writer")
    etcd.enable_auth(PASSWORD)
    return etcd


def fill(etcd: Cluster) -> None:
    """A single value above the quota raises the alarm, and takes no space."""
    with pytest.raises(EtcdctlFailed, match=CAUSE):
        etcd.etcdctl("put", "large", stdin="x" * 1_100_000)
    wait_until(lambda: "NOSPACE" in etcd.etcdctl("alarm", "list"), "etcd has raised its alarm")


def readiness(agent: Agent) -> dict[str, Any]:
    return json.loads(ask(agent.metrics_port, "GET /ready").text) if agent.metrics_port else {}


def names_cause_and_way_out(text: str | None) -> bool:
    return text is not None and CAUSE in text and WAY_OUT in text


@pytest.mark.long
@pytest.mark.parametrize("delegate", [soak(False), True])
def test_agents_name_the_cause_and_recover_by_themselves(
    etcd: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture, delegate: bool
) -> None:
    direct = {"endpoints": etcd.endpoints, "user": "ann", "password": PASSWORD}

    def create(name: str, source: dict[str, Any]) -> Agent:
        addresses = {"host": f"{name}:8088", "listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0"}
        config = AgentConfig(data_dir=tmp_path / name, timeout=TIMEOUT, **addresses, **source)
        return Agent(config, times=AgentTimes(longest_retry_pause=0.5))

    def start_in_background(agent: Agent) -> Agent:
        starting = threading.Thread(target=agent.start)
        starting.start()
        stack.callback(agent.stop)
        stack.callback(starting.join)
        return agent

    def wait_for_report(agent: Agent, is_expected: Callable[[dict[str, Any]], bool]) -> None:
        wait_until(lambda: is_expected(readiness(agent)), f"/ready of {agent.config.host} is as expected")

    with ExitStack() as stack:
        first = stack.enter_context(create("first", direct))
        through_first = {"join": (first.address,), "delegate": True, "token_file": tmp_path / "first" / "token"}
        source = through_first if delegate else direct
        running = stack.enter_context(create("running", source))
        wait_for_report(running, lambda report: report["live"])
        with create("restarted", source):
            pass

        fill(etcd)
        running.report_storage_problem("full")  # it must write its record again
        restarted = start_in_background(create("restarted", source))
        new = start_in_background(create("new", source))
        for agent in (running, restarted, new):
            wait_for_report(agent, lambda report: names_cause_and_way_out(report.get("livenessProblem")))
        assert not readiness(restarted)["live"]
        for start in ("node 2: cannot renew its lease or update its record", "node 3: cannot get a lease"):
            wait_until(
                lambda start=start: any(line.startswith(start) and WAY_OUT in line for line in caplog.messages), start
            )

        etcd.etcdctl("alarm", "disarm")
        for agent in (running, restarted, new):
            wait_for_report(agent, lambda report: report["live"] and report["livenessProblem"] is None)
