"""Each row of the table of troubles in troubleshooting.md, from the trouble to a healthy cluster.

They run on the secured etcd of the production guide, and compare `health`, `check`, the page and the alerts.
Those with `any_site` do that only with ``--soak``, and otherwise check the screens on an open etcd.
The tests act as an operator does: they run only commands that a screen has printed.
"""

from __future__ import annotations

import re
import shutil
from functools import partial
from pathlib import Path

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.agent import Agent
from etcdmeta.agent.process import StandaloneAgent
from etcdmeta.agent.times import AgentTimes
from etcdmeta.cli.runtime.known_agents import KnownAgents
from etcdmeta.commands.damage import AcceptDamage, EndDamage, ReportDamage
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.errors import NodeExists
from etcdmeta.model import health
from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.entities import NodeProblem, StorageProblemKind
from etcdmeta.page import page_routes
from etcdmeta.page.documents import read_state
from etcdmeta.report.changes import describe_change
from tests.agent.disks import Disk
from tests.alerts.full_etcd import QUOTA_BYTES, fill_etcd
from tests.cli.conftest import Cli
from tests.cli.sites import (
    ALERT_CELLS,
    CAUSES,
    QUOTES,
    TIMEOUT,
    OperatedSite,
    SecuredSite,
    _age_does_not_matter,
    any_site,
    miss_writes,
    secure,
    secured,
    secured_etcd,
    site,
)
from tests.docs.pages import read_blocks
from tests.docs.test_pages import page
from tests.sizes import soak
from tests.store.worlds import wait_until

__all__ = ["_age_does_not_matter", "any_site", "secure", "secured", "secured_etcd", "site"]

pytestmark = pytest.mark.xdist_group("troubles")  # The tests share a secured etcd.


def test_each_row_names_its_cause() -> None:
    assert set(QUOTES) == set(ALERT_CELLS) == set(CAUSES)


@pytest.mark.long
def test_node_down(secured: SecuredSite) -> None:
    node, _ = secured.create(nodes=2)
    secured.stop(node)
    secured.start(3, services=("downtime",))
    secured.store.wait_for(lambda snapshot: snapshot.node(node).down_since, TIMEOUT)
    status = secured.check_row("A node is down", node=node)
    assert f"Next: n{node} (db-{node}:8088)" in status.out
    assert "repair" not in status.out
    assert secured.store.history(limit=1)[0].actor.endswith(" as agents")
    agents = secured.run("etcdmeta agent status -o json")
    dead = agents.items[-1]
    assert (agents.code, dead["state"], dead["host"], dead["address"]) == (10, "down", f"db-{node}:8088", None)
    secured.start(node)
    secured.check_healthy()
    assert secured.run("etcdmeta agent status").code == 0


@pytest.mark.long
@pytest.mark.parametrize("way_out", [soak("node remove"), "node replace"])
def test_node_gone_for_good(any_site: OperatedSite, way_out: str) -> None:
    node, _ = any_site.create(nodes=4 if way_out == "node remove" else 2)
    any_site.stop(node)
    if way_out == "node replace":
        assert "start an agent on a new machine" in any_site.follow(any_site.run("etcdmeta health"), "node show").out
        any_site.start(3)
    status = any_site.check_row("A node is gone for good", node=node)
    any_site.follow(any_site.follow(status, "node show"), way_out)
    any_site.check_healthy()


@pytest.mark.long
def test_two_of_three_owners_gone(any_site: OperatedSite) -> None:
    _, node, other = any_site.create(nodes=3, replicas=3)
    any_site.stop(node)
    any_site.stop(other)
    any_site.check_row("A shard can be read but not written", node=node)
    assert "then writes need fewer owners" in " ".join(any_site.screens[f"node show {node}"].out.split())
    any_site.follow(any_site.screens[f"node show {node}"], "--force")
    assert any_site.run("etcdmeta health").code == 10


def reporting(problems):
    """A class of agents that report whatever is in this list."""

    class ReportingAgent(Agent):
        def __init__(self, config):
            super().__init__(config, times=AgentTimes(problem_look=0.05))
            self._problems.add_source(problems.copy)

    return ReportingAgent


@pytest.mark.long
def test_failing_requests(secured: SecuredSite) -> None:
    """`tests/node/test_problems.py` causes the reports."""
    problems = []
    secured.start(1, ("retention", "ledger"), reporting(problems))
    secured.start(2)
    database = secured.store.create_database("metrics", replicas=2)
    secured.store.create_shard_group("metrics", "autogen", at=0)
    problems += [
        NodeProblem(kind="unreachable", detail="db-2:8088 (connection refused)", node_ids=(2,)),
        NodeProblem(kind="writes-fail", detail="no answer", database_ids=(database.id,), fails_clients=True),
    ]
    secured.store.wait_for(lambda snapshot: snapshot.liveness(1).problems, TIMEOUT)
    secured.check_row("Clients' writes or reads keep failing", node=2)
    for screen in secured.screens.values():
        assert max(map(len, screen.out.splitlines())) <= 80, screen.out
    items = secured.run("etcdmeta health -o json").json["summary"]["nodes"]["problems"]
    assert [(item["nodeIds"], item["databases"]) for item in items] == [(["2"], []), ([], ["metrics"])]
    assert secured.run("etcdmeta node show 1 -o json").items[0]["problems"] == items
    assert secured.run("etcdmeta shard status -o json").json["summary"]["nodeProblems"] == items
    with secured.store.changes(timeout=TIMEOUT) as changes:
        problems.clear()
        assert any(describe_change(change).endswith(": its problems have ended") for change in changes)
    secured.check_healthy()


@pytest.mark.long
def test_unreachable_node(secured: SecuredSite) -> None:
    """`tests/node/test_half_working.py` causes the reports."""
    problems = []
    secured.start(1, ("retention", "ledger"), reporting(problems))
    secured.start(2)
    secured.store.create_database("metrics", replicas=2)
    secured.store.create_shard_group("metrics", "autogen", at=0)
    secured.start(3, (), reporting(problems))
    problems.append(NodeProblem(kind="unreachable", detail="db-2:8088 (connection refused)", node_ids=(2,)))
    secured.store.wait_for(lambda snapshot: snapshot.capabilities(2).is_unreachable, TIMEOUT)
    secured.check_row("A node runs, but is `unreachable`", node=2)
    for screen in secured.screens.values():
        assert max(map(len, screen.out.splitlines())) <= 80, screen.out
    for command in ("node list", "shard show 1", "shard map", "agent status", "node ok-to-stop 1"):
        screen = secured.run(f"etcdmeta {command}")
        assert "unreachable" in screen.out + screen.err, command
    assert secured.run("etcdmeta health -o json").json["summary"]["nodes"]["unreachable"] == ["2"]
    problems.clear()
    secured.store.wait_for(lambda snapshot: not snapshot.unreached_by(2), TIMEOUT)
    secured.check_healthy()


@pytest.mark.long
def test_node_rebuilt(any_site: OperatedSite) -> None:
    node, _ = any_site.create(nodes=2)
    any_site.stop(node)
    shutil.rmtree(any_site.folder / f"db-{node}")
    with pytest.raises(NodeExists) as refusal:
        any_site.start(node)
    any_site.check_row("A node was rebuilt with an empty disk, and its agent is refused", node=node)
    steps = any_site.follow(str(refusal.value.remedy), "node show")
    any_site.follow(steps, "--force")
    any_site.start(node)
    any_site.follow(steps, "shard repair")
    any_site.check_healthy()


@pytest.mark.long
@pytest.mark.parametrize("by_plan", [soak(False), True])
def test_copy_without_progress(any_site: OperatedSite, monkeypatch: pytest.MonkeyPatch, by_plan: bool) -> None:
    monkeypatch.setattr(health, "COPY_STALL_TIMEOUT", 0)
    node, source = any_site.create(nodes=2, services=("plans",) if by_plan else ())
    any_site.transfer.hanging.add((1, 1))
    any_site.store.fail_owner(1, node, "checksum error")
    any_site.run("etcdmeta shard repair --detach" if by_plan else f"etcdmeta shard copy 1 --from {source} --to {node}")
    any_site.store.wait_for(lambda snapshot: snapshot.shard(1).last_attempt, TIMEOUT)
    status = any_site.check_row("A copy makes no progress", node=node)
    explanation = any_site.follow(status, "shard explain")
    assert "shard wait" not in explanation.out
    any_site.follow(status, "shard cancel")
    if not by_plan:
        any_site.follow(explanation, "shard copy")
    any_site.store.wait_for(lambda snapshot: len(snapshot.shard(1).serving_owners()) == 2, TIMEOUT)
    any_site.store.wait_for(lambda snapshot: all(plan.has_ended for plan in snapshot.plans()), TIMEOUT)
    any_site.check_healthy()


@pytest.mark.long
@pytest.mark.parametrize("add_node", [soak(False), True])
def test_too_few_nodes(any_site: OperatedSite, add_node: bool) -> None:
    any_site.create(nodes=1, replicas=2)
    status = any_site.check_row("Too few nodes for the replication factor", node=1)
    assert "shard repair" not in any_site.follow(status, "shard explain").out
    assert "add a node or lower --replicas" in any_site.run("etcdmeta shard repair").messages
    if add_node:
        any_site.start(2)
        any_site.follow(any_site.follow(any_site.run("etcdmeta shard status"), "shard explain"), "shard repair")
    else:
        any_site.follow(status, "rp alter")
    any_site.check_healthy()


@pytest.mark.long
def test_etcd_without_majority(secure, cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The short timeout below ends the wait for etcd. The agent may take as long as a busy machine needs.
    open_store = KnownAgents.open_store
    monkeypatch.setattr(KnownAgents, "open_store", lambda agents, _: open_store(agents, TIMEOUT))
    monkeypatch.setattr("etcdmeta.cli.runtime.known_agents._FAILOVER_SECONDS", 0.1)  # there is no other agent
    site = secure(2)
    site.create(nodes=1, replicas=1)
    site.check_healthy()
    agent = site.store.snapshot().liveness(1).agent_address
    site.etcd.kill(1)
    stores = (site.store, site.monitor.store, site.agents[1].store)
    wait_until(lambda: all(store.freshness().problem for store in stores), "all have noticed")
    wait_until(lambda: admin.health(site.store).details.has_no_majority, "the other member has noticed")
    status = site.check_row("etcd has no majority", node=1, timeout="10s")
    assert (status.code, status.out.split()[0]) == (11, "UNAVAILABLE")
    assert " ".join((status.out + status.err).split()).count("no majority") == 1
    health = site.screens["health"].out
    assert "1 of 2 endpoints answer" in health
    assert "follower" not in health, "the other member follows nobody"
    assert f"Start etcd at https://{site.etcd.endpoints[1]}, " in health

    assert "metrics.autogen" in site.run_in_script("shard", "status", "--timeout", "500ms").out
    elsewhere = site.variables | {"HOME": str(tmp_path / "another machine")}
    assert "--endpoints agent" in cli("shard", "status", "--timeout", "300ms", env=elsewhere).messages
    by_agent = ("shard", "status", "--endpoints", f"agents://{agent}")
    assert "metrics.autogen" in cli(*by_agent, env=elsewhere).out
    assert "etcd user cannot be used" in cli(*by_agent, "--user", "ann", env=elsewhere).messages
    site.etcd.restart(1)
    site.store.wait_live(TIMEOUT)
    site.check_healthy()


@pytest.mark.long
def test_a_frozen_etcd_is_no_mistake_of_tls(secure) -> None:
    secured = secure()
    secured.etcd.freeze(0)
    try:
        health = secured.run("etcdmeta health", timeout="4s")
    finally:
        secured.etcd.thaw(0)
    assert (health.code, "--cacert" in health.out) == (11, False), health.out


@pytest.mark.long
def test_etcd_is_full(secure) -> None:
    site = secure(quota_bytes=QUOTA_BYTES)
    site.create(nodes=2)
    assert site.run("etcdmeta node ok-to-stop 1").code == 0
    fill_etcd(site.etcd)

    site.check_row("etcd is full", node=1)
    through_agent = f"--endpoints agents://{site.store.snapshot().liveness(1).agent_address}"
    for flags in ("", through_agent):
        for command, code in {"node ok-to-stop 1": 4, "health": 11, "check": 2, "shard status": 11}.items():
            screen = site.run(f"etcdmeta {command} {flags}")
            assert (screen.code, "etcd is full" in screen.out) == (code, True), screen.out + screen.err
    (reason,) = admin.ok_to_stop(site.store, 1).reasons
    assert "`etcdmeta --cluster prod health`" in reason

    (way_out,) = (block.text for block in read_blocks(page("faults")) if "etcdctl alarm disarm" in block.text)
    site.installed.administer_etcd(way_out)
    site.check_healthy()
    assert site.run("etcdmeta node ok-to-stop 1").code == 0
    assert site.run("etcdmeta db create logs --replicas 2").code == 0


def test_a_dead_node_does_not_catch_up(site: OperatedSite) -> None:
    site.create(nodes=2)
    miss_writes(site)
    assert "1 shard catching up" in site.run("etcdmeta health").out
    site.stop(2)
    summary = site.run("etcdmeta health -o json").json["summary"]
    assert (summary["reasons"], summary["shardsCatchingUp"]) == (["node down: n2", "1 shard degraded"], 0)


@pytest.mark.long
def test_ok_names_the_databases_that_nobody_checks(site: OperatedSite) -> None:
    site.start(2, kind=partial(StandaloneAgent, routes=page_routes))  # becomes node 1
    site.create(nodes=1)
    warning = "nobody checks whether a database runs on n1:"
    for command in ("health", "check --any-version", "node ok-to-stop 2"):
        screen = site.run(f"etcdmeta {command}")
        assert (screen.code, warning in screen.out + screen.messages) == (0, True), screen.out + screen.err
    assert warning not in site.run("etcdmeta node ok-to-stop 1").messages, "only the other owners matter"
    assert warning in read_state(site.store, {})["summary"].body.decode()


def test_ok_names_the_nodes_that_waive_tls(site: OperatedSite) -> None:
    site.start(2, insecure=True)  # becomes node 1
    site.create(nodes=1)
    warning = "--insecure waives TLS and tokens on n1:"
    for command in ("health", "check --any-version"):
        screen = site.run(f"etcdmeta {command}")
        assert (screen.code, warning in screen.out + screen.messages) == (0, True), screen.out + screen.err
    summary = site.run("etcdmeta health -o json").json["summary"]
    assert (summary["verdict"], summary["nodes"]["insecure"]) == ("ok", ["1"])
    assert ["--insecure" in site.run(f"etcdmeta node show {node}").out for node in (1, 2)] == [True, False]
    assert warning in read_state(site.store, {})["summary"].body.decode()

    site.stop(2)
    site.start(2)
    assert "--insecure" not in site.run("etcdmeta health").messages


@pytest.mark.long
def test_lost_copy(any_site: OperatedSite) -> None:
    node, _ = any_site.create(nodes=2)
    any_site.store.fail_owner(1, node, "checksum error")
    status = any_site.check_row("An owner has failed, or a shard has too few owners", node=node)
    any_site.follow(any_site.follow(status, "shard explain"), "shard repair")
    any_site.check_healthy()


def make_alert_agent(config) -> Agent:
    return Agent(config, times=AgentTimes(look=0.02))


@pytest.mark.long
def test_database_down(any_site: OperatedSite) -> None:
    is_up = True
    any_site.start(2, kind=make_alert_agent, database_check=lambda: is_up)  # becomes node 1
    any_site.create(nodes=1)
    with any_site.store.changes() as changes:
        is_up = False
        change = next(change for change in changes if change.kind == "liveness" and change.after.database_problem)
    assert describe_change(change).endswith("is down: the check returned False")
    status = any_site.check_row("A database is down, and its agent runs", node=1)
    assert (status.code, "start its agent" in status.out) == (10, False)
    assert "down (database)" in any_site.run("etcdmeta node list").out
    for command in ("shard map", "shard show 1", "check"):
        assert "database down" in any_site.run(f"etcdmeta {command}").out
    agents = any_site.run("etcdmeta agent status")
    assert (agents.code, "the database of n1 is down" in agents.messages) == (0, True)
    assert "start its database" in any_site.run("etcdmeta node replace 2 1").messages
    summary = any_site.run("etcdmeta shard status -o json").json["summary"]
    assert summary["nodesDown"] == summary["databasesDown"] == ["1"]
    (node,) = any_site.run("etcdmeta node show 1 -o json").items
    assert (node["live"], node["databaseProblem"]) == (False, "the check returned False")
    is_up = True
    any_site.store.wait_for(lambda snapshot: snapshot.is_live(1), TIMEOUT)
    any_site.check_healthy()


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "row", "words"),
    [
        (StorageProblemKind.MISSING, "A node's disk is missing", "disk missing"),
        (StorageProblemKind.HANGS, "A node's storage hangs", "storage hangs"),
        (StorageProblemKind.FULL, "A node's disk is full", "disk full"),
        (StorageProblemKind.UNWRITABLE, "A node's disk refuses writes", "disk unwritable"),
    ],
    ids=["missing", "hangs", "full", "unwritable"],
)
def test_storage_problem(any_site: OperatedSite, kind: StorageProblemKind, row: str, words: str) -> None:
    any_site.create(nodes=2)
    any_site.start(3)
    with any_site.store.changes() as changes:
        any_site.agents[2].report_storage_problem(kind, "the cause")
        change = next(change for change in changes if change.kind == "liveness" and change.after.storage_problems)
    assert describe_change(change).endswith(f": {words} (the cause)")
    miss_writes(any_site)
    status = any_site.check_row(row, node=2)
    assert (status.code, "no operator is needed" in status.out) == (10, False)
    for command in ("node list", "shard show 1", "check", "agent status", "node ok-to-stop 1"):
        screen = any_site.run(f"etcdmeta {command}")
        assert words in screen.out + screen.err
    (problem,) = any_site.run("etcdmeta health -o json").json["summary"]["nodes"]["storageProblems"]
    assert (problem["nodeId"], problem["kind"], problem["detail"]) == ("2", kind, "the cause")
    assert any_site.run("etcdmeta node show 2 -o json").items[0]["storageProblems"] == [problem]
    group = any_site.store.create_shard_group("metrics", "autogen", at=0)
    assert {owner.node_id for shard in group.shards for owner in shard.owners} == {1, 3}
    any_site.follow(any_site.screens["health"], "node drain")
    any_site.agents[2].clear_storage_problem(kind)
    any_site.store.wait_for(lambda snapshot: not snapshot.storage_problem(2), TIMEOUT)
    any_site.check_healthy()


@pytest.mark.long
def test_disk_above_the_high_watermark(any_site: OperatedSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ETCDMETA_DISK_REPORT", "on")
    disk = Disk(any_site.folder / "shards", monkeypatch)
    disk.used = 0
    disk.write("all shards", 500)
    any_site.start(2, kind=make_alert_agent, disk=disk.folder)  # becomes node 1
    any_site.create(nodes=1, replicas=1)
    for week in range(1, 5):
        any_site.store.create_shard_group("metrics", "autogen", at=week * 7 * 86_400 * 10**9)
    disk.used = 925
    any_site.store.wait_for(lambda snapshot: level_of(snapshot.disk_usage(1)) is DiskLevel.ABOVE_HIGH, TIMEOUT)

    assert any_site.check_row("A node's disk is above the high watermark", node=1).code == 10
    check = any_site.run("etcdmeta check")
    assert (check.code, "n1 (93 %)" in check.out, "`etcdmeta plan rebalance`" in check.out) == (1, True, True)
    assert any_site.run("etcdmeta health -o json").json["summary"]["nodes"]["aboveHighWatermark"] == ["1"]
    any_site.follow(any_site.screens["health"], "plan rebalance")
    applied = any_site.follow(any_site.run("etcdmeta health"), "plan apply")
    assert "the moves free no space on n1 (93 %)" in applied.messages
    assert "etcdmeta cluster delete-files 1" in applied.messages

    for command in ("health", "node show 1"):
        steps = any_site.run(f"etcdmeta {command}").out.partition("Next:")[2]
        assert re.findall(r"etcdmeta ([^#\n]*\w)", steps) == ["cluster delete-files 1"]
    second = any_site.run("etcdmeta plan rebalance")
    assert ("nothing to move" in second.out, "cluster delete-files 1" in second.messages) == (True, True)
    assert "cluster delete-files 1" in any_site.run("etcdmeta plan rebalance -o json").json["warnings"][0]
    disk.used = 600
    any_site.store.wait_for(lambda snapshot: level_of(snapshot.disk_usage(1)) is DiskLevel.BELOW_LOW, TIMEOUT)
    assert any_site.run("etcdmeta health").code == 0


@pytest.mark.long
def test_catching_up(secured: SecuredSite) -> None:
    secured.create(nodes=2)
    miss_writes(secured)
    secured.check_row("A node has missed writes", node=2)
    for command in ("shard status --state catching-up", "shard show 1", "shard explain 1", "group show 1"):
        screen = secured.run(f"etcdmeta {command}").out.replace("✖ failed", "")
        assert ("catching" in screen, "failed" in screen, "repair" in screen) == (True, False, False), screen
    for command in ("shard map", "shard timeline 1"):
        assert "catching-up" in secured.run(f"etcdmeta {command}").out
    for command in ("shard status", "shard timeline 1"):
        owners = secured.run(f"etcdmeta {command} -o json").items[-1]["owners"]
        assert {(o["status"], o["catchingUp"]) for o in owners} == {("active", False), ("failed", True)}
    assert [node["usesGate"] for node in secured.run("etcdmeta node list -o json").items] == [False, True]

    assert "need no repair" in secured.run("etcdmeta shard repair").messages

    secured.transfer.hanging.add((1, 1))
    secured.store.begin_copy(1, 1, 2)
    secured.check_row("A node has missed writes", node=2, alerts=["EtcdmetaCopyStalled"])  # if the copy hung for ever
    secured.store.fail_owner(1, 2, "disk full")
    screen = " ".join(secured.run("etcdmeta shard status").out.split())
    assert "could not catch up at 1 shard: disk full" in screen
    assert "no operator" not in screen
    secured.store.begin_copy(1, 1, 2)
    assert secured.run("etcdmeta shard wait 1").code == 0
    secured.check_healthy()
    assert secured.run("etcdmeta shard explain 1 -o json").items[0]["dataLosses"] == []


@pytest.mark.long
def test_damaged_copy(secured: SecuredSite) -> None:
    secured.create(nodes=2)
    secured.store.execute(SetGateUse(node_id=2, uses_gate=True))
    secured.store.execute(ReportDamage(shard_id=1, node_id=2, reason="a row has changed"))
    secured.check_row("A copy is damaged", node=2)
    for command in ("shard show 1", "shard timeline 1", "history --shard 1", "history --node 2"):
        assert "a row has changed" in " ".join(secured.run(f"etcdmeta {command}").out.split()), command
    for command in ("shard map", "node list", "shard status --state damaged"):
        assert "damaged" in secured.run(f"etcdmeta {command}").out, command
    assert "damaged" not in secured.run("etcdmeta history --node 1").out
    assert secured.run("etcdmeta node ok-to-stop 1").code == 4

    secured.store.execute(ReportDamage(shard_id=1, node_id=1, reason="its file is empty"))
    status = secured.check_row("The last serving copy is damaged", node=1)
    assert "no operator" not in status.out
    # No database runs here, so the test takes the steps of `shard repair` and of the nodes.
    secured.store.execute(AcceptDamage(shard_id=1, node_id=1))
    secured.store.execute(EndDamage(shard_id=1, node_id=1, attempt=secured.store.snapshot().shard(1).owner(1).attempt))
    secured.store.begin_copy(1, 1, 2)
    assert secured.run("etcdmeta shard wait 1").code == 0
    secured.check_healthy()


@pytest.mark.long
def test_last_complete_copy_is_gone(any_site: OperatedSite) -> None:
    any_site.create(nodes=2)
    miss_writes(any_site)
    any_site.stop(1)
    status = any_site.check_row("The last complete copy is gone", node=1)
    assert "no operator" not in status.out
    assert (
        "--yes"
        in any_site.run_in_script("shard", "set-status", "1", "2", "active", "--force", "--reason", "r").messages
    )
    assert any_site.store.read_consistent().shard(1).owner(2).is_catching_up
    forced = any_site.follow(any_site.follow(status, "shard explain"), "active --force")
    for words in ("metrics.autogen", "all written since", "n1 (active) will be set to failed", "may lack points"):
        assert words in forced.messages
    any_site.start(1)  # its data differs now
    shard = any_site.store.read_consistent().shard(1)
    assert [(owner.node_id, owner.catch_up_attempt) for owner in shard.serving_owners()] == [(2, None)]
    any_site.follow(any_site.run("etcdmeta shard explain 1"), "shard repair")
    any_site.check_healthy()
    assert "may be missing: n2 was forced to active" in any_site.run_in_script("shard", "explain", "1").out


@pytest.mark.long
def test_forced_removal_names_the_emptied_shards(site: OperatedSite) -> None:
    (node,) = site.create(nodes=2, replicas=1)
    site.stop(node)
    removed = site.follow(site.run(f"etcdmeta node show {node}"), "--allow-last")
    assert re.search(r"shard 1 \([^)]*\) got an empty owner", removed.messages)
    emptied, other = site.run("etcdmeta shard explain 1 2 -o json").items
    assert [loss["cause"] for loss in emptied["dataLosses"]] == ["became the owner without a copy"]
    assert other["dataLosses"] == []


@pytest.mark.long
@pytest.mark.parametrize(("write", "read"), [("export", "import"), ("backup", "restore")])
def test_files_keep_catching_up_and_data_losses(site: OperatedSite, write: str, read: str) -> None:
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
    if read == "import":  # Former owners tell the new cluster of their files themselves.
        shard = shard.model_copy(update={"named_loss": 0})
    with MetaStore.open(site.etcd.endpoints, cluster=name, timeout=TIMEOUT) as store:
        assert store.snapshot().shard(1) == shard
        assert store.snapshot().node(2).uses_gate == (read == "restore")


@pytest.mark.long
def test_all_owners_failed(any_site: OperatedSite) -> None:
    nodes = any_site.create(nodes=2)
    for node in nodes:
        assert any_site.run(f"etcdmeta shard set-status 1 {node} failed --force --reason 'disk error'").code == 0
    any_site.check_row("All owners of a shard have failed", node=1)
    status = any_site.follow(any_site.run("etcdmeta health"), "shard status", code=11)
    steps = any_site.follow(status, "shard explain")
    for node in nodes:
        any_site.follow(steps, f"shard cancel 1 {node}")
    repaired = any_site.follow(steps, "shard repair", code=8)  # its second question, about the copy, gets no yes
    assert "this data is lost" in repaired.messages
    assert "earlier points may be missing" in repaired.messages
    any_site.follow(repaired, "shard repair")
    any_site.check_healthy()
