"""The history of a node has all that concerns it, and the routine reports are left out where people read it."""

import json
import time
from unittest import mock

import pytest

from etcdmeta.commands.damage import CountStart, RaiseStartCount
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.commands.plan import AdvanceMove
from etcdmeta.commands.problem import RecordProblem
from etcdmeta.commands.replication import BeginCatchUp, MarkMissedWrites
from etcdmeta.commands.shard import FailOwner, FinishCopy
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.page import documents
from etcdmeta.placement import plan_decommission
from etcdmeta.records import keys
from etcdmeta.store import recent_history, touched_keys
from tests.store.worlds import etcd_world


@pytest.fixture
def world(etcd_cluster, etcd_prefix):
    world = etcd_world(etcd_cluster, etcd_prefix)
    yield world
    world.close()


@pytest.fixture
def store(world):
    """The nodes 1 and 2 own shard 1. Node 3 owns nothing."""
    store = world.open()
    store.add_node("n1:1")
    store.add_node("n2:1")
    store.create_database("w", replicas=2)
    store.create_shard_group("w", "autogen", time.time_ns())
    store.add_node("n3:1")
    return store


def commands_of(store, node_id):
    """Without the entry of its creation."""
    return [entry.command for entry in store.history(touching=touched_keys(store.snapshot(), "node", node_id))][1:]


def test_missed_writes_and_failures(store):
    store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="no answer"))
    store.execute(BeginCatchUp(shard_id=1, source=1, target=2))
    store.execute(FailOwner(shard_id=1, node_id=2, reason="disk full"))
    attempt = store.execute(BeginCatchUp(shard_id=1, source=1, target=2)).result["attempt"]
    store.execute(FinishCopy(shard_id=1, node_id=2, attempt=attempt))
    copies = ["begin catch-up", "fail owner", "begin catch-up", "finish copy"]
    assert commands_of(store, 2) == ["mark missed writes", *copies]
    assert commands_of(store, 1) == copies, "it was their source"
    assert commands_of(store, 3) == []


def test_a_plan(store):
    plan = store.propose(plan_decommission(store.snapshot(), [2]))
    store.start_plan(plan.id)
    store.execute(AdvanceMove(plan_id=plan.id, number=0, source=1))
    assert commands_of(store, 2) == ["create plan", "start plan"]
    assert commands_of(store, 1) == commands_of(store, 3) == ["advance move"]


def test_what_a_node_reports_and_receives(store):
    store.execute(ReportFiles(node_id=3, epoch=store.snapshot().position.epoch))
    store.execute(ReportHandOver(shard_id=1, node_id=3, sent=((1, 5),)))
    assert commands_of(store, 3) == ["report files", "report hand-over"]
    assert (commands_of(store, 1), commands_of(store, 2)) == (["report hand-over"], [])


def commit_routine(store, counts):
    for count in counts:
        store.execute(RaiseStartCount(node_id=1, count=count))


def test_only_the_table_leaves_the_routine_out(store, etcd_cli):
    store.execute(CountStart(node_id=1, starts=1))
    commit_routine(store, [2, 3])
    store.execute(ReportSizes(node_id=1, epoch=store.latest().position.epoch, pages=(0,), shards=(1,), sizes=(1,)))

    def count(*options):
        out = etcd_cli("history", *options).out
        return out.count("has started"), out.count("has stored rows"), out.count("reported the sizes")

    assert count() == count("-o", "wide") == count("--limit", "1") == count("--node", "1") == (1, 0, 0)
    assert count("-o", "json") == count("-o", "csv") == (1, 2, 0)
    assert count("--all") == count("--all", "-o", "json") == count("--command", "") == (1, 2, 1)
    assert count("--command", "raise") == (0, 2, 0)


def test_programs_get_the_fields_of_a_problem(store, etcd_cli):
    store.execute(RecordProblem(kind="writes-fail", since=0, until=10**9, node_ids=(2,), database_id=1, cause="x"))
    ended, earlier = etcd_cli("history", "--db", "w", "--limit", "2", "-o", "json").items
    assert earlier["problem"] is None
    assert ended["problem"] == {
        "kind": "writes-fail",
        "since": "1970-01-01T00:00:00Z",
        "until": "1970-01-01T00:00:01Z",
        "nodeIds": ["2"],
        "otherNodeIds": [],
        "databaseIds": ["1"],
        "job": None,
        "cause": "x",
        "times": 1,
    }
    assert etcd_cli("history", "-o", "csv").lines[0].endswith(",void,problem")
    assert etcd_cli("history", "--plan", "9", "-o", "json").items == []


def test_a_list_that_does_not_reach_back_far_enough_says_so(store, etcd_cli):
    cut, whole = (etcd_cli("history", "--since", "now-1h", "--limit", limit) for limit in "45")
    assert (len(cut.lines), "raise --limit" in cut.err) == (5, True)
    assert (len(whole.lines), whole.err) == (6, "")


def test_the_page_leaves_the_routine_out_and_reads_only_new_commits(world, store, monkeypatch):
    monkeypatch.setattr(recent_history, "_MAX_WALKED_ENTRIES", 5)
    reader, whole = documents.OperationsReader(), tuple(map(world.keyspace.absolute, keys.LEDGER_RANGE))

    def read():
        with mock.patch.object(store.strategy, "list", wraps=store.strategy.list) as listed:
            items = json.loads(reader.read(store)["operations"].body)["items"]
        expected = store.history(limit=documents.MAX_LISTED, with_routine=False)[::-1]
        assert [item["operationId"] for item in items] == [entry.operation_id for entry in expected]
        return any(call.args == whole for call in listed.call_args_list)

    commit_routine(store, range(1, 12))
    assert read(), "the first reading needs the whole ledger"
    for number in range(4, 12):
        commit_routine(store, [10 * number, 10 * number + 1])
        store.add_node(f"n{number}:1")
        assert not read()
    assert not read()
    world.compact(world.revision())
    commit_routine(store, [1000])
    world.compact(world.revision())
    read()
    assert "has stored rows" in documents.read_history(store)["history"].body.decode()
