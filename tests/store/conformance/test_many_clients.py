"""Several stores with several threads change the same metadata at the same time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import pytest

from etcdmeta import errors
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.model.entities import Node, ShardGroup
from etcdmeta.model.states import NodeState
from etcdmeta.store import Outcome
from tests.store.conftest import runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import HOUR, NOW, World, create_nodes, run_concurrently

if TYPE_CHECKING:
    import pytest


@pytest.mark.long
@runs_on("agent")
def test_32_clients_create_one_shard_group_together(world: World) -> None:
    stores = [world.open() for _ in range(4)]
    create_nodes(stores[0])
    stores[0].create_database("metrics", duration="30d", replicas=2)
    groups = run_concurrently(
        lambda n=n: stores[n % 4].create_shard_group("metrics", "autogen", at=NOW) for n in range(32)
    )
    assert all(isinstance(group, ShardGroup) for group in groups), groups
    assert len({group.id for group in groups if isinstance(group, ShardGroup)}) == 1
    assert len(list(stores[0].read_consistent().groups())) == 1
    check_cache(world, stores[0])
    check_ledger(world)


@pytest.mark.long
@runs_on("etcd")
def test_node_is_removed_while_groups_are_created(world: World) -> None:
    """A group that was prepared before the removal began must not be placed on the removed node."""
    makers, remover = [world.open() for _ in range(2)], world.open()
    nodes = create_nodes(remover, 4)
    remover.create_database("metrics", duration="30d", replicas=2, group_duration="1h")

    def remove() -> Node:
        return remover.remove_node(nodes[0], force=True, reason="gone")

    def make(number: int) -> ShardGroup:
        return makers[number % 2].create_shard_group("metrics", "", at=NOW + number * HOUR)

    results = run_concurrently([remove, *(lambda n=n: make(n) for n in range(24))])
    refused = [result for result in results if isinstance(result, errors.EtcdMetaError)]
    assert not refused, refused
    snapshot = makers[0].read_consistent()
    assert snapshot.node(nodes[0]).state == NodeState.REMOVED
    assert list(snapshot.shards_of(nodes[0])) == []
    assert len(list(snapshot.groups())) == 24
    check_cache(world, makers[0])
    check_ledger(world)


@runs_on("etcd")
def test_ids_have_no_gaps_and_are_never_reused(world: World) -> None:
    store = world.open()
    create_nodes(store, 3)
    assert [node.id for node in store.snapshot().nodes()] == [1, 2, 3]
    ids = []
    for number in range(5):
        ids.append(store.create_database(f"db{number}").id)
        store.drop_database(f"db{number}")
    assert ids == [1, 2, 3, 4, 5]
    again = world.open()
    assert again.create_database("more").id == 6
    assert again.add_node("n9:1").id == 4
    # With one replica, a group has one shard for each node (as in InfluxDB).
    assert store.create_database("last", replicas=1).id == 7
    group = store.create_shard_group("last", "", at=NOW)
    assert (group.id, [shard.id for shard in group.shards]) == (1, [1, 2, 3, 4])


@pytest.mark.long
@runs_on("etcd")
def test_16_threads_commit_together_and_get_their_own_outcomes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """One command is refused, one has nothing to change, and two use the same name."""
    store, other = world.open(), world.open()
    store.init_cluster()
    store.create_database("metrics")
    sent = []
    transact = store._strategy.transact
    monkeypatch.setattr(
        store._strategy, "transact", lambda txn, *, deadline: (sent.append(txn), transact(txn, deadline=deadline))[1]
    )

    def query(name: str, text: str = "select 1") -> Outcome:
        return store.execute(CreateContinuousQuery(database="metrics", name=name, query=text))

    rounds = 6
    for round_ in range(rounds):
        # Another store creates one of the queries at the same time, with another text.
        results = run_concurrently(
            [
                *(lambda n=n, round_=round_: query(f"{round_}-{n}") for n in range(12)),
                lambda: store.execute(CreateContinuousQuery(database="none", name="x", query="x")),
                lambda: store.execute(CreateDatabase(name="metrics")),
                lambda round_=round_: query(f"{round_}-same", "one"),
                lambda round_=round_: query(f"{round_}-same", "two"),
                lambda round_=round_: other.execute(
                    CreateContinuousQuery(database="metrics", name=f"{round_}-0", query="other")
                ),
            ]
        )
        independent, refused, unchanged, same, raced = (
            results[1:12],
            results[12],
            results[13],
            results[14:16],
            (results[0], results[16]),
        )
        assert all(isinstance(outcome, Outcome) and outcome.changed for outcome in independent), independent
        assert isinstance(refused, errors.DatabaseNotFound)
        assert isinstance(unchanged, Outcome)
        assert not unchanged.changed
        for pair in (same, raced):
            assert sorted(type(each).__name__ for each in pair) == ["Outcome", "QueryExists"]
    database = store.read_consistent().database("metrics")
    assert len(database.queries()) == rounds * 13
    assert len(sent) < rounds * 16, "requests that wait at the same time share a transaction"
    check_cache(world, store)
    check_ledger(world)


@pytest.mark.long
@runs_on("local")
def test_many_threads_change_the_same_record(world: World) -> None:
    stores = [world.open() for _ in range(3)]
    stores[0].init_cluster()
    stores[0].create_database("metrics")

    def alter(number: int) -> None:
        for round_ in range(4):
            stores[number % 3].alter_policy("metrics", "autogen", replicas=1 + number * 4 + round_)

    with ThreadPoolExecutor(12) as pool:
        list(pool.map(alter, range(12)))
    assert stores[0].read_consistent().policy("metrics").replicas <= 48
    check_cache(world, stores[0])
    check_ledger(world)
