"""`plan apply` is interrupted, or the process that executes the plan changes."""

from __future__ import annotations

import os
import select
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.errors import Fenced
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.services.applier import PlanApplier
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.cli.commands.test_plan import SECONDS, PlanCluster, cluster, in_background, wait_for_note
from tests.cli.conftest import CliResult, press_ctrl_c
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.processes import Process
from tests.services.applying.plans import finishing_copies, make_draft

pytestmark = mostly_in_process

if TYPE_CHECKING:
    from etcdmeta.services.election import LeaderLock

__all__ = ["cluster"]


@contextmanager
def leading(store: MetaStore) -> Iterator[LeaderLock]:
    """Hold the leadership for plans, like an agent, but do not execute any."""
    from etcdmeta.services.election import LeaderLock

    lock = LeaderLock(store, "plans", holder="agent of node 9")
    assert lock.try_acquire(SECONDS)
    try:
        yield lock
    finally:
        lock.release()


@contextmanager
def running_agent(store: MetaStore) -> Iterator[None]:
    """Execute plans as the leader, like an agent."""
    with leading(store) as lock:
        applier = PlanApplier(store, lock.fence)
        thread = threading.Thread(target=applier.run)
        thread.start()
        try:
            yield
        finally:
            applier.stop()
            thread.join(SECONDS)
            assert not thread.is_alive()


def interrupt(cluster: PlanCluster, *arguments: str) -> CliResult:
    """Run a command in this process, and interrupt it when it first reports the progress of plan 1."""
    note = CliSession.note

    def note_and_interrupt(session: CliSession, text: str, level: str = "info") -> None:
        note(session, text, level)
        if text.startswith("plan 1: "):
            patch.undo()
            press_ctrl_c()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CliSession, "note", note_and_interrupt)
        return cluster.run(*arguments)


class Errors:
    """What a process has written to stderr."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stderr is not None
        self._stream = process.stderr.fileno()
        self.text = ""

    def read_until(self, text: str | None) -> str:
        """Read until this text appears; None: until the end."""
        deadline = time.monotonic() + SECONDS
        while text is None or text not in self.text:
            ready, _, _ = select.select([self._stream], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"no {text!r} in {self.text!r}"
            data = os.read(self._stream, 65536)
            if not data:
                assert text is None, f"no {text!r} in {self.text!r}"
                break
            self.text += data.decode()
        return self.text


@on_real_etcd
def test_ctrl_c_pauses_the_plan_if_this_process_executes_it(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with Process("plan", "apply", "1", "--yes", env=cluster.environ) as process:
        errors = Errors(process.process)
        errors.read_until("this process carries out plan 1; Ctrl-C pauses it")
        cluster.store.wait_for(lambda snapshot: snapshot.tables.progress, SECONDS)
        assert process.end() == 130
        assert "plan 1 is paused; to continue, from any machine: `etcdmeta plan apply 1`" in errors.read_until(None)
    plan = cluster.store.read_consistent().plan(1)
    assert (plan.state, plan.note) == (PlanState.PAUSED, "interrupted")
    with finishing_copies(cluster.store):
        resumed = cluster.run("apply", "1")
    assert (resumed.code, cluster.plan_state()) == (0, PlanState.DONE)
    assert cluster.counts() == dict.fromkeys(range(1, 5), 3)


@pytest.mark.long
def test_after_ctrl_c_the_plan_continues_on_the_agent(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with running_agent(cluster.store):
        result = interrupt(cluster, "apply", "1", "--yes")
        assert (result.code, "plan 1 continues on an agent" in result.err) == (130, True)
        assert cluster.plan_state() == PlanState.RUNNING
        with finishing_copies(cluster.store):
            cluster.store.wait_for(lambda snapshot: snapshot.plan(1).state == PlanState.DONE, SECONDS)


@pytest.mark.long
def test_pause_on_interrupt_option(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with running_agent(cluster.store):
        result = interrupt(cluster, "apply", "1", "--yes", "--pause-on-interrupt")
        assert (result.code, "plan 1 is paused" in result.err) == (130, True)
        assert cluster.plan_state() == PlanState.PAUSED


@pytest.mark.long
def test_ctrl_c_while_a_plan_is_aborting(cluster: PlanCluster) -> None:
    """The next leader completes the abort."""
    assert cluster.run("rebalance", "--detach", "--yes").code == 0
    with leading(cluster.store):  # so that the abort is not completed
        assert interrupt(cluster, "abort", "1", "--yes").code == 130
        assert cluster.plan_state() == PlanState.ABORTING
    assert cluster.run("abort", "1").code == 0, "it was confirmed before"
    assert cluster.plan_state() == PlanState.ABORTED


@pytest.mark.soak
def test_apply_only_watches_if_an_agent_is_the_leader(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with running_agent(cluster.store), finishing_copies(cluster.store):
        result = cluster.run("apply", "1", "--yes")
    assert (result.code, "this process carries out" in result.err) == (0, False)


@pytest.mark.long
@on_real_etcd
def test_apply_takes_over_when_the_agent_stops(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    cluster.store.read_consistent()  # so that its snapshot has the plan
    with (
        leading(cluster.store) as lock,
        in_background(cluster, "apply", "1", "--yes") as results,
        finishing_copies(cluster.store),
    ):
        cluster.store.wait_for(lambda snapshot: snapshot.plan(1).state == PlanState.RUNNING, SECONDS)
        assert not cluster.store.snapshot().tables.progress
        lock.release()
        cluster.store.wait_for(lambda snapshot: snapshot.plan(1).state == PlanState.DONE, SECONDS)
    assert results[0].code == 0
    assert "this process carries out plan 1" in results[0].err


@on_real_etcd
@pytest.mark.long
def test_lost_leadership_is_acquired_again(cluster: PlanCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = []
    run = PlanApplier.run

    def lost_once(self: PlanApplier) -> None:
        runs.append(self)
        if len(runs) == 1:
            raise Fenced("another process is the leader")
        run(self)

    monkeypatch.setattr(PlanApplier, "run", lost_once)
    assert cluster.run("rebalance").code == 0
    with finishing_copies(cluster.store):
        assert cluster.run("apply", "1", "--yes").code == 0
    assert len(runs) == 2


@pytest.mark.long
def test_other_running_plans_are_named_at_the_end(cluster: PlanCluster) -> None:
    first, second = cluster.shards[:2]
    for move in (Move(first, 1, 3), Move(second, 1, 4)):
        cluster.store.propose(make_draft(move))
    assert cluster.run("apply", "2", "--yes", "--detach").code == 0
    with finishing_copies(cluster.store, lambda shard, _: shard == first):
        result = cluster.run("apply", "1", "--yes")
    assert result.code == 0
    assert "plan 2 is still running; an agent continues, or `etcdmeta plan apply 2`" in result.err
    assert cluster.store.read_consistent().shard(second).owner(4) is not None, "the leader executes all plans"


def test_an_unexpected_error_ends_the_command(cluster: PlanCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(self: PlanApplier) -> None:
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(PlanApplier, "run", broken)
    result = cluster.run("rebalance", "--apply", "--yes")
    assert (result.code, "unexpected error: ZeroDivisionError: a defect" in result.err) == (1, True)


@pytest.mark.long
def test_apply_only_watches_if_connected_through_agents(cluster: PlanCluster, notes: list[str]) -> None:
    assert cluster.run("rebalance").code == 0
    cluster.store.read_consistent()  # so that its snapshot has the plan
    with serve_agent(cluster.store) as agent:
        through = {"ETCDMETA_ENDPOINTS": f"agent://{agent.address.removeprefix('agent://')}"}
        with in_background(cluster, "apply", "1", "--yes", env=through) as results:
            cluster.store.wait_for(lambda snapshot: snapshot.plan(1).state == PlanState.RUNNING, SECONDS)
            wait_for_note(notes, "connected through agents")
            with running_agent(cluster.store), finishing_copies(cluster.store):
                cluster.store.wait_for(lambda snapshot: snapshot.plan(1).state == PlanState.DONE, SECONDS)
    assert results[0].code == 0, results
    assert "connected through agents: this command only watches plan 1" in results[0].err


@pytest.mark.long
def test_the_result_is_the_same_if_the_agent_is_faster(cluster: PlanCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    start_plan = MetaStore.start_plan

    def return_late(store: MetaStore, plan_id: int, **options: object) -> object:
        plan = start_plan(store, plan_id, **options)
        store.wait_for(lambda snapshot: snapshot.plan(plan_id).has_ended, SECONDS)
        return plan

    monkeypatch.setattr(MetaStore, "start_plan", return_late)
    with running_agent(cluster.store), finishing_copies(cluster.store):
        assert "is done; 6 moves, 6 done" in cluster.run("decommission", "1", "--remove", "--apply", "--yes").out
        assert cluster.run("decommission", "2", "--remove").code == 0
        assert "is done; 6 moves, 6 done" in cluster.run("apply", "2", "--yes").out
