"""Why a failed owner does not catch up now. The node's service, its log and the screens all ask `why_no_catch_up`."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from etcdmeta.errors import RecordUnreadable
from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.doubts import find_doubt, find_report, list_awaited_nodes, list_sources
from etcdmeta.model.entities import Node, Shard, ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus

NO_ANSWER = "missed writes (no answer)"
"""The reason of a mark if the owner was silent, or could not be reached. It is stored, so it must not change."""
STORES_NOTHING = "missed writes (stores nothing)"
FAR_BEHIND = "missed writes (far behind)"
SLOW_OWNER_REASONS = frozenset({NO_ANSWER, STORES_NOTHING, FAR_BEHIND})
"""The reasons of the marks that an overloaded node gets."""
_AWAITS_NODE = "reads wait for an absent node after a restore"


class NoCatchUp(StrEnum):
    """The reasons, with those first that last longest. Each value completes "does not catch up, because …"."""

    NOT_MARKED = "its copy has failed for another reason than missed writes"
    NODE_LEAVES = "its node takes no new shards, and its first copy was not finished"
    NO_SOURCE = "no owner has a complete copy"
    SOURCE_DAMAGED = "the only serving copy is damaged"
    NODE_DOWN = "its node is down"
    DISK_FULL = "its disk is full"
    DISK_UNWRITABLE = "its disk refuses writes"
    STORAGE_FAILS = "its storage does not work"
    UNREACHABLE = "other nodes cannot reach its node"
    TAKES_NO_WRITES = "its node cannot take writes"
    READ_ONLY = "the cluster is read-only"
    BUSY = "its node already runs as many of these copies as it may"
    SOURCE_DOWN = "the owners with an intact copy are down"
    SOURCE_IN_DOUBT = "the live owners with an intact copy are in doubt, and must pull first"
    LEFT_TO_PLAN = "a plan moves the shard there, and repeats the copy"
    NO_GATE = "its database does not use the gate"
    DAMAGED_PARTS = "its node must first remove the damaged parts"
    OTHERS_TURN = "its copies keep failing, and take turns with those of other shards"
    MARKED_OFTEN = "its node was marked again and again, and pauses so as not to add to its load"
    PAUSE = "its node pauses after the last try"


_REASONS_OF_IMPAIRMENTS = {
    Impairment.DOWN: NoCatchUp.NODE_DOWN,
    Impairment.DATABASE_DOWN: NoCatchUp.NODE_DOWN,
    Impairment.DISK_MISSING: NoCatchUp.STORAGE_FAILS,
    Impairment.STORAGE_HANGS: NoCatchUp.STORAGE_FAILS,
    Impairment.UNREACHABLE: NoCatchUp.UNREACHABLE,
    Impairment.DISK_UNWRITABLE: NoCatchUp.DISK_UNWRITABLE,
    Impairment.DISK_FULL: NoCatchUp.DISK_FULL,
    Impairment.STORAGE_FAILS: NoCatchUp.STORAGE_FAILS,
}
"""The reason for each impairment. One that is not listed gives `NoCatchUp.TAKES_NO_WRITES`."""


class LocalFacts(NamedTuple):
    """What only the node itself knows. Each field is true if the `NoCatchUp` of that name applies."""

    is_busy: bool = False
    has_damaged_parts: bool = False
    is_others_turn: bool = False
    is_marked_often: bool = False
    is_pausing: bool = False


def why_no_catch_up(
    snapshot: Snapshot, shard: Shard, owner: ShardOwner, local: LocalFacts | None = None
) -> NoCatchUp | None:
    """Why this failed owner does not begin to catch up now. None if it does.

    Only the node can pass ``local``. Without it, None means that the owner begins as soon as its node has time.
    """
    node = snapshot.find_node(owner.node_id)
    if not owner.is_catching_up:
        return NoCatchUp.NOT_MARKED
    if is_unwanted_copy(node, owner):
        return NoCatchUp.NODE_LEAVES
    if not shard.intact_owners():
        return NoCatchUp.SOURCE_DAMAGED if shard.serving_owners() else NoCatchUp.NO_SOURCE
    if reason := why_node_waits(snapshot, owner.node_id, is_busy=local is not None and local.is_busy):
        return reason
    if not list_sources(snapshot, shard):
        return NoCatchUp.SOURCE_IN_DOUBT if shard.intact_owners(snapshot) else NoCatchUp.SOURCE_DOWN
    if is_left_to_plan(snapshot, shard.id, owner):
        return NoCatchUp.LEFT_TO_PLAN
    if local is None:
        if node is not None and not node.uses_gate:
            return NoCatchUp.NO_GATE
        # The first try sets a source, and it begins as soon as the damaged parts are removed.
        local = LocalFacts(has_damaged_parts=bool(owner.damage) and owner.source is None)
    if local.has_damaged_parts:
        return NoCatchUp.DAMAGED_PARTS
    if local.is_others_turn:
        return NoCatchUp.OTHERS_TURN
    if local.is_marked_often:
        return NoCatchUp.MARKED_OFTEN
    return NoCatchUp.PAUSE if local.is_pausing else None


def why_node_waits(snapshot: Snapshot, node_id: int, *, is_busy: bool) -> NoCatchUp | None:
    """The part of `why_no_catch_up` that holds for all shards of a node, so that the node need not look at each."""
    capabilities = snapshot.capabilities(node_id)
    # A copy puts the owner back into the write set, where it would delay every write until it is marked again.
    if not capabilities.takes_writes:
        worst, *_ = capabilities.impairments
        return _REASONS_OF_IMPAIRMENTS.get(worst, NoCatchUp.TAKES_NO_WRITES)
    if snapshot.cluster is not None and snapshot.cluster.is_read_only_by_operator:
        return NoCatchUp.READ_ONLY
    return NoCatchUp.BUSY if is_busy else None


def is_unwanted_copy(node: Node | None, owner: ShardOwner) -> bool:
    """Whether a copy to this owner would bring another shard to a node that is being emptied."""
    return not owner.has_fallen_behind and (node is None or not node.takes_shards)


def is_left_to_plan(snapshot: Snapshot, shard_id: int, owner: ShardOwner) -> bool:
    """Whether an active plan moves the shard to this owner. Then the plan retries the copy if it fails."""
    if owner.has_fallen_behind:
        return False
    try:
        return any(
            move.shard_id == shard_id and move.to_node == owner.node_id
            for plan in snapshot.plans()
            if plan.is_active
            for move in snapshot.plan_moves(plan.id)
        )
    except RecordUnreadable:
        return False  # nothing can carry out a plan whose moves are unreadable


class CatchUpBacklog(NamedTuple):
    """The shards that a node has served, and serves again only after it has caught up, or pulled.

    - ``awaited``: the ids of those that need only time.
    - ``blocked``: the ids of the others, by words that complete "has not caught up, because …".
    - ``activity``: it changes whenever a copy to the node begins, advances or ends, unless that copy keeps failing.
    """

    awaited: frozenset[int]
    blocked: dict[str, set[int]]
    activity: frozenset[tuple[int, int, int]]


def find_backlog(snapshot: Snapshot, node_id: int) -> CatchUpBacklog:
    """Returns the shards at which the node must catch up.

    A shard that is being moved to the node is not in its backlog, because no reader relies on that copy yet.
    """
    awaited, blocked, activity = set[int](), dict[str, set[int]](), set[tuple[int, int, int]]()
    for status in (OwnerStatus.FAILED, OwnerStatus.COPYING):
        for _, shard, owner in snapshot.shards_of(node_id, status):
            # A move counts here, because a catch-up may wait for its turn behind it.
            if status == OwnerStatus.COPYING and not owner.keeps_failing:
                progress = snapshot.progress(shard.id, node_id)
                activity.add((shard.id, owner.attempt, 0 if progress is None else progress.updated))
            if not owner.has_fallen_behind:
                continue
            if obstacle := find_catch_up_obstacle(snapshot, shard, owner):
                blocked.setdefault(obstacle, set()).add(shard.id)
            else:
                awaited.add(shard.id)
    if (report := find_report(snapshot, node_id)) is not None and report.has_doubts:
        for _, shard, owner in snapshot.shards_of(node_id):
            if owner.damage or (doubt := find_doubt(snapshot, shard, owner)) is None:
                continue
            if _awaits_absent_node(snapshot, shard, owner):  # That node may start only after this one has caught up.
                blocked.setdefault(_AWAITS_NODE, set()).add(shard.id)
            elif doubt.refuses:
                awaited.add(shard.id)
    return CatchUpBacklog(frozenset(awaited), blocked, frozenset(activity))


def _awaits_absent_node(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> bool:
    """Whether the copy refuses reads after a restore until another node is back."""
    if awaited := list_awaited_nodes(snapshot):
        return owner.serves and any(snapshot.is_live(node_id) is False for node_id in awaited)
    doubt = find_doubt(snapshot, shard, owner)
    return doubt is not None and doubt.is_binding and bool(doubt.absent) and not doubt.sources


def find_catch_up_obstacle(snapshot: Snapshot, shard: Shard, owner: ShardOwner) -> str:
    """What an owner that catches up needs besides time: another node, or an operator. Empty if nothing."""
    if snapshot.has_unaccepted_restore:
        return "etcd was restored, and no operator has accepted that yet"
    reason = why_no_catch_up(snapshot, shard, owner)  # What keeps a copy from beginning also keeps it from ending.
    if reason is NoCatchUp.UNREACHABLE:
        return ""  # After a restart, the node's name can take a while to lead to its new address.
    if reason not in {None, NoCatchUp.DAMAGED_PARTS, NoCatchUp.SOURCE_IN_DOUBT}:
        return str(reason)
    sources = shard.intact_owners(snapshot)
    if reason is NoCatchUp.SOURCE_IN_DOUBT and all(_awaits_absent_node(snapshot, shard, each) for each in sources):
        return _AWAITS_NODE
    if not any(snapshot.capabilities(source.node_id).is_source for source in sources):
        return "the other owners are unreachable, or their storage does not work"
    if owner.healing_problem:
        return "its node cannot remove the damaged parts"
    if owner.keeps_failing:
        return "its copies keep failing"
    progress = snapshot.progress(shard.id, owner.node_id)
    if progress is not None and progress.attempt == owner.attempt and progress.missing_bytes:
        return "its disk lacks the space"
    return ""
