"""`StoreInternals`: what agents, services and the command line need of a store beyond its public methods."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from etcdmeta.commands.cluster import AcceptRestore
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import EtcdMetaError
from etcdmeta.records.keys import Keyspace
from etcdmeta.store.committer import Committer
from etcdmeta.store.ids import accept_restore_command, read_counters
from etcdmeta.store.listeners import Publication
from etcdmeta.store.local_cache import LocalCache
from etcdmeta.store.operations import Operation, Outcome, check_operation_id, operation_time


@dataclass
class StoreInternals:
    """The value of ``MetaStore.internal``. It is for etcdmeta's own packages, and may change in any release."""

    _strategy: Strategy
    _keyspace: Keyspace
    _cache: LocalCache
    _committer: Committer
    _timeout: float
    around_commit: Callable[[Sequence[Operation]], AbstractContextManager[object]] = nullcontext
    """Entered for each submission. Agents measure their commands with it."""

    def deadline(self, timeout: float | None) -> float:
        """The time in ``timeout`` seconds, or in the store's default timeout, on the clock ``time.monotonic()``."""
        return time.monotonic() + (self._timeout if timeout is None else timeout)

    def tap(self, callback: Callable[[Publication], None]) -> Callable[[], None]:
        """Call ``callback`` with every new snapshot and its raw events, starting with the current snapshot.

        Returns a function that ends this. It is meant for agents, which pass the data on. The callback runs in the
        thread that publishes, under a lock: it must be quick and must not raise.
        """
        self._cache.check_open()
        return self._cache.listeners.tap(callback)

    def submit(self, operations: Sequence[Operation], *, timeout: float | None = None) -> tuple[Outcome, ...]:
        """Commit operations in one transaction. An agent uses this for its callers' operations.

        Raises the same errors as `MetaStore.execute`.
        """
        self._cache.check_open()
        if not operations:
            return ()
        for operation in operations:
            if operation.repeatable:
                operation_time(operation.id)  # only the form: its time matters if the ledger has no entry
            elif operation.external:
                check_operation_id(operation.id)
        try:
            with self.around_commit(operations):
                return self._committer.commit(operations, self.deadline(timeout))
        except EtcdMetaError:
            raise
        except BaseException as interrupt:  # raised by a signal handler while this thread waited
            operation_id = operations[0].id
            interrupt.add_note(
                f"the command may have been committed: ask with store.outcome({operation_id!r}) or "
                f"`etcdmeta history --operation {operation_id}`"
            )
            raise

    def acceptance(self, *, id_margin: int = 0, generation: int = 0, timeout: float | None = None) -> AcceptRestore:
        """The command that `MetaStore.accept_restore` executes."""
        counters = read_counters(self._strategy, self._keyspace, self.deadline(timeout))
        snapshot, before_restore = self._cache.snapshot(), self._cache.snapshot_before_restore()
        return accept_restore_command(snapshot, before_restore, counters, id_margin, generation)
