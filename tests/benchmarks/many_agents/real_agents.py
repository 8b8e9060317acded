"""Real agents, in a process that notes all their traffic with etcd."""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent import agent as agent_module
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.consensus.etcd.transport import EtcdTransport
from etcdmeta.consensus.etcd.watch import EtcdWatchStream
from etcdmeta.store.listeners import Publication
from tests.benchmarks.many_agents.settings import TIMEOUT


class Speedup(NamedTuple):
    """How many times as often as by default a node does its rare work. 0 turns the lists off."""

    lists: float = 1.0
    start_counts: float = 1.0
    size_reports: float = 1.0


class Call(NamedTuple):
    """``method`` is its name in `EtcdTransport`. ``time`` is monotonic, which is the same in all processes."""

    time: float
    method: str
    request: bytes


class Usage(NamedTuple):
    """``received_bytes``: etcd's messages, without framing. ``written_bytes``: to files and pipes."""

    seconds: float
    cpu_seconds: float
    received_bytes: float
    written_bytes: float

    def since(self, earlier: Usage) -> Usage:
        return Usage(*(after - before for after, before in zip(self, earlier, strict=True)))


class RealAgents:
    """Runs in a `Child`. ``event_delay``: the events of etcd arrive so many seconds late."""

    def __init__(self, configs: Sequence[AgentConfig], speedup: Speedup, event_delay: float = 0.0) -> None:
        self._traffic = _Traffic(event_delay)
        interval = FollowerConfig().ephemeral_check_interval / speedup.lists if speedup.lists else 1e9
        agent_module.FollowerConfig = partial(FollowerConfig, ephemeral_check_interval=interval)
        self._agents = [self._make_agent(config, speedup) for config in configs]
        self._arrivals: list[tuple[int, float]] = []

    def _make_agent(self, config: AgentConfig, _: Speedup) -> Agent:
        return Agent(config)

    def start(self, at: float = 0.0) -> None:
        """``at``: the monotonic time for which to wait."""
        time.sleep(max(0.0, at - time.monotonic()))
        with ThreadPoolExecutor(len(self._agents)) as threads:
            list(threads.map(lambda agent: agent.start(TIMEOUT), self._agents))

    def count_live(self) -> int:
        return sum(agent.fence() is not None for agent in self._agents)

    def find_http_port(self) -> int | None:
        return self._agents[0].metrics_port

    def read_usage(self) -> Usage:
        written = re.search(r"wchar: (\d+)", Path("/proc/self/io").read_text())[1]
        return Usage(time.monotonic(), time.process_time(), self._traffic.received_bytes, int(written))

    def read_calls(self, since: float) -> list[Call]:
        return [call for call in self._traffic.calls if call.time >= since]

    def note_arrivals(self) -> None:
        def note(publication: Publication) -> None:
            self._arrivals.append((publication.snapshot.revision, time.monotonic()))

        self._agents[0].store.internal.tap(note)

    def find_arrivals(self, revisions: Sequence[int]) -> list[float]:
        """When the cache showed each revision; infinite if it does not yet."""
        return [next((at for seen, at in self._arrivals if seen >= revision), math.inf) for revision in revisions]


class _Traffic:
    """Intercepts all calls and watches of this process."""

    def __init__(self, event_delay: float) -> None:
        self.calls: list[Call] = []
        self.received_bytes = 0
        start_call, follow = EtcdTransport.start_call, EtcdWatchStream.__iter__

        def note_call(transport: EtcdTransport, endpoint: str, method: str, request: Any, deadline: float) -> Any:
            encoded = request if isinstance(request, bytes) else request.SerializeToString()
            self.calls.append(Call(time.monotonic(), method, encoded))
            response = start_call(transport, endpoint, method, request, deadline)
            if method != "range_stream":  # only the first list of a store is long enough for that
                self.received_bytes += response.ByteSize()
            return response

        def note_events(stream: EtcdWatchStream) -> Iterator[Any]:
            for response in _delay_events(follow(stream), event_delay) if event_delay else follow(stream):
                self.received_bytes += response.ByteSize()
                yield response

        EtcdTransport.start_call, EtcdWatchStream.__iter__ = note_call, note_events


def _delay_events(responses: Iterator[Any], seconds: float) -> Iterator[Any]:
    """A thread reads ahead, so that the delays do not add up."""
    arrived: SimpleQueue[tuple[float, Any]] = SimpleQueue()

    def read_ahead() -> None:
        try:
            for response in responses:
                arrived.put((time.monotonic() + (seconds if response.events else 0.0), response))
            arrived.put((0.0, None))
        except Exception as error:  # noqa: BLE001 - the reader of the watch raises it
            arrived.put((0.0, error))

    threading.Thread(target=read_ahead, daemon=True).start()
    while True:
        due, response = arrived.get()
        if response is None:
            return
        if isinstance(response, Exception):
            raise response
        time.sleep(max(0.0, due - time.monotonic()))
        yield response
