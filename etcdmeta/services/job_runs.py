"""Reads and writes the `JobRuns` in etcd.

They lie outside ``state/``, and no command changes them. So a run costs no entry in the ledger and wakes no cache, and
it is remembered while the cluster is read-only, too.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from etcdmeta.consensus.base import Ambiguous
from etcdmeta.errors import Fenced, NoSpace, Unavailable
from etcdmeta.model.jobs import JobRuns
from etcdmeta.records import keys
from etcdmeta.records.codec import decode_job_runs, encode_job_runs
from etcdmeta.records.transaction import Compare, Put, RawKeyValue, Read, Transaction, TxnResult
from etcdmeta.services.election import READ_TIMEOUT_SECONDS, decode_leader
from etcdmeta.store import Fence, MetaStore

log = logging.getLogger(__name__)

SAVE_PERIOD_SECONDS = 10.0
"""A job with a shorter interval stores only one result in this time, because each write stays in etcd's history.

Its successor loses nothing by that: the election after a crash takes longer, so the next run is due anyway.
"""


class JobLock(NamedTuple):
    """``holder``: the leader's name for people. ``election``: see `JobRuns`."""

    holder: str
    election: int


class StoredJobs(NamedTuple):
    """What etcd has about the jobs outside of the snapshot, by their names."""

    runs: Mapping[str, JobRuns]
    locks: Mapping[str, JobLock]


def read_stored_jobs(store: MetaStore, deadline: float) -> StoredJobs:
    """Raises `Unavailable` and `PermissionDenied`."""
    runs = {name: _decode(name, kv) for name, kv in _read_prefix(store, keys.job_runs(""), deadline)}
    locks = {}
    for name, kv in _read_prefix(store, keys.leader(keys.job_lock_name("")), deadline):
        leader = decode_leader(kv.value)
        locks[name] = JobLock("unknown" if leader is None else leader.name, kv.create_revision)
    return StoredJobs(runs, locks)


def read_runs(store: MetaStore, name: str) -> JobRuns:
    """Raises `Unavailable`."""
    key = store.keyspace.absolute(keys.job_runs(name))
    found = store.strategy.read(key, deadline=time.monotonic() + READ_TIMEOUT_SECONDS)
    return _decode(name, found.kvs[0]) if found.kvs else JobRuns()


def _read_prefix(store: MetaStore, prefix: bytes, deadline: float) -> Iterator[tuple[str, RawKeyValue]]:
    start = store.keyspace.absolute(prefix)
    for kv in store.strategy.read(start, range_end=keys.prefix_end(start), deadline=deadline).kvs:
        yield kv.key.removeprefix(start).decode(errors="replace"), kv


def _decode(name: str, kv: RawKeyValue) -> JobRuns:
    try:
        return decode_job_runs(kv.value)
    except ValueError as error:
        log.warning("the earlier runs of the job %s are unknown, because their record is damaged: %s", name, error)
        return JobRuns()


class RunsWriter:
    """Stores the runs of one job for as long as ``fence`` holds. The methods raise `Fenced` and `Unavailable`.

    Only `clear_running` may be called by another thread than that of the job.
    """

    def __init__(self, store: MetaStore, name: str, fence: Fence) -> None:
        self.fence = fence
        self.saved: JobRuns | None = None
        """What etcd has. None if that is unknown."""
        self._store = store
        self._name = name
        self._writing = threading.RLock()
        self._mod_revision = 0
        self._routine_save_at = -math.inf
        self._no_space_until = -math.inf

    def save_routinely(self, runs: JobRuns) -> None:
        """Like `save`, but at most once in `SAVE_PERIOD_SECONDS`."""
        if runs != self.saved and time.monotonic() >= self._routine_save_at:
            self.save(runs)
            self._routine_save_at = time.monotonic() + SAVE_PERIOD_SECONDS

    def save(self, runs: JobRuns, timeout: float = READ_TIMEOUT_SECONDS) -> None:
        """Does nothing if etcd has them already, or is full. A full etcd elects no successor, so the job may go on."""
        with self._writing:
            if runs == self.saved or time.monotonic() < self._no_space_until:
                return
            self.saved = None
            try:
                self._write(runs, timeout)
            except NoSpace as error:
                log.warning("cannot store the runs of the job %s: %s", self._name, error.message)
                self._no_space_until = time.monotonic() + SAVE_PERIOD_SECONDS
            else:
                self.saved = runs

    def clear_running(self, timeout: float) -> None:
        """Keeps the successor from counting the current run as one that has never ended."""
        with self._writing:
            if self.saved is not None:
                self.save(self.saved.model_copy(update={"running_since": 0}), timeout)

    def _write(self, runs: JobRuns, timeout: float) -> None:
        """Writes the key. It is compared, too, so that an earlier write without an answer cannot replace this one."""
        deadline, absolute = time.monotonic() + timeout, self._store.keyspace.absolute
        key, lock_key = absolute(keys.job_runs(self._name)), absolute(self.fence.key)
        holds_lock = Compare.create_revision(lock_key, self.fence.create_revision)
        while True:
            compares = holds_lock, Compare.mod_revision(key, self._mod_revision)
            transaction = Transaction(compares, (Put(key, encode_job_runs(runs)),), (Read(lock_key), Read(key)))
            result = self._transact(transaction, deadline)
            if result.succeeded:
                self._mod_revision = result.header.revision
                return
            locks, found = result.reads
            if not any(lock.create_revision == self.fence.create_revision for lock in locks):
                raise Fenced(f"this node no longer holds the job {self._name}")
            self._mod_revision = max((kv.mod_revision for kv in found), default=0)

    def _transact(self, transaction: Transaction, deadline: float) -> TxnResult:
        try:
            return self._store.strategy.transact(transaction, deadline=deadline)
        except Ambiguous as lost:
            unconfirmed = Unavailable(f"etcd did not confirm the runs of the job {self._name}: {lost}")
            raise lost.refusal or unconfirmed from lost
