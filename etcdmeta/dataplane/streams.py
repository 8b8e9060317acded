"""What a stream from an owner can bring in place of its next page."""

from __future__ import annotations

from enum import Enum
from typing import Final


class Working(Enum):
    """The type of `WORKING`."""

    WORKING = "still working"


WORKING: Final = Working.WORKING
"""A stream yields this while it has nothing else, so that its receiver can tell long work from a hang."""


class ReadInterrupted(Exception):
    """The reading node has closed a stream whose pages nobody fetched. The owner has not failed: ask it again."""
