"""Lost answers, lost requests and late transactions: no command is committed twice, or after "not committed".

Without etcd, the strategy loses single messages on request, either those of the store or those of the agent that
commits for it. On a real etcd a proxy drops them. `test_frozen_member` tests transactions that a real etcd commits
late.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import pytest

from etcdmeta import errors
from etcdmeta.cache.config import FollowerConfig
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group_maintenance import MAX_GROUPS_PER_STEP
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.consensus.local import LocalStrategy
from etcdmeta.records.transaction import Transaction
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.testing.stores import serve_agent
from tests.sizes import soak
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import (
    HOUR,
    SHORT_TIMEOUT,
    TIMEOUT,
    World,
    etcd_world,
    new_deadline,
    run_concurrently,
    wait_until,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.embedded import Cluster
    from etcdmeta.testing.proxy import Proxy

# --- Without etcd: single faults.


@pytest.fixture(params=["local", soak("agent")])
def faulty(request: pytest.FixtureRequest, local: World) -> tuple[MetaStore, LocalStrategy]:
    """A store, and the strategy that loses its transactions."""
    strategy = local.connect()
    assert isinstance(strategy, LocalStrategy)
    quick = FollowerConfig(backoff_base=0.05)
    if request.param == "local":
        store = local.open(strategy, follower=quick)
    else:
        own = MetaStore(strategy, cluster=local.cluster, timeout=TIMEOUT, follower=quick)
        local.exit_stack.callback(own.close)
        own.wait_live()
        address = local.exit_stack.enter_context(serve_agent(own)).address
        store = local.open(AgentStrategy(address), follower=quick)
    store.init_cluster()
    store.create_database("warm")  # later commands need no new ids, so the first transaction is that of the command
    return store, strategy


ALSO_THROUGH_AN_AGENT = pytest.mark.parametrize("faulty", ["local", "agent"], indirect=True)
"""An agent resolves its transactions with the same code as a store, so CI runs only some tests through one."""


@pytest.fixture
def no_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stores give up at the deadline, for tests in which no answer can come."""
    for module in ("outcome_resolver", "agent_committer"):
        monkeypatch.setattr(f"etcdmeta.store.{module}.RESOLUTION_GRACE_SECONDS", 0.0)


def query(name: str) -> CreateContinuousQuery:
    return CreateContinuousQuery(database="warm", name=name, query="select 1")


@ALSO_THROUGH_AN_AGENT
def test_lost_answer_is_found_in_the_ledger(local: World, faulty: tuple[MetaStore, LocalStrategy]) -> None:
    store, strategy = faulty
    strategy.lose_answer()
    outcome = store.execute(query("q"))
    assert (outcome.changed, outcome.generation) == (True, 3)
    assert store.snapshot().database("warm").query("q").mod_revision == outcome.revision
    assert not any(entry.void for entry in local.ledger())
    check_ledger(local)


@ALSO_THROUGH_AN_AGENT
@pytest.mark.parametrize("problem", [errors.ClusterRestored, errors.NoSpace, soak(errors.TooManyRequests)])
def test_problem_of_the_cluster_does_not_refuse_a_committed_operation(
    faulty: tuple[MetaStore, LocalStrategy], problem: type[errors.EtcdMetaError], monkeypatch: pytest.MonkeyPatch
) -> None:
    store, operation_id = faulty[0], new_operation_id()
    store.execute(query("q"), operation_id=operation_id)
    method = "call" if isinstance(store.strategy, AgentStrategy) else "read"
    monkeypatch.setattr(store.strategy, method, Mock(side_effect=problem("not now")))
    with pytest.raises(errors.OutcomeUnknown):
        store.execute(query("q"), operation_id=operation_id, timeout=0.2)


@pytest.mark.parametrize("faulty", ["agent"], indirect=True)
def test_invalid_call_does_not_refuse_a_committed_operation(
    faulty: tuple[MetaStore, LocalStrategy], monkeypatch: pytest.MonkeyPatch
) -> None:
    store, operation_id = faulty[0], new_operation_id()
    store.execute(query("q"), operation_id=operation_id)
    monkeypatch.setattr(store.strategy, "call", Mock(side_effect=errors.DeadlineInvalid("the clock has jumped")))
    with pytest.raises(errors.OutcomeUnknown):
        store.execute(query("q"), operation_id=operation_id)


@ALSO_THROUGH_AN_AGENT
def test_committed_operation_is_found_after_the_clock_went_back(
    faulty: tuple[MetaStore, LocalStrategy], monkeypatch: pytest.MonkeyPatch
) -> None:
    store, operation_id = faulty[0], new_operation_id()
    outcome = store.execute(query("q"), operation_id=operation_id)
    monkeypatch.setattr(time, "time_ns", Mock(return_value=time.time_ns() - 2 * HOUR))
    assert store.execute(query("q"), operation_id=operation_id) == outcome


@pytest.mark.long
def test_workflow_continues_after_a_lost_answer(faulty: tuple[MetaStore, LocalStrategy]) -> None:
    store, strategy = faulty
    store.add_node("a:1")
    store.create_database("hourly", group_duration="1h")
    for hour in range(MAX_GROUPS_PER_STEP + 1):
        store.delete_shard_group(store.create_shard_group("hourly", "", hour * HOUR).id)
    strategy.lose_answer()
    assert [outcome.more for outcome in store.prune_shard_groups(time.time_ns() + HOUR)] == [True, False]
    assert not list(store.snapshot().groups(include_deleted=True))


@ALSO_THROUGH_AN_AGENT
def test_lost_request_is_declared_void_and_sent_again(local: World, faulty: tuple[MetaStore, LocalStrategy]) -> None:
    store, strategy = faulty
    strategy.lose_request()
    outcome = store.execute(query("q"))
    entries = store.history(operation_id=outcome.operation_id)
    assert [entry.void for entry in entries] == [True, False]
    assert store.outcome(outcome.operation_id) == outcome
    check_ledger(local)


def test_request_that_arrives_after_its_void_entry_changes_nothing(
    local: World, faulty: tuple[MetaStore, LocalStrategy]
) -> None:
    store, strategy = faulty
    strategy.hold_request()
    outcome = store.execute(query("q"))
    (late,) = strategy.release()
    assert not late.succeeded
    assert [entry.void for entry in store.history(operation_id=outcome.operation_id)] == [True, False]
    # A late transaction does not bring back what was dropped since.
    store.drop_continuous_query("warm", "q")
    strategy.hold_request()
    store.execute(query("q"))
    store.drop_continuous_query("warm", "q")
    assert not strategy.release()[0].succeeded
    check_cache(local, store)
    assert store.snapshot().database("warm").find_query("q") is None
    check_ledger(local)


@pytest.mark.parametrize("fault", ["lose_answer", "lose_request", "hold_request"])
def test_resolution_survives_lost_messages(local: World, faulty: tuple[MetaStore, LocalStrategy], fault: str) -> None:
    store, strategy = faulty
    strategy.hold_request()
    for _ in range(4):
        getattr(strategy, fault)()
    outcome = store.execute(query("q"))
    strategy.release()
    assert store.outcome(outcome.operation_id) == outcome
    check_cache(local, store)
    check_ledger(local)


@pytest.mark.parametrize("applied", [True, False])
def test_no_space_is_an_outcome_only_if_the_ledger_has_no_entry(local: World, applied: bool) -> None:
    """etcd checks its quota again when it applies a transaction, and may answer "no space" after a commit."""
    strategy = local.connect()
    store = local.open(strategy)
    store.init_cluster()
    store.create_database("warm")
    transact = strategy.transact

    def refuse(txn: Transaction, *, deadline: float) -> Any:
        strategy.transact = transact  # type: ignore[method-assign]
        if applied:
            transact(txn, deadline=deadline)
        raise Ambiguous("no space", refusal=errors.NoSpace("etcd's database has reached its quota"))

    strategy.transact = refuse  # type: ignore[method-assign]
    if applied:
        assert store.execute(query("q")).changed
    else:
        with pytest.raises(errors.NoSpace):
            store.execute(query("q"))
        assert store.read_consistent().database("warm").find_query("q") is None
    check_cache(local, store)
    check_ledger(local)


def test_operation_id_from_the_future_is_refused(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its ledger entry would be pruned before the id is too old to be executed, and then a retry would run again."""
    store = local.open()
    store.init_cluster()
    with monkeypatch.context() as ahead:
        ahead.setattr("time.time_ns", lambda now=time.time_ns: now() + 2 * HOUR)
        operation_id = new_operation_id()
    with pytest.raises(errors.OperationIdInvalid, match="2 hours"):
        store.execute(CreateDatabase(name="a"), operation_id=operation_id)
    assert store.read_consistent().find_database("a") is None


@pytest.mark.long
@ALSO_THROUGH_AN_AGENT
@pytest.mark.usefixtures("no_grace")
def test_outcome_is_unknown_while_etcd_is_away(local: World, faulty: tuple[MetaStore, LocalStrategy]) -> None:
    store, strategy = faulty
    operation_id = new_operation_id()
    transact = strategy.transact

    def commit_then_disconnect(txn: Transaction, *, deadline: float) -> Any:
        transact(txn, deadline=deadline)
        strategy.disconnect()
        raise Ambiguous("gone")

    strategy.transact = commit_then_disconnect  # type: ignore[method-assign]
    with pytest.raises(errors.OutcomeUnknown) as caught:
        store.execute(query("q"), operation_id=operation_id, timeout=SHORT_TIMEOUT)
    assert caught.value.operation_id == operation_id
    strategy.transact = transact  # type: ignore[method-assign]
    with pytest.raises(errors.Unavailable):
        store.outcome(operation_id, timeout=0.1)
    with pytest.raises(errors.OutcomeUnknown):  # `Unavailable` would mean that it was not committed
        store.execute(query("q"), operation_id=operation_id, timeout=0.2)
    strategy.reconnect()
    outcome = store.outcome(operation_id)
    assert outcome is not None
    assert outcome.changed
    assert store.execute(query("q"), operation_id=operation_id) == outcome
    check_ledger(local)


@pytest.mark.long
@pytest.mark.usefixtures("no_grace")
def test_outcome_considers_the_attempt_after_a_void_one(local: World, faulty: tuple[MetaStore, LocalStrategy]) -> None:
    """The first attempt is void, but the second one may still be committed."""
    store, strategy = faulty
    operation_id = new_operation_id()
    transact = strategy.transact
    sent: list[Transaction] = []

    def lose_two_attempts(txn: Transaction, *, deadline: float) -> Any:
        sent.append(txn)
        if len(sent) == 1:
            raise Ambiguous("lost")
        if len(sent) == 2:
            return transact(txn, deadline=deadline)  # the transaction that declares the first attempt void
        strategy.disconnect()
        raise Ambiguous("queued somewhere")

    strategy.transact = lose_two_attempts  # type: ignore[method-assign]
    with pytest.raises(errors.OutcomeUnknown):
        store.execute(query("q"), operation_id=operation_id, timeout=SHORT_TIMEOUT)
    strategy.transact = transact  # type: ignore[method-assign]
    strategy.reconnect()
    outcome = store.outcome(operation_id)
    landed = transact(sent[2], deadline=new_deadline()).succeeded
    assert (outcome is not None) == landed
    check_ledger(local)


def test_lost_answer_of_a_group_commit_is_resolved_for_each_request(
    local: World, faulty: tuple[MetaStore, LocalStrategy]
) -> None:
    store, strategy = faulty
    for round_, fault in enumerate(["lose_answer", "lose_request", "hold_request"]):
        for _ in range(2):
            getattr(strategy, fault)()
        outcomes = run_concurrently(lambda n=n, round_=round_: store.execute(query(f"{round_}-{n}")) for n in range(16))
        assert not [each for each in outcomes if isinstance(each, errors.EtcdMetaError)], outcomes
        strategy.release()
    assert len(store.snapshot().database("warm").queries()) == 3 * 16
    check_cache(local, store)
    check_ledger(local)


def test_lost_answer_of_a_batch_is_resolved_as_a_whole(local: World, faulty: tuple[MetaStore, LocalStrategy]) -> None:
    store, strategy = faulty
    for fault in ("lose_answer", "lose_request", "hold_request"):
        with store.batch() as batch:
            batch.execute(CreateDatabase(name="a"))
            batch.execute(CreateContinuousQuery(database="a", name="q", query="x"))
        assert len({outcome.revision for outcome in batch.outcomes}) == 1
        getattr(strategy, fault)()
        with store.batch() as batch:
            batch.execute(DropDatabase(name="a"))
            batch.execute(query(fault))
        strategy.release()
        assert store.read_consistent().find_database("a") is None
    check_cache(local, store)
    check_ledger(local)


# --- On a real etcd, behind proxies.


@pytest.fixture
def behind_proxies(
    etcd_cluster: Cluster, etcd_prefix: str, proxy_factory: Callable[[str], Proxy], sticky_member: None
) -> Iterator[tuple[World, MetaStore, list[Proxy]]]:
    """A store that reaches etcd through three proxies, as if they were members, and a `World` without proxies."""
    world = etcd_world(etcd_cluster, etcd_prefix)
    proxies = [proxy_factory(etcd_cluster.endpoints[0]) for _ in range(3)]
    store = world.open(EtcdStrategy([proxy.address for proxy in proxies]))
    store.init_cluster()
    store.create_database("warm")
    yield world, store, proxies
    for proxy in proxies:
        proxy.heal()
    world.close()


def find_write_proxy(store: MetaStore, proxies: list[Proxy]) -> Proxy:
    """The proxy for the store's next transaction."""
    before = [proxy.seen.to_server for proxy in proxies]
    store.execute(query(new_operation_id()))
    picked = store._strategy._transport.picker.recently_reached(time.monotonic())  # type: ignore[attr-defined]
    proxy = next(proxy for proxy in proxies if proxy.address == picked)
    assert proxy.seen.to_server > before[proxies.index(proxy)]
    return proxy


def test_proxy_drops_the_answer_after_the_commit(
    behind_proxies: tuple[World, MetaStore, list[Proxy]],
) -> None:
    world, store, proxies = behind_proxies
    proxy = find_write_proxy(store, proxies)
    proxy.drop_answers()
    outcome = store.execute(query("q"))
    entries = store.history(operation_id=outcome.operation_id)
    assert [entry.void for entry in entries] == [False], "the first attempt was committed"
    proxy.heal()
    check_cache(world, store)
    check_ledger(world)


def test_proxy_drops_the_request(
    behind_proxies: tuple[World, MetaStore, list[Proxy]],
) -> None:
    world, store, proxies = behind_proxies
    proxy = find_write_proxy(store, proxies)
    proxy.drop_requests()
    outcome = store.execute(query("q"))
    entries = store.history(operation_id=outcome.operation_id)
    assert [entry.void for entry in entries] == [True, False], "the second attempt was sent to another member"
    proxy.heal()
    check_cache(world, store)
    check_ledger(world)


@pytest.mark.long
@pytest.mark.usefixtures("no_grace")
def test_outcome_is_unknown_if_no_member_answers(
    behind_proxies: tuple[World, MetaStore, list[Proxy]],
) -> None:
    world, store, proxies = behind_proxies
    find_write_proxy(store, proxies)
    for proxy in proxies:
        proxy.drop_answers()
    with pytest.raises(errors.OutcomeUnknown) as caught:
        store.execute(query("q"), timeout=SHORT_TIMEOUT)
    operation_id = caught.value.operation_id
    for proxy in proxies:
        proxy.heal()
    wait_until(lambda: world.generation() == 4, "the command is committed")
    outcome = store.outcome(operation_id, timeout=TIMEOUT)
    assert outcome is not None
    assert outcome.generation == 4
    assert store.execute(query("q"), operation_id=operation_id, timeout=TIMEOUT) == outcome
    check_cache(world, store)
    check_ledger(world)
