"""The last ways out for a shard of which no intact copy can be reached. Each of them can lose points."""

from __future__ import annotations

from collections.abc import Sequence

from etcdmeta.model.damage import DELETED_FOR_SIZE
from etcdmeta.model.doubts import find_report
from etcdmeta.model.health import (
    NodeAvailability,
    OwnerDetails,
    ShardStatus,
)
from etcdmeta.model.holders import list_possible_holders
from etcdmeta.model.moves import PlannedMove
from etcdmeta.model.restore_doubts import FILES_GONE
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.states import OwnerStatus
from etcdmeta.report.advice import Advice
from etcdmeta.report.copy_advice import cancel_copy, list_serving_owners

_ABSENT = (NodeAvailability.DOWN, NodeAvailability.GONE)
_INCOMPLETE = (OwnerStatus.FAILED, OwnerStatus.COPYING)
_NO_NODE = 0


def was_deleted_for_size(status: ShardStatus) -> bool:
    """Whether a restore has brought the shard back, after all its owners had deleted their files for a max size."""
    return bool(status.owners) and all(owner.record.damage == DELETED_FOR_SIZE for owner in status.owners)


def delete_group_again(status: ShardStatus) -> list[Advice]:
    """The way out for a shard that `was_deleted_for_size`."""
    remark = "The restored metadata lists a group that retention had deleted."
    lost = "with any points written since the restore"
    return [Advice(remark=remark), Advice(f"etcdmeta group delete {status.group_id}", lost)]


def has_only_incomplete_copies(status: ShardStatus) -> bool:
    """Whether the shard has owners, and each of them has failed or is still copying."""
    return bool(status.owners) and all(owner.status in _INCOMPLETE for owner in status.owners)


def give_up_data(snapshot: Snapshot, status: ShardStatus, plans: Sequence[PlannedMove]) -> list[Advice]:
    """For a shard of which no owner has a complete copy. Only a shard without owners can get an empty one."""
    forced = force_best_copy(snapshot, status, "if its files are usable")
    is_damaged = all(owner.record.damage for owner in status.owners)
    state = "Every copy is damaged, and none can heal" if is_damaged else "No owner has a complete copy"
    timeline = Advice(f"etcdmeta shard timeline {status.shard_id}", "shows which nodes had the data")
    if all(find_report(snapshot, node.id) for node in snapshot.nodes()):
        remark = f"{state}."
        otherwise = f"{'Otherwise begin' if forced else 'Begin'} with an empty owner, which pulls what is left:"
    else:
        remark = f"{state}. Save the files that are left."
        otherwise = "Otherwise give all its data up:" if forced else "Then give the data up:"
    return [
        timeline,
        Advice(remark=remark),
        *forced,
        Advice(remark=otherwise),
        *(Advice(cancel_copy(status, owner, plans).command) for owner in status.owners),
        Advice(f"etcdmeta shard repair {status.shard_id}", "assigns an empty owner"),
    ]


def is_served_only_damaged(status: ShardStatus) -> bool:
    """Whether the shard has serving owners by their status, and all of them are damaged."""
    serving = [owner.record for owner in status.owners if owner.record.serves]
    return bool(serving) and all(record.damage for record in serving)


def list_down_former_owners(snapshot: Snapshot, status: ShardStatus) -> list[int]:
    """Those that may have the points which a repair of the shard's last, damaged copy would give up."""
    if status.is_deleted or not is_served_only_damaged(status):
        return []
    shard = snapshot.shard(status.shard_id)
    holders = list_possible_holders(snapshot, shard, shard.serving_owners()[0].node_id)
    return [node_id for node_id in holders if shard.owner(node_id) is None and snapshot.is_live(node_id) is False]


def list_holders_of_ownerless(snapshot: Snapshot, shard_id: int) -> list[int]:
    """The former owners of a shard without owners that may still have files which nobody has given up."""
    return list_possible_holders(snapshot, snapshot.shard(shard_id), _NO_NODE)


def advise_on_last_damaged_copy(snapshot: Snapshot, status: ShardStatus) -> list[Advice]:
    serving = [owner for owner in status.owners if owner.record.serves]
    repair = f"etcdmeta shard repair {status.shard_id}"
    if not any(owner.is_up for owner in serving):
        node = f"n{serving[0].node_id}"
        forced = force_best_copy(snapshot, status, f"only if the data of {node} is gone for good")
        return [Advice(repair, f"when {node} is back; gives up what no copy has intact"), *forced]
    if any(owner.healing_problem for owner in serving):
        return [Advice(repair, "once that cause is removed; merges all copies")]
    if any(owner.record.damage_accepted for owner in serving):
        return [Advice(repair, "the loss is accepted; waits, then merges all copies")]
    if all(owner.record.damage == FILES_GONE for owner in serving):
        return [
            Advice(repair, "serves what is left of its points, which can be nothing"),
            Advice(f"etcdmeta group delete {status.group_id}", "instead; deletes all shards of the group"),
        ]
    return [Advice(repair, "merges all copies; gives up what none has intact")]


def advise_on_unreachable_intact_copies(snapshot: Snapshot, status: ShardStatus) -> list[Advice]:
    """If nobody serves the shard and no intact copy is on a node that is up, offer to use a failed copy instead."""
    intact = [owner for owner in status.owners if owner.record.has_intact_copy]
    if list_serving_owners(status) or not intact:
        return []
    # Forcing a copy is refused while an intact one is on a live node, even if its storage hangs.
    if any(owner.is_up for owner in intact):
        return []
    nodes = " and ".join(f"n{owner.node_id}" for owner in intact)
    return force_best_copy(snapshot, status, f"only if the data of {nodes} is gone for good")


def force_best_copy(snapshot: Snapshot, status: ShardStatus, condition: str) -> list[Advice]:
    """Offer the failed owner that probably has most points: it had a complete copy, and was the last to fail."""

    def rank(owner: OwnerDetails) -> tuple[bool, bool, bool, bool, int]:
        record = owner.record
        served_until_failure = record.source is None
        was_complete = served_until_failure or record.has_fallen_behind
        # An owner that only missed writes has an intact disk. A damaged one has more than one that lost its files.
        return was_complete, record.is_catching_up, not record.damage, served_until_failure, record.since or 0

    failed = [o for o in status.owners if o.status == OwnerStatus.FAILED and o.availability not in _ABSENT]
    if not failed:
        return []
    best = max(failed, key=rank).record
    command = f"etcdmeta shard set-status {status.shard_id} {best.node_id} active --force --reason 'best copy left'"
    will_pull = find_report(snapshot, best.node_id) is not None
    lost = f"the points that n{best.node_id} lacks" + " and cannot pull" * will_pull
    advice = [Advice(command, f"{condition}; gives up {lost}" + ", and its damaged ones" * bool(best.damage))]
    others = (owner for owner in status.owners if owner.node_id != best.node_id)
    if not will_pull and any(can_push(snapshot, owner.node_id) for owner in others):
        advice.append(Advice(f"etcdmeta shard verify {status.shard_id}", "afterwards; brings the copies together"))
    return advice
