"""What the screens advise about a disk above the high watermark, and about a node with too few shards."""

import pytest

from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.records import keys
from etcdmeta.report.disk_advice import find_rebalance_warnings
from etcdmeta.report.shard_json import make_status_listing
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.verdicts import judge, list_reasons, list_steps, tolerate
from tests.report.disk_snapshots import GIB, POLICY, cluster_with, fill, weigh
from tests.report.plan_snapshots import plan_record, put_plan
from tests.report.snapshots import DAY, NOW, SNAPSHOT_INFO, owner
from tests.report.test_damage import change_node, view_of
from tests.report.test_storage_problems import report

REBALANCE, DELETE_1 = "plan rebalance", "cluster delete-files 1"
AGAIN, NO_ROOM = "Afterwards, delete the files again", "Add a node, enlarge the disk, or shorten"


def filling(**percent):
    """Nodes 1 to 3 own 20 shards each; node 4 owns shards 61 to 80. Node 1 is above the high watermark."""
    percents = {"n1": 93, "n2": 30, "n3": 30, "n4": 30} | percent
    return fill(cluster_with(20, 20, 20, 20), {int(name[1:]): value for name, value in percents.items()})


def with_leftovers(cluster, shards=tuple(range(61, 71)), problem="", **fields):
    batch = LeftoverBatch(shards=shards, problem=problem, delete_at=NOW + DAY)
    cluster.put(keys.leftovers(1), Leftovers(node_id=1, epoch=1, batches=(batch,), grace=DAY, **fields))
    return cluster


def with_plan(cluster, state):
    put_plan(cluster, plan_record(state=state), [Move(shard_id, 1, 2) for shard_id in range(1, 7)])
    return cluster


def on_every_node():
    cluster = cluster_with(0, 0, replicas=2)
    cluster.group(1, POLICY, NOW - 9 * DAY, {number: [owner(1), owner(2)] for number in range(1, 11)}, length=DAY)
    return fill(cluster, {1: 93, 2: 30})


def troubles_of(cluster):
    found = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW).findings
    return [trouble for trouble in found if trouble.kind in (TroubleKind.STORAGE, TroubleKind.DISK_NEARLY_FULL)]


def assess(cluster):
    troubles = troubles_of(cluster)
    return (judge(troubles), list_reasons(troubles)), list_steps(troubles)


@pytest.mark.parametrize("problem", [None, *StorageProblemKind])
def test_a_lenient_verdict_does_not_count_disks_and_storage(problem):
    cluster = report(filling(), problem, 1) if problem else filling()
    troubles = troubles_of(cluster)
    assert (judge(troubles), judge(tolerate(troubles))) == ("degraded", "ok")
    assert list_steps(tolerate(troubles)) == list_steps(troubles)


# The cluster, and for each step its command or words of its text.
PHASES = {
    "others have room": (filling, [REBALANCE, DELETE_1]),
    "proposed": (lambda: with_plan(filling(), PlanState.PROPOSED), ["plan apply 3", DELETE_1]),
    "running": (lambda: with_plan(filling(), PlanState.RUNNING), ["plan apply 3", DELETE_1]),
    "paused": (lambda: with_plan(filling(), PlanState.PAUSED), ["plan apply 3", DELETE_1]),
    "moved": (lambda: with_leftovers(filling()), [DELETE_1]),
    "too few moved": (lambda: with_leftovers(filling(n1=99), shards=(61,)), [DELETE_1, REBALANCE, AGAIN]),
    "one has moved, one not": (
        lambda: with_leftovers(filling(n2=95)),
        ["cluster delete-files 1 2", REBALANCE, AGAIN],
    ),
    "being deleted": (lambda: with_leftovers(filling(), due=tuple(range(61, 71))), ["cluster files"]),
    "not handed over": (lambda: with_leftovers(filling(), problem="no answer"), ["cluster files"]),
    "just deleted": (lambda: fill(with_leftovers(filling(), shards=()), {1: 93}, revision=1), ["Look again"]),
    "no room": (lambda: filling(n2=89, n3=89, n4=89), [NO_ROOM]),
    "replicas forbid it": (on_every_node, [NO_ROOM]),
    "other files": (lambda: fill(filling(), {1: 93}, database_bytes=GIB), ["are not the database's"]),
    "draining": (lambda: change_node(filling(), 1, state="draining"), ["node drain 1", DELETE_1]),
    "two nodes": (lambda: filling(n2=95), [REBALANCE, "cluster delete-files 1 2"]),
    "full": (lambda: report(filling(n1=100), StorageProblemKind.FULL, 1), ["Free space there", REBALANCE, DELETE_1]),
    "hangs": (lambda: report(filling(), StorageProblemKind.HANGS, 1), ["Check its disk"]),
}


@pytest.mark.parametrize("phase", PHASES)
def test_health_has_one_finding_and_the_steps_that_are_due(phase):
    make, expected = PHASES[phase]
    (verdict, reasons), advice = assess(make())
    assert (verdict, len(reasons)) == ("degraded", 1)
    assert len(advice) == len(expected), advice
    for step, words in zip(advice, expected, strict=True):
        assert step.command == f"etcdmeta {words}" if step.command else words in step.remark, advice


@pytest.mark.parametrize(("percent", "says_wait"), [(73, True), (90, True), (91, False), (None, False)])
def test_a_disk_that_is_called_full_but_has_room_is_no_reason_to_act_at_once(percent, says_wait):
    """The report outlasts its cause by some seconds, just when the operator checks whether the last step has helped."""
    cluster = cluster_with(20, 20) if percent is None else filling(n1=percent)
    (verdict, _), (first, *_) = assess(report(cluster, StorageProblemKind.FULL, 1))
    assert verdict == "degraded"
    assert ("wait 10 s and look again" in first.remark) is says_wait
    assert ("Free space there" in first.remark) is not says_wait


def test_the_low_watermark_is_no_trouble():
    assert assess(filling(n1=90)) == (("ok", []), [])
    assert view_of(filling(n1=90)).advise() == []


def test_the_fullest_disk_is_named_first():
    (_, reasons), _ = assess(filling(n2=95))
    assert reasons == ["disk above the high watermark: n2 (95 %), n1 (93 %)"]


def test_a_node_with_two_troubles_is_shown_once(monkeypatch):
    monkeypatch.setattr("time.time_ns", lambda: NOW)
    cluster = report(filling(n1=30, n2=93), StorageProblemKind.HANGS, 1)
    flapping = cluster.snapshot().liveness(1).model_copy(update={"interruptions": (NOW - 3, NOW - 2, NOW - 1)})
    cluster.put(keys.liveness(1), flapping)
    _, advice = assess(cluster)
    assert [step.command for step in advice].count("etcdmeta node show 1") == 1


def test_a_rebalance_warns_of_a_disk_that_it_does_not_relieve():
    assert find_rebalance_warnings(filling().snapshot(), NOW) == []
    (stuck,) = find_rebalance_warnings(on_every_node().snapshot(), NOW)
    assert stuck.startswith("disk above the high watermark: n1 (93 %)")
    assert NO_ROOM in stuck
    (moved,) = find_rebalance_warnings(with_leftovers(filling()).snapshot(), NOW)
    assert f"`etcdmeta {DELETE_1}`" in moved


def test_shard_status_names_the_disk_without_planning(monkeypatch):
    monkeypatch.delattr("etcdmeta.report.disk_advice.find_reliefs")
    view = view_of(filling())
    assert (view.summary.verdict, list_reasons(view.findings)) == (
        "degraded",
        ["disk above the high watermark: n1 (93 %)"],
    )
    assert [step.command for step in view.advise()] == ["etcdmeta node show 1"]


def test_shard_status_mentions_a_node_with_far_less_than_its_share():
    cluster = weigh(cluster_with(45, 5), 1, 4)
    view = view_of(cluster)
    assert (view.summary.verdict, view.advise()) == (
        "ok",
        [("etcdmeta plan rebalance", "n2 owns 5 shards; its share is 40")],
    )
    assert make_status_listing(view).summary["underusedNodes"] == [{"nodeId": "2", "owners": 5, "share": 40.0}]
    assert view_of(cluster, nodes=["1"]).advise() == []
    assert view_of(weigh(cluster, 9, 1)).advise() == []
