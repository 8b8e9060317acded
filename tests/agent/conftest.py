"""Fixtures: agents over a cluster in memory, and a check of their log."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from etcdmeta.agent import Limits
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.store import MetaStore
from etcdmeta.testing import local_store
from etcdmeta.testing.stores import InProcessAgent, serve_agent
from tests.agent.client import Client

_LOGGERS = ("etcdmeta.agent", "asyncio", "grpc", "concurrent.futures")


class Agents:
    """Agents over one cluster in memory. `links` are the connections of their stores to that cluster."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._limits = Limits()
        self.cluster = LocalCluster()
        self.links: list[LocalStrategy] = []
        self.stores: list[MetaStore] = []
        self.served: list[InProcessAgent] = []

    def add(self, **options: Any) -> Client:
        """Starts an agent and returns a client of it."""
        link = LocalStrategy(self.cluster)
        store = self._stack.enter_context(local_store(link, init=not self.stores))
        serving = self._stack.enter_context(serve_agent(store, limits=self._limits, **options))
        self.links.append(link)
        self.stores.append(store)
        self.served.append(serving)
        return self.client(len(self.served) - 1)

    def set_limits(self, **values: float) -> None:
        """Sets the limits of the agents that are added afterwards."""
        self._limits = Limits(**values)

    def client(self, agent: int = 0, **options: Any) -> Client:
        return self._stack.enter_context(Client(self.served[agent].address, **options))


class Incidents(logging.Handler):
    """Collects the records that the agents log."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []
        self.expected = 0
        """Number of errors that the test causes on purpose."""

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    def find(self, incident: str) -> logging.LogRecord:
        return next(r for r in self.records if incident in r.getMessage())

    def errors(self) -> list[str]:
        return [record.getMessage() for record in self.records if record.levelno >= logging.ERROR]


@contextmanager
def capture_log() -> Iterator[Incidents]:
    incidents = Incidents()
    loggers = [logging.getLogger(name) for name in _LOGGERS]
    before = [logger.level for logger in loggers]
    for logger in loggers:
        logger.addHandler(incidents)
    loggers[0].setLevel(logging.INFO)
    try:
        yield incidents
    finally:
        for logger, level in zip(loggers, before, strict=True):
            logger.removeHandler(incidents)
            logger.setLevel(level)


@pytest.fixture
def incidents() -> Iterator[Incidents]:
    """The agents' log. The test fails if it contains more, or fewer, errors than ``incidents.expected``."""
    with capture_log() as found:
        yield found
    assert len(found.errors()) == found.expected, found.errors()


@pytest.fixture
def agents(incidents: Incidents) -> Iterator[Agents]:
    with ExitStack() as stack:
        yield Agents(stack)


@pytest.fixture
def client(agents: Agents) -> Client:
    """A client of one agent over a new cluster."""
    return agents.add()
