"""Agents that use each other as source. Calls that no agent can serve must end everywhere, with a useful error."""

from __future__ import annotations

import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent.authorization import Access, CertificateAuthorizer, Rules
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.embedded.ports import PortLease
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.rpc.forwarding import MAX_HOPS, ForwardedCall, current_forwarded_call, forwarding, read_via, via_metadata
from etcdmeta.testing.stores import serve_agent
from tests.consensus.agents import QUICK, in_thread, query
from tests.store.worlds import TIMEOUT, new_deadline, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import grpc

    from etcdmeta.testing.stores import InProcessAgent

COMMAND_TIMEOUT = 3.0
"""Seconds that the client allows for its command."""


class CallCounter(CertificateAuthorizer):
    """Allows all calls, and counts them by method, including refused ones."""

    def __init__(self) -> None:
        super().__init__(Rules(), None)
        self.calls: Counter[str] = Counter()

    def check(self, method: str, context: grpc.aio.ServicerContext) -> Access:
        self.calls[method] += 1
        return super().check(method, context)


GENERATION = Keyspace("prod").absolute(keys.GENERATION)


class Circle:
    """The agent ``direct`` is connected to etcd. The agents ``delegates`` use it and each other."""

    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        store = self._store(LocalStrategy(LocalCluster()))
        store.init_cluster()
        store.create_database("warm")
        self.direct = resources.enter_context(serve_agent(store))
        lease = PortLease("127.0.0.1", 2)
        resources.callback(lease.release)
        addresses = [f"127.0.0.1:{port}" for port in lease.ports]
        self.counts = [CallCounter() for _ in addresses]
        self.delegates: list[InProcessAgent] = []
        for address, counter in zip(addresses, self.counts, strict=True):
            others = [self.direct.address, *(each for each in addresses if each != address)]
            delegating = self._store(AgentStrategy(others, own_address=lambda address=address: address))  # type: ignore[misc]
            self.delegates.append(resources.enter_context(serve_agent(delegating, listen=address, authorise=counter)))

    def _store(self, strategy: AgentStrategy | LocalStrategy) -> MetaStore:
        # A call that used this timeout instead of its caller's would outlast every wait of the tests.
        store = self._resources.enter_context(MetaStore(strategy, cluster="prod", timeout=5 * TIMEOUT, follower=QUICK))
        store.wait_live(TIMEOUT)
        return store

    def client(self, addresses: Sequence[str] = ()) -> MetaStore:
        return self._store(AgentStrategy(addresses or [each.address for each in self.delegates]))

    def executions(self) -> int:
        return sum(each.calls["Execute"] for each in self.counts)

    def requests(self) -> int:
        return sum(len(each.info.requests) for each in self.delegates)


@pytest.fixture
def circle() -> Iterator[Circle]:
    with ExitStack() as resources:
        yield Circle(resources)


@pytest.mark.long
@pytest.mark.parametrize("known", [1, 2])
def test_command_forwarded_in_a_circle_ends_with_its_caller(circle: Circle, known: int) -> None:
    """``known``: the number of delegates that the client knows."""
    client = circle.client([each.address for each in circle.delegates[:known]])
    assert client.execute(query("before")).changed
    circle.direct.stop()
    before = circle.executions()
    began = time.monotonic()
    with pytest.raises((errors.Unavailable, errors.OutcomeUnknown)) as caught:
        in_thread(lambda: client.execute(query("q"), timeout=COMMAND_TIMEOUT))()
    assert not isinstance(caught.value, errors.LimitReached)
    assert caught.value.remedy
    client.close()
    wait_until(lambda: circle.requests() == 0, "the delegates have no requests any more")
    ended, took = circle.executions(), time.monotonic() - began
    # The client retries after up to half a second, and each delegate forwards the call once. That is four calls per
    # round. A round takes a quarter of a second on average, and less at first.
    assert 0 < ended - before < 60 + 20 * took, f"{ended - before} in {took:.1f} s"
    pause, until = threading.Event(), time.monotonic() + 1.0
    while time.monotonic() < until:
        assert circle.requests() <= 4, "only the followers of the delegates may send requests"
        pause.wait(0.02)
    # Without an answer, the client's last call may still have been on its way to the two delegates.
    on_the_way = 2 if isinstance(caught.value, errors.OutcomeUnknown) else 0
    assert circle.executions() <= ended + on_the_way, "no agent may continue a call whose caller has ended"


def test_each_agent_forwards_a_call_at_most_once(circle: Circle) -> None:
    """A forwarded call is tried once per agent, and never sent back to an agent that forwarded it."""
    client = circle.client([circle.delegates[0].address])
    circle.direct.stop()
    for rounds in range(1, 6):
        with forwarding(ForwardedCall((), None)), pytest.raises((errors.Unavailable, errors.OutcomeUnknown)) as caught:
            client.execute(query(f"q{rounds}"), timeout=TIMEOUT)
        assert not isinstance(caught.value, errors.LimitReached)
        first, second = (each.calls["Execute"] for each in circle.counts)
        # The second one may be unreachable at first, because it started to listen after the first one tried to connect.
        assert (first, second <= rounds) == (rounds, True), (first, second)


@pytest.mark.long
def test_leases_and_reads_forwarded_in_a_circle_end(circle: Circle) -> None:
    strategy = AgentStrategy(circle.delegates[0].address)
    circle.direct.stop()
    try:
        for ask in (
            lambda: strategy.grant_lease(60, deadline=new_deadline(1)),
            lambda: strategy.read(b"/prod/state/x", deadline=new_deadline(1)),
        ):
            with pytest.raises(errors.EtcdMetaError) as caught:
                ask()
            assert not isinstance(caught.value, errors.LimitReached)
    finally:
        strategy.close()
    wait_until(lambda: circle.requests() == 0, "the delegates have no requests any more")
    assert sum(each.calls["Lease"] for each in circle.counts) < 60


@pytest.mark.long
def test_agent_refuses_a_call_that_it_has_forwarded(circle: Circle) -> None:
    first, second = circle.delegates
    strategy = AgentStrategy(first.address)
    try:
        with (
            forwarding(ForwardedCall((first.address,), None)),
            pytest.raises(errors.Unavailable, match="circle") as caught,
        ):
            strategy.read(GENERATION, deadline=new_deadline())
        assert first.address in caught.value.message
        assert caught.value.remedy
        too_far = ForwardedCall(("h1:1", "h2:1"), None)
        with forwarding(too_far), pytest.raises(errors.Unavailable, match="2 agents have forwarded this call"):
            strategy.read(GENERATION, deadline=new_deadline())
        with forwarding(ForwardedCall((second.address,), None)):
            assert strategy.read(GENERATION, deadline=new_deadline())
    finally:
        strategy.close()


def test_agent_connected_to_etcd_accepts_one_more_hop(circle: Circle) -> None:
    strategy = AgentStrategy(circle.direct.address)
    try:
        with forwarding(ForwardedCall(("h1:1", "h2:1"), None)):
            assert strategy.read(GENERATION, deadline=new_deadline())
        with (
            forwarding(ForwardedCall(("h1:1", "h2:1", "h3:1"), None)),
            pytest.raises(errors.Unavailable, match="3 agents"),
        ):
            strategy.read(GENERATION, deadline=new_deadline())
    finally:
        strategy.close()


def test_forwarded_call_respects_its_callers_deadline() -> None:
    """The error also contains the reason of an earlier failure."""
    strategy = AgentStrategy("127.0.0.1:1")
    try:
        with forwarding(ForwardedCall((), None)), pytest.raises(errors.Unavailable, match="refused the connection"):
            strategy.read(GENERATION, deadline=new_deadline())  # fails after one round
        with forwarding(ForwardedCall((), time.monotonic() - 1)), pytest.raises(errors.Unavailable) as caught:
            strategy.read(GENERATION, deadline=new_deadline())
        assert "the deadline passed before" in caught.value.message
        assert "refused the connection" in caught.value.message
        assert caught.value.remedy == "is an agent running there?"
        with pytest.raises(errors.Unavailable, match="refused the connection"):
            strategy.read(GENERATION, deadline=time.monotonic() - 1)
    finally:
        strategy.close()


@pytest.mark.long
def test_command_that_was_not_sent_reports_that_nothing_was_done(circle: Circle) -> None:
    client = circle.client([circle.direct.address])
    circle.direct.stop()
    with suppress(errors.OutcomeUnknown, errors.Unavailable):
        client.execute(query("q1"), timeout=0.5)  # the request may have been sent before the connection was lost
    with pytest.raises(errors.Unavailable, match=r"refused the connection.*nothing was changed") as caught:
        client.execute(query("q2"), timeout=1)
    assert caught.value.remedy


def test_forwarding_agents_are_sent_as_metadata() -> None:
    assert (via_metadata(None), via_metadata("")) == ((), (("etcdmeta-via", ""),))
    assert current_forwarded_call() is None
    assert via_metadata("h1:1") == (("etcdmeta-via", "h1:1"),)
    with forwarding(ForwardedCall(("h1:1",), None)):
        assert via_metadata("") == (("etcdmeta-via", "h1:1"),)
        assert read_via(via_metadata("h2:1")) == ("h1:1", "h2:1")
        assert via_metadata("hé:1")[0][1].isascii()
    assert current_forwarded_call() is None
    assert read_via(None) == read_via([("other", "x"), ("etcdmeta-via", " , ")]) == ()
    assert MAX_HOPS < len(read_via([("etcdmeta-via", "x," * 100)])) < 10
