"""`Commits`: how a node's jobs change the metadata. Each commit compares the node's fence."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence

from etcdmeta.commands.base import Command
from etcdmeta.copies.retries import choose_pause
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import (
    DeadlineInvalid,
    EtcdMetaError,
    Fenced,
    InvalidInput,
    NotFound,
    OperationIdInvalid,
    ReadOnly,
    Refused,
    StoreClosed,
    UnreadableRequest,
)
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.operations import Outcome
from etcdmeta.threads import Threads

log = logging.getLogger(__name__)

_PASSING_REFUSALS = (ReadOnly, DeadlineInvalid, OperationIdInvalid, UnreadableRequest)
"""These say nothing about the command, so the same one can succeed later."""


class Commits:
    """Commits the commands of a node's jobs. ``fence``: see `Copying`. All methods raise `StoreClosed`."""

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        fence: Callable[[], Fence | None] | None,
        times: CopyTimes,
        threads: Threads,
    ) -> None:
        self.fence = fence
        self._store = store
        self._node_id = node_id
        self._times = times
        self._threads = threads
        self._last_problems: dict[str, str] = {}
        """By the name of a command, why `try_once` has failed last."""

    async def commit(self, *commands: Command, after_pause: Callable[[], Awaitable[None]] | None = None) -> None:
        """Commits the commands in one transaction, and repeats that for as long as it can still succeed.

        - If they are refused, the metadata has changed in the meantime. Then there is nothing left to do.
        - If one is invalid, for example too large, a repetition cannot help. Then this raises `InvalidInput`.

        ``after_pause`` is awaited before each repetition.
        """
        for failures in itertools.count(1):
            try:
                await self._threads.run(self.execute, *commands)
                if failures > 1:
                    log.warning("%s has succeeded now", _list_names(commands))
                return
            except StoreClosed:
                raise
            except _PASSING_REFUSALS as error:
                problem = error.message
            except (Refused, NotFound) as error:
                log.info("%s is no longer necessary: %s", _list_names(commands), error.message)
                return
            except InvalidInput:
                raise
            except EtcdMetaError as error:
                problem = error.message
            log.warning("%s will be tried again: %s", _list_names(commands), problem)
            await self._pause(failures)
            if after_pause is not None:
                await after_pause()

    async def read_current(self) -> Snapshot:
        """A snapshot with all earlier commits. The read is repeated like a commit, until etcd answers."""
        failures = 0
        while True:
            try:
                return await self._threads.run(self._store.read_consistent)
            except StoreClosed:
                raise
            except EtcdMetaError as error:
                log.info("reading the metadata will be tried again: %s", error.message)
            failures += 1
            await self._pause(failures)

    async def _pause(self, failures: int) -> None:
        await asyncio.sleep(choose_pause(failures, self._times.first_retry, self._times.longest_commit_pause))

    def try_once(self, command: Command) -> Outcome | EtcdMetaError:
        """For a report that a later one makes up for, or that the job can do without. Blocks. Logs each new problem."""
        try:
            (outcome,) = self.execute(command)
        except StoreClosed:
            raise
        except EtcdMetaError as error:
            if error.message != self._last_problems.get(command.NAME):
                log.info("%s has failed: %s", command.NAME, error.message)
            self._last_problems[command.NAME] = error.message
            return error
        self._last_problems.pop(command.NAME, None)
        return outcome

    def execute(self, *commands: Command, timeout: float | None = None) -> tuple[Outcome, ...]:
        """For a step that decides anew after any failure. Blocks, and raises the errors of the store."""
        return self._store.execute_all(commands, fence=self.require_fence(), timeout=timeout)

    def require_fence(self) -> Fence | None:
        """What each commit must compare, None for nothing. Blocks. Raises `Fenced` if the node is not live."""
        if self.fence is None:
            return None
        fence = self.fence()
        if fence is None:
            raise Fenced(
                f"node {self._node_id} is not live at the moment",
                rule="commits of a node require that it is live",
                remedy="nothing needs to be done: this is tried again until the node is live",
            )
        return fence


def _list_names(commands: Sequence[Command]) -> str:
    return ", ".join(command.NAME for command in commands)
