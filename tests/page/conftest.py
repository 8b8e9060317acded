"""Fixtures: agents that serve the page, clusters to look at, and a browser."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from selenium import webdriver

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import DEFAULT_TIMES, AgentTimes
from etcdmeta.embedded import Cluster
from etcdmeta.page import page_routes
from etcdmeta.store import MetaStore
from tests.page.viewers import SECONDS, Page, create_groups


@pytest.fixture
def serve(
    etcd_cluster: Cluster, etcd_store: MetaStore, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Agent]]:
    """Starts agents for the cluster of ``etcd_store``. The options are those of `AgentConfig`."""
    with ExitStack() as stack:

        def start(times: AgentTimes = DEFAULT_TIMES, **options: Any) -> Agent:
            options = {"endpoints": tuple(etcd_cluster.endpoints), "metrics_listen": "127.0.0.1:0", **options}
            options.setdefault("services", ("none",))  # The tests count the shards, and read the history.
            config = AgentConfig(cluster=etcd_store.cluster_name, listen="127.0.0.1:0", timeout=SECONDS, **options)
            return stack.enter_context(Agent(config, routes=page_routes, times=times))

        yield start


@pytest.fixture
def nodes(
    serve: Callable[..., Agent], etcd_store: MetaStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> dict[int, Agent]:
    """The agents of four nodes in two zones, by id. They own twelve shards."""
    monkeypatch.setattr("etcdmeta.model.health.JOINING_TIMEOUT", 0)  # so that a new node can be down
    agents = {
        n: serve(data_dir=tmp_path / f"db-{n}", host=f"db-{n}:8088", labels={"zone": zone}, ttl=SECONDS)
        for n, zone in enumerate("abab", 1)
    }
    etcd_store.wait_for(lambda snapshot: all(map(snapshot.is_live, agents)), SECONDS)
    create_groups(etcd_store, "metrics", 6)
    return agents


@pytest.fixture
def page(chromium: webdriver.Chrome) -> Iterator[Page]:
    """The test fails if a script fails, or violates the Content-Security-Policy."""
    yield Page(chromium)
    chromium.get("about:blank")
    assert [entry for entry in chromium.get_log("browser") if entry["source"] != "network"] == []
