"""Switching between agents: no event is lost, and each command is executed once."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from etcdmeta import errors
from etcdmeta.cache.changes import Change
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.store import Outcome, new_operation_id
from tests.consensus.agents import Agents, in_thread, ledger_attempts, query
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import SHORT_TIMEOUT, TIMEOUT, wait_for_revision, wait_live, wait_until

LARGE = CreateContinuousQuery(database="warm", name="large", query="x" * 10_000)
"""In the counters of a proxy, pings and the follower's reads cannot be mistaken for this command."""

# --- failover


def test_follower_switches_to_another_agent_without_losing_events(agents: Agents) -> None:
    writer, reader = agents.stores[0], agents.open()
    news = reader.changes(since=reader.snapshot(), timeout=TIMEOUT)
    for turn in range(4):
        wait_for_revision(reader, writer.create_database(f"{turn}-before").mod_revision)
        left = reader.counters()["reconnects"]
        agents.proxies[agents.source_of(reader)].reset()
        writer.create_database(f"{turn}-while")
        wait_until(lambda n=left: reader.counters()["reconnects"] > n, "the follower switches")
    writer.create_database("last")
    names = []
    for change in news:
        assert isinstance(change, Change)
        if change.kind == "database":
            names.append(change.where)
        if change.where == "last":
            break
    assert names == [f"{turn}-{when}" for turn in range(4) for when in ("before", "while")] + ["last"]
    check_cache(agents.world, reader)


def test_remaining_agent_takes_over(agents: Agents) -> None:
    store = agents.open()
    for gone in (0, 1):
        agents.proxies[gone].cut()
        outcome = store.execute(query(f"q{gone}"))
        assert store.snapshot().revision >= outcome.revision
        assert agents.source_of(store) != gone
        agents.proxies[gone].heal()
    check_cache(agents.world, store)
    check_ledger(agents.world)


@pytest.mark.long
def test_watch_and_commands_may_use_different_agents(agents: Agents) -> None:
    store = agents.open()
    fed_by = agents.source_of(store)
    agents.send_commands_to(store, 1 - fed_by)
    agents.strategies[fed_by].hold()
    for number in range(10):
        outcome = store.execute(query(f"q{number}"))
        assert store.snapshot().database("warm").query(f"q{number}").mod_revision == outcome.revision
    assert not agents.strategies[fed_by].reached.is_set()
    assert agents.source_of(store) == fed_by


@pytest.mark.long
def test_write_without_any_agent_is_not_committed(agents: Agents) -> None:
    store = agents.open()
    for proxy in agents.proxies:
        proxy.cut()
    with pytest.raises((errors.Unavailable, errors.OutcomeUnknown)):
        store.execute(query("q"), timeout=0.5)  # the request may have been sent before the connection was lost
    with pytest.raises(errors.Unavailable) as caught:
        store.execute(query("q"), timeout=0.5)  # nothing was sent
    assert "agent" in caught.value.message
    wait_until(lambda: store.freshness().state is FollowerState.STALE, "the snapshot becomes stale")
    assert store.snapshot().find_database("warm") is not None, "reads must still work"
    for proxy in agents.proxies:
        proxy.heal()
    wait_live(store)
    assert store.execute(query("q")).changed
    check_ledger(agents.world)


def test_write_is_repeated_until_an_agent_is_back(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    store = agents.open()
    call, refusals = store.strategy.call, [errors.Unavailable("refused the connection")] * 2 * len(agents.addresses)

    def refuse_two_rounds(method: str, request: Any, **options: Any) -> Any:
        if method == "Execute" and refusals:
            raise refusals.pop()
        return call(method, request, **options)

    monkeypatch.setattr(store.strategy, "call", refuse_two_rounds)
    assert store.execute(query("q")).changed
    assert not refusals


@pytest.mark.long
def test_stores_switch_when_their_agent_stops(agents: Agents) -> None:
    store = agents.open()
    first = agents.source_of(store)
    agents.servers[first].stop()
    wait_until(lambda: store.freshness().endpoint == agents.addresses[1 - first], "the store follows the other agent")
    assert store.execute(query("q")).changed
    agents.servers[first].start()
    agents.servers[1 - first].stop()
    assert store.execute(query("p")).changed
    wait_live(store)
    check_ledger(agents.world)


# --- each command is executed once


@pytest.mark.long
def test_other_agent_reports_the_outcome_of_a_lost_answer(agents: Agents) -> None:
    store = agents.open()
    for turn in range(3):
        store.execute(query(f"before{turn}"))
        used = agents.next_agent_of(store)
        proxy = agents.proxies[used]
        swallowed = proxy.seen.dropped_from_server
        proxy.drop_answers()
        operation_id = new_operation_id()
        generation = agents.world.generation()
        ended = in_thread(lambda turn=turn, op=operation_id: store.execute(query(f"q{turn}"), operation_id=op))
        proxy.wait_for(lambda seen, n=swallowed: seen.dropped_from_server > n, TIMEOUT)
        wait_until(lambda g=generation: agents.world.generation() == g + 1, "the agent has committed the command")
        proxy.cut()
        outcome = ended()
        assert (outcome.operation_id, outcome.changed) == (operation_id, True)
        assert ledger_attempts(agents, operation_id) == [False]
        proxy.heal()
        assert store.outcome(operation_id) == outcome
    check_cache(agents.world, store)
    check_ledger(agents.world)


def test_lost_request_is_sent_to_the_other_agent(agents: Agents) -> None:
    store = agents.open()
    store.execute(query("before"))
    proxy = agents.proxies[agents.next_agent_of(store)]
    lost = proxy.seen.dropped_to_server
    proxy.drop_requests()
    ended = in_thread(lambda: store.execute(LARGE))
    proxy.wait_for(lambda seen: seen.dropped_to_server > lost + len(LARGE.query), TIMEOUT)
    proxy.cut()
    assert ended().changed
    check_ledger(agents.world)


@pytest.mark.long
def test_delayed_transaction_is_void_after_the_other_agent_executed_the_command(agents: Agents) -> None:
    store = agents.open()
    store.execute(query("before"))
    used = agents.next_agent_of(store)
    strategy = agents.strategies[used]
    gate = strategy.hold()
    ended = in_thread(lambda: store.execute(query("q")))
    assert strategy.reached.wait(TIMEOUT)
    agents.proxies[used].cut()
    outcome = ended()
    assert ledger_attempts(agents, outcome.operation_id) == [False]
    store.drop_continuous_query("warm", "q")
    gate.set()
    assert strategy.landed.wait(TIMEOUT)
    assert store.read_consistent().database("warm").find_query("q") is None
    check_cache(agents.world, store)
    check_ledger(agents.world)


@pytest.mark.long
@pytest.mark.parametrize("own_id", [False, True])
def test_refused_command_is_never_committed_later(agents: Agents, own_id: bool) -> None:
    """The first attempt is delayed, and the second one is refused. The first one must not be committed afterwards."""
    store = agents.open()
    store.execute(query("before"))
    used = agents.next_agent_of(store)
    strategy, other = agents.strategies[used], agents.stores[1 - used]
    gate = strategy.hold()
    operation_id = new_operation_id() if own_id else None
    ended = in_thread(lambda: store.execute(query("q"), operation_id=operation_id))
    assert strategy.reached.wait(TIMEOUT)
    other.create_continuous_query("warm", "q", "select another")
    agents.proxies[used].cut()
    with pytest.raises(errors.QueryExists):
        ended()
    other.drop_continuous_query("warm", "q")
    gate.set()
    assert strategy.landed.wait(TIMEOUT)
    assert store.read_consistent().database("warm").find_query("q") is None
    void = [entry for entry in agents.world.ledger() if entry.void]
    assert [entry.command for entry in void] == ["create continuous query"]
    if operation_id is not None:
        assert store.outcome(operation_id) is None, "it must never be committed"
    check_ledger(agents.world)


@pytest.mark.long
def test_command_without_effect_is_in_the_ledger_only_after_a_lost_request(agents: Agents) -> None:
    store = agents.open()
    store.execute(LARGE)
    ledger = len(agents.world.ledger())
    assert not store.execute(LARGE).changed
    assert len(agents.world.ledger()) == ledger
    used = agents.next_agent_of(store)
    proxy = agents.proxies[used]
    lost = proxy.seen.dropped_to_server
    proxy.drop_requests()
    ended = in_thread(lambda: store.execute(LARGE))
    proxy.wait_for(lambda seen: seen.dropped_to_server > lost + len(LARGE.query), TIMEOUT)
    proxy.cut()
    outcome = ended()
    assert not outcome.changed
    assert ledger_attempts(agents, outcome.operation_id) == [False]


@pytest.mark.long
def test_unknown_outcome_is_resolved_when_an_agent_is_reachable(agents: Agents) -> None:
    store = agents.open()
    store.execute(query("before"))
    for proxy in agents.proxies:
        proxy.drop_answers()
    with pytest.raises(errors.OutcomeUnknown) as caught:
        store.execute(query("q"), timeout=SHORT_TIMEOUT)
    operation_id = caught.value.operation_id
    for proxy in agents.proxies:
        proxy.heal()
    wait_live(store)
    outcome = store.execute(query("q"), operation_id=operation_id)
    assert outcome.changed
    assert store.outcome(operation_id) == outcome
    assert ledger_attempts(agents, operation_id) in ([False], [True, False])
    check_ledger(agents.world)


@pytest.mark.long
def test_concurrent_commands_are_committed_once_despite_lost_connections(agents: Agents) -> None:
    store = agents.open()

    def execute(number: int) -> Outcome:
        # Not by the clock: a busy machine would never finish connecting between two resets.
        if number % 5 == 0:
            agents.proxies[number % 2].reset()
        return store.execute(query(f"q{number}"))

    with ThreadPoolExecutor(8) as pool:
        outcomes = list(pool.map(execute, range(30)))
    assert all(outcome.changed for outcome in outcomes)
    assert len(store.read_consistent().database("warm").queries()) == 30
    done = [entry.operation_id for entry in agents.world.ledger() if not entry.void]
    assert len(done) == len(set(done)) == 32
    wait_live(store)
    check_cache(agents.world, store)
    check_ledger(agents.world)
