"""Prints where new groups and plans put the shards of random clusters without weights. It runs with db753f9, too.

The argument is the number of clusters.
"""

import json
import random
import sys

from etcdmeta import MetaStore
from etcdmeta.placement import plan_decommission, plan_rebalance, plan_replication

HOUR = 3600 * 10**9


def place(seed):
    rng = random.Random(seed)
    zones = rng.choice([[""], ["a", "b"], ["a", "a", "a", "b"], ["a", "b", "c", ""]])
    with MetaStore.open("local://") as store:

        def add_nodes(count):
            for _ in range(count):
                zone = rng.choice(zones)
                store.add_node(f"n{len(store.snapshot().nodes())}:1", {"zone": zone} if zone else {})

        add_nodes(rng.randint(2, 12))
        for name in "ab":
            store.create_database(name, replicas=rng.randint(1, 4), group_duration="1h")
        for hour in range(12):
            add_nodes(rng.choice([0, 0, 0, 1]))
            store.create_shard_group(rng.choice("ab"), "autogen", hour * HOUR)
        add_nodes(rng.randint(0, 3))
        store.alter_policy("a", "autogen", replicas=2)
        snapshot = store.snapshot()
    owners = [[owner.node_id for owner in shard.owners] for group in snapshot.groups() for shard in group.shards]
    drafts = plan_rebalance(snapshot, now=10 * HOUR), plan_decommission(snapshot, [1]), plan_replication(snapshot)
    return owners, [[(move.shard_id, move.from_node, move.to_node) for move in draft.moves] for draft in drafts]


if __name__ == "__main__":
    print(json.dumps([place(seed) for seed in range(int(sys.argv[1]))]))
