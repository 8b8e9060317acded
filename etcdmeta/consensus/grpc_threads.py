"""Keeps a gRPC channel usable after the process could not start a thread.

For streams and futures, a channel starts a thread that receives the events of all such calls. gRPC counts the call
before it starts that thread. If the start fails, the channel never tries again: its later calls get neither an answer
nor a timeout, and closing it blocks for ever. gRPC has no public way out, so this module uses two of its private names.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from grpc import _channel

from etcdmeta.errors import Unavailable

log = logging.getLogger("etcdmeta.follower")

_STARTS_RECEIVER = "_run_channel_spin_thread"
_STARTS_SENDER = "_consume_request_iterator"
_RETRY_SECONDS = 0.1


@contextmanager
def starting_call(channel: Any) -> Iterator[None]:
    """Begin each stream and each future in this block. Raises `Unavailable` if gRPC gets no thread for the call.

    If the channel lacks its own thread then, this blocks until it has one, whatever the deadline of the call.
    """
    try:
        yield
    except RuntimeError as error:
        functions = {frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)}
        if functions.isdisjoint({_STARTS_RECEIVER, _STARTS_SENDER}):
            raise
        error.with_traceback(None)  # Its frames refer to the channel: see `drop_traceback`.
        if _STARTS_RECEIVER in functions:
            _start_receiver(channel)
        raise make_thread_error() from None


def _start_receiver(channel: Any) -> None:
    log.warning("a connection waits, because the process cannot start a thread")
    while True:
        try:
            _channel._run_channel_spin_thread(channel._call_state)  # noqa: SLF001
        except RuntimeError:
            time.sleep(_RETRY_SECONDS)
        else:
            return


def make_thread_error() -> Unavailable:
    return Unavailable("the process cannot start a thread", remedy="check its limits for processes and memory")
