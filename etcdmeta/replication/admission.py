"""`Admission`: enters and leaves a gate, for threads and for event loops."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.errors import WaitTimedOut
from etcdmeta.threads import Threads

_NEVER_ENTERED = (
    "a request at the gate was never entered, so its ticket was not checked and points can be lost; "
    "write `with gate.admit(ticket) as shard_id:` around the work, and likewise for read and export"
)

Step = Callable[[float], None]
"""Something that blocks, and must happen before a request can enter. It gets the seconds that are left."""


class DiskChecks(NamedTuple):
    """What must succeed before and after a request's block. Each check blocks, so a loop runs it in ``threads``."""

    before: Sequence[Callable[[], None]]
    after: Sequence[Callable[[], None]]
    threads: Threads


class Admission:
    """A request at a `Gate`, for ``with`` or ``async with``. Entering returns the id of the shard.

    Entering raises `StaleRoute`, `ClusterRestored`, `ShardDamaged`, `TooStale` or `WaitTimedOut`. Return the error's
    ``reason`` to the sender, for `remote_error`. Leaving raises `ShardDamaged` if the shard has turned out to be
    damaged meanwhile. So confirm a write, and end a response, only after the block.

    Both also raise `ShardUnavailable` while the disk is missing or cannot answer. With ``async with``, they raise
    `WaitTimedOut` if that check hangs.

    Nothing is checked before it is entered. So one that is discarded unused causes a RuntimeWarning, as a coroutine
    does that is never awaited.
    """

    def __init__(
        self,
        shard_id: int,
        steps: Callable[[], Iterator[Step]],
        leave: Callable[[bool], None],
        deadline: Callable[[], float],
        threads: Threads,
        checks: DiskChecks,
        *,
        leaving_blocks: bool = False,
    ) -> None:
        """Admissions are made by `Gate`."""
        self._shard_id = shard_id
        self._steps = steps
        self._leave = leave
        self._deadline = deadline
        self._threads = threads
        self._checks = checks
        self._leaving_blocks = leaving_blocks
        self._was_entered = False

    def __del__(self) -> None:
        if not self._was_entered:
            warnings.warn(_NEVER_ENTERED, RuntimeWarning, stacklevel=2)

    def __enter__(self) -> int:
        self._was_entered = True
        deadline = self._deadline()
        for step in self._steps():
            self._run(step, deadline)
        for check in self._checks.before:
            self._check(check)
        return self._shard_id

    def __exit__(self, error_type: object = None, *_: object) -> None:
        if error_type is None:
            for check in self._checks.after:
                self._check(check)
        self._leave(error_type is None)

    async def __aenter__(self) -> int:
        self._was_entered = True
        deadline = self._deadline()
        for step in self._steps():  # a step holds nothing, so a cancelled task leaves nothing behind
            await self._threads.run(self._run, step, deadline)
        for check in self._checks.before:
            await self._check_in_thread(check)
        return self._shard_id

    async def __aexit__(self, error_type: object = None, *_: object) -> None:
        has_succeeded = error_type is None
        if has_succeeded:
            for check in self._checks.after:
                await self._check_in_thread(check)
        if has_succeeded and self._leaving_blocks:
            await self._leave_in_thread()
        else:
            self._leave(has_succeeded)

    async def _leave_in_thread(self) -> None:
        """Leaves the gate in a new thread, because all of the gate's threads may be waiting for this request."""
        try:
            leaving = Threads("gate").run(self._leave, True)
        except RuntimeError:  # The process cannot start a thread, but the shard must not stay closed.
            self._leave(True)
        else:
            await leaving

    def _run(self, step: Step, deadline: float) -> None:
        timeout = deadline - clock.monotonic()
        if timeout <= 0:
            raise WaitTimedOut(f"shard {self._shard_id} is busy", value=self._shard_id, remedy="try again")
        step(timeout)

    def _check(self, check: Callable[[], None]) -> None:
        with self._leaving_on_error():
            check()

    async def _check_in_thread(self, check: Callable[[], None]) -> None:
        """Waits at most for the gate's timeout. Otherwise requests would pile up on a hanging disk."""
        with self._leaving_on_error():
            try:
                async with asyncio.timeout(self._deadline() - clock.monotonic()):
                    await self._checks.threads.run(check)
            except TimeoutError:
                raise WaitTimedOut(
                    f"the check of the files of shard {self._shard_id} has not returned",
                    value=self._shard_id,
                    remedy="use another owner; check this node's disk, and its function shard_exists",
                ) from None

    @contextmanager
    def _leaving_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self._leave(False)
            raise
