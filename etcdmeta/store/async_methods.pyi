# Written by scripts/gen-async-stub from the methods of MetaStore. Do not edit.

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, overload

from etcdmeta.cache.config import DEFAULT_RECONNECT_DELAY
from etcdmeta.commands.base import Command, PreparedTransaction
from etcdmeta.consensus.base import MemberStatus
from etcdmeta.consensus.leased_key import Fence
from etcdmeta.errors import EtcdMetaError
from etcdmeta.influxql.results import StatementResult
from etcdmeta.model.byte_sizes import AnySize
from etcdmeta.model.custom_records import CustomRecord
from etcdmeta.model.entities import ClusterRecord, ContinuousQuery, Node, Shard, ShardGroup, Subscription, User
from etcdmeta.model.plans import MovePlan, PlanLimits
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.states import AnyOwnerStatus, AnyPrivilege, AnySubscriptionMode, NodeState, Privilege
from etcdmeta.model.times import AnyTime
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.store.arguments import AnyDuration
from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.store.leases import DEFAULT_LEASE_SECONDS, NamedLease
from etcdmeta.store.ledger import HistoryEntry, PruneResult, TouchedKey
from etcdmeta.store.local_cache import Freshness
from etcdmeta.store.metastore import MetaStore
from etcdmeta.store.operations import Outcome
from etcdmeta.store.record_methods import M, PlainJson
from etcdmeta.threads import Threads

class AsyncMethods:
    """Base class of `AsyncMetaStore`."""

    sync: MetaStore
    _threads: Threads
    @classmethod
    def open(
        cls,
        endpoints: str | Iterable[str] = "localhost:2379",
        *,
        cluster: str = "default",
        timeout: float = 5.0,
        user: str | None = None,
        password: str | None = None,
        password_file: str | Path | None = None,
        cacert: str | None = None,
        cert: str | None = None,
        key: str | None = None,
        token_file: str | Path | None = None,
        actor: str | None = None,
        max_age: float | None = None,
        cache_file: str | Path | None = None,
        wait: bool = True,
        sync: bool = True,
        reconnect_delay: float = DEFAULT_RECONNECT_DELAY,
    ) -> AbstractAsyncContextManager[AsyncMetaStore]:
        """Connect to a cluster, and wait until its metadata is loaded.

        ``endpoints``: where to connect to:

        - ``host:port`` of etcd members, separated by commas; ``https://host:port`` for TLS;
        - ``agent://host:port`` of agents, which read and commit for this store; ``agents://`` for TLS;
        - ``local://``: a new cluster in this process, without etcd.

        ``cluster``: name of the cluster; one etcd can hold several. ``timeout``: default for all calls, in seconds.
        ``user``, ``password``: of etcd. ``password_file``: in place of ``password``; it is read again when etcd
        refuses the password. ``cacert``, ``cert``, ``key``: PEM files. ``token_file``: a node's token, for
        agents on loopback that ask for one. ``actor``: the author that the history names. ``max_age``: `snapshot`
        raises `TooStale` if the local copy is older, in seconds. ``cache_file``: keeps the metadata on disk, so that
        the store can open while etcd is unreachable. ``wait`` False: return at once; `freshness` shows the state, and
        calls with a ``timeout`` wait for the first snapshot.

        ``sync``: follow etcd's member list, so that members can be replaced; False uses only ``endpoints``.
        ``reconnect_delay``: the longest pause between two attempts to reach etcd or an agent again, in seconds.

        Raises `InvalidAddress`, `InvalidName`, `Unavailable`, `AccessRefused`, `SchemaTooNew`, `ClusterDestroyed`.
        """

    def snapshot(self) -> Snapshot:
        """The latest snapshot of the metadata, from memory. `freshness` says how old it is.

        Raises `TooStale` if it is older than the store's ``max_age``, `StoreClosed`, `ForkedProcess`.
        """

    def latest(self) -> Snapshot:
        """Like `snapshot`, but ignores ``max_age``."""

    def freshness(self) -> Freshness:
        """The state and age of the local cache, and its problem, if there is one."""

    def counters(self) -> dict[str, int]:
        """Counters of reconnects and faults since the store was opened. See `FollowerCounters`."""

    async def wait_live(self, timeout: float | None = None) -> None:
        """Wait until the local cache is current and follows etcd. Otherwise raises the problem that prevents it."""

    async def execute(
        self,
        command: Command,
        *,
        timeout: float | None = None,
        operation_id: str | None = None,
        fence: Fence | None = None,
    ) -> Outcome:
        """Commit one command. Returns when the local cache shows the result.

        ``operation_id``: a UUIDv7 from `etcdmeta.new_operation_id`. It makes the call repeatable: if the same id is
        submitted again, the command is not executed again, and the stored outcome is returned. ``fence``: commit only
        while this leader lock or liveness key is held; otherwise raises `Fenced`.

        Raises the refusals of the command, such as `DatabaseExists`. They are based on current data and final. If etcd
        did not answer, raises `OutcomeUnknown` with the operation id: see `outcome`. If a signal handler raises an
        exception (Ctrl-C), only the waiting ends; a note of the exception names the operation.
        """

    async def execute_all(
        self,
        commands: Sequence[Command],
        *,
        timeout: float | None = None,
        fence: Fence | None = None,
        operation_id: str | None = None,
    ) -> tuple[Outcome, ...]:
        """Commit several commands in one transaction: either all of them or none.

        Each command sees the result of those before it. ``operation_id`` is that of the first command, and makes the
        whole call repeatable, as in `execute`. Raises `CommandTooLarge` if they exceed the limits of a transaction.
        """

    async def plan(self, command: Command, *, timeout: float | None = None) -> PreparedTransaction:
        """What a command would compare and write now, without writing anything.

        New records have the ids that would come next, but no ids are reserved. Raises the refusals of the command.
        """

    async def outcome(self, operation_id: str, *, timeout: float | None = None) -> Outcome | None:
        """How an operation ended, to be asked after the call that executed it has failed.

        None means: nothing that was submitted under this id so far was committed, and nothing of it ever will be.
        Raises `OutcomeUnknown` if the ledger has no entry of the operation: it may still be on its way.
        """

    async def verify_password(self, name: str, password: str, *, timeout: float | None = None) -> bool:
        """Whether this is the user's password. Reads the hash from etcd, because no cache contains it.

        Returns False for an unknown user, after the same time. Raises `Unavailable`.
        """

    async def query(
        self,
        text: str,
        *,
        database: str = "",
        parameters: Mapping[str, object] | None = None,
        timeout: float | None = None,
    ) -> list[StatementResult]:
        """Execute InfluxQL statements about metadata, such as ``SHOW DATABASES``, and return a result for each.

        ``database``: for statements that name none. ``parameters``: the values for ``$name``; a name is given as
        ``{"identifier": name}``. ``timeout``: seconds for each request to etcd.

        Raises `InvalidQuery` before anything is executed, or the error of the first statement that fails. The
        statements before that one stay committed; a note of the error says which one it was.
        """

    async def acquire_lease(
        self, name: str, holder: str, *, ttl: int = DEFAULT_LEASE_SECONDS, timeout: float | None = None
    ) -> NamedLease:
        """Take a lease for ``ttl`` seconds, or renew it if ``holder`` has it. A renewal keeps the first ``ttl``.

        ``holder`` must differ between all who compete, as the addresses of nodes do. Nothing renews the lease in the
        background, and it outlasts this store. An election in etcd prolongs it, but not for a store that keeps asking:
        that store gets the lease ``ttl`` seconds and 1 % after it was first refused, unless the holder renews.

        Raises `LeaseHeld` if another holder has it; `InvalidName`, `InvalidDuration`, `NotInitialised`, `Unavailable`.
        """

    async def release_lease(self, lease: NamedLease, *, timeout: float | None = None) -> None:
        """End a lease early. Does nothing if it has ended, even if it was taken again since. Raises `Unavailable`."""

    async def history(
        self,
        *,
        limit: int | None = 50,
        operation_id: str | None = None,
        actors: Collection[str] | None = None,
        commands: Sequence[str] = (),
        since: int | None = None,
        until: int | None = None,
        touching: Sequence[TouchedKey] = (),
        timeout: float | None = None,
        with_sizes: bool = True,
        with_routine: bool = True,
    ) -> list[HistoryEntry]:
        """The newest ``limit`` operations that match all filters, oldest first.

        ``operation_id``: only this operation. The other filters are explained in `HistoryFilter`; `touched_keys`
        creates the values for ``touching``. Only the newest 200 entries have a generation. Raises `Unavailable`.
        """

    async def snapshot_at(self, generation: int, *, timeout: float | None = None) -> Snapshot:
        """The snapshot of an earlier generation, including the liveness of nodes at that time.

        Raises `HistoryCompacted`, which names the oldest generation that etcd still has; `InvalidInput` for a
        generation in the future; `NotFound` for one that a restore of etcd has lost; `Unavailable`.
        """

    async def generation_time(self, snapshot: Snapshot, *, timeout: float | None = None) -> int | None:
        """When the snapshot's generation was issued, in nanoseconds since 1970, by the clock of its author.

        None if its ledger entry was pruned. Raises `Unavailable`.
        """

    async def owner_history(self, shard_id: int, *, timeout: float | None = None) -> list[HistoryEntry]:
        """The operations that changed a shard's group, oldest first, with the shard's owners after each.

        Reaches back as far as the ledger: at least 30 days. Raises `ShardNotFound`, `Unavailable`.
        """

    async def members(self, *, timeout: float | None = None) -> dict[str, MemberStatus | EtcdMetaError]:
        """The status of the member at each endpoint, or the error if it does not answer."""

    async def release_cluster(self, *, timeout: float | None = None) -> Outcome:
        """End the hold after a restore: plans, repair and retention continue. Files that nodes keep stay."""

    async def release_files(self, node_id: int, shard_ids: Sequence[int], *, timeout: float | None = None) -> Outcome:
        """Let a node delete files that it keeps, see `files_after_restore_rules`. Raises `NotFound`."""

    async def set_read_only(self, read_only: bool, *, timeout: float | None = None) -> Outcome:
        """Refuse all writes to the cluster, by any client, or allow them again."""

    async def prune_ledger(
        self, *, timeout: float | None = None, fence: Fence | None = None, now: int | None = None
    ) -> PruneResult:
        """Delete ledger entries that are older than 30 days, and in a large cluster also the nodes' routine reports.

        The newest 50,000 entries stay, and so do some older ones: see `etcdmeta.store.ledger_pruning`.
        If the call is interrupted, the next one continues. ``now``: the time to compare with, in nanoseconds since
        1970; by default that of the store's clock, or of the agent's if an agent commits for this store.
        """

    async def accept_restore(
        self, *, id_margin: int | None = None, generation: int = 0, timeout: float | None = None
    ) -> Outcome:
        """Accept the data of a restored etcd and allow writes again, for all stores. It begins a new epoch.

        New ids begin ``id_margin`` above the highest that etcd, this store or an agent knows. By default, the margin
        grows with the age of the restored epoch. The next generation is higher than any that they know, and than
        ``generation``. The cluster is held until an operator releases it, and a read-only flag that an operator had set
        stays.
        """

    async def create_database(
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

    async def drop_database(self, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a database and everything in it, in one transaction. Raises `DatabaseNotFound`."""

    async def create_policy(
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

    async def alter_policy(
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

    async def drop_policy(self, database: str, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a retention policy with its shard groups and subscriptions. Raises `PolicyNotFound`."""

    async def set_default_policy(
        self, database: str, name: str, *, force: bool = False, timeout: float | None = None
    ) -> Outcome:
        """Make this the policy for reads and writes that name none. Raises `PolicyNotFound`, `DropNotSeen`.

        For ``force``, see `create_policy`.
        """

    async def create_shard_group(
        self, database: str, policy: str, at: AnyTime, *, timeout: float | None = None
    ) -> ShardGroup:
        """The shard group for the time ``at``. It is created if there is none.

        If many clients ask at once, one group is created and all of them get it. Raises `NodesRequired`, `InvalidTime`,
        `PolicyNotFound`.
        """

    async def delete_shard_group(self, group_id: int, *, timeout: float | None = None) -> Outcome:
        """Mark a shard group as deleted. `prune_shard_groups` deletes its record later."""

    async def precreate_shard_groups(
        self, until: AnyTime, *, database: str | None = None, timeout: float | None = None
    ) -> tuple[Outcome, ...]:
        """Create the successor of each shard group that ends by ``until``."""

    async def truncate_shard_groups(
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

    async def prune_shard_groups(self, deleted_before: AnyTime, *, timeout: float | None = None) -> tuple[Outcome, ...]:
        """Delete the records of shard groups that were marked as deleted before a time."""

    async def create_continuous_query(
        self, database: str, name: str, query: str, *, timeout: float | None = None
    ) -> ContinuousQuery:
        """Store a continuous query, or return the existing one if its text is the same (ignoring case, as in
        InfluxDB 1.x). Running it is the database's job, and the reference node does not run it.
        """

    async def drop_continuous_query(self, database: str, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a continuous query. Raises `NotFound` if there is none with this name."""

    async def create_subscription(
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

    async def drop_subscription(
        self, database: str, policy: str, name: str, *, timeout: float | None = None
    ) -> Outcome:
        """Drop a subscription. Raises `SubscriptionNotFound`."""

    async def set_record(
        self,
        name: str,
        value: Any,
        *,
        database: str = "",
        if_version: int | None = None,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Store a pydantic model or plain JSON under a name, for a database or for the cluster.

        ``if_version``: the record must have this version; with 0, it must not exist. Plain JSON replaces
        whatever is stored. A model does so only if it passes the check of `CustomRecord.merge`.

        Returns the record as this call has written it. Raises `RecordChanged`, `RecordUnreadable`, `DatabaseNotFound`,
        `InvalidInput`, `TooManyRecords`, and the errors of `execute`.
        """

    @overload
    async def update_record(
        self,
        name: str,
        change: Callable[[M], M],
        *,
        model: type[M],
        default: M | PlainJson | None = None,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Read a custom record, and store what ``change`` returns for its value. Repeats both after a conflict.

        ``change`` gets its own copy of the value, or of ``default`` if the record does not exist. That is an instance
        of ``model``, or of the model of ``default``, or plain JSON without either. If the value stays the same,
        nothing is committed. Otherwise a model must pass the check of `CustomRecord.merge`.

        ``timeout`` holds for each request, and no attempt begins after it. Raises `ConflictPersists` then,
        `RecordNotFound` without a default, the errors of `set_record`, and those of ``change``.
        """

    @overload
    async def update_record(
        self,
        name: str,
        change: Callable[[M], M],
        *,
        model: None = None,
        default: M,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Read a custom record, and store what ``change`` returns for its value. Repeats both after a conflict.

        ``change`` gets its own copy of the value, or of ``default`` if the record does not exist. That is an instance
        of ``model``, or of the model of ``default``, or plain JSON without either. If the value stays the same,
        nothing is committed. Otherwise a model must pass the check of `CustomRecord.merge`.

        ``timeout`` holds for each request, and no attempt begins after it. Raises `ConflictPersists` then,
        `RecordNotFound` without a default, the errors of `set_record`, and those of ``change``.
        """

    @overload
    async def update_record(
        self,
        name: str,
        change: Callable[[Any], PlainJson],
        *,
        model: None = None,
        default: PlainJson | None = None,
        database: str = "",
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> CustomRecord:
        """Read a custom record, and store what ``change`` returns for its value. Repeats both after a conflict.

        ``change`` gets its own copy of the value, or of ``default`` if the record does not exist. That is an instance
        of ``model``, or of the model of ``default``, or plain JSON without either. If the value stays the same,
        nothing is committed. Otherwise a model must pass the check of `CustomRecord.merge`.

        ``timeout`` holds for each request, and no attempt begins after it. Raises `ConflictPersists` then,
        `RecordNotFound` without a default, the errors of `set_record`, and those of ``change``.
        """

    async def delete_record(
        self,
        name: str,
        *,
        database: str = "",
        if_version: int | None = None,
        fence: Fence | None = None,
        timeout: float | None = None,
    ) -> Outcome:
        """Delete a custom record. Raises `RecordNotFound`, `RecordChanged`, `DatabaseNotFound`."""

    async def init_cluster(self, *, timeout: float | None = None) -> ClusterRecord:
        """Initialise the cluster, or return the existing one."""

    async def add_node(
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

    async def join_node(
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

    async def update_node(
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

    async def label_node(
        self,
        node: int | str,
        labels: Mapping[str, str] | None = None,
        *,
        without: Iterable[str] = (),
        timeout: float | None = None,
    ) -> Node:
        """Set some labels of a node and remove those in ``without``. Raises `NodeNotFound`, `InvalidInput`."""

    async def set_node_weight(self, node: int | str, weight: float, *, timeout: float | None = None) -> Node:
        """Set the weight of a node, from 0.01 to 10,000. Its share of the shards is in proportion to that.

        Every node has 1 by default. No shard moves until a plan moves it. Raises `NodeNotFound`, `InvalidInput`.
        """

    async def drain_node(self, node: int | str, reason: str = "", *, timeout: float | None = None) -> Node:
        """Place no new shards on a node. Its shards stay there until a plan moves them.

        Raises `NodeNotFound`, and `TransitionRefused` if the node is being removed.
        """

    async def undrain_node(self, node: int | str, reason: str = "", *, timeout: float | None = None) -> Node:
        """Place new shards on a node again. Raises `NodeNotFound`, and `PlanConflict` if an active plan empties it."""

    async def remove_node(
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

    async def begin_copy(self, shard_id: int, source: int, target: int, *, timeout: float | None = None) -> Shard:
        """Make the node ``target`` an owner that copies the shard from ``source``.

        `finish_copy` needs the owner's ``attempt``.
        """

    async def finish_copy(self, shard_id: int, node_id: int, attempt: int, *, timeout: float | None = None) -> Shard:
        """Report that a copy is complete and on disk. The owner becomes active. Repeating this changes nothing.

        ``attempt``: that of the owner when the copy began. Raises `StaleAttempt` if this copy was cancelled, has
        failed, or has begun again.
        """

    async def fail_owner(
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

    async def cancel_copy(
        self, shard_id: int, node_id: int, *, attempt: int | None = None, timeout: float | None = None
    ) -> Outcome:
        """Remove an owner whose copy is in progress or has failed.

        ``attempt``: cancel only this copy. Raises `StaleAttempt` if the owner has another one.
        """

    async def set_owner_status(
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

    async def remove_owner(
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

    async def propose(
        self, draft: PlanDraft, *, reason: str = "", limits: PlanLimits | None = None, timeout: float | None = None
    ) -> MovePlan:
        """Store the draft of a planner as a new plan. Nothing moves before `start_plan`.

        A large plan takes one transaction for each 10,000 moves; ``timeout`` is for each of them, in seconds. If the
        call is interrupted, the plan stays in the state "drafting" and can be aborted. Raises `InvalidInput` for more
        than 200,000 moves, `NodeNotFound`, and `PlanConflict` if the draft undoes a plan that has not ended.
        """

    async def start_plan(self, plan_id: int, *, timeout: float | None = None, wait_for_space: bool = False) -> MovePlan:
        """Start a proposed plan, or resume a paused one. The service "plans" carries it out. Raises `PlanConflict`.

        Raises `PlanDoesNotFit` if the disks lack the space for a proposed plan. With ``wait_for_space`` it starts
        anyway, and the copies that do not fit wait.
        """

    async def pause_plan(self, plan_id: int, reason: str = "", *, timeout: float | None = None) -> MovePlan:
        """Start no further moves of a plan. Running copies continue. Raises `PlanConflict` if it is not running."""

    async def abort_plan(self, plan_id: int, reason: str = "", *, timeout: float | None = None) -> MovePlan:
        """End a plan early, after the service "plans" has settled the moves that have begun.

        Raises `PlanConflict` if the plan has ended.
        """

    async def finish_plan(self, plan_id: int, *, timeout: float | None = None) -> MovePlan:
        """End a plan that has no moves left. Usually the service "plans" does this.

        Raises `PlanConflict`, `NodeOwnsShards`.
        """

    async def create_user(self, name: str, password: str, *, admin: bool = False, timeout: float | None = None) -> User:
        """Create a user. Only the bcrypt hash of the password is sent and stored. Hashing takes about 50 ms.

        An existing user is returned if password and ``admin`` are the same. Otherwise raises `UserExists`.
        """

    async def set_password(self, name: str, password: str, *, timeout: float | None = None) -> Outcome:
        """Replace a user's password. Raises `UserNotFound`, `InvalidInput`."""

    async def set_admin(self, name: str, admin: bool, *, timeout: float | None = None) -> Outcome:
        """Make a user an administrator, or take that away. Grants do not change. Raises `UserNotFound`."""

    async def drop_user(self, name: str, *, timeout: float | None = None) -> Outcome:
        """Drop a user with the password. All grants end at once."""

    async def grant(
        self, user: str, database: str, privilege: AnyPrivilege, *, timeout: float | None = None
    ) -> Outcome:
        """Set a user's privilege on a database: read, write or all. Raises `UserNotFound`, `DatabaseNotFound`."""

    async def revoke(
        self, user: str, database: str, privilege: AnyPrivilege = Privilege.ALL, *, timeout: float | None = None
    ) -> Outcome:
        """Take a privilege on a database away from a user. Raises `UserNotFound`, `DatabaseNotFound`."""
