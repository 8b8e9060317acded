"""`LeaderLock`: ensures that only one process acts as the leader of a service."""

from __future__ import annotations

import logging
import math
import threading
import time
from typing import NamedTuple

from google.protobuf.message import DecodeError

from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.consensus.lease import Lease
from etcdmeta.consensus.leased_key import Fence, LeasedKey
from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError, StoreClosed
from etcdmeta.records import keys
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.version import __version__

log = logging.getLogger(__name__)

READ_TIMEOUT_SECONDS = 5.0
_POLL_INTERVAL_SECONDS = 0.2
"""How often a waiting process checks whether the lock is free."""
_MIN_RENEWAL_PAUSE_SECONDS = 0.2


class LeaderRecord(NamedTuple):
    """The value of ``lead/<service>``: the name of the leader, for people, and since when it leads (nanoseconds).

    ``version`` is the leader's release. 0.7.0 reports a problem if it is empty.

    Transactions never compare this value: they compare the key's create revision, which changes with every new leader.
    """

    name: str
    since: int
    version: str = ""


def decode_leader(value: bytes) -> LeaderRecord | None:
    """Returns None if the value cannot be decoded."""
    try:
        message = pb.Leader.FromString(value)
    except DecodeError:
        return None
    return LeaderRecord(message.who, message.since, message.version)


def has_leader(store: MetaStore, service: str, timeout: float) -> bool:
    """Ask etcd whether a process holds the service's leader lock. Raises `Unavailable` after ``timeout`` seconds."""
    key = store.keyspace.absolute(keys.leader(service))
    return bool(store.strategy.read(key, deadline=time.monotonic() + timeout).kvs)


def is_still_held(store: MetaStore, fence: Fence) -> bool:
    """Ask etcd whether the fence's key still exists. Unlike `LeaderLock.fence`, this depends on no clock."""
    found = store.strategy.read(store.keyspace.absolute(fence.key), deadline=time.monotonic() + READ_TIMEOUT_SECONDS)
    return any(kv.create_revision == fence.create_revision for kv in found.kvs)


def read_leaders(store: MetaStore, timeout: float) -> dict[str, LeaderRecord | None]:
    """The leaders of all services that have one, from one read. None stands for a record that cannot be decoded."""
    prefix = store.keyspace.absolute(keys.leader(""))
    found = store.strategy.read(prefix, range_end=keys.prefix_end(prefix), deadline=time.monotonic() + timeout)
    return {kv.key.removeprefix(prefix).decode(errors="replace"): decode_leader(kv.value) for kv in found.kvs}


class LeaderLock:
    """The leader lock of one service. It can be acquired and released repeatedly, from any thread.

    It is a `LeasedKey` with a thread that renews the lease, so that long operations of the service do not lose it.

    - ``name``: the name of the service.
    - ``holder``: the name of this process. Others show it as the name of the leader.
    - ``ttl``: if this process dies, another one can acquire the lock after this number of seconds.
    - ``shared_lease``: replaces ``ttl``. All locks with this lease together cost etcd as many renewals as one.
    """

    def __init__(
        self, store: MetaStore, name: str, *, holder: str = "", ttl: float = 10.0, shared_lease: Lease | None = None
    ) -> None:
        self.name = name
        self.last_seen_leader: LeaderRecord | None = None
        """The leader that was last seen, possibly this process. None if its record is unreadable."""
        self.lost_at = 0
        """When this process stopped being the leader (nanoseconds). 0 if it has seen a leader since, or never led."""
        self._strategy = store.strategy
        self._supervisor = store.internal.supervisor
        self._key = LeasedKey(
            store.strategy,
            store.keyspace,
            keys.leader(name),
            f"the leader lock of {name}",
            math.ceil(ttl),
            shared_lease=shared_lease,
        )
        self._holder = holder
        self._lock = threading.Lock()  # serialises acquire and release; the renewal thread never takes it
        self._released = threading.Event()
        self._is_lost = False
        """Its renewals have ended. A shared lease can still become valid again, by a late answer to another lock."""
        self._renewal_thread: threading.Thread | None = None

    def fence(self) -> Fence | None:
        """What every commit of the leader must compare. None while it is not certain that the lock is held."""
        return None if self._is_lost else self._key.fence()

    def note_leader(self, leader: LeaderRecord | None) -> None:
        """Take note that the lock has a holder. None if its record is unreadable."""
        self.last_seen_leader, self.lost_at = leader, 0

    def try_acquire(self, timeout: float) -> bool:
        """Acquire the lock, and wait for it for at most ``timeout`` seconds. True also if it was already held.

        Raises the errors of the store, and `Unavailable` if etcd does not answer within a few seconds. Raises
        `ConfigurationInvalid` if the store is connected to agents, because agents forward only commands.
        """
        deadline = time.monotonic() + timeout
        with self._lock:
            if self.fence() is not None:
                return True
            if isinstance(self._strategy, DelegatingStrategy):
                raise ConfigurationInvalid(
                    f"the leader lock of the service {self.name!r} cannot be held through an agent",
                    value=self.name,
                    rule="the leader of a service holds a key in etcd",
                    remedy="use the endpoints of etcd, or let an agent run the service",
                )
            self._release()  # a lost lock, whose key may still exist
            leader = LeaderRecord(self._holder, time.time_ns(), __version__)
            value = pb.Leader(who=leader.name, since=leader.since, version=leader.version).SerializeToString()
            while (found := self._key.acquire(value)) is not None:
                self.note_leader(decode_leader(found.kvs[0].value))
                left = deadline - time.monotonic()
                if left <= 0:
                    return False
                # Polling is sufficient: the usual wait is for a lease to expire, which takes seconds anyway.
                time.sleep(min(left, _POLL_INTERVAL_SECONDS))
            self.note_leader(leader)
            self._released.clear()
            self._is_lost = False
            self._start_renewals()
            log.info("this process holds the leader lock of %s, lease %x", self.name, self._key.lease_id)
            return True

    def release(self) -> None:
        """Release the lock, so that another process can acquire it immediately. Does nothing if it is not held.

        If etcd does not answer, the lock becomes free when the lease expires.
        """
        with self._lock:
            self._release()

    def _release(self) -> None:
        self._released.set()
        if self._renewal_thread is not None:
            self._renewal_thread.join()
        self._key.release()

    def _start_renewals(self) -> None:
        work = (f"renewing the leader lock of {self.name}", self._renew_until_lost, self._released.wait)
        name = f"etcdmeta-leader-{self.name}"
        thread = threading.Thread(target=self._supervisor.run, args=work, name=name, daemon=True)
        try:
            thread.start()
        except RuntimeError:
            self._release()
            raise
        self._renewal_thread = thread

    def _renew_until_lost(self) -> None:
        reason = "its lease has expired"
        while self.fence() is not None:
            if self._released.wait(max(_MIN_RENEWAL_PAUSE_SECONDS, self._key.next_renewal - time.monotonic())):
                self.lost_at = time.time_ns()
                return
            try:
                self._key.renew()
            except StoreClosed:
                reason = "the store was closed"
                break
            except EtcdMetaError as error:
                reason = f"its lease could not be renewed: {error.message}"
        self._is_lost = True
        self.lost_at = time.time_ns()
        log.warning("this process has lost the leader lock of %s: %s", self.name, reason)
