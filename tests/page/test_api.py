"""The JSON and the events behind the status page."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.agent import Agent
from etcdmeta.page import documents, server
from etcdmeta.store import MetaStore
from tests.agent import certs
from tests.cli.conftest import validate
from tests.docs.pages import ROOT
from tests.page.viewers import SECONDS, next_event, request, run
from tests.report.reported_sizes import report_sizes
from tests.store.worlds import wait_until

Serve = Callable[..., Agent]
DOCUMENTED = re.findall(
    r"^\| `(/api/\S+)` \| (?:`(.*)`)?", (ROOT / "etcdmeta/docs/monitoring.md").read_text(), re.MULTILINE
)
"""Each path, and the command that prints the same items, if there is one."""


def status(agent: Agent, path: str, method: str = "GET", **headers: str) -> int:
    with request(agent, path, method, **headers) as response:
        return response.status


def test_documents_have_the_items_of_the_command_line(
    serve: Serve, etcd_store: MetaStore, nodes: dict[int, Agent]
) -> None:
    def without_durations(items: Any) -> str:
        return re.sub(r"for \d+ s", "", json.dumps(items, indent=1))

    agent, spare = serve(), etcd_store.add_node("db-5:8088")
    run(agent, "etcdmeta plan rebalance")
    etcd_store.begin_copy(1, etcd_store.snapshot().shard(1).owners[0].node_id, spare.id)
    report_sizes(etcd_store, 1, dict.fromkeys(range(1, 13), 1000))
    for node in nodes.values():  # their reports would change the items
        node.stop(SECONDS)
    agent.store.wait_for(lambda snapshot: not any(map(snapshot.is_live, nodes)))
    assert len(DOCUMENTED) == 12
    for path, command in DOCUMENTED:
        with request(agent, path) as response:
            document = json.load(response)
        validate(document)
        assert bool(document["items"]) == (path != "/api/v1/disks"), path
        if command:
            flags = f"--endpoints {agent.client_endpoints} --cluster {agent.config.cluster}"
            printed = json.loads(run(agent, f"{command} -o json {flags}"))
            assert without_durations(document["items"]) == without_durations(printed["items"])


def test_refusals_and_headers(serve: Serve) -> None:
    agent = serve()
    assert status(agent, "/api/v1/shards/99") == 404
    assert status(agent, "/api/v1/shards/x") == 400
    assert status(agent, "/page/server.py") == 404
    assert status(agent, "/api/v1/summary", "POST") == 405
    assert status(agent, "/api/v1/summary", Origin="http://other.example") == 403
    with request(agent, "/") as response:
        policy = response.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy


def test_a_browser_gets_each_refusal_as_a_page(serve: Serve, tmp_path: Path) -> None:
    def open_in_browser(path: str, expected: int, **headers: str) -> str:
        with request(agent, path, Accept="text/html,*/*", **headers) as response:
            assert "error" in json.load(response), "a program still gets JSON"
        with request(agent, path, Accept="text/html,application/xhtml+xml,*/*;q=0.8", **headers) as response:
            assert (response.status, response.headers.get_content_type()) == (expected, "text/html")
            assert ("WWW-Authenticate" in response.headers) == (expected == 401)
            return response.read().decode()

    agent = serve(tls=certs.write(tmp_path, certs.Authority().server(), None))  # so it is closed without an admin
    assert f"--cluster {agent.config.cluster} user create admin --admin</code>" in open_in_browser("/", 403)
    agent.store.create_user("root", "secret", admin=True)
    agent.store.create_user("bob", "secret")
    assert "sign in as an admin" in open_in_browser("/", 401)
    assert "bob is not authorized" in open_in_browser("/", 403, Authorization="Token bob:secret")
    assert "/&lt;i&gt;" in open_in_browser("/%3Ci%3E", 404)


@pytest.mark.long
def test_an_agent_without_etcd_suggests_its_own_address(serve: Serve) -> None:
    agent = serve(endpoints=(), join=(serve().address,), delegate=True)
    agent.store.add_node("db-1:8088")
    agent.store.create_database("metrics")
    with request(agent, "/api/v1/summary") as response:
        assert f"--endpoints agent://{agent.address} " in json.load(response)["summary"]["advice"][0]["command"]
    assert status(agent, "/api/v1/history") == 200
    with request(agent, "/api/v1/members") as response:
        assert json.load(response)["summary"].items() >= {("areAgents", True), ("answering", 1)}


@pytest.mark.long
def test_only_admins_see_anything_and_only_while_they_are_admins(serve: Serve, etcd_store: MetaStore) -> None:
    for name, admin in (("root", True), ("ana", True), ("bob", False)):
        etcd_store.create_user(name, "secret", admin=admin)
    agent = serve()
    for path in ("/", "/api/v1/events", *dict(DOCUMENTED)):
        assert (status(agent, path), status(agent, path, Authorization="Token bob:secret")) == (401, 403), path
    with request(agent, "/api/v1/events", Authorization="Token ana:secret") as stream:
        assert next_event(stream, "summary")["summary"]["verdict"] == "ok"
        etcd_store.drop_user("ana")
        assert next_event(stream, "end") == {"error": "authorization failed"}
        assert not stream.read().strip()


@pytest.mark.long
def test_viewers_share_one_evaluation_that_does_not_block_the_agent(
    serve: Serve, etcd_store: MetaStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    readings, may_finish = [], threading.Event()

    def read_slowly(*arguments: Any) -> Any:
        readings.append(arguments)
        assert may_finish.wait(SECONDS)
        return documents.read_state(*arguments)

    monkeypatch.setattr(server, "read_state", read_slowly)
    monkeypatch.setattr(server, "MAX_STREAMS", 5)
    agent = serve()
    with ExitStack() as stack:
        streams = [stack.enter_context(request(agent, "/api/v1/events")) for _ in range(5)]
        assert status(agent, "/api/v1/events") == 429
        assert status(agent, "/health") == 200
        assert all(next_event(stream, "history")["items"] for stream in streams)
        wait_until(lambda: readings, "the evaluation has begun")
        assert len(readings) == 1
        may_finish.set()
        assert not any(next_event(stream, "nodes")["items"] for stream in streams)
        etcd_store.add_node("db-1:8088")
        assert all(next_event(stream, "nodes")["items"] for stream in streams)


@pytest.mark.long
def test_the_summary_does_not_wait_for_the_planning_of_a_rebalance(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_planning, may_end = threading.Event(), threading.Event()

    def plan(*_: Any) -> list[Any]:
        is_planning.set()
        may_end.wait(SECONDS)
        return []

    monkeypatch.setattr(documents, "advise_on_watermarks", plan)
    agent = serve()
    agent.store.add_node("db-1:8088")
    assert (status(agent, "/api/v1/summary"), is_planning.is_set()) == (200, False)
    with request(agent, "/api/v1/events") as stream:
        assert is_planning.wait(SECONDS)
        assert next_event(stream, "summary")["summary"]["verdict"] == "ok"
        may_end.set()
        assert next_event(stream, "disks")["summary"] == {"advice": []}
