"""Seeded clusters with several policies, whose nodes differ in all that the planners look at."""

import random
from dataclasses import dataclass

from etcdmeta.model.disks import HIGH_WATERMARK
from etcdmeta.model.durations import HOUR, Duration
from etcdmeta.model.entities import DiskUsage, Liveness, Node, RetentionPolicy, Shard, ShardGroup, ShardOwner
from etcdmeta.model.plans import MovePlan
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_moves
from tests.model.snapshots import SnapshotBuilder

NOW = 100 * HOUR
LABELS = {"disk": ["ssd", "ssd", "hdd"], "rack": ["1", "2"]}
SELECTORS = [
    {},
    {"disk": "ssd"},
    {"disk": "ssd"},
    {"disk": "hdd"},
    {"rack": "1"},
    {"disk": "ssd", "rack": "2"},
    {"a": "b"},
]
SHARD_BYTES = 10


@dataclass
class RandomShard:
    policy_id: int
    hour: int
    owners: dict[int, str]


class RandomCluster:
    """The same seed gives the same nodes and shards, with or without selectors. Ids count from 1.

    ``troubles``: some nodes are down or draining, and some owners are not active. ``disks``: nodes report their disks.
    """

    def __init__(self, seed, *, selectors=True, troubles=True, disks=False):
        draw = random.Random(seed)
        self.nodes = self._draw_nodes(draw, troubles)
        self.down = {node for node in self.nodes if troubles and draw.random() < 0.1}
        self.policies, self.shards, self.plans = {}, {}, []
        for policy_id in range(1, draw.randint(1, 4) + 1):
            self._add_policy(draw, policy_id, troubles)
        if not selectors:
            self.select_all({})
        fractions = {node: draw.choice([0.2, 0.5, 0.7, 0.8, 0.88, 0.93]) for node in self.nodes}
        self.disk_sizes = {node: self._bytes_on(node) / fractions[node] for node in self.nodes if disks}

    def _draw_nodes(self, draw, troubles):
        zones = draw.choice(["", "ab", "aab", "abc"])
        weights = draw.choice([[1], [1], [1, 1, 2, 4]])
        gates = draw.choice([[True], [False], [True, True, False]])
        nodes = {}
        for node in range(1, draw.randint(2, 9) + 1):
            labels = {name: draw.choice(values) for name, values in LABELS.items() if draw.random() < 0.9}
            nodes[node] = Node(
                id=node,
                host=f"h{node}:1",
                labels=labels | ({"zone": draw.choice(zones)} if zones else {}),
                weight=draw.choice(weights),
                uses_gate=draw.choice(gates),
                state="draining" if troubles and draw.random() < 0.1 else "joined",
                reports_liveness=True,
            )
        return nodes

    def _add_policy(self, draw, policy_id, troubles):
        replicas = draw.randint(1, 3)
        policy = RetentionPolicy(
            id=policy_id,
            database_id=1,
            name=f"p{policy_id}",
            replicas=replicas,
            duration=Duration(0),
            group_duration=Duration(HOUR),
            shards_per_group=draw.choice([0, 0, 3]),
        )
        self.policies[policy_id] = policy.model_copy(update={"node_selector": draw.choice(SELECTORS)})
        used_nodes = draw.sample(sorted(self.nodes), draw.randint(1, len(self.nodes)))
        statuses = ["active"] * 12 + (["failed", "copying", "leaving"] if troubles else [])
        for hour in range(102 - draw.randint(1, 8), 102):
            for _ in range(draw.randint(1, 4)):
                copies = replicas + (draw.choice([0] * 8 + [-1, 1]) if troubles else 0)
                nodes = draw.sample(used_nodes, min(max(1, copies), len(used_nodes)))
                owners = {node: draw.choice(statuses) for node in nodes}
                self.shards[len(self.shards) + 1] = RandomShard(policy_id, hour, owners)

    def select_all(self, selector):
        """Gives each policy this node selector."""
        for policy_id, policy in self.policies.items():
            self.policies[policy_id] = policy.model_copy(update={"node_selector": selector})

    def add_tiers(self, seed):
        """Lets most policies move their groups after one to three hours. This changes no node and no shard."""
        draw = random.Random(seed)
        for policy_id, policy in self.policies.items():
            if move_to := draw.choice(SELECTORS):
                rule = {"move_after": Duration(draw.randint(1, 3) * HOUR), "move_to": move_to}
                self.policies[policy_id] = policy.model_copy(update=rule)

    def is_old(self, shard):
        move_after = self.policies[shard.policy_id].move_after
        return bool(move_after) and (shard.hour + 1) * HOUR + move_after <= NOW

    def _bytes_on(self, node):
        """Other files take as much as five shards. The shards of the present hour and the next are still empty."""
        written = (shard for shard in self.shards.values() if shard.hour * HOUR < NOW)
        return SHARD_BYTES * (5 + sum(node in shard.owners for shard in written))

    def to_snapshot(self):
        builder = SnapshotBuilder()
        builder.database(1, "d")
        for node in self.nodes.values():
            builder.node(node)
            if node.id not in self.down:
                builder.put(
                    keys.liveness(node.id), Liveness(node_id=node.id, instance=1, since=1, disk=self._disk(node.id))
                )
        for policy in self.policies.values():
            builder.policy(1, policy.id, policy.name)
            builder.put(keys.policy_info(1, policy.id), policy)
        for plan, moves in self.plans:
            builder.put(keys.plan(plan.id), plan)
            builder.put(keys.plan_moves(plan.id, 0), encode_moves(moves))
        groups = {}
        for shard_id, shard in self.shards.items():
            owners = tuple(ShardOwner(node_id=node, status=status) for node, status in shard.owners.items())
            groups.setdefault((shard.policy_id, shard.hour), []).append(Shard(id=shard_id, owners=owners))
        for group_id, ((policy_id, hour), shards) in enumerate(groups.items(), 1):
            times = {"start": hour * HOUR, "end": (hour + 1) * HOUR}
            builder.group(ShardGroup(id=group_id, database_id=1, policy_id=policy_id, shards=tuple(shards), **times))
        return builder.build()

    def _disk(self, node):
        if node not in self.disk_sizes:
            return None
        used = self._bytes_on(node)
        free = max(0, round(self.disk_sizes[node]) - used)
        return DiskUsage(used_bytes=used, free_bytes=free, database_bytes=used - 5 * SHARD_BYTES)

    def carry_out(self, draft):
        """Makes the moves, deletes the files that they leave, and stores the plan as done."""
        disks = {node: self._disk(node) for node in self.disk_sizes}
        relieved = {node: disk.database_bytes for node, disk in disks.items() if disk.fraction > HIGH_WATERMARK}
        fields = {"kind": draft.kind, "state": "done", "moves": len(draft.moves), "pages": 1, "relieved": relieved}
        self.plans.append((MovePlan(id=len(self.plans) + 1, **fields), draft.moves))
        for move in draft.moves:
            owners = self.shards[move.shard_id].owners
            owners.pop(move.from_node, None)
            if move.to_node:
                owners[move.to_node] = "active"

    def start_without_a_target(self, draft):
        """Stores the draft as a running plan, and drains the target of its first move. Returns the plan's id."""
        plan = MovePlan(id=len(self.plans) + 1, kind=draft.kind, state="running", moves=len(draft.moves), pages=1)
        self.plans.append((plan, draft.moves))
        for move in draft.moves[:1]:
            self.nodes[move.to_node] = self.nodes[move.to_node].model_copy(update={"state": "draining"})
        return plan.id

    @property
    def targets(self):
        """The nodes that can get a copy."""
        return {node.id for node in self.nodes.values() if node.takes_shards} - self.down

    def find_matching(self, policy_id, *, is_old=False):
        policy = self.policies[policy_id]
        selector = policy.move_to if is_old else policy.node_selector
        return {node.id for node in self.nodes.values() if all(node.labels.get(k) == v for k, v in selector.items())}
