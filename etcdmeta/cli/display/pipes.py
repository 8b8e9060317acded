"""Output to a pipe whose reader leaves early, as ``head`` does.

The command still runs to its end: a change is not left half done, and the exit code is the same as without the pipe.
Only commands whose output never ends ask whether there is still a reader. The content of a file is an exception,
because a part of it is useless: see `write_completely`.
"""

from __future__ import annotations

import io
import select
from contextlib import suppress
from typing import Any, TextIO


class _Pipe(io.BufferedWriter):
    """Not a raw stream: Ctrl-C in its Python code would hide a completed write, and the buffer would repeat it."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            return len(data)

    def flush(self) -> None:
        with suppress(BrokenPipeError):
            super().flush()


def ignore_broken_pipe(stream: TextIO) -> TextIO:
    """Return a stream to use instead, which discards what is written after the reader has left."""
    if not isinstance(stream, io.TextIOWrapper) or stream.isatty() or stream.seekable():
        return stream
    return io.TextIOWrapper(
        _Pipe(io.FileIO(stream.fileno(), "w", closefd=False)),
        encoding=stream.encoding,
        errors=stream.errors,
        line_buffering=stream.line_buffering or stream.write_through,
    )


def write_completely(stream: TextIO, content: bytes) -> None:
    """Raises `BrokenPipeError` if the reader has left, also after `ignore_broken_pipe`."""
    binary = getattr(stream, "buffer", None)
    if binary is None:  # a stream in memory
        stream.write(content.decode())
        return
    strict: Any = super(_Pipe, binary) if isinstance(binary, _Pipe) else binary
    strict.write(content)
    strict.flush()


def has_reader(stream: TextIO) -> bool:
    """False if the stream is a pipe whose reader has left."""
    poll = select.poll()
    try:
        poll.register(stream, select.POLLOUT)
    except io.UnsupportedOperation:  # a stream in memory
        return True
    return not any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))
