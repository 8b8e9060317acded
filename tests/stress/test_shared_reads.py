"""Consistent reads that wait at the same time share a request to etcd, but never one that is older than they are."""

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from etcdmeta import AsyncMetaStore, MetaStore, errors
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.store.shared_read import SharedRead
from etcdmeta.testing.stores import local_store, serve_agent

TIMEOUT = 30.0


class HeldReads(LocalStrategy):
    """Counts consistent reads. The answer to the first one stays on its way until ``release`` is set."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.requests = 0
        self.first_error = None
        self.answered, self.release = threading.Event(), threading.Event()

    def read(self, key, *, endpoint=None, **options):
        result = super().read(key, endpoint=endpoint, **options)
        if endpoint is None:  # the follower names its member
            self.requests += 1
            if self.requests == 1:
                self.answered.set()
                assert self.release.wait(TIMEOUT)
                if self.first_error is not None:
                    raise self.first_error
        return result


@pytest.fixture
def cluster():
    return LocalCluster()


@pytest.fixture
def writer(cluster):
    with local_store(LocalStrategy(cluster)) as store:
        yield store


@pytest.fixture
def store(cluster, writer, monkeypatch):
    monkeypatch.setattr("etcdmeta.store.shared_read.PATIENCE_SECONDS", TIMEOUT)
    with local_store(HeldReads(cluster), init=False) as store:
        yield store
        store.strategy.release.set()


@pytest.fixture
def threads(store):
    with ThreadPoolExecutor(16) as threads:
        yield threads
        store.strategy.release.set()


@pytest.fixture
def arrivals(monkeypatch):
    """Gets an item for each read that has begun."""
    arrivals, begin = queue.Queue(), SharedRead.begin

    def begin_and_tell(self):
        number = begin(self)
        arrivals.put(number)
        return number

    monkeypatch.setattr(SharedRead, "begin", begin_and_tell)
    return arrivals


def start_first_read(store, threads):
    first = threads.submit(store.read_consistent)
    assert store.strategy.answered.wait(TIMEOUT)
    return first


def wait_for_items(items, count):
    for _ in range(count):
        items.get(timeout=TIMEOUT)


def test_threads_share_the_next_request_and_not_the_one_on_its_way(store, writer, threads, arrivals):
    first = start_first_read(store, threads)
    writer.create_database("new")
    later = [threads.submit(store.read_consistent) for _ in range(10)]
    wait_for_items(arrivals, 11)
    store.strategy.release.set()

    assert first.exception() is None
    assert all(read.result().find_database("new") for read in later)
    assert store.strategy.requests == 2


@pytest.mark.long
def test_more_tasks_than_threads_share_a_request_even_if_some_are_cancelled(store, writer, threads):
    async def read_in_tasks():
        async_store = AsyncMetaStore(store)
        tasks = [asyncio.create_task(async_store.read_consistent()) for _ in range(200)]
        await asyncio.sleep(0)  # lets each task begin
        for task in tasks[::2]:
            task.cancel()
        await async_store.wait_live()  # other calls do not wait for the readers
        store.strategy.release.set()
        snapshots = await asyncio.gather(*tasks[1::2])
        await async_store.close()
        return snapshots

    start_first_read(store, threads)
    writer.create_database("new")

    assert all(snapshot.find_database("new") for snapshot in asyncio.run(read_in_tasks()))
    assert store.strategy.requests == 2


@pytest.mark.long
def test_clients_of_an_agent_share_its_request(store, threads, arrivals):
    store.strategy.requests = 1  # nothing is held while the clients connect
    with serve_agent(store) as agent:
        clients = [open_client(agent.address) for _ in range(4)]
        store.strategy.requests = 0
        wait_for_items(arrivals, arrivals.qsize())
        start_first_read(store, threads)
        reads = [threads.submit(client.read_consistent) for client in clients]
        wait_for_items(arrivals, 1 + 2 * len(clients))  # each begins at its client, and at the agent
        store.strategy.release.set()
        problems = [read.exception() for read in reads]
        requests = store.strategy.requests
        for client in clients:
            client.close()

    assert problems == [None] * 4
    assert requests == 2


def open_client(address):
    client = MetaStore(AgentStrategy(address), timeout=TIMEOUT, follower=FollowerConfig(probe_after_silence=TIMEOUT))
    client.wait_live()
    return client


def test_each_caller_keeps_its_own_timeout_and_error(store, threads, arrivals):
    store.strategy.first_error = errors.Unavailable("no answer for the first")
    first = start_first_read(store, threads)
    patient = threads.submit(store.read_consistent)
    wait_for_items(arrivals, 2)

    with pytest.raises(errors.Unavailable, match="did not answer in time"):
        store.read_consistent(timeout=0.01)
    store.strategy.release.set()

    assert first.exception() is store.strategy.first_error
    assert patient.exception() is None


def test_request_without_an_answer_does_not_hold_up_others_for_good(store, threads, monkeypatch):
    monkeypatch.setattr("etcdmeta.store.shared_read.PATIENCE_SECONDS", 0.05)
    first = start_first_read(store, threads)

    assert store.read_consistent().cluster is not None
    assert not first.done()
