"""`before_commit`: keeps an error true for a method that reads before it commits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from etcdmeta.errors import Unavailable, WaitTimedOut


@contextmanager
def before_commit() -> Iterator[None]:
    """Turns `WaitTimedOut` into `Unavailable`, around the steps of a change that have committed nothing yet.

    From a method that changes something, `WaitTimedOut` means that the change is made and must not be repeated.
    """
    try:
        yield
    except WaitTimedOut as error:
        raise Unavailable(
            error.message,
            value=error.value,
            rule="nothing was changed",
            remedy="try again, or look at `etcdmeta health`",
        ) from error
