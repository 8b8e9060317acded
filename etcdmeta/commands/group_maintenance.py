"""Commands for many shard groups at once, in the order of a group's life: precreate, truncate, expire and prune.

One transaction can only hold a limited number of groups (invariant I5, schemas/README.md). So each command does one
step and reports ``more`` if groups are left. The next step finds the remaining groups in the new snapshot. If another
client changed one of the groups meanwhile, the step fails and is prepared again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, ClassVar

from etcdmeta.commands.base import (
    Command,
    CommandContext,
    PreparedTransaction,
    TransactionBuilder,
    find_unreadable_keys,
    require_readable_range,
    unchanged,
)
from etcdmeta.commands.group import (
    OwnerChooser,
    add_group,
    delete_copy_progress,
    group_key,
    owner_node_ids,
    require_nodes_unchanged,
    update_group,
)
from etcdmeta.commands.hold import require_not_held
from etcdmeta.commands.node import all_nodes_have_rows
from etcdmeta.errors import InvalidInput, InvalidTime, RecordUnreadable, Refused
from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.expiry import expired_groups
from etcdmeta.model.max_size import find_boundary_group
from etcdmeta.model.names import name_nodes
from etcdmeta.model.retention import is_expired
from etcdmeta.model.snapshot import PolicyView, Snapshot
from etcdmeta.model.successors import list_deleted_successors
from etcdmeta.model.timeindex import Span
from etcdmeta.model.times import MAX_TIME, MIN_TIME, check_time, format_time
from etcdmeta.quoting import quote_text
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record

MAX_BYTES_PER_STEP = 512 * 1024
"""Size of the changed groups in one transaction: half of the limit (I5)."""


# --- Precreate

MAX_PRECREATED_PER_STEP = 20
"""New groups in one transaction. Each needs two compares and a put, and up to 32 nodes are compared, too."""

MAX_PRECREATE_AHEAD = 366 * DAY


class PrecreateShardGroups(Command):
    """Creates the next shard groups before points arrive for them.

    Each live group that ends before ``until`` gets a successor, if it has none. Expired groups get no successor, and no
    group is created that ends in the past: otherwise a single point from 1970 would lead to thousands of groups. One
    step creates one group in each policy.

    Compares and writes: those of `CreateShardGroup`, for each group.
    Result: ``group_ids``. A notice names each policy that was skipped because one of its groups is quarantined.
    Errors: `DatabaseNotFound`, `InvalidTime` (also if ``until`` is more than 366 days ahead), `NodesRequired`.
    Source: InfluxDB 1.x, PrecreateShardGroups.
    """

    NAME: ClassVar[str] = "precreate shard groups"

    until: int
    database: str | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.until)
        if self.until - context.now > MAX_PRECREATE_AHEAD:
            raise InvalidTime(
                f"cannot precreate shard groups until {format_time(self.until)}",
                value=self.until,
                rule=f"at most {MAX_PRECREATE_AHEAD // DAY} days ahead",
            )
        snapshot = context.snapshot
        found = (
            (policy, starts)
            for policy in _select_policies(snapshot, self.database)
            if (starts := _starts_to_precreate(policy, self.until, context.now))
        )
        due = list(islice(found, MAX_PRECREATED_PER_STEP + 1))
        builder, chooser = TransactionBuilder(), OwnerChooser(snapshot, context.now)
        created: list[ShardGroup] = []
        notices: list[str] = []
        more = len(due) > MAX_PRECREATED_PER_STEP
        for policy, starts in due[:MAX_PRECREATED_PER_STEP]:
            try:
                group = add_group(builder, context, policy, starts[0], chooser, is_successor=True)
            except RecordUnreadable as unreadable:
                notices.append(str(unreadable))
                continue
            created.append(group)
            more = more or len(starts) > 1 or group.end < self.until
        result = {"group_ids": [group.id for group in created]}
        if not created:
            return unchanged("no shard group is due", result, notices)
        require_nodes_unchanged(builder, snapshot, {node_id for group in created for node_id in owner_node_ids(group)})
        return builder.build(f"precreated {_format_group_count(created)}", result, more=more, notices=notices)


def _starts_to_precreate(policy: PolicyView, until: int, now: int) -> list[int]:
    """Returns a time for each successor that a live group needs, in ascending order.

    That is the group's end, or ``now`` if it has passed. A short successor at an earlier time would end in the past.
    """
    earliest = max(now - policy.group_duration, MIN_TIME)  # successors of earlier groups have already ended
    if latest := next(policy.spans_until(now), None):  # This spares the decoding of a whole window of short groups.
        earliest = max(earliest, latest.start)
    times = {
        max(group.end, now)
        for group in policy.groups_between(earliest, until)
        if group.end < min(until, MAX_TIME)
        and not is_expired(group.end, policy.duration, now)
        and policy.group_id_at(group.end) is None
        and (group.end > now or policy.find_gap(group.end).end > now)
    }
    return sorted(times)


# --- Truncate, and undo it

MAX_GROUPS_PER_STEP = 40
"""Groups that are truncated or pruned in one transaction."""

MAX_UNTRUNCATED_PER_STEP = 20


class TruncateShardGroups(Command):
    """Ends live shard groups at ``at``, so that later points go to new groups. Those are spread over all current nodes.

    A group that starts after ``at`` is truncated at its own start. Groups that end by ``at``, deleted groups and groups
    that were already truncated earlier do not change. A change needs ``force``, unless all nodes have `Node.has_rows`.

    Between two steps, a client may create a new group for the time after ``at``. It must not be truncated, too. So the
    command only changes groups that were created up to revision ``as_of``. The first step uses the revision of its
    snapshot, and `next_step` passes it on.

    Compares: ``mod(group)`` of each group. A truncation only frees time, so it need not write ``rp/P/info`` to warn
    commands that create groups.
    Writes: ``group`` of each.
    Result: ``group_ids``, ``as_of``. A notice counts quarantined groups, which are skipped.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `InvalidTime`, `Refused`.
    Source: InfluxDB 1.x, TruncateShardGroups.
    """

    NAME: ClassVar[str] = "truncate shard groups"

    at: int
    database: str | None = None
    policy: str | None = None
    as_of: int | None = None
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.at)
        snapshot = context.snapshot
        as_of = snapshot.revision if self.as_of is None else self.as_of
        policies = _select_policies(snapshot, self.database, self.policy)
        due = [
            group.model_copy(update={"truncated_at": time})
            for policy in policies
            for group in policy.groups_between(self.at, MAX_TIME)
            if (self.as_of is None or group.create_revision <= self.as_of)
            and (time := _truncation_time(group, self.at)) is not None
        ]
        step = groups_of_next_step(due)
        result = {"group_ids": [group.id for group in step], "as_of": as_of}
        notices = _quarantine_notices(snapshot, policies)
        if not step:
            return unchanged(f"no shard group extends beyond {format_time(self.at)}", result, notices)
        if not (self.force or all_nodes_have_rows(snapshot)):
            others = [node.id for node in snapshot.nodes() if not node.has_rows]
            raise Refused(
                f"cannot truncate: {name_nodes(others) or 'the nodes that join later'} may then return an entry twice, "
                "if it is written before and after the truncation",
                value=others,
                rule="only a reference node or a node from a storage class is known to return it once",
                remedy="`etcdmeta plan rebalance` also moves shards that take writes; to truncate nevertheless, add "
                "--force, or force=True in Python",
            )
        builder = TransactionBuilder()
        for group in step:
            update_group(builder, group)
        return builder.build(
            f"truncated {_format_group_count(step)} at {format_time(self.at)}",
            result,
            more=len(step) < len(due),
            notices=notices,
        )

    def next_step(self, result: Mapping[str, Any]) -> Command:
        return self.model_copy(update={"as_of": result["as_of"]})


def _truncation_time(group: ShardGroup, at: int) -> int | None:
    """Returns where to truncate a live group that ends after ``at``, or None if it is already truncated there."""
    time = max(at, group.start)
    return time if group.truncated_at is None or group.truncated_at > time else None


class UntruncateShardGroups(Command):
    """Undoes the truncation of shard groups: of those in ``group_ids``, or of all groups of a database or policy.

    A group gets its original end back. That is refused if a successor covers a part of that time, even a deleted one,
    because points may have been written to it. Deleted groups do not change. One step changes groups of one policy:
    all or none.

    Extending a group could make it overlap with one that another client is creating at the same moment. Writing
    ``rp/P/info`` fails the transaction of that client, and the range compare fails this one if the client was faster
    (see `etcdmeta.commands.group`).

    Compares: ``mod(group)`` of each group, ``mod(rp/P/info)``, and all groups that could reach into the freed time.
    Writes: ``group`` of each, and ``rp/P/info`` without a change.
    Result: ``group_ids``.
    Errors: `InvalidInput`, `GroupNotFound`, `DatabaseNotFound`, `PolicyNotFound`, `Refused`, `RecordUnreadable`.
    """

    NAME: ClassVar[str] = "untruncate shard groups"

    group_ids: tuple[int, ...] = ()
    database: str | None = None
    policy: str | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        snapshot = context.snapshot
        due = self.find_truncated(snapshot)
        due.sort(key=lambda group: (group.database_id, group.policy_id, group.start, group.id))
        if not due:
            return unchanged("no shard group is truncated", {"group_ids": []})
        database_id, policy_id = due[0].database_id, due[0].policy_id
        policy = snapshot.database_by_id(database_id).policy_by_id(policy_id)
        step = [group for group in due if group.policy_id == policy_id][:MAX_UNTRUNCATED_PER_STEP]
        extended = {group.id: group.model_copy(update={"truncated_at": None}) for group in step}
        compare_from = min(_check_room_to_grow(policy, group, extended) for group in step)
        compare_to = max(group.end for group in step)
        if snapshot.unreadable:
            # A quarantined group may start up to one group duration earlier and still reach into the freed time.
            earliest = max(compare_from - policy.group_duration, MIN_TIME)
            span = keys.groups_starting_between(database_id, policy_id, earliest, compare_to)
            require_readable_range(snapshot, *span, f"cannot untruncate shard group {step[0].id}")
        builder = TransactionBuilder()
        policy_key = keys.policy_info(database_id, policy_id)
        builder.require_mod_revision(policy_key, policy.mod_revision)
        span = keys.groups_starting_between(database_id, policy_id, compare_from, compare_to)
        builder.require_unchanged_range(*span, snapshot.revision)
        builder.put(policy_key, encode_record(policy.record))
        for group in extended.values():
            update_group(builder, group)
        return builder.build(
            f"lifted the truncation of {_format_group_count(step)} of {policy.database.name}.{policy.name}",
            {"group_ids": list(extended)},
            more=len(step) < len(due),
        )

    def find_truncated(self, snapshot: Snapshot) -> list[ShardGroup]:
        """Returns the requested groups that are truncated. Raises `InvalidInput`, `NotFound`."""
        if self.group_ids:
            if self.database is not None:
                raise InvalidInput("give either ids of shard groups or a database, not both", value=self.database)
            groups = [snapshot.group(group_id) for group_id in dict.fromkeys(self.group_ids)]
        elif self.database is not None:
            policies = _select_policies(snapshot, self.database, self.policy)
            groups = [group for policy in policies for group in policy.groups()]
        else:
            raise InvalidInput("no shard groups are given", rule="give ids of shard groups, a database or a policy")
        return [group for group in groups if group.truncated_at is not None and not group.is_deleted]


def _check_room_to_grow(policy: PolicyView, group: ShardGroup, extended: dict[int, ShardGroup]) -> int:
    """Raises `Refused` if a successor covers a part of the time that was truncated.

    ``extended``: all groups of this step without their truncation. Returns the earliest start of the groups that the
    transaction must compare.
    """
    assert group.truncated_at is not None
    others = [extended.get(other.id, other) for other in policy.groups_between(group.truncated_at, group.end - 1)]
    live = (Span(other.start, other.effective_end, other.id) for other in others if other.id != group.id)
    for other in (*live, *list_deleted_successors(policy, group)):
        if other.end > max(group.truncated_at, other.start):
            raise Refused(
                f"cannot lift the truncation of shard group {group.id}, which would end at {format_time(group.end)}: "
                f"shard group {other.id} covers {format_time(other.start)} to {format_time(other.end)}",
                value=other.id,
                rule="shard groups of a policy do not overlap, and the later one may have had points, even if deleted",
                remedy="leave it truncated",
            )
    return min([group.start, *(other.start for other in others)])


# --- Expire and prune

MAX_EXPIRED_PER_STEP = 30
"""Each expired group needs up to two compares, and one delete for each copy in progress."""


class ExpireShardGroups(Command):
    """Marks shard groups as deleted whose data is older than their policy keeps it. The oldest groups come first.

    - ``now``: the time that decides what has expired. The retention service compares several clocks to determine it, so
      it is a field, and not the clock of the process that commits.
    - ``most``: the maximum number of groups, over all steps.
    - ``database``, ``policy``: only groups of these.
    - ``group_ids``: if not empty, only these groups, as far as they are still live and expired.

    Compares: ``mod(group)`` and ``mod(rp/P/info)`` of each group, because the policy may have been changed to keep data
    longer.
    Writes: ``group`` of each with the time of deletion; deletes the progress of copies in these groups.
    Result: ``group_ids``, and ``left``: the number of other groups that have expired, including those beyond ``most``.
    Errors: `InvalidTime`, `InvalidInput`, `DatabaseNotFound`, `PolicyNotFound`, `ClusterHeld`.
    Source: InfluxDB's retention enforcement. A group expires when it ends before ``now`` minus the policy's duration.
    """

    NAME: ClassVar[str] = "expire shard groups"

    now: int
    most: int
    database: str | None = None
    policy: str | None = None
    group_ids: tuple[int, ...] = ()

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.now)
        if self.most < 1:
            raise InvalidInput(f"invalid maximum number of groups: {self.most}", value=self.most, rule="1 or more")
        due = self.find_expired(context.snapshot)
        step = groups_of_next_step([group for _, group in due], min(self.most, MAX_EXPIRED_PER_STEP))
        result = {"group_ids": [group.id for group in step], "left": len(due) - len(step)}
        if not step:
            return unchanged("no shard group has expired", result)
        require_not_held(context.snapshot, "delete expired shard groups")
        builder = TransactionBuilder()
        for policy in {policy.id: policy for policy, _ in due[: len(step)]}.values():
            builder.require_mod_revision(keys.policy_info(policy.database.id, policy.id), policy.mod_revision)
        for group in step:
            update_group(builder, group.model_copy(update={"deleted_at": self.now}))
            delete_copy_progress(builder, group)
        return builder.build(
            f"marked {_format_group_count(step)} as deleted (expired by {format_time(self.now)})",
            result,
            more=min(self.most, len(due)) > len(step),
        )

    def find_expired(self, snapshot: Snapshot) -> list[tuple[PolicyView, ShardGroup]]:
        """Returns all expired groups with their policies, oldest first. Raises `DatabaseNotFound`, `PolicyNotFound`."""
        found = self._find_named(snapshot) if self.group_ids else expired_groups(snapshot, self.now)
        if self.database is not None:
            ids = {policy.id for policy in _select_policies(snapshot, self.database, self.policy or None)}
            found = (pair for pair in found if pair[0].id in ids)
        return sorted(found, key=lambda pair: (pair[1].end, pair[1].id))

    def _find_named(self, snapshot: Snapshot) -> Iterator[tuple[PolicyView, ShardGroup]]:
        for group in map(snapshot.find_group, set(self.group_ids)):
            if group is not None and not group.is_deleted:
                policy = snapshot.policy_of(group)
                if is_expired(group.end, policy.duration, self.now):
                    yield policy, group

    def next_step(self, result: Mapping[str, Any]) -> ExpireShardGroups:
        return self.model_copy(update={"most": self.most - len(result["group_ids"])})


class PruneShardGroups(Command):
    """Deletes the records of shard groups that were marked as deleted before ``deleted_before``.

    - ``deleted_before``: the end of the grace period, in nanoseconds since 1970.
    - ``as_of``: if given, only groups whose record did not change after this revision. The retention service uses it to
      measure the grace period with an etcd lease instead of a clock.

    Records that a range compare protects must not be deleted (I1). A group that is marked as deleted needs no such
    protection: commands that create groups ignore it. Commands that change this group compare ``mod(group)``, and fail.

    In a policy with a max size, the record of the latest group that was deleted for it stays. Late points are refused
    by its end. So do the records of the successors of a live, truncated group (`etcdmeta.model.successors`).

    Compares: ``mod(group)`` of each group.
    Writes: deletes the groups.
    Result: ``group_ids``.
    Errors: `InvalidTime`, `ClusterHeld`.
    """

    NAME: ClassVar[str] = "prune shard groups"

    deleted_before: int
    as_of: int | None = None

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_time(self.deleted_before)
        found = (
            group
            for policy in _select_policies(context.snapshot, None)
            for group in _list_prunable_groups(policy)
            if group.deleted_at is not None
            and group.deleted_at < self.deleted_before
            and (self.as_of is None or group.mod_revision <= self.as_of)
        )
        due = list(islice(found, MAX_GROUPS_PER_STEP + 1))
        step = groups_of_next_step(due)
        result = {"group_ids": [group.id for group in step]}
        if not step:
            return unchanged("no deleted shard group is old enough to prune", result)
        require_not_held(context.snapshot, "prune shard groups")
        builder = TransactionBuilder()
        for group in step:
            builder.require_mod_revision(group_key(group), group.mod_revision)
            builder.delete(group_key(group))
        return builder.build(f"pruned {_format_group_count(step)}", result, more=len(step) < len(due))


def _list_prunable_groups(policy: PolicyView) -> Iterator[ShardGroup]:
    kept = {span.id for group in policy.truncated_groups() for span in list_deleted_successors(policy, group)}
    kept |= {boundary.id} if (boundary := find_boundary_group(policy)) else set()
    return (group for group in policy.deleted_groups() if group.id not in kept)


# --- Helpers


def _select_policies(snapshot: Snapshot, database: str | None, policy: str | None = None) -> list[PolicyView]:
    """Returns one policy, all policies of a database, or all policies. Raises `NotFound`, `InvalidInput`."""
    if database is None:
        if policy is not None:
            raise InvalidInput(
                f"policy {policy!r} is given without its database",
                value=policy,
                rule="a policy is given as DB.POLICY",
            )
        return [view for each in snapshot.databases() for view in each.policies()]
    if policy is None:
        return list(snapshot.database(database).policies())
    return [snapshot.policy(database, policy)]


def groups_of_next_step(groups: Sequence[ShardGroup], max_groups: int = MAX_GROUPS_PER_STEP) -> list[ShardGroup]:
    """Returns the first groups, as many as fit into one transaction, but at least one."""
    step: list[ShardGroup] = []
    size = 0
    for group in groups[:max_groups]:
        size += len(group.stored)
        if step and size > MAX_BYTES_PER_STEP:
            break
        step.append(group)
    return step


def _quarantine_notices(snapshot: Snapshot, policies: Sequence[PolicyView]) -> list[str]:
    """Returns a notice for each policy that has quarantined groups."""
    counts = [
        (policy, len(find_unreadable_keys(snapshot, *keys.groups_range(policy.database.id, policy.id))))
        for policy in policies
    ]
    return [
        f"skipped {count} unreadable shard group{'s' * (count != 1)} of "
        f"{quote_text(policy.database.name)}.{quote_text(policy.name)}"
        for policy, count in counts
        if count
    ]


def _format_group_count(groups: Sequence[ShardGroup]) -> str:
    return "1 shard group" if len(groups) == 1 else f"{len(groups)} shard groups"
