"""What a gate lets in, also after restarts, lost files and restores."""

import asyncio
import gc
import threading
import warnings
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.replication import Gate
from etcdmeta.replication.gate import find_checks
from etcdmeta.store.cache_file import save_snapshot
from tests.replication.database import NOW, TIMEOUT, Database
from tests.store.worlds import etcd_world, wait_until


def enter(admission):
    with admission as shard_id:
        return shard_id


def test_tickets_for_others_are_refused(db):
    (node,) = db.create(nodes=1, replicas=1)
    ticket = db.ticket(1)
    for use in (node.gate.admit, node.gate.read, node.gate.export):
        assert enter(use(str(ticket))) == 1
        for field in ("cluster_id", "epoch", "node_id", "shard_id"):
            with pytest.raises(errors.StaleRoute):
                enter(use(ticket._replace(**{field: 99})))
        for text in ("", "1.2.3", f"{ticket}\n", "-1.1.1.1.1.1", "9" * 9999):
            with pytest.raises(errors.InvalidInput):
                use(text)


@pytest.mark.long
def test_owner_that_copies_takes_only_writes(db):
    db.create(nodes=1, replicas=1)
    node = db.add_node()
    db.store.begin_copy(1, 1, 2)
    ticket = db.ticket(2)
    node.receive(ticket, [])
    for admission in (node.gate.read(ticket), node.gate.export(ticket), node.gate.drop(1)):
        with pytest.raises(errors.StaleRoute):
            enter(admission)


@pytest.mark.long
def test_requests_that_exclude_each_other(db):
    (node,) = db.create(nodes=1, replicas=1)
    db.add_node()
    node.open_gate(timeout=0.3)
    gate = node.gate

    def ticket():
        node.store.read_consistent()
        return db.ticket(1)

    with gate.admit(ticket()):
        db.store.begin_copy(1, 1, 2)
        with pytest.raises(errors.WaitTimedOut):
            enter(gate.export(ticket()))
    with gate.admit(ticket()), gate.export(ticket()):
        db.store.finish_copy(1, 2, 1)
        node.store.remove_owner(1, 1)
        with pytest.raises(errors.WaitTimedOut):
            enter(gate.drop(1))
    with gate.drop(1):
        db.store.begin_copy(1, 2, 1)
        with pytest.raises(errors.WaitTimedOut):
            enter(gate.admit(ticket()))
    assert enter(gate.admit(ticket())) == 1


def test_a_drop_leaves_the_gate_although_no_thread_can_start(db, monkeypatch):
    (node,) = db.create(nodes=1, replicas=1)

    async def drop(patch):
        async with node.gate.drop(999):
            threads = Mock(run=Mock(side_effect=RuntimeError("can't start new thread")))
            patch.setattr("etcdmeta.replication.admission.Threads", lambda _name: threads)

    with monkeypatch.context() as patch:
        asyncio.run(drop(patch))
    with node.gate.drop(999) as shard_id:
        assert shard_id == 999


def test_request_that_is_never_entered_warns(db):
    (node,) = db.create(nodes=1, replicas=1)
    for use in (node.gate.admit, node.gate.read, node.gate.export):
        with pytest.warns(RuntimeWarning, match="never entered") as caught:
            use(db.ticket(1))
        assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.long
def test_request_that_is_entered_or_refused_does_not_warn(db):
    (node,) = db.create(nodes=1, replicas=1)
    gate, ticket = node.gate, db.ticket(1)

    async def enter_async():
        async with gate.admit(ticket):
            pass

    gc.collect()  # what other tests have left must not warn below
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        enter(gate.admit(ticket))
        asyncio.run(enter_async())
        with ExitStack() as stack:
            stack.enter_context(gate.read(ticket))
        for refused in ("no ticket", ticket._replace(node_id=99)):
            with pytest.raises((errors.InvalidInput, errors.StaleRoute)):
                enter(gate.admit(refused))
        gc.collect()
    assert [warning.message for warning in caught if warning.category is RuntimeWarning] == []


@pytest.mark.long
def test_read_that_may_be_an_export_waits_for_older_writes(db):
    one, two = db.create(nodes=2, replicas=2)
    db.add_node()
    one.open_gate(timeout=0.3)
    old = db.ticket(1)
    with one.gate.admit(old), two.gate.admit(db.ticket(2)):
        db.store.begin_copy(1, 1, 3)
        one.store.read_consistent()
        with pytest.raises(errors.WaitTimedOut):
            enter(one.gate.read(db.ticket(1)))
        assert enter(one.gate.read(old)) == 1  # its sender does not know the copy
        assert enter(two.gate.read(db.ticket(2))) == 1  # it is not the source
        db.store.finish_copy(1, 3, 1)
        one.store.read_consistent()
        assert enter(one.gate.read(db.ticket(1))) == 1


@pytest.mark.long
def test_source_of_a_copy_answers_reads_although_it_cannot_write_its_file(db, monkeypatch, caplog):
    (node,) = db.create(nodes=1, replicas=1)
    db.store.begin_copy(1, 1, db.add_node().id)

    def fill_disk(*_):
        raise OSError(28, "No space left on device")

    # A file system that copies on write refuses both ways to write the file.
    monkeypatch.setattr("etcdmeta.replication.gate_file.replace_file", fill_disk)
    monkeypatch.setattr("etcdmeta.replication.gate_file.overwrite", fill_disk)
    for _ in range(3):
        assert enter(node.gate.read(db.ticket(1))) == 1
    assert caplog.text.count("No space left") == 1
    with pytest.raises(errors.ConfigurationInvalid, match="No space left"):
        enter(node.gate.export(db.ticket(1)))


@pytest.mark.long
@pytest.mark.parametrize("event", ["export", "read for an export", "drop", "lost file", "new epoch", None])
def test_floor_survives_a_restart_with_an_old_cache(db, event, tmp_path, etcd_cluster, proxy_factory):
    (node,) = db.create(nodes=1, replicas=1)
    old = db.ticket(1)
    save_snapshot(tmp_path / "cache", db.world.cluster, db.store.snapshot(), age=0)
    db.store.begin_copy(1, 1, db.add_node().id)
    if event == "export":
        enter(node.gate.export(db.ticket(1)))
    elif event == "read for an export":
        enter(node.gate.read(db.ticket(1)))
    elif event == "drop":
        db.store.finish_copy(1, 2, 1)
        node.store.remove_owner(1, 1)
        enter(node.gate.drop(1))
    elif event == "lost file":
        node.gate_file.unlink()
        node.open_gate(shard_files="intact")
    elif event == "new epoch":
        node.store.accept_restore()
        db.store.wait_for(lambda now: now.cluster.epoch != old.epoch)
        db.write()
    proxy = proxy_factory(etcd_cluster.endpoints[0])
    proxy.cut()
    node.store = db.open(proxy.address, cache_file=tmp_path / "cache", wait=False)
    node.open_gate(timeout=0.05)
    if event is None:
        assert enter(node.gate.admit(old)) == 1
    for use in (node.gate.admit, node.gate.read, node.gate.export):
        with pytest.raises((errors.Unavailable, errors.WaitTimedOut)):
            enter(use(old if event else db.ticket(1)))


@pytest.mark.long
def test_lost_file_needs_a_decision(db):
    one, two = db.create(nodes=2, replicas=2)
    intact = two.gate_file.read_bytes()
    for content in (b"", intact[:-9], intact.replace(b'"generation": ', b'"generation": 1'), None):
        two.gate_file.unlink() if content is None else two.gate_file.write_bytes(content)
        with pytest.raises(errors.GateFileLost, match="owns 1 shard"):
            two.open_gate()
    two.points.clear()
    two.gate_file.write_bytes(intact)
    with pytest.raises(errors.ConfigurationInvalid, match="delete"):
        two.open_gate(shard_files="lost")
    two.gate_file.unlink()
    two.open_gate(shard_files="lost")
    assert db.statuses() == {1: "active", 2: "catching up"}
    two.start()
    db.wait_until_all_serve()
    db.check()

    two.crash()
    db.write()
    one.gate_file.unlink()
    one.open_gate(shard_files="lost")
    assert db.statuses() == {1: "failed", 2: "catching up"}


def test_first_start_of_an_existing_database(db, tmp_path):
    db.store.add_node("db-1:8088")
    db.store.create_database("metrics")
    db.store.create_shard_group("metrics", "", NOW)
    old = db.ticket(1)
    db.store.begin_copy(1, 1, db.store.add_node("db-2:8088").id)
    with Gate(db.store, 1, tmp_path / "gate", shard_exists=lambda _: True) as gate:
        assert enter(gate.admit(db.ticket(1))) == 1
        with pytest.raises(errors.StaleRoute):
            enter(gate.admit(old))
    assert [node.uses_gate for node in db.store.snapshot().nodes()] == [True, False]


@pytest.mark.long
def test_file_belongs_to_one_gate(db, meta_store, tmp_path):
    one, _ = db.create(nodes=2, replicas=2)
    with pytest.raises(errors.NodeAlreadyRunning):
        Gate(db.store, 1, one.gate_file, shard_exists=one.exists)
    with one.gate.admit(db.ticket(1)):
        one.gate.close()
        with pytest.raises(errors.NodeAlreadyRunning):  # its exports would not wait for this write
            Gate(db.store, 1, one.gate_file, shard_exists=one.exists)
    for error, arguments in [
        (errors.NodeIdentityRefused, (db.store, 2, one.gate_file)),
        (errors.WrongCluster, (meta_store, 1, one.gate_file)),
        (errors.NodeNotFound, (db.store, 9, tmp_path / "new")),
        (errors.ConfigurationInvalid, (db.store, 1, tmp_path / "no" / "folder")),
    ]:
        with pytest.raises(error):
            Gate(*arguments, shard_exists=one.exists)


@pytest.mark.long
def test_no_points_until_a_restore_is_accepted(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with Database(etcd_world(etcd, "restored"), tmp_path) as db:
        (node,) = db.create(nodes=1, replicas=1)
        etcd.snapshot(tmp_path / "backup")
        db.store.begin_copy(1, 1, db.store.add_node("lost:1").id)
        lost = db.ticket(1)
        enter(node.gate.export(lost))
        etcd.restore(tmp_path / "backup")
        for store in (db.store, node.store):
            store.wait_for(lambda now: now.has_unaccepted_restore)
        ignorant = db.make_router(db.open())
        for router in (ignorant, db.make_router(send=lambda *_: None)):
            with pytest.raises(errors.NotAcknowledged) as raised:
                db.write(router)
            assert isinstance(raised.value.__cause__, errors.ClusterRestored)

        db.store.accept_restore()
        node.store.wait_for(lambda now: not now.has_unaccepted_restore)
        db.write()  # with token 0, below the floor of the lost epoch
        with pytest.raises(errors.StaleRoute, match="epoch"):
            enter(node.gate.admit(lost))
        db.check()


@pytest.mark.parametrize("work", ["a check", "the confirmation of a drop"])
def test_a_new_gate_opens_although_the_old_one_was_at_work(db, monkeypatch, work):
    monkeypatch.setattr("etcdmeta.replication.gate._OWN_WORK_SECONDS", TIMEOUT)
    (node,) = db.create(nodes=1, replicas=1)
    entered = threading.Event()

    def exists(_shard_id):
        entered.set()
        wait_until(lambda: gate._is_closed, "the gate is being closed")
        return True

    node.gate.close()
    gate = Gate(node.store, 1, node.gate_file, shard_exists=exists)
    checks = find_checks(gate)
    if work == "a check":
        checks.threads.submit(checks.record, 1)
    else:
        monkeypatch.setattr(checks, "end_drop", exists)
        db.store.drop_database("metrics")
    assert entered.wait(TIMEOUT)
    gate.close()
    with Gate(node.store, 1, node.gate_file, shard_exists=node.exists) as new:
        assert not new.find_disk_problem()
