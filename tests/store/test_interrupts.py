"""Exceptions of signal handlers, such as Ctrl-C, end only the waiting of the main thread."""

from __future__ import annotations

import random
import signal
import threading
from typing import TYPE_CHECKING

import pytest

from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.store import new_operation_id
from tests.sizes import examples
from tests.store.conftest import runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import TIMEOUT, World, agent_world, etcd_world, local_world

if TYPE_CHECKING:
    from collections.abc import Iterator

    from etcdmeta.store import MetaStore, Outcome

# Python discards an interrupt that hits a finaliser or a callback of the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore:(?s).*raise Interrupted:pytest.PytestUnraisableExceptionWarning")

INTERRUPTS = 300


class Interrupted(Exception):
    """Raised by the signal handler."""


@pytest.fixture(params=["local", "etcd", "agent"])
def world(request: pytest.FixtureRequest, etcd_prefix: str) -> Iterator[World]:
    if request.param == "etcd":
        opened = etcd_world(request.getfixturevalue("etcd_cluster"), etcd_prefix)
    else:
        opened = {"local": local_world, "agent": agent_world}[request.param](etcd_prefix)
    yield opened
    opened.close()


@pytest.fixture
def armed() -> Iterator[list[bool]]:
    """While the list is not empty, the next SIGALRM raises `Interrupted` in this thread, and empties the list."""
    armed: list[bool] = []

    def handle(*_: object) -> None:
        if armed:
            armed.clear()
            raise Interrupted

    before = signal.signal(signal.SIGALRM, handle)
    yield armed
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


def create_query(store: MetaStore, operation_id: str) -> Outcome:
    command = CreateContinuousQuery(database="metrics", name=operation_id, query="select 1")
    return store.execute(command, operation_id=operation_id, timeout=TIMEOUT)


@runs_on("etcd", "agent")
@pytest.mark.long
def test_interrupts_stop_neither_this_thread_nor_others(world: World, armed: list[bool], rng: random.Random) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    is_over = threading.Event()
    problems: list[BaseException] = []
    acknowledged: list[str] = []

    def write() -> None:
        try:
            while not is_over.is_set():
                acknowledged.append(create_query(store, new_operation_id()).operation_id)
        except BaseException as problem:  # noqa: BLE001 - reported by the main thread
            problems.append(problem)

    writers = [threading.Thread(target=write) for _ in range(2)]
    for writer in writers:
        writer.start()
    interrupted: list[str] = []
    while len(interrupted) < examples(INTERRUPTS) and not problems:
        operation_id = new_operation_id()
        try:
            armed.append(True)
            signal.setitimer(signal.ITIMER_REAL, rng.uniform(0.0002, 0.004))
            create_query(store, operation_id)
            store.read_consistent()
            armed.clear()
            acknowledged.append(operation_id)
        except Interrupted:
            interrupted.append(operation_id)
    is_over.set()
    for writer in writers:
        writer.join(TIMEOUT)
        assert not writer.is_alive()
    assert not problems
    for operation_id in interrupted:
        assert create_query(store, operation_id).changed, "the same id can be submitted again"
    names = {query.name for query in store.read_consistent().database("metrics").queries()}
    assert names == {*acknowledged, *interrupted}
    check_cache(world, store)
    check_ledger(world)


@runs_on("etcd", "agent")
def test_interrupt_names_the_operation(world: World, armed: list[bool]) -> None:
    store = world.open()
    store.init_cluster()
    store.create_database("metrics")
    for _ in range(1000):
        operation_id = new_operation_id()
        try:
            armed.append(True)
            signal.setitimer(signal.ITIMER_REAL, 0.0005)
            create_query(store, operation_id)
            armed.clear()
        except Interrupted as interrupt:
            if any(operation_id in note for note in getattr(interrupt, "__notes__", ())):
                return
    pytest.fail("no interrupt hit a command that was waiting")
