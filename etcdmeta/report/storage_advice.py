"""What to do about a node whose storage hangs or fails, or whose disk is missing, unwritable or full."""

from __future__ import annotations

from collections.abc import Iterator

from etcdmeta.model.disks import DiskLevel, level_of
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Node, StorageProblem, StorageProblemKind
from etcdmeta.model.health import ShardStatus, format_seconds
from etcdmeta.model.leftover_files_rules import is_known_to_use_copying
from etcdmeta.model.names import pluralize
from etcdmeta.model.shard_statuses import evaluate_node_shards
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import Advice, find_target_nodes

_FIRST_STEPS: dict[str, str] = {
    StorageProblemKind.MISSING: "Mount its disk again. If the disk is there and this stays, restart its database.",
    StorageProblemKind.UNWRITABLE: "If the kernel's log has an error of that disk, stop the node, unmount the disk, "
    "run fsck, mount it and start the node. Otherwise correct the mount options or the folder's rights.",
    StorageProblemKind.FAILS: "Read the log of its database, and remove the cause.",
}


def _can_drain(snapshot: Snapshot, node_id: int, now: int) -> bool:
    """Whether any shard of the node has a source, and a free node to move to."""
    targets, kinds = find_target_nodes(snapshot), evaluate_node_shards(snapshot, node_id, now).kinds()
    return any(_has_source(shard) and targets - {owner.node_id for owner in shard.owners} for shard, _ in kinds)


def offer_drain(snapshot: Snapshot, node_id: int, now: int, condition: str) -> Iterator[Advice]:
    """Yield the step that drains a node which cannot be a source. Yield nothing if no shard could move."""
    if not _can_drain(snapshot, node_id, now):
        return
    kinds = evaluate_node_shards(snapshot, node_id, now).kinds()
    if stuck := sum(number for shard, number in kinds if not _has_source(shard)):
        condition += f"; cannot move {pluralize(stuck, 'shard')}"
    yield Advice(f"etcdmeta node drain {node_id}", condition)


def _has_source(shard: ShardStatus) -> bool:
    return any(owner.serves and owner.capabilities.is_source for owner in shard.owners)


def advise_on_storage(snapshot: Snapshot, node: Node, now: int) -> Iterator[Advice]:
    """Yield all ways out for a node with a storage problem: mend the disk, delete files, or move its shards."""
    yield mend_storage(snapshot, node, now)
    drain, delete_files = f"etcdmeta node drain {node.id}", f"etcdmeta cluster delete-files {node.id}"
    worst, *_ = snapshot.storage_problems(node.id)
    if worst.kind != StorageProblemKind.FULL:
        yield from offer_drain(snapshot, node.id, now, "only if its storage stays like this")
        if node.uses_gate and snapshot.storage_problem(node.id, StorageProblemKind.MISSING):
            yield _start_with_new_disk(snapshot, node, now)
        return
    leftovers = snapshot.leftovers(node.id)
    former_shards = 0 if leftovers is None else len(leftovers.shard_ids)
    if former_shards:
        yield Advice(delete_files, f"frees the files of {pluralize(former_shards, 'former shard')}")
    if not snapshot.owner_counts().get(node.id):
        return
    if _can_drain(snapshot, node.id, now):
        yield Advice(drain, "moves its shards to other nodes")
    else:
        yield Advice(remark="No other node can take its shards. Add one, and look here again.")
    yield Advice(remark="Or give data up: drop a database, or delete old shard groups.")
    if former_shards:
        yield Advice(remark="Afterwards, delete the files again: only this frees the space.")
    elif is_known_to_use_copying(snapshot, node.id):
        yield Advice(delete_files, "afterwards; only this frees the space")
    else:
        yield Advice(delete_files, "afterwards; with Copying, only this frees the space")


def _start_with_new_disk(snapshot: Snapshot, node: Node, now: int) -> Advice:
    counted = evaluate_node_shards(snapshot, node.id, now).kinds()
    unserved = sum(number for shard, number in counted if not shard.ready)
    result = "It then copies its shards again."
    if unserved:
        result = f"That gives up its copy of {pluralize(unserved, 'shard')} that no other node serves."
    return Advice(
        remark="Only if the disk is lost for good: mount a new one, and start the database once with "
        f'shard_files="lost" (reference node: --shard-files lost). {result}'
    )


def mend_storage(snapshot: Snapshot, node: Node, now: int) -> Advice:
    """Return the first step for a node with a storage problem."""
    problems = snapshot.storage_problems(node.id)
    step = _FIRST_STEPS.get(problems[0].kind, "Check its disk and the log of its database.")
    if problems[0].kind == StorageProblemKind.FULL:
        step = _first_step_for_full_disk(snapshot, node)
    facts = "; ".join(_describe_storage_problem(problem, now) for problem in problems)
    return Advice(remark=f"n{node.id} ({node.host}): {facts}. {step} It then catches up by itself.")


def _first_step_for_full_disk(snapshot: Snapshot, node: Node) -> str:
    level = level_of(snapshot.disk_usage(node.id))
    if level is None or level is DiskLevel.ABOVE_HIGH:
        return "Free space there, or enlarge the disk."
    # A node ends its report only after the room has lasted some seconds. Nobody should give data up meanwhile.
    return (
        "But its disk has room now. If space was just freed, wait 10 s and look again before you do anything else. "
        "If this stays, check its inodes and quota."
    )


def _describe_storage_problem(problem: StorageProblem, now: int) -> str:
    """``disk full for 5 min (no space left on device)``."""
    duration = f" for {format_seconds((now - problem.since) / SECOND)}" if problem.since else ""
    detail = f" ({quote_text(problem.detail)})" if problem.detail else ""
    return f"{problem.summary}{duration}{detail}"
