"""The rule for copies in doubt, on bare gates with `Copying`."""

import asyncio
import json
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.copies.copy_room import CopyRoom
from etcdmeta.errors import ShardDamaged, ShardUnavailable, StaleRoute, Unavailable
from etcdmeta.model.doubts import Doubt, find_report
from etcdmeta.model.entities import DiskUsage
from etcdmeta.model.starts_record import NO_LIST, DoubtReport
from etcdmeta.replication import Router, gate_doubts
from etcdmeta.replication.gate import find_gate_doubts
from etcdmeta.replication.markers import MarkerFolder
from etcdmeta.replication.sealed_files import seal
from etcdmeta.replication.tickets import PULL_ANY_TOKEN, PULL_TOKEN
from tests.doubt.cluster import TIMES, Cluster
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world

BOTH = {"first", "late"}


@pytest.fixture
def make(etcd_cluster, etcd_prefix, tmp_path):
    with ExitStack() as stack:
        yield lambda nodes: stack.enter_context(Cluster(etcd_world(etcd_cluster, etcd_prefix), tmp_path, nodes))


def mark(cluster, node_id, stored_on):
    attempt = cluster.store.read_consistent().shard(cluster.shard).owner(node_id).attempt
    cluster.store.execute(MarkMissedWrites(node_id=node_id, marks=((cluster.shard, attempt, stored_on),), reason="x"))


@contextmanager
def without_etcd(cluster, snapshot):
    """All nodes have this cache, which does not follow etcd."""
    store, outage = cluster.store, Mock(side_effect=Unavailable("no etcd"))
    freshness = Mock(return_value=replace(store.freshness(), state=FollowerState.STALE))
    cached = Mock(return_value=snapshot)
    with patch.multiple(store, latest=cached, snapshot=cached, read_consistent=outage, freshness=freshness):
        yield


def rewrite_as_last_release(node):
    fields = json.loads(node.gate_file.read_text().splitlines()[0])
    node.gate_file.write_bytes(seal(json.dumps({k: v for k, v in fields.items() if not k.endswith("_from")})))


def test_an_image_takes_writes_and_gives_nothing_until_it_has_pulled(make):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.nodes[2].error = OSError("the cable is out")
    cluster.start_node(1)
    cluster.wait_for_failed_pull(1)
    assert "from n2: OSError: the cable is out" in find_report(cluster.store.latest(), 1).problem
    assert cluster.doubt(1) == Doubt(sources=(2,), absent=())
    assert cluster.read(1) is None
    for token in (0, PULL_TOKEN):
        with (
            pytest.raises(ShardUnavailable, match="in doubt"),
            cluster.nodes[1].gate.export(cluster.ticket(1, token=token)),
        ):
            pass
    cluster.nodes[1].receive(cluster.ticket(1), {"new"})
    assert cluster.statuses(cluster.shard) == {1: "active", 2: "active"}
    cluster.nodes[2].error = None
    assert cluster.first_answer(1) == {*BOTH, "new"}
    cluster.wait_until_sure(1)


def test_an_orderly_stop_leaves_no_doubt_unless_there_was_one(make):
    cluster = make(2)
    cluster.nodes[1].stop()
    cluster.nodes[1].open_gate()
    assert cluster.read(1) == {"first"}
    cluster.start_node(1)

    cluster.lose(1, "late")
    cluster.nodes[2].hangs = True
    cluster.start_node(1)
    cluster.nodes[1].stop()
    cluster.nodes[1].open_gate()
    assert cluster.read(1) is None
    cluster.nodes[2].hangs = False
    cluster.start_node(1)
    assert cluster.first_answer(1) == BOTH


def test_a_stop_that_etcd_has_not_recorded_proves_nothing(make):
    cluster = make(2)
    cluster.store.set_read_only(True)
    cluster.nodes[1].stop()
    cluster.nodes[1].open_gate()
    assert cluster.read(1) is None


def test_after_a_power_cut_all_owners_end_with_the_union(make):
    cluster = make(3)
    images = [cluster.take_image(node_id) for node_id in (1, 2)]
    cluster.write("late")
    cluster.kill(1, 2, 3)
    for put_back in images:
        put_back()
    cluster.set_live(1, 2, 3)
    for node_id in (1, 2):
        cluster.start_node(node_id, times=replace(TIMES, answer_wait=0))
    cluster.wait_for_doubt(1, Doubt(sources=(3,), absent=()))
    assert (cluster.read(1), cluster.read(2)) == (None, None)
    cluster.start_node(3)
    assert [cluster.first_answer(node_id) for node_id in (1, 2, 3)] == [BOTH] * 3
    cluster.wait_until_sure(1, 2, 3)


def test_it_pulls_from_the_complete_copy_that_its_own_write_has_marked(make):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.nodes[2].stop()  # so that it does not catch up
    mark(cluster, 2, stored_on=1)
    with pytest.raises(StaleRoute), cluster.nodes[2].gate.export(cluster.ticket(2, token=PULL_TOKEN)):
        pass
    cluster.start_node(1, times=replace(TIMES, answer_wait=0))
    assert cluster.first_answer(1) == BOTH


def test_a_copy_serves_beside_an_absent_owner_and_pulls_when_it_returns(make):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.kill(2)
    cluster.start_node(1)
    assert cluster.read(1) == {"first"}
    assert cluster.doubt(1) == Doubt(sources=(), absent=(2,))
    cluster.set_live(2)
    assert cluster.read(1) is None
    cluster.start_node(2)
    assert cluster.first_answer(1) == BOTH


@pytest.mark.parametrize("ending", ["return", "removal"])
def test_a_new_copy_inherits_the_doubt(make, ending):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.kill(2)
    cluster.start_node(1)
    cluster.add_node()
    cluster.store.begin_copy(cluster.shard, 1, 3)
    cluster.wait_status(3, "active", cluster.shard)
    assert cluster.doubt(3) == Doubt(sources=(), absent=(2,))
    cluster.store.remove_owner(cluster.shard, 1)
    if ending == "return":
        cluster.set_live(2)
        assert cluster.read(3) is None
        cluster.start_node(2)
    else:
        cluster.store.remove_owner(cluster.shard, 2, force=True, reason="gone")
    cluster.wait_until_sure(1, 3)
    assert cluster.read(3) == (BOTH if ending == "return" else {"first"})


def test_a_running_copy_waits_for_a_source_that_begins_to_pull(make, caplog):
    caplog.set_level("INFO", "etcdmeta.copies.copier")
    cluster = make(2)
    cluster.add_node().stop()
    attempt = cluster.store.begin_copy(cluster.shard, 1, 3).last_attempt
    cluster.kill(1, 2)
    cluster.set_live(2)
    cluster.store.execute(ReportDoubts(node_id=2, has_all_shards=True))
    cluster.start_node(1)
    cluster.nodes[3].start()
    wait_until(lambda: "waits until its source has pulled" in caplog.text, lambda: "it does not wait")
    cluster.set_down(2)
    assert cluster.wait_status(3, "active", cluster.shard).attempt == attempt


def test_a_copy_that_began_before_the_doubt_was_reported_is_refused(make):
    cluster = make(2)
    cluster.kill(1, 2)
    earlier = cluster.ticket(1)
    cluster.start_node(1)
    with pytest.raises(ShardUnavailable, match="does not know"), cluster.nodes[1].gate.export(earlier):
        pass
    with cluster.nodes[1].gate.export(cluster.ticket(1)):
        pass


def test_a_pull_from_a_copy_in_doubt_is_repeated_when_that_has_got_more(make):
    cluster = make(3)
    images = [cluster.take_image(node_id) for node_id in (1, 2)]
    cluster.write("late")
    cluster.kill(1, 2, 3)
    for node_id, put_back in enumerate(images, 1):
        put_back()
        cluster.start_node(node_id)
    for node_id in (1, 2):
        cluster.wait_for_doubt(node_id, Doubt(sources=(), absent=(3,)))
    node, copy = cluster.nodes[1], cluster.nodes[1].copy
    node.copy = AsyncMock(side_effect=ConnectionError)
    cluster.start_node(3)
    cluster.wait_until_sure(2)
    cluster.wait_for_doubt(1, Doubt(sources=(2, 3), absent=()))
    cluster.kill(3)
    node.copy = copy
    cluster.store.remove_owner(cluster.shard, 3, force=True, reason="gone")
    assert cluster.first_answer(1) == BOTH


def test_a_damaged_source_ends_no_doubt(make):
    cluster = make(3)
    cluster.lose(1, "late")
    cluster.kill(3)
    cluster.nodes[2].stop()
    cluster.nodes[2].points[cluster.shard] = set()
    cluster.nodes[2].gate.report_damage(cluster.shard, "emptied")
    for token in (PULL_TOKEN, PULL_ANY_TOKEN):
        with pytest.raises(ShardDamaged), cluster.nodes[2].gate.export(cluster.ticket(2, token=token)):
            pass
    cluster.start_node(1, times=replace(TIMES, answer_wait=0))
    cluster.wait_for_failed_pull(1)
    assert cluster.read(1) is None
    cluster.store.execute(ReportDamage(shard_id=cluster.shard, node_id=2, reason="emptied"))
    cluster.wait_for_doubt(1, Doubt(sources=(), absent=(2, 3)))
    cluster.start_node(2)
    cluster.wait_status(2, "active", cluster.shard)
    cluster.start_node(3)
    assert [cluster.first_answer(node_id) for node_id in (1, 2)] == [BOTH] * 2


def test_a_sole_owner_serves_at_once(make):
    cluster = make(1)
    cluster.kill(1)
    cluster.nodes[1].open_gate()
    assert cluster.read(1) == {"first"}


def test_a_pull_needs_no_commit(make):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.set_live(1)
    cluster.store.set_read_only(True)
    cluster.nodes[1].open_gate()
    cluster.nodes[1].start(times=replace(TIMES, answer_wait=0))
    assert cluster.first_answer(1) == BOTH


def test_a_pull_waits_for_a_write_that_began_before_it_and_for_no_later_one(make):
    cluster = make(2)
    gate, pulled = cluster.nodes[2].gate, threading.Event()

    def pull():
        with gate.export(cluster.ticket(2, token=PULL_TOKEN)):
            pulled.set()

    ticket, waiting = cluster.ticket(2), threading.Event()
    wait_for = gate._left.wait_for
    gate._left.wait_for = lambda *arguments: waiting.set() or wait_for(*arguments)
    with ExitStack() as earlier, ExitStack() as later:
        earlier.enter_context(gate.admit(ticket))
        threading.Thread(target=pull, daemon=True).start()
        assert waiting.wait(TIMEOUT)
        with gate.admit(ticket):
            pass
        later.enter_context(gate.admit(ticket))
        assert not pulled.is_set()
        earlier.close()
        assert pulled.wait(TIMEOUT)


def test_a_router_sends_again_to_an_owner_that_has_lost_the_write_before_the_others_got_it(make):
    cluster = make(2)
    put_back, has_stored = cluster.take_image(1), threading.Event()

    def send(to, _points):
        if to.node_id == 2:
            assert has_stored.wait(TIMEOUT)
            cluster.kill(1)
            put_back()
            cluster.start_node(1)
            cluster.wait_until_sure(1)
        cluster.nodes[to.node_id].receive(to.ticket, {"late"})
        has_stored.set()

    class Point:
        time, measurement, tags = cluster.store.latest().group_of_shard(cluster.shard).start, "m", {}

    with Router(cluster.store, send, send_timeout=TIMEOUT) as router:
        router.write("d", "", [Point], timeout=2 * TIMEOUT)
    assert cluster.read(1) == BOTH


def test_a_gate_without_copying_does_not_stay_in_doubt(make, monkeypatch, caplog):
    cluster = make(2)
    cluster.lose(1, "late")
    cluster.nodes[2].hangs = True
    cluster.start_node(1)
    monkeypatch.setattr(gate_doubts, "UNATTENDED_SECONDS", 0.01)
    assert cluster.read(1) is None
    cluster.nodes[1].stop()
    cluster.wait_for_doubt(1, None)
    assert cluster.read(1) == {"first"}
    assert "it has no Copying" in caplog.text
    cluster.nodes[2].hangs = False
    cluster.nodes[1].start()
    cluster.wait_until_sure(1)
    assert cluster.read(1) == BOTH


def test_a_pull_from_an_image_by_an_old_cache_does_not_outlast_that_cache(make):
    cluster = make(3)
    other = next(owner.node_id for owner in cluster.store.latest().shard(cluster.shard).owners if owner.node_id != 1)
    cluster.nodes[other].stop()
    cluster.nodes[other].gate.close()
    images, old = [cluster.take_image(node_id) for node_id in (1, other)], cluster.store.read_consistent()
    cluster.start_node(other)
    cluster.write("late")
    cluster.kill(1, other)
    for put_back in images:
        put_back()
    cluster.set_live(1, other)
    with without_etcd(cluster, old):
        cluster.nodes[other].error = None
        for node_id in (1, other):
            cluster.nodes[node_id].open_gate()
        cluster.nodes[1].start()
        doubts = find_gate_doubts(cluster.nodes[1].gate).doubts
        wait_until(lambda: not doubts.list_copies(old), lambda: "it does not pull")
    assert cluster.first_answer(1) == BOTH


def test_without_etcd_only_a_read_from_the_cache_passes_a_partner_that_gives_nothing(make):
    cluster = make(2)
    cluster.kill(1, 2)
    cluster.set_live(1, 2)
    node, consistent = cluster.nodes[1], cluster.ticket(1)
    with without_etcd(cluster, cluster.store.read_consistent()), Router(cluster.store, print) as router:
        group = cluster.store.latest().group_of_shard(cluster.shard)
        (found,) = router.shards_between("d", "", group.start, group.end, consistent=False)
        (cached,) = (owner.ticket for owner in found.owners if owner.node_id == 1)
        node.open_gate()
        with pytest.raises(ShardUnavailable, match="in doubt"), node.gate.read(cached):
            pass
        node.start()
        wait_until(lambda: find_gate_doubts(node.gate).doubts.problem, lambda: "no pull fails")
        with node.gate.read(cached), pytest.raises(ShardUnavailable, match="in doubt"), node.gate.read(consistent):
            pass


def test_a_long_pull_from_a_copy_in_doubt_ends_none_when_the_complete_one_is_gone_meanwhile(make):
    cluster = make(3)
    images = [cluster.take_image(node_id) for node_id in (1, 2)]
    cluster.write("late")
    cluster.kill(1, 2, 3)
    for put_back in images:
        put_back()
    cluster.start_node(2)
    copy, has_exported, may_end = cluster.nodes[1].copy, threading.Event(), threading.Event()

    async def copy_slowly(job):
        await copy(job)
        has_exported.set()
        await asyncio.to_thread(may_end.wait, TIMEOUT)

    cluster.nodes[1].copy = copy_slowly
    cluster.start_node(1)
    assert has_exported.wait(TIMEOUT)
    cluster.start_node(3)
    cluster.wait_until_sure(2, 3)
    cluster.kill(3)
    cluster.store.remove_owner(cluster.shard, 3, force=True, reason="gone")
    planner = cluster.nodes[1]._copying._jobs._jobs[0]._planner
    wait_until(lambda: planner._basis[0] is cluster.store.latest().tables.groups, lambda: "it plans nothing")
    may_end.set()
    assert cluster.first_answer(1) == BOTH


def test_a_nearly_full_disk_does_not_keep_a_copy_in_doubt(make):
    cluster = make(2)
    cluster.lose(1, "late")
    with patch.object(CopyRoom, "_look", AsyncMock(return_value=DiskUsage(used_bytes=10**11, free_bytes=1))):
        cluster.start_node(1)
        assert cluster.first_answer(1) == BOTH


def test_waiting_reads_leave_the_gate_threads_for_pulls(make, monkeypatch):
    cluster = make(2)
    cluster.kill(1, 2)
    cluster.set_live(2)
    cluster.store.execute(ReportDoubts(node_id=2, has_all_shards=True))
    cluster.start_node(1)
    monkeypatch.setattr("etcdmeta.replication.gate._DOUBT_WAIT_SECONDS", TIMEOUT)
    gate, ticket = cluster.nodes[1].gate, cluster.ticket(1)

    async def read():
        async with gate.read(ticket):
            pass

    async def pull_beside_reads():
        reads = [asyncio.ensure_future(read()) for _ in range(100)]
        await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
        async with gate.export(ticket._replace(token=PULL_ANY_TOKEN)):
            waiting = [each for each in reads if not each.done()]
        cluster.store.remove_owner(cluster.shard, 2, force=True, reason="gone")
        await asyncio.gather(*reads, return_exceptions=True)
        return [each for each in waiting if each.exception() is None]

    assert asyncio.run(pull_beside_reads())


def test_a_copy_in_doubt_beside_an_agent_of_the_last_release_ends_no_other_doubt(make, monkeypatch):
    cluster = make(3)
    monkeypatch.setattr("tests.rigs.parts.SCHEMA_VERSION", 1)
    cluster.kill(1, 2, 3)
    cluster.start_node(2)
    monkeypatch.undo()
    cluster.start_node(1)
    cluster.wait_for_doubt(1, Doubt(sources=(), absent=(3,)))


def test_a_file_of_the_last_release_counts_as_an_orderly_stop(make):
    cluster = make(2)
    cluster.kill(1)
    rewrite_as_last_release(cluster.nodes[1])
    cluster.nodes[1].open_gate()
    assert cluster.read(1) == {"first"}


# --- Only the shards that can differ


@pytest.fixture
def aged(make):
    """Its shard is being written, and ``old`` are not."""
    cluster = make(2)
    cluster.old = [cluster.create_shard(hours_ago) for hours_ago in (2, 3)]
    for shard_id in cluster.old:
        cluster.write("old", shard_id)
    cluster.age_notes()
    return cluster


def list_pulled(cluster):
    return {shard_id for shard_id, _target, _source in cluster.exports}


@pytest.mark.parametrize("crashed", [(1,), (1, 2)])
def test_only_shards_that_were_written_lately_are_pulled(aged, crashed):
    aged.lose(1, "late")
    aged.kill(*crashed)
    for node_id in crashed:
        aged.start_node(node_id)
    aged.wait_until_sure(*crashed)
    assert list_pulled(aged) == {aged.shard}
    assert (aged.read(1), aged.read(1, aged.old[0])) == (BOTH, {"old"})


def test_a_peer_without_notes_counts_as_having_written_every_shard(aged):
    aged.kill(1, 2)
    rewrite_as_last_release(aged.nodes[2])
    aged.start_node(2)
    aged.start_node(1)
    aged.wait_until_sure(1)
    assert list_pulled(aged) == {aged.shard, *aged.old}


def test_a_write_whose_note_cannot_be_saved_is_pulled_all_the_same(aged, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    put_back = aged.take_image(1)
    with monkeypatch.context() as patch:
        patch.setattr(MarkerFolder, "add", fail)
        for node in aged.nodes.values():
            node.gate._checks._durable.add(aged.shard)
        aged.write("late")
    aged.kill(1, 2)
    put_back()
    for node_id in (2, 1):
        aged.start_node(node_id)
    assert aged.first_answer(1) == BOTH


def test_an_old_shard_that_the_image_has_not_copied_yet_is_pulled(aged):
    aged.add_node()
    put_back = aged.take_image(3)
    aged.store.begin_copy(aged.old[0], 1, 3)
    aged.wait_status(3, "active", aged.old[0])
    aged.kill(3)
    put_back()
    aged.start_node(3)
    assert aged.first_answer(3, aged.old[0]) == {"old"}


def test_the_time_of_a_disk_stands_still_while_it_is_in_doubt(make):
    cluster = make(2)

    def read_time(node_id):
        return json.loads(cluster.nodes[node_id].gate_file.read_text().splitlines()[0])["doubt_from"]

    cluster.lose(1, "late")
    before, cluster.nodes[2].hangs = read_time(1), True
    cluster.start_node(1, times=replace(TIMES, raise_start_count=0.01))
    assert read_time(1) == before
    cluster.kill(2)
    cluster.store.remove_owner(cluster.shard, 2, force=True, reason="gone")
    wait_until(lambda: read_time(1) > before, lambda: "the time is not renewed")


def test_a_partner_that_has_answered_a_later_time_is_awaited_and_asked_again():
    question = DoubtReport(epoch=1, asked_revision=5, asked_since=100)
    replies = {since: DoubtReport(epoch=1, answered_revision=6, written_since=since) for since in (100, 101, NO_LIST)}
    found = {since: (reply.replies_to(question), reply.answers(question)) for since, reply in replies.items()}
    assert found == {100: (True, True), 101: (False, False), NO_LIST: (True, False)}
