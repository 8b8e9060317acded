"""An object in another process, whose methods the benchmark calls."""

from __future__ import annotations

import logging
import multiprocessing
import os
import resource
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, Self

from tests.benchmarks.many_agents.settings import TIMEOUT

# A hundred processes that each import the package would need a minute for that.
_CONTEXT = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["etcdmeta.agent.agent"])


class _Answer(NamedTuple):
    value: Any = None
    failure: str = ""


class Child:
    """Runs ``make(*arguments)`` in a new process. That ends with the ``with`` block, or with the benchmark."""

    def __init__(self, make: Callable[..., object], *arguments: object) -> None:
        self._pipe, self._child_pipe = _CONTEXT.Pipe()
        self._process = _CONTEXT.Process(target=_serve, args=(self._child_pipe, make, arguments), daemon=True)

    def __enter__(self) -> Self:
        self._process.start()
        self._child_pipe.close()
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join(TIMEOUT)
        self._pipe.close()

    @property
    def pid(self) -> int:
        return self._process.pid

    def call(self, method: str, *arguments: object) -> Any:
        self.send(method, *arguments)
        return self.receive()

    def send(self, method: str, *arguments: object) -> None:
        self._pipe.send((method, arguments))

    def receive(self) -> Any:
        if not self._pipe.poll(2 * TIMEOUT):
            raise RuntimeError("a process of the benchmark does not answer")
        answer = self._pipe.recv()
        if answer.failure:
            raise RuntimeError(f"a process of the benchmark has failed:\n{answer.failure}")
        return answer.value


def call_all(children: Sequence[Child], method: str, *arguments: object) -> list[Any]:
    """The children work at the same time."""
    for child in children:
        child.send(method, *arguments)
    return [child.receive() for child in children]


def _serve(pipe: Connection, make: Callable[..., object], arguments: tuple[object, ...]) -> None:
    # In an outage, each of a thousand nodes has warnings.
    logging.getLogger("etcdmeta").setLevel(logging.ERROR)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    target = make(*arguments)
    try:
        while True:
            method, arguments = pipe.recv()
            try:
                answer = _Answer(getattr(target, method)(*arguments))
            except Exception:  # noqa: BLE001 - the benchmark raises it
                answer = _Answer(failure=traceback.format_exc())
            pipe.send(answer)
    except (EOFError, ConnectionError):
        os._exit(0)  # an orderly end would wait for the threads of all nodes
