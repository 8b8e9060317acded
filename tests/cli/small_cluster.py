"""A small cluster on a real etcd, whose nodes are drained, replaced and repaired by commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from etcdmeta.embedded import Cluster
from etcdmeta.model.plans import MovePlan
from etcdmeta.model.states import OwnerStatus
from etcdmeta.store import MetaStore
from tests.cli.conftest import Cli
from tests.cli.stored_keys import read_keys
from tests.services.applying.plans import finishing_copies

HOUR = 3600 * 10**9


@dataclass(frozen=True)
class SmallCluster:
    """Nodes 1 to 4 own shards 1 to 4 of metrics.autogen; each shard has two owners. Nodes 5 and 6 own nothing."""

    cli: Cli
    store: MetaStore
    environ: dict[str, str]
    shards: list[int] = field(default_factory=list)

    def state(self, node_id: int) -> str:
        return str(self.store.read_consistent().node(node_id).state)

    def owned(self, node_id: int) -> set[int]:
        return {shard.id for _, shard, _ in self.store.read_consistent().shards_of(node_id)}

    def plans(self) -> list[MovePlan]:
        return list(self.store.read_consistent().plans())

    def owners(self, shard_id: int) -> dict[int, str]:
        return {owner.node_id: str(owner.status) for owner in self.store.read_consistent().shard(shard_id).owners}

    def check_owners(self) -> None:
        """Check that each shard has two active owners."""
        for shard_id in self.shards:
            assert list(self.owners(shard_id).values()) == [OwnerStatus.ACTIVE] * 2, shard_id

    def revision(self) -> dict[bytes, int]:
        """Of each key."""
        return read_keys(self.store)


@contextmanager
def small_cluster(cli: Cli, cluster: Cluster, name: str, *, spare: int = 2) -> Iterator[SmallCluster]:
    environ = {"ETCDMETA_ENDPOINTS": ",".join(cluster.endpoints), "ETCDMETA_CLUSTER": name}
    with MetaStore.open(cluster.endpoints, cluster=name) as store:
        for number in range(1, 5):
            store.add_node(f"db-{number}:1")
        store.create_database("metrics", replicas=2, group_duration="1h")
        groups = [store.create_shard_group("metrics", "autogen", hour * HOUR) for hour in range(2)]
        for number in range(5, 5 + spare):
            store.add_node(f"db-{number}:1")
        yield SmallCluster(cli, store, environ, [shard.id for group in groups for shard in group.shards])


@contextmanager
def simulated_copies(cluster: SmallCluster) -> Iterator[None]:
    """Complete all copies while the block runs, as database nodes do. Uses a store of its own, as they do."""
    endpoints, name = cluster.environ["ETCDMETA_ENDPOINTS"].split(","), cluster.environ["ETCDMETA_CLUSTER"]
    with MetaStore.open(endpoints, cluster=name) as store, finishing_copies(store):
        yield
