"""Clusters with real agents in this process, and an operator's terminal: on an open etcd, or on a secured one."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.tls import ServerTls
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.copies.copying import Copying, CopyJob, ShardTransfer
from etcdmeta.embedded import Binaries, Cluster
from etcdmeta.model import health
from etcdmeta.page import page_routes
from etcdmeta.store import SystemClock
from etcdmeta.testing.plugin import ClusterFactory
from tests.alerts import promtool
from tests.cli.conftest import Cli, CliResult
from tests.docs.test_pages import find_table, page
from tests.reference import guide
from tests.sizes import soak
from tests.store.worlds import wait_until

TIMEOUT = 60.0
_MANUAL = page("troubleshooting").read_text()
ALERT_CELLS = {trouble: alert for trouble, alert, _ in find_table(_MANUAL, "# When something is wrong")}
"""For each trouble, the text of the manual that names its alerts."""
JOB = "etcdmeta-prod"
LABELS = {"job": JOB, "instance": "db-1.db.example:9188"}
TROUBLED_MINUTES = 65
"""Longer than any alert waits."""
BRIEFLY_TROUBLED_MINUTES = 10
"""After this time, each alert of a trouble fires or is pending."""


CAUSES = {
    "A node is down": "node down: n",
    "A database is down, and its agent runs": "database down: n1",
    "A node has missed writes": "1 shard catching up",
    "A node's disk is missing": "disk missing: n2",
    "A node's storage hangs": "storage hangs: n2",
    "A node's disk is above the high watermark": "high watermark: n1",
    "A node runs, but is `unreachable`": "unreachable: n2",
    "A node's disk refuses writes": "disk unwritable: n2",
    "A node's disk is full": "disk full: n2",
    "Clients' writes or reads keep failing": "writes keep failing on n1",
    "A shard can be read but not written": "1 shard can be read but not written",
    "A copy is damaged": "1 shard with a damaged copy",
    "The last serving copy is damaged": "1 shard unavailable",
    "A node is gone for good": "node down: n",
    "A node was rebuilt with an empty disk, and its agent is refused": "node down: n",
    "A copy makes no progress": "1 shard with a copy that makes no progress",
    "Too few nodes for the replication factor": "more replicas than there are nodes",
    "etcd has no majority": "etcd has no majority",
    "etcd is full": "etcd is full",
    "An owner has failed, or a shard has too few owners": "1 shard with a failed copy",
    "The last complete copy is gone": "1 shard unavailable",
    "All owners of a shard have failed": "1 shard unavailable",
    "A shard has lost its last owner": "1 shard unavailable",
    "Two drains overlap, and no node is free": "plan 1 is blocked",
    "A plan waits, because no node can copy": "1 shard with a copy that makes no progress",
}
"""How `health`, `check` and the headline of the status page name each trouble."""


class Quotes(NamedTuple):
    """The words that each screen must print in a trouble."""

    shard_status: list[str]
    health: list[str]
    shard_explain: list[str]
    node_show: list[str]


QUOTES = {
    "A node is down": Quotes(
        shard_status=["down since", "start its agent there", "brings back"],
        health=["down:", "start its agent there"],
        shard_explain=["node down", "start its agent there"],
        node_show=["down since", "start its agent there"],
    ),
    "A database is down, and its agent runs": Quotes(
        shard_status=["database down", "start the database there"],
        health=["database down:", "Its agent runs"],
        shard_explain=["database down"],
        node_show=["down (database)"],
    ),
    "A node has missed writes": Quotes(
        shard_status=["is catching up", "no operator is needed"],
        health=["DEGRADED", "1 shard catching up"],
        shard_explain=["no operator is needed"],
        node_show=["catching-up"],
    ),
    "A node's disk is missing": Quotes(
        shard_status=["disk missing:", "Mount its disk again"],
        health=["DEGRADED", "disk missing:", "Only if the disk is lost for good"],
        shard_explain=["its storage does not work"],
        node_show=["live (disk missing)"],
    ),
    "A node's storage hangs": Quotes(
        shard_status=["storage hangs:", "Check its disk"],
        health=["DEGRADED", "storage hangs:", "only if its storage stays like this"],
        shard_explain=["its storage does not work"],
        node_show=["live (storage hangs)"],
    ),
    "A node's disk is above the high watermark": Quotes(
        shard_status=["DEGRADED", "disk above the high watermark:", "how to relieve the disk"],
        health=["DEGRADED", "disk above the high watermark:", "plan rebalance", "only this frees the space"],
        shard_explain=["nothing to do"],
        node_show=["above the high watermark", "plan rebalance"],
    ),
    "A node runs, but is `unreachable`": Quotes(
        shard_status=["n2: unreachable", "Check its firewall"],
        health=["DEGRADED", "unreachable: n2", "n1, n3 cannot reach it"],
        shard_explain=["other nodes cannot reach", "only if n2 stays unreachable"],
        node_show=["live (unreachable)", "connection refused"],
    ),
    "A node's disk refuses writes": Quotes(
        shard_status=["disk unwritable:", "run fsck"],
        health=["DEGRADED", "disk unwritable:", "only if its storage stays like this"],
        shard_explain=["its disk refuses writes"],
        node_show=["live (disk unwritable)"],
    ),
    "A node's disk is full": Quotes(
        shard_status=["disk full:", "Free space there"],
        health=["DEGRADED", "disk full:", "only this frees the space"],
        shard_explain=["its disk is full"],
        node_show=["live (disk full)"],
    ),
    "Clients' writes or reads keep failing": Quotes(
        shard_status=["UNAVAILABLE", "n1 cannot reach n2 at db-2:8088", "either end may be at fault"],
        health=["UNAVAILABLE", "n1 cannot reach n2 at db-2:8088", "either end may be at fault"],
        shard_explain=["n1 cannot reach n2", "writes keep failing on n1", "restart its node with a --host"],
        node_show=["n1 cannot reach n2", "restart its node with a --host"],
    ),
    "A shard can be read but not written": Quotes(
        shard_status=["UNAVAILABLE", "can be read but not written", "start its agent there"],
        health=["UNAVAILABLE", "start its agent there"],
        shard_explain=["a write needs 2 serving owners", "start its agent there"],
        node_show=["start its agent there"],
    ),
    "A copy is damaged": Quotes(
        shard_status=["damaged", "heals by itself"],
        health=["DEGRADED", "with a damaged copy"],
        shard_explain=["is damaged", "heals by itself"],
        node_show=["damaged"],
    ),
    "The last serving copy is damaged": Quotes(
        shard_status=["unavailable", "damaged"],
        health=["1 shard unavailable"],
        shard_explain=["refuses the reads that touch the damage"],
        node_show=["damaged"],
    ),
    "A node is gone for good": Quotes(
        shard_status=["is gone for good"],
        health=["is gone for good"],
        shard_explain=["is gone for good"],
        node_show=["only if it is gone for good"],
    ),
    "A node was rebuilt with an empty disk, and its agent is refused": Quotes(
        shard_status=["if it was rebuilt"],
        health=["if it was rebuilt"],
        shard_explain=["if it was rebuilt"],
        node_show=["rebuilt with an empty disk"],
    ),
    "A copy makes no progress": Quotes(
        shard_status=["wrong:", "copy makes no progress"],
        health=["DEGRADED", "makes no progress"],
        shard_explain=["no progress for"],
        node_show=["copying"],
    ),
    "Too few nodes for the replication factor": Quotes(
        shard_status=["add a node or lower --replicas"],
        health=["DEGRADED", "more replicas than there are nodes"],
        shard_explain=["add a node or lower --replicas"],
        node_show=["live"],
    ),
    "etcd has no majority": Quotes(
        shard_status=["UNAVAILABLE", "etcd has no majority", "showing what the agents know", "not current"],
        health=["UNAVAILABLE", "Start etcd at"],
        shard_explain=["showing what the agents know"],
        node_show=["showing what the agents know"],
    ),
    "etcd is full": Quotes(
        shard_status=["UNAVAILABLE", "etcd is full"],
        health=["UNAVAILABLE", "etcd is full", "etcdctl alarm disarm"],
        shard_explain=[],
        node_show=[],
    ),
    "An owner has failed, or a shard has too few owners": Quotes(
        shard_status=["failed"],
        health=["DEGRADED", "with a failed copy"],
        shard_explain=["failed"],
        node_show=["failed"],
    ),
    "The last complete copy is gone": Quotes(
        shard_status=["unavailable"],
        health=["1 shard unavailable"],
        shard_explain=["best copy left"],
        node_show=["the only copy", "may have a part"],
    ),
    "All owners of a shard have failed": Quotes(
        shard_status=["unavailable", "failed"],
        health=["1 shard unavailable"],
        shard_explain=["No owner has a complete copy"],
        node_show=["failed"],
    ),
    "A shard has lost its last owner": Quotes(
        shard_status=["no owners"],
        health=["1 shard unavailable"],
        shard_explain=["Former owners may still have files"],
        node_show=[],
    ),
    "Two drains overlap, and no node is free": Quotes(
        shard_status=["it cannot continue"],
        health=["DEGRADED", "is blocked"],
        shard_explain=["takes no shards"],
        node_show=["moves all shards off this node"],
    ),
    "A plan waits, because no node can copy": Quotes(
        shard_status=["it cannot continue"],
        health=["DEGRADED", "makes no progress"],
        shard_explain=["Start the agent"],
        node_show=["not reported"],
    ),
}


class Transfer(ShardTransfer):
    """Copies at once. An attempt in ``hanging``, as (shard, attempt), never ends."""

    def __init__(self) -> None:
        self.hanging: set[tuple[int, int]] = set()

    async def copy(self, job: CopyJob) -> None:
        if (job.shard.id, job.shard.last_attempt) in self.hanging:
            await asyncio.Event().wait()

    async def drop(self, shard_id: int) -> None:
        return

    async def shards(self) -> Collection[int]:
        return ()


class OperatedSite:
    """Machines ``db-N`` with real agents, and the operator's terminal."""

    def __init__(self, cli: Cli, etcd: Cluster, folder: Path, settings: dict[str, str]) -> None:
        """``settings``: those of the operator, such as the cluster's name."""
        self.store = MetaStore.open(etcd.endpoints, timeout=TIMEOUT, **settings)
        self.variables = {f"ETCDMETA_{name.upper()}": value for name, value in settings.items()}
        self.variables |= {"ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints), "ETCDMETA_TIMEOUT": "60s"}
        self.agent_options = {"endpoints": etcd.endpoints, "listen": "127.0.0.1:0", "timeout": TIMEOUT, **settings}
        self.transfer = Transfer()
        self.etcd = etcd
        self.folder = folder
        self._cli = cli
        self._machines: dict[int, ExitStack] = {}
        self.agents: dict[int, Agent] = {}
        self.screens: dict[str, CliResult] = {}
        """Those of the last `check_row`, by command."""

    def create(self, *, nodes: int, replicas: int = 2, services: tuple[str, ...] = ()) -> list[int]:
        """Start machines, and create a database with one shard group. Returns the nodes that own shard 1."""
        for number in range(1, nodes + 1):
            self.start(number, services)
        self.store.create_database("metrics", replicas=replicas)
        group = self.store.create_shard_group("metrics", "autogen", at=SystemClock().now())
        return [owner.node_id for owner in group.shards[0].owners]

    def start(self, number: int, services: tuple[str, ...] = (), kind=Agent, **options) -> None:
        config = AgentConfig(
            data_dir=self.folder / f"db-{number}",
            host=f"db-{number}:8088",
            ttl=TIMEOUT,
            services=services,
            **self.agent_options,
            **options,
        )
        machine = self._machines[number] = ExitStack()
        agent = self.agents[number] = machine.enter_context(kind(config))
        copying = Copying(agent.store, agent.node_id, self.transfer, fence=agent.fence)
        copying.start()
        machine.callback(copying.stop)
        self.store.wait_for(lambda snapshot: snapshot.is_live(agent.node_id), TIMEOUT)

    def stop(self, number: int) -> None:
        self._machines.pop(number).close()
        self.store.wait_for(lambda snapshot: not snapshot.is_live(snapshot.node(f"db-{number}:8088").id), TIMEOUT)

    def close(self) -> None:
        for machine in self._machines.values():
            machine.close()
        self.store.close()

    def run(self, line: str, *, timeout: str = "60s") -> CliResult:
        """Run a line on a terminal, as a shell would, and answer its question with yes."""
        program, *arguments = shlex.split(line, comments=True)
        assert program == "etcdmeta"
        env = self.variables | {"ETCDMETA_TIMEOUT": timeout, "PAGER": "", "NO_COLOR": "1"}
        return self._cli(*arguments, env=env, stdin="y\n", terminal=True)

    def run_in_script(self, *arguments: str) -> CliResult:
        """Run a command without a terminal."""
        return self._cli(*arguments, env=self.variables)

    def follow(self, screen: CliResult | str, words: str, *, code: int = 0) -> CliResult:
        """Run the first command on the screen that contains these words. It must exit with ``code``."""
        text = screen if isinstance(screen, str) else screen.out + screen.err
        commands = [line for line in re.findall(r"etcdmeta [^`#\n]+", text) if words in line]
        assert commands, f"no command with {words!r} in:\n{text}"
        result = self.run(commands[0])
        assert result.code == code, f"$ {commands[0]}\n{result.out}{result.err}"
        return result

    def check_row(self, trouble: str, *, node: int, timeout: str = "60s") -> CliResult:
        """Check that all screens print the trouble's quotes. Returns `shard status`."""
        commands = ("shard status", "health", "shard explain 1", f"node show {node}")
        screens = [self.run(f"etcdmeta {command}", timeout=timeout) for command in commands]
        self.screens = dict(zip(commands, screens, strict=True))
        for screen, quotes in zip(screens, QUOTES[trouble], strict=True):
            for quote in quotes:
                assert quote in " ".join((screen.out + screen.err).split()), screen.out + screen.err
        health, check = self.screens["health"], self.run("etcdmeta check --any-version", timeout=timeout)
        assert (screens[0].code, health.code, check.code) in {(10, 10, 1), (11, 11, 2)}, health.out + check.out
        cause = CAUSES[trouble]
        assert cause in " ".join(health.out.split()), health.out
        assert cause in check.out
        if trouble != "etcd has no majority":  # without etcd, each further screen would wait for it
            self.check_no_circle(self.screens, "shard status")
        return screens[0]

    def check_no_circle(self, screens, *path):
        """Follow each suggested screen, and those that it suggests."""
        if path[-1] not in screens:
            screens[path[-1]] = self.run(f"etcdmeta {path[-1]}")
        text = screens[path[-1]].out.partition("Next")[2] + screens[path[-1]].err
        for command in set(re.findall(r"etcdmeta (health|shard status(?! -)|\w+ (?:show|explain)(?: \d+)+)", text)):
            assert command not in path, " → ".join([*path, command])
            self.check_no_circle(screens, *path, command)

    def check_healthy(self) -> None:
        for command in ("shard status", "health"):
            screen = self.run(f"etcdmeta {command}")
            assert (screen.code, "Next" in screen.out) == (0, False), screen.out + screen.err


class SecuredSite(OperatedSite):
    """The etcd, the users, the roles and the certificates of the production guide.

    One more agent, which has no node, serves the status page and the metrics.
    """

    def __init__(self, cli: Cli, installed: guide.InstalledSite, folder: Path) -> None:
        super().__init__(cli, installed.etcd, folder, installed.client_settings())
        self.installed = installed
        settings = installed.client_settings(guide.ETCD_USER)
        tls = ServerTls(*(Path(settings[name]) for name in ("cert", "key", "cacert")))
        self.agent_options |= {**settings, "tls": tls}
        self._troubled_samples: dict[str, str] = {}
        assert self.run("etcdmeta cluster init").code == 0
        self.store.create_user("admin", guide.PASSWORDS["admin"], admin=True)
        config = AgentConfig(metrics_listen="127.0.0.1:0", services=("none",), **self.agent_options)
        self._machines[0] = ExitStack()
        self.monitor = self._machines[0].enter_context(Agent(config, routes=page_routes))

    def check_row(self, trouble: str, *, node: int, timeout: str = "60s", alerts: Collection[str] = ()) -> CliResult:
        """Also check the page, and that only the trouble's alert fires."""
        status = super().check_row(trouble, node=node, timeout=timeout)
        self._wait_for_page(lambda verdict, text: verdict != "ok" and CAUSES[trouble] in text)
        if promtool.IS_EXPECTED:
            self._troubled_samples = self._scrape(TROUBLED_MINUTES, has_etcd=trouble != "etcd has no majority")
            alerts = alerts or re.findall(r"`(\w+)`", ALERT_CELLS[trouble])
            expected = promtool.expect(JOB, TROUBLED_MINUTES, alerts, ".*")
            series = _repeat(self._troubled_samples, TROUBLED_MINUTES)
            promtool.evaluate(series, [expected], every=promtool.STEADY_MINUTES)
        return status

    def check_healthy(self) -> None:
        """All screens say ok, and five minutes after the trouble no alert fires or is pending."""
        super().check_healthy()
        check = self.run("etcdmeta check --any-version")
        assert check.code == 0, check.out
        self._wait_for_page(lambda verdict, _: verdict == "ok")
        if promtool.IS_EXPECTED:
            minutes = BRIEFLY_TROUBLED_MINUTES
            before, after = _repeat(self._troubled_samples, minutes), _repeat(self._scrape(5), 5)
            series = {
                name: f"{before.get(name, f'_x{minutes + 1}')} {after.get(name, 'stale')}" for name in before | after
            }
            promtool.evaluate(series, [{"expr": "ALERTS", "eval_time": f"{minutes + 6}m", "exp_samples": []}])

    def _wait_for_page(self, is_expected: Callable[[str, str], bool]) -> None:
        """The page shows a change after a moment."""
        deadline, pause = time.monotonic() + TIMEOUT, threading.Event()
        while not is_expected(*(headline := self._read_headline())):
            assert time.monotonic() < deadline, headline
            pause.wait(0.2)

    def _read_headline(self) -> tuple[str, str]:
        """The verdict and its cause, as page.js takes them from the documents."""

        def read(name: str) -> dict:
            page = f"127.0.0.1:{self.monitor.metrics_port}"
            return json.loads(guide.ask(self.installed.client(), page, f"/api/v1/{name}", user="admin").text)["summary"]

        summary = read("summary")
        if summary["cacheProblem"]:
            return summary["verdict"], read("members")["cause"] or ""
        if summary["verdict"] != "ok":
            assert summary["advice"], summary
        return summary["verdict"], summary["cause"]

    def _does_monitor_follow_etcd(self) -> bool:
        freshness = self.monitor.store.freshness()
        return freshness.state == "live" and freshness.endpoint in self.installed.endpoints

    def _scrape(self, minutes: int, *, has_etcd: bool = True) -> dict[str, str]:
        """The value of each series, and its growth in a minute, if the cluster stays as it is for so long."""
        store = self.monitor.store
        if has_etcd:
            wait_until(self._does_monitor_follow_etcd, "the agent has returned from its peer to etcd", TIMEOUT)
            store.internal.read_with_liveness(TIMEOUT)
        series = {promtool.selector("up", LABELS): "1"}
        for name, labels, value, *_ in promtool.scrape(store, minutes):
            values = f"{value:f}"
            if name == "etcdmeta_cache_age_seconds":
                values = "0" if has_etcd else f"{value:f}+60"
            if name in promtool.RULES:
                series[promtool.selector(name, LABELS | labels)] = values
        return series


def _repeat(samples: dict[str, str], minutes: int) -> dict[str, str]:
    return {name: f"{sample}x{minutes}" for name, sample in samples.items()}


@pytest.fixture(autouse=True)
def _age_does_not_matter(monkeypatch: pytest.MonkeyPatch) -> None:
    """The screens must not depend on how long a test has run."""
    # Otherwise a node that stops in its first seconds is joining, not down.
    monkeypatch.setattr(health, "JOINING_TIMEOUT", 0)


@pytest.fixture
def site(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path) -> Iterator[OperatedSite]:
    with closing(OperatedSite(cli, etcd_cluster, tmp_path, {"cluster": etcd_prefix})) as site:
        yield site


def _adjust_monitor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("etcdmeta.agent.etcd_usage.SCRAPE_WAIT_SECONDS", TIMEOUT)
    monkeypatch.setattr("etcdmeta.page.server.MEMBERS_SECONDS", 0.5)


@pytest.fixture
def secure(
    cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., SecuredSite]]:
    """Starts a `SecuredSite` on an etcd that the test may break. The arguments are those of that etcd."""
    _adjust_monitor(monkeypatch)
    with ExitStack() as stack:

        def start(members: int = 1, **options) -> SecuredSite:
            installed = guide.start_etcd(tmp_path, etcd_cluster_factory, members, **options)
            return stack.enter_context(closing(SecuredSite(cli, installed, tmp_path)))

        yield start


@pytest.fixture(scope="module")
def secured_etcd(etcd_binaries: Binaries, tmp_path_factory: pytest.TempPathFactory) -> Iterator[guide.InstalledSite]:
    with ExitStack() as stack:

        def start(members: int, **options) -> Cluster:
            return stack.enter_context(Cluster(members, unsafe_no_fsync=True, binaries=etcd_binaries, **options))

        yield guide.start_etcd(tmp_path_factory.mktemp("secured"), start)


@pytest.fixture
def secured(
    cli: Cli, secured_etcd: guide.InstalledSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[SecuredSite]:
    """A new cluster on the etcd that the tests of a module share. The guide's roles allow only one name for it."""
    _adjust_monitor(monkeypatch)
    secured_etcd.etcd.etcdctl("del", "--prefix", "/etcdmeta/prod/")
    with closing(SecuredSite(cli, secured_etcd, tmp_path)) as site:
        yield site


@pytest.fixture(params=["site", soak("secured")])
def any_site(request: pytest.FixtureRequest, etcd_binaries: Binaries) -> OperatedSite:
    """CI checks the screens and the way out on an open etcd. The secured one adds the page and the alerts."""
    return request.getfixturevalue(request.param)


def miss_writes(site: OperatedSite) -> None:
    """Node 2 misses writes of shard 1 that node 1 has stored."""
    site.store.execute(SetGateUse(node_id=2, uses_gate=True))
    site.store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="no answer"))
