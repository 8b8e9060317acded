"""Each row of the table of troubles in the operating page, from the trouble to a healthy cluster.

The tests act as an operator does: they run only commands that a screen has printed.
"""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.embedded import Cluster
from etcdmeta.errors import NodeExists
from etcdmeta.model import health
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.report.changes import describe_change
from etcdmeta.services.copying import Copying, CopyJob, ShardTransfer
from etcdmeta.store import SystemClock
from etcdmeta.testing.plugin import ClusterFactory
from tests.agent.disks import Disk
from tests.alerts import promtool
from tests.cli.conftest import Cli, CliResult
from tests.docs.test_pages import find_table, page
from tests.store.worlds import wait_until

TIMEOUT = 60.0
ROWS = {row[0]: row[1:] for row in find_table(page("operating").read_text(), "## When something is wrong")}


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


class Site:
    """Machines ``db-N`` with real agents, and the operator's terminal."""

    def __init__(self, cli: Cli, etcd: Cluster, name: str, folder: Path) -> None:
        self.store = MetaStore.open(etcd.endpoints, cluster=name, timeout=TIMEOUT)
        self.transfer = Transfer()
        self.etcd = etcd
        self.folder = folder
        self.screens: dict[str, CliResult] = {}
        """Those of the last `check_row`, by command."""
        self._cli = cli
        self._machines: dict[int, ExitStack] = {}
        self.agents: dict[int, Agent] = {}

    def create(self, *, nodes: int, replicas: int = 2, services: tuple[str, ...] = ()) -> list[int]:
        """Start machines, and create a database with one shard group. Returns the nodes that own shard 1."""
        for number in range(1, nodes + 1):
            self.start(number, services)
        self.store.create_database("metrics", replicas=replicas)
        group = self.store.create_shard_group("metrics", "autogen", at=SystemClock().now())
        return [owner.node_id for owner in group.shards[0].owners]

    def start(self, number: int, services: tuple[str, ...] = (), **options) -> None:
        config = AgentConfig(
            data_dir=self.folder / f"db-{number}",
            host=f"db-{number}:8088",
            listen="127.0.0.1:0",
            endpoints=self.etcd.endpoints,
            cluster=self.store.cluster_name,
            ttl=TIMEOUT,
            services=services,
            **options,
        )
        machine = self._machines[number] = ExitStack()
        agent = self.agents[number] = machine.enter_context(Agent(config))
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
        env = {"ETCDMETA_ENDPOINTS": ",".join(self.etcd.endpoints), "ETCDMETA_CLUSTER": self.store.cluster_name}
        env |= {"ETCDMETA_TIMEOUT": timeout, "PAGER": "", "NO_COLOR": "1"}
        return self._cli(*arguments, env=env, stdin="y\n", terminal=True)

    def follow(self, screen: CliResult | str, words: str, *, code: int = 0) -> CliResult:
        """Run the first command on the screen that contains these words. It must exit with ``code``."""
        text = screen if isinstance(screen, str) else screen.out + screen.err
        commands = [line for line in re.findall(r"etcdmeta [^`#\n]+", text) if words in line]
        assert commands, f"no command with {words!r} in:\n{text}"
        result = self.run(commands[0])
        assert result.code == code, f"$ {commands[0]}\n{result.out}{result.err}"
        return result

    def check_row(self, trouble: str, *, node: int, shard: int = 1, timeout: str = "60s") -> CliResult:
        """Check that the four screens say what the row quotes, and that its alert fires. Returns `shard status`."""
        commands = ("shard status", "health", f"shard explain {shard}", f"node show {node}")
        screens = [self.run(f"etcdmeta {command}", timeout=timeout) for command in commands]
        self.screens = dict(zip(commands, screens, strict=True))
        for screen, cell in zip(screens, ROWS[trouble], strict=False):
            for quote in re.findall(r"`([^`]+)`", cell):
                assert quote in " ".join((screen.out + screen.err).split()), screen.out + screen.err
        if promtool.IS_EXPECTED:
            alert = ROWS[trouble][-1].strip("`")
            promtool.assert_alerts(self.store, [alert], among=alert)
        if screens[0].code != 12:  # without etcd, each further screen would wait for it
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


@pytest.fixture(autouse=True)
def _nodes_are_not_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node that stops in its first seconds is joining, not down."""
    monkeypatch.setattr(health, "JOINING_TIMEOUT", 0)


@pytest.fixture
def site(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path) -> Iterator[Site]:
    with closing(Site(cli, etcd_cluster, etcd_prefix, tmp_path)) as site:
        yield site


def test_node_down(site: Site) -> None:
    node, _ = site.create(nodes=2)
    site.stop(node)
    site.start(3, services=("downtime",))
    site.store.wait_for(lambda snapshot: snapshot.node(node).down_since, TIMEOUT)
    status = site.check_row("A node is down", node=node)
    assert f"Next: n{node} (db-{node}:8088)" in status.out
    assert "repair" not in status.out
    agents = site.run("etcdmeta agent status -o json")
    dead = agents.items[-1]
    assert (agents.code, dead["state"], dead["host"], dead["address"]) == (10, "down", f"db-{node}:8088", None)
    site.start(node)
    site.check_healthy()
    assert site.run("etcdmeta agent status").code == 0


@pytest.mark.parametrize("way_out", ["node remove", "node replace"])
def test_node_gone_for_good(site: Site, way_out: str) -> None:
    node, _ = site.create(nodes=4 if way_out == "node remove" else 2)
    site.stop(node)
    if way_out == "node replace":
        assert "start an agent on a new machine" in site.follow(site.run("etcdmeta health"), "node show").out
        site.start(3)
    status = site.check_row("A node is gone for good", node=node)
    site.follow(site.follow(status, "node show"), way_out)
    site.check_healthy()


def test_node_rebuilt(site: Site) -> None:
    node, _ = site.create(nodes=2)
    site.stop(node)
    shutil.rmtree(site.folder / f"db-{node}")
    with pytest.raises(NodeExists) as refusal:
        site.start(node)
    site.check_row("A node was rebuilt with an empty disk, and its agent is refused", node=node)
    steps = site.follow(str(refusal.value.remedy), "node show")
    site.follow(steps, "--force")
    site.start(node)
    site.follow(steps, "shard repair")
    site.check_healthy()


@pytest.mark.parametrize("by_plan", [False, True])
def test_copy_without_progress(site: Site, monkeypatch: pytest.MonkeyPatch, by_plan: bool) -> None:
    monkeypatch.setattr(health, "COPY_STALL_TIMEOUT", 0)
    node, source = site.create(nodes=2, services=("plans",) if by_plan else ())
    site.transfer.hanging.add((1, 1))
    site.store.fail_owner(1, node, "checksum error")
    site.run("etcdmeta shard repair --detach" if by_plan else f"etcdmeta shard copy 1 --from {source} --to {node}")
    site.store.wait_for(lambda snapshot: snapshot.shard(1).last_attempt, TIMEOUT)
    status = site.check_row("A copy makes no progress", node=node)
    explanation = site.follow(status, "shard explain")
    assert "shard wait" not in explanation.out
    site.follow(status, "shard cancel")
    if not by_plan:
        site.follow(explanation, "shard copy")
    site.store.wait_for(lambda snapshot: len(snapshot.shard(1).serving_owners()) == 2, TIMEOUT)
    site.store.wait_for(lambda snapshot: all(plan.has_ended for plan in snapshot.plans()), TIMEOUT)
    site.check_healthy()


@pytest.mark.parametrize("add_node", [False, True])
def test_too_few_nodes(site: Site, add_node: bool) -> None:
    site.create(nodes=1, replicas=2)
    status = site.check_row("Too few nodes for the replication factor", node=1)
    assert "shard repair" not in site.follow(status, "shard explain").out
    assert "add a node or lower --replicas" in site.run("etcdmeta shard repair").messages
    if add_node:
        site.start(2)
        site.follow(site.follow(site.run("etcdmeta shard status"), "shard explain"), "shard repair")
    else:
        site.follow(status, "rp alter")
    site.check_healthy()


@pytest.mark.long
def test_etcd_without_majority(
    cli: Cli, etcd_cluster_factory: ClusterFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The short timeout below ends the wait for etcd. The agent may take as long as a busy machine needs.
    open_store = KnownAgents.open_store
    monkeypatch.setattr(KnownAgents, "open_store", lambda agents, _: open_store(agents, TIMEOUT))
    monkeypatch.setattr("etcdmeta.cli.runtime.known_agents._FAILOVER_SECONDS", 0.1)  # there is no other agent
    etcd = etcd_cluster_factory(2)
    with closing(Site(cli, etcd, "prod", tmp_path)) as site:
        site.create(nodes=1, replicas=1)
        site.check_healthy()
        agent = site.store.snapshot().liveness(1).agent_address
        etcd.kill(1)
        wait_until(lambda: not cli("agent", "status", agent, "-o", "json").items[0]["live"], "the agent has noticed")
        survivor = etcd.endpoints[0]
        wait_until(lambda: getattr(site.store.members()[survivor], "leader", None) == 0, "the other member has noticed")
        status = site.check_row("etcd has no majority", node=1, timeout="2s")
        header, _, footer = (" ".join(part.split()) for part in status.out.partition("metrics.autogen"))
        assert (status.code, header.split()[0]) == (12, "UNKNOWN")
        for part in (header, footer, status.err.splitlines()[-1]):
            assert "etcd has no majority" in part
        assert "follower" not in site.screens["health"].out, "the other member follows nobody"
        env = {"ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints), "ETCDMETA_CLUSTER": "prod", "ETCDCTL_USER": "ann:secret"}
        assert "metrics.autogen" in cli("shard", "status", "--timeout", "500ms", env=env).out
        elsewhere = env | {"HOME": str(tmp_path / "another machine")}
        assert "--endpoints agent://" in cli("shard", "status", "--timeout", "300ms", env=elsewhere).messages
        by_agent = ("shard", "status", "--endpoints", f"agent://{agent}", "--timeout", "60s")
        assert "metrics.autogen" in cli(*by_agent, env=elsewhere).out
        assert (
            "etcd user cannot be used" in cli(*by_agent, "--user", "ann", env={"ETCDMETA_PASSWORD": "secret"}).messages
        )
        etcd.restart(1)
        site.check_healthy()


def test_lost_copy(site: Site) -> None:
    node, _ = site.create(nodes=2)
    site.store.fail_owner(1, node, "checksum error")
    status = site.check_row("A copy is lost or has failed", node=node)
    site.follow(site.follow(status, "shard explain"), "shard repair")
    site.check_healthy()


def test_database_down(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("etcdmeta.agent.database_check.MAX_INTERVAL_SECONDS", 0.02)
    is_up = True
    site.start(2, database_check=lambda: is_up)  # becomes node 1
    site.create(nodes=1)
    with site.store.changes() as changes:
        is_up = False
        change = next(change for change in changes if change.kind == "liveness" and change.after.database_problem)
    assert describe_change(change).endswith("is down: the check returned False")
    status = site.check_row("A database is down, and its agent runs", node=1)
    assert (status.code, "start its agent" in status.out) == (10, False)
    assert "down (database)" in site.run("etcdmeta node list").out
    for command in ("shard map", "shard show 1", "check"):
        assert "database down" in site.run(f"etcdmeta {command}").out
    agents = site.run("etcdmeta agent status")
    assert (agents.code, "the database of n1 is down" in agents.messages) == (0, True)
    assert "start its database" in site.run("etcdmeta node replace 2 1").messages
    summary = site.run("etcdmeta shard status -o json").json["summary"]
    assert summary["nodesDown"] == summary["databasesDown"] == ["1"]
    (node,) = site.run("etcdmeta node show 1 -o json").items
    assert (node["live"], node["databaseProblem"]) == (False, "the check returned False")
    is_up = True
    site.store.wait_for(lambda snapshot: snapshot.is_live(1), TIMEOUT)
    site.check_healthy()


def miss_writes(site: Site) -> None:
    """Node 2 misses writes of shard 1 that node 1 has stored."""
    site.store.execute(SetGateUse(node_id=2, uses_gate=True))
    site.store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="no answer"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "row", "words"),
    [
        (StorageProblemKind.HANGS, "A node's storage hangs", "storage hangs"),
        (StorageProblemKind.FULL, "A node's disk is full", "disk full"),
    ],
    ids=["hangs", "full"],
)
def test_storage_problem(site: Site, kind: StorageProblemKind, row: str, words: str) -> None:
    site.create(nodes=2)
    site.start(3)
    with site.store.changes() as changes:
        site.agents[2].report_storage_problem(kind, "the cause")
        change = next(change for change in changes if change.kind == "liveness" and change.after.storage_problems)
    assert describe_change(change).endswith(f": {words} (the cause)")
    miss_writes(site)
    status = site.check_row(row, node=2)
    assert (status.code, "no operator is needed" in status.out) == (10, False)
    for command in ("node list", "shard show 1", "check", "agent status", "node ok-to-stop 1"):
        screen = site.run(f"etcdmeta {command}")
        assert words in screen.out + screen.err
    (problem,) = site.run("etcdmeta health -o json").json["summary"]["nodes"]["storageProblems"]
    assert (problem["nodeId"], problem["kind"], problem["detail"]) == ("2", kind, "the cause")
    assert site.run("etcdmeta node show 2 -o json").items[0]["storageProblems"] == [problem]
    group = site.store.create_shard_group("metrics", "autogen", at=0)
    assert {owner.node_id for shard in group.shards for owner in shard.owners} == {1, 3}
    site.follow(site.screens["health"], "node drain")
    site.agents[2].clear_storage_problem(kind)
    site.store.wait_for(lambda snapshot: not snapshot.storage_problem(2), TIMEOUT)
    site.check_healthy()


@pytest.mark.long
def test_disk_above_the_high_watermark(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "on")
    monkeypatch.setattr("etcdmeta.agent.disk_monitor.LOOK_EVERY_SECONDS", 0.02)
    disk = Disk(site.folder / "shards", monkeypatch)
    disk.used = 0
    disk.write("all shards", 500)
    site.start(2, disk=disk.folder)  # becomes node 1
    site.create(nodes=1, replicas=1)
    for week in range(1, 5):
        site.store.create_shard_group("metrics", "autogen", at=week * 7 * 86_400 * 10**9)
    disk.used = 925
    site.store.wait_for(lambda snapshot: level_of(snapshot.disk_usage(1)) is DiskLevel.ABOVE_HIGH, TIMEOUT)

    assert site.check_row("A node's disk is above the high watermark", node=1).code == 0
    check = site.run("etcdmeta check")
    assert (check.code, "n1 (93 %)" in check.out, "`etcdmeta plan rebalance`" in check.out) == (1, True, True)
    assert site.run("etcdmeta health -o json").json["summary"]["nodes"]["aboveHighWatermark"] == ["1"]
    site.follow(site.screens["health"], "plan rebalance")
    applied = site.follow(site.run("etcdmeta health"), "plan apply")
    assert "the moves free no space on n1 (93 %)" in applied.messages
    assert "etcdmeta cluster delete-files 1" in applied.messages

    for command in ("health", "node show 1"):
        steps = site.run(f"etcdmeta {command}").out.partition("Next:")[2]
        assert re.findall(r"etcdmeta ([^#\n]*\w)", steps) == ["cluster delete-files 1"]
    second = site.run("etcdmeta plan rebalance")
    assert ("nothing to move" in second.out, "cluster delete-files 1" in second.messages) == (True, True)
    assert "cluster delete-files 1" in site.run("etcdmeta plan rebalance -o json").json["warnings"][0]
    disk.used = 600
    site.store.wait_for(lambda snapshot: level_of(snapshot.disk_usage(1)) is DiskLevel.BELOW_LOW, TIMEOUT)
    assert site.run("etcdmeta health").code == 0


def test_catching_up(site: Site) -> None:
    site.create(nodes=2)
    miss_writes(site)
    site.check_row("A node has missed writes", node=2)
    for command in ("shard status --state catching-up", "shard show 1", "shard explain 1", "group show 1"):
        screen = site.run(f"etcdmeta {command}").out.replace("✖ failed", "")
        assert ("catching" in screen, "failed" in screen, "repair" in screen) == (True, False, False), screen
    for command in ("shard map", "shard timeline 1"):
        assert "catching-up" in site.run(f"etcdmeta {command}").out
    for command in ("shard status", "shard timeline 1"):
        owners = site.run(f"etcdmeta {command} -o json").items[-1]["owners"]
        assert {(o["status"], o["catchingUp"]) for o in owners} == {("active", False), ("failed", True)}
    assert [node["usesGate"] for node in site.run("etcdmeta node list -o json").items] == [False, True]

    assert "need no repair" in site.run("etcdmeta shard repair").messages

    site.transfer.hanging.add((1, 1))
    site.store.begin_copy(1, 1, 2)
    site.check_row("A node has missed writes", node=2)
    site.store.fail_owner(1, 2, "disk full")
    screen = " ".join(site.run("etcdmeta shard status").out.split())
    assert "could not catch up at 1 shard: disk full" in screen
    assert "no operator" not in screen
    site.store.begin_copy(1, 1, 2)
    assert site.run("etcdmeta shard wait 1").code == 0
    site.check_healthy()
    assert site.run("etcdmeta shard explain 1 -o json").items[0]["dataLosses"] == []


@pytest.mark.long
def test_damaged_copy(site: Site) -> None:
    site.create(nodes=2)
    site.store.execute(SetGateUse(node_id=2, uses_gate=True))
    site.store.execute(ReportDamage(shard_id=1, node_id=2, reason="a row has changed"))
    site.check_row("A copy is damaged", node=2)
    for command in ("shard show 1", "shard timeline 1", "history --shard 1", "history --node 2"):
        assert "a row has changed" in " ".join(site.run(f"etcdmeta {command}").out.split()), command
    for command in ("shard map", "node list", "shard status --state damaged"):
        assert "damaged" in site.run(f"etcdmeta {command}").out, command
    assert "damaged" not in site.run("etcdmeta history --node 1").out
    assert site.run("etcdmeta node ok-to-stop 1").code == 4

    site.store.execute(ReportDamage(shard_id=1, node_id=1, reason="its file is empty"))
    status = site.check_row("The last serving copy is damaged", node=1)
    assert "no operator" not in status.out


def test_last_complete_copy_is_gone(site: Site, etcd_cli: Cli) -> None:
    site.create(nodes=2)
    miss_writes(site)
    site.stop(1)
    status = site.check_row("The last complete copy is gone", node=1)
    assert "no operator" not in status.out
    assert "--yes" in etcd_cli("shard", "set-status", "1", "2", "active", "--force", "--reason", "r").messages
    assert site.store.read_consistent().shard(1).owner(2).is_catching_up
    forced = site.follow(site.follow(status, "shard explain"), "active --force")
    for words in ("metrics.autogen", "all written since", "n1 (active) will be set to failed", "may lack points"):
        assert words in forced.messages
    site.start(1)  # its data differs now
    shard = site.store.read_consistent().shard(1)
    assert [(owner.node_id, owner.catch_up_attempt) for owner in shard.serving_owners()] == [(2, None)]
    site.follow(site.run("etcdmeta shard explain 1"), "shard repair")
    site.check_healthy()
    assert "may be missing: n2 was forced to active" in etcd_cli("shard", "explain", "1").out


def test_forced_removal_names_the_emptied_shards(site: Site) -> None:
    (node,) = site.create(nodes=2, replicas=1)
    site.stop(node)
    removed = site.follow(site.run(f"etcdmeta node show {node}"), "--allow-last")
    assert re.search(r"shard 1 \([^)]*\) got an empty owner", removed.messages)
    emptied, other = site.run("etcdmeta shard explain 1 2 -o json").items
    assert [loss["cause"] for loss in emptied["dataLosses"]] == ["became the owner without a copy"]
    assert other["dataLosses"] == []


@pytest.mark.parametrize(("write", "read"), [("export", "import"), ("backup", "restore")])
def test_files_keep_catching_up_and_data_losses(site: Site, write: str, read: str) -> None:
    for host in ("db-1:8088", "db-2:8088"):
        site.store.add_node(host)
    site.create(nodes=0)
    miss_writes(site)
    site.store.fail_owner(1, 1, "disk error", force=True)
    shard = site.store.set_owner_status(1, 1, "active", force=True, reason="it works again")
    assert (len(shard.data_losses), shard.owner(2).is_catching_up) == (1, True)
    file, name = site.folder / "cluster.json", f"{site.store.cluster_name}-2"
    assert site.run(f"etcdmeta {write} {file}").code == 0
    assert site.run(f"etcdmeta {read} {file} --cluster {name} --yes").code == 0
    with MetaStore.open(site.etcd.endpoints, cluster=name, timeout=TIMEOUT) as store:
        assert store.snapshot().shard(1) == shard
        assert store.snapshot().node(2).uses_gate == (read == "restore")


def test_all_owners_failed(site: Site) -> None:
    nodes = site.create(nodes=2)
    for node in nodes:
        assert site.run(f"etcdmeta shard set-status 1 {node} failed --force --reason 'disk error'").code == 0
    site.check_row("All owners of a shard have failed", node=1)
    status = site.follow(site.run("etcdmeta health"), "shard status", code=11)
    steps = site.follow(status, "shard explain")
    for node in nodes:
        site.follow(steps, f"shard cancel 1 {node}")
    repaired = site.follow(steps, "shard repair", code=8)  # its second question, about the copy, gets no yes
    assert "this data is lost" in repaired.messages
    assert "earlier points may be missing" in repaired.messages
    site.follow(repaired, "shard repair")
    site.check_healthy()
