"""The service ``retention``: the cap, the grace period, and concurrent changes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from etcdmeta.embedded import Cluster
from etcdmeta.errors import Fenced
from etcdmeta.model.expiry import count_overdue_groups, max_groups_per_pass
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete
from etcdmeta.services.election import LeaderLock
from etcdmeta.services.retention import RetentionService
from etcdmeta.store import MetaStore
from tests.services.support import NOW, TIMEOUT, PassContexts, WrongClock, create_groups, deleted_groups, local_and_etcd
from tests.sizes import soak
from tests.store.worlds import HOUR, World, new_deadline


@local_and_etcd
def test_expired_groups_are_removed_after_the_grace_period(world: World, new_context: PassContexts) -> None:
    store = world.open(clock=WrongClock())
    create_groups(store, 8)
    context, service = new_context(store, "retention"), RetentionService()
    assert service.run(context) == "marked 6 expired shard groups as deleted"
    marked = deleted_groups(store)
    assert service.run(context) == ""
    assert deleted_groups(store) == marked  # the grace period has started
    wait = world.keyspace.absolute(keys.grace_period("retention"))
    deleted_later = next(group.id for group in store.snapshot().groups() if group.id not in marked)
    store.delete_shard_group(deleted_later)  # after the start of the grace period, so it waits for the next one
    (kv,) = world.raw.read(wait, deadline=new_deadline()).kvs
    assert kv.lease
    world.raw.revoke_lease(kv.lease, deadline=new_deadline())
    assert service.run(context) == f"removed {len(marked)} shard groups after the grace period"
    assert deleted_groups(store) == [deleted_later]
    (again,) = world.raw.read(wait, deadline=new_deadline()).kvs
    assert again.lease not in {0, kv.lease}
    world.raw.revoke_lease(again.lease, deadline=new_deadline())
    assert service.run(context) == "removed 1 shard group after the grace period"
    assert deleted_groups(store) == []
    assert not world.raw.read(wait, deadline=new_deadline()).kvs  # no grace period is necessary


def test_cap(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 40)
    assert max_groups_per_pass(store.snapshot()) == 10
    context = new_context(store, "retention")
    assert RetentionService().run(context) == "marked 10 expired shard groups as deleted"
    oldest = sorted(store.snapshot().groups(include_deleted=True), key=lambda group: group.end)[:10]
    assert sorted(deleted_groups(store)) == sorted(group.id for group in oldest)
    assert len(deleted_groups(store)) == 10
    (note,) = context.notes
    assert note.things == 28
    assert note.text.startswith("retention has not deleted 28 expired shard groups yet")
    assert "`etcdmeta group delete --expired`" in note.text
    RetentionService().run(context)
    assert len(deleted_groups(store)) == 20


@pytest.mark.long
def test_note_is_outdated_when_fewer_groups_are_left(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 40)
    context = new_context(store, "retention")
    RetentionService().run(context)
    (note,) = context.notes
    assert not note.is_outdated()
    store.alter_policy("d", "autogen", duration="20h")
    assert note.is_outdated()


@pytest.mark.long
def test_early_pass_does_not_get_around_the_cap(local: World, new_context: PassContexts) -> None:
    """The runner repeats a pass within seconds if it failed, or if the leader lock was lost."""
    store = local.open(clock=WrongClock())
    create_groups(store, 40)
    context, service = new_context(store, "retention"), RetentionService()
    service.run(context)
    service.run(context)
    assert len(deleted_groups(store)) == 10
    assert [note.things for note in context.notes] == [28, 28]


def test_policy_is_extended_before_the_commit(
    local: World, new_context: PassContexts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The policy is changed between the preparation of the transaction and its commit."""
    store, other = local.open(clock=WrongClock()), local.open(clock=WrongClock())
    create_groups(store, 8)
    context, transact, once = new_context(store, "retention"), store.strategy.transact, [True]

    def change_policy_first(txn: object, *, deadline: float) -> object:
        if once:
            once.clear()
            other.alter_policy("d", "autogen", duration="INF")
        return transact(txn, deadline=deadline)  # type: ignore[arg-type]

    monkeypatch.setattr(store.strategy, "transact", change_policy_first)
    assert RetentionService().run(context) == ""
    assert deleted_groups(store) == []


def test_lost_leader_lock_deletes_nothing(local: World, new_context: PassContexts) -> None:
    store = local.open(clock=WrongClock())
    create_groups(store, 8)
    context = new_context(store, "retention")
    local.commit(Delete(local.keyspace.absolute(keys.leader("retention"))))
    with pytest.raises(Fenced):
        RetentionService().run(context)
    assert deleted_groups(store) == []


@pytest.mark.long
def test_paused_leader_commits_nothing_after_it_lost_the_lock(
    etcd_cluster: Cluster, etcd_prefix: str, etcd_store: MetaStore, new_context: PassContexts
) -> None:
    """All other records that the transaction compares are unchanged. Only the fence prevents the commit."""
    create_groups(etcd_store, 8)
    command = [
        sys.executable,
        "-m",
        "tests.services.paused_retention_process",
        ",".join(etcd_cluster.endpoints),
        etcd_prefix,
        "2",
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stdout.readline() == "paused\n"
            os.kill(process.pid, signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
            process.stdin.write("\n")
            process.stdin.flush()
            lock = LeaderLock(etcd_store, "retention")
            assert lock.try_acquire(TIMEOUT)  # the lease of the paused process has expired
            generation = etcd_store.read_consistent().generation
            os.kill(process.pid, signal.SIGCONT)
            assert process.stdout.readline() == "refused\n"
            assert deleted_groups(etcd_store) == []
            assert etcd_store.snapshot().generation == generation
            process.stdin.write("\n")
            process.stdin.flush()
            assert process.stdout.readline() == "0 nothing\n"
        finally:
            process.kill()
    lock.release()
    assert RetentionService().run(new_context(etcd_store, "retention")).startswith("marked")


@pytest.mark.long
@pytest.mark.parametrize("world", ["local", soak("etcd")], indirect=True)
@pytest.mark.parametrize(
    ("databases", "keep", "hours_ago", "marked", "left"),
    [
        pytest.param(12, "2h", [3, 2, 1, 0], 12, 0, id="every hour"),
        pytest.param(1, "2h", range(38), 35, 0, id="the service did not run", marks=pytest.mark.soak),
        pytest.param(5, "2h", [52, 51, 50, 0], 15, 0, id="nothing ran"),
        pytest.param(5, "2h", [52, 51, 50], 10, 5, id="the clock jumped"),
        pytest.param(1, "2d", [*range(500, 515), 0], 10, 5, id="the clocks of the writers jumped, too"),
    ],
)
def test_cap_spares_routine_expiry(world, new_context, databases, keep, hours_ago, marked, left):
    store = world.open(clock=WrongClock())
    store.add_node("n1:1")
    for name in map("d{}".format, range(databases)):
        store.create_database(name, duration=keep, group_duration="1h")
        for hours in hours_ago:
            store.create_shard_group(name, "autogen", NOW - hours * HOUR)
    context = new_context(store, "retention")
    RetentionService().run(context)
    assert len(deleted_groups(store)) == marked
    assert sum(note.things for note in context.notes) == count_overdue_groups(store.snapshot(), NOW) == left
