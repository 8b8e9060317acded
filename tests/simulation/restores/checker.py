"""`RestoreChecker`: knows from the disks in which shard each point is, because the metadata may have forgotten it."""

from collections import defaultdict

from etcdmeta.copies import holder_pulling
from etcdmeta.model.entities import ShardGroup
from tests.points_campaign.clients import Outcome
from tests.points_campaign.questions import Selection, parse_point
from tests.simulation.client_checker import ClientChecker
from tests.simulation.clients import to_line
from tests.simulation.listings import GROUP_DURATION
from tests.simulation.probes import observe, require
from tests.simulation.world.storage import RowsOnDisk


class RestoreChecker(ClientChecker):
    """A read may lack a point only after the operator has deleted its group, or has released its unlisted files.

    Even then it must not, if a restore has brought its shard back. A *day* is the number of a group's range of time.
    """

    def __init__(self, cluster, trace, min_copies):
        super().__init__(trace, min_copies)
        self._cluster = cluster
        self._points_of_shard, self._day_of_shard = defaultdict(set), {}
        self._given_up, self._gone = set(), set()
        """The ids of the shards that the operator has given up, and those of them that a node has deleted since."""
        self.epoch_without_loss = None
        """That of the last restore, if it has lost no change."""
        cluster.etcd.observers.append(self._note_groups)
        observe(RowsOnDisk, "drop", self._note_removal)
        observe(holder_pulling, "pull_from_holder", self._check_pull)

    # --- The points

    def expect(self, points):
        super().expect(points)
        for point in points:
            key = parse_point(point).key
            homes = {i for node in self._cluster.nodes.values() for i, rows in node.stored.rows.items() if key in rows}
            require(homes, f"an acknowledged point is on no disk: {point}")
            for shard_id in homes:
                self._points_of_shard[shard_id].add(point)
            if homes & self._given_up:
                self.fates.release([point])

    def list_required(self, shard_id):
        return self._points_of_shard[shard_id]

    def list_days(self):
        return sorted({self._day_of_shard[shard_id] for shard_id, points in self._points_of_shard.items() if points})

    def give_up(self, shard_ids):
        """Call it before the command that does so."""
        self._given_up.update(shard_ids)
        for shard_id in shard_ids:
            self.fates.release(self._points_of_shard[shard_id])

    def _note_groups(self, changes):
        for group in (change.after for change in changes if isinstance(change.after, ShardGroup)):
            for shard in group.shards:
                day = self._day_of_shard.setdefault(shard.id, group.start // GROUP_DURATION)
                require(day == group.start // GROUP_DURATION, f"the id of shard {shard.id} is used a second time")

    def _note_removal(self, _node, _storage, shard_id):
        if shard_id in self._given_up:
            self._gone.add(shard_id)

    # --- Reads

    def check_day(self, client, day):
        """Returns the answer to a read of that day."""
        node, expected = client.node, self.list_acknowledged()
        before = _list_shards(node.snapshot) if node.is_ready else set()
        answer = self.check_selection(client, Selection(start=day * GROUP_DURATION, end=(day + 1) * GROUP_DURATION))
        if answer.outcome is Outcome.OK and node.is_ready:
            for shard_id in sorted(before & _list_shards(node.snapshot) & self._given_up):
                lacking = expected.intersection(self._points_of_shard[shard_id]).difference(answer.text.splitlines())
                if lacking and self._day_of_shard[shard_id] == day:
                    read = f"a read of shard {shard_id} through {client.name}, which a restore has brought back,"
                    self.findings.append(f"{read} lacks {len(lacking)} points, such as: {min(lacking)}")
        return answer

    def list_unlisted(self):
        """The shards that etcd does not know, and of which a node has files."""
        stored = {shard_id for node in self._cluster.nodes.values() for shard_id in node.stored.rows}
        return sorted(shard_id for shard_id in stored if not self._cluster.snapshot.find_shard(shard_id))

    def list_gone(self):
        """The shards that etcd lists, although nodes have deleted their files for good."""
        return sorted(self._gone & _list_shards(self._cluster.snapshot))

    def list_readable_days(self):
        excused = {self._day_of_shard[shard_id] for shard_id in (*self.list_unlisted(), *self.list_gone())}
        return [day for day in self.list_days() if day not in excused]

    # --- The disks

    def _check_pull(self, node, *_, **__):
        self.figures["pulls after restores"] += 1
        is_needless = node.snapshot.position.epoch == self.epoch_without_loss
        require(not is_needless, f"{node.name} pulls from a holder after a restore that has lost no change")

    def check_disks(self):
        """For a cluster at rest."""
        for shard in self._cluster.list_shards():
            for copy in self._cluster.list_copies(shard.id, shard.serving_owners()):
                stored = set(map(to_line, copy.rows.values()))
                self._check_sent(stored - self._sent, copy)
                lacking = self._points_of_shard[shard.id] - stored
                if lacking:
                    self.findings.append(f"an acknowledged point is missing in {copy}: {min(lacking)}")

    def find_remains(self):
        return []


def _list_shards(snapshot):
    return {shard.id for group in snapshot.groups() for shard in group.shards}
