"""The rig of the library's parts: nodes without an agent or a port, made of a store, a `Gate` and a `Copying`."""

import time
from contextlib import ExitStack
from dataclasses import replace

from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import Liveness, NodeProblem
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.store.operations import Clock
from tests.rigs.parts_node import Node
from tests.rigs.waiting import TIMEOUT

SHORT_RESTS = CopyTimes(rest_per_work=1)
"""A busy machine can hold up one look at the files for seconds. A rest of ten times that outlasts a test's wait."""
SHORT_TIMES = replace(SHORT_RESTS, check=0.02, progress=0.05, finish_verification=0.05)


class SkippingClock(Clock):
    def __init__(self):
        self.skipped = 0

    def now(self):
        return time.time_ns() + self.skipped


class PartsRig:
    """A cluster in a `World`. The end of ``with`` stops its nodes, and closes the world.

    - ``cli``: the fixture that `run` uses.
    - ``gates``: whether each node opens its gate as soon as it is added.
    - ``options``: the defaults for `Node.start`.
    """

    def __init__(self, world, folder, *, cli=None, gates=False, **options):
        self.world, self.folder, self.options = world, folder, {"times": SHORT_RESTS} | options
        self.store = world.open(timeout=TIMEOUT)
        self.store.init_cluster()
        self.clock = SkippingClock()
        self.resources = ExitStack()
        self.nodes = {}
        """By their ids, which count from 1."""
        self.shards = []
        """The ids of the shards that `populate` has created."""
        self.after_export = lambda: None
        """Each copy calls it between reading and storing its points."""
        self._cli, self._has_gates = cli, gates

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        try:
            self.resources.close()
        finally:
            self.world.close()

    def add_node(self):
        return self.attach(self.store.add_node(f"n{len(self.nodes) + 1}:1"))

    def attach(self, record, store=None):
        """Makes the `Node` for a node that is in the metadata already. By default it uses the rig's store."""
        node = self.nodes[record.id] = Node(self, record.id, store or self.store)
        if self._has_gates:
            node.open_gate()
        return node

    def populate(self, *, nodes=3, replicas=1, shards=0):
        """Adds the nodes, and the database "d". The first nodes own its shards, each with the point "first"."""
        owners = [self.add_node() for _ in range(replicas)]
        self.store.create_database("d", replicas=replicas, group_duration="1h")
        for hour in range(shards):
            (shard,) = self.store.create_shard_group("d", "", hour * HOUR).shards
            self.shards.append(shard.id)
            for node in owners:
                node.points[shard.id] = {"first"}
        for _ in range(nodes - replicas):
            self.add_node()
        return self

    def create_shard(self, hours_ago=0):
        """An empty shard of "d". All nodes must be its owners."""
        (shard,) = self.store.create_shard_group("d", "", time.time_ns() - hours_ago * HOUR).shards
        return shard.id

    def start(self, **options):
        for node in self.nodes.values():
            node.start(**options)
        return self.nodes.values()

    def run(self, *arguments, code=0, **options):
        """Runs a command, which must end with this exit code."""
        result = self._cli(*arguments, **options)
        assert result.code == code, result
        return result

    # --- Changes of the metadata, in which the nodes take no part

    def add_owner(self, shard_id, source, target):
        """The target gets none of the points."""
        attempt = self.store.begin_copy(shard_id, source, target).last_attempt
        self.store.finish_copy(shard_id, target, attempt)

    def move(self, shard_id, source=1, target=2):
        """The target gets none of the points, and the source keeps them."""
        self.add_owner(shard_id, source, target)
        self.store.remove_owner(shard_id, source)

    def set_live(self, *node_ids, missing=()):
        """As if the nodes had agents. They report that they cannot reach the ``missing`` ones."""
        problems = (NodeProblem(kind="unreachable", node_ids=missing),) if missing else ()
        for node_id in node_ids:
            liveness = Liveness(
                node_id=node_id, instance=1, since=1, host=f"n{node_id}:1", agent_address=f"a{node_id}:1"
            )
            liveness = liveness.model_copy(update={"problems": problems, "schema_version": SCHEMA_VERSION})
            self._change_liveness(node_id, Put(keys.liveness(node_id), encode_record(liveness)))
            self.store.wait_for(lambda now, wanted=liveness: now.liveness(wanted.node_id).problems == problems, TIMEOUT)

    def set_down(self, *node_ids):
        """As if the nodes had agents, and their leases had lapsed."""
        for node_id in node_ids:
            self._change_liveness(node_id, Delete(self.world.keyspace.absolute(keys.liveness(node_id))))

    def _change_liveness(self, node_id, write):
        self.world.commit(write)
        record = self.store.read_consistent().node(node_id)
        if not record.reports_liveness:
            record = record.model_copy(update={"reports_liveness": True})
            self.world.put_record(keys.node(node_id), encode_record(record))
        self.store.wait_for(lambda now: now.is_live(node_id) is isinstance(write, Put), TIMEOUT)

    # --- The owners

    def statuses(self, shard_id=1):
        owners = self.store.read_consistent().shard(shard_id).owners
        return {owner.node_id: "catching up" if owner.is_catching_up else str(owner.status) for owner in owners}

    def wait_status(self, node_id, status, shard_id=1):
        """Returns the owner. The status None waits until the node is not an owner."""

        def has_status(snapshot):
            owner = snapshot.shard(shard_id).owner(node_id)
            return snapshot if (owner and owner.status) == status else None

        return self.store.wait_for(has_status, TIMEOUT).shard(shard_id).owner(node_id)

    def wait_until_all_serve(self):
        self.store.read_consistent()
        self.store.wait_for(lambda now: all(owner.serves for _, _, owner in now.shards_of(None)))


def sharing_rig(world, folder, nodes=2):
    """All nodes have gates, can share, and own each shard that `PartsRig.create_shard` creates."""
    return PartsRig(world, folder, gates=True, can_share=True, times=SHORT_TIMES).populate(nodes=nodes, replicas=nodes)
