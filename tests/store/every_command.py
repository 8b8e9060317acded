"""A small cluster, and requests on it that use every command: alone, and several in one batch.

`tests.store.test_concurrent_commands` executes them at the same time.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from etcdmeta.commands.auto_replicas import AdjustReplicas
from etcdmeta.commands.cluster import AcceptRestore, InitCluster, RaiseLedgerFloor, SetReadOnly, UpgradeSchema
from etcdmeta.commands.custom_record import DeleteRecord, SetRecord
from etcdmeta.commands.damage import (
    AcceptDamage,
    CountStart,
    CountWithoutPush,
    EndDamage,
    RaiseStartCount,
    ReportDamage,
    ReportHealingProblem,
)
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.deletion import BeginDeletion, FinishDeletion
from etcdmeta.commands.doubts import RecordStart, ReportDoubts
from etcdmeta.commands.drops import ConfirmDrops
from etcdmeta.commands.file_check import AnswerFileCheck, RequestFileCheck
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import (
    ExpireShardGroups,
    PrecreateShardGroups,
    PruneShardGroups,
    TruncateShardGroups,
    UntruncateShardGroups,
)
from etcdmeta.commands.hold import HoldCluster, ReleaseCluster, ReleaseFiles, ReportFiles
from etcdmeta.commands.holders import AddHolder, EndPull, ReportDamagedLeftovers
from etcdmeta.commands.imports import AbortImport
from etcdmeta.commands.job import PauseJob, ResumeJob
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.leftovers import (
    DeleteLeftovers,
    DiscardShardFiles,
    MarkShardDropped,
    ReportHandOver,
    ReportLeftovers,
)
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.node import (
    AddNode,
    BeginNodeRemoval,
    DrainNode,
    FinishNodeRemoval,
    LabelNode,
    RecordDowntime,
    SetNodeKind,
    SetNodeWeight,
    UndrainNode,
    UpdateNode,
)
from etcdmeta.commands.node_maintenance import EndMaintenance, StartMaintenance
from etcdmeta.commands.plan import (
    AbortPlan,
    AddPlanMoves,
    AdvanceMove,
    CreatePlan,
    FinishPlan,
    NotePlan,
    PausePlan,
    StartPlan,
)
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.commands.problem import RecordProblem
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.commands.replication import BeginCatchUp, MarkMissedWrites, SetGateUse
from etcdmeta.commands.restore import AnnounceRestore, CompleteRestore
from etcdmeta.commands.restore_doubts import DoubtShard, RecallNode, ReportShortfall
from etcdmeta.commands.retarget import RetargetMoves
from etcdmeta.commands.shard import (
    AssignOwner,
    BeginCopy,
    CancelCopy,
    FailOwner,
    FinishCopy,
    ForgetFailedCopies,
    RemoveOwner,
    SetOwnerStatus,
)
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.commands.subscription import CreateSubscription, DropSubscription
from etcdmeta.commands.user import CreateUser, DropUser, GrantPrivilege, RevokePrivilege, SetAdmin, SetPassword
from etcdmeta.commands.verification import AnswerVerification, ReportFinding, ReportVerified, RequestVerification
from etcdmeta.consensus.local import LocalCluster
from etcdmeta.model.byte_sizes import parse_size
from etcdmeta.model.durations import Duration
from etcdmeta.model.plans import MOVES_PER_PAGE, Move, PlanKind
from etcdmeta.model.states import NodeState, OwnerStatus, Privilege, SubscriptionMode
from etcdmeta.records.codec import SCHEMA_VERSION, encode_moves
from tests.commands.small_import import (
    IMPORTED,
    begin_import,
    load_import,
    publish_database,
    publish_node,
    publish_user,
)
from tests.store.interleaving import Submission, list_snapshot, run_interleaved
from tests.store.worlds import DAY, HOUR, NOW

if TYPE_CHECKING:
    from collections.abc import Sequence

    from etcdmeta.commands.base import Command
    from etcdmeta.model.snapshot import Snapshot

IDLE_NODE = 7
"""The node that owns nothing but copies in progress."""
HASH = b"$2a$10$" + b"." * 53
QUERY = "select 1"
KNOWN, REMOVED, UNKNOWN, ANOTHER = (bytes([n]) * 32 for n in range(4))
"""Identities: of node 8, of node 9, which is removed, and two that no node has."""

# Ids count from 1. Nodes 1 to 4 are joined, 5 is being removed, 6 is removed. Group 1 has the shards 1 and 2, group 2
# follows it, group 3 is deleted, group 4 is truncated.
BASE: tuple[Command, ...] = (
    InitCluster(cluster_id=1, epoch=1),
    *(AddNode(host=f"{host}:1", cluster_id=1, epoch=1) for host in "abcdef"),
    BeginNodeRemoval(node_id=5),
    BeginNodeRemoval(node_id=6),
    FinishNodeRemoval(node_id=6),
    CreateDatabase(name="metrics", replicas=2, duration=Duration(30 * DAY), group_duration=Duration(HOUR)),
    CreateDatabase(name="empty"),
    ReportFiles(node_id=1, epoch=1, kept=(900,)),
    CountStart(node_id=1, starts=1, checks_files=True),
    RequestFileCheck(node_id=1),
    RaiseStartCount(node_id=1, count=2),
    CountWithoutPush(node_id=1, count=1),
    ReportDoubts(node_id=1, shards=(1,), pulls=((2, (1,)),)),
    RecordStart(node_id=1, start_id=7),
    RequestVerification(node_id=1, shard_ids=(1,)),
    DiscardShardFiles(shard_id=910, node_id=1, epoch=1),
    CreatePolicy(database="metrics", name="long", duration=Duration(0), replicas=1, group_duration=Duration(HOUR)),
    *(CreateShardGroup(database="metrics", at=NOW + hours * HOUR) for hours in (0, 1, 5, 9)),
    DeleteShardGroup(group_id=3),
    TruncateShardGroups(at=NOW + 9 * HOUR + 60, force=True),
    CreateUser(name="bob", password_hash=HASH),
    CreateUser(name="ann", password_hash=HASH, admin=True),
    GrantPrivilege(user="bob", database="metrics", privilege=Privilege.ALL),
    CreateContinuousQuery(database="metrics", name="q", query=QUERY),
    SetRecord(name="r", text="1"),
    CreateSubscription(database="metrics", name="s", mode=SubscriptionMode.ALL, destinations=("http://h:1",)),
)


MANY_MOVES = [Move(shard_id, 1, 2) for shard_id in range(1000, 1000 + MOVES_PER_PAGE)]


def create_plan(*moves: Move, **fields: Any) -> CreatePlan:
    return CreatePlan(kind=PlanKind.REBALANCE, total=len(moves), moves=encode_moves(moves), **fields)


def join_node(host: str, identity: bytes, **fields: Any) -> JoinNode:
    return JoinNode(host=host, identity_hash=identity, cluster_id=2, epoch=2, **fields)


class Base(NamedTuple):
    cluster: LocalCluster
    snapshot: Snapshot
    requests: Sequence[tuple[Command, ...]]
    """Each is one command, or several in a batch."""


@cache
def create_base() -> Base:
    cluster = LocalCluster(clock=lambda: 0.0)
    _execute(cluster, BASE)
    snapshot = list_snapshot(cluster)
    shard, other = snapshot.group(1).shards
    lost, degraded = snapshot.group(2).shards
    ownerless, moved = snapshot.group(4).shards
    source, leaving = shard.owners[0].node_id, other.owners[1].node_id
    target = next(n for n in (1, 2, 3, 4) if shard.owner(n) is None)
    another = next(n for n in (1, 2, 3, 4) if shard.owner(n) is None and n != target)
    _execute(
        cluster,
        (
            BeginCopy(shard_id=shard.id, source=source, target=target),
            SetOwnerStatus(shard_id=other.id, node_id=leaving, status=OwnerStatus.LEAVING),
            AddNode(host="idle:1", cluster_id=1, epoch=1),
            join_node("member:1", KNOWN),
            UpdateNode(node_id=8, state=NodeState.DRAINING),
            join_node("removed:1", REMOVED),
            BeginNodeRemoval(node_id=9),
            FinishNodeRemoval(node_id=9),
            *(
                FailOwner(shard_id=failed.id, node_id=owner.node_id, reason="disk", force=True)
                for failed, owner in ((lost, lost.owners[0]), (lost, lost.owners[1]), (degraded, degraded.owners[0]))
            ),
            # The imported node is visible and owns nothing. The imported shard is not visible yet; node 5 owns it.
            begin_import(owner=5),
            load_import(5, NOW),
            publish_node(),
            # Plan 1 is running: one move has finished copying, one waits, and one is copying. Plan 2 is proposed and
            # conflicts with plan 1. Plan 3 is being aborted. Plan 4 is drafting.
            create_plan(
                Move(other.id, leaving, source),
                Move(other.id, 0, IDLE_NODE),
                Move(shard.id, 0, target),
                subjects=(leaving,),
            ),
            StartPlan(plan_id=1),
            create_plan(Move(shard.id, source, target)),
            create_plan(Move(shard.id, 0, IDLE_NODE)),
            StartPlan(plan_id=3),
            AdvanceMove(plan_id=3, number=0),
            AbortPlan(plan_id=3),
            CreatePlan(kind=PlanKind.REBALANCE, total=MOVES_PER_PAGE + 1, moves=encode_moves(MANY_MOVES)),
            # Plan 5 removes failed copies, one of them of a shard that nobody serves. Plan 6 can start to remove the
            # imported node, and plan 7 can finish the removal of node 5.
            create_plan(Move(lost.id, lost.owners[0].node_id, 0), Move(degraded.id, degraded.owners[0].node_id, 0)),
            StartPlan(plan_id=5),
            create_plan(subjects=(IMPORTED,), remove_subjects=True),
            create_plan(subjects=(5,), remove_subjects=True),
            StartPlan(plan_id=7),
            # Plan 8 moves a shard to a node that is draining. The other shard of that group has no owners.
            create_plan(Move(moved.id, moved.owners[0].node_id, 8)),
            StartPlan(plan_id=8),
            *(
                RemoveOwner(shard_id=ownerless.id, node_id=owner.node_id, force=True, reason="gone", allow_last=True)
                for owner in ownerless.owners
            ),
        ),
    )
    _create_full_groups(cluster)
    confirmation = _drop_unseen(cluster)
    requests = (
        (confirmation, CreateDatabase(name="dropped"), SetNodeKind(node_id=8, runs_no_queries=True, has_rows=True)),
        (CreateShardGroup(database="sized", at=NOW + 2 * DAY),),
        (AlterPolicy(database="sized", name="autogen", shard_size=0, max_size=15 * 10**5),),
        (ExpireBySize(now=NOW, database="sized", policy="autogen"),),
        (AlterPolicy(database="sized", name="autogen", max_size=0, node_selector={"zone": "a"}),),
        (AlterPolicy(database="sized", name="autogen", move_after="7d", move_to={"zone": "b"}),),
        *((command,) for command in _commands(shard.id, other.id, source, target, another, leaving)),
        *((command,) for command in _commands_on_failed_copies(lost.id, degraded.id, degraded.owners[1].node_id)),
        *((AssignOwner(shard_id=ownerless.id, node_id=node_id),) for node_id in (IDLE_NODE, IMPORTED)),
        (MarkShardDropped(shard_id=ownerless.id),),
        *((RetargetMoves(plan_id=8, targets=((0, node_id),)),) for node_id in (0, IMPORTED)),
        (
            MarkMissedWrites(node_id=target, marks=((shard.id, 1, source),), reason="silent"),
            BeginCatchUp(shard_id=shard.id, source=source, target=target),
        ),
        (UndrainNode(node_id=8), AdvanceMove(plan_id=8, number=0)),
        _give_up_damage(degraded.id, degraded.owners[1].node_id),
        *BATCHES,
    )
    return Base(cluster, list_snapshot(cluster), requests)


def _execute(cluster: LocalCluster, commands: Sequence[Command]) -> None:
    for command in commands:
        submission = Submission(command)
        run_interleaved(cluster, list_snapshot(cluster), [submission])
        assert submission.outcome_name == "changed", submission


def _drop_unseen(cluster: LocalCluster) -> ConfirmDrops:
    """Returns the command that frees the name of the database ``dropped``."""
    gates = (SetGateUse(node_id=node_id, uses_gate=True) for node_id in (2, 3, 4))
    _execute(
        cluster, (*gates, CreateDatabase(name="dropped", replicas=9), CreateShardGroup(database="dropped", at=NOW))
    )
    _execute(cluster, (DropDatabase(name="dropped"),))
    return ConfirmDrops(node_id=2, drop_ids=tuple(list_snapshot(cluster).tables.drops))


def _create_full_groups(cluster: LocalCluster) -> None:
    """Creates three groups whose shards exceed the shard size of their policy."""
    _execute(cluster, (CreateDatabase(name="sized", shards_per_group=1, shard_size=parse_size("1000B")),))
    for weeks_ago in range(3):
        _execute(cluster, (CreateShardGroup(database="sized", at=NOW - weeks_ago * 7 * DAY),))
    groups = list(list_snapshot(cluster).policy("sized").groups())
    shards = [shard for group in groups for shard in group.shards]
    for node_id in {shard.owners[0].node_id for shard in shards}:
        sizes = {shard.id: 10**6 for shard in shards if shard.owner(node_id)}
        _execute(cluster, tuple(ReportSizes.split(node_id, 1, [0], sizes)))


def _commands_on_failed_copies(lost: int, degraded: int, last: int) -> tuple[Command, ...]:
    """No owner serves the shard ``lost``. Only the node ``last`` serves the shard ``degraded``."""
    return (
        AdvanceMove(plan_id=5, number=0),
        AdvanceMove(plan_id=5, number=1),
        AbortPlan(plan_id=5),
        FailOwner(shard_id=degraded, node_id=last, reason="disk", force=True),
        RemoveOwner(shard_id=degraded, node_id=last, force=True, reason="gone", allow_last=True),
        BeginCopy(shard_id=degraded, source=last, target=IDLE_NODE),
    )


def _give_up_damage(degraded: int, last: int) -> tuple[Command, ...]:
    """A batch, because each of these commands needs the one before it."""
    return (
        ReportDamage(shard_id=degraded, node_id=last, reason="bad row"),
        AcceptDamage(shard_id=degraded, node_id=last),
        ReportHealingProblem(shard_id=degraded, node_id=last, problem="no room"),
        EndDamage(shard_id=degraded, node_id=last, attempt=0),
        AddHolder(shard_id=degraded, node_id=IDLE_NODE, epoch=1),
        EndPull(shard_id=degraded, node_id=last, holder=IDLE_NODE, epoch=1, attempt=0, lost_at=NOW),
        ReportDamagedLeftovers(shard_id=degraded, node_id=IDLE_NODE),
    )


def _commands(shard: int, other: int, source: int, target: int, another: int, leaving: int) -> tuple[Command, ...]:
    """Commands with the ids of shards and nodes.

    ``target`` is copying ``shard`` from ``source``. ``another`` does not own it. ``leaving`` is leaving ``other``.
    """
    second = next(owner for owner in (1, 2, 3, 4) if owner not in {source, target, another})
    return (
        CreateDatabase(name="new"),
        CreateDatabase(name="new", replicas=3),
        CreateDatabase(name="metrics"),
        DropDatabase(name="metrics"),
        DropDatabase(name="empty"),
        CreatePolicy(database="metrics", name="new", duration=Duration(DAY), replicas=1),
        CreatePolicy(database="metrics", name="new", duration=Duration(DAY), replicas=1, default=True),
        CreatePolicy(database="empty", name="new", duration=Duration(DAY), replicas=1),
        AlterPolicy(database="metrics", name="long", new_name="new"),
        AlterPolicy(database="metrics", name="autogen", new_name="old"),
        AlterPolicy(database="metrics", name="autogen", replicas=1, group_duration=Duration(2 * HOUR)),
        AlterPolicy(database="metrics", name="long", duration=Duration(DAY), default=True),
        DropPolicy(database="metrics", name="long"),
        DropPolicy(database="metrics", name="autogen"),
        SetDefaultPolicy(database="metrics", name="long"),
        CreateShardGroup(database="metrics", at=NOW + 20 * HOUR),
        CreateShardGroup(database="metrics", policy="autogen", at=NOW + 20 * HOUR + 1),
        CreateShardGroup(database="metrics", policy="autogen", at=NOW + 9 * HOUR + 90),
        CreateShardGroup(database="metrics", policy="autogen", at=NOW),
        CreateShardGroup(database="metrics", policy="long", at=NOW),
        DeleteShardGroup(group_id=1),
        DeleteShardGroup(group_id=3),
        PrecreateShardGroups(until=NOW + 3 * HOUR),
        TruncateShardGroups(at=NOW + 60, database="metrics", force=True),
        PruneShardGroups(deleted_before=NOW + 1),
        AddNode(host="g:1", cluster_id=2, epoch=2),
        AddNode(host="a:1", cluster_id=2, epoch=2),
        AddNode(host="f:1", cluster_id=2, epoch=2),
        join_node("g:1", UNKNOWN),
        join_node("g:1", ANOTHER),
        join_node("a:1", UNKNOWN, labels={"zone": "a"}),
        join_node("a:1", KNOWN),
        join_node("g:1", KNOWN, node_id=8),
        join_node("f:1", REMOVED),
        UpdateNode(node_id=8, host="g:1"),
        BeginNodeRemoval(node_id=8),
        BeginNodeRemoval(node_id=1),
        UpdateNode(node_id=2, host="g:1"),
        UpdateNode(node_id=target, state=NodeState.DRAINING),
        UpdateNode(node_id=5, state=NodeState.JOINED),
        DrainNode(node_id=target),
        UndrainNode(node_id=8),
        RecordDowntime(node_id=8),
        AdjustReplicas(),
        UndrainNode(node_id=leaving),
        LabelNode(node_id=8, labels={"rack": "7"}, without=("zone",)),
        SetNodeWeight(node_id=8, weight=2.5),
        BeginNodeRemoval(node_id=another),
        BeginNodeRemoval(node_id=source),
        FinishNodeRemoval(node_id=5),
        BeginCopy(shard_id=shard, source=source, target=another),
        BeginCopy(shard_id=other, source=leaving, target=source),
        BeginCopy(shard_id=other, source=leaving, target=second),
        FinishCopy(shard_id=shard, node_id=target, attempt=1),
        ForgetFailedCopies(shard_id=shard, node_id=target, attempt=1),
        CancelCopy(shard_id=shard, node_id=target),
        FailOwner(shard_id=shard, node_id=target, reason="disk"),
        FailOwner(shard_id=shard, node_id=source, reason="disk"),
        FailOwner(shard_id=shard, node_id=second, reason="disk"),
        MarkMissedWrites(node_id=source, marks=((shard, 0, second),), reason="silent"),
        MarkMissedWrites(node_id=target, marks=((shard, 1, source), (other, 0, leaving)), reason="silent"),
        ReportDamage(shard_id=shard, node_id=source, reason="bad row"),
        ReportDamage(shard_id=shard, node_id=second, reason="bad row"),
        ReportHandOver(shard_id=shard, node_id=1, sent=((2, 5),)),
        ReportLeftovers(node_id=2, epoch=1, shards=((910,),), delete_at=(NOW,), problems=("",), grace=DAY),
        DeleteLeftovers(node_id=1, epoch=1, shard_ids=(910,)),
        DiscardShardFiles(shard_id=911, node_id=1, epoch=1),
        StartMaintenance(node_id=8, duration="1h"),
        EndMaintenance(node_id=8),
        PauseJob(name="means"),
        ResumeJob(name="means"),
        SetGateUse(node_id=8, uses_gate=True),
        SetOwnerStatus(shard_id=shard, node_id=target, status=OwnerStatus.ACTIVE),
        SetOwnerStatus(shard_id=other, node_id=leaving, status=OwnerStatus.ACTIVE),
        RemoveOwner(shard_id=other, node_id=leaving),
        RemoveOwner(shard_id=shard, node_id=source, force=True, reason="gone"),
        RemoveOwner(shard_id=shard, node_id=second, force=True, reason="gone"),
        create_plan(Move(shard, 0, another)),
        AddPlanMoves(plan_id=4, page=1, moves=encode_moves([Move(999, 1, 2)])),
        StartPlan(plan_id=2),
        PausePlan(plan_id=1),
        AbortPlan(plan_id=1),
        AbortPlan(plan_id=2),
        AbortPlan(plan_id=4),
        FinishPlan(plan_id=1),
        FinishPlan(plan_id=3),
        NotePlan(plan_id=1, note="disk"),
        AdvanceMove(plan_id=1, number=0),
        AdvanceMove(plan_id=1, number=1),
        AdvanceMove(plan_id=3, number=0),
        CreateContinuousQuery(database="metrics", name="new", query=QUERY),
        CreateContinuousQuery(database="empty", name="new", query="select 2"),
        DropContinuousQuery(database="metrics", name="q"),
        CreateSubscription(
            database="metrics", policy="autogen", name="new", mode=SubscriptionMode.ANY, destinations=("udp://h:1",)
        ),
        CreateSubscription(database="metrics", name="new", mode=SubscriptionMode.ALL, destinations=("udp://h:1",)),
        DropSubscription(database="metrics", policy="autogen", name="s"),
        SetRecord(database="metrics", name="new", text="1", if_version=0),
        SetReadOnly(read_only=True),
        CreateUser(name="new", password_hash=HASH),
        CreateUser(name="new", password_hash=HASH, admin=True),
        DropUser(name="bob"),
        SetPassword(name="bob", password_hash=HASH),
        SetAdmin(name="bob", admin=True),
        GrantPrivilege(user="bob", database="metrics", privilege=Privilege.READ),
        GrantPrivilege(user="bob", database="empty", privilege=Privilege.READ),
        RevokePrivilege(user="bob", database="metrics", privilege=Privilege.WRITE),
        InitCluster(cluster_id=2, epoch=2),
        AcceptRestore(epoch=3, generation=1000, highest={}, counters={}),
        AnnounceRestore(epoch=1, lost_epochs=(1,), generation=900, highest={"shard": 900}),
        CompleteRestore(epoch=3, lost_epochs=(4,), generation=900, highest={}, reserved={}, counters={}),
        UpgradeSchema(version=SCHEMA_VERSION + 1),
        RaiseLedgerFloor(floor=5),
        HoldCluster(epoch=1),
        ReleaseCluster(epoch=1),
        ReportFiles(node_id=1, epoch=1, kept=(900, 901)),
        ReleaseFiles(node_id=1, epoch=1, shard_ids=(900,)),
        ExpireShardGroups(now=NOW + 31 * DAY, most=2),
        UntruncateShardGroups(group_ids=(4,)),
        StartPlan(plan_id=6),
        FinishPlan(plan_id=7),
        FinishNodeRemoval(node_id=IDLE_NODE),
        begin_import(owner=1, import_id=2),
        load_import(5, NOW),
        publish_user(),
        publish_database(),
        AbortImport(import_id=1),
        DropDatabase(name="imported"),
        CreateDatabase(name="imported"),
        BeginNodeRemoval(node_id=IMPORTED),
        UndrainNode(node_id=5),
    )


BATCHES: tuple[tuple[Command, ...], ...] = (
    (BeginNodeRemoval(node_id=IMPORTED), FinishNodeRemoval(node_id=IMPORTED)),
    (UpdateNode(node_id=5, state=NodeState.JOINED), BeginNodeRemoval(node_id=5), FinishNodeRemoval(node_id=5)),
    (StartPlan(plan_id=6), FinishPlan(plan_id=6)),
    (DeleteRecord(name="r"), SetRecord(database="metrics", name="new", text="2")),
    (AbortImport(import_id=1), AbortImport(import_id=1)),
    (
        AcceptRestore(epoch=5, generation=1000, highest={}, counters={}),
        RecallNode(node_id=2, epoch=5, host="b:1"),
        DoubtShard(shard_id=1, node_id=1, epoch=5, is_freed=True),
        ReportShortfall(shard_id=1, node_id=1, epoch=5),
    ),
    (DropDatabase(name="metrics"), CreateDatabase(name="metrics", replicas=3)),
    (CreateDatabase(name="new"), CreateShardGroup(database="new", at=NOW)),
    (DeleteShardGroup(group_id=1), CreateShardGroup(database="metrics", at=NOW)),
    (CreateShardGroup(database="metrics", at=NOW + 20 * HOUR), BeginNodeRemoval(node_id=IDLE_NODE)),
    (
        AlterPolicy(database="metrics", name="autogen", new_name="old"),
        CreatePolicy(database="metrics", name="autogen", duration=Duration(DAY), replicas=1, default=True),
    ),
    (
        GrantPrivilege(user="bob", database="empty", privilege=Privilege.READ),
        DropUser(name="bob"),
        CreateUser(name="bob", password_hash=HASH),
    ),
    (
        BeginDeletion(database="metrics", policy="autogen", series=1, values=40, shards=2),
        FinishDeletion(database="metrics", policy="autogen", series=1, values=40, shards=2),
        RecordProblem(kind="full", since=1, node_ids=(1,)),
    ),
    # The number of pairs grows with the square of the requests, so commands for the same record share one.
    (
        CountStart(node_id=1, starts=2, checks_files=True, deletes_points=True),
        RequestFileCheck(node_id=1),
        RaiseStartCount(node_id=1, count=3),
        CountWithoutPush(node_id=1, count=2),
        ReportDoubts(node_id=1, has_all_shards=True),
        RecordStart(node_id=1, start_id=8, stopped_id=7),
        RequestVerification(node_id=1, shard_ids=(2,)),
    ),
    (
        AnswerVerification(node_id=1, epoch=1, request=1, done=1),
        AnswerFileCheck(node_id=1, request=1),
        ReportFinding(node_id=1, epoch=1, shard_id=1, at=NOW, lacking=2, sent_rows=900),
        ReportVerified(node_id=1, epoch=1, revision=1, at=NOW, spans=((1, 3, NOW),)),
        ReportSizes(node_id=1, epoch=1, pages=(0, 1), shards=(1,), sizes=(4096,)),
    ),
)
