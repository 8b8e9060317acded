"""What the methods of `MetaStore` need to build their commands, in one module that they import at its first use."""

# ruff: noqa: F401
# mypy: implicit-reexport

from etcdmeta.commands.cluster import InitCluster
from etcdmeta.commands.custom_record import DeleteRecord, SetRecord, find_writer
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PrecreateShardGroups, PruneShardGroups, TruncateShardGroups
from etcdmeta.commands.hold import ReleaseCluster, ReleaseFiles
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.max_size_notices import explain_excess
from etcdmeta.commands.node import (
    AddNode,
    BeginNodeRemoval,
    DrainNode,
    FinishNodeRemoval,
    LabelNode,
    SetNodeWeight,
    UndrainNode,
    UpdateNode,
)
from etcdmeta.commands.plan import AbortPlan, AddPlanMoves, CreatePlan, FinishPlan, PausePlan, StartPlan
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.commands.shard import (
    AssignOwner,
    BeginCopy,
    CancelCopy,
    FailOwner,
    FinishCopy,
    RemoveOwner,
    SetOwnerStatus,
    require_no_last_copies,
)
from etcdmeta.commands.subscription import CreateSubscription, DropSubscription
from etcdmeta.commands.user import CreateUser, DropUser, GrantPrivilege, RevokePrivilege, SetAdmin, SetPassword
from etcdmeta.placement import choose_first_owners
