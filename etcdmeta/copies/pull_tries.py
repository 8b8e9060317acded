"""`PullTries`: runs single pulls, after a crash, a loss or a restore, and shows why one fails."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine

from etcdmeta.copies.cancellation import fail_if_cancelled_within
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_failure import describe_source_failure
from etcdmeta.errors import StoreClosed
from etcdmeta.replication.doubts import Doubts
from etcdmeta.replication.marks import shorten_reason

log = logging.getLogger(__name__)


class PullTries:
    """Shows one failing pull at a time, so that many cause one report. Use it in one event loop."""

    def __init__(self, context: JobContext, doubts: Doubts, on_change: Callable[[], None]) -> None:
        self._context = context
        self._doubts = doubts
        self._on_change = on_change
        self._is_failing_pull_needed: Callable[[], bool] | None = None

    async def run(
        self,
        shard_id: int,
        source: int,
        pull: Coroutine[object, None, None],
        is_needed: Callable[[], bool],
        *,
        is_optional: bool = False,
    ) -> bool:
        """Returns whether the pull has succeeded. The failure of one that ``is_optional`` is not shown.

        Gives up if the pull is no longer needed, because a transfer may wait for ever for a node that is gone.
        """
        task = asyncio.ensure_future(fail_if_cancelled_within(pull))
        try:
            while not task.done() and is_needed():
                await asyncio.wait([task], timeout=self._context.times.check)
            if not task.done():
                return False
            task.result()
        except StoreClosed:
            raise
        except Exception as error:  # noqa: BLE001 - the transfer may raise anything
            if not is_optional:
                self._doubts.unreached |= {source}
                self._show_failure(f"shard {shard_id} from n{source}: {describe_source_failure(error)}", is_needed)
            return False
        finally:
            task.cancel()
            await asyncio.wait([task])
            pull.close()  # Python warns if the task was cancelled before it began.
        log.info("node %d has pulled shard %d from node %d", self._context.node_id, shard_id, source)
        self._doubts.unreached -= {source}
        return True

    def _show_failure(self, problem: str, is_needed: Callable[[], bool]) -> None:
        if self._is_failing_pull_needed is None:
            self._is_failing_pull_needed = is_needed
            self._doubts.problem = shorten_reason(problem)
            log.warning("pulling will be tried again: %s", self._doubts.problem)
            self._on_change()

    def forget_solved_problem(self) -> None:
        if self._is_failing_pull_needed is not None and not self._is_failing_pull_needed():
            self._is_failing_pull_needed, self._doubts.problem = None, ""
            self._on_change()
