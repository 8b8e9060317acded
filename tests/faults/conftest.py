"""A real etcd cluster for tests that kill, freeze and disconnect its members. It is repaired after each test."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster
from tests.store.worlds import (
    QUICK,
    TIMEOUT,
    World,
    etcd_world,
    followed_endpoint,
    new_deadline,
    running_threads,
    wait_until,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from etcdmeta.cache.config import FollowerConfig
    from etcdmeta.embedded import Binaries
    from etcdmeta.store import MetaStore
    from etcdmeta.testing.proxy import Proxy


@dataclass
class FaultyCluster:
    """An etcd cluster, the stores on it, and proxies in front of it."""

    cluster: Cluster
    world: World
    proxy_factory: Callable[[str], Proxy]
    proxies: list[Proxy] = field(default_factory=list)

    def writer(self) -> MetaStore:
        """Open a store on all members, and initialise the cluster."""
        store = self.world.open(follower=QUICK)
        store.init_cluster()
        return store

    def follower(self) -> MetaStore:
        """Open a store on all members."""
        return self.world.open(follower=QUICK)

    def proxied(self, *, follower: FollowerConfig = QUICK, timeout: float = TIMEOUT) -> MetaStore:
        """Open a store on the first member, through a new proxy, which is the last one in ``proxies``."""
        self.proxies.append(self.proxy_factory(self.cluster.endpoints[0]))
        return self.world.open(EtcdStrategy(self.proxies[-1].address), follower=follower, timeout=timeout)

    def index_of(self, store: MetaStore) -> int:
        """The index of the member that a store follows."""
        return self.cluster.endpoints.index(followed_endpoint(store))

    def kill(self, *indices: int) -> None:
        """Kill members after they have written everything to their database.

        etcd 3.5.0 to 3.5.2 can lose a transaction if it is killed before. Its members would then have different data,
        and this test or a later one would fail.
        """
        self.cluster.wait_until_serving(*indices)  # so that they have applied all transactions
        for index in indices:
            self.cluster.etcdctl("defrag", endpoints=[self.cluster.endpoints[index]])
        for index in indices:
            self.cluster.kill(index)

    def repair(self) -> None:
        """Remove all faults, and wait until all members serve."""
        for proxy in self.proxies:
            proxy.heal()
        for index, member in enumerate(self.cluster.members):
            if member.state == "frozen":
                self.cluster.thaw(index)
            elif member.state != "running":
                self.cluster.restart(index, wait=False)
        self.cluster.wait_until_serving()


@pytest.fixture(scope="package")
def battered(etcd_binaries: Binaries) -> Iterator[Cluster]:
    """The cluster for all tests in this folder. Each test repairs it at the end."""
    with Cluster(3, unsafe_no_fsync=True, binaries=etcd_binaries) as cluster:
        yield cluster


@pytest.fixture
def site(battered: Cluster, etcd_prefix: str, proxy_factory: Callable[[str], Proxy]) -> Iterator[FaultyCluster]:
    before = running_threads()
    site = FaultyCluster(battered, etcd_world(battered, etcd_prefix), proxy_factory)
    try:
        yield site
    finally:
        site.repair()
        site.world.close()
        for proxy in site.proxies:
            proxy.close()
    wait_until(lambda: running_threads() <= before, "no thread is left")


def disconnect(store: MetaStore, proxy: Proxy) -> None:
    """Cut the connection of a store, and wait until the store has noticed."""
    proxy.cut()
    wait_until(lambda: store.freshness().state.value != "live", "the store has noticed")


__all__ = ["QUICK", "FaultyCluster", "disconnect", "new_deadline"]
