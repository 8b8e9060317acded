"""`EngineProcess`: the author's engine in another process, which a test can kill.

An `Engine` has no method that closes it, so only the end of its process frees its locks and its caches. A crash or a
hang in its libraries also fails just one test.
"""

from __future__ import annotations

import inspect
import os
import pickle
import signal
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from etcdmeta.model.size_record import to_size
from etcdmeta.shard_server.checked_engine import MAX_PART_BYTES
from etcdmeta.shard_server.engine import Entry
from etcdmeta.shard_server.entries import BATCH_ENTRIES, find_broken_rule
from etcdmeta.testing.engines.findings import Died, Finding, SetupProblem
from etcdmeta.testing.engines.kills import Kill
from etcdmeta.testing.engines.launcher import CALL_SECONDS, AuthorModule, Launcher, find_launcher
from etcdmeta.testing.engines.worker import Request, Start

_MAX_EMPTY_PARTS = 1000
_MAX_EXPORT_BYTES = 5 * MAX_PART_BYTES
"""No shard of a test comes near this, so only an export that never ends reaches it."""
_CAUSES_OF_HANGS = """\
Look for a lock that the engine holds between the parts of an export. Also look
for threads that start when your files are imported, as by a query of Polars:
the engine runs in a fork, which lacks them."""


class EngineProcess:
    """Has the methods of an engine. They raise a `Finding` for each error, and for a result of the wrong type."""

    _launcher: Launcher

    def __init__(self, tests: object, folder: Path) -> None:
        self._tests = tests
        self._folder = folder
        self._connection: Connection | None = None
        self._stored_entries = 0
        """Counts those of all shards and processes, so no shard can have more."""

    # --- The process

    def start(self, kill: Kill | None = None) -> None:
        """Kills the process if it runs, and creates the engine in a new one. That one dies at ``kill``."""
        self.kill()
        tests_class = type(self._tests)
        if "<locals>" in tests_class.__qualname__:
            raise SetupProblem(f"Another process cannot import {tests_class.__name__}. Define it outside of functions.")
        attributes = _pickle_attributes(self._tests)
        self._launcher = find_launcher(AuthorModule(tests_class.__module__, inspect.getfile(tests_class)))
        self._connection = self._launcher.fork()
        start = Start(tests_class.__qualname__, attributes, dict(os.environ), Path.cwd(), self._folder, kill)
        self._call("make_engine", start)

    def kill(self) -> int | None:
        """Returns how the process has ended, like `Launcher.kill`, or None if there was none."""
        connection, self._connection = self._connection, None
        if connection is None:
            return None
        with connection:
            return self._launcher.kill()

    # --- The engine

    def create(self, shard_id: int) -> None:
        self._call("create", shard_id)

    def store(self, shard_id: int, entries: Sequence[Entry]) -> None:
        self._stored_entries += len(entries)
        for first in range(0, len(entries), BATCH_ENTRIES):
            self._call("store", shard_id, tuple(entries[first : first + BATCH_ENTRIES]))

    def list_entries(self, shard_id: int) -> list[Entry]:
        entries: list[Entry] = self._call("list_entries", shard_id)
        if entries and (rule := find_broken_rule(entries)):
            raise SetupProblem(f"list_entries() has returned an invalid entry: {rule}.")
        return entries

    def export(self, shard_id: int) -> Iterator[bytes]:
        self._call("export", shard_id)
        parts = size = 0
        while (part := self._call("next_part")) is not None:
            parts += 1
            size += len(part)
            if parts > self._stored_entries + _MAX_EMPTY_PARTS or size > _MAX_EXPORT_BYTES:
                raise Finding(
                    f"export() does not end. It has yielded {parts:,} parts with {size:,} bytes, for at most "
                    f"{self._stored_entries:,} entries. Check that each part begins after the previous one."
                )
            yield part

    def merge(self, shard_id: int, parts: Sequence[bytes]) -> None:
        for part in parts:
            self._call("merge", shard_id, part)

    def salvage(self, shard_id: int) -> None:
        self._call("salvage", shard_id)

    def drop(self, shard_id: int) -> None:
        self._call("drop", shard_id)

    def shards(self) -> set[int]:
        ids: set[int] = self._call("shards")
        return ids

    def size(self, shard_id: int) -> int | None:
        result = self._call("size", shard_id)
        if result is not None and to_size(result) is None:
            raise Finding(f"size() has returned {result!r}, and not a number of bytes or None.")
        return to_size(result)

    def _call(self, method: str, *arguments: object) -> Any:
        assert self._connection is not None
        request = Request(method, arguments)
        try:
            self._connection.send(request)
            if not self._connection.poll(CALL_SECONDS):
                raise Finding(f"{request.describe()} has not returned within {CALL_SECONDS} s.", _CAUSES_OF_HANGS)
            reply = self._connection.recv()
        except (EOFError, OSError):
            raise self._explain_end(request) from None
        if isinstance(reply, Finding):
            raise reply
        return reply

    def _explain_end(self, request: Request) -> Died:
        code = self.kill()
        assert code is not None
        if code >= 0:
            return Died(f"The process has ended in {request.describe()}, with the exit code {code}.")
        death = Died(f"The process has ended in {request.describe()}, with signal {-code} ({signal.strsignal(-code)}).")
        death.signal_number = -code
        return death


def _pickle_attributes(tests: object) -> bytes:
    try:
        return pickle.dumps(vars(tests))
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        sentence = "The attributes of the test's object cannot be pickled, so the engine's process cannot get them."
        raise SetupProblem(sentence, str(error)) from None
