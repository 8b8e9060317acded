"""How a store reserves the ids for a command if etcd is silent or slow, or other writers compete."""

import time
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.errors import ConflictPersists, Unavailable
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import MetaStore
from etcdmeta.store.ids import IdReserver
from etcdmeta.testing import Proxy
from tests.store.worlds import new_deadline

ONE_DATABASE = {"database": 1}


@pytest.mark.parametrize("start_fault", [Proxy.pause, Proxy.drop_answers])
def test_a_silent_etcd_is_unavailable_and_no_conflict(etcd_cluster, etcd_prefix, start_fault):
    with Proxy(etcd_cluster.endpoints[0]) as proxy, closing(EtcdStrategy(proxy.address)) as strategy:
        reserver = IdReserver(strategy, Keyspace(etcd_prefix))
        reserver.reserve(ONE_DATABASE, deadline=new_deadline())
        start_fault(proxy)
        with pytest.raises(Unavailable):
            reserver.reserve(ONE_DATABASE, deadline=new_deadline(0.3))


def test_a_node_joins_although_each_answer_needs_more_than_three_seconds(etcd_cluster, etcd_prefix):
    """Nothing waits here: the answer to a transaction is lost unless its sender would have waited for so long."""

    class Slow(EtcdStrategy):
        def transact(self, txn, *, deadline):
            is_patient = deadline - time.monotonic() > 3
            result = super().transact(txn, deadline=new_deadline())
            if not is_patient:
                raise Ambiguous("no answer in time")
            return result

    with MetaStore(Slow(etcd_cluster.endpoints), cluster=etcd_prefix, timeout=30) as store:
        store.join_node("db-1:8088", bytes(32))
        assert [entry.command for entry in store.history()] == ["join node"]


def test_nodes_that_compete_for_the_counter_get_ids_without_gaps(etcd_cluster, etcd_prefix):
    with closing(EtcdStrategy(etcd_cluster.endpoints)) as strategy:
        rivals = [IdReserver(strategy, Keyspace(etcd_prefix)) for _ in range(2)]
        ids = [rival.reserve({"node": 1}, deadline=new_deadline())["node"] for rival in rivals * 4]
    assert ids == [[node_id] for node_id in range(1, 9)]


def test_a_writer_that_is_always_faster_is_a_conflict(etcd_cluster, etcd_prefix, monkeypatch):
    """Each attempt takes a second on a clock of its own, so that a busy machine cannot make etcd seem silent."""
    keyspace, clock = Keyspace(etcd_prefix), SimpleNamespace(now=time.monotonic())
    monkeypatch.setattr("etcdmeta.store.ids.time", SimpleNamespace(monotonic=lambda: clock.now, sleep=Mock()))

    class Overtaken(EtcdStrategy):
        def transact(self, txn, *, deadline):
            clock.now += 1
            counter = keyspace.absolute(keys.id_counter("database"))
            super().transact(Transaction((), (Put(counter, encode_id_counter(7)),)), deadline=new_deadline())
            return super().transact(txn, deadline=new_deadline())

    with closing(Overtaken(etcd_cluster.endpoints)) as strategy, pytest.raises(ConflictPersists):
        IdReserver(strategy, keyspace).reserve(ONE_DATABASE, deadline=clock.now + 3)
