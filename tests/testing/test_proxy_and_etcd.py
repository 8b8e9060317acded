"""`Proxy` between a client and a real etcd: lost requests and lost answers."""

import base64
import http.client
import json
from collections.abc import Callable

import pytest

from etcdmeta.embedded import Cluster, EtcdctlFailed
from etcdmeta.testing import Proxy

TIMEOUT = 10.0


@pytest.fixture
def proxy(etcd_cluster: Cluster, proxy_factory: Callable[[str], Proxy]) -> Proxy:
    return proxy_factory(etcd_cluster.endpoints[0])


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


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
    host, _, port = proxy.address.rpartition(":")
    body = json.dumps({"key": encode(etcd_prefix), "value": encode("applied")})
    connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT)
    connection.connect()
    proxy.drop_answers()
    connection.request("POST", "/v3/kv/put", body)
    proxy.wait_for(lambda seen: seen.dropped_from_server > 0, TIMEOUT)
    assert get(etcd_cluster, etcd_prefix) == "applied"
    proxy.heal()
    with pytest.raises((ConnectionError, http.client.HTTPException)):
        connection.getresponse()
    connection.close()


def test_lost_write_is_not_stored(etcd_cluster: Cluster, etcd_prefix: str, proxy: Proxy) -> None:
    proxy.drop_requests()
    with pytest.raises(EtcdctlFailed):
        etcd_cluster.etcdctl("put", etcd_prefix, "x", endpoints=[proxy.address], timeout=1.0)
    proxy.wait_for(lambda seen: seen.dropped_to_server > 0, TIMEOUT)
    assert get(etcd_cluster, etcd_prefix) == ""
