"""Screens and watches say once that they are cut off from etcd, and watches say when they are back."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from io import StringIO

import pytest

from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.store import MetaStore, SystemClock
from etcdmeta.testing import LocalCluster, LocalStrategy, local_store
from etcdmeta.testing.plugin import ClusterFactory
from etcdmeta.testing.stores import serve_agent
from tests.cli.conftest import Cli, Terminal, idle_steps
from tests.sizes import soak
from tests.store.worlds import wait_until

CAUSE = "has no connection to etcd"
CUT_OFF = "warning: cut off from etcd"
BACK = "the data is current again"
SCREENS = ["shard status", "shard explain 1", "node list", "node show 1"]


@dataclass
class CuttableAgent:
    """A cluster with one shard, and an agent whose link to etcd can be cut."""

    store: MetaStore
    link: LocalStrategy
    env: dict[str, str]

    def cut_off(self) -> None:
        self.link.disconnect()
        wait_until(lambda: self.store.freshness().state != "live", "the agent has noticed")


def wait_for_answer(store: MetaStore, _timeout: float) -> None:
    """Wait until the agent has said whether it follows etcd. A command would wait 2 s for a better agent."""

    def has_answered() -> bool:
        fresh = store.freshness()
        return fresh.cluster_id is not None and (fresh.state == "live" or CAUSE in str(fresh.problem))

    wait_until(has_answered, "the agent has answered")


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[CuttableAgent]:
    monkeypatch.setattr("etcdmeta.cli.runtime.known_agents.wait_for_agent_data", wait_for_answer)
    monkeypatch.setattr("etcdmeta.cli.runtime.source_warning._GRACE_SECONDS", 0.0)
    monkeypatch.setattr("etcdmeta.cli.runtime.session._REFRESH_SECONDS", 0.05)
    monkeypatch.setattr("etcdmeta.store.reading._REFRESH_SECONDS", 0.05)
    link = LocalStrategy(LocalCluster())
    with local_store(link, cluster="prod") as store, serve_agent(store) as agent:
        store.add_node("db-1:8088")
        store.create_database("metrics", replicas=1)
        store.create_shard_group("metrics", "autogen", at=SystemClock().now())
        env = {"ETCDMETA_ENDPOINTS": f"agent://{agent.address}", "ETCDMETA_CLUSTER": "prod"}
        yield CuttableAgent(store, link, env | {"ETCDMETA_TIMEOUT": "30m", "PAGER": ""})


@dataclass
class Running:
    """A command in another thread. ``end`` lets its time run out, and returns its exit code."""

    out: StringIO
    err: StringIO
    end: Callable[[], int]

    def wait_for(self, text: str, *, since: int = 0) -> None:
        wait_until(lambda: text in self.out.getvalue()[since:], f"{text!r} is on stdout")

    def wait_for_note(self, text: str, *, times: int = 1) -> None:
        wait_until(lambda: self.err.getvalue().count(text) == times, f"{text!r} is on stderr")


@contextmanager
def running(line: str, env: dict[str, str], stream: type[StringIO] = StringIO) -> Iterator[Running]:
    out, err = stream(), stream()
    session = CliSession(env, StringIO(), out, err)

    def end() -> int:
        session._started_at -= 3600
        return code.result(60)

    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(run, session, line.split())
        try:
            yield Running(out, err, end)
        finally:
            end()


def words(text: str) -> str:
    return " ".join(text.split())


@pytest.mark.parametrize("screen", [SCREENS[0], *map(soak, SCREENS[1:])])
def test_a_screen_says_it_once(cli: Cli, site: CuttableAgent, screen: str) -> None:
    site.cut_off()
    shown = cli(*screen.split(), env=site.env, terminal=True)
    before_history = words(shown.out).partition("The history is incomplete")[0]  # which has a reason of its own
    assert (before_history.count(CAUSE), shown.out.count("etcdmeta health")) == (1, 1)
    assert CAUSE in words("\n".join(shown.lines[:3]))
    assert "warning" not in shown.err

    assert cli(*screen.split(), env=site.env).messages.count(CAUSE) == 1, "a pipe keeps the warning"
    quiet = cli(*screen.split(), "-q", env=site.env, terminal=True)
    assert words(quiet.out + quiet.err).count("the data shown is") == 1
    as_json = cli(*screen.split(), "-o", "json", env=site.env, terminal=True)
    assert as_json.messages.count(CAUSE) == sum("the data shown is" in text for text in as_json.json["warnings"]) == 1


def test_an_error_does_not_hide_the_warning(cli: Cli, site: CuttableAgent) -> None:
    site.cut_off()
    result = cli("node", "show", "2", env=site.env, terminal=True)
    assert (result.code, result.messages.count(CAUSE)) == (12, 1)


def test_old_nodes_are_not_ok(cli: Cli, site: CuttableAgent) -> None:
    site.cut_off()
    assert cli("node", "list", "--exit-code", env=site.env).code == 12


@pytest.mark.long
@pytest.mark.parametrize("stream", [StringIO, Terminal], ids=["pipe", "terminal"])
@pytest.mark.parametrize("command", ["shard status --watch", "node list --watch --exit-code"])
def test_a_watched_screen_follows_the_outage(site: CuttableAgent, command: str, stream: type[StringIO]) -> None:
    with running(command, site.env, stream) as watch:
        watch.wait_for("n1")
        site.cut_off()
        watch.wait_for("etcdmeta health")
        site.link.reconnect()
        separator = "\x1b[?2026h" if stream is Terminal else "\n\nOK" if "shard" in command else "\n\nNODE"

        def last_screen() -> str:
            return watch.out.getvalue().rpartition(separator)[2]

        wait_until(lambda: "etcdmeta health" not in last_screen(), "the screen is current again")
        assert watch.end() == 0
    assert stream is StringIO or "warning" not in watch.err.getvalue(), "it would garble the screen"


def test_watched_nodes_as_json(site: CuttableAgent) -> None:
    with running("node list --watch --exit-code -o jsonl", site.env) as watch:
        watch.wait_for('"current": true')
        site.cut_off()
        watch.wait_for('"current": false')
        watch.wait_for_note(CUT_OFF)
        assert watch.end() == 12
    last = json.loads(watch.out.getvalue().splitlines()[-1])
    assert (last["action"], last["current"], last["node"]["lag"]) == ("changed", False, None)


def test_a_wait_says_that_it_is_cut_off(site: CuttableAgent) -> None:
    site.store.fail_owner(1, 1, "lost", force=True)
    with running("shard wait 1 -v", site.env) as wait:
        wait.wait_for_note(", revision ")
        site.cut_off()
        wait.wait_for_note(CUT_OFF)
        assert wait.end() == 124


def test_watch_reports_each_outage_and_fails_if_it_ends_in_one(site: CuttableAgent) -> None:
    with running("watch", site.env) as watch:
        watch.wait_for_note("watching cluster")
        site.cut_off()
        watch.wait_for_note(CUT_OFF)
        site.link.reconnect()
        watch.wait_for_note(BACK)
        site.cut_off()
        watch.wait_for_note(CUT_OFF, times=2)
        assert watch.end() == 5
    assert f"changes after generation {site.store.latest().generation} may be missing" in watch.err.getvalue()


@pytest.mark.long
def test_watch_notices_at_its_end_that_etcd_is_frozen(
    cli: Cli, etcd_cluster_factory: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("etcdmeta.cli.commands.watch.CONNECT_SECONDS", 0.3)
    etcd = etcd_cluster_factory(1)

    def freeze_and_end(session: CliSession) -> None:
        etcd.freeze(0)
        session._started_at -= 3600

    with idle_steps(freeze_and_end):
        result = cli("watch", "--endpoints", etcd.endpoints[0], "--timeout", "30m")
    etcd.thaw(0)
    assert (result.code, "may be missing" in result.messages) == (5, True)


# --- An agent that has lost etcd

OLD_DATA_EXIT_CODES = {
    **dict.fromkeys(["db list", "db show metrics", "rp list metrics", "group list metrics", "group show 1"], 12),
    **dict.fromkeys(["cq list", "sub list", "record list", "user list", "plan list", "cluster info"], 12),
    **dict.fromkeys(["shard show 1", "shard map", "cluster id", "cluster files", "agent status", *SCREENS], 12),
    "query 'SHOW DATABASES'": 12,
    "node list --watch --timeout 1s": 12,
    "db show new": 12,  # It may exist by now.
    # These would have taken the old data for an answer.
    **dict.fromkeys(["shard wait 1", "db drop metrics --dry-run", "plan rebalance --apply", "cluster revision"], 5),
    **dict.fromkeys(["history", "export -", "backup -", "query 'DROP DATABASE metrics' --dry-run"], 5),
}


@pytest.mark.long
@pytest.mark.parametrize(("command", "code"), OLD_DATA_EXIT_CODES.items())
def test_no_command_succeeds_on_old_data(cli: Cli, site: CuttableAgent, command: str, code: int) -> None:
    site.cut_off()
    result = cli("--timeout", "30m" if code == 12 else "1s", *shlex.split(command), env=site.env)
    assert result.code == code, result.err
    assert ("the data shown is" in result.messages) if code == 12 else (result.out == "")


@pytest.mark.long
def test_a_list_notices_an_outage_before_its_agent_does(
    cli: Cli, etcd_cluster_factory: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = etcd_cluster_factory(1)
    with MetaStore.open(etcd.endpoints, timeout=60) as store, serve_agent(store) as agent:
        store.add_node("db-1:8088")
        store.create_database("metrics", replicas=1)
        line = "db", "list", "-o", "json", "--endpoints", f"agent://{agent.address}", "--timeout", "30m"
        assert cli(*line).code == 0
        monkeypatch.setattr("etcdmeta.cli.runtime.session.CONNECT_SECONDS", 0.3)
        etcd.freeze(0)
        try:
            result = cli(*line)
        finally:
            etcd.thaw(0)
    assert (result.code, [item["name"] for item in result.items]) == (12, ["metrics"])
    assert "the data shown is" in result.json["warnings"][0]


def test_a_watched_screen_that_begins_in_an_outage_can_end_well(site: CuttableAgent) -> None:
    site.cut_off()
    with running("node list --watch -o jsonl", site.env) as watch:
        watch.wait_for('"current": false')
        site.link.reconnect()
        watch.wait_for_note(BACK)
        assert watch.end() == 0
