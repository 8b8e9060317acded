"""``etcdmeta plan``: creates, shows, runs, pauses, aborts, verifies and undoes plans."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from etcdmeta.admin import plan_reporter
from etcdmeta.embedded import Cluster
from etcdmeta.model.plans import PlanState
from etcdmeta.model.states import NodeState
from etcdmeta.services.scheduler import RetryPolicy
from etcdmeta.store import MetaStore
from tests.cli.conftest import FORMATS, Cli, CliResult, timing_out
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.stored_keys import read_keys
from tests.services.applying.plans import HOUR, finishing_copies, owner_statuses
from tests.store.worlds import wait_until

pytestmark = mostly_in_process

SECONDS = 30.0


@dataclass(frozen=True)
class PlanCluster:
    """Nodes 1 and 2 own six shards of ``metrics.autogen`` with two owners each; nodes 3 and 4 own nothing."""

    cli: Cli
    store: MetaStore
    environ: dict[str, str]
    shards: list[int]

    def run(self, *arguments: str, **more: object) -> CliResult:
        """Run ``etcdmeta plan`` with these arguments."""
        return self.cli("plan", *arguments, **more)

    def plan_state(self, number: int = 1) -> PlanState | str:
        return self.store.read_consistent().plan(number).state

    def layout(self) -> list[dict[int, str]]:
        snapshot = self.store.read_consistent()
        return [owner_statuses(snapshot, shard) for shard in self.shards]

    def counts(self) -> dict[int, int]:
        return {node_id: owned for node_id, owned in self.store.read_consistent().owner_counts().items() if owned}


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> Iterator[PlanCluster]:
    environ = {"ETCDMETA_ENDPOINTS": ",".join(etcd_cluster.endpoints), "ETCDMETA_CLUSTER": etcd_prefix}
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, actor="tester@here") as store:
        for number, zone in ((1, "a"), (2, "b")):
            store.add_node(f"db-{number}:8088", labels={"zone": zone})
        store.create_database("metrics", replicas=2, group_duration="1h")
        groups = [store.create_shard_group("metrics", "autogen", hour * HOUR) for hour in range(6)]
        for number, zone in ((3, "a"), (4, "b")):
            store.add_node(f"db-{number}:8088", labels={"zone": zone})
        yield PlanCluster(etcd_cli, store, environ, [group.shards[0].id for group in groups])


@contextmanager
def in_background(cluster: PlanCluster, *arguments: str, **more: object) -> Iterator[list[CliResult]]:
    """Run ``etcdmeta plan`` in a thread while the block runs. Afterwards the list contains its result."""
    results: list[CliResult] = []
    thread = threading.Thread(target=lambda: results.append(cluster.run(*arguments, **more)))
    thread.start()
    try:
        yield results
    finally:
        thread.join(SECONDS)
        assert not thread.is_alive()


def wait_for_note(notes: list[str], text: str) -> None:
    wait_until(lambda: any(text in note for note in notes), f"a command prints {text!r}", SECONDS)


@pytest.mark.long
def test_a_new_plan_takes_active_plans_into_account_and_names_proposed_ones(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").lines[0] == "plan 1 (rebalance) is proposed: 6 moves, 6 waiting"
    again = cluster.run("rebalance", "--dry-run")
    assert again.lines[0] == "draft of a plan (rebalance), not stored: 6 moves"
    named = "plan 1 (rebalance, 6 moves) is proposed as well, and this plan does not take it into account"
    assert named in again.err
    assert cluster.run("apply", "1", "--yes", "--detach").code == 0
    again = cluster.run("rebalance")
    assert again.lines[0] == "nothing to move"
    active = "plan 1 (rebalance, 6 moves) is active; this plan assumes that it will be completed"
    assert active in again.err
    found = json.loads(cluster.run("rebalance", "-o", "json").out)
    assert active in found["warnings"]
    assert found["items"][0]["balance"]["mostBefore"] == found["items"][0]["balance"]["leastBefore"] == 3


@on_real_etcd
def test_a_plan_is_created_shown_and_executed(cluster: PlanCluster) -> None:
    created = cluster.run("rebalance", "--reason", "two more nodes", "--at-once", "3")
    assert created.code == 0
    assert created.lines[0] == "plan 1 (rebalance) is proposed: 6 moves, 6 waiting"
    assert created.lines[-1] == "Next: etcdmeta plan apply 1"
    (item,) = cluster.run("list", "-o", "json").items
    assert (item["id"], item["state"], item["reason"]) == ("1", "proposed", "two more nodes")
    assert item["limits"] == {"perTarget": 2, "perSource": 2, "atOnce": 3}
    assert item["moveList"] is None
    assert cluster.run("verify", "1").code == 10, "the moves are not done yet"
    with finishing_copies(cluster.store):
        result = cluster.run("apply", "1", "--yes")
    assert (result.code, result.out.startswith("plan 1 (rebalance) is done; 6 moves, 6 done")) == (0, True), result
    assert "this process carries out plan 1" in result.err
    assert cluster.counts() == dict.fromkeys(range(1, 5), 3)
    verified = cluster.run("verify", "1", "-o", "json")
    assert (verified.code, verified.json["summary"]["verdict"], len(verified.items)) == (0, "ok", 6)
    (shown,) = cluster.run("show", "1", "-o", "json").items
    assert shown["moveStates"] == {"done": 6}
    assert [move["state"] for move in shown["moveList"]] == ["done"] * 6
    again = cluster.run("apply", "1")
    assert (again.code, "plan 1 (rebalance) is done" in again.out) == (0, True), (
        "applying a plan that is done is not an error"
    )


@pytest.mark.long
def test_progress_is_one_line_on_a_terminal(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with finishing_copies(cluster.store):
        result = cluster.run("apply", "1", "--yes", terminal=True)
    assert result.code == 0
    drawn = result.err.split("\r\x1b[K")
    assert any(line.startswith("plan 1: 6 of 6 moves done") for line in drawn)
    assert drawn[-1].startswith("the files of 3 shards stay on n1, n2"), "the line is removed before the last note"
    quiet = cluster.run("apply", "1", "-q")
    assert (quiet.code, quiet.out, quiet.err) == (0, "", "")


@pytest.mark.long
def test_nothing_to_move(cluster: PlanCluster) -> None:
    result = cluster.run("replication")
    assert (result.code, result.lines[0]) == (0, "nothing to move")
    (item,) = cluster.run("replication", "metrics.autogen", "-o", "json").items
    assert (item["id"], item["state"], item["moves"]) == (None, "draft", 0)
    assert cluster.run("list", "-o", "json").items == []


@pytest.mark.soak
def test_apply_option(cluster: PlanCluster) -> None:
    with finishing_copies(cluster.store):
        result = cluster.run("rebalance", "--apply", "--yes", "-o", "json")
    (item,) = result.items
    assert (result.code, item["id"], item["state"], len(item["moveList"])) == (0, "1", "done", 6)


@pytest.mark.long
def test_a_dry_run_writes_nothing(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    before = read_keys(cluster.store)
    for arguments in (("rebalance",), ("decommission", "1", "--remove", "--apply"), ("replication", "metrics")):
        result = cluster.run(*arguments, "--dry-run", "-o", "json")
        assert (result.code, result.json["kind"]) == (0, "MovePlanList"), arguments
        assert [item["id"] for item in result.items] == [None]
    drained = cluster.run("decommission", "1", "--dry-run", "-o", "json")
    written = drained.json["summary"]["dryRun"]["written"]
    assert [row["action"] for row in written] == ["put", "put"]
    for arguments, command in ((("apply", "1"), "start plan"), (("abort", "1"), "abort plan")):
        result = cluster.run(*arguments, "--dry-run", "-o", "json")
        assert (result.code, result.json["kind"], result.items[0]["command"]) == (0, "PlanList", command)
    assert cluster.run("pause", "1", "--dry-run").code == 4, "it is not running"
    table = cluster.run("rebalance", "--dry-run")
    assert "  expects  state/plan/" in table.out
    assert "dry run: nothing was written" in table.err
    assert read_keys(cluster.store) == before


@pytest.mark.soak
def test_detach_option(cluster: PlanCluster) -> None:
    result = cluster.run("rebalance", "--detach", "--yes")
    assert (result.code, "plan 1 (rebalance) is running" in result.out) == (0, True)
    assert "nothing carries out plan 1: start one, or run `etcdmeta plan apply 1`" in result.err
    assert cluster.plan_state() == PlanState.RUNNING
    assert cluster.run("pause", "1", "--reason", "not now").code == 0
    assert cluster.store.read_consistent().plan(1).note == "not now"
    assert cluster.run("apply", "1", "--yes", "--detach").code == 0
    assert cluster.plan_state() == PlanState.RUNNING


@pytest.mark.long
@on_real_etcd
def test_apply_ends_when_the_plan_is_paused(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    with in_background(cluster, "apply", "1", "--yes") as results:
        cluster.store.wait_for(lambda snapshot: snapshot.tables.progress, SECONDS)
        assert cluster.run("pause", "1", "--reason", "lunch").code == 0
    assert results[0].code == 8
    assert "plan 1 (rebalance) is paused: lunch" in results[0].out
    assert "to continue it: `etcdmeta plan apply 1`" in results[0].err
    with finishing_copies(cluster.store):
        assert cluster.run("apply", "1", "--yes").code == 0


@pytest.mark.long
def test_timeout(cluster: PlanCluster) -> None:
    with timing_out(after="no agent runs"):
        result = cluster.run("rebalance", "--apply", "--yes", "--timeout", "1m")
    assert result.code == 124
    assert "plan 1 is still running" in result.err
    assert result.err.count("no agent runs on n3 (db-3:8088), n4 (db-4:8088): nothing is copied") == 1
    assert cluster.plan_state() == PlanState.RUNNING


@on_real_etcd
def test_abort(cluster: PlanCluster) -> None:
    before = cluster.layout()
    with in_background(cluster, "rebalance", "--apply", "--yes") as results:
        cluster.store.wait_for(lambda snapshot: snapshot.tables.progress, SECONDS)
        asked = cluster.run("abort", "1")
        assert (asked.code, "add --yes" in asked.err) == (2, True)
        assert "will be cancelled" in asked.err
        assert cluster.run("abort", "1", terminal=True, stdin="n\n").code == 130
        assert cluster.plan_state() == PlanState.RUNNING
        aborted = cluster.run("abort", "1", "--yes", "--reason", "enough")
    assert (aborted.code, "plan 1 (rebalance) is aborted: enough" in aborted.out) == (0, True), aborted
    assert results[0].code == 8
    assert cluster.layout() == before
    moves = cluster.run("show", "1", "-o", "json").items[0]["moves"]
    shown = cluster.run("show", "1").out
    assert f"{moves} moves, {moves} left" in shown, "no move is waiting any more"
    assert "waiting" not in shown
    assert cluster.run("abort", "1").code == 0, "aborting it again is not an error"
    assert cluster.run("apply", "1").code == 4
    assert cluster.run("verify", "1").code == 0


@pytest.mark.long
@on_real_etcd
def test_undo(cluster: PlanCluster) -> None:
    before = cluster.layout()
    with finishing_copies(cluster.store):
        assert cluster.run("rebalance", "--apply", "--yes").code == 0
        assert cluster.run("undo", "1", "--apply", "--yes").code == 0
    assert cluster.layout() == before
    assert [cluster.plan_state(1), cluster.plan_state(2)] == [PlanState.UNDONE, PlanState.DONE]
    again = cluster.run("undo", "1")
    assert (again.code, "undone by plan 2" in again.err) == (4, True)
    assert cluster.run("verify", "1").code == 0


@pytest.mark.soak
def test_decommission_and_remove_a_node(cluster: PlanCluster) -> None:
    asked = cluster.run("decommission", "db-1:8088", "--remove", "--apply")
    assert asked.code == 2
    assert "this removes node 1 (db-1:8088) for good, after 6 moves to other nodes" in asked.err
    assert cluster.run("list", "-o", "json").items == [], "nothing is stored before the confirmation"
    assert cluster.run("decommission", "1", "--remove").code == 0, "a plan that does not start needs no confirmation"
    assert "for good" in cluster.run("apply", "1").err
    with finishing_copies(cluster.store):
        assert cluster.run("apply", "1", "--yes").code == 0
    assert cluster.store.read_consistent().node(1).state == NodeState.REMOVED
    assert 1 not in cluster.counts()


@pytest.mark.soak
def test_replication_after_a_change_of_the_policy(cluster: PlanCluster) -> None:
    assert cluster.cli("rp", "alter", "metrics.autogen", "--replicas", "3").code == 0
    with finishing_copies(cluster.store):
        assert (
            cluster.run("replication", "metrics", "--apply", "--yes", "--per-node", "5", "--per-source", "5").code == 0
        )
    assert {len(found) for found in cluster.layout()} == {3}


@pytest.mark.long
def test_the_reasons_of_a_delay_are_printed(
    cluster: PlanCluster, monkeypatch: pytest.MonkeyPatch, notes: list[str]
) -> None:
    monkeypatch.setattr(plan_reporter, "SECONDS_BEFORE_REASONS", 0.0)
    assert cluster.run("rebalance").code == 0
    for node_id in (3, 4):  # so that no shard can move there
        cluster.store.drain_node(node_id)
    with in_background(cluster, "apply", "1", "--yes"):
        wait_for_note(notes, "plan 1 is waiting: ")
        assert "Next: etcdmeta shard explain" in cluster.run("show", "1").out
        cluster.store.pause_plan(1)
    (reasons,) = {text for text in notes if text.startswith("plan 1 is waiting: ")}
    assert "node 3 is draining and takes no shards (3 moves)" in reasons
    assert "node 4 is draining and takes no shards (3 moves)" in reasons
    blocked = cluster.run("verify", "1")
    assert (blocked.code, "6 blocked" in blocked.out) == (10, True)


@pytest.mark.soak
def test_a_failed_copy_is_reported(cluster: PlanCluster, monkeypatch: pytest.MonkeyPatch, notes: list[str]) -> None:
    def retry_when_reported(*_: object) -> float:
        wait_for_note(notes, "copy failed")
        return 0.0

    monkeypatch.setattr(RetryPolicy, "delay_after", retry_when_reported)
    with in_background(cluster, "rebalance", "--apply", "--yes", "--at-once", "1") as results:
        wait_for_note(notes, "plan 1: 0 of 6")  # earlier failures are only counted
        shard, node = cluster.store.wait_for(lambda s: next(iter(s.tables.progress.keys()), None), SECONDS)
        cluster.store.fail_owner(shard, node, "disk full", attempt=1)
        with finishing_copies(cluster.store):
            cluster.store.wait_for(lambda snapshot: snapshot.plan(1).has_ended, SECONDS)
    assert results[0].code == 0
    assert f"shard {shard} to node {node}: copy failed: disk full" in results[0].err


def test_verify_finds_drift(cluster: PlanCluster) -> None:
    with finishing_copies(cluster.store):
        assert cluster.run("rebalance", "--apply", "--yes").code == 0
    move = cluster.store.read_consistent().plan_moves(1)[0]
    cluster.store.remove_owner(move.shard_id, move.to_node, force=True, reason="sold")
    result = cluster.run("verify", "1", "-o", "json")
    assert (result.code, result.json["summary"]["byAgreement"]) == (10, {"drifted": 1, "done": 5})
    cluster.store.fail_owner(move.shard_id, find_owner(cluster, move.shard_id), "lost", force=True)
    gone = cluster.run("verify", "1", "-o", "json")
    assert (gone.code, gone.json["summary"]["unserved"]) == (11, [str(move.shard_id)])
    assert cluster.run("verify", "1", "--max-age", "1ns").code == 12


def find_owner(cluster: PlanCluster, shard_id: int) -> int:
    (node_id,) = owner_statuses(cluster.store.read_consistent(), shard_id)
    return node_id


@pytest.mark.long
def test_two_plans_cannot_move_the_same_shard(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    assert cluster.run("rebalance").code == 0
    assert cluster.run("apply", "1", "--yes", "--detach").code == 0
    refused = cluster.run("apply", "2", "--yes")
    assert (refused.code, "plan 1 (rebalance) is running and moves shard" in refused.err) == (4, True)
    assert [item["id"] for item in cluster.run("list", "--active", "-o", "json").items] == ["1", "2"]


@pytest.mark.soak
def test_at_generation(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    proposed = cluster.store.read_consistent().generation
    with finishing_copies(cluster.store):
        assert cluster.run("apply", "1", "--yes").code == 0
    then = cluster.run("show", "1", "--at-generation", str(proposed), "-o", "json")
    assert (then.items[0]["state"], then.items[0]["moveStates"]) == ("proposed", {"waiting": 6})
    assert cluster.run("list", "--at-generation", str(proposed), "-o", "json").items[0]["state"] == "proposed"
    assert cluster.run("list", "--at-generation", str(proposed - 1), "-o", "json").items == []
    assert cluster.run("verify", "1", "--at-generation", str(proposed)).code == 2, "verify only works for the present"


@pytest.mark.parametrize("forms", FORMATS)
@pytest.mark.soak
def test_every_format(cluster: PlanCluster, forms: tuple[str, ...]) -> None:
    assert cluster.run("rebalance").code == 0
    for verb in (("list",), ("show", "1"), ("show", "1", "--moves"), ("verify", "1")):
        for kind in forms:
            result = cluster.run(*verb, "-o", kind)
            assert (result.code, bool(result.out)) == (10 if verb[0] == "verify" else 0, True), (verb, kind)


@pytest.mark.long
def test_names_and_moves_of_plans(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    assert cluster.run("list", "-o", "name").out == "1\n"
    moves = cluster.run("show", "1", "--moves", "-o", "json")
    assert (moves.json["kind"], len(moves.items), moves.items[0]["planId"]) == ("MoveList", 6, "1")
    assert cluster.run("rebalance").code == 0
    both = cluster.run("show", "1", "2", "1", "--moves", "-o", "jsonl").lines
    assert [json.loads(line)["planId"] for line in both] == ["1"] * 6 + ["2"] * 6
    assert cluster.run("show", "1", "2").out.count("is proposed: 6 moves") == 2


WRONG = [
    (("show", "9"), 3), (("show", "x"), 2), (("show",), 2), (("apply", "9"), 3), (("pause", "9"), 3),
    (("abort", "9"), 3), (("undo", "9"), 3), (("verify", "9"), 3), (("decommission", "9"), 3), (("decommission",), 2),
    (("replication", "nope"), 3), (("replication", "metrics.nope"), 3), (("rebalance", "--at-once", "0"), 2),
    (("rebalance", "--apply", "--detach"), 2),
    (("pause", "1"), 4), (("undo", "1"), 4), (("verify", "1", "--max-age", "soon"), 2),
]  # fmt: skip


@pytest.mark.long
def test_errors(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    for arguments, code in WRONG:
        result = cluster.run(*arguments)
        assert (result.code, result.out) == (code, ""), arguments


def test_without_a_cluster(etcd_cli: Cli) -> None:
    for arguments in (("list",), ("rebalance",), ("show", "1"), ("apply", "1")):
        assert etcd_cli("plan", *arguments).code == 3


@pytest.mark.long
def test_whatever_moves_or_deletes_data_shows_extent_and_cause_and_asks(cluster: PlanCluster) -> None:
    assert cluster.run("rebalance").code == 0
    assert cluster.cli("rp", "alter", "metrics.autogen", "--replicas", "3").code == 0
    uneven = "makes 6 copies of shards on n3, n4 and deletes 6 copies on n1, n2; cause: the shards are not spread"
    drained = "makes 6 copies of shards on n3 and deletes 6 copies on n1; cause: all shards must leave n1"
    before = cluster.store.read_consistent().generation
    for command, question in {
        "plan apply 1": uneven,
        "plan rebalance --detach": uneven,
        "plan decommission 1 --apply": drained,
        "node drain 1": drained,
        "node remove 1": drained,
        "node replace 1 3": drained,
        "plan replication --apply": "makes 6 copies of shards on n3, n4; cause: shards have more or fewer copies",
        "shard repair": "cause: fewer owners than the policy wants (6); no agent runs on n3 (db-3:8088), n4",
        "rp alter metrics.autogen --duration 1d": "retention deletes 6 shard groups of metrics.autogen (1970-01-01",
    }.items():
        asked = cluster.cli(*command.split(), "--timeout", "30s", terminal=True, stdin="n\n")
        assert (asked.code, question in " ".join(asked.err.split())) == (130, True), asked.err
        if command.startswith(("node re", "rp alter")):
            assert cluster.cli(*command.split()).code == 2, "what cannot be undone needs --yes in a script"
    assert cluster.store.read_consistent().generation == before


@pytest.mark.long
def test_without_a_terminal_a_plan_shows_its_extent_and_starts(cluster: PlanCluster) -> None:
    with finishing_copies(cluster.store):
        assert cluster.run("rebalance").code == 0
        for command in ("plan apply 1", "plan undo 1 --apply", "plan rebalance --apply", "node drain 1 --detach"):
            result = cluster.cli(*command.split())
            assert (result.code, "the plan makes" in result.err) == (0, True), result
    assert [cluster.store.read_consistent().plan(n).state for n in (1, 2, 3, 4)] == [
        "undone",
        "done",
        "done",
        "running",
    ]


@pytest.mark.soak
def test_new_precreated_repaired_and_drained_shards_are_spread_over_zones(etcd_cli: Cli, etcd_store: MetaStore) -> None:
    for number, zone in enumerate("aabbcc", 1):
        etcd_store.add_node(f"db-{number}:8088", labels={"zone": zone})
    etcd_store.create_database("metrics", replicas=2)
    for command in ("group create metrics --at now", "group precreate --ahead 8d"):
        assert etcd_cli(*command.split()).code == 0
    assert etcd_cli("plan", "rebalance").lines[0] == "nothing to move"
    with finishing_copies(etcd_store):
        for command in ("node remove 1 --force --reason lost", "shard repair", "node drain 3"):
            assert etcd_cli(*command.split(), "--yes").code == 0
            snapshot = etcd_store.read_consistent()
            shards = [shard for group in snapshot.groups() for shard in group.shards]
            assert len(shards) >= 6
            for shard in shards:
                assert len({snapshot.node(owner.node_id).zone() for owner in shard.owners}) == len(shard.owners)
