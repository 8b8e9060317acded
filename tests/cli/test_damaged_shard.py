"""`shard repair` for the last serving copy, the history of findings, and the log of a node that cannot catch up."""

import logging
import time
from types import SimpleNamespace

import pytest

from etcdmeta import MetaStore
from etcdmeta.admin.shards import merge_after_damage, prepare_damage_acceptance
from etcdmeta.commands.damage import CountStart, ReportDamage
from etcdmeta.commands.leftovers import ReportHandOver
from etcdmeta.commands.replication import BeginCatchUp, MarkMissedWrites
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import RequestedCopies, find_requested_copy
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.errors import InvalidInput, ShardNotFound, WaitTimedOut
from etcdmeta.model.catch_up import NoCatchUp
from etcdmeta.model.health import COPY_STALL_TIMEOUT
from etcdmeta.model.leftover_files_rules import find_listed_leftovers
from tests.rigs.nodes import HOUR, TIMEOUT, NodeRig, make_points, times


@pytest.fixture
def store(etcd_cluster, etcd_prefix):
    """Nodes 1 and 2 own shards 1 to 3. No database runs."""
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
        store.add_node("db-1:8088")
        store.add_node("db-2:8088")
        store.create_database("metrics", replicas=2, group_duration="1h")
        for hour in range(3):
            store.create_shard_group("metrics", "autogen", hour * HOUR)
        yield store


def mark(store, *shard_ids):
    store.execute(MarkMissedWrites(node_id=2, marks=tuple((each, 0, 1) for each in shard_ids), reason="silent"))


def test_damage_is_accepted_only_for_the_last_copy_and_with_consent(store, etcd_cli):
    mark(store, 1)
    for shard_id in (1, 2):
        store.execute(ReportDamage(shard_id=shard_id, node_id=1, reason="a row has changed"))
    with pytest.raises(ShardNotFound):
        prepare_damage_acceptance(store, [99])
    with pytest.raises(InvalidInput):
        prepare_damage_acceptance(store, "1")
    assert not prepare_damage_acceptance(store, [2, 3]).commands

    unasked = etcd_cli("shard", "repair", "1")
    assert (unasked.code, "add --yes" in unasked.messages) == (4, True)
    question = etcd_cli("shard", "repair", "1", "--dry-run").messages
    for extent in ("a row has changed", "a whole file", "had overwritten can return"):
        assert extent in question
    declined = etcd_cli("shard", "repair", stdin="n\n", terminal=True)
    assert "metrics.autogen" in declined.messages
    assert not store.read_consistent().shard(1).data_losses

    assert len(prepare_damage_acceptance(store).run()) == 1
    assert not prepare_damage_acceptance(store).commands
    with pytest.raises(WaitTimedOut):  # no node removes the damaged parts
        merge_after_damage(store, [1], timeout=0)


@pytest.mark.long
@pytest.mark.parametrize(("silent_for", "missing_bytes"), [(2 * COPY_STALL_TIMEOUT, 0), (0, 100)])
def test_a_merge_waits_for_a_copy_until_it_stalls_or_lacks_space(store, silent_for, missing_bytes):
    def halt_the_copy(text):
        if "still copying" in text:
            awaited.append(text)
            clock = SimpleNamespace(now=lambda: time.time_ns() - silent_for)
            copy = find_requested_copy(store.latest(), 2, 1)
            ProgressReporter(store, copy, 2, clock, time.monotonic).write(0, 100, missing_bytes)

    awaited = []
    mark(store, 1)
    store.execute(BeginCatchUp(shard_id=1, source=1, target=2))
    result = merge_after_damage(store, [1], timeout=TIMEOUT / 2, on_wait=halt_the_copy)
    assert len(awaited) == 1
    assert result.is_complete  # The serving owner lacks nothing.


@pytest.mark.long
def test_the_history_of_a_shard_and_of_a_node_has_what_touched_neither(store, etcd_cli):
    store.execute(CountStart(node_id=2, starts=1))
    store.execute(ReportHandOver(shard_id=1, node_id=2, sent=((1, 5),)))
    for arguments, is_shown in [
        ("history --shard 1", True),
        ("history --node 2", True),
        ("shard explain 1", True),
        ("history --shard 2", False),
    ]:
        assert ("5 rows to node 1" in etcd_cli(*arguments.split()).out) == is_shown, arguments


@pytest.mark.long
def test_a_removed_owner_is_told_to_keep_its_files(store, etcd_cli):
    mark(store, 1)
    assert "cluster delete-files 2 --shard 1" in etcd_cli("shard", "cancel", "1", "2", "--yes").messages
    removed = etcd_cli("shard", "remove-owner", "2", "2", "--force", "--reason", "test", "--yes")
    assert "cluster delete-files 2 --shard 2" in removed.messages


def test_a_node_logs_each_reason_not_to_catch_up_once_for_all_shards(store, caplog):
    caplog.set_level(logging.INFO, "etcdmeta.copies.catching_up")
    now, damaged = [0.0], {1, 2, 3}
    context = JobContext(store, 2, None, monotonic=lambda: now[0])
    context.damaged_shards = lambda: damaged
    service = CatchingUp(context, RequestedCopies(store, 2), 1)
    store.internal.tap(service.failed.on_publication)

    def look():
        caplog.clear()
        assert service.find_next() is None
        return [record.message for record in caplog.records if record.name.endswith("catching_up")]

    mark(store, 1, 2)
    assert look() == [f"node 2 does not catch up at shard 2 and 1 more now: {NoCatchUp.DAMAGED_PARTS}"]
    mark(store, 3)
    assert look() == []
    now[0] += DEFAULT_TIMES.log_pause
    assert look() == [f"node 2 does not catch up at shard 3 now: {NoCatchUp.DAMAGED_PARTS}"]
    now[0] += DEFAULT_TIMES.log_pause
    assert look() == []
    store.execute(ReportDamage(shard_id=3, node_id=1, reason="a row has changed"))
    assert look() == [f"node 2 does not catch up at shard 3 now: {NoCatchUp.SOURCE_DAMAGED}"]
    damaged.clear()
    assert service.find_next().shard_id == 2


@pytest.mark.long
def test_the_removal_of_a_former_owner_never_advises_deleting_the_last_copy(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        site.start_nodes(2)
        shard = site.create_shard(replicas=1, points=30)
        (former,), (target,) = shard.owners, shard.others
        site.do(f"node drain {former.node_id} --yes")
        site.wait_for(lambda snapshot: shard.id in find_listed_leftovers(snapshot, former.node_id))
        del target.storage.rows[shard.id]

        unnoticed = site.do(f"node remove {former.node_id} --dry-run")
        assert "keep them until `etcdmeta shard verify` succeeds" in unnoticed
        assert site.run("shard verify").code == 8
        site.wait_for(lambda snapshot: not snapshot.shard(shard.id).intact_owners())
        former.stop(TIMEOUT)
        noticed = site.do(f"node remove {former.node_id} --yes")
    assert f"may have the last copy of points of shard {shard.id}, and a removed node hands nothing over" in noticed
    assert "keep them, because" in noticed
    assert "delete its data" not in noticed


@pytest.mark.long
def test_a_repair_merges_what_is_left_of_all_copies(etcd_cluster, etcd_prefix, etcd_cli, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as site:
        site.start_nodes(2)
        shard = site.create_shard(replicas=2, points=30)
        last, away = shard.owners
        away.stop(TIMEOUT)
        site.store.wait_for(lambda snapshot: not snapshot.is_live(away.node_id))
        last.write(shard.database, make_points(1, first=30), timeout=TIMEOUT)
        del last.storage.rows[shard.id]
        assert etcd_cli("shard", "verify", str(shard.id)).code == 8
        site.store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(last.node_id).damage)
        away = site.make_successor(away)
        away.start()

        assert f"shard repair {shard.id}" in etcd_cli("shard", "explain", str(shard.id)).out
        repaired = etcd_cli("shard", "repair", str(shard.id), "--yes")
        assert (repaired.code, "earlier points may be missing" in repaired.messages) == (0, True), repaired.messages
        assert last.storage.times(shard.id) == times(make_points(30))
        assert etcd_cli("shard", "wait", str(shard.id)).code == 0
        assert last.storage.times(shard.id) == away.storage.times(shard.id)
        explanation = etcd_cli("shard", "explain", str(shard.id)).out
        for words in ("active → damaged", "the loss was accepted", "damaged → active", "no longer awaits the points"):
            assert words in explanation
        for subject in (f"--shard {shard.id}", f"--node {last.node_id}", f"--node {away.node_id}"):
            assert "no longer awaits" in etcd_cli("history", *subject.split()).out, subject
