"""What commands say about the files that they leave in place: which, until when, and how to delete them now.

Each ``describe_…`` function returns one sentence, or "" if no files stay. The snapshot must still have the shards.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.model.entities import Node, ShardGroup
from etcdmeta.model.health import format_seconds
from etcdmeta.model.leftover_files_rules import Origin, find_last_copies, find_leftovers, is_known_to_use_copying
from etcdmeta.model.moves import MoveState, find_live_shard, move_state
from etcdmeta.model.names import format_policy, list_some, name_nodes, pluralize
from etcdmeta.model.plans import MovePlan, PlanState
from etcdmeta.model.retention import is_expired
from etcdmeta.model.shard_index import nodes_of
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.states import NodeState
from etcdmeta.quoting import quote_arguments
from etcdmeta.report.disks import find_disks_above, name_disks
from etcdmeta.report.holders import find_unpulled_files
from etcdmeta.report.text import format_time_to_second

ShardsByNode = Mapping[int, Collection[int]]
_DescribeWait = Callable[[Snapshot, Collection[int]], str]
"""Says how long the files stay on these nodes."""

DELETE_FILES = "etcdmeta cluster delete-files"
_UNTIL_PRUNED = "until retention removes the records of the groups, in one to two days"
_UNREPORTED_PERIOD = "a day by default"
_ENDLESS_PERIOD = "until an operator deletes them"
_MAX_NODE_ARGUMENTS = 5


def describe_dropped_files(snapshot: Snapshot, policies: Iterable[PolicyView]) -> str:
    """For dropping these policies, or their database."""
    group_ids = [group_id for policy in policies for group_id in policy.group_ids(include_deleted=True)]
    files = _find_files_of_groups(snapshot, group_ids)
    return _describe(snapshot, files, _describe_grace_from_now, f"`{DELETE_FILES}`")


def describe_deleted_files(snapshot: Snapshot, group_ids: Iterable[int]) -> str:
    """For marking these shard groups as deleted."""
    files = _find_files_of_groups(snapshot, group_ids)
    return _describe(snapshot, files, _describe_wait_for_pruning, f"`{DELETE_FILES}`")


def describe_expiring_files(
    policy: PolicyView, duration: Duration | None, new_name: str | None = None, *, without: Collection[int] = ()
) -> str:
    """For a shorter duration of the policy, by which more of its groups expire. ``without``: those deleted for size."""
    snapshot = policy.snapshot
    files = _find_files_of_groups(snapshot, {group.id for group in find_expiring_groups(policy, duration)} - {*without})
    name = quote_arguments(format_policy(policy.database.name, new_name or policy.name))
    steps = f"`etcdmeta group delete --expired {name}`, then `{DELETE_FILES}`"
    text = _describe(snapshot, files, _describe_wait_for_pruning, steps)
    return text and f"the expired groups are served until retention deletes them, a few every 30 min; then {text}"


def find_expiring_groups(policy: PolicyView, duration: Duration | None) -> list[ShardGroup]:
    """The groups that have not expired yet, but would with this duration. None stands for the current one."""
    if duration is None:
        return []
    now = time.time_ns()
    kept = (group for group in policy.groups() if not is_expired(group.end, policy.duration, now))
    return [group for group in kept if is_expired(group.end, duration, now)]


def describe_moved_files(snapshot: Snapshot, files: ShardsByNode, *, is_done: bool = True) -> str:
    """For taking shards from nodes. ``files``: their ids by node id. ``is_done``: False if a plan will do that."""
    files = {node_id: shard_ids for node_id, shard_ids in files.items() if shard_ids}
    command = format_delete_command(files)
    if not is_done:
        return _describe(snapshot, files, _describe_wait_for_move, f"`{command}`", when="sooner")
    careful = {node_id: shard_ids for node_id, shard_ids in files.items() if keeps_last_copies(snapshot, node_id)}
    if any(_lacks_other_owner(snapshot, node_id, shard_ids) for node_id, shard_ids in careful.items()):
        return _describe(snapshot, files, _describe_wait_for_owner, f"`{command} --discard`")
    if any(not find_unpulled_files(snapshot, node_id).isdisjoint(ids) for node_id, ids in careful.items()):
        return _describe(snapshot, files, _describe_wait_for_pull, f"`{command} --discard`")
    return _describe(snapshot, files, _describe_grace_from_now, f"`{command}`")


def keeps_last_copies(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node keeps leftover files that the owners may need. With 0.7.0, only one that can push does."""
    return can_push(snapshot, node_id) or find_report(snapshot, node_id) is not None


def describe_dropped_shard(snapshot: Snapshot, shard_id: int) -> str:
    """For ``DROP SHARD``, if its group stays. These files need no hand-over."""
    files = {owner.node_id: [shard_id] for owner in snapshot.shard(shard_id).owners}
    return _describe(snapshot, files, _describe_grace_from_now, f"`{DELETE_FILES} --shard {shard_id}`")


def describe_files_of_removed_node(snapshot: Snapshot, node_id: int, moved: Iterable[int] | None = None) -> str:
    """For removing a node. Only members of the cluster delete files, or hand them over.

    ``moved``: the shards that a plan has moved off the node. Without a plan, the snapshot is from before the removal.
    """
    unlisted = (shard.id for _, shard, _ in snapshot.shards_of(node_id)) if moved is None else moved
    host = snapshot.node(node_id).host
    text = f"all files of node {node_id} stay on its machine ({host}), because a removed node deletes nothing"
    last_copies = find_last_copies(snapshot, node_id, unlisted).union(*find_stuck_files(snapshot, node_id).values())
    last_copies |= find_unpulled_files(snapshot, node_id)
    if last_copies:
        return f"{text}; keep them, because they may have the last copy of points of {name_shards(last_copies)}"
    # Nobody may have noticed yet that the copy on a new owner is damaged.
    return (
        f"{text}; keep them until {_describe_proof_of_copies(snapshot, node_id)}; then stop the node and delete its "
        "data there, unless you need points that were given up"
    )


def _describe_proof_of_copies(snapshot: Snapshot, removed_id: int) -> str:
    """Says when the files of a removed node are no longer needed.

    A verification succeeds only if all owners can take part. A node that takes shards may be one by then.
    """
    owners = (node.id for node in snapshot.nodes() if node.takes_shards or snapshot.owner_counts().get(node.id))
    if unable := [node_id for node_id in owners if node_id != removed_id and not can_push(snapshot, node_id)]:
        return f"you have checked that the owners have its points (the database on {name_nodes(unable)} cannot verify)"
    return "`etcdmeta shard verify` succeeds"


def describe_plan_files(snapshot: Snapshot, plans: Collection[MovePlan]) -> list[str]:
    """For plans that have ended, or continue without the caller. Returns up to one sentence for each kind of files."""
    removed = {node.id for plan in plans for node in _find_removed_subjects(snapshot, plan)}
    is_done = all(plan.has_ended for plan in plans)
    files: dict[int, list[int]] = defaultdict(list)
    moved_off: dict[int, list[int]] = {node_id: [] for node_id in sorted(removed)}
    for plan in plans:
        will_go_on = plan.state in {PlanState.RUNNING, PlanState.PAUSED}
        for move in snapshot.plan_moves(plan.id):
            if move.from_node in removed:
                if plan.has_ended:
                    moved_off[move.from_node].append(move.shard_id)
            elif move.from_node and (will_go_on or move_state(snapshot, move) is MoveState.DONE):
                files[move.from_node].append(move.shard_id)
    moved = describe_moved_files(snapshot, files, is_done=is_done)
    crowded = _describe_crowded_disks(snapshot, files)
    on_removed = [describe_files_of_removed_node(snapshot, node_id, ids) for node_id, ids in moved_off.items()]
    return [text for text in (moved, crowded, *on_removed) if text]


def _describe_crowded_disks(snapshot: Snapshot, files: ShardsByNode) -> str:
    """Nodes above a watermark cannot wait for the grace period. The others should keep their files."""
    disks = find_disks_above(snapshot, DiskLevel.ABOVE_LOW, files)
    if not disks:
        return ""
    text = f"the moves free no space on {name_disks(disks)} until these files are deleted"
    if format_delete_on_nodes(disks) == format_delete_on_nodes(files):
        return text
    return f"{text}; to delete them only there: `{format_delete_on_nodes(disks)}`"


def describe_cancelled_files(snapshot: Snapshot, plan: MovePlan) -> str:
    """For aborting a plan, which leaves the files of its unfinished copies. The snapshot is from before."""
    files: dict[int, list[int]] = defaultdict(list)
    for move in snapshot.plan_moves(plan.id):
        if move_state(snapshot, move) in {MoveState.COPYING, MoveState.FAILED}:
            files[move.to_node].append(move.shard_id)
    text = describe_moved_files(snapshot, files)
    return text and f"of the cancelled copies, {text}"


def describe_surplus_copies(policy: PolicyView, replicas: int | None, new_name: str | None = None) -> str:
    """For a lower replication factor of the policy, which applies only to new shard groups."""
    if replicas is None or replicas >= policy.replicas or not policy.group_count():
        return ""
    name = quote_arguments(format_policy(policy.database.name, new_name or policy.name))
    return (
        "existing shards keep all their copies until they expire; to remove the surplus ones now: "
        f"`etcdmeta plan replication {name} --apply`"
    )


def describe_released_files(snapshot: Snapshot, files: ShardsByNode) -> str:
    """For giving up files that were kept after a restore."""
    return _describe(snapshot, files, _describe_grace_from_now, f"`{format_delete_command(files)}`", is_released=True)


def format_delete_command(files: ShardsByNode) -> str:
    """The narrowest short command that covers these files."""
    shard_ids = _all_shards(files)
    shard = f" --shard {min(shard_ids)}" if len(shard_ids) == 1 else ""
    return format_delete_on_nodes(files) + shard


def format_delete_on_nodes(node_ids: Collection[int]) -> str:
    """The command for all leftover files of these nodes. For many nodes, it is the one for the whole cluster."""
    named = sorted(node_ids) if len(node_ids) <= _MAX_NODE_ARGUMENTS else []
    return " ".join([DELETE_FILES, *map(str, named)])


def _describe(
    snapshot: Snapshot,
    files: ShardsByNode,
    until: _DescribeWait,
    steps: str,
    *,
    when: str = "now",
    is_released: bool = False,
) -> str:
    """Promises a deletion only for the nodes that are known to do it."""
    if not files:
        return ""
    known = {node_id: ids for node_id, ids in files.items() if is_known_to_use_copying(snapshot, node_id)}
    unknown = {node_id: ids for node_id, ids in files.items() if node_id not in known}
    parts = []
    if known:
        parts.append(f"{_name_files(known)} {until(snapshot, known)}; to delete them {when}: {steps}")
    if unknown:
        parts.append(
            f"{_name_files(unknown)} until the database deletes them; if it uses Copying, it does so after a grace "
            f"period, or {when} with {steps}"
        )
    text = "; ".join(parts)
    if snapshot.is_held and not is_released:
        return f"{text}; those from before the restore stay until you release them, see `etcdmeta cluster files`"
    return text


def _name_files(files: ShardsByNode) -> str:
    shard_ids = _all_shards(files)
    shards = f"shard {min(shard_ids)}" if len(shard_ids) == 1 else pluralize(len(shard_ids), "shard")
    return f"the files of {shards} stay on {name_nodes(files)}"


def _describe_grace(snapshot: Snapshot, node_ids: Collection[int], start: int | None) -> str:
    """``for 24 h, until 2026-11-24T10:00:00Z``. ``start``: when the grace period begins, None if that is unknown."""
    by_period: dict[str, list[int]] = defaultdict(list)
    for node_id in sorted(node_ids):
        by_period[_describe_period(snapshot, node_id, start)].append(node_id)
    if len(by_period) != 1:
        periods = "; ".join(f"{name_nodes(nodes)}: {period}" for period, nodes in by_period.items())
        return f"for each node's grace period ({periods})"
    (period,) = by_period
    if period == _UNREPORTED_PERIOD:
        return f"for the grace period, {period}"
    return period if period == _ENDLESS_PERIOD else f"for {period}"


def _describe_period(snapshot: Snapshot, node_id: int, start: int | None) -> str:
    record = snapshot.leftovers(node_id)
    if record is None:
        return _UNREPORTED_PERIOD
    if record.grace is None:
        return _ENDLESS_PERIOD
    length = format_seconds(record.grace / SECOND)
    return length if start is None else f"{length}, until {format_time_to_second(start + record.grace)}"


def _describe_grace_from_now(snapshot: Snapshot, node_ids: Collection[int]) -> str:
    return _describe_grace(snapshot, node_ids, time.time_ns())


def _describe_wait_for_pruning(snapshot: Snapshot, node_ids: Collection[int]) -> str:
    return f"{_UNTIL_PRUNED}, and then {_describe_grace(snapshot, node_ids, None)}"


def _describe_wait_for_move(snapshot: Snapshot, node_ids: Collection[int]) -> str:
    return f"after the move, {_describe_grace(snapshot, node_ids, None)}"


def _describe_wait_for_owner(snapshot: Snapshot, node_ids: Collection[int]) -> str:
    grace = _describe_grace_from_now(snapshot, node_ids)
    return f"{grace}, and for as long as no owner serves the shard and can take their points"


def _describe_wait_for_pull(snapshot: Snapshot, node_ids: Collection[int]) -> str:
    return f"{_describe_grace_from_now(snapshot, node_ids)}, and until the owners have pulled their points"


def _find_files_of_groups(snapshot: Snapshot, group_ids: Iterable[int]) -> ShardsByNode:
    files: dict[int, list[int]] = defaultdict(list)
    for group_id in group_ids:
        value, *_ = snapshot.tables.groups[group_id]
        for shard_id, pattern in snapshot.decoder.group_patterns(value).shards:
            for node_id in nodes_of(pattern):
                files[node_id].append(shard_id)
    members = {node.id for node in snapshot.nodes()}
    return {node_id: shard_ids for node_id, shard_ids in files.items() if node_id in members}


def _find_removed_subjects(snapshot: Snapshot, plan: MovePlan) -> Iterator[Node]:
    """The nodes that the plan has removed, or will remove."""
    for node in filter(None, map(snapshot.find_node, plan.subjects)):
        will_be_removed = plan.will_remove_subjects and plan.state in {PlanState.RUNNING, PlanState.PAUSED}
        if will_be_removed or node.state == NodeState.REMOVED:
            yield node


def _lacks_other_owner(snapshot: Snapshot, node_id: int, shard_ids: Iterable[int]) -> bool:
    """Whether one of the shards will still exist without this node, but have no intact owner."""
    for group, shard in filter(None, (find_live_shard(snapshot, shard_id) for shard_id in shard_ids)):
        # A group is deleted together with its last owner, but only if that one serves.
        owners = [(each.id, owner.node_id, owner.serves) for each in group.shards for owner in each.owners]
        group_stays = owners != [(shard.id, node_id, True)]
        if group_stays and all(owner.node_id == node_id for owner in shard.intact_owners()):
            return True
    return False


def _all_shards(files: ShardsByNode) -> set[int]:
    return {shard_id for shard_ids in files.values() for shard_id in shard_ids}


def name_shards(shard_ids: Collection[int]) -> str:
    """``shard 7``, ``shards 7, 8, 9 and 2 more``."""
    return f"{'shard' if len(shard_ids) == 1 else 'shards'} {list_some(sorted(shard_ids), 3)}"


# --- Files that cannot be handed over


def find_stuck_files(snapshot: Snapshot, node_id: int) -> dict[str, list[int]]:
    """The shards whose files the node cannot hand over, by the reason."""
    record = snapshot.leftovers(node_id)
    stuck: dict[str, list[int]] = defaultdict(list)
    for batch in record.batches if record else ():
        if record and batch.problem:
            origins = find_leftovers(snapshot, node_id, set(batch.shards).difference(record.discarded))
            stuck[batch.problem] += sorted(shard_id for shard_id, origin in origins.items() if origin is Origin.MOVED)
    return {problem: shard_ids for problem, shard_ids in stuck.items() if shard_ids}


def find_hand_over_warnings(snapshot: Snapshot) -> Iterator[str]:
    """One warning for all nodes, with the most common reason."""
    by_node = {node.id: stuck for node in snapshot.nodes() if (stuck := find_stuck_files(snapshot, node.id))}
    causes = [(shard_ids, problem) for stuck in by_node.values() for problem, shard_ids in stuck.items()]
    if not causes:
        return
    _, problem = max(causes, key=lambda cause: len(cause[0]))
    shards = name_shards({shard_id for shard_ids, _ in causes for shard_id in shard_ids})
    others = ", among other reasons" if any(other != problem for _, other in causes) else ""
    yield (
        f"leftover files of {shards} stay on {name_nodes(by_node)}, because they cannot be handed over: "
        f"{problem}{others}; see `etcdmeta cluster files`"
    )
