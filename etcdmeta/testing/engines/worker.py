"""The side of the engine's process: it creates the engine, and makes the calls that a test sends."""

from __future__ import annotations

import os
import pickle
import resource
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import nullcontext, suppress
from functools import reduce
from itertools import cycle
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from etcdmeta.callbacks import refuse_awaitable, run_callback
from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.shard_server.arguments import check_engine
from etcdmeta.shard_server.checked_engine import check_part
from etcdmeta.shard_server.engine import Engine
from etcdmeta.testing.engines.findings import Finding, Raised, RaisedDamage, RaisedRefusal, SetupProblem
from etcdmeta.testing.engines.kills import Kill
from etcdmeta.threads import Threads

_THREADS = 3


class Start(NamedTuple):
    """What the process needs to create the engine as the test would."""

    class_name: str
    """That of the author's subclass of `EngineTests`, within its module."""
    attributes: bytes
    """Those of the test's object, pickled."""
    environment: Mapping[str, str]
    working_folder: Path
    folder: Path
    kill: Kill | None
    """Applies to the calls after the start."""


class Request(NamedTuple):
    """One call in the engine's process."""

    method: str
    """A method of the engine, ``make_engine``, ``list_entries``, or ``next_part`` of the last export."""
    arguments: tuple[object, ...]

    def describe(self) -> str:
        return "export()" if self.method == "next_part" else f"{self.method}()"


def serve(connection: Connection, module: ModuleType) -> None:
    """Answers each `Request` with its result or a `Finding`, until the process is killed."""
    # If a fork of the engine kept the connection open, the test would not see this process end.
    os.register_at_fork(after_in_child=connection.close)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    worker = _Worker(module)
    # A node may make each call in another thread. Threads that stay cannot get each other's ids.
    threads = cycle([Threads("engine", 1, are_kept=True) for _ in range(_THREADS)])
    with suppress(EOFError):
        while True:
            request: Request = connection.recv()
            if request.method == "make_engine":  # A program creates its engine in the main thread.
                reply = worker.answer(request)
            else:
                reply = next(threads).submit(worker.answer, request).result()
            connection.send_bytes(reply)


class _Worker:
    _engine: Engine
    _tests: Any
    _parts: Iterator[bytes]

    def __init__(self, module: ModuleType) -> None:
        self._module = module

    def answer(self, request: Request) -> bytes:
        try:
            return pickle.dumps(self._call(request.method, *request.arguments))
        except BaseException as error:  # noqa: BLE001  The test reports it.
            return pickle.dumps(_describe_error(request, error))
        finally:
            with suppress(OSError, ValueError):  # A kill would lose what the author has printed.
                sys.stdout.flush()

    def _call(self, method: str, *arguments: Any) -> object:
        match method:
            case "make_engine":
                self._make_engine(*arguments)
            case "list_entries":
                return list(self._tests.list_entries(self._engine, *arguments))
            case "export":
                self._parts = iter(refuse_awaitable("export", self._engine.export(*arguments)))
            case "next_part":
                return next(map(check_part, self._parts), None)
            case "shards":
                return set(map(int, self._engine.shards()))
            case "size":
                return self._engine.size(*arguments)
            case _:
                run_callback(method, getattr(self._engine, method), *arguments)
        return None

    def _make_engine(self, start: Start) -> None:
        os.environ.clear()
        os.environ.update(start.environment)
        os.chdir(start.working_folder)
        tests_class: Any = reduce(getattr, start.class_name.split("."), self._module)
        self._tests = tests_class()
        vars(self._tests).update(pickle.loads(start.attributes))
        with start.kill.arm_after(start.folder) if start.kill else nullcontext():
            self._engine = self._tests.make_engine(start.folder)
            check_engine(self._engine)
        if not self._engine.folder.samefile(start.folder):
            sentence = "The engine uses another folder. Pass it the argument of make_engine()."
            raise SetupProblem(sentence, str(self._engine.folder))


def _describe_error(request: Request, error: BaseException) -> Finding:
    if isinstance(error, Finding):
        return error
    report = traceback.TracebackException.from_exception(error)
    report.stack[:] = [frame for frame in report.stack if frame.filename != __file__]
    sentence, details = f"{request.describe()} has raised {type(error).__name__}.", "".join(report.format())
    if isinstance(error, ShardDamaged) and request.method == "make_engine":
        return Raised(f"{sentence} The node could neither start nor heal. Raise it in the calls for a shard.", details)
    if isinstance(error, ShardDamaged):
        return RaisedDamage(sentence, details)
    if isinstance(error, PointsRefused):
        return RaisedRefusal(sentence, details)
    return Raised(sentence, details)
