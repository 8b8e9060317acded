"""An agent that has lost etcd lists its last metadata only for a client that asks for that."""

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.page import page_routes
from tests.agent.http_client import ask
from tests.store.worlds import wait_until

LISTS = [("GET /query", {"q": "SHOW DATABASES"}), ("GET /api/v1/databases", {})]


@pytest.mark.long
def test_lists_need_etcd_or_consistent_false(etcd_cluster_factory):
    etcd = etcd_cluster_factory(1)
    config = AgentConfig(
        endpoints=tuple(etcd.endpoints), listen="127.0.0.1:0", metrics_listen="127.0.0.1:0", services=("none",)
    )
    with Agent(config, routes=page_routes) as agent:
        agent.store.add_node("db-1:8088", timeout=60)
        agent.store.create_database("metrics", timeout=60)
        etcd.kill(0)
        wait_until(lambda: agent.store.freshness().state != "live", "the agent has noticed")
        refused = [ask(agent.metrics_port, path, **form) for path, form in LISTS]
        assert [(answer.status, "consistent=false" in answer.text) for answer in refused] == [(503, True)] * 2
        for path, form in LISTS:
            old = ask(agent.metrics_port, path, **form, consistent="false")
            assert (old.status, '"metrics"' in old.text) == (200, True)
        assert '"stale"' in ask(agent.metrics_port, q="SHOW DIAGNOSTICS").text
        assert ask(agent.metrics_port, "GET /api/v1/summary").status == 200
