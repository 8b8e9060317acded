"""Rule 3 of "Live writes" and step 2 of "Checked copies": what a gate admits, and that nothing goes around it."""

from contextlib import aclosing
from typing import NamedTuple

from etcdmeta.copies.start_count import StartCount
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.owner.shards import GuardedShards
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.replication.drop_confirmation import NO_SHARD
from etcdmeta.replication.gate import Gate, _is_pull, _Use
from etcdmeta.replication.tickets import NO_REVISION, PULL_ANY_TOKEN
from tests.points_campaign.node import wrap
from tests.simulation.checks.doubt import check_note
from tests.simulation.cluster import count_starts, find_doubted_copy, list_askable_holders, list_write_set
from tests.simulation.probes import observe, require
from tests.simulation.world.scheduler import scheduler

_REMOVALS = (_Use.DROP, _Use.SALVAGE)


class _Knowledge(NamedTuple):
    """What a gate knows at one moment."""

    snapshot: Snapshot
    floor: int
    starts: int | None
    is_damaged: bool
    pulled: frozenset[int] | None
    """The owners from which a copy in doubt has pulled."""
    pulled_holders: frozenset[int]
    """Those from which it has pulled after a loss, although etcd may not show that yet."""

    @classmethod
    def of(cls, gate, shard_id):
        snapshot, is_damaged = gate._store.latest(), shard_id in gate.damaged_shards()
        doubted = snapshot.find_shard(shard_id) and find_doubted_copy(gate, snapshot, shard_id)
        holders = frozenset(pull.holder for pull in gate._doubts.doubts.uncommitted if pull.shard_id == shard_id)
        return cls(snapshot, gate._floor.generation, gate._file.starts, is_damaged, doubted and doubted.pulled, holders)


class GateChecks:
    def __init__(self, cluster, moments):
        self._cluster, self._moments = cluster, moments
        wrap(Gate, "_steps_to_enter", self._check_entry)
        observe(Gate, "_leave", self._check_exit)
        observe(Gate, "report_damage", _check_damage_is_durable)
        observe(Gate, "count_start", _check_count_is_durable)
        observe(StartCount, "step", _check_count_is_timely)
        observe(GuardedShards, "export_digests", _check_digests_are_exported)
        observe(StorageCalls, "start", _check_write_is_inside)
        wrap(LocalShards, "_scan", _check_pages)

    def _check_entry(self, original, gate, use, ticket):
        """The gate decides after its last wait, by one of the snapshots that it has from then on."""
        if ticket.shard_id == NO_SHARD:  # This only raises the floor.
            yield from original(gate, use, ticket)
            return
        copy = scheduler.fiber.process.machine.copy(ticket.shard_id)
        first = before = _Knowledge.of(gate, ticket.shard_id)
        arrived_at, running = gate._doubts._now(), _list_writes(gate, ticket.shard_id)
        for step in original(gate, use, ticket):
            yield step
            before = _Knowledge.of(gate, ticket.shard_id)
        after = _Knowledge.of(gate, ticket.shard_id)
        certain = before._replace(starts=after.starts, is_damaged=before.is_damaged and after.is_damaged)
        is_sure = None in (before.pulled, after.pulled)
        certain = certain._replace(pulled=None if is_sure else before.pulled | after.pulled)
        certain = certain._replace(pulled_holders=before.pulled_holders | after.pulled_holders)
        snapshots = self._cluster.list_snapshots(before.snapshot, after.snapshot)
        objections = [_find_objection(certain._replace(snapshot=each), use, ticket) for each in snapshots]
        admits = f"the gate admits a request to {use.name.lower()} {copy}"
        require("" in objections, f"{admits}, although {objections[-1]}")
        if use is _Use.WRITE and self._cluster.were_clocks_right:
            check_note(copy, arrived_at)
            copy.node.written_at[copy.shard_id] = arrived_at
        if _is_pull(ticket):
            is_early = any(each is other for each in running for other in _list_writes(gate, ticket.shard_id))
            require(not is_early, f"{admits} for a pull, although an earlier write is still running")
            self._moments.note("pull", copy)
            return
        if use in (_Use.EXPORT, *_REMOVALS):
            require(after.floor >= first.snapshot.generation, f"{admits} without raising its floor")
            self._moments.note(use.name.lower(), copy)
        if use is _Use.EXPORT:
            copy.export_token = max(copy.export_token, ticket.token)
        if use in _REMOVALS:
            copy.removal_began_at = scheduler.now
            copy.node.written_at.pop(copy.shard_id, None)

    def _check_exit(self, node, gate, use, ticket, has_succeeded):
        copy = node.copy(ticket.shard_id)
        if not copy.is_known_damaged or node.is_stopping:
            return
        before = node.snapshot
        yield
        if use in _REMOVALS and not has_succeeded:
            require(copy.is_known_damaged, f"the gate forgets the damage of {copy}, although its removal has failed")
        if use is _Use.WRITE and has_succeeded:
            shards = [each.shard(copy.shard_id) for each in self._cluster.list_snapshots(before, node.snapshot)]
            is_last = any(_is_last_copy(shard, node.id) for shard in shards)
            require(is_last, f"the damaged {copy} confirms a write beside an intact owner")


def _list_writes(gate, shard_id):
    return [ticket for use, ticket in gate._inside.get(shard_id, ()) if use is _Use.WRITE]


def _find_objection(known, use, ticket):
    """Returns why the protocol forbids the request, or an empty text."""
    snapshot = known.snapshot
    if snapshot.revision < ticket.revision:
        return "its snapshot is older than the ticket"
    if snapshot.generation < known.floor:
        return "its snapshot is older than its floor"
    shard = snapshot.shard(ticket.shard_id)
    owner = shard.owner(ticket.node_id)
    if use is _Use.DROP:
        return "the node owns the shard" if owner else ""
    if use is _Use.SALVAGE:
        return "the owner is not marked" if owner in list_write_set(shard) and not owner.damage_accepted else ""
    may_be_pulled = ticket.token == PULL_ANY_TOKEN and owner and owner.has_fallen_behind and not owner.damage
    is_holder = any(ticket.node_id in each.holders for each in list_write_set(shard))
    may_be_pulled = may_be_pulled or (ticket.token == PULL_ANY_TOKEN and is_holder)
    if not may_be_pulled and owner not in (list_write_set(shard) if use is _Use.WRITE else shard.serving_owners()):
        return "the owner's status forbids that"
    if use is _Use.WRITE and ticket.token < shard.last_attempt:
        return "the write misses the new copy"
    return _find_damage_objection(known, use, shard, ticket.node_id) or _find_doubt_objection(known, use, shard, ticket)


def _find_doubt_objection(known, use, shard, ticket):
    if use is _Use.WRITE or ticket.token == PULL_ANY_TOKEN:
        return ""
    if use is _Use.READ and ticket.revision == NO_REVISION:
        return ""  # A read without etcd may be incomplete.
    if holders := set(list_askable_holders(known.snapshot, shard, shard.owner(ticket.node_id))) - known.pulled_holders:
        return f"it has not pulled from node {min(holders)} since a loss"
    if known.pulled is None:
        return ""
    asked = {ticket.node_id, *known.pulled}
    must_pull = any(owner.node_id not in asked for owner in shard.intact_owners(known.snapshot))
    return "the copy is in doubt" if must_pull or _is_pull(ticket) else ""


def _find_damage_objection(known, use, shard, node_id):
    if known.starts is not None and known.starts < count_starts(known.snapshot, node_id):
        return "the disk is an older image"
    if not known.is_damaged:
        return ""
    if use is _Use.WRITE and _is_last_copy(shard, node_id):
        return ""
    if use is _Use.READ and all(other.node_id == node_id for other in shard.intact_owners(known.snapshot)):
        return ""
    return "the copy is damaged"


def _is_last_copy(shard, node_id):
    serves = shard.owner(node_id) in shard.serving_owners()
    return serves and all(other.node_id == node_id for other in shard.intact_owners())


def _check_damage_is_durable(node, gate, shard_id, *_, **__):
    copy, began = node.copy(shard_id), scheduler.now
    was_known = copy.is_known_damaged
    yield
    if not was_known and node.disk.refused_at < began:
        marker = node.disk.read_synced(node.shards / "gate.damaged" / str(shard_id))
        require(marker is not None, f"a power failure could lose the report that {copy} is damaged")


def _check_count_is_durable(node, *_):
    starts = yield
    require(
        node.read_synced_gate().get("starts") == starts, f"a power failure could lose start {starts} of {node.name}"
    )
    require("doubt_from" in node.read_gate(), f"an image of {node.name} with start {starts} would pass for a stop")


def _check_count_is_timely(node, _job):
    """This limits the rows that an image without a trace can lack, in a cluster of any size."""
    sleep = yield
    is_timely = sleep.seconds <= node.times.raise_start_count
    require(is_timely, f"{node.name} waits {sleep.seconds:g} s before it raises its count of starts again")


def _check_digests_are_exported(node, _shards, ticket):
    yield
    copy = node.copy(ticket.shard_id)
    require(_is_pull(ticket) or copy.export_token >= ticket.token, f"{copy} lists its digests outside of an export")


def _list_uses(copy):
    return {use for use, _ in copy.node.program._gate._inside.get(copy.shard_id, ())}


def _check_write_is_inside(node, _calls, call, _work):
    if call.purpose is Purpose.WRITE:
        copy = node.copy(call.shard_id)
        uses = _list_uses(copy)
        is_repair_of_tombstones = call.method != "merge" and (copy.is_fetching or _Use.SALVAGE in uses)
        require(_Use.WRITE in uses or is_repair_of_tombstones, f"{copy} begins to store a write outside of the gate")


async def _check_pages(original, shards, call, *arguments):
    copy, began = scheduler.fiber.process.machine.copy(call.shard_id), scheduler.now
    file = shards._catalog.peek(call.shard_id).tombstones
    lacks_tombstones = file is not None and file.damage

    def check():
        require(_list_uses(copy) & {_Use.READ, _Use.EXPORT}, f"{copy} is read outside of the gate")
        require(copy.removal_began_at < began, f"a read of {copy} continues after a removal")
        require(not lacks_tombstones, f"{copy} is read although its tombstones are damaged")

    async with aclosing(original(shards, call, *arguments)) as pages:
        async for page in pages:
            check()
            yield page
    check()
