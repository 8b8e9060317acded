"""`DiskWatch`: the one loop that looks at a node's disk."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from etcdmeta.agent.disk_monitor import DiskMonitor
from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.agent.times import AgentTimes
from etcdmeta.hang_timer import HangTimer

log = logging.getLogger("etcdmeta.agent")


class DiskWatch:
    """Belongs to one event loop. Each look runs in a thread, because it may hang, and the next one waits for it.

    A look has two parts, and either may be missing:

    - ``check_room``: finds out whether the disk is full. A `DatabaseNode` sets it before the start.
    - ``monitor``: measures the usage. It needs the metadata, so the agent sets it after it has joined.
    """

    def __init__(self, times: AgentTimes) -> None:
        self.check_room: Callable[[], None] | None = None
        self.monitor: DiskMonitor | None = None
        self._times = times
        self._turn = asyncio.Lock()
        self._has_failed = False

    async def run(self) -> None:
        """Looks again and again, until it is cancelled."""
        while True:
            await self.look()
            await asyncio.sleep(self._times.look)

    async def look(self) -> None:
        async with self._turn:
            looking = asyncio.ensure_future(run_in_daemon_thread(self._look_in_thread))
            timer = HangTimer(looking, lambda: self._times.disk_hang, self._times.look)
            timer.hung.add_done_callback(lambda _: self._forget_usage("a look at it hangs"))
            try:
                await looking
            except Exception as error:  # the agent must outlast it
                if not self._has_failed:
                    log.exception("unexpected error while looking at the disk")
                self._has_failed = True
                self._forget_usage(type(error).__name__)
            else:
                self._has_failed = False

    def _look_in_thread(self) -> None:
        if self.check_room is not None:
            self.check_room()
        if self.monitor is not None:
            self.monitor.look()

    def _forget_usage(self, problem: str) -> None:
        if self.monitor is not None:
            self.monitor.forget(problem)
