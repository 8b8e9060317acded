"""Steps on the rig of parts that leave files on a node, and waits for what the node lists."""

import asyncio

from etcdmeta.commands.damage import CountStart
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from tests.rigs.parts import PartsRig
from tests.store.worlds import DAY, HOUR, TIMEOUT


def leftovers_rig(world, folder, cli=None):
    """Three nodes. Node 1 owns the shards 1, 2 and 3. A node looks only when the metadata gives it a reason."""
    options = {"can_share": True, "grace": 3600.0, "look_every": 3600.0, "verify_every": None}
    return PartsRig(world, folder, cli=cli, **options).populate(shards=3)


def start(site, node_id=1, **options):
    node = site.nodes[node_id]
    node.open_gate()
    node.start(**options)
    return node


async def hang():
    await asyncio.Event().wait()


async def fail():
    raise OSError("no route to the owner")


def add_shard(site, node_id=1):
    """A shard of the node with the point "first", in a group that has other shards."""
    group = site.store.create_shard_group("d", "autogen", 99 * HOUR)
    shard_id = next(shard.id for shard in group.shards if shard.owner(node_id))
    site.nodes[node_id].points[shard_id] = {"first"}
    return shard_id


def lose(site, shard_id):
    site.store.remove_owner(shard_id, 1, force=True, allow_last=True, reason="test")


def report(site, node_id, *shard_ids, grace=DAY, delete_at=None, problem="", can_share=True):
    """Write the records of a node that does not run."""
    if can_share:
        site.store.execute(CountStart(node_id=node_id, starts=1))
    snapshot = site.store.snapshot()
    record = snapshot.leftovers(node_id) or Leftovers(node_id=node_id, epoch=snapshot.position.epoch)
    new = [LeftoverBatch(delete_at=delete_at, shards=shard_ids, problem=problem)] if shard_ids else []
    changed = record.model_copy(update={"batches": (*record.batches, *new), "grace": grace})
    site.store.execute(ReportLeftovers.of(changed))


def wait_listed(site, *shard_ids, node_id=1):
    def find(snapshot):
        record = snapshot.leftovers(node_id)
        return record if record and record.shard_ids == set(shard_ids) else None

    return site.store.wait_for(find, TIMEOUT)


def wait_problem(site, shard_id, text, node_id=1):
    def has_problem(snapshot):
        record = snapshot.leftovers(node_id)
        return record and any(shard_id in batch.shards and text in batch.problem for batch in record.batches)

    site.store.wait_for(has_problem, TIMEOUT)
