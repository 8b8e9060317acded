"""Watches and leases through a real ``etcd grpc-proxy``, which ends a stream when the client ends its side."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from etcdmeta import MetaStore
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Binaries, Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.testing.proxy import Proxy
from tests.store.worlds import TIMEOUT, new_deadline, wait_until


@pytest.fixture(scope="module")
def etcd(etcd_binaries: Binaries) -> Iterator[Cluster]:
    with Cluster(1, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def grpc_proxy(etcd: Cluster) -> Iterator[str]:
    ports = PortLease("127.0.0.1", 1)
    address = f"127.0.0.1:{ports.ports[0]}"
    flags = [f"--endpoints={etcd.endpoints[0]}", f"--listen-addr={address}", f"--advertise-client-url={address}"]
    with subprocess.Popen([etcd.binaries.etcd, "grpc-proxy", "start", *flags], cwd=etcd.directory) as process:
        try:
            yield address
        finally:
            process.kill()
            ports.release()


def test_stores_follow_each_other(grpc_proxy: str, etcd_prefix: str) -> None:
    """There are two, because the proxy serves equal watches from one watch at etcd."""
    with (
        MetaStore.open(grpc_proxy, cluster=etcd_prefix, timeout=TIMEOUT) as writer,
        MetaStore.open(grpc_proxy, cluster=etcd_prefix, timeout=TIMEOUT) as reader,
    ):
        writer.init_cluster()
        reconnects = reader.counters()["reconnects"]
        for name in "abc":
            writer.create_database(name)
            assert reader.read_consistent().database(name)
        assert reader.counters()["reconnects"] == reconnects
        assert reader.strategy.endpoints == (grpc_proxy,)


def test_lease_is_renewed_until_it_is_revoked(grpc_proxy: str) -> None:
    with closing(EtcdStrategy(grpc_proxy)) as strategy:
        lease = strategy.grant_lease(60, deadline=new_deadline())
        # If the proxy has not seen the previous call end yet, it answers only after a third of the lease's time.
        assert [strategy.keep_alive(lease, deadline=new_deadline(20 + TIMEOUT)) for _ in range(5)] == [60] * 5
        strategy.revoke_lease(lease, deadline=new_deadline())
        assert strategy.keep_alive(lease, deadline=new_deadline()) == 0


@pytest.mark.long
def test_store_catches_up_after_a_compaction(
    etcd: Cluster, grpc_proxy: str, etcd_prefix: str, proxy_factory: Callable[[str], Proxy]
) -> None:
    link = proxy_factory(grpc_proxy)
    with MetaStore.open(grpc_proxy, cluster=etcd_prefix, timeout=TIMEOUT) as writer:
        writer.init_cluster()
        with MetaStore.open(link.address, cluster=etcd_prefix, timeout=TIMEOUT) as reader:
            link.cut()
            for name in "abc":
                writer.create_database(name)
            etcd.compact(etcd.revision())
            link.heal()
            wait_until(lambda: reader.snapshot().generation == writer.snapshot().generation, "it has caught up")
