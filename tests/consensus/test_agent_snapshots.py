"""The snapshot of a store that follows agents: it never goes back, reports its age, and detects a restore of etcd."""

from __future__ import annotations

import threading

import pytest

from etcdmeta import errors
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from tests.consensus.agents import Agents, query
from tests.store.invariants import check_cache
from tests.store.worlds import TIMEOUT, new_deadline, wait_for_revision, wait_live, wait_until

# --- revision and age


def test_agent_with_an_older_snapshot_is_refused(agents: Agents) -> None:
    store = agents.open()
    behind = agents.source_of(store)
    agents.strategies[behind].disconnect()
    seen = agents.stores[1 - behind].create_database("news")
    assert wait_for_revision(store, seen.mod_revision).find_database("news") is not None, (
        "the store must switch to the other agent"
    )
    agents.proxies[1 - behind].cut()
    # Only the agent with the older snapshot remains. The store keeps its own snapshot and becomes stale.
    wait_until(lambda: store.freshness().state is FollowerState.STALE, "the store has no source")
    revision = store.snapshot().revision
    with pytest.raises(errors.WaitTimedOut):
        store.wait_for(lambda snapshot: snapshot.revision < revision, timeout=1.0)
    with pytest.raises(errors.EtcdMetaError):
        store.execute(query("uncertain"), timeout=1.0)
    assert store.snapshot().database("news").name == "news"
    agents.strategies[behind].reconnect()
    wait_live(store)
    assert store.execute(query("q")).changed
    check_cache(agents.world, store)


def test_a_read_with_liveness_waits_for_an_agent_whose_watch_is_late(one_agent: Agents, monkeypatch) -> None:
    """A liveness record changes no generation, so the agent cannot tell that its snapshot lacks one."""
    store, cache, arrives = one_agent.open(), one_agent.stores[0]._cache, threading.Event()
    handle = cache._handle
    monkeypatch.setattr(cache, "_handle", lambda message: arrives.wait(TIMEOUT) and handle(message))
    try:
        record = Liveness(node_id=1, instance=1, since=1, host="n1:1")
        one_agent.world.commit(Put(keys.liveness(1), encode_record(record)))
        with monkeypatch.context() as patch:
            # Only the wait is short. The reads before it need their time on a busy machine.
            wait = store._cache.wait_for_known_successor
            patch.setattr(store._cache, "wait_for_known_successor", lambda seen, _: wait(seen, new_deadline(0.3)))
            with pytest.raises(errors.WaitTimedOut, match="which nodes are live"):
                store.internal.read_with_liveness()
    finally:
        arrives.set()
    assert store.internal.read_with_liveness().liveness(1) is not None


@pytest.mark.long
def test_age_includes_that_of_an_agent_without_etcd(one_agent: Agents) -> None:
    store, own = one_agent.open(), one_agent.stores[0]
    one_agent.strategies[0].disconnect()
    wait_until(lambda: own.freshness().age > 1.5, "the age of the agent's snapshot grows")
    wait_until(lambda: store.freshness().state is FollowerState.STALE, "the store is stale")
    assert isinstance(store.freshness().problem, errors.Unavailable)
    wait_until(lambda: store.freshness().age > 1.5, "the age of the store's snapshot grows")
    late = one_agent.open(wait=False)
    wait_until(lambda: late._cache.has_snapshot, "the agent sends its snapshot")
    assert late.snapshot().find_database("warm") is not None
    assert late.freshness().age > 1.0, "the age must include that of the agent's snapshot"
    assert late.freshness().state is not FollowerState.LIVE
    strict = one_agent.open(wait=False, max_age=1.0)
    wait_until(lambda: strict._cache.has_snapshot, "the agent sends its snapshot")
    with pytest.raises(errors.TooStale):
        strict.snapshot()
    one_agent.strategies[0].reconnect()
    for each in (store, late, strict):
        wait_live(each)
    wait_until(lambda: store.freshness().age < 1.5, "the age is small again")
    assert late.execute(query("q")).changed


@pytest.mark.long
def test_agent_with_etcd_is_preferred(agents: Agents) -> None:
    store = agents.open()
    first = agents.source_of(store)
    agents.strategies[first].disconnect()
    wait_until(
        lambda: (
            (store.freshness().endpoint, store.freshness().state) == (agents.addresses[1 - first], FollowerState.LIVE)
        ),
        "the store follows the other agent",
    )
    assert store.execute(query("q")).changed


@pytest.mark.long
def test_agents_with_different_list_revisions_are_interchangeable(agents: Agents) -> None:
    """Writes outside of the watched range raise the revision, so that agents may list at different ones."""
    store = agents.open()
    for number in range(3):
        for each in agents.stores:
            agents.world.raw.transact(Transaction((), (Put(b"elsewhere", b"x"),)), deadline=new_deadline())
            wait_live(each)  # otherwise it ignores the request
            each._cache.relist("the test wants a new list")
        newest = agents.world.revision()
        wait_until(lambda n=newest: agents.stores[1].snapshot().revision >= n, "the records are listed again")
        late = agents.open()
        late.close()
        assert not store.execute(CreateDatabase(name="warm")).changed
        assert store.execute(query(f"q{number}")).changed
        agents.proxies[agents.source_of(store)].reset()
        wait_live(store)
        wait_until(lambda: store.freshness().age < 5, "the age is known")
    check_cache(agents.world, store)


# --- a restored etcd


@pytest.mark.long
def test_restore_of_etcd_is_reported_through_agents(agents: Agents) -> None:
    store = agents.open()
    kept = store.create_database("kept")
    backup = agents.cluster.save()
    lost = [store.create_database(f"lost{number}") for number in range(3)]
    lost_generation = store.snapshot().generation
    agents.catch_up()  # an agent that has seen no lost commit cannot notice the restore
    agents.cluster.restore(backup)
    for each in (*agents.stores, store):
        each.wait_for(lambda snapshot: snapshot.find_database("lost0") is None, timeout=TIMEOUT)
    assert {database.name for database in store.snapshot().databases()} == {"warm", "kept"}
    assert isinstance(store.freshness().problem, errors.ClusterRestored)
    with pytest.raises(errors.ClusterRestored, match="accept-restore"):
        store.create_database("more")
    outcome = store.accept_restore()
    assert outcome.generation is not None
    assert outcome.generation > lost_generation
    assert store.create_database("more").id > max(database.id for database in lost) > kept.id
    wait_until(lambda: store.freshness().problem is None, "there is no problem any more")
    wait_live(store)
    for other in agents.stores:
        other.wait_for(lambda snapshot: snapshot.find_database("more") is not None, timeout=TIMEOUT)
    check_cache(agents.world, store)


@pytest.mark.long
def test_restore_while_disconnected_is_detected_afterwards(agents: Agents) -> None:
    store = agents.open()
    backup = agents.cluster.save()
    store.create_database("lost")
    for proxy in agents.proxies:
        proxy.cut()
    agents.catch_up()  # an agent that has seen no lost commit cannot notice the restore
    agents.cluster.restore(backup)
    # The revision becomes higher than the one that the client has seen, so that it does not reveal the restore.
    for each in agents.stores:
        each.wait_for(lambda snapshot: snapshot.find_database("lost") is None, timeout=TIMEOUT)
    agents.stores[0].accept_restore()
    for number in range(5):
        agents.stores[0].create_database(f"new{number}")
    for proxy in agents.proxies:
        proxy.heal()
    store.wait_for(lambda snapshot: snapshot.find_database("new4"), timeout=TIMEOUT)
    assert store.snapshot().find_database("lost") is None
    wait_live(store)
    assert store.create_database("more").name == "more"
    check_cache(agents.world, store)
