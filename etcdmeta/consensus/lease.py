"""`Lease`: the lease in etcd of one `LeasedKey`, or of several that share its renewals."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import EtcdMetaError

log = logging.getLogger(__name__)

RENEWALS_PER_LEASE = 4
RELEASE_TIMEOUT_SECONDS = 1.5
_MIN_REQUEST_SECONDS, _MAX_REQUEST_SECONDS = 1.0, 5.0


class Lease:
    """It is granted for its first key, and revoked with its last one. Thread-safe.

    After it has ended, the next key gets a lease with another id. So each key names the id that `join` gave it.
    """

    def __init__(self, strategy: Strategy, seconds: int, monotonic: Callable[[], float] = time.monotonic) -> None:
        self.next_renewal = 0.0
        """When the next renewal is due, by ``monotonic``."""
        self.renewals = 0
        self._strategy = strategy
        self._seconds = seconds
        self._renewal_interval = seconds / RENEWALS_PER_LEASE
        # As long as possible, for a slow etcd. But two attempts must fit between a due renewal and the lease's end.
        half_of_rest = (seconds - self._renewal_interval) / 2
        self._request_timeout = max(_MIN_REQUEST_SECONDS, min(_MAX_REQUEST_SECONDS, half_of_rest))
        self._monotonic = monotonic
        self._granting = threading.Lock()
        self._renewing = threading.Lock()
        self._lock = threading.RLock()  # for the following fields; never held during a request
        self._id = 0
        self._keys = 0
        self._valid_until = 0.0  # the lease exists at least until then, by ``monotonic``

    def is_valid(self, lease_id: int) -> bool:
        """Whether it is certain that the lease has not expired."""
        with self._lock:
            return lease_id != 0 and lease_id == self._id and self._monotonic() < self._valid_until

    def join(self) -> int:
        """Returns the id for one more key. Raises the errors of `Strategy`."""
        with self._granting:
            with self._lock:
                if self.is_valid(self._id):
                    self._keys += 1
                    return self._id
            sent_at = self._monotonic()
            lease_id = self._strategy.grant_lease(self._seconds, deadline=self.request_deadline())
            with self._lock:
                self._id, self._keys = lease_id, 1
                self._extend_validity(sent_at, self._seconds)
            return lease_id

    def leave(self, lease_id: int) -> bool:
        """Returns whether other keys still use the lease. If not, it is revoked."""
        with self._lock:
            if lease_id == self._id and self._keys > 1:
                self._keys -= 1
                return True
            self.forget(lease_id)  # under the lock, so that no key joins a lease that is about to be revoked
        self.revoke(lease_id)
        return False

    def renew(self, lease_id: int) -> bool:
        """Renews the lease if that is due, and no other thread is doing it. Returns False if it has ended."""
        if self._renewing.acquire(blocking=False):
            try:
                self._renew_if_due(lease_id)
            finally:
                self._renewing.release()
        return lease_id != 0 and lease_id == self._id

    def revoke(self, lease_id: int) -> None:
        """Makes etcd delete all keys of the lease at once. If that fails, the lease expires."""
        self.forget(lease_id)
        try:
            self._strategy.revoke_lease(lease_id, deadline=time.monotonic() + RELEASE_TIMEOUT_SECONDS)
        except EtcdMetaError as error:
            log.info("the lease %x was not revoked and will expire: %s", lease_id, error.message)

    def forget(self, lease_id: int) -> None:
        """Takes note that the lease has ended."""
        with self._lock:
            if lease_id == self._id:
                self._id = self._keys = 0

    def request_deadline(self) -> float:
        """The deadline for a request that begins now, and must not keep a renewal waiting for too long."""
        return time.monotonic() + self._request_timeout

    def _renew_if_due(self, lease_id: int) -> None:
        sent_at = self._monotonic()
        if lease_id != self._id or sent_at < self.next_renewal:
            return
        granted = self._strategy.keep_alive(lease_id, deadline=self.request_deadline())
        with self._lock:
            if granted <= 0:
                self.forget(lease_id)
            elif lease_id == self._id:
                self._extend_validity(sent_at, granted)
                self.renewals += 1

    def _extend_validity(self, sent_at: float, seconds: int) -> None:
        self.next_renewal, self._valid_until = sent_at + self._renewal_interval, sent_at + seconds
