"""How many owners a write needs, and what `ok-to-stop`, moves and the screens make of that."""

import pytest

from etcdmeta.model.entities import ProbeReport, Shard
from etcdmeta.model.moves import assess_move
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.records import keys
from etcdmeta.replication.marks import find_objector
from etcdmeta.report.shard_json import make_status_item
from etcdmeta.report.stop_check import check_stop
from etcdmeta.report.verdicts import judge
from tests.report.snapshots import NOW, owner
from tests.report.test_damage import explain, gated, view_of
from tests.report.test_shard_advice import behind, plan
from tests.report.test_storage_problems import report as report_storage
from tests.report.test_unreachable_nodes import make_cluster, make_record, report

OWNERS = {
    "a": owner,
    "l": lambda node_id: owner(node_id, "leaving"),
    "m": behind,
    "u": lambda node_id: behind(node_id, "copying", source=1),  # it catches up
    "c": lambda node_id: owner(node_id, "copying", source=1, attempt=1),
    "n": lambda node_id: owner(node_id, "failed", attempt=1, catch_up_attempt=1),  # marked during its first copy
    "f": lambda node_id: owner(node_id, "failed"),
}


def make_owners(letters):
    return [OWNERS[letter](node_id) for node_id, letter in enumerate(letters, 1)]


def with_full_disks(letters, *node_ids):
    cluster = gated(*make_owners(letters))
    policy = cluster.snapshot().policy("db", "p").record
    cluster.put(keys.policy_info(policy.database_id, policy.id), policy.model_copy(update={"replicas": 3}))
    report_storage(cluster, "full", *node_ids)
    return cluster


@pytest.mark.parametrize(
    ("replicas", "expected"),
    [
        (1, {"": 1, "a": 1, "aaa": 1}),
        (2, {"aa": 1, "am": 1, "ala": 1}),
        (3, {"a": 1, "aa": 1, "aac": 1, "aan": 1, "aaf": 1, "aaa": 2, "aal": 2, "amu": 2, "aaal": 2}),
        (5, {"aaaa": 2, "aaaac": 2, "aaamm": 3}),
    ],
)
def test_the_copies_that_a_write_needs(replicas, expected):
    assert {each: Shard(id=1, owners=make_owners(each)).min_copies(replicas) for each in expected} == expected


@pytest.mark.parametrize(
    ("owners", "stopped", "min_copies", "is_ok"),
    [
        ("aaa", [1], None, True),
        ("aaa", [1, 2], None, False),
        ("aaa", [1, 2], 1, True),
        ("aaa", [1], 3, False),
        ("aam", [1], None, False),
        ("aam", [3], None, True),
        ("aac", [2], None, True),
    ],
)
def test_a_stop_must_leave_them(owners, stopped, min_copies, is_ok):
    answer = check_stop(with_full_disks(owners).snapshot(), stopped, NOW, min_copies=min_copies)
    assert answer.ok is is_ok
    assert ("reads would go on, but writes need 2 copies" in str(answer)) is (not is_ok and min_copies is None)


@pytest.mark.parametrize(
    ("owners", "full", "is_unwritable"),
    [
        ("aam", [], False),
        ("amm", [], True),
        ("aam", [2], True),
        ("aaa", [2], False),
        ("a", [1], True),
        ("amf", [], False),
    ],
)
def test_the_screens_say_when_a_shard_can_only_be_read(owners, full, is_unwritable):
    cluster = with_full_disks(owners, *full)
    view = view_of(cluster)
    item = make_status_item(view.snapshot, view.statuses[0])
    assert (item.health, judge(view.findings)) == ("degraded", "unavailable" if is_unwritable else "degraded")
    assert item.unwritable is item.reason.startswith("cannot be written") is is_unwritable
    assert any("can be read but not written" in sentence for sentence in explain(cluster).why) is is_unwritable


@pytest.mark.parametrize(
    ("move", "full", "waits"),
    [
        (Move(1, 1, 0), [2, 3], True),
        (Move(1, 1, 4), [3, 4], True),
        (Move(1, 1, 4), [2, 3], False),
        (Move(1, 1, 0), [2], False),
    ],
)
def test_a_move_keeps_an_owner_that_the_writes_need(move, full, waits):
    reason = assess_move(with_full_disks("laaa", *full).snapshot(), plan(PlanState.RUNNING), move).blocked_reason
    assert reason == ("without node 1, shard 1 could be read but not written" if waits else "")


@pytest.mark.parametrize(
    ("marked", "reporter", "missed", "reached", "objects"),
    [
        (owner(1), 3, [2], [], True),
        (owner(1), 3, [4], [], False),
        (owner(1), 3, [1, 2], [], False),  # it reaches neither
        (owner(1), 1, [2], [], False),  # it is no third node
        (owner(1, "copying"), 3, [2], [], False),
        (owner(9), 3, [2], [], False),  # not live
        (owner(1), 3, [2, 4, 5, 6, 7], [], False),  # the report is full
        (owner(1), 3, [2, 4, 5, 6, 7], [1], True),
    ],
)
def test_who_objects_to_a_mark_in_favour_of_node_2(marked, reporter, missed, reached, objects):
    snapshot = report(make_cluster(7), reporter, *missed, reached=reached).snapshot()
    assert find_objector(snapshot, marked, 2, 1) == (reporter if objects else None)
    assert find_objector(snapshot, marked, 2, 2) is None


@pytest.mark.parametrize(("nodes", "new_ids", "objector"), [(3, [2], 3), (3, [1, 2], None), (2, [2], None)])
def test_a_node_that_no_peer_has_reached_gets_no_shard_by_a_mark(nodes, new_ids, objector):
    cluster = make_cluster(nodes)
    for node_id in new_ids:
        record = make_record(node_id).model_copy(update={"probes": ProbeReport(awaits_peer=True)})
        cluster.put(keys.liveness(node_id), record)
    assert find_objector(cluster.snapshot(), owner(1), 2, 1) == objector


def test_a_zone_that_is_cut_off_objects_to_no_mark():
    cluster = make_cluster(5)
    for node_id in range(1, 6):
        report(cluster, node_id, *((1, 2, 5) if node_id in (3, 4) else (3, 4)))
    assert find_objector(cluster.snapshot(), owner(3), 1, 1) is None
    assert find_objector(cluster.snapshot(), owner(1), 3, 1) == 2
