"""Random commands for the clients of the campaign."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.group import CreateShardGroup, DeleteShardGroup
from etcdmeta.commands.group_maintenance import PrecreateShardGroups, PruneShardGroups, TruncateShardGroups
from etcdmeta.commands.node import AddNode, BeginNodeRemoval, FinishNodeRemoval, UpdateNode
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy, SetDefaultPolicy
from etcdmeta.commands.query import CreateContinuousQuery, DropContinuousQuery
from etcdmeta.commands.shard import BeginCopy, CancelCopy, FailOwner, FinishCopy, RemoveOwner, SetOwnerStatus
from etcdmeta.commands.user import CreateUser, DropUser, GrantPrivilege, RevokePrivilege
from etcdmeta.model.durations import Duration
from etcdmeta.model.states import NodeState, OwnerStatus, Privilege
from tests.store.worlds import DAY, HOUR

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from etcdmeta.commands.base import Command
    from etcdmeta.model.snapshot import Snapshot

HASH = b"$2a$10$" + b"." * 53


def random_command(rng: random.Random, snapshot: Snapshot) -> Command:
    """A random command. There are few objects, so that commands often conflict."""
    database, policy = f"d{rng.randrange(4)}", rng.choice(["autogen", "p", "q"])
    host, user = f"h{rng.randrange(6)}:1", f"u{rng.randrange(3)}"
    now = time.time_ns()
    at = now + rng.randrange(-3, 6) * HOUR
    groups = list(snapshot.groups())
    group = rng.choice(groups) if groups else None
    shard = rng.choice(group.shards) if group is not None else None
    owner = rng.choice(shard.owners) if shard is not None and shard.owners else None
    nodes = [node.id for node in snapshot.nodes() if node.state != NodeState.REMOVING or rng.random() < 0.2] or [1]
    target = rng.choice(nodes)
    makers: list[Callable[[], Command]] = [
        lambda: CreateDatabase(name=database, duration=Duration(DAY), replicas=2, group_duration=Duration(HOUR)),
        lambda: CreateDatabase(name=database),
        lambda: CreatePolicy(database=database, name=policy, duration=Duration(DAY), replicas=rng.randint(1, 3)),
        lambda: AlterPolicy(database=database, name=policy, new_name=rng.choice(["p", "q", "autogen"])),
        lambda: AlterPolicy(database=database, name=policy, replicas=rng.randint(1, 3)),
        lambda: SetDefaultPolicy(database=database, name=policy),
        lambda: CreateContinuousQuery(database=database, name=f"c{rng.randrange(5)}", query="select 1"),
        lambda: DropContinuousQuery(database=database, name=f"c{rng.randrange(5)}"),
        lambda: CreateUser(name=user, password_hash=HASH),
        lambda: DropUser(name=user),
        lambda: GrantPrivilege(user=user, database=database, privilege=rng.choice([Privilege.READ, Privilege.ALL])),
        lambda: RevokePrivilege(user=user, database=database),
        lambda: UpdateNode(node_id=target, state=rng.choice([NodeState.JOINED, NodeState.DRAINING])),
        lambda: PrecreateShardGroups(until=now + 2 * HOUR),
        lambda: PruneShardGroups(deleted_before=now),
        *[lambda: AddNode(host=host, cluster_id=1, epoch=1)] * 2,
        *[lambda: CreateShardGroup(database=database, policy=rng.choice(["", policy]), at=at)] * 6,
    ]
    rare: list[Callable[[], Command]] = [
        lambda: DropDatabase(name=database),
        lambda: DropPolicy(database=database, name=policy),
        lambda: TruncateShardGroups(at=at, database=database, force=True),
        lambda: BeginNodeRemoval(node_id=target),
        lambda: FinishNodeRemoval(node_id=target),
    ]
    if group is not None and shard is not None and owner is not None:
        where = {"shard_id": shard.id, "node_id": owner.node_id}
        makers += [
            *[lambda: BeginCopy(shard_id=shard.id, source=owner.node_id, target=target)] * 3,
            *[lambda: FinishCopy(**where, attempt=max(1, owner.attempt))] * 2,
            lambda: FailOwner(**where, reason="soak test"),
            lambda: CancelCopy(**where),
            lambda: SetOwnerStatus(**where, status=rng.choice([OwnerStatus.ACTIVE, OwnerStatus.LEAVING])),
            lambda: RemoveOwner(**where),
            lambda: RemoveOwner(**where, force=True, reason="soak test"),
        ]
        rare.append(lambda: DeleteShardGroup(group_id=group.id))
    return rng.choice(rare if rng.random() < 0.08 else makers)()
