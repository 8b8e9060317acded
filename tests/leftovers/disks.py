"""A cluster whose nodes have their shards in memory, and can share them."""

import asyncio
from contextlib import ExitStack

from etcdmeta.commands.damage import CountStart
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.copies.copying import Copying, ShardTransfer
from etcdmeta.copies.sharing import ShareResult
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.replication.gate import Gate
from tests.store.worlds import DAY, HOUR, TIMEOUT, wait_until


class OldDisk(ShardTransfer):
    """``points``: a set for each shard. It cannot share them."""

    def __init__(self, site):
        self.site, self.points, self.looks = site, {}, 0

    async def copy(self, job):
        self.points.setdefault(job.shard.id, set()).update(self.site.disks[job.source.node_id].points[job.shard.id])

    async def drop(self, shard_id):
        del self.points[shard_id]

    async def shards(self):
        self.looks += 1
        return list(self.points)

    def settled(self):
        """The shards that are left after the node has had the chance to delete files."""
        enough = self.looks + 3
        wait_until(lambda: self.looks >= enough, "the node looks at its files")
        return set(self.points)

    def wait_for(self, *shard_ids):
        wait_until(lambda: set(self.points) == set(shard_ids), f"only the files of {shard_ids} are left")


class Disk(OldDisk):
    """``trouble``: by shard id, a coroutine function that runs after the rows are sent. It may return the result."""

    def __init__(self, site):
        super().__init__(site)
        self.trouble, self.shared = {}, []

    async def share(self, job):
        self.shared.append(job.shard_id)
        own, sent = self.points.get(job.shard_id, set()), {}
        for owner in job.compare_with:
            theirs = self.site.disks[owner.node_id].points.setdefault(job.shard_id, set())
            sent[owner.node_id] = len(own - theirs)
            theirs |= own
        trouble = self.trouble.get(job.shard_id)
        return (trouble and await trouble()) or ShareResult(sent)


async def hang():
    await asyncio.Event().wait()


async def fail():
    raise OSError("no route to the owner")


class Site:
    """Three nodes. Node 1 owns the shards 1, 2 and 3 of the database "d", each with the point "first"."""

    def __init__(self, world, cli, folder):
        self.world, self.cli, self.folder, self.store = world, cli, folder, world.open()
        self.disks = {node_id: Disk(self) for node_id in (1, 2, 3)}
        self._resources = ExitStack()
        self.store.add_node("n1:1")
        self.store.create_database("d", group_duration="1h")
        for hour in range(3):
            (shard,) = self.store.create_shard_group("d", "autogen", hour * HOUR).shards
            self.disks[1].points[shard.id] = {"first"}
        self.store.add_node("n2:1")
        self.store.add_node("n3:1")

    def close(self):
        self._resources.close()
        self.world.close()

    def start(self, node_id=1, *, can_share=True, **options):
        """By default the node looks only when the metadata gives it a reason."""
        if not can_share:
            points, self.disks[node_id] = self.disks[node_id].points, OldDisk(self)
            self.disks[node_id].points = points
        gate = self._resources.enter_context(Gate(self.store, node_id, self.folder / f"gate-{node_id}"))
        options = {"grace": 3600.0, "look_every": 3600.0, "verify_every": None} | options
        copying = Copying(self.store, node_id, self.disks[node_id], gate=gate, **options)
        self._resources.callback(copying.stop)
        copying.start()
        if can_share:
            self.store.wait_for(lambda snapshot: snapshot.verification(node_id), TIMEOUT)
        return self.disks[node_id]

    def move(self, shard_id, source=1, target=2):
        """The target gets none of the points."""
        self.store.begin_copy(shard_id, source, target)
        self.store.finish_copy(shard_id, target, self.store.snapshot().shard(shard_id).last_attempt)
        self.store.remove_owner(shard_id, source)

    def add_shard(self, node_id=1):
        """A shard of the node with the point "first", in a group that has other shards."""
        group = self.store.create_shard_group("d", "autogen", 99 * HOUR)
        shard_id = next(shard.id for shard in group.shards if shard.owner(node_id))
        self.disks[node_id].points[shard_id] = {"first"}
        return shard_id

    def lose(self, shard_id):
        self.store.remove_owner(shard_id, 1, force=True, allow_last=True, reason="test")

    def report(self, node_id, *shard_ids, grace=DAY, delete_at=None, problem="", can_share=True):
        """Write the records of a node that does not run."""
        if can_share:
            self.store.execute(CountStart(node_id=node_id, starts=1))
        snapshot = self.store.snapshot()
        record = snapshot.leftovers(node_id) or Leftovers(node_id=node_id, epoch=snapshot.position.epoch)
        new = [LeftoverBatch(delete_at=delete_at, shards=shard_ids, problem=problem)] if shard_ids else []
        changed = record.model_copy(update={"batches": (*record.batches, *new), "grace": grace})
        self.store.execute(ReportLeftovers.of(changed))

    def wait_listed(self, *shard_ids, node_id=1):
        def find(snapshot):
            record = snapshot.leftovers(node_id)
            return record if record and record.shard_ids == set(shard_ids) else None

        return self.store.wait_for(find, TIMEOUT)

    def wait_problem(self, shard_id, text, node_id=1):
        def has_problem(snapshot):
            record = snapshot.leftovers(node_id)
            return record and any(shard_id in batch.shards and text in batch.problem for batch in record.batches)

        self.store.wait_for(has_problem, TIMEOUT)

    def run(self, *arguments, code=0, **options):
        result = self.cli(*arguments, **options)
        assert result.code == code, result
        return result
