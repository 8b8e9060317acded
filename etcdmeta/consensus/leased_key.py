"""`LeasedKey`: a key in etcd that exists only while this process keeps its lease alive.

The liveness of a node, the leadership of a service and the right to restore a backup are such keys. If the process
dies, its lease expires and etcd deletes the key. Then another process can create it.

The rules ("Leases and clocks" in schemas/README.md):

- A process creates the key only if it does not exist. It never overwrites the key of another process, and revokes only
  its own lease. It recognises its own key by the lease, even if the answer to the creation was lost.
- The lease alone would not be safe: a process that was suspended could continue after its lease has expired. Therefore
  everything that the process commits must compare the create revision of the key (`Fence`). So it cannot commit
  anything after it has lost the key, whatever its clock says.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from etcdmeta.consensus.base import Ambiguous, Strategy
from etcdmeta.consensus.lease import RELEASE_TIMEOUT_SECONDS, Lease
from etcdmeta.errors import EtcdMetaError, Fenced, Unavailable
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Compare, Delete, Put, Read, ReadResult, Transaction

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Fence:
    """The condition that a process still holds its `LeasedKey`. Transactions compare the key's create revision.

    If the key is gone, or was created again by another process, nothing is committed and the caller gets `Fenced`.
    """

    key: bytes
    """``lead/<service>``, ``lead/job/<name>`` or ``state/live/<node>``, relative to the cluster's prefix."""
    create_revision: int
    description: str
    """Names the key in error messages, such as ``the liveness of node 3``."""


class LeasedKey:
    """A key under a lease. Only one thread at a time may call the methods, except `fence`.

    The methods raise the errors of `Strategy`, but not `Ambiguous`. After an error the same call can be repeated.
    """

    def __init__(
        self,
        strategy: Strategy,
        keyspace: Keyspace,
        key: bytes,
        description: str,
        lease_seconds: int,
        *,
        monotonic: Callable[[], float] = time.monotonic,
        shared_lease: Lease | None = None,
    ) -> None:
        """``key`` and ``description``: see `Fence`. ``monotonic`` is replaced by tests.

        With ``shared_lease``, the key has no lease of its own, and ``lease_seconds`` has no effect.
        """
        self.lease = shared_lease or Lease(strategy, lease_seconds, monotonic)
        self.lease_id = 0
        """0: no lease."""
        self._strategy = strategy
        self._relative_key = key
        self._key = keyspace.absolute(key)
        self._description = description
        self._create_revision = 0  # of the key; 0 while this process does not hold it
        self._mod_revision = 0
        self._has_lost_answer = False  # such a write can arrive for as long as its lease exists

    @property
    def next_renewal(self) -> float:
        """When the next renewal is due, by ``monotonic``."""
        return self.lease.next_renewal

    @property
    def renewals(self) -> int:
        """Renewals of the lease since the start."""
        return self.lease.renewals

    def fence(self) -> Fence | None:
        """What every commit must compare. None unless it is certain that this process holds the key. Any thread."""
        create_revision = self._create_revision
        if not create_revision or not self.lease.is_valid(self.lease_id):
            return None
        return Fence(self._relative_key, create_revision, self._description)

    def acquire(self, value: bytes) -> ReadResult | None:
        """Creates the key if it does not exist.

        Returns None if this process holds the key now, otherwise a linearizable read of the other process's key.
        """
        if self.lease_id and self.renew() and self.write(value):  # continues an attempt that has failed
            return None
        while True:
            # A read is cheaper for etcd than a lease that turns out to be of no use.
            found = self._strategy.read(self._key, deadline=self.lease.request_deadline())
            if found.kvs:
                return found
            if self.write(value):
                return None

    def write(self, value: bytes) -> bool:
        """Replaces the value. Returns False if the key was lost: it was deleted, or another process holds it."""
        if not self.lease_id:
            self.lease_id = self.lease.join()
        answer_lost = False
        while True:
            # Compares the mod revision, which is 0 for a key that does not exist.
            txn = Transaction(
                (Compare.mod_revision(self._key, self._mod_revision),),
                (Put(self._key, value, self.lease_id),),
                (Read(self._key),),
            )
            try:
                result = self._strategy.transact(txn, deadline=self.lease.request_deadline())
            except Fenced:  # the lease has expired
                self.lease.forget(self.lease_id)
                self._forget()
                return False
            except Ambiguous as lost:
                if answer_lost and lost.refusal is not None:
                    raise lost.refusal from lost
                if answer_lost:
                    raise Unavailable(f"etcd did not confirm {self._description}: {lost}") from lost
                answer_lost = self._has_lost_answer = True
                if not self.renew():  # two attempts in a row could outlast the lease
                    return False
                continue
            if result.succeeded:
                self._mod_revision = result.header.revision
                self._create_revision = self._create_revision or self._mod_revision
                return True
            kv = next(iter(result.reads[0]), None)
            if kv is None or kv.lease != self.lease_id:
                self.release()
                return False
            # An earlier write succeeded, but its answer was lost.
            self._create_revision, self._mod_revision = kv.create_revision, kv.mod_revision
            if kv.value == value:
                return True

    def renew(self) -> bool:
        """Renews the lease if that is due. Returns False if it has expired, and the key with it."""
        if self.lease.renew(self.lease_id):
            return True
        self._forget()
        return False

    def release(self) -> None:
        """Makes etcd delete the key at once. If that fails, its lease expires.

        Other keys keep a shared lease only if this one is certainly gone. Otherwise their renewals would keep it for
        ever, with nobody who acts as its holder.
        """
        lease_id, create_revision, has_lost_answer = self.lease_id, self._create_revision, self._has_lost_answer
        self._forget()
        if not lease_id or not self.lease.leave(lease_id):
            return
        if has_lost_answer or not self._delete(create_revision):
            self.lease.revoke(lease_id)

    def _delete(self, create_revision: int) -> bool:
        """Returns whether the key that this process has created is certainly gone."""
        if not create_revision:
            return True
        txn = Transaction((Compare.create_revision(self._key, create_revision),), (Delete(self._key),))
        try:
            self._strategy.transact(txn, deadline=time.monotonic() + RELEASE_TIMEOUT_SECONDS)
        except (Ambiguous, EtcdMetaError) as error:
            log.info("%s was not deleted: %s", self._description, error)
            return False
        return True

    def _forget(self) -> None:
        self.lease_id = self._create_revision = self._mod_revision = 0
        self._has_lost_answer = False
