"""`Proxy` between a client and a real etcd: lost requests and lost answers."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from etcdmeta.consensus.base import Ambiguous
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster, EtcdctlFailed
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.testing import Proxy
from tests.rigs.waiting import wait_until

TIMEOUT = 10.0


@pytest.fixture
def proxy(etcd_cluster: Cluster, proxy_factory: Callable[[str], Proxy]) -> Proxy:
    return proxy_factory(etcd_cluster.endpoints[0])


def get(cluster: Cluster, key: str) -> str:
    return cluster.etcdctl("get", key, "--print-value-only").strip()


def test_etcd_works_through_the_proxy(etcd_cluster: Cluster, etcd_prefix: str, proxy: Proxy) -> None:
    proxy.drop_answers()
    with pytest.raises(EtcdctlFailed):
        etcd_cluster.etcdctl("put", etcd_prefix, "lost", endpoints=[proxy.address], timeout=1.0)
    proxy.wait_for(lambda seen: seen.dropped_from_server > 0, TIMEOUT)
    proxy.heal()
    etcd_cluster.etcdctl("put", etcd_prefix, "passed", endpoints=[proxy.address])
    assert get(etcd_cluster, etcd_prefix) == "passed"


def test_write_with_a_lost_answer_is_stored(etcd_cluster: Cluster, etcd_prefix: str, proxy: Proxy) -> None:
    put = Transaction((), (Put(etcd_prefix.encode(), b"applied"),))
    with closing(EtcdStrategy(proxy.address)) as etcd, ThreadPoolExecutor(1) as background:
        etcd.transact(Transaction((), ()), deadline=time.monotonic() + TIMEOUT)  # connects
        proxy.drop_answers()
        answer = background.submit(etcd.transact, put, deadline=time.monotonic() + TIMEOUT)
        wait_until(lambda: get(etcd_cluster, etcd_prefix) == "applied")
        proxy.wait_for(lambda seen: seen.dropped_from_server > 0, TIMEOUT)
        proxy.heal()
        with pytest.raises(Ambiguous):
            answer.result()


def test_lost_write_is_not_stored(etcd_cluster: Cluster, etcd_prefix: str, proxy: Proxy) -> None:
    proxy.drop_requests()
    with pytest.raises(EtcdctlFailed):
        etcd_cluster.etcdctl("put", etcd_prefix, "x", endpoints=[proxy.address], timeout=1.0)
    proxy.wait_for(lambda seen: seen.dropped_to_server > 0, TIMEOUT)
    assert get(etcd_cluster, etcd_prefix) == ""
