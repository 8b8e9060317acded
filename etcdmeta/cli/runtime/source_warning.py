"""Tells the user, once, that a command's data is old or does not come from etcd, and when that has ended."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from etcdmeta.errors import AccessRefused

if TYPE_CHECKING:
    from etcdmeta.store.local_cache import Freshness

_GRACE_SECONDS = 1.0
"""A shorter interruption is not reported: a store needs a moment to move to another member of etcd."""


class SourceWarning:
    """The warning about the source of the data. ``note`` writes a text with a level to stderr.

    On a terminal, the warning is held back, so that the screen can `take` it instead of repeating it.
    """

    def __init__(self, note: Callable[[str, str], None]) -> None:
        self._note = note
        self._held = ""
        self._is_cut_off = self._has_named_refusal = False
        self._interrupted_at: float | None = None

    def begin(self, text: str, *, is_cut_off: bool, hold: bool) -> None:
        """Report the state of a store that has just been opened. ``is_cut_off``: its data is old."""
        self._is_cut_off = is_cut_off
        self._held = text
        if not hold:
            self.release()

    def take(self) -> str:
        """Return the warning that is held back, or "". It is then the caller's task to show it."""
        text, self._held = self._held, ""
        return text

    def release(self) -> None:
        """Write the warning that is held back, if there is one."""
        if text := self.take():
            self._note(text, "warning")

    def update(self, freshness: Freshness) -> None:
        """Say when the store is cut off from etcd, and when it is back. Call it about once a second."""
        self.release()
        if freshness.state == "live":
            if self._is_cut_off:
                self._note(f"the data is current again, at generation {freshness.generation}", "info")
            self._is_cut_off, self._interrupted_at, self._has_named_refusal = False, None, False
        elif isinstance(freshness.problem, AccessRefused) and not self._has_named_refusal:
            self._is_cut_off = self._has_named_refusal = True  # Unlike an outage, this does not end by itself.
            self._note(f"cut off from etcd after generation {freshness.generation}: {freshness.problem}", "warning")
        elif self._interrupted_at is None:
            self._interrupted_at = time.monotonic()
        elif not self._is_cut_off and time.monotonic() - self._interrupted_at >= _GRACE_SECONDS:
            self._is_cut_off = True
            reason = f": {freshness.problem.message}" if freshness.problem else ""
            self._note(f"cut off from etcd after generation {freshness.generation}{reason}; still trying", "warning")
