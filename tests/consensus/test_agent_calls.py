"""The other calls of a store to agents, and endpoints that are not agents."""

from __future__ import annotations

import http.server
import math
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING

import grpc
import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Limits
from etcdmeta.cache.changes import Change
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.consensus.base import DelegatingStrategy
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Compare, Put, Read, Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import ledger_pruning, new_operation_id
from etcdmeta.store.ledger import PruneResult
from etcdmeta.testing.stores import serve_agent
from tests.consensus.agents import Agents, in_thread, query
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import SHORT_TIMEOUT, TIMEOUT, etcd_world, new_deadline, wait_live

if TYPE_CHECKING:
    from etcdmeta.embedded import Cluster


def test_pruning_reports_undecodable_ledger_entries(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 1)
    agents.world.commit(Put(b"ledger/strange", b"\xff"))
    agents.stores[0].init_cluster()
    with MetaStore.open("agent://" + agents.addresses[0], cluster="prod", timeout=TIMEOUT) as store:
        store.create_database("metrics")
        assert store.prune_ledger() == PruneResult(0, ("/etcdmeta/prod/ledger/strange",), 1)


def test_all_store_methods_work_through_agents(agents: Agents) -> None:
    address = "agent://" + ",".join(agents.addresses)
    with MetaStore.open(address, cluster="prod", actor="ann@host", timeout=TIMEOUT) as store:
        node = store.add_node("n1:1")
        assert store.add_node("n1:1") == node
        user = store.create_user("bob", "secret words")
        assert store.verify_password("bob", "secret words")
        assert not store.verify_password("bob", "other words")
        assert not store.verify_password("nobody", "secret words")
        assert not store.verify_password("bob", "secret \udcff"), "text that cannot be encoded, from a file name"
        assert store.plan(CreateDatabase(name="metrics")).changed
        with store.batch() as batch:
            batch.execute(CreateDatabase(name="metrics"))
            batch.execute(CreateContinuousQuery(database="metrics", name="q", query="select 1"))
        assert store.outcome(batch.outcomes[0].operation_id) == batch.outcomes[0]
        entries = store.history()
        assert [entry.command for entry in entries[-2:]] == ["create database", "create continuous query"]
        assert all("ann@host" in entry.actor for entry in entries[-2:])
        assert store.prune_ledger() == PruneResult()
        assert store.set_read_only(True).changed
        with pytest.raises(errors.ReadOnly):
            store.create_database("more")
        assert store.set_read_only(False).changed
        statuses = store.members()
        assert sorted(statuses) == sorted(agents.addresses)
        assert not [each for each in statuses.values() if isinstance(each, errors.EtcdMetaError)]
        assert store.snapshot().find_user("bob") == user
        assert "secret words" not in repr(entries)


def test_agent_of_another_cluster_is_refused(one_agent: Agents) -> None:
    with pytest.raises(errors.WrongCluster) as caught:
        MetaStore.open(f"agent://{one_agent.addresses[0]}", cluster="other", timeout=TIMEOUT)
    assert caught.value.remedy is not None


def test_endpoint_that_is_not_an_agent(one_agent: Agents) -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    web = http.server.ThreadingHTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
    serving = in_thread(web.serve_forever)
    try:
        for other in (port, web.server_address[1]):
            with pytest.raises(errors.UnsupportedVersion, match="agent"):
                MetaStore.open(f"agent://127.0.0.1:{other}", cluster="prod", timeout=TIMEOUT)
    finally:
        server.stop(None).wait(TIMEOUT)
        web.shutdown()
        serving()
        web.server_close()


def test_agents_do_not_accept_etcd_users() -> None:
    with pytest.raises(errors.ConfigurationInvalid, match="certificate"):
        MetaStore.open("agent://localhost", user="root", password="x")


@pytest.mark.long
def test_busy_agent_is_skipped(one_agent: Agents) -> None:
    full = one_agent.add(limits=Limits(max_requests=1))
    only = one_agent.open(full)
    gate = one_agent.strategies[full].hold()
    ended = in_thread(lambda: only.execute(query("held")))
    assert one_agent.strategies[full].reached.wait(TIMEOUT)
    with pytest.raises(errors.TooManyRequests):
        only.execute(query("q"), timeout=2)
    store = one_agent.open(full, 0)
    for number in range(3):
        assert store.execute(query(f"q{number}")).changed
    gate.set()
    assert ended().changed
    check_ledger(one_agent.world)


def test_a_node_keeps_its_lease_through_agents(one_agent: Agents) -> None:
    node = pb.NodeIdentity(secret=bytes(32))
    strategy: DelegatingStrategy = AgentStrategy(one_agent.addresses, node=lambda: node)
    try:
        request = pb.JoinRequest(host="db-1:8088", secret=node.secret, operation_id=new_operation_id())
        node.node_id = strategy.call("Join", request, deadline=new_deadline()).node_id
        key = one_agent.world.keyspace.absolute(keys.liveness(node.node_id))
        lease = strategy.grant_lease(60, deadline=new_deadline())
        assert strategy.keep_alive(lease, deadline=new_deadline()) == 60
        value = encode_record(Liveness(node_id=node.node_id, instance=1, since=1))
        put = Transaction((Compare.absent(key),), (Put(key, value, lease),), (Read(key),))
        assert strategy.transact(put, deadline=new_deadline()).succeeded
        again = strategy.transact(put, deadline=new_deadline())
        assert not again.succeeded
        assert [(kv.value, kv.lease) for kv in again.reads[0]] == [(value, lease)]
        strategy.revoke_lease(lease, deadline=new_deadline())
        strategy.revoke_lease(lease, deadline=new_deadline())
        assert strategy.keep_alive(lease, deadline=new_deadline()) == 0
        assert not strategy.read(key, deadline=new_deadline()).kvs
        record = Put(one_agent.world.keyspace.absolute(b"state/node/1"), b"")
        with pytest.raises(errors.Defect):
            strategy.transact(Transaction((), (record,)), deadline=new_deadline())
    finally:
        strategy.close()


@pytest.mark.long
def test_snapshot_may_take_longer_than_the_timeout_of_a_page(one_agent: Agents) -> None:
    small_pages = one_agent.add(limits=Limits(piece_bytes=1))
    strategy = AgentStrategy(one_agent.addresses[small_pages])
    records = one_agent.world.keyspace.state_range
    try:
        found = []
        for page in strategy.list(*records, page_timeout=SHORT_TIMEOUT, deadline=math.inf):
            found += page.kvs
            time.sleep(SHORT_TIMEOUT / 4)
        assert len(found) == len(one_agent.world.records()) > 4
        pages = strategy.list(*records, page_timeout=0.1, deadline=math.inf)
        one_agent.proxies[small_pages].hold_answers()
        with pytest.raises(errors.Unavailable, match="did not answer in time"):
            next(pages)
    finally:
        strategy.close()


def test_closed_strategy_refuses_calls(one_agent: Agents) -> None:
    strategy = AgentStrategy(one_agent.addresses)
    strategy.close()
    strategy.close()
    key = one_agent.world.keyspace.absolute(b"state/generation")
    for call in (
        lambda: strategy.read(key, deadline=new_deadline()),
        lambda: list(strategy.list(*one_agent.world.keyspace.state_range, deadline=new_deadline())),
        lambda: strategy.watch(*one_agent.world.keyspace.state_range, from_revision=1, endpoint=one_agent.addresses[0]),
        lambda: strategy.status(one_agent.addresses[0], deadline=new_deadline()),
    ):
        with pytest.raises(errors.StoreClosed):
            call()


def test_refusal_of_the_agents_store_is_raised_unchanged(one_agent: Agents) -> None:
    store = one_agent.open()
    revision = one_agent.world.revision()
    with pytest.raises(errors.DatabaseNotFound) as caught:
        store.execute(DropDatabase(name="none"))
    assert (type(caught.value), caught.value.value) == (errors.DatabaseNotFound, "none")
    assert one_agent.world.revision() == revision


FORKING = """
import os, sys
from etcdmeta import MetaStore, errors
store = MetaStore.open(sys.argv[1], cluster="prod", timeout=20)
child = os.fork()
if child == 0:
    refused = 0
    for use in (store.snapshot, store.read_consistent, store.history, lambda: store.create_database("late")):
        try:
            use()
        except errors.ForkedProcess:
            refused += 1
    os._exit(0 if refused == 4 else 1)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
print(store.create_database("forked").name)
store.close()
"""


@pytest.mark.long
def test_store_cannot_be_used_in_a_forked_process(one_agent: Agents) -> None:
    """Forks in a separate process, because the agents run gRPC servers in this one."""
    command = [sys.executable, "-c", FORKING, f"agent://{one_agent.addresses[0]}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * TIMEOUT, check=False)
    assert (done.returncode, done.stdout) == (0, "forked\n"), done.stderr


@pytest.mark.long
def test_agent_of_a_real_etcd_may_stop_under_load(etcd_cluster: Cluster, etcd_prefix: str) -> None:
    world = etcd_world(etcd_cluster, etcd_prefix)
    with ExitStack() as beneath:
        beneath.callback(world.close)
        served = []
        for _ in range(2):
            own = MetaStore(EtcdStrategy(etcd_cluster.endpoints), cluster=etcd_prefix, timeout=TIMEOUT)
            beneath.callback(own.close)
            own.wait_live(TIMEOUT)
            served.append(beneath.enter_context(serve_agent(own)))
        addresses = ",".join(serving.address for serving in served)
        store = beneath.enter_context(MetaStore.open(f"agent://{addresses}", cluster=etcd_prefix, timeout=TIMEOUT))
        store.init_cluster()
        store.create_database("warm")
        changes = store.changes(since=store.snapshot(), timeout=TIMEOUT)
        with ThreadPoolExecutor(8) as pool:
            tasks = [pool.submit(store.execute, query(f"q{number}")) for number in range(40)]
            tasks[4].result(TIMEOUT)
            served[0].stop(grace=0)
            outcomes = [task.result(TIMEOUT) for task in tasks]
        assert all(outcome.changed for outcome in outcomes)
        received = [next(changes) for _ in range(40)]
        assert len({item.where for item in received if isinstance(item, Change)}) == 40
        wait_live(store)
        check_cache(world, store)
        check_ledger(world)
        assert len([entry for entry in world.ledger() if not entry.void]) == 42
