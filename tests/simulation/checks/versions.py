"""The rules of "Versions" whose breach reads would show only if it met an overwrite of the same key."""

from collections import defaultdict

from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.owner.versions import GuardedVersions
from etcdmeta.node.storage.greatest_versions import GreatestVersions
from etcdmeta.node.storage.shards import LocalShards
from tests.points_campaign.questions import parse_point
from tests.simulation.clients import to_line
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler


class VersionChecks:
    def __init__(self, cluster, checker):
        self._cluster, self._checker = cluster, checker
        self._records = defaultdict(list)
        """By shard id: when each row was acknowledged whose version was the greatest so far, and that row."""
        self._cuts = {}
        """For each `Copy` of a truncated shard: the time from which on its greatest version counts as final."""
        observe(GreatestVersions, "save_bound", _check_bound_is_durable)
        observe(GuardedVersions, "answer_question", self._note_final_answer)
        observe(LocalShards, "merge", self._check_cut)

    def check_order(self, points, began):
        """For an acknowledged write with automatic versions."""
        excused = {injury.shard_id for injury in self._checker.list_injuries_since(began) if injury.may_lack_rows}
        for row, shard_id in filter(None, map(self._find_last_try, points)):
            records = self._records[shard_id]
            earlier = next((each for ended, each in reversed(records) if ended < began), None)
            if earlier is not None and shard_id not in excused:
                lead = earlier.version - row.version
                require(lead < 0, f"shard {shard_id} has n={earlier.value} {lead:,} ns above the later n={row.value}")
            if not records or row.version > records[-1][1].version:
                records.append((scheduler.now, row))

    def _find_last_try(self, point):
        """Returns the row and the id of its shard. None if another change of the key may have replaced it."""
        if not point.startswith("cpu,"):
            return None
        key = parse_point(point).key
        found = [
            (rows[key], shard_id)
            for node in self._cluster.nodes.values()
            for shard_id, rows in node.stored.rows.items()
            if key in rows and to_line(rows[key]) == point
        ]
        return max(found, key=lambda each: each[0].version, default=None)

    def _note_final_answer(self, node, _versions, ticket, use, stamp):
        yield
        group = self._cluster.find_snapshot(ticket.revision).find_group_of_shard(ticket.shard_id)
        if use is TicketUse.WRITE and stamp is None and group and group.truncated_at is not None:
            self._cuts[node.copy(ticket.shard_id)] = group.truncated_at

    def _check_cut(self, node, _shards, shard_id, rows, stamp=None):
        """An image also brings back an older floor."""
        copy = node.copy(shard_id)
        if copy in self._cuts and stamp and stamp.moment is not None and not node.has_had_older_image:
            is_uncut = all(row.time < self._cuts[copy] for row in to_rows(rows))
            require(is_uncut, f"{copy} takes a new version for a truncated time, after it has named its greatest one")


def _check_bound_is_durable(node, versions, shard_id, **_):
    greatest = versions.find(shard_id)
    yield
    names = (name.split(".") for name in node.disk.list_synced(node.shards / "gate.versions"))
    bound = max((int(bound) for shard, bound in names if int(shard) == shard_id), default=0)
    require(bound >= greatest, f"a power failure could lose the greatest version of {node.copy(shard_id)}")
