"""The rows of the table of troubles that concern plans and copies; see `tests.cli.test_troubles`."""

from __future__ import annotations

import time
from contextlib import suppress
from unittest.mock import Mock

import pytest

from etcdmeta.admin.plan_reporter import PlanReporter
from etcdmeta.errors import NodeNotFound, NodeRemoved
from etcdmeta.model.durations import DAY, HOUR, SECOND
from etcdmeta.model.entities import MAX_FAILED_COPIES
from etcdmeta.report.plan_review import describe_short_downtimes, describe_stalled_copy
from tests.cli.sites import (
    TIMEOUT,
    OperatedSite,
    _age_does_not_matter,
    any_site,
    secured,
    secured_etcd,
    site,
)
from tests.sizes import soak
from tests.store.worlds import wait_until

__all__ = ["_age_does_not_matter", "any_site", "secured", "secured_etcd", "site"]


def owners(site: OperatedSite, shard_id: int = 1) -> set[int]:
    return {owner.node_id for owner in site.store.read_consistent().shard(shard_id).owners}


@pytest.mark.long
def test_shard_without_owners(any_site: OperatedSite) -> None:
    (node,) = any_site.create(nodes=2, replicas=1)
    any_site.store.remove_owner(1, node, force=True, reason="a mistake", allow_last=True)
    status = any_site.check_row("A shard has lost its last owner", node=node)
    assert "`etcdmeta shard repair 1`" in any_site.run("etcdmeta group create metrics --at now").messages
    repaired = any_site.follow(any_site.follow(status, "shard explain"), "shard repair")
    assert "no node owns shard 1 (metrics.autogen, " in repaired.messages
    any_site.check_healthy()


def test_forced_removal_names_the_lost_data_and_assigns_empty_owners(site: OperatedSite) -> None:
    (node,) = site.create(nodes=2, replicas=1)
    site.stop(node)
    removed = site.run(f"etcdmeta node remove {node} --force --allow-last --reason mistake")
    assert "no other node has the data of shard 1 (metrics.autogen, " in removed.messages
    site.check_healthy()


@pytest.mark.long
@pytest.mark.parametrize("verb", ["drain", soak("remove")])
def test_overlapping_drains_use_the_free_nodes(site: OperatedSite, verb: str) -> None:
    """Both owners of a shard leave, and so does the first target."""
    site.create(nodes=2)
    for number in (3, 4, 5):
        site.start(number)
    screens = [site.run(f"etcdmeta node {verb} {node} --detach") for node in (1, 2, 3)]
    assert [screen.code for screen in screens] == [0, 0, 0]
    assert site.store.read_consistent().plan_moves(1)[0].to_node == 3
    for screen in screens[:2]:
        site.follow(screen, "plan apply")
    assert owners(site) == {4, 5}
    assert [plan.state for plan in site.store.read_consistent().plans()] == ["done", "done"]
    site.check_healthy()
    for number in (1, 2, 3):
        with suppress(NodeRemoved, NodeNotFound):  # after `node remove`
            site.stop(number)


@pytest.mark.long
def test_overlapping_drains_without_a_free_node(any_site: OperatedSite) -> None:
    any_site.create(nodes=1, replicas=1, services=("plans",))
    any_site.start(2)
    any_site.transfer.hanging.add((1, 1))
    started = any_site.run("etcdmeta node drain 1 --detach")
    any_site.store.wait_for(lambda snapshot: snapshot.shard(1).owner(2), TIMEOUT)
    any_site.run("etcdmeta node drain 2 --detach")
    any_site.store.wait_for(lambda snapshot: not snapshot.shard(1).owner(2), TIMEOUT)
    status = any_site.check_row("Two drains overlap, and no node is free", node=1)
    assert "add a node" in any_site.follow(status, "plan show").messages
    any_site.start(3)
    any_site.follow(started, "plan apply")
    assert owners(any_site) == {3}
    any_site.check_healthy()


@pytest.mark.long
@pytest.mark.parametrize("give_up", [soak(False), True])
def test_nobody_can_copy(any_site: OperatedSite, give_up: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("etcdmeta.model.health.COPY_STALL_TIMEOUT", 0)
    any_site.create(nodes=1, replicas=1, services=("plans",))
    any_site.store.add_node("db-2:8088")
    started = any_site.run("etcdmeta node drain 1 --detach --yes")
    assert "no agent runs on n2 (db-2:8088): nothing is copied" in started.messages
    any_site.store.wait_for(lambda snapshot: snapshot.shard(1).owner(2), TIMEOUT)
    snapshot = any_site.store.snapshot()
    assert "n2 reports no progress" in describe_stalled_copy(snapshot, snapshot.plan_moves(1), time.time_ns() + HOUR)[0]
    shown = any_site.follow(any_site.check_row("A plan waits, because no node can copy", node=2), "plan show")
    if give_up:
        any_site.follow(shown, "plan abort")
    else:
        any_site.start(2)
        any_site.follow(shown, "plan apply")
    assert owners(any_site) == {1 if give_up else 2}
    any_site.check_healthy()


@pytest.mark.long
def test_node_that_has_just_gone_down(site: OperatedSite) -> None:
    source, node = site.create(nodes=2)
    site.start(3, services=("downtime",))
    site.stop(node)
    site.store.wait_for(lambda snapshot: snapshot.node(node).down_since, TIMEOUT)
    question = site.run("etcdmeta shard repair").messages.partition("Continue?")[0]
    assert f"node {node} (db-{node}:8088) has been down for only " in question
    assert f"cause: n{node} is down (1)" in question
    assert describe_short_downtimes(site.store.snapshot(), {node}, time.time_ns() + DAY) == []
    refused = site.run(f"etcdmeta shard copy 1 --from {source} --to {node}")
    assert (refused.code, "is down" in refused.messages, owners(site)) == (4, True, {source, 3})


@pytest.mark.long
@pytest.mark.parametrize("through_agent", [False, soak(True)])
def test_no_agent_runs_the_service_plans(site: OperatedSite, through_agent: bool) -> None:
    site.create(nodes=1, replicas=1)
    site.start(2)
    site.transfer.hanging.add((1, 1))
    flags = f"--endpoints agent://{site.store.snapshot().liveness(1).agent_address}" if through_agent else ""
    started = site.run(f"etcdmeta node drain 1 --detach {flags}")
    assert "no agent runs the service 'plans'" in started.messages
    assert "an agent carries it out" not in started.messages
    site.start(3, services=("plans",))
    again = f"etcdmeta plan apply 1 --detach {flags}"
    wait_until(lambda: "an agent carries it out" in site.run(again).messages, "the new agent runs the service")


@pytest.mark.long
def test_the_copy_of_a_drain_fails(site, monkeypatch):
    store, clock, operator = site.store, Mock(wraps=time), Mock()
    site.create(nodes=1, replicas=1)
    for weeks in range(1, 4):
        store.create_shard_group("metrics", "autogen", at=time.time_ns() - 7 * weeks * DAY)
    store.add_node("db-2:8088")
    site.run("etcdmeta node drain 1 --detach")
    monkeypatch.setattr("etcdmeta.admin.plan_reporter.time", clock)
    monkeypatch.setattr("etcdmeta.report.plan_progress.time", clock)
    clock.monotonic.return_value = 0
    reporter = PlanReporter(operator)

    def has_estimate(after):
        clock.monotonic.return_value += after
        snapshot = store.read_consistent()
        last_change = max(owner.since or 0 for _, _, owner in snapshot.shards_of(None))
        clock.time_ns.return_value = last_change + after * SECOND
        reporter.update(snapshot, snapshot.plan(1))
        return operator.show_progress.call_args.args[1].endswith(" left")

    assert not has_estimate(after=0)
    for shard in (2, 3, 4):
        store.begin_copy(shard, 1, 2)
        store.finish_copy(shard, 2, store.snapshot().shard(shard).last_attempt)
        store.remove_owner(shard, 1)
    assert [has_estimate(after=1), has_estimate(after=30)] == [True, False]
    for failures in range(1, MAX_FAILED_COPIES + 1):
        store.begin_copy(1, 1, 2)
        assert has_estimate(after=1) == (failures == 1)
        store.fail_owner(1, 2, "disk full")
        assert not has_estimate(after=1)
        if failures in (1, MAX_FAILED_COPIES):
            status = site.run("etcdmeta shard status")
            assert status.code == 10
            for screen in (status, site.follow(site.follow(status, "plan show"), "shard explain")):
                assert (
                    f"Plan 1 {'has failed copies' if failures == 1 else 'is blocked'}: n2"
                    in screen.out.partition("Next")[2]
                )
            site.check_no_circle({}, "shard status")
    assert "blocked" in site.run("etcdmeta plan list").out
    assert "add a node" in site.run("etcdmeta plan show 1 -o json").items[0]["obstacles"][0]
