"""A cluster without etcd that has fast and slow nodes, and a policy with a node selector."""

from etcdmeta.model.durations import DAY
from etcdmeta.placement import plan_rebalance
from etcdmeta.store.command_methods import proposal_command
from tests.commands.conftest import MONDAY
from tests.model.snapshots import make_group
from tests.placement.disks import NOON, Cluster

SSD, HDD = {"disk": "ssd"}, {"disk": "hdd"}


class MixedCluster(Cluster):
    """``disks`` has s or h for each node. The database ``metrics`` prefers the nodes with s."""

    def __init__(self, disks, *, weights=None, selector=SSD, **options):
        super().__init__(weights or [1] * len(disks), **options)
        for node, disk in zip(self.snapshot.nodes(), disks, strict=True):
            self.change_node(node.id, labels={**node.labels, **(SSD if disk == "s" else HDD)})
        self.alter_policy(node_selector=selector)

    def add_shards(self, *owner_lists):
        """Adds cold groups of one shard, the oldest first. The shards have the ids 10, 20 and so on."""
        for number, owners in enumerate(owner_lists, 1):
            start = MONDAY + (number - 100) * DAY
            self.put_group(make_group(number, start, start + DAY, *owners))
        self.highest_ids |= {"group": 100, "shard": 1000}

    def store(self, draft):
        return self.run(proposal_command(draft, "test")).result["plan_id"]

    def rebalance(self):
        return plan_rebalance(self.snapshot, now=NOON)
