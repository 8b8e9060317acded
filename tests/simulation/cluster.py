"""`Cluster`: all disks, and all that etcd has ever said, as no node can see them."""

from bisect import bisect_right
from operator import attrgetter

from tests.points_campaign.clients import DATABASE
from tests.simulation.trace import find_changed_shards


class Cluster:
    """Each of the ``shard_observers`` gets a shard before and after each change. For a new one, both are the same."""

    def __init__(self, etcd, nodes):
        self.etcd = etcd
        self.nodes = {node.id: node for node in nodes}
        self._history = [etcd.snapshot]
        self._have_served = {}
        """For each state of a shard: the nodes that have served it since they last became its owners."""
        self.shard_observers = [self._note_who_has_served]
        etcd.observers.append(self._note_changes)

    def _note_changes(self, changes):
        previous = self._history[-1]
        self._history.append(self.snapshot)
        for change in changes:
            for shard in find_changed_shards(change):
                for observe in self.shard_observers:
                    observe(previous.find_shard(shard.id) or shard, shard)

    def _note_who_has_served(self, before, after):
        """An owner that an operator has failed begins anew."""
        given_up = {each.node_id for each in after.owners if each.status == "failed" and not each.is_catching_up}
        earlier = self._have_served.get(before, set()) - given_up
        self._have_served[after] = {each.node_id for each in after.owners if each.serves or each.node_id in earlier}

    def count_complete(self, shard):
        """Counts the owners that are past their first copy."""
        return len(self._have_served[shard])

    def count_needed(self, snapshot, shard_id, min_copies):
        """For None, it takes the majority from etcd's history, and uses neither the nodes' code nor their flags."""
        if min_copies is not None:
            return min_copies
        owners = min(self.count_complete(snapshot.shard(shard_id)), snapshot.policy(DATABASE).replicas)
        return {0: 1, 1: 1, 2: 1, 3: 2}[owners]

    @property
    def snapshot(self):
        return self.etcd.snapshot

    @property
    def were_clocks_right(self):
        """Whether no clock has been wrong so far. A node may keep a wrong time long after the clocks have returned."""
        return not any(node.clock.was_set for node in self.nodes.values())

    def list_shards(self):
        return [shard for group in self.snapshot.groups() for shard in group.shards]

    def find_moving_shards(self):
        return {move.shard_id for move in list_moves(self.snapshot)}

    def find_group(self, shard_id):
        return self.snapshot.group(self.snapshot.tables.shards[shard_id])

    def find_snapshot(self, revision):
        return self._history[self._find_index(revision)]

    def list_snapshots(self, first, last=None):
        """Returns those of all revisions from the first snapshot to the last one, or to the present."""
        last = last or self.snapshot
        return self._history[self._find_index(first.revision) : self._find_index(last.revision) + 1]

    def _find_index(self, revision):
        return max(0, bisect_right(self._history, revision, key=attrgetter("revision")) - 1)

    def list_versions(self, shard_id, since):
        """Returns each state that the shard has had from this snapshot on."""
        shards = (snapshot.find_shard(shard_id) for snapshot in self.list_snapshots(since))
        return list(dict.fromkeys(filter(None, shards)))

    def list_copies(self, shard_id, owners=None):
        """Returns those of these owners, or of all nodes."""
        node_ids = self.nodes if owners is None else [owner.node_id for owner in owners]
        return [self.nodes[node_id].copy(shard_id) for node_id in node_ids]

    def count_starts(self, node):
        return count_starts(self.snapshot, node.id)

    def has_older_count(self, node):
        return (node.read_gate().get("starts") or 0) < self.count_starts(node)

    def has_current_disk(self, node):
        """Whether the node runs, and has dealt with any older image."""
        return node.is_ready and not self.has_older_count(node)

    def is_in_doubt(self, copy):
        """Whether the copy does not pass for complete: its node is down, knows of an image or damage, or must pull."""
        node, shard_id = copy.node, copy.shard_id
        gate = node.program and node.program._gate
        if not gate or self.has_older_count(node) or copy.is_known_damaged:
            return True
        return find_doubted_copy(gate, self.snapshot, shard_id) is not None

    def was_disturbed(self, shard_id, since):
        """Whether any copy was damaged or removed since this time. Earlier knowledge of its rows is then worthless."""
        return any(max(copy.damaged_at, copy.removed_at) >= since for copy in self.list_copies(shard_id))

    def has_full_round(self, shard_id, since, min_copies, has_stored):
        """Whether rule 1 of live writes holds for any state of the shard from the snapshot ``since`` on."""
        return any(
            len(shard.serving_owners()) >= self.count_needed(snapshot, shard_id, min_copies)
            and all(map(has_stored, self.list_copies(shard_id, list_write_set(shard))))
            for snapshot in self.list_snapshots(since)
            if (shard := snapshot.find_shard(shard_id))
        )


def count_starts(snapshot, node_id):
    with_push, without = snapshot.verification(node_id), snapshot.node_starts(node_id)
    return max(without.count if without else 0, max(with_push.starts, with_push.running_count) if with_push else 0)


def list_askable_holders(snapshot, shard, owner):
    """Those of the owner's holders that are up, can be read and reached, and are not known to be damaged."""

    def can_be_asked(node_id):
        capabilities, other = snapshot.capabilities(node_id), shard.owner(node_id)
        is_damaged = other.damage if other else node_id in shard.damaged_holders
        return capabilities.serves_reads and capabilities.is_reachable and not is_damaged

    return tuple(filter(can_be_asked, owner.holders))


def list_moves(snapshot):
    return [move for plan in snapshot.plans() if plan.is_active for move in snapshot.plan_moves(plan.id)]


def list_write_set(shard):
    return [owner for owner in shard.owners if owner.status in ("active", "leaving", "copying")]


def find_doubted_copy(gate, snapshot, shard_id):
    """`Doubts.find` without its lock, at which another thread could run."""
    doubts = gate._doubts.doubts
    origin = doubts._find_origin(snapshot, snapshot.group_of_shard(shard_id), snapshot.shard(shard_id))
    return doubts._find(shard_id, origin)
