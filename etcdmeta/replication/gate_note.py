"""`GateNote`: what a `DatabaseNode` keeps in its gate's file."""

from __future__ import annotations

from collections.abc import Callable

from etcdmeta.errors import ConfigurationInvalid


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

    def report_older_image(self) -> None:
        """For the gate. Raises `ConfigurationInvalid` if ``on_older_image`` raises OSError."""
        try:
            self.on_older_image()
        except OSError as error:
            raise ConfigurationInvalid(
                f"cannot remove the saved digests from an older image of the disk: {error.strerror}",
                rule="the folder of the shards is writable",
                remedy="check that disk; the node tries again",
            ) from None
