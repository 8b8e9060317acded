"""Clusters without etcd that have fast and slow nodes, and a policy with a node selector."""

from etcdmeta.commands.plan import StartPlan
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.durations import DAY, WEEK, Duration
from etcdmeta.model.entities import Liveness
from etcdmeta.model.size_record import page_of
from etcdmeta.model.tiering import find_due_shards
from etcdmeta.placement import plan_rebalance
from etcdmeta.placement.tiering import plan_tiering
from etcdmeta.records import keys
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


class TieredCluster(MixedCluster):
    """A `MixedCluster` whose groups move to the nodes with h after a week. Those of `add_shards` are old."""

    def __init__(self, disks, **options):
        super().__init__(disks, **options)
        self.alter_policy(move_after=Duration(WEEK), move_to=HDD)
        self.highest_ids |= {"database": 100, "policy": 100}

    def add_shard(self, *owners, day, **fields):
        """Adds a group of one shard for a day up to day 0, which is today. Returns the id of the shard."""
        start = MONDAY + day * DAY
        return self.put_group(make_group(100 + day, start, start + DAY, *owners, **fields)).shards[0].id

    def report_sizes(self, sizes):
        """Lets all owners report these sizes, which are by the id of the shard."""
        for node in self.snapshot.nodes():
            owned = {shard: size for shard, size in sizes.items() if self.snapshot.shard(shard).owner(node.id)}
            pages = sorted({page_of(shard) for shard in owned})
            for command in ReportSizes.split(node.id, self.snapshot.position.epoch, pages, owned):
                self.run(command)

    def report_liveness(self, node, **fields):
        self.put(keys.liveness(node), Liveness(node_id=node, instance=1, since=1, **fields))

    def stop(self, node):
        """The node has been down for years."""
        self.change_node(node, reports_liveness=True, joined_at=0, down_since=1)

    def list_due_shards(self):
        return [shard.id for shard in find_due_shards(self.snapshot.policy("metrics"), self.now)]

    def plan(self, **options):
        """Returns the draft that the service would make."""
        return plan_tiering(self.snapshot, self.list_due_shards(), self.now, **options)

    def start(self, draft):
        plan_id = self.store(draft)
        self.run(StartPlan(plan_id=plan_id))
        return plan_id
