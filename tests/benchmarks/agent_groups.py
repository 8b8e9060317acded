"""Real agents with the default services, several to a process, for the topic `many_agents`."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple, Self

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.config import DEFAULT_SERVICES
from etcdmeta.store.listeners import Publication

TIMEOUT = 180.0


class GroupUsage(NamedTuple):
    """What all agents of a process have used since their start."""

    events: int
    cpu_seconds: float


class AgentGroup:
    """A process with one agent for each of ``numbers``. Leaving the ``with`` block kills it.

    The agents whose number is at most ``serving`` run the services.
    """

    def __init__(self, endpoint: str, folder: Path, numbers: Sequence[int], ttl: float, serving: int) -> None:
        self.size = len(numbers)
        context = multiprocessing.get_context("spawn")
        self._pipe, self._child_pipe = context.Pipe()
        arguments = (self._child_pipe, endpoint, folder, numbers, ttl, serving)
        self._process = context.Process(target=_run_agents, args=arguments, daemon=True)

    def __enter__(self) -> Self:
        self._process.start()
        self._child_pipe.close()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._pipe.close()

    def kill(self) -> None:
        self._process.kill()
        self._process.join(TIMEOUT)

    def read_usage(self) -> GroupUsage:
        """The first call waits until all agents have started."""
        self._pipe.send(None)
        if not self._pipe.poll(TIMEOUT):
            raise RuntimeError("a process with agents does not answer")
        usage: GroupUsage = self._pipe.recv()
        return usage


class _EventCounter:
    def __init__(self) -> None:
        self.events = 0

    def add(self, publication: Publication) -> None:
        self.events += len(publication.events)


def _run_agents(
    pipe: Connection, endpoint: str, folder: Path, numbers: Sequence[int], ttl: float, serving: int
) -> None:
    """Answers each request with a `GroupUsage`. Ends when it is killed, or when the benchmark closes the pipe."""
    counters = []
    with ExitStack() as stack:
        for number in numbers:
            config = AgentConfig(
                data_dir=folder / f"agent-{number}",
                host=f"127.0.0.1:{number}",  # only a name: there is no database, and nothing connects to it
                listen="127.0.0.1:0",
                endpoints=(endpoint,),
                services=DEFAULT_SERVICES if number <= serving else (),
                ttl=ttl,
                timeout=TIMEOUT,
            )
            agent = stack.enter_context(Agent(config))
            counters.append(_EventCounter())
            agent.store.internal.tap(counters[-1].add)
        while True:
            try:
                pipe.recv()
            except EOFError:
                return
            pipe.send(GroupUsage(sum(counter.events for counter in counters), time.process_time()))
