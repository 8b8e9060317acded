"""What screens say about a cluster that is held after a restore, and about the files that its nodes keep."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from etcdmeta.model.doubts import find_report, list_awaited_nodes
from etcdmeta.model.files_after_restore_rules import find_unnoted_files, kept_files, unmerged_files
from etcdmeta.model.leftover_files_rules import find_last_copies
from etcdmeta.model.merge_status import is_merge_complete
from etcdmeta.model.names import list_some, name_nodes, pluralize
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.advice import Advice
from etcdmeta.report.holders import find_unpulled_files
from etcdmeta.report.leftover_notices import find_hand_over_warnings, find_stuck_files, name_shards
from etcdmeta.report.restore_troubles import WAIT_FOR_MERGE, advise_on_awaited_nodes, find_restore_troubles

_REPEAT_DELETIONS = (
    "repeat the deletions of points that are newer than the restored metadata, because their points can be back; "
    "see `etcdmeta help recovery`"
)
"""A deletion reaches only the shards that the metadata has at that time. The hold refuses it, so it comes last."""


def advise_on_hold(snapshot: Snapshot) -> list[Advice]:
    """Return the steps that are left until the release; none if the cluster is not held."""
    if not snapshot.is_held or snapshot.has_unaccepted_restore:
        return []
    if not any(node.uses_gate for node in snapshot.nodes()):
        return [Advice("etcdmeta cluster release", "when the owners have all points")]
    last = Advice(remark=f"After the release, {_REPEAT_DELETIONS}.")
    if is_merge_complete(snapshot):
        return [Advice("etcdmeta cluster release", "no owner waits for points"), last]
    waiting = advise_on_awaited_nodes(snapshot, time.time_ns()) or [WAIT_FOR_MERGE]
    return [*waiting, Advice("etcdmeta cluster release", "afterwards"), last]


def describe_next_steps(snapshot: Snapshot) -> str:
    """For the end of a command that has restored the cluster."""
    hold = "plans, repair and retention wait until you release the cluster: see `etcdmeta help recovery`"
    if not any(node.uses_gate for node in snapshot.nodes()):
        return hold
    return (
        "start the nodes that are stopped: reads fail until all have reported their files, and the owners have pulled "
        f"what they lack, which `etcdmeta health` shows; {hold}"
    )


def warn_of_undone_deletions(restored: Snapshot) -> list[str]:
    """Returns the warning before a restore of this backup. Nodes serve reads from the end of the restore on."""
    is_move = restored.cluster is not None and restored.cluster.read_only  # Such a cluster deletes nothing.
    if is_move or not any(node.uses_gate for node in restored.nodes()):
        return []
    return [
        "reads can return points that were deleted after the backup, until you repeat those deletions after the "
        "release; see `etcdmeta help recovery`"
    ]


def find_file_warnings(snapshot: Snapshot) -> Iterator[str]:
    """Nodes without a report are no warning of their own after the release, because some never report."""
    if snapshot.has_unaccepted_restore:
        return
    by_node = kept_files(snapshot)
    if kept := {node_id: shard_ids for node_id, shard_ids in by_node.items() if shard_ids}:
        yield f"files from before a restore are kept: {describe_kept_files(kept)}; see `etcdmeta cluster files`"
    if unnoted := find_unnoted_files(snapshot):
        yield (
            "reads may miss the points of kept files that the metadata lacks, and whose range of time is unknown: "
            f"{describe_kept_files(unnoted)}; see `etcdmeta cluster files`"
        )
    awaited = list_awaited_nodes(snapshot)  # They have a trouble of their own.
    unknown = [f"n{n}" for n, shard_ids in by_node.items() if shard_ids is None and n not in awaited]
    if unknown and (kept or snapshot.is_held):
        yield f"it is unknown which files from before the restore are on {list_some(unknown)}: not reported"
    yield from find_hand_over_warnings(snapshot)


def describe_kept_files(kept: Mapping[int, Collection[int]]) -> str:
    """``3 shards on n1, 1 shard on n2``."""
    return list_some([f"{pluralize(len(shard_ids), 'shard')} on n{node_id}" for node_id, shard_ids in kept.items()])


def describe_removed_files(snapshot: Snapshot, node_ids: Collection[int]) -> list[str]:
    """Return warnings about the files that leave the cluster with these nodes, and may have the only copy of points."""
    by_node, unmerged, warnings = kept_files(snapshot), unmerged_files(snapshot), []
    for node_id in node_ids:
        if shard_ids := sorted(unmerged.get(node_id, ())):
            warnings.append(
                f"node {node_id} keeps files from before a restore that may have the only copy of points of "
                f"{pluralize(len(shard_ids), 'shard')}: {list_some(shard_ids)}; they are not moved, and "
                "`etcdmeta cluster files` lists no removed nodes"
            )
        elif node_id in list_awaited_nodes(snapshot):
            warnings.append(
                f"node {node_id} has not reported its files since the restore: its removal gives up the points that "
                "only it has, also of shards that it does not own, and reads then succeed without them"
            )
        elif snapshot.is_held and by_node.get(node_id, ()) is None:
            warnings.append(f"node {node_id} has not reported its files since the restore: it may have the only copies")
        if unpulled := find_unpulled_files(snapshot, node_id):
            warnings.append(
                f"the owners of {name_shards(unpulled)} have not pulled from node {node_id}: its removal "
                f"gives up the points that only it has; first see `etcdmeta shard explain {min(unpulled)}`"
            )
        if stuck := set[int]().union(*find_stuck_files(snapshot, node_id).values()) - unpulled:
            warnings.append(
                f"node {node_id} could not hand over its files of {name_shards(stuck)}, which may have the only copy "
                "of points; a removed node does not try again; see `etcdmeta cluster files`"
            )
        if last_copies := find_last_copies(snapshot, node_id).difference(stuck, unpulled):
            warnings.append(
                f"node {node_id} may have the last copy of points of {name_shards(last_copies)}, and a removed node "
                f"hands nothing over; first see `etcdmeta shard explain {min(last_copies)}`"
            )
    return warnings


def describe_release(snapshot: Snapshot) -> list[str]:
    """Return what the operator should know before the release."""
    from etcdmeta.model.expiry import expired_groups
    from etcdmeta.model.max_size import measure_usage

    troubles = find_restore_troubles(snapshot, time.time_ns())
    risks = [f"{trouble.words}; the release does not end that" for trouble in troubles]
    risks += [*find_file_warnings(snapshot), *_warn_of_unmerged_copies(snapshot)]
    if plans := [plan.id for plan in snapshot.plans() if plan.state in {PlanState.RUNNING, PlanState.ABORTING}]:
        risks.append(f"{pluralize(len(plans), 'plan')} will continue: {list_some(plans)}")
    if expired := sum(1 for _ in expired_groups(snapshot, time.time_ns())):
        risks.append(f"retention will delete {pluralize(expired, 'shard group')}, by the restored policies")
    usages = (measure_usage(policy, time.time_ns()) for policy in snapshot.policies_with_max_size())
    if excess := sum(len(usage.forecast_excess()) for usage in usages):
        groups = pluralize(excess, "shard group")
        risks.append(f"retention will delete {groups} for a max size, and the nodes will delete their files at once")
    if any(node.uses_gate for node in snapshot.nodes()):
        risks.append(f"after the release, {_REPEAT_DELETIONS}")
    return risks


def _warn_of_unmerged_copies(snapshot: Snapshot) -> Iterator[str]:
    """A doubt protects a shard also after the release. But only nodes that compare their files can raise one."""
    if is_merge_complete(snapshot):
        return
    if unable := [node.id for node in snapshot.nodes() if not (node.uses_gate and find_report(snapshot, node.id))]:
        yield (
            f"not all copies were merged, because {name_nodes(unable)} cannot pull: a move may keep one that lacks "
            "points, and remove a complete one"
        )
    else:
        yield "not all copies are merged yet: the nodes continue, and `etcdmeta cluster merge` waits for them"


def summarise_hold(snapshot: Snapshot) -> dict[str, Any]:
    """Return keys for the summary of a JSON output. ``keptFiles``: the number of shards by node, null if unknown."""
    counts = {str(node_id): None if kept is None else len(kept) for node_id, kept in kept_files(snapshot).items()}
    return {"held": snapshot.is_held, "keptFiles": counts}
