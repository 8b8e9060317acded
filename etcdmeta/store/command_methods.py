"""The methods of `MetaStore` for commands, such as ``store.create_database("metrics")``.

Each method builds a command from `etcdmeta.commands`, commits it with `MetaStore.execute`, and returns the changed
object from the local cache. So all of them raise what `MetaStore.execute` raises. Durations are given as ``"30d"``, as
`Duration`, as ``timedelta`` or in nanoseconds; times as ``datetime`` with a time zone or in nanoseconds since 1970.
``timeout`` is in seconds; by default it is that of the store. The ``notices`` of a result report side effects.

Work that is too large for one transaction (precreating, truncating and pruning shard groups, and removing a node) is
committed in several steps, each with the whole ``timeout``. If it is interrupted, the same call continues it.
"""

from __future__ import annotations

import copy
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from etcdmeta.commands.base import Command
from etcdmeta.consensus.interrupts import LazyModule
from etcdmeta.errors import (
    NodeOwnsShards,
    OwnerExists,
    OwnerNotFound,
    ShardNotFound,
    UserExists,
)
from etcdmeta.model.byte_sizes import AnySize, to_size_setting
from etcdmeta.model.durations import require_duration_unit
from etcdmeta.model.entities import ClusterRecord, ContinuousQuery, Node, Record, Shard, ShardGroup, Subscription, User
from etcdmeta.model.labels import to_node_selector
from etcdmeta.model.plans import MAX_PAGES_PER_STEP, MOVES_PER_PAGE, Move, MovePlan, PlanLimits, PlanState
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.states import (
    AnyOwnerStatus,
    AnyPrivilege,
    AnySubscriptionMode,
    NodeState,
    Privilege,
    SubscriptionMode,
)
from etcdmeta.model.times import AnyTime, to_time
from etcdmeta.quoting import quote_arguments
from etcdmeta.records.codec import encode_moves
from etcdmeta.store.arguments import AnyDuration, parse_enum, to_duration, to_move_after, to_optional_duration
from etcdmeta.store.listeners import seconds_until
from etcdmeta.store.operations import Outcome
from etcdmeta.store.passwords import hash_password
from etcdmeta.store.preparation import before_commit

if TYPE_CHECKING:
    from etcdmeta.commands import catalog as commands
    from etcdmeta.placement.layout import PlanDraft
else:
    commands = LazyModule("etcdmeta.commands.catalog")  # defining all commands takes 30 ms; many processes only read
R = TypeVar("R", bound=Record | Shard | DatabaseView | PolicyView)


class CommandMethods(ABC):
    """Base class of `MetaStore`."""

    @property
    @abstractmethod
    def actor(self) -> str: ...

    @abstractmethod
    def execute(
        self, command: Command, *, timeout: float | None = None, operation_id: str | None = None
    ) -> Outcome: ...

    @abstractmethod
    def execute_all(self, commands: Sequence[Command], *, timeout: float | None = None) -> tuple[Outcome, ...]: ...

    @abstractmethod
    def latest(self) -> Snapshot:
        """For the result of a commit. `snapshot` could raise `TooStale`, which says that nothing was changed."""

    @abstractmethod
    def read_consistent(self, timeout: float | None = None) -> Snapshot: ...

    @abstractmethod
    def _deadline(self, timeout: float | None) -> float:
        """When a call that begins now must end. A method that waits twice gives the second wait what is left."""

    @abstractmethod
    def _wait_for_snapshot(self, deadline: float) -> Snapshot:
        """Like `snapshot`, but waits while the store is starting."""

    @abstractmethod
    def verify_password(self, name: str, password: str, *, timeout: float | None = None) -> bool: ...

    # --- Databases and retention policies.

    def create_database(
        self,
        name: str,
        *,
        duration: AnyDuration | None = None,
        replicas: int | None = None,
        group_duration: AnyDuration | None = None,
        policy: str | None = None,
        shards_per_group: int | None = None,
        shard_size: AnySize | None = None,
        max_size: AnySize | None = None,
        node_selector: Mapping[str, str] | str | None = None,
        move_after: AnyDuration | None = None,
        move_to: Mapping[str, str] | str | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> DatabaseView:
        """Create a database and its default retention policy.

        The policy is named ``autogen`` and keeps data forever, unless the arguments say otherwise. If
        the database exists, it is returned, provided that the arguments match it. The name alone always does. Raises
        `InvalidName`, `DatabaseExists`. For ``replicas`` and the other settings of the policy, see `create_policy`.

        After a drop of the same name, this waits until the owners of the old shards have seen the drop. If they do not,
        it raises `DropNotSeen`. ``force`` takes the name anyway, so that they may acknowledge points that are lost.
        """
        outcome = self.execute(
            commands.CreateDatabase(
                name=name,
                policy=policy,
                duration=to_optional_duration(duration),
                replicas=replicas,
                group_duration=to_optional_duration(group_duration),
                shards_per_group=shards_per_group,
                shard_size=to_size_setting(shard_size),
                max_size=to_size_setting(max_size),
                node_selector=to_node_selector(node_selector),
                move_after=to_move_after(move_after),
                move_to=to_node_selector(move_to),
                force=force,
            ),
            timeout=timeout,
        )
        return _with_notices(self.latest().database(name), outcome)

    def drop_database(self, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a database and everything in it, in one transaction. Raises `DatabaseNotFound`."""
        return self.execute(commands.DropDatabase(name=name), timeout=timeout)

    def create_policy(
        self,
        database: str,
        name: str,
        *,
        duration: AnyDuration,
        replicas: int | None = None,
        group_duration: AnyDuration | None = None,
        default: bool = False,
        shards_per_group: int | None = None,
        shard_size: AnySize | None = None,
        max_size: AnySize | None = None,
        node_selector: Mapping[str, str] | str | None = None,
        move_after: AnyDuration | None = None,
        move_to: Mapping[str, str] | str | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> PolicyView:
        """Create a retention policy, or return the existing one if the arguments match it.

        ``duration``: how long data is kept; 0 is forever. ``replicas``: copies of each shard; by default three, or
        one for each node while there are fewer, and the number follows the nodes. ``group_duration``: the
        time range of a shard group; by default it follows from the duration. ``shards_per_group``: the number of shards
        in each new group; by default, or with 0, as many as the nodes and their weights need. ``shard_size``:
        bytes, or text such as ``"1GiB"``; new groups are then short enough that their shards stay below it.
        ``max_size``: written likewise; retention deletes the oldest groups while the policy is larger.
        ``node_selector``: labels, or text such as ``"disk=ssd"``; the copies prefer the nodes that have all of them.
        ``move_after``, ``move_to``: a duration and such labels; the service ``tiering`` moves the groups that ended so
        long ago to those nodes. ``force``: as in `create_database`, for the name of a dropped policy and for its place
        as the default. Raises `DatabaseNotFound`, `PolicyExists`, `DropNotSeen`.
        """
        outcome = self.execute(
            commands.CreatePolicy(
                database=database,
                name=name,
                duration=to_duration(require_duration_unit(duration)),
                replicas=replicas,
                group_duration=to_optional_duration(group_duration),
                default=default,
                shards_per_group=shards_per_group,
                shard_size=to_size_setting(shard_size),
                max_size=to_size_setting(max_size),
                node_selector=to_node_selector(node_selector),
                move_after=to_move_after(move_after),
                move_to=to_node_selector(move_to),
                force=force,
            ),
            timeout=timeout,
        )
        return _with_notices(self.latest().policy(database, name), outcome)

    def alter_policy(
        self,
        database: str,
        name: str,
        *,
        new_name: str | None = None,
        duration: AnyDuration | None = None,
        replicas: int | None = None,
        group_duration: AnyDuration | None = None,
        default: bool = False,
        shards_per_group: int | None = None,
        shard_size: AnySize | None = None,
        max_size: AnySize | None = None,
        node_selector: Mapping[str, str] | str | None = None,
        move_after: AnyDuration | None = None,
        move_to: Mapping[str, str] | str | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> PolicyView:
        """Change the given settings of a policy. Existing shard groups are not changed.

        With ``shards_per_group=0``, new groups again have as many shards as the nodes and their weights need. With
        ``shard_size=0``, they again last for the whole ``group_duration``.

        With a ``max_size``, retention deletes the oldest groups from its next pass on, and the nodes delete their files
        without a grace period. A policy with more than twice that size loses nothing until an operator confirms it; the
        result's ``notices`` say so. 0 turns it off.

        A ``node_selector`` replaces the old one, and ``{}`` or ``"off"`` turns it off. The ``notices`` say how many
        nodes match, and how much is misplaced. `etcdmeta.placement.plan_rebalance` plans the moves of those copies.

        A policy has both ``move_after`` and ``move_to``, or neither, so ``"off"`` for one of them turns off both. The
        ``notices`` say how many bytes will move, and whether they fit. For ``force``, see `create_policy`.
        """
        outcome = self.execute(
            commands.AlterPolicy(
                database=database,
                name=name,
                new_name=new_name,
                duration=to_optional_duration(duration),
                replicas=replicas,
                group_duration=to_optional_duration(group_duration),
                default=default,
                shards_per_group=shards_per_group,
                shard_size=to_size_setting(shard_size),
                max_size=to_size_setting(max_size),
                node_selector=to_node_selector(node_selector),
                move_after=to_move_after(move_after),
                move_to=to_node_selector(move_to),
                force=force,
            ),
            timeout=timeout,
        )
        policy = self.latest().policy(database, new_name or name)
        of_size = [] if max_size is None else commands.explain_excess(policy, time.time_ns())
        return _with_notices(policy, outcome, *of_size)

    def drop_policy(self, database: str, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a retention policy with its shard groups and subscriptions. Raises `PolicyNotFound`."""
        return self.execute(commands.DropPolicy(database=database, name=name), timeout=timeout)

    def set_default_policy(
        self, database: str, name: str, *, force: bool = False, timeout: float | None = None
    ) -> Outcome:
        """Make this the policy for reads and writes that name none. Raises `PolicyNotFound`, `DropNotSeen`.

        For ``force``, see `create_policy`.
        """
        return self.execute(commands.SetDefaultPolicy(database=database, name=name, force=force), timeout=timeout)

    # --- Shard groups.

    def create_shard_group(
        self, database: str, policy: str, at: AnyTime, *, timeout: float | None = None
    ) -> ShardGroup:
        """The shard group for the time ``at``. It is created if there is none.

        If many clients ask at once, one group is created and all of them get it. Raises `NodesRequired`, `InvalidTime`,
        `PolicyNotFound`.
        """
        outcome = self.execute(
            commands.CreateShardGroup(database=database, policy=policy, at=to_time(at)), timeout=timeout
        )
        return _with_notices(self.latest().group(int(outcome.result["group_id"])), outcome)

    def delete_shard_group(self, group_id: int, *, timeout: float | None = None) -> Outcome:
        """Mark a shard group as deleted. `prune_shard_groups` deletes its record later."""
        return self.execute(commands.DeleteShardGroup(group_id=group_id), timeout=timeout)

    def precreate_shard_groups(
        self, until: AnyTime, *, database: str | None = None, timeout: float | None = None
    ) -> tuple[Outcome, ...]:
        """Create the successor of each shard group that ends by ``until``."""
        return execute_all_steps(
            self, commands.PrecreateShardGroups(until=to_time(until), database=database), timeout=timeout
        )

    def truncate_shard_groups(
        self,
        at: AnyTime,
        *,
        database: str | None = None,
        policy: str | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> tuple[Outcome, ...]:
        """End all current shard groups at the time ``at``.

        Later points go to new groups, which are placed on the nodes that exist then. Unless each node is a
        `DatabaseNode`, this needs ``force``: others return an entry twice that is written before and after.
        """
        command = commands.TruncateShardGroups(at=to_time(at), database=database, policy=policy, force=force)
        return execute_all_steps(self, command, timeout=timeout)

    def prune_shard_groups(self, deleted_before: AnyTime, *, timeout: float | None = None) -> tuple[Outcome, ...]:
        """Delete the records of shard groups that were marked as deleted before a time."""
        return execute_all_steps(
            self, commands.PruneShardGroups(deleted_before=to_time(deleted_before)), timeout=timeout
        )

    # --- Continuous queries and subscriptions.

    def create_continuous_query(
        self, database: str, name: str, query: str, *, timeout: float | None = None
    ) -> ContinuousQuery:
        """Store a continuous query, or return the existing one if its text is the same (ignoring case, as in
        InfluxDB 1.x). Running it is the database's job, and the reference node does not run it."""
        outcome = self.execute(
            commands.CreateContinuousQuery(database=database, name=name, query=query), timeout=timeout
        )
        return _with_notices(self.latest().database(database).query(name), outcome)

    def drop_continuous_query(self, database: str, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a continuous query. Raises `NotFound` if there is none with this name."""
        return self.execute(commands.DropContinuousQuery(database=database, name=name), timeout=timeout)

    def create_subscription(
        self,
        database: str,
        policy: str,
        name: str,
        mode: AnySubscriptionMode,
        destinations: Iterable[str],
        *,
        timeout: float | None = None,
    ) -> Subscription:
        """Create a subscription: the database sends a copy of the policy's points to other servers.

        ``mode``: ANY or ALL. ``destinations``: http, https or udp URLs with host and port. Raises `SubscriptionExists`.
        """
        command = commands.CreateSubscription(
            database=database,
            policy=policy,
            name=name,
            mode=parse_enum(SubscriptionMode, mode),
            destinations=tuple(destinations),
        )
        outcome = self.execute(command, timeout=timeout)
        return _with_notices(self.latest().policy(database, policy).subscription(name), outcome)

    def drop_subscription(self, database: str, policy: str, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a subscription. Raises `SubscriptionNotFound`."""
        return self.execute(commands.DropSubscription(database=database, policy=policy, name=name), timeout=timeout)

    # --- The cluster and its nodes.

    def init_cluster(self, *, timeout: float | None = None) -> ClusterRecord:
        """Initialise the cluster, or return the existing one."""
        self.execute(commands.InitCluster(cluster_id=_random_id(), epoch=_random_id()), timeout=timeout)
        cluster = self.latest().cluster
        assert cluster is not None  # the local cache has the command that initialised it
        return cluster

    def add_node(
        self,
        host: str,
        labels: Mapping[str, str] | None = None,
        *,
        identity_hash: bytes = b"",
        weight: float | None = None,
        timeout: float | None = None,
    ) -> Node:
        """Add a node, or return the existing one with this host. The first node initialises the cluster.

        ``host``: host:port. ``weight``: see `set_node_weight`. Raises `InvalidAddress`, and `NodeExists` if the host
        belongs to a node with another identity, other labels or another weight.
        """
        command = commands.AddNode(
            host=host,
            labels=dict(labels or {}),
            identity_hash=identity_hash,
            cluster_id=_random_id(),
            epoch=_random_id(),
            weight=weight,
        )
        outcome = self.execute(command, timeout=timeout)
        return _with_notices(self.latest().node(int(outcome.result["node_id"])), outcome)

    def join_node(
        self,
        host: str,
        identity_hash: bytes,
        labels: Mapping[str, str] | None = None,
        *,
        node_id: int = 0,
        cluster_id: int = 0,
        weight: float | None = None,
        operation_id: str | None = None,
        timeout: float | None = None,
    ) -> Node:
        """Let a node join with its identity, or return as the node that it was. The first one initialises the cluster.

        ``identity_hash``: SHA-256 of the secret in the node's data directory. ``node_id`` and ``cluster_id``: what the
        node remembers of an earlier join; 0 if it has never joined. ``weight``: applied if it differs from that of the
        last join. Raises `NodeIdentityRefused`, `NodeRemoved`, `WrongCluster`, and `NodeExists` if the host belongs to
        a node with another identity.
        """
        command = join_command(host, identity_hash, labels, node_id=node_id, cluster_id=cluster_id, weight=weight)
        outcome = self.execute(command, timeout=timeout, operation_id=operation_id)
        return _with_notices(self.latest().node(int(outcome.result["node_id"])), outcome)

    def update_node(
        self,
        node: int | str,
        *,
        host: str | None = None,
        labels: Mapping[str, str] | None = None,
        state: NodeState | None = None,
        timeout: float | None = None,
    ) -> Node:
        """Change a node's address, replace its labels, or set it to joined or draining.

        Raises `NodeNotFound`, `NodeExists`.
        """
        deadline = self._deadline(timeout)
        node_id = self._wait_for_snapshot(deadline).node(node).id
        outcome = self.execute(
            commands.UpdateNode(node_id=node_id, host=host, labels=labels, state=state), timeout=seconds_until(deadline)
        )
        return _with_notices(self.latest().node(node_id), outcome)

    def label_node(
        self,
        node: int | str,
        labels: Mapping[str, str] | None = None,
        *,
        without: Iterable[str] = (),
        timeout: float | None = None,
    ) -> Node:
        """Set some labels of a node and remove those in ``without``. Raises `NodeNotFound`, `InvalidInput`."""
        deadline = self._deadline(timeout)
        node_id = self._wait_for_snapshot(deadline).node(node).id
        outcome = self.execute(
            commands.LabelNode(node_id=node_id, labels=dict(labels or {}), without=tuple(without)),
            timeout=seconds_until(deadline),
        )
        return _with_notices(self.latest().node(node_id), outcome)

    def set_node_weight(self, node: int | str, weight: float, *, timeout: float | None = None) -> Node:
        """Set the weight of a node, from 0.01 to 10,000. Its share of the shards is in proportion to that.

        Every node has 1 by default. No shard moves until a plan moves it. Raises `NodeNotFound`, `InvalidInput`.
        """
        deadline = self._deadline(timeout)
        node_id = self._wait_for_snapshot(deadline).node(node).id
        outcome = self.execute(commands.SetNodeWeight(node_id=node_id, weight=weight), timeout=seconds_until(deadline))
        return _with_notices(self.latest().node(node_id), outcome)

    def drain_node(self, node: int | str, reason: str = "", *, timeout: float | None = None) -> Node:
        """Place no new shards on a node. Its shards stay there until a plan moves them.

        Raises `NodeNotFound`, and `TransitionRefused` if the node is being removed.
        """
        deadline = self._deadline(timeout)
        node_id = self._wait_for_snapshot(deadline).node(node).id
        outcome = self.execute(commands.DrainNode(node_id=node_id, reason=reason), timeout=seconds_until(deadline))
        return _with_notices(self.latest().node(node_id), outcome)

    def undrain_node(self, node: int | str, reason: str = "", *, timeout: float | None = None) -> Node:
        """Place new shards on a node again. Raises `NodeNotFound`, and `PlanConflict` if an active plan empties it."""
        deadline = self._deadline(timeout)
        node_id = self._wait_for_snapshot(deadline).node(node).id
        outcome = self.execute(commands.UndrainNode(node_id=node_id, reason=reason), timeout=seconds_until(deadline))
        return _with_notices(self.latest().node(node_id), outcome)

    def remove_node(
        self,
        node: int | str,
        *,
        force: bool = False,
        reason: str = "",
        allow_last: bool = False,
        timeout: float | None = None,
    ) -> Node:
        """Remove a node for good. Its id is never used again.

        The node must not own any shards. With ``force`` and a ``reason`` it is removed from its shards first, one
        transaction for each. ``allow_last``: also from shards that no other node can serve. Their data is lost,
        and they get new, empty owners, as in InfluxDB. Raises `NodeNotFound`, `NodeOwnsShards`, `ServiceWouldEnd`.
        """
        deadline = self._deadline(timeout)
        snapshot = self._wait_for_snapshot(deadline)
        node_id = snapshot.node(node).id
        if not force:
            check_owns_no_shards(snapshot, node_id)
        elif not allow_last:
            commands.require_no_last_copies(snapshot, node_id)
        begun = self.execute(commands.BeginNodeRemoval(node_id=node_id), timeout=seconds_until(deadline))
        # Until now other clients could still place shards on the node. So look again at what it owns.
        owned = [shard.id for _, shard, _ in self.latest().shards_of(node_id)] if force else []
        for shard_id in owned:
            with suppress(OwnerNotFound, ShardNotFound):  # another client has removed it in the meantime
                self.execute(
                    commands.RemoveOwner(
                        shard_id=shard_id, node_id=node_id, force=True, reason=reason, allow_last=allow_last
                    ),
                    timeout=timeout,
                )
        new_owners = commands.choose_first_owners(self.latest(), set(owned)) if owned else {}
        notices = list(begun.notices)
        for shard_id, owner in new_owners.items():
            with suppress(OwnerExists, ShardNotFound):  # another client has repaired or dropped it in the meantime
                notices += self.execute(commands.AssignOwner(shard_id=shard_id, node_id=owner), timeout=timeout).notices
        outcome = self.execute(commands.FinishNodeRemoval(node_id=node_id), timeout=timeout)
        return _with_notices(self.latest().node(node_id), replace(outcome, notices=(*notices, *outcome.notices)))

    # --- Shard owners.

    def begin_copy(self, shard_id: int, source: int, target: int, *, timeout: float | None = None) -> Shard:
        """Make the node ``target`` an owner that copies the shard from ``source``.

        `finish_copy` needs the owner's ``attempt``.
        """
        outcome = self.execute(commands.BeginCopy(shard_id=shard_id, source=source, target=target), timeout=timeout)
        return _with_notices(self.latest().shard(shard_id), outcome)

    def finish_copy(self, shard_id: int, node_id: int, attempt: int, *, timeout: float | None = None) -> Shard:
        """Report that a copy is complete and on disk. The owner becomes active. Repeating this changes nothing.

        ``attempt``: that of the owner when the copy began. Raises `StaleAttempt` if this copy was cancelled, has
        failed, or has begun again.
        """
        command = commands.FinishCopy(shard_id=shard_id, node_id=node_id, attempt=attempt)
        outcome = self.execute(command, timeout=timeout)
        return _with_notices(self.latest().shard(shard_id), outcome)

    def fail_owner(
        self,
        shard_id: int,
        node_id: int,
        reason: str,
        *,
        attempt: int | None = None,
        force: bool = False,
        timeout: float | None = None,
    ) -> Shard:
        """Mark an owner as failed, because it cannot serve the shard or its copy cannot continue.

        ``attempt``: only if the owner is at this attempt; otherwise raises `StaleAttempt`. The last owner that serves
        needs ``force``; otherwise raises `ServiceWouldEnd`.
        """
        outcome = self.execute(
            commands.FailOwner(shard_id=shard_id, node_id=node_id, reason=reason, attempt=attempt, force=force),
            timeout=timeout,
        )
        return _with_notices(self.latest().shard(shard_id), outcome)

    def cancel_copy(
        self, shard_id: int, node_id: int, *, attempt: int | None = None, timeout: float | None = None
    ) -> Outcome:
        """Remove an owner whose copy is in progress or has failed.

        ``attempt``: cancel only this copy. Raises `StaleAttempt` if the owner has another one.
        """
        return self.execute(commands.CancelCopy(shard_id=shard_id, node_id=node_id, attempt=attempt), timeout=timeout)

    def set_owner_status(
        self,
        shard_id: int,
        node_id: int,
        status: AnyOwnerStatus,
        *,
        source: int | None = None,
        reason: str = "",
        force: bool = False,
        timeout: float | None = None,
    ) -> Shard:
        """Set an owner's status by hand. Raises `TransitionRefused` if the change is not allowed.

        After a copy, call `finish_copy` instead. Setting a copying owner to active proves no complete copy, so the
        shard gets a `DataLoss`: the screens then say that it may lack points.

        With ``force`` and a ``reason``, a failed owner becomes active if no other can serve. All others fail then.
        """
        outcome = self.execute(
            commands.SetOwnerStatus(
                shard_id=shard_id, node_id=node_id, status=status, source=source, reason=reason, force=force
            ),
            timeout=timeout,
        )
        return _with_notices(self.latest().shard(shard_id), outcome)

    def remove_owner(
        self,
        shard_id: int,
        node_id: int,
        *,
        force: bool = False,
        reason: str = "",
        allow_last: bool = False,
        timeout: float | None = None,
    ) -> Outcome:
        """Remove an owner from a shard. Its node may then delete the files.

        If too few copies would remain, this needs ``force`` and a ``reason``, and for the last one ``allow_last``.
        Raises `OwnerNotFound`, `ServiceWouldEnd`.
        """
        return self.execute(
            commands.RemoveOwner(shard_id=shard_id, node_id=node_id, force=force, reason=reason, allow_last=allow_last),
            timeout=timeout,
        )

    # --- After a restore

    def release_cluster(self, *, timeout: float | None = None) -> Outcome:
        """End the hold after a restore: plans, repair and retention continue. Files that nodes keep stay."""
        deadline = self._deadline(timeout)
        epoch = self._wait_for_snapshot(deadline).position.epoch
        return self.execute(commands.ReleaseCluster(epoch=epoch), timeout=seconds_until(deadline))

    def release_files(self, node_id: int, shard_ids: Sequence[int], *, timeout: float | None = None) -> Outcome:
        """Let a node delete files that it keeps, see `files_after_restore_rules`. Raises `NotFound`."""
        deadline = self._deadline(timeout)
        epoch = self._wait_for_snapshot(deadline).position.epoch
        command = commands.ReleaseFiles(node_id=node_id, epoch=epoch, shard_ids=tuple(shard_ids))
        return self.execute(command, timeout=seconds_until(deadline))

    # --- Plans: stored sets of shard moves.

    def propose(
        self,
        draft: PlanDraft,
        *,
        reason: str = "",
        limits: PlanLimits | None = None,
        timeout: float | None = None,
    ) -> MovePlan:
        """Store the draft of a planner as a new plan. Nothing moves before `start_plan`.

        A large plan takes one transaction for each 10,000 moves; ``timeout`` is for each of them, in seconds. If the
        call is interrupted, the plan stays in the state "drafting" and can be aborted. Raises `InvalidInput` for more
        than 200,000 moves, `NodeNotFound`, and `PlanConflict` if the draft undoes a plan that has not ended.
        """
        create = proposal_command(draft, self.actor, reason=reason, limits=limits)
        plan_id = int(self.execute(create, timeout=timeout).result["plan_id"])
        for begin in range(_MOVES_PER_STEP, len(draft.moves), _MOVES_PER_STEP):
            moves = _encode_step(draft.moves, begin)
            self.execute(
                commands.AddPlanMoves(plan_id=plan_id, page=begin // MOVES_PER_PAGE, moves=moves), timeout=timeout
            )
        return self.latest().plan(plan_id)

    def start_plan(self, plan_id: int, *, timeout: float | None = None, wait_for_space: bool = False) -> MovePlan:
        """Start a proposed plan, or resume a paused one. The service "plans" carries it out. Raises `PlanConflict`.

        Raises `PlanDoesNotFit` if the disks lack the space for a proposed plan. With ``wait_for_space`` it starts
        anyway, and the copies that do not fit wait.
        """
        from etcdmeta.placement.plan_space import require_space  # noqa: PLC0415 - the planners load slowly

        # `StartPlan` cannot check this, because an agent of 0.7.0 would refuse a field that overrides it.
        snapshot = self._wait_for_snapshot(self._deadline(timeout))
        if snapshot.find_plan(plan_id) is None:
            with before_commit():
                snapshot = self.read_consistent(timeout)  # Another process may just have stored the plan.
        plan = snapshot.find_plan(plan_id)
        if plan is not None and plan.state == PlanState.PROPOSED and not wait_for_space:
            require_space(snapshot, plan)
        outcome = self.execute(commands.StartPlan(plan_id=plan_id), timeout=timeout)
        return _with_notices(self.latest().plan(plan_id), outcome)

    def pause_plan(self, plan_id: int, reason: str = "", *, timeout: float | None = None) -> MovePlan:
        """Start no further moves of a plan. Running copies continue. Raises `PlanConflict` if it is not running."""
        outcome = self.execute(commands.PausePlan(plan_id=plan_id, reason=reason), timeout=timeout)
        return _with_notices(self.latest().plan(plan_id), outcome)

    def abort_plan(self, plan_id: int, reason: str = "", *, timeout: float | None = None) -> MovePlan:
        """End a plan early, after the service "plans" has settled the moves that have begun.

        Raises `PlanConflict` if the plan has ended.
        """
        outcome = self.execute(commands.AbortPlan(plan_id=plan_id, reason=reason), timeout=timeout)
        return _with_notices(self.latest().plan(plan_id), outcome)

    def finish_plan(self, plan_id: int, *, timeout: float | None = None) -> MovePlan:
        """End a plan that has no moves left. Usually the service "plans" does this.

        Raises `PlanConflict`, `NodeOwnsShards`.
        """
        outcome = self.execute(commands.FinishPlan(plan_id=plan_id), timeout=timeout)
        return _with_notices(self.latest().plan(plan_id), outcome)

    # --- Users and their privileges.

    def create_user(self, name: str, password: str, *, admin: bool = False, timeout: float | None = None) -> User:
        """Create a user. Only the bcrypt hash of the password is sent and stored. Hashing takes about 50 ms.

        An existing user is returned if password and ``admin`` are the same. Otherwise raises `UserExists`.
        """
        command = commands.CreateUser(name=name, password_hash=hash_password(password), admin=admin)
        deadline = self._deadline(timeout)
        outcome = self.execute(command, timeout=timeout)
        if not outcome.changed:
            check_same_password(self.verify_password, name, password, seconds_until(deadline))
        return _with_notices(self.latest().user(name), outcome)

    def set_password(self, name: str, password: str, *, timeout: float | None = None) -> Outcome:
        """Replace a user's password. Raises `UserNotFound`, `InvalidInput`."""
        return self.execute(commands.SetPassword(name=name, password_hash=hash_password(password)), timeout=timeout)

    def set_admin(self, name: str, admin: bool, *, timeout: float | None = None) -> Outcome:
        """Make a user an administrator, or take that away. Grants do not change. Raises `UserNotFound`."""
        return self.execute(commands.SetAdmin(name=name, admin=admin), timeout=timeout)

    def drop_user(self, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a user with the password. All grants end at once."""
        return self.execute(commands.DropUser(name=name), timeout=timeout)

    def grant(self, user: str, database: str, privilege: AnyPrivilege, *, timeout: float | None = None) -> Outcome:
        """Set a user's privilege on a database: read, write or all. Raises `UserNotFound`, `DatabaseNotFound`."""
        return self.execute(
            commands.GrantPrivilege(user=user, database=database, privilege=parse_enum(Privilege, privilege)),
            timeout=timeout,
        )

    def revoke(
        self, user: str, database: str, privilege: AnyPrivilege = Privilege.ALL, *, timeout: float | None = None
    ) -> Outcome:
        """Take a privilege on a database away from a user. Raises `UserNotFound`, `DatabaseNotFound`."""
        return self.execute(
            commands.RevokePrivilege(user=user, database=database, privilege=parse_enum(Privilege, privilege)),
            timeout=timeout,
        )


def execute_all_steps(store: CommandMethods, command: Command, timeout: float | None = None) -> tuple[Outcome, ...]:
    """Execute a workflow step by step until none is left. Each step is a commit and leaves valid metadata."""
    outcomes = [store.execute(command, timeout=timeout)]
    while outcomes[-1].more:
        command = command.next_step(outcomes[-1].result)
        outcomes.append(store.execute(command, timeout=timeout))
    return tuple(outcomes)


def proposal_command(
    draft: PlanDraft, author: str, *, reason: str = "", limits: PlanLimits | None = None
) -> commands.CreatePlan:
    """The first command of `CommandMethods.propose`, with up to 10,000 moves."""
    limits = PlanLimits() if limits is None else limits
    return commands.CreatePlan(
        kind=draft.kind,
        moves=_encode_step(draft.moves, 0),
        total=len(draft.moves),
        reason=reason,
        author=author,
        per_target=limits.per_target,
        per_source=limits.per_source,
        at_once=limits.at_once,
        subjects=tuple(draft.subjects),
        replacement=draft.replacement,
        remove_subjects=draft.remove_subjects,
        before={str(node_id): count for node_id, count in draft.before.items()},
        after={str(node_id): count for node_id, count in draft.after.items()},
        undoes=draft.undoes,
    )


def join_command(
    host: str,
    identity_hash: bytes,
    labels: Mapping[str, str] | None = None,
    *,
    node_id: int = 0,
    cluster_id: int = 0,
    weight: float | None = None,
) -> commands.JoinNode:
    """The command with which a node joins. For the arguments see `CommandMethods.join_node`."""
    return commands.JoinNode(
        host=host,
        labels=dict(labels or {}),
        identity_hash=identity_hash,
        node_id=node_id,
        expected_cluster_id=cluster_id,
        cluster_id=_random_id(),
        epoch=_random_id(),
        weight=weight,
    )


def check_owns_no_shards(snapshot: Snapshot, node_id: int) -> None:
    """Raises `NodeOwnsShards`. Call it before a removal begins: after that, the node gets no shards any more."""
    owned = [shard.id for _, shard, _ in snapshot.shards_of(node_id)]
    if not owned:
        return
    shown = ", ".join(map(str, owned[:10])) + (" …" if len(owned) > 10 else "")
    raise NodeOwnsShards(
        f"node {node_id} owns {len(owned)} of the live shards: {shown}",
        value=node_id,
        rule="a node can be removed when it owns no shards",
        remedy=f"move them with `etcdmeta node drain {node_id}`, or force the removal and give a reason",
    )


def check_same_password(verify_password: Callable[..., bool], name: str, password: str, timeout: float | None) -> None:
    """Raises `UserExists` if the existing user has another password. `CreateUser` cannot see that: it has no hashes."""
    with before_commit():
        is_same = verify_password(name, password, timeout=timeout)
    if not is_same:
        raise UserExists(
            f"user {name!r} already exists with another password",
            value=name,
            rule="creating a user again changes nothing, so the password must match the existing one",
            remedy=f"change the password with `etcdmeta user passwd {quote_arguments(name)}`, or choose another name",
        )


def _with_notices(result: R, outcome: Outcome, *others: str) -> R:
    """A copy of a record or view with the notices of a command. The original is shared with all readers."""
    result = copy.copy(result)
    object.__setattr__(result, "notices", (*outcome.notices, *others))
    return result


def _random_id() -> int:
    """A random id for a new cluster or epoch. It is never 0, which means "none"."""
    return secrets.randbits(63) + 1


_MOVES_PER_STEP = MAX_PAGES_PER_STEP * MOVES_PER_PAGE


def _encode_step(moves: Sequence[Move], begin: int) -> bytes:
    """Encode as many moves as fit into one transaction."""
    return encode_moves(moves[begin : begin + _MOVES_PER_STEP])
