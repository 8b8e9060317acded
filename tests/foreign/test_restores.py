"""After a restore of etcd, a node in another language gives no short read. Only the notes remember what was lost."""

import pytest

from etcdmeta import admin
from etcdmeta.backup.restore import restore_backup
from etcdmeta.commands.doubts import RecordStart
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.model.durations import DAY
from etcdmeta.model.restore_doubts import FILES_GONE
from etcdmeta.records import keys
from etcdmeta.records.transaction import DeleteRange, Transaction
from etcdmeta.replication.noting import Noting
from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.doubting_node import OPEN_PULL, DoubtingNode
from tests.foreign.machines import create_shard
from tests.foreign.test_node import NOW, numbers, point, wait_serving
from tests.store.worlds import new_deadline

pytestmark = pytest.mark.long

TODAY = range(NOW, NOW + 1)


class PreviousNode(foreign.Node):
    """As the manual of 0.7.0 describes it."""

    def is_incomplete(self, policy, _times):
        return policy.incomplete


BOTH_KINDS = pytest.mark.parametrize("kind", [DoubtingNode, PreviousNode])


@pytest.fixture
def back_up(etcd_store, tmp_path):
    def make():
        etcd_store.read_consistent()
        return admin.backup(etcd_store, tmp_path / "backup")

    return make


@pytest.fixture
def restore(etcd_store):
    """Stops the machines, and restores a backup."""

    def run(backup, *machines):
        for machine in machines:
            stop(machine)
        epoch, prefix = etcd_store.read_consistent().position.epoch, etcd_store.keyspace.prefix
        deletion = Transaction((), (DeleteRange(prefix, keys.prefix_end(prefix)),))
        etcd_store.strategy.transact(deletion, deadline=new_deadline())
        restore_backup(etcd_store.strategy, etcd_store.keyspace, backup, source="b", actor="a", now=1)
        wait_until(lambda: etcd_store.latest().position.epoch not in (0, epoch), "the store has the restored state")

    return run


def stop(machine):
    machine.node.is_orderly = True
    machine.node.close()
    machine.agent.stop()
    (cache,) = machine.agent.config.data_dir.glob("*cache")
    cache.unlink()


def start(store, machine):
    machine.start_agent()
    machine.start()
    store.wait_for(lambda snapshot: snapshot.file_report(machine.id))


def read(machine, **options):
    """The numbers that its router finds. None if it refuses."""
    try:
        return numbers(machine.node.read(b"metrics", **options))
    except foreign.Refusal as error:
        if str(error) != "SHARD_UNAVAILABLE":
            raise
        return None


def first_read(machine):
    answers = []
    wait_until(lambda: answers.append(read(machine)) or answers[-1] is not None, "the router answers")
    return answers[-1]


def list_reasons(machine):
    return [gap.reason for policy in machine.node.map.policies.values() for gap in policy.gaps]


@BOTH_KINDS
def test_an_owner_whose_mark_was_lost_is_not_read_before_its_pull(etcd_store, add_machine, back_up, restore, kind):
    marked, other = add_machine(kind), add_machine(kind)
    shard_id = create_shard(etcd_store, marked)
    backup = back_up()
    stop(marked)
    other.node.write(b"metrics", point(2))
    restore(backup, other)

    marked.may_fetch.clear()
    start(etcd_store, marked)
    assert read(marked) is read(marked, consistent=False) is None
    assert list_reasons(marked) == ["all shards are in doubt after a restore, until the files of n2 are reported"]
    assert kind is PreviousNode or marked.ask(shard_id) is marked.ask(shard_id, "export", token=1) is None

    start(etcd_store, other)
    other.node.write(b"metrics", point(3))
    assert (read(other) if kind is PreviousNode else marked.ask(shard_id)) is None
    marked.may_fetch.set()
    assert first_read(marked) == first_read(other) == marked.first_answer(shard_id) == {1, 2, 3}


def test_a_moved_and_freed_shard_comes_back(etcd_store, add_machine, back_up, restore):
    source = add_machine()
    shard_id = create_shard(etcd_store, source)
    target = add_machine()
    backup = back_up()
    etcd_store.begin_copy(shard_id, source.id, target.id)
    wait_serving(etcd_store, shard_id, target)
    etcd_store.remove_owner(shard_id, source.id)
    wait_until(lambda: not source.node.shards(), "the former owner has deleted its files")
    target.node.write(b"metrics", point(2))
    restore(backup, source, target)

    source.may_fetch.clear()
    for machine in (source, target):
        start(etcd_store, machine)
    assert read(source) is read(target) is None
    assert target.ask(shard_id, "export", token=OPEN_PULL) == {1, 2}
    source.node.write(b"metrics", point(3))
    source.may_fetch.set()
    assert first_read(source) == first_read(target) == {1, 2, 3}


@BOTH_KINDS
def test_an_unlisted_group_fails_reads_until_its_files_are_released(
    etcd_store, add_machine, back_up, restore, monkeypatch, kind
):
    machine = add_machine(kind)
    create_shard(etcd_store, machine)
    backup = back_up()
    with monkeypatch.context() as patched:
        patched.setattr(Noting, "follow", lambda _: None)  # as if the agent were killed right after the write
        machine.node.write(b"metrics", point(2)._replace(time=NOW - 30 * DAY))
        restore(backup, machine)

    start(etcd_store, machine)
    assert read(machine) is None
    (reason,) = list_reasons(machine)
    assert "which the restored metadata lacks" in reason
    machine.node.write(b"metrics", point(3))
    assert read(machine, times=TODAY) == (None if kind is PreviousNode else {1, 3})
    admin.prepare_file_release(etcd_store).run()
    assert read(machine) == {1, 3}


def test_a_shard_whose_files_were_deleted_is_not_empty(etcd_store, add_machine, back_up, restore):
    """A later stream of tasks deletes the files."""
    machine = add_machine(PreviousNode)
    shard_id = create_shard(etcd_store, machine)
    backup = back_up()
    machine.node.is_orderly = True
    machine.node.close()
    etcd_store.drop_database("metrics")
    machine.start()
    wait_until(lambda: not machine.node.shards(), "the node has deleted its files")
    restore(backup, machine)

    start(etcd_store, machine)
    etcd_store.wait_for(lambda snapshot: snapshot.shard(shard_id).owner(machine.id).damage == FILES_GONE)
    assert read(machine) is None


def test_a_read_only_backup_can_be_read_although_no_start_is_recorded(etcd_store, add_machine, back_up, restore):
    marked, other = add_machine(), add_machine()
    create_shard(etcd_store, marked)
    etcd_store.set_read_only(True)
    backup = back_up()
    etcd_store.set_read_only(False)
    stop(marked)
    other.node.write(b"metrics", point(2))
    restore(backup, other)

    for machine in (marked, other):
        start(etcd_store, machine)
    assert first_read(marked) == {1, 2}


def test_a_node_that_joins_later_is_never_awaited(etcd_store, add_machine):
    etcd_store.create_database("metrics")
    etcd_store.accept_restore()
    add_machine()
    first, *_ = etcd_store.history(commands=[ReportFiles.NAME, RecordStart.NAME])
    assert first.command == ReportFiles.NAME
