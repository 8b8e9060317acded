"""Closed channels and streams are released at once, and not by the garbage collector.

Their finalisers wait for locks. The garbage collector might run them while the same thread is inside of gRPC.
"""

from __future__ import annotations

import gc
import time
import weakref
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from etcdmeta import errors
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.records.keys import Keyspace
from etcdmeta.testing.proxy import Proxy
from tests.consensus.conftest import WatchReader
from tests.store.worlds import wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.embedded import Cluster
    from tests.consensus.agents import Agents

TIMEOUT = 20.0
START, END = Keyspace("prod").state_range


@pytest.fixture
def channels(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[weakref.ref[Any]]]:
    """All channels that the test opens, with the garbage collector disabled."""
    opened: list[weakref.ref[Any]] = []
    real = grpc.insecure_channel

    def insecure_channel(*args: Any) -> Any:
        channel = real(*args)
        opened.append(weakref.ref(channel))
        return channel

    monkeypatch.setattr(grpc, "insecure_channel", insecure_channel)
    gc.collect()
    gc.disable()
    gc.freeze()  # objects of earlier tests must not count as garbage of this one, and take seconds to visit
    yield opened
    gc.set_debug(0)
    gc.garbage.clear()
    gc.enable()


@pytest.fixture(params=["etcd", "agent"])
def connect(request: pytest.FixtureRequest) -> Iterator[tuple[Proxy, Callable[[], Any]]]:
    """A proxy to one etcd member or agent, and a function that opens a strategy through it."""
    if request.param == "agent":
        agents: Agents = request.getfixturevalue("one_agent")
        yield agents.proxies[0], lambda: AgentStrategy(agents.addresses)
    else:
        cluster: Cluster = request.getfixturevalue("etcd_cluster")
        with Proxy(cluster.endpoints[0]) as proxy:
            yield proxy, lambda: EtcdStrategy([proxy.address])


def cancel_watch(strategy: Any, _: Proxy) -> None:
    reader = open_watch(strategy)
    reader.stream.cancel()
    assert wait_for_end(reader) is None


def cut_watch(strategy: Any, proxy: Proxy) -> None:
    reader = open_watch(strategy)
    proxy.cut()
    assert isinstance(wait_for_end(reader), errors.Unavailable)


def open_refused_watch(strategy: Any, proxy: Proxy) -> None:
    proxy.cut()
    stream = strategy.watch(START, END, from_revision=1, endpoint=strategy.endpoints[0])
    assert isinstance(wait_for_end(WatchReader(stream)), errors.Unavailable)


def close_during_watch(strategy: Any, _: Proxy) -> None:
    reader = open_watch(strategy)
    strategy.close()
    wait_for_end(reader)


def fail_list(strategy: Any, proxy: Proxy) -> None:
    proxy.cut()
    with suppress(errors.Unavailable):
        list(strategy.list(START, END, deadline=time.monotonic() + 0.5))


def open_watch(strategy: Any) -> WatchReader:
    return WatchReader(strategy.watch(START, END, from_revision=0, endpoint=strategy.endpoints[0])).created()


def wait_for_end(reader: WatchReader) -> BaseException | None:
    """Returns the watch's error and removes it from the reader, because its frames refer to the reader."""
    error, reader.error = reader.end(), None
    return error


@pytest.mark.parametrize("scenario", [cancel_watch, cut_watch, open_refused_watch, close_during_watch, fail_list])
def test_closed_channel_is_released(
    connect: tuple[Proxy, Callable[[], Any]],
    channels: list[weakref.ref[Any]],
    scenario: Callable[[Any, Proxy], None],
) -> None:
    proxy, open_strategy = connect
    with closing(open_strategy()) as strategy:
        scenario(strategy, proxy)
    del strategy
    wait_until(lambda: not any(each() for each in channels), "no channel is left")
    assert channels
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    assert [each for each in gc.garbage if type(each).__name__ == "_MultiThreadedRendezvous"] == []


def test_failed_renewal_of_a_lease_is_released(channels: list[weakref.ref[Any]]) -> None:
    with closing(EtcdStrategy("127.0.0.1:1")) as strategy, suppress(errors.Unavailable):
        strategy.keep_alive(1, deadline=time.monotonic() + 0.5)
    del strategy
    wait_until(lambda: not any(each() for each in channels), "no channel is left")
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    assert [each for each in gc.garbage if type(each).__name__ == "_MultiThreadedRendezvous"] == []
