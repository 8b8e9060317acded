"""Helpers for the tests of cluster services."""

from __future__ import annotations

import threading

import pytest

from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.services.base import PassContext
from etcdmeta.services.election import LeaderLock, LeaderRecord, decode_leader
from etcdmeta.store import MetaStore, SystemClock
from etcdmeta.store.operations import Clock
from tests.sizes import soak
from tests.store.worlds import HOUR, World, new_deadline

TIMEOUT = 30.0
YEAR = 365 * DAY
NOW = SystemClock().now() // HOUR * HOUR + HOUR // 2
"""The time in these tests: half past an hour. With a running clock, another group would expire if a test ran at the end
of an hour."""
local_and_etcd = pytest.mark.parametrize("world", [soak("local"), "etcd"], indirect=True)


class WrongClock(Clock):
    """A clock that always shows `NOW`, plus an error in nanoseconds."""

    def __init__(self, by: int = 0) -> None:
        self.by = by

    def now(self) -> int:
        return NOW + self.by


class PassContexts:
    """Creates the context for one pass of a service, as `ServiceRunner` does. It acquires the leader lock."""

    def __init__(self) -> None:
        self._locks: list[LeaderLock] = []

    def __call__(self, store: MetaStore, name: str, *, by: int = 0, node_id: int = 0) -> PassContext:
        self._locks.append(LeaderLock(store, name))
        assert self._locks[-1].try_acquire(0.0)
        return PassContext(store, name, self._locks[-1].fence, threading.Event(), WrongClock(by), node_id)

    def release(self) -> None:
        """Release all leader locks."""
        for lock in self._locks:
            lock.release()


def read_leader(store: MetaStore, service: str) -> LeaderRecord | None:
    """The current leader of a service, from a linearizable read."""
    kvs = store.strategy.read(store.keyspace.absolute(keys.leader(service)), deadline=new_deadline()).kvs
    return decode_leader(kvs[0].value) if kvs else None


def create_groups(store: MetaStore, count: int, *, keep: str = "1h") -> None:
    """Create shard groups of one hour each, up to the current one. With ``keep="1h"``, all but two have expired."""
    store.add_node("n1:1")
    store.create_database("d", duration="INF", group_duration="1h")
    for hours in range(count):
        store.create_shard_group("d", "autogen", NOW - hours * HOUR)
    store.alter_policy("d", "autogen", duration=keep)


def create_four_nodes(store: MetaStore, *, replicas: int) -> None:
    """Create three shard groups on four nodes. No shard lacks an owner."""
    for number in range(1, 5):
        store.add_node(f"n{number}:1")
    store.create_database("d", duration="INF", group_duration="1h", replicas=replicas)
    for hours in range(3):
        store.create_shard_group("d", "autogen", NOW - hours * HOUR)


def report_clock(world: World, node_id: int, clock: int) -> None:
    record = Liveness(node_id=node_id, instance=node_id, since=1, host=f"n{node_id}:1", clock=clock)
    world.commit(Put(keys.liveness(node_id), encode_record(record)))


def report_live(world: World, store: MetaStore, node_id: int) -> None:
    report_clock(world, node_id, 0)
    store.wait_for(lambda snapshot: snapshot.liveness(node_id), TIMEOUT)
    record = store.snapshot().node(node_id).model_copy(update={"reports_liveness": True})
    world.put_record(keys.node(node_id), encode_record(record))
    store.read_consistent()


def delete_liveness(world: World, store: MetaStore, node_id: int) -> None:
    world.commit(Delete(world.keyspace.absolute(keys.liveness(node_id))))
    store.wait_for(lambda snapshot: snapshot.is_live(node_id) is False, TIMEOUT)


def deleted_groups(store: MetaStore) -> list[int]:
    return [group.id for group in store.read_consistent().groups(include_deleted=True) if group.is_deleted]
