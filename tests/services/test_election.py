"""`LeaderLock`: one holder at a time, release, loss and takeover. A former holder cannot commit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import IO

import pytest

from etcdmeta.commands.database import CreateDatabase
from etcdmeta.consensus.lease import Lease
from etcdmeta.embedded import Cluster
from etcdmeta.errors import ConfigurationInvalid, Fenced
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete
from etcdmeta.services.election import LeaderLock
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent
from tests.services.leader_process import SERVICE
from tests.sizes import soak
from tests.store.worlds import World, new_deadline, wait_until

TIMEOUT = 30.0
SHORT_TTL = 5.0
"""For tests that wait as long as a lease lasts. A holder keeps this lease if it stalls for 3 s."""
local_and_etcd = pytest.mark.parametrize("world", [soak("local"), "etcd"], indirect=True)
"""Not through agents, because they forward only commands."""


@pytest.fixture
def locks() -> Iterator[list[LeaderLock]]:
    """Leader locks that are released after the test."""
    created: list[LeaderLock] = []
    yield created
    for lock in created:
        lock.release()


def make_lock(store: MetaStore, locks: list[LeaderLock], holder: str = "", **fields: object) -> LeaderLock:
    locks.append(LeaderLock(store, SERVICE, holder=holder, **fields))  # type: ignore[arg-type]
    return locks[-1]


@local_and_etcd
def test_one_of_many_acquires_the_lock(world: World, locks: list[LeaderLock]) -> None:
    world.open().init_cluster()
    all_locks = [make_lock(world.open(), locks, f"process {n}") for n in range(8)]
    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(lambda lock: lock.try_acquire(0.5), all_locks))
    assert won.count(True) == 1
    winner = all_locks[won.index(True)]
    assert [lock.fence() is not None for lock in all_locks] == won
    assert winner.try_acquire(0.0)  # it already holds the lock
    assert {lock.last_seen_leader.name for lock in all_locks if lock.last_seen_leader} == {f"process {won.index(True)}"}


@local_and_etcd
def test_release(world: World, locks: list[LeaderLock]) -> None:
    store, other = world.open(), world.open()
    store.init_cluster()
    first, second = make_lock(store, locks), make_lock(other, locks)
    assert first.try_acquire(0.0)
    fence = first.fence()
    store.execute(CreateDatabase(name="a"), fence=fence)
    first.release()
    assert first.fence() is None
    assert second.try_acquire(0.0)
    with pytest.raises(Fenced, match="the leader lock of tests"):
        store.execute(CreateDatabase(name="b"), fence=fence)
    other.execute(CreateDatabase(name="c"), fence=second.fence())
    assert [database.name for database in store.read_consistent().databases()] == ["a", "c"]
    assert not first.try_acquire(0.3)
    first.release()  # it does not hold the lock, so this does nothing
    assert second.fence() is not None


@local_and_etcd
def test_wait_for_the_lock(world: World, locks: list[LeaderLock]) -> None:
    store = world.open()
    store.init_cluster()
    first, second = make_lock(store, locks), make_lock(world.open(), locks)
    assert first.try_acquire(0.0)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(second.try_acquire, TIMEOUT)
        first.release()
        assert waiting.result(TIMEOUT)


@pytest.mark.long
@pytest.mark.parametrize("world", ["etcd"], indirect=True)
def test_lease_is_renewed(world: World, locks: list[LeaderLock]) -> None:
    """The lock is held for longer than the time to live of its lease."""
    store = world.open()
    store.init_cluster()
    first, second = make_lock(store, locks, ttl=SHORT_TTL), make_lock(world.open(), locks)
    assert first.try_acquire(0.0)
    fence = first.fence()
    assert not second.try_acquire(SHORT_TTL + 1)
    assert first.fence() == fence
    store.execute(CreateDatabase(name="a"), fence=fence)


@local_and_etcd
def test_deleted_key(world: World, locks: list[LeaderLock]) -> None:
    store = world.open()
    store.init_cluster()
    lock = make_lock(store, locks)
    assert lock.try_acquire(0.0)
    world.commit(Delete(world.keyspace.absolute(keys.leader(SERVICE))))
    with pytest.raises(Fenced):
        store.execute(CreateDatabase(name="a"), fence=lock.fence())
    lock.release()
    assert lock.try_acquire(0.0)
    store.execute(CreateDatabase(name="b"), fence=lock.fence())
    assert [database.name for database in store.snapshot().databases()] == ["b"]


@local_and_etcd
def test_revoked_lease(world: World, locks: list[LeaderLock]) -> None:
    store = world.open()
    store.init_cluster()
    lock = make_lock(store, locks, ttl=SHORT_TTL)
    assert lock.try_acquire(0.0)
    (kv,) = world.raw.read(world.keyspace.absolute(keys.leader(SERVICE)), deadline=new_deadline()).kvs
    world.raw.revoke_lease(kv.lease, deadline=new_deadline())
    wait_until(lambda: lock.fence() is None, "the loss is noticed")
    assert lock.try_acquire(0.0)


def test_lock_cannot_be_held_through_an_agent(local: World) -> None:
    store = local.open()
    store.init_cluster()
    with (
        serve_agent(store) as agent,
        MetaStore.open(f"agent://{agent.address}", cluster=store.cluster_name) as outside,
        pytest.raises(ConfigurationInvalid, match="through an agent"),
    ):
        LeaderLock(outside, SERVICE).try_acquire(0.0)


# --- processes


@contextmanager
def start_leader_process(cluster: Cluster, prefix: str, ttl: float) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "tests.services.leader_process", ",".join(cluster.endpoints), prefix, str(ttl)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert as_stream(process.stdout).readline() == "leading\n"
            yield process
        finally:
            process.kill()


def as_stream(found: IO[str] | None) -> IO[str]:
    assert found is not None
    return found


def test_paused_leader_cannot_commit(
    etcd_cluster: Cluster, etcd_prefix: str, etcd_store: MetaStore, locks: list[LeaderLock]
) -> None:
    """It is paused between getting the fence and committing."""
    etcd_store.init_cluster()
    lock = make_lock(etcd_store, locks)
    with start_leader_process(etcd_cluster, etcd_prefix, SHORT_TTL) as process:
        stdin, stdout = as_stream(process.stdin), as_stream(process.stdout)
        stdin.write("before\n")
        stdin.flush()
        assert stdout.readline() == "committed\n"
        os.kill(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)  # other threads may continue for a moment
        stdin.write("late\n")
        stdin.flush()
        assert lock.try_acquire(TIMEOUT)
        os.kill(process.pid, signal.SIGCONT)
        assert stdout.readline() == "Fenced lost\n"
        assert lock.fence() is not None
        etcd_store.execute(CreateDatabase(name="after"), fence=lock.fence())
    names = [database.name for database in etcd_store.read_consistent().databases()]
    assert names == ["before", "after"]


def test_a_lost_lock_stays_lost_when_its_shared_lease_turns_out_to_be_valid(etcd_store, monkeypatch) -> None:
    """The late answer to another lock's renewal does that. Nothing would renew the lease for this one."""
    lease = Lease(etcd_store.strategy, 60)
    lock = LeaderLock(etcd_store, "job/a", shared_lease=lease)
    with monkeypatch.context() as patched:
        patched.setattr(lease, "is_valid", lambda _: False)
        assert lock.try_acquire(0)
        wait_until(lambda: lock.lost_at, "the lock is lost")
    assert lock.fence() is None
    assert lock.try_acquire(0)
    assert lock.fence() is not None
    lock.release()
