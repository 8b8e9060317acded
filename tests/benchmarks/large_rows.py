"""The peak memory of reference nodes that verify, move and read a shard of large strings.

The baseline is the peak of the same nodes after the same work on as many short strings.
"""

from urllib.request import ProxyHandler, build_opener

from etcdmeta import MetaStore, admin
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.embedded import Cluster
from tests.benchmarks.measure import Pair, ratio
from tests.benchmarks.processes import read_peak_megabytes

MAX_STRINGS = 2000
STRING_BYTES = 64_000
STRINGS_PER_WRITE = 10
START = 1_795_392_000 * 10**9
TIMEOUT = 600


def run(scale):
    strings = min(scale.groups, MAX_STRINGS)
    with Cluster(1, unsafe_no_fsync=True) as etcd, reference_nodes(3) as nodes:
        for node in nodes:
            node.start("--endpoints", etcd.endpoints[0], "--ttl", "60s", "--verify-every", "never")
        with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
            baseline = verify_move_and_read(store, nodes, "short", strings, "x")
            ours = verify_move_and_read(store, nodes, "long", strings, "x" * STRING_BYTES)
    what, setting = "peak memory with large strings ÷ with short ones", f"{strings:,} strings of 64 KB, 1 round"
    yield ratio(what, setting, [Pair(ours, baseline)], unit="MB")


def verify_move_and_read(store, nodes, database, strings, text):
    """Returns the greatest peak of a node since its start, in MB."""
    store.create_database(database, replicas=2)
    (shard,) = store.create_shard_group(database, "", START).shards
    source, _ = (node for node in nodes if shard.owner(node.id))
    (target,) = (node for node in nodes if not shard.owner(node.id))
    http = build_opener(ProxyHandler({}))
    for first in range(0, strings, STRINGS_PER_WRITE):
        numbers = range(first, min(first + STRINGS_PER_WRITE, strings))
        body = "".join(f'log text="{text}" {START + number}\n' for number in numbers)
        http.open(f"http://{source.host}/write?db={database}", body.encode(), TIMEOUT).close()
    assert admin.verify_shards(store, [shard.id], timeout=TIMEOUT).is_complete
    store.begin_copy(shard.id, source.id, target.id)
    store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(target.id).serves)
    store.remove_owner(shard.id, source.id)
    with http.open(f"http://{source.host}/read?db={database}", timeout=TIMEOUT) as lines:
        assert sum(1 for _ in lines) == strings
    return max(map(read_peak_megabytes, nodes))
