"""`DiskWatch`: the one loop that looks at a node's disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from etcdmeta.agent.disk_monitor import DiskMonitor
from etcdmeta.agent.times import AgentTimes
from etcdmeta.hang_timer import HangTimer
from etcdmeta.supervision import Supervisor
from etcdmeta.threads import run_in_thread

_Part = Callable[[], None]


class DiskWatch:
    """Belongs to one event loop. A look has two parts, and either may be missing:

    - ``check_room``: finds out whether the disk takes writes. A `DatabaseNode` sets it before the start.
    - ``monitor``: measures the usage. It needs the metadata, so the agent sets it after it has joined.

    Either part may hang, and they may look at different mounts. So each runs in a thread, and does not wait for the
    other. A part that has not returned yet is left out of the next looks.
    """

    NAME = "looking at the disk"

    def __init__(self, times: AgentTimes, supervisor: Supervisor | None = None) -> None:
        self._supervisor = supervisor or Supervisor()
        self.check_room: _Part | None = None
        self.monitor: DiskMonitor | None = None
        self._times = times
        self._running: dict[_Part, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Looks again and again, until it is cancelled."""
        try:
            while True:
                self._start_parts()
                await asyncio.sleep(self._times.look)
        finally:
            for task in self._running.values():
                task.cancel()

    async def look(self) -> None:
        """Looks now, and waits for all parts."""
        self._start_parts()
        if self._running:
            await asyncio.wait(self._running.values())

    def _start_parts(self) -> None:
        if self.check_room is not None:
            self._start(self.check_room, on_problem=lambda _: None)  # The node reports a storage that hangs.
        if self.monitor is not None:
            self._start(self.monitor.look, on_problem=self.monitor.forget)

    def _start(self, part: _Part, on_problem: Callable[[str], None]) -> None:
        last = self._running.get(part)
        if last is None or last.done():
            self._running[part] = asyncio.ensure_future(self._run_part(part, on_problem))

    async def _run_part(self, part: _Part, on_problem: Callable[[str], None]) -> None:
        looking = asyncio.ensure_future(run_in_thread(part))
        timer = HangTimer(looking, lambda: self._times.disk_hang, self._times.look)
        timer.hung.add_done_callback(lambda _: on_problem("a look at it hangs"))
        try:
            await looking
        except Exception as error:  # noqa: BLE001 - the supervisor logs it
            self._supervisor.note_failure(self.NAME, error)
            on_problem(type(error).__name__)
