"""`NodeJob`: when the jobs of a node work.

A job repeats one step: it looks at the metadata and the node, does or starts what is due, and says how long it may
sleep. News from the metadata wakes it earlier. If a step fails, the job logs that and repeats it after a pause.
Unexpected errors go to the `Supervisor`, and concern no other job.

To add a job, derive from `NodeJob`, write `NodeJob.step` and `NodeJob.notice`, and list it in `node_jobs._make_jobs`.
"""

from __future__ import annotations

import asyncio
import logging
import math
from abc import ABC, abstractmethod
from contextlib import suppress
from enum import IntEnum
from typing import ClassVar, NamedTuple

from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.retries import choose_pause
from etcdmeta.errors import Defect, EtcdMetaError, Fenced, StoreClosed, Unavailable
from etcdmeta.store.listeners import Publication

log = logging.getLogger(__name__)


class Sleep(NamedTuple):
    """What a job does after a step.

    - ``seconds``: until the next step, if there is no news.
    - ``rest``: the least time until the next step, unless news is urgent. With it, a job that looks at all shards
      does not do so for each change of the metadata.
    """

    seconds: float = math.inf
    rest: float = 0.0


class Urgency(IntEnum):
    """When news leads to a step: never, after the job's rest, after a tenth of it, or at once."""

    NONE = 0
    USUAL = 1
    SOON = 2
    AT_ONCE = 3


class NodeJob(ABC):
    """Repeats the steps of one job of a node. Only `notice` is called outside of the event loop.

    In a `DatabaseNode`, that loop also serves writes and reads. So whatever blocks, or looks at all shards, belongs in
    the threads of the `JobContext`.
    """

    NAME: ClassVar[str]
    """Completes "… will be tried again" in the log, and names the job if the node reports that it keeps failing."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self.has_stepped = asyncio.Event()
        """Set when the first step has ended, also with a failure."""
        self._alarms = {urgency: asyncio.Event() for urgency in Urgency}
        """Each is set if there is news of at least this urgency."""
        self._failed_steps = 0
        self._last_problem = ""
        self._log_level = logging.INFO
        """The log level of the message that the job works again."""

    # --- What a job defines

    @abstractmethod
    async def step(self) -> Sleep:
        """Does or starts what is due. News that arrives meanwhile leads to another step."""

    @abstractmethod
    def notice(self, publication: Publication, /) -> Urgency:
        """Whether a new snapshot concerns the job. Runs in the thread of the cache, and must be quick."""

    def on_failure(self) -> None:  # noqa: B027 - it is optional
        """A step has failed. The next one must not rely on what this one has left half done."""

    def find_longest_pause(self) -> float:
        """The most seconds between two steps that fail."""
        return self._context.times.longest_commit_pause

    async def close(self) -> None:  # noqa: B027 - it is optional
        """Cancels the tasks that the steps have started, and waits for them."""

    # --- What a job can use

    def wake(self, urgency: Urgency = Urgency.USUAL) -> None:
        """There is news, from the metadata or from a task of the job."""
        for least, alarm in self._alarms.items():
            if least <= urgency:
                alarm.set()

    async def wait_for_news(self, seconds: float) -> None:
        """For a long step. It takes the news, so it must act on it, or end with a `Sleep` that is not endless."""
        await self._wait(Urgency.USUAL, seconds)
        self._take_news()

    # --- The loop

    async def run(self) -> None:
        """Runs until it is cancelled. Raises `StoreClosed`."""
        try:
            await self._context.supervisor.run_async(self.NAME, self._repeat_steps)
        finally:
            await self.close()

    async def _repeat_steps(self) -> None:
        while True:
            self._take_news()
            sleep = await self._try_step()
            self.has_stepped.set()
            await self._sleep(sleep)

    async def _try_step(self) -> Sleep:
        try:
            sleep = await fail_if_cancelled_within(self.step())
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            self.on_failure()
            self._failed_steps += 1
            first = self._context.times.first_retry
            pause = choose_pause(self._failed_steps, first, self.find_longest_pause())
            self._note_failure(error, pause)
            return Sleep(pause, rest=min(first, pause))
        if self._failed_steps:
            self._context.supervisor.note_success(self.NAME)
            log.log(self._log_level, "%s works again", self.NAME)
        self._failed_steps, self._last_problem, self._log_level = 0, "", logging.INFO
        return sleep

    def _note_failure(self, error: Exception, pause: float) -> None:
        if isinstance(error, Defect) or not isinstance(error, EtcdMetaError):
            self._context.supervisor.note_failure(self.NAME, error, retry_in=pause)
            self._log_level = logging.WARNING
        elif error.message != self._last_problem:
            self._last_problem = error.message
            is_known = isinstance(error, Unavailable | Fenced)  # The store or the heartbeat warns of these.
            level = logging.INFO if is_known else logging.WARNING
            self._log_level = max(self._log_level, level)
            log.log(level, "%s will be tried again: %s", self.NAME, error.message)

    async def _sleep(self, sleep: Sleep) -> None:
        await asyncio.sleep(0)  # the other jobs get their turn, even if this one never has to wait
        short_rest = sleep.rest / 10
        await self._wait(Urgency.AT_ONCE, short_rest)
        await self._wait(Urgency.SOON, sleep.rest - short_rest)
        await self._wait(Urgency.USUAL, sleep.seconds - sleep.rest)

    async def _wait(self, least: Urgency, seconds: float) -> None:
        if seconds > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if seconds == math.inf else seconds):
                    await self._alarms[least].wait()

    def _take_news(self) -> None:
        for alarm in self._alarms.values():
            alarm.clear()
