"""Repeated refusals do not fill the log, and calls whose client is gone are not logged as errors."""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING
from unittest import mock

import grpc
import pytest

from etcdmeta.agent.authorization import Access, Right
from etcdmeta.agent.service import dispatcher
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import InvalidInput, NotEtcd, PermissionDenied, TooManyRequests, Unavailable
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store.local_cache import StateLogLevel
from tests.agent.client import SECONDS, expect_error, wait_until

if TYPE_CHECKING:
    from tests.agent.conftest import Agents, Incidents


def test_one_refusal_of_each_kind_is_logged_per_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = mock.Mock()
    monkeypatch.setattr(dispatcher, "time", clock)
    clock.monotonic.return_value = now = 100.0
    throttle = dispatcher.LogThrottle()
    assert throttle.check("a") == 0
    assert [throttle.check("a") for _ in range(5)] == [None] * 5
    assert throttle.check("b") == 0
    clock.monotonic.return_value = now + dispatcher.LOG_INTERVAL_SECONDS
    assert throttle.check("a") == 5
    assert throttle.check("a") is None
    clock.monotonic.return_value = now + 2 * dispatcher.LOG_INTERVAL_SECONDS
    assert throttle.check("a") == 1


def test_the_number_of_remembered_kinds_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "_MAX_TRACKED_KINDS", 3)
    throttle = dispatcher.LogThrottle()
    for kind in range(100):
        assert throttle.check(kind) == 0
        assert len(throttle._logged) <= 3
    assert throttle.check(99) is None


def test_only_repetitive_errors_are_throttled(agents: Agents, incidents: Incidents) -> None:
    class DenyAll:
        error: Exception = Unavailable("etcd is unreachable")

        def check(self, method: str, context: object) -> str:
            raise self.error

    authorizer = DenyAll()
    client = agents.add(authorise=authorizer)
    for error in (authorizer.error, TooManyRequests("full"), PermissionDenied("no rule"), InvalidInput("wrong")):
        authorizer.error = error
        for _ in range(10):
            expect_error(client.status)
    lines = [r.getMessage() for r in incidents.records if r.levelno == logging.INFO and "incident" in r.getMessage()]
    texts = "etcd is unreachable", "full", "no rule", "wrong"
    assert [sum(text in line for line in lines) for text in texts] == [1, 1, 1, 10]


def test_a_deadline_that_passes_during_the_refusal_is_not_an_error(agents: Agents, incidents: Incidents) -> None:
    class SlowAuthorizer:
        def check(self, method: str, context: grpc.aio.ServicerContext) -> Access:
            if method == "Read":
                time.sleep(context.time_remaining() + 0.2)  # blocks the whole event loop
                raise PermissionDenied("no")
            return Access("", frozenset(Right), sees_secrets=True)

    client, timeout = agents.add(authorise=SlowAuthorizer()), 0.2
    while not any("PERMISSION_DENIED" in record.getMessage() for record in incidents.records):
        assert timeout < SECONDS, "the refusal is not logged"
        with pytest.raises(grpc.RpcError):
            client.stub.Read(pb.ReadRequest(), timeout=timeout)
        assert client.status().state == "live"
        timeout *= 2  # on a busy machine, the deadline can pass before the call has reached the agent
    assert incidents.errors() == []


def test_the_status_has_the_problem_without_rule_and_remedy(agents: Agents) -> None:
    client = agents.add()
    agents.links[0].disconnect()
    wait_until(  # each attempt to connect replaces the problem
        lambda: (problem := agents.stores[0].freshness().problem) and client.status().problem == problem.message,
        "the status has the message of the store's problem",
    )


def test_only_changes_of_the_cache_state_are_logged() -> None:
    reported = StateLogLevel()
    unreachable, syncing, cold = Unavailable("away"), FollowerState.SYNCING, FollowerState.COLD
    reports = [
        (syncing, None),
        (cold, unreachable),
        (syncing, unreachable),
        (cold, Unavailable("still")),
        (cold, NotEtcd("web")),
        (FollowerState.STALE, NotEtcd("web")),
    ]
    levels = [reported.level_for(state, problem) for state, problem in (*reports, (FollowerState.LIVE, None))]
    info, debug = logging.INFO, logging.DEBUG
    assert levels == [info, info, debug, debug, info, info, info]
