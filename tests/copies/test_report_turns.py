"""In a large cluster, what all nodes have to report at once is spread over a period."""

import asyncio
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from etcdmeta.admin import leftovers, verification
from etcdmeta.commands.cluster import RaiseLedgerFloor
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies import verifying
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.start_count import StartCount
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.copies.verification_progress import find_progress_period
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import Liveness
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.report_schedule import Pace, ReportSchedule
from etcdmeta.model.verification_record import Verification, VerificationAnswer
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from tests.copies.test_size_reporting import Disk
from tests.copies.test_verifying import hold, verified_at, verify
from tests.model.snapshots import SnapshotBuilder
from tests.rigs.parts import sharing_rig
from tests.rigs.waiting import wait_until
from tests.store.worlds import etcd_world


def list_reports(node_id, nodes, seconds, has_news):
    size, schedule, reports = ClusterSize(range(1, nodes + 1)), ReportSchedule(), []
    pace = size.pace_in_turns(node_id, size.report_period(DEFAULT_TIMES.size_period))
    for now in range(0, seconds, 10):
        if has_news(reports) and schedule.is_due(now, pace):
            schedule.note_report(now)
            reports.append(now)
    return reports


@pytest.mark.parametrize("nodes", [21, 100, 300])
def test_a_common_event_causes_few_reports_in_each_minute_and_all_within_a_period(nodes):
    period = max(300, 10 * nodes)
    reports = [now for i in range(1, nodes + 1) for now in list_reports(i, nodes, period + 10, lambda done: not done)]
    assert len(reports) == nodes
    assert max(Counter(now // 60 for now in reports).values()) <= 8


def test_a_busy_node_reports_once_in_a_period():
    assert list_reports(1, 1000, 30_000, lambda _: True) == [6190, 16_190, 26_190]


def test_a_failure_of_other_nodes_brings_no_turn_forward():
    schedule = ReportSchedule()
    assert not schedule.is_due(0, Pace(pause=10_000, turn=6180))
    assert not schedule.is_due(6000, Pace(pause=5000, turn=0))


def test_a_turn_of_a_shorter_round_overtakes_a_routine_one():
    schedule = ReportSchedule()
    assert schedule.find_due_time(0, Pace(turn=100)) == 100
    assert schedule.find_due_time(10, Pace(turn=5, is_soon=True)) == 15


def test_the_turn_of_a_change_that_was_undone_does_not_serve_the_next_change():
    schedule = ReportSchedule()
    schedule.find_due_time(0, Pace(turn=100))
    schedule.cancel_turns()
    assert schedule.find_due_time(500, Pace(turn=100)) == 600


@pytest.fixture
def cluster(etcd_cluster, etcd_prefix, tmp_path):
    """Two real nodes among 21 live ones."""
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as rig:
        records = [Liveness(node_id=i, instance=1, since=1, host=f"n{i}:1") for i in range(101, 122)]
        rig.world.commit(*(Put(keys.liveness(each.node_id), encode_record(each)) for each in records))
        rig.store.wait_for(lambda now: len(now.tables.liveness) == 21)
        yield rig


class Turns:
    """Holds back all turns until ``are_due``, and counts how often the nodes have asked."""

    def __init__(self, monkeypatch):
        self.are_due, self.refused, self.asking = False, 0, set()
        find_due_time = ReportSchedule.find_due_time

        def hold_back(schedule, now, pace):
            if pace.turn is None:
                return find_due_time(schedule, now, pace)
            self.asking.add(schedule)
            self.refused += not self.are_due
            return now if self.are_due else math.inf

        monkeypatch.setattr(ReportSchedule, "find_due_time", hold_back)

    def wait_for_refusals(self):
        enough = self.refused + 3
        wait_until(lambda: self.refused >= enough)


@pytest.fixture
def turns(monkeypatch):
    return Turns(monkeypatch)


def test_sizes_wait_for_the_turn_which_also_corrects_a_repeated_report(cluster, turns, monkeypatch):
    shard, node = cluster.create_shard(), cluster.nodes[1]
    monkeypatch.setattr(type(node), "can_measure_shards", True)
    disk = Disk(node, {shard: 100})
    turns.wait_for_refusals()
    assert cluster.store.latest().copy_sizes(1) == {}
    turns.are_due = True
    disk.wait_for_report({shard: 100})
    epoch = cluster.store.latest().position.epoch
    cluster.store.execute(ReportSizes(node_id=1, epoch=epoch, pages=(0,), shards=(shard, 99), sizes=(1, 1)))
    disk.wait_for_report({shard: 100})


def test_sizes_that_no_longer_differ_give_up_their_turn(cluster, turns, monkeypatch):
    """Otherwise all nodes would report their next common change at once."""
    shard, node = cluster.create_shard(), cluster.nodes[1]
    monkeypatch.setattr(type(node), "can_measure_shards", True)
    Disk(node, {shard: 100})
    turns.wait_for_refusals()
    cancel_turns = mock.Mock()
    for schedule in list(turns.asking):
        monkeypatch.setattr(schedule, "cancel_turns", cancel_turns)
    epoch = cluster.store.latest().position.epoch
    cluster.store.execute(ReportSizes(node_id=1, epoch=epoch, pages=(0,), shards=(shard,), sizes=(100,)))
    wait_until(lambda: cancel_turns.called)


@pytest.mark.long
def test_the_verification_after_a_start_is_reported_at_the_turn(cluster, turns, monkeypatch):
    monkeypatch.setattr(ClusterSize, "max_verified_spans", 1)
    shard, other = cluster.create_shard(), cluster.create_shard(1)
    one, _ = cluster.start()
    wait_until(lambda: {shard, other} <= set(one.shared))
    turns.wait_for_refusals()
    assert cluster.store.history(commands=["report verified"]) == []
    turns.are_due = True
    cluster.store.wait_for(lambda now: verified_at(now, shard) and verified_at(now, other))
    assert len(one.record().verified) == 1


def test_nodes_that_start_together_raise_their_counts_apart(cluster):
    async def start(node):
        node.can_share = True
        context = JobContext(cluster.store, node.id, node, gate=node.gate)
        return round((await StartCount(context, node.gate).step()).seconds)

    assert [asyncio.run(start(node)) for node in cluster.nodes.values()] == [185, 71]


@pytest.mark.long
def test_leftovers_of_a_deleted_group_wait_for_the_turn_but_moved_ones_do_not(cluster, turns):
    store, node = cluster.store, cluster.nodes[1]
    expired, moved = cluster.create_shard(2), cluster.create_shard(1)
    node.points = {expired: {1}, moved: {1}}
    node.start(can_share=False, look_every=0.02)
    store.delete_shard_group(store.latest().group_of_shard(expired).id)
    turns.wait_for_refusals()
    assert store.latest().leftovers(1) is None
    store.remove_owner(moved, 1, force=True, reason="test")
    store.wait_for(lambda now: (record := now.leftovers(1)) and record.shard_ids == {expired, moved})
    store.drop_database("d")  # both are listed, so only their times change
    turns.wait_for_refusals()


@pytest.mark.long
def test_the_end_of_a_problem_with_leftovers_does_not_wait_for_the_turn(cluster, turns):
    store, shard = cluster.store, cluster.create_shard()
    store.remove_owner(shard, 1, force=True, reason="test")
    batches = (LeftoverBatch(shards=(shard,), problem="node 2 is down"),)
    store.execute(ReportLeftovers.of(Leftovers(node_id=1, epoch=store.latest().cluster.epoch, batches=batches)))
    cluster.nodes[1].start(can_share=False, look_every=0.02)  # It has no files of the shard.
    store.wait_for(lambda now: not (record := now.leftovers(1)) or not record.batches)


@pytest.mark.long
def test_a_node_reads_the_whole_ledger_only_at_its_turn(cluster, turns, monkeypatch):
    store, node, shard = cluster.store, cluster.nodes[1], cluster.create_shard()
    node.points = {shard: {1}}
    store.remove_owner(shard, 1, force=True, reason="test")
    store.execute(RaiseLedgerFloor(floor=1))
    reads = []
    monkeypatch.setattr(type(store), "history", lambda *_, **options: reads.append(options) or [])
    node.start(can_share=False, look_every=0.02)
    turns.wait_for_refusals()
    assert reads == []
    turns.are_due = True
    store.wait_for(lambda now: now.leftovers(1))
    assert len(reads) == 1


def test_dropped_shards_are_listed_at_a_turn_for_which_the_node_wakes(cluster, monkeypatch):
    store, node, shard = cluster.store, cluster.nodes[1], cluster.create_shard()
    node.points = {shard: {1}}
    store.drop_database("d")
    answers, find_due_time = [], ReportSchedule.find_due_time

    def note_answer(schedule, now, pace):
        due_at = find_due_time(schedule, now, pace)
        answers.append(now >= due_at)
        return due_at

    monkeypatch.setattr(ReportSchedule, "find_due_time", note_answer)
    node.start(can_share=False, look_every=3600)
    store.wait_for(lambda now: now.leftovers(1))
    assert (answers[0], answers[-1]) == (False, True)
    monkeypatch.setattr(leftovers, "PATIENCE_SECONDS", 0)
    assert "take turns for up to 5 s" in leftovers.prepare_file_deletion(store).warnings[-1]


@pytest.mark.long
@pytest.mark.parametrize(("working", "period"), [(0, 5), (30, 5), (60, 10), (300, 50)])
def test_the_period_of_progress_grows_only_with_the_live_nodes_that_work_on_a_request(working, period):
    finished = VerificationAnswer(request=1, is_finished=True)
    builder = SnapshotBuilder()
    for node_id in range(1, 401):
        is_down = node_id > 350
        request = 2 if node_id <= working or is_down else 1
        builder.put(keys.verification(node_id), Verification(node_id=node_id, request=request, answer=finished))
        if not is_down:
            builder.put(keys.liveness(node_id), Liveness(node_id=node_id, instance=1, since=1))
    assert find_progress_period(builder.build(), 5.0) == period


@pytest.mark.long
def test_a_node_holds_its_progress_back_and_the_operator_waits_for_it(cluster, monkeypatch):
    shard, node = cluster.create_shard(), cluster.nodes[1]
    node_asks, operator_asks = mock.Mock(return_value=3600.0), mock.Mock(return_value=3600.0)
    monkeypatch.setattr(verifying, "find_progress_period", node_asks)
    monkeypatch.setattr(verification, "find_progress_period", operator_asks)
    released = hold(node, shard)
    cluster.start(verify_every=None)
    with ThreadPoolExecutor() as pool:
        result = pool.submit(verify, cluster, [shard], patience=1e-9)
        try:
            wait_until(lambda: result.done() or (node_asks.called and operator_asks.call_count > 1))
        finally:
            released.set()
        assert result.result().is_complete
    answers = cluster.store.history(commands=["answer verification"])
    assert sorted(entry.result["node_id"] for entry in answers) == [1, 2]
