"""`GateNote`: what a `DatabaseNode` keeps in its gate's file."""

from __future__ import annotations

from collections.abc import Callable


class GateNote:
    """A short text in the gate's file. Any program that does not set it again removes it with its first write.

    The gate calls ``on_older_image`` in a thread, before it stops saying that it `Gate.has_missed_a_start`.
    """

    def __init__(self, found_note: str, write: Callable[[str], None]) -> None:
        self.found_note = found_note
        self.on_older_image: Callable[[], None] = lambda: None
        self._write = write

    def keep_note(self, note: str) -> None:
        """Returns when it survives a power failure. Raises `ConfigurationInvalid` and `StoreClosed`."""
        self._write(note)
