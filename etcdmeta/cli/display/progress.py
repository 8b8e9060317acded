"""A line on stderr that shows what a command is doing, and how far it is. `CliSession.show_progress` draws it."""

from __future__ import annotations

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

from etcdmeta.cli.display.text import shorten
from etcdmeta.model.health import format_seconds

_CLEAR_LINE = "\r\x1b[K"
_REDRAW_SECONDS = 0.5
_SECONDS_BEFORE_FIRST_DRAW = 1.0


class StatusLine:
    """A line on a terminal that is updated in place, by any thread. If it is not ``enabled``, it is not shown."""

    def __init__(self, stream: TextIO, *, enabled: bool) -> None:
        self.enabled = enabled
        self._stream = stream
        self._drawn = ""
        self._lock = threading.RLock()

    def draw(self, text: str) -> None:
        """Replace the text of the line; "" removes it."""
        # A line that wraps could not be cleared, so it must not be wider than the terminal.
        text = shorten(text, shutil.get_terminal_size().columns - 1, "...")
        with self._lock:
            if self.enabled and text != self._drawn:
                self._stream.write(_CLEAR_LINE + text)
                self._stream.flush()
                self._drawn = text

    def print_message(self, text: str) -> None:
        """Replace the line with a message that stays. The next `draw` shows the line below it."""
        with self._lock:
            self.draw("")
            self._stream.write(text + "\n")
            self._stream.flush()


class ProgressMeter:
    """How much of a long operation is done: the records, their rate, and the time left."""

    def __init__(self, label: str) -> None:
        self.unit = "records"
        self._label = label
        self._done = 0
        self._total = 0
        self._started_at = time.monotonic()

    def update(self, records: int, total: int) -> None:
        """Set how many records are done, and the number of all records. Any thread may call this."""
        self._done, self._total = records, total

    def describe(self, now: float) -> str:
        """``loading: 1,200 of 5,000 records, 400 records/s, 10 s left``.

        Without any numbers, only the elapsed time: ``connecting to localhost:2379 (3 s)``.
        """
        elapsed = now - self._started_at
        if not self._done or elapsed <= 0:
            return f"{self._label} ({elapsed:.0f} s)"
        rate = self._done / elapsed
        left = format_seconds((self._total - self._done) / rate)
        return f"{self._label}: {self._done:,} of {self._total:,} {self.unit}, {rate:,.0f} {self.unit}/s, {left} left"


@contextmanager
def show_progress(line: StatusLine, meter: ProgressMeter) -> Iterator[ProgressMeter]:
    """Show the progress of the block after one second. The block may report to the meter how much is done."""
    if not line.enabled:
        yield meter
        return
    done = threading.Event()

    def draw() -> None:
        seconds = _SECONDS_BEFORE_FIRST_DRAW
        while not done.wait(seconds):
            line.draw(meter.describe(time.monotonic()))
            seconds = _REDRAW_SECONDS

    thread = threading.Thread(target=draw, name="etcdmeta-progress", daemon=True)
    thread.start()
    try:
        yield meter
    finally:
        done.set()
        thread.join()
        line.draw("")
