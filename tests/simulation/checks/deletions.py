"""Rules 1 to 3 of "Deletions": what the coordinator has done when it answers."""

from functools import partial

from etcdmeta.model.durations import SECOND
from etcdmeta.node.asking.deletion.run import Deletion
from tests.simulation.clients import describe_rows
from tests.simulation.copies import convert_tombstones, find_covered
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.stdlib import START_TIME


class DeletionChecks:
    def __init__(self, cluster):
        self._cluster = cluster
        self._recorded = set()
        observe(Deletion, "run", self._check_answer)
        observe(Deletion, "_record", self._note_record)
        observe(Deletion, "_write_tombstones", self._check_beginning)

    def _note_record(self, _node, deletion, *_):
        yield
        self._recorded.add(deletion)

    def _check_beginning(self, node, deletion):
        require(not deletion._request.dry_run, f"a dry run through {node.name} writes tombstones")
        require(deletion in self._recorded, f"{node.name} writes tombstones before the history knows of the deletion")

    def _check_answer(self, node, deletion):
        cluster, request = self._cluster, deletion._request
        began, snapshot = scheduler.now, cluster.snapshot
        groups = [group for group in snapshot.groups() if group.start < request.end and request.start < group.end]
        shard_ids = [shard.id for group in groups for shard in group.shards]
        earlier = {copy: copy.confirmed_tombstones for each in shard_ids for copy in cluster.list_copies(each)}
        result = yield
        name = f"a deletion through {node.name}"
        require(deletion._snapshot.generation >= snapshot.generation, f"{name} uses outdated metadata")
        written = {target.shard_id: convert_tombstones([target.tombstone]) for target in deletion._targets}
        counted = [cluster.nodes[to.node_id].copy(to.ticket.shard_id) for to in deletion._survey.counted_on]
        remaining = {cluster.nodes[each.node_id].copy(i) for each in result.remaining for i in each.shard_ids}
        for shard_id in shard_ids:
            copies = [copy for copy in counted if copy.shard_id == shard_id]
            states = [each for each in cluster.list_snapshots(snapshot) if each.find_shard(shard_id)]
            needed = min(cluster.count_needed(each, shard_id, request.min_copies) for each in states)
            require(len(copies) >= needed, f"{name} counts on fewer than min_copies of shard {shard_id}")
            require(shard_id in written, f"{name} has no tombstone for shard {shard_id}")
            own = set() if request.dry_run else written.get(shard_id, set())
            sound = [copy for copy in copies if shard_id not in copy.node.injured_shards]
            for tombstone in own:
                self._check_version(tombstone, began)
                # Only those of all these owners are certain, because a count may have been repeated without some.
                newer = {each for copy in sound for each in earlier[copy] if each.version > tombstone.version}
                is_repeated = len(cluster.list_versions(shard_id, snapshot)) > 1
                has_stored = partial(_has_received, own if is_repeated else own | newer)
                is_stored = cluster.has_full_round(shard_id, snapshot, request.min_copies, has_stored)
                require(
                    is_stored, f"{name} is acknowledged, but too few owners of shard {shard_id} have its tombstones"
                )
            for copy in set(sound) - remaining:
                unerased = find_covered(copy.rows.values(), earlier[copy] | own)
                require(not unerased, f"{name} does not say that {copy} still has {describe_rows(unerased)}")

    def _check_version(self, tombstone, began):
        is_current = tombstone.version >= START_TIME + (began - 0.001) * SECOND
        if self._cluster.were_clocks_right:
            require(is_current, f"the version of {tombstone} is older than its deletion")


def _has_received(tombstones, copy):
    return tombstones <= copy.received_tombstones
