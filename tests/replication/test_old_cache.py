"""After a crash, a node's jobs can start with a snapshot from the cache file, which lacks the latest commits."""

import threading
from itertools import chain, repeat
from unittest.mock import Mock

import pytest

from etcdmeta.commands.damage import AcceptDamage, EndDamage, ReportDamage
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import Unavailable
from etcdmeta.model.size_record import page_of
from tests.replication.database import NOW, WEEK
from tests.replication.test_damage import owner, passing
from tests.rigs.parts import SHORT_TIMES, PartsRig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world


@pytest.fixture
def freeze(monkeypatch):
    """With it, a node's cache stays as it is now, until the node asks etcd. The returned event is set then."""

    def freeze_cache(node):
        store, has_asked = node.store, threading.Event()
        frozen, latest, read_consistent = store.read_consistent(), store.latest, store.read_consistent

        def ask_etcd(timeout=None):
            current = read_consistent(timeout)
            has_asked.set()
            return current

        monkeypatch.setattr(store, "latest", lambda: latest() if has_asked.is_set() else frozen)
        monkeypatch.setattr(store, "read_consistent", ask_etcd)
        return has_asked

    return freeze_cache


def start_healing(db, node):
    """Starts the node, and waits for the first step of its healing, which reports the damage of shard 2."""
    node.gate.report_damage(2, "another bad row")
    node.start()
    db.store.wait_for(lambda now: now.shard(2).owner(1).damage, TIMEOUT)


def test_recorded_damage_that_reaches_the_cache_after_the_start_heals(db):
    (node,) = db.create(nodes=1, replicas=1)
    db.write(at=NOW + WEEK)
    start_healing(db, node)
    db.store.execute(ReportDamage(shard_id=1, node_id=1, reason="a bad row"))
    db.store.execute(AcceptDamage(shard_id=1, node_id=1))
    node.store.wait_for(lambda now: owner(now, 1).damage == "" and bool(now.shard(1).data_losses), TIMEOUT)
    assert passing(node.gate, db.ticket(1)) == {"admit", "read", "export"}


@pytest.mark.long
def test_damage_that_has_ended_does_not_return(db, freeze):
    (node,) = db.create(nodes=1, replicas=1)
    db.write(at=NOW + WEEK)
    db.store.execute(ReportDamage(shard_id=1, node_id=1, reason="a bad row"))
    db.store.execute(AcceptDamage(shard_id=1, node_id=1))
    freeze(node)
    db.store.execute(EndDamage(shard_id=1, node_id=1, attempt=0))
    start_healing(db, node)
    assert node.gate.damaged_shards() == {2: "another bad row"}


@pytest.mark.long
def test_the_lost_files_of_a_shard_that_has_just_arrived_are_reported(db, freeze):
    db.create(nodes=1, replicas=1)
    node = db.add_node()
    freeze(node)
    db.move(1, source=1, target=2)
    node.gate.report_damage(1, "its files are missing")
    node.start()
    wait_until(lambda: owner(db.store.latest(), 2).damage or not node.gate.damaged_shards())
    assert owner(db.store.latest(), 2).damage == "its files are missing"


def test_without_a_gate_a_finished_copy_does_not_replace_the_files_again(etcd_cluster, etcd_prefix, tmp_path, freeze):
    with PartsRig(etcd_world(etcd_cluster, etcd_prefix), tmp_path).populate(nodes=1, shards=1) as rig:
        node = rig.attach(rig.store.add_node("n2:1"), rig.world.open(timeout=TIMEOUT))
        attempt = rig.store.begin_copy(1, 1, 2).last_attempt
        has_asked = freeze(node)
        rig.store.finish_copy(1, 2, attempt)
        node.points[1] = {"written after the copy"}
        node.start()
        wait_until(lambda: has_asked.is_set() or node.copies)
    assert node.copies == 0
    assert node.points[1] == {"written after the copy"}


@pytest.mark.long
def test_a_drain_that_has_ended_cancels_no_copy(db, freeze):
    db.create(nodes=1, replicas=1)
    node = db.add_node()
    db.store.begin_copy(1, 1, 2)
    db.store.drain_node(2)
    freeze(node)
    db.store.undrain_node(2)
    node.start()
    db.wait_until_all_serve()
    assert db.statuses() == {1: "active", 2: "active"}


@pytest.mark.long
def test_a_source_that_has_returned_is_kept(db, freeze):
    db.create(nodes=2, replicas=2)
    node = db.add_node()
    db.set_live(1, 2)
    db.set_down(1)
    attempt = db.store.begin_copy(1, 1, 3).last_attempt
    freeze(node)
    db.set_live(1)
    db.store.create_database("later")  # A consistent read waits for the last commit, and not for liveness.
    node.start()
    db.wait_until_all_serve()
    assert owner(db.store.latest(), 3).attempt == attempt


@pytest.mark.long
def test_a_copy_does_not_pause_for_long_because_etcd_was_away(db, monkeypatch):
    db.create(nodes=1, replicas=1)
    node = db.add_node()
    db.store.begin_copy(1, 1, 2)
    db.store.drain_node(2)
    current = node.store.read_consistent()
    answers = chain(30 * [Unavailable("no answer")], repeat(current))  # The count of starts asks, too.
    monkeypatch.setattr(node.store, "read_consistent", Mock(side_effect=answers))
    node.start(times=CopyTimes(first_retry=0.01, longest_commit_pause=0.01))
    db.wait_status(2, None)
    assert node.copies == 0


@pytest.mark.long
def test_a_drain_cancels_a_copy_although_etcd_answers_only_after_many_steps_of_the_jobs(db, monkeypatch):
    db.create(nodes=1, replicas=1)
    node = db.add_node()
    db.store.begin_copy(1, 1, 2)
    db.store.drain_node(2)
    node.store.read_consistent()
    latest, read_consistent = Mock(wraps=node.store.latest), node.store.read_consistent

    def answer_late(timeout=None):
        enough = latest.call_count + 100
        wait_until(lambda: latest.call_count >= enough)
        return read_consistent(timeout)

    monkeypatch.setattr(node.store, "latest", latest)
    monkeypatch.setattr(node.store, "read_consistent", answer_late)
    node.start(times=SHORT_TIMES)
    db.wait_status(2, None)
    assert node.copies == 0


@pytest.mark.long
def test_a_node_that_cannot_measure_removes_sizes_that_reach_the_cache_after_the_start(db):
    (node,) = db.create(nodes=1, replicas=1)
    (report,) = ReportSizes.split(1, db.store.latest().position.epoch, {page_of(1)}, {1: 100})
    db.store.execute(report)
    node.start()
    db.store.wait_for(lambda now: not now.copy_sizes(1), TIMEOUT)
    db.store.execute(report)
    db.store.wait_for(lambda now: not now.copy_sizes(1), TIMEOUT)
    assert len(db.store.history(commands=[ReportSizes.NAME])) == 4
