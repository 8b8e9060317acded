"""Many nodes join a new cluster at the same time, through several stores."""

from __future__ import annotations

import hashlib
import itertools
from typing import TYPE_CHECKING

import pytest

from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.errors import EtcdMetaError
from tests.store.conftest import runs_on
from tests.store.invariants import check_cache, check_ledger
from tests.store.worlds import TIMEOUT, new_deadline, run_concurrently

if TYPE_CHECKING:
    from collections.abc import Callable

    from etcdmeta.embedded import Cluster
    from etcdmeta.model.entities import Node
    from etcdmeta.store import MetaStore
    from tests.store.worlds import World

NODES = 50
STORES = 5
JOINING_TWICE = range(0, NODES, 5)
"""These nodes join through two stores at once, each time with another host."""


def identity(number: int) -> bytes:
    return hashlib.sha256(b"node %d" % number).digest()


def join(store: MetaStore, number: int, host: str) -> Callable[[], Node]:
    return lambda: store.join_node(host, identity(number), {"rack": str(number)})


@pytest.mark.long
@runs_on("etcd")
def test_fifty_nodes_join_concurrently(world: World) -> None:
    """Each node gets its own id, and all get the same cluster id. A node that joins twice has one of its two hosts."""
    stores = itertools.cycle([world.open() for _ in range(STORES)])
    tasks = [join(next(stores), number, f"n{number}:1") for number in range(NODES)]
    tasks += [join(next(stores), number, f"other-n{number}:1") for number in JOINING_TWICE]
    answers = run_concurrently(tasks)
    assert [answer for answer in answers if isinstance(answer, EtcdMetaError)] == []

    snapshot = world.stores[0].read_consistent(TIMEOUT)
    nodes = {node.identity_hash: node for node in snapshot.nodes()}
    assert set(nodes) == {identity(number) for number in range(NODES)}
    assert len({node.id for node in nodes.values()}) == NODES
    for number, answer in zip((*range(NODES), *JOINING_TWICE), answers, strict=True):
        node = nodes[identity(number)]
        assert node.id == answer.id
        assert node.host in ({f"n{number}:1", f"other-n{number}:1"} if number in JOINING_TWICE else {f"n{number}:1"})
    cluster_ids = {store.read_consistent(TIMEOUT).cluster.cluster_id for store in world.stores}
    assert len(cluster_ids) == 1
    for store in world.stores:
        check_cache(world, store)
    check_ledger(world)


@pytest.mark.long
@runs_on("agent")
def test_one_node_joins_with_ten_hosts_concurrently(world: World) -> None:
    stores = [world.open() for _ in range(3)]
    answers = run_concurrently([join(stores[n % 3], 0, f"n{n}:1") for n in range(10)])
    assert {answer.id for answer in answers} == {stores[0].read_consistent(TIMEOUT).nodes()[0].id}
    assert len(stores[0].snapshot().nodes()) == 1
    check_cache(world, stores[0])


@runs_on("local")
def test_ten_nodes_join_with_one_host_concurrently(world: World) -> None:
    stores = [world.open() for _ in range(3)]
    answers = run_concurrently([join(stores[n % 3], n, "n:1") for n in range(10)])
    assert sorted(type(answer).__name__ for answer in answers) == ["Node"] + ["NodeExists"] * 9
    check_cache(world, stores[0])


def test_member_list_has_the_client_urls(etcd_cluster: Cluster) -> None:
    strategy = EtcdStrategy(etcd_cluster.endpoints[0])
    try:
        assert set(strategy.peers(deadline=new_deadline())) == {
            f"http://{endpoint}" for endpoint in etcd_cluster.endpoints
        }
    finally:
        strategy.close()
