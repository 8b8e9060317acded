"""What a store reports if it runs out of time while it reserves the ids for a command."""

import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.errors import ConflictPersists, Unavailable
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put, Transaction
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


def test_a_writer_that_is_always_faster_is_a_conflict(etcd_cluster, etcd_prefix, monkeypatch):
    """Each attempt takes a second on a clock of its own, so that a busy machine cannot make etcd seem silent."""
    keyspace, clock = Keyspace(etcd_prefix), SimpleNamespace(now=time.monotonic())
    monkeypatch.setattr("etcdmeta.store.ids.time", SimpleNamespace(monotonic=lambda: clock.now))

    class Overtaken(EtcdStrategy):
        def transact(self, txn, *, deadline):
            clock.now += 1
            counter = keyspace.absolute(keys.id_counter("database"))
            super().transact(Transaction((), (Put(counter, encode_id_counter(7)),)), deadline=new_deadline())
            return super().transact(txn, deadline=new_deadline())

    with closing(Overtaken(etcd_cluster.endpoints)) as strategy, pytest.raises(ConflictPersists):
        IdReserver(strategy, keyspace).reserve(ONE_DATABASE, deadline=clock.now + 3)
