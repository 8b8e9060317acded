"""The metadata of a large cluster: nodes, default shard groups with three replicas, and the size of each copy."""

from __future__ import annotations

import random
import socket
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address

from etcdmeta import __version__
from etcdmeta.model.entities import Liveness
from etcdmeta.model.size_record import page_of
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter, encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store import MetaStore
from tests.benchmarks.dataset import DATABASE, FIRST, HOUR, put_all
from tests.benchmarks.many_agents.settings import TIMEOUT

_REPLICAS = 3
_FIRST_ADDRESS = IPv4Address("127.1.0.0")


@contextmanager
def reserve_hosts(count: int) -> Iterator[list[str]]:
    """Different addresses on this machine, which refuse every connection until the block ends."""
    with socket.socket() as unused:
        unused.bind(("", 0))
        port = unused.getsockname()[1]
        yield [f"{_FIRST_ADDRESS + number}:{port}" for number in range(1, count + 1)]


def own_database(node_id: int) -> str:
    """It has one shard, at the time `FIRST`, and only this node owns it. A hollow owner could not take points."""
    return f"only_{node_id}"


def fill_cluster(
    endpoint: str,
    cluster: str,
    hosts: Sequence[str],
    shards: int,
    written_to: Sequence[int] = (),
    *,
    scattered: bool = False,
) -> None:
    """The nodes get the ids from 1 on. Each of ``written_to`` gets its `own_database`.

    ``scattered``: each shard has random owners, as after years of repairs.
    """
    with MetaStore.open([endpoint], cluster=cluster, timeout=TIMEOUT) as store:
        nodes = [store.add_node(host) for host in hosts]
        store.create_database(DATABASE, replicas=_REPLICAS, group_duration="1h")
        for node_id in written_to:
            store.create_database(own_database(node_id), replicas=1, group_duration="1h")
        policies = {db.name: (db.id, db.default_policy.id) for db in store.snapshot().databases()}
    assert [node.id for node in nodes] == list(range(1, len(hosts) + 1))

    groups = _Groups()
    place = _place_at_random if scattered else _place_in_turn
    for hour, owners in enumerate(place(len(nodes), shards)):
        groups.add(policies[DATABASE], FIRST + hour * HOUR, owners)
    for node_id in written_to:
        groups.add(policies[own_database(node_id)], FIRST, [[node_id]])
    with_agents = (node.model_copy(update={"reports_liveness": True}) for node in nodes)
    records = [
        *((keys.node(node.id), encode_record(node)) for node in with_agents),
        *((key, group.SerializeToString()) for key, group in groups.by_key.items()),
        *encode_random_sizes(groups.by_key.values()),
        (keys.id_counter("group"), encode_id_counter(len(groups.by_key))),
        (keys.id_counter("shard"), encode_id_counter(groups.last_shard_id)),
    ]
    # A hundred of the large records would exceed etcd's limit for one request.
    for start in range(0, len(records), 50):
        put_all(endpoint, Keyspace(cluster), records[start : start + 50])


def pretend_live(endpoint: str, cluster: str, nodes: int) -> None:
    """Writes liveness records without leases, for the nodes with the ids from 1 on."""
    records = (Liveness(node_id=i, instance=1, since=FIRST, version=__version__) for i in range(1, nodes + 1))
    put_all(endpoint, Keyspace(cluster), ((keys.liveness(record.node_id), encode_record(record)) for record in records))


class _Groups:
    def __init__(self) -> None:
        self.by_key: dict[bytes, pb.ShardGroup] = {}
        self.last_shard_id = 0

    def add(self, policy: tuple[int, int], start: int, owners_of_shards: Iterable[Sequence[int]]) -> None:
        group = pb.ShardGroup(id=len(self.by_key) + 1, start=start, end=start + HOUR)
        for owners in owners_of_shards:
            self.last_shard_id += 1
            group.shards.add(id=self.last_shard_id, owners=[{"node_id": owner, "since": start} for owner in owners])
        self.by_key[keys.group(*policy, start, group.id)] = group


def _place_in_turn(nodes: int, shards: int) -> Iterator[list[list[int]]]:
    """For each group, the owners of each of its shards."""
    shards_per_group = nodes // _REPLICAS
    for turn in range(max(1, round(shards / shards_per_group))):
        in_turn = [(turn + place) % nodes + 1 for place in range(shards_per_group * _REPLICAS)]
        yield [in_turn[start : start + _REPLICAS] for start in range(0, len(in_turn), _REPLICAS)]


def _place_at_random(nodes: int, shards: int) -> Iterator[list[list[int]]]:
    chance = random.Random(1)
    for group in _place_in_turn(nodes, shards):
        yield [chance.sample(range(1, nodes + 1), _REPLICAS) for _ in group]


def encode_random_sizes(groups: Iterable[pb.ShardGroup]) -> Iterator[tuple[bytes, bytes]]:
    pages, sizes = defaultdict(pb.SizeReport), random.Random(1)
    for shard in (shard for group in groups for shard in group.shards):
        for owner in shard.owners:
            page = pages[keys.sizes(owner.node_id, page_of(shard.id))]
            page.shards.append(shard.id)
            page.sizes.append(sizes.randrange(2**32))
    return ((key, page.SerializeToString()) for key, page in pages.items())
