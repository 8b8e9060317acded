"""Commands for retention policies: how long data is kept, in how many copies, and how long a shard group is."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Final

from pydantic import BeforeValidator, PlainValidator

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.drops import claim_policy_name, record_drop
from etcdmeta.commands.max_size_notices import describe_max_size
from etcdmeta.commands.node import all_nodes_have_rows
from etcdmeta.commands.node_selector_notices import describe_node_selector
from etcdmeta.commands.shard_size_notices import count_new_shards, describe_accepted_shards, describe_shard_size
from etcdmeta.commands.tiering_notices import describe_tiering
from etcdmeta.errors import InvalidInput, PolicyExists, ReplicationFactorTooLow
from etcdmeta.model.auto_replicas import DEFAULT_REPLICAS, count_auto_replicas, describe_auto_replicas
from etcdmeta.model.byte_sizes import MAX_SIZE, describe_size_setting, to_size_setting
from etcdmeta.model.durations import Duration, require_duration_unit
from etcdmeta.model.entities import RetentionPolicy
from etcdmeta.model.group_lengths import choose_length, find_growth
from etcdmeta.model.labels import check_labels, show_node_selector
from etcdmeta.model.names import check_name, format_policy, pluralize
from etcdmeta.model.node_selector import NodeSelector
from etcdmeta.model.retention import FOREVER, check_durations, normalise_group_duration
from etcdmeta.model.shard_growth import list_oversized
from etcdmeta.model.shares import MAX_OWNERS_PER_GROUP, MAX_SHARDS_PER_GROUP
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.tiering import format_move_after
from etcdmeta.model.times import MAX_TIME, format_time
from etcdmeta.quoting import quote_arguments
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref, encode_record

MAX_REPLICAS: Final = 2**32 - 1
"""The largest value that InfluxDB can store as ReplicaN."""

# Only commands check the units. The records that they write are read back as they are.
DurationSetting = Annotated[Duration | None, BeforeValidator(require_duration_unit)]
"""A `Duration`, text such as ``"7d"``, or nanoseconds that are whole seconds or at least an hour."""
SizeSetting = Annotated[int | None, PlainValidator(to_size_setting)]
"""Text such as ``"500GB"``, or a number of bytes that is 0 or at least 1 MiB."""


class CreatePolicy(Command):
    """Adds a retention policy to a database, and makes it the default if ``default`` is set.

    If the same policy exists, nothing changes, except that ``replicas`` stops following the nodes if it is named. If a
    policy with this name but other settings exists, the command fails. It also fails if the policy exists and
    ``default`` is set, but another policy is the default.

    ``replicas``: the copies of each shard. None lets the number follow the nodes, up to three
    (`etcdmeta.model.auto_replicas`), and matches any number in an existing policy.

    ``shards_per_group``: the number of shards in each new group; 0 leaves it to placement. None means 0 for a new
    policy, and matches any number in an existing one, because InfluxQL and older programs cannot name it.

    ``shard_size``: the bytes that a shard should not exceed; 0 means off. None has the same meaning as above. A notice
    says how many shards the size leads to.

    ``max_size``: the bytes above which retention deletes the oldest groups (`ExpireBySize`). 0 and None as above.

    ``node_selector``: the labels of the nodes that its copies prefer; empty means all nodes, and None is as above.
    Notices say how many nodes match, and if they are too few or in one zone.

    ``move_after``, ``move_to``: the age at which a group prefers other nodes, and their labels. A policy has both or
    neither; 0 and empty mean off, and None is as above.

    ``force``: take the name of a dropped policy, or its place as the default, even if the owners of its shards have
    not seen the drop.

    Compares: ``create(db/D/name/E)=0``; no new ``drop/P``; ``create(db/D/info)``, or its ``mod`` for a default policy.
    Writes: ``db/D/name/E``, ``rp/P/info``; for a default policy also ``db/D/info``; ``force`` deletes ``drop/P``.
    Result: ``database_id``, ``policy_id``. For the notice of a new default, see `SetDefaultPolicy`.
    Errors: `DatabaseNotFound`, `PolicyExists`, `InvalidName`, `ReplicationFactorTooLow`, `DurationTooLow`,
    `IncompatibleDurations`, `InvalidInput` (shards per group, the sizes, node selectors), `DropNotSeen`,
    `RecordUnreadable`.
    Source: InfluxDB 1.x, CREATE RETENTION POLICY.
    """

    NAME: ClassVar[str] = "create policy"

    database: str
    name: str
    duration: Annotated[Duration, BeforeValidator(require_duration_unit)]
    replicas: int | None = None
    group_duration: DurationSetting = None
    default: bool = False
    shards_per_group: int | None = None
    shard_size: SizeSetting = None
    max_size: SizeSetting = None
    node_selector: Mapping[str, str] | None = None
    move_after: DurationSetting = None
    move_to: Mapping[str, str] | None = None
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        policy = new_policy(
            context.snapshot,
            self.name,
            self.duration,
            self.replicas,
            self.group_duration,
            self.shards_per_group or 0,
            self.shard_size or 0,
            self.max_size or 0,
            self.node_selector,
            self.move_after,
            self.move_to,
        )
        database = context.snapshot.database(self.database)
        name_key = keys.policy_name(database.id, self.name)
        existing = database.find_policy(self.name)
        if existing is not None:
            return self._check_existing(existing, policy)

        builder = TransactionBuilder()
        notices = claim_policy_name(builder, database, self.name, default=self.default, force=self.force)
        policy_id = context.ids.take(policy=1)["policy"][0]
        policy = policy.model_copy(update={"id": policy_id, "database_id": database.id})
        builder.require_absent(name_key)
        builder.put(name_key, encode_name_ref(policy_id))
        builder.put(keys.policy_info(database.id, policy_id), encode_record(policy))
        notices += describe_new_policy(context, self.database, policy)
        if self.default:
            notices += _change_default(builder, database, policy_id)
        else:
            builder.require_create_revision(keys.database_info(database.id), database.create_revision)
        default = "default " if self.default else ""
        return builder.build(
            f"created {default}policy {describe_policy(policy)} in database {self.database!r}",
            {"database_id": database.id, "policy_id": policy_id},
            notices=notices,
        )

    def _check_existing(self, existing: PolicyView, policy: RetentionPolicy) -> PreparedTransaction:
        """Raises `PolicyExists` if the existing policy is not what this command asks for."""
        has_other_options = (
            self.replicas not in (None, existing.replicas)
            or self.shards_per_group not in (None, existing.shards_per_group)
            or self.shard_size not in (None, existing.shard_size)
            or self.max_size not in (None, existing.max_size)
            or self.node_selector not in (None, existing.node_selector)
            or self.move_after not in (None, existing.move_after)
            or self.move_to not in (None, existing.move_to)
        )
        if has_other_options or (existing.duration, existing.group_duration) != (
            policy.duration,
            policy.group_duration,
        ):
            raise PolicyExists(
                f"policy {describe_policy(existing.record)} already exists in database {self.database!r}",
                value=self.name,
                rule="creating a policy again changes nothing, so the settings must match the existing one",
                remedy="alter it, or choose another name",
            )
        if self.default and not existing.is_default:
            raise PolicyExists(
                f"policy {self.name!r} already exists in database {self.database!r}, but it is not the default",
                value=self.name,
                rule="creating a policy again does not make it the default",
                remedy=f"`{_format_set_default(existing)}`",
            )
        return keep_existing(f"policy {self.name!r} already exists", existing, self.replicas)


class AlterPolicy(Command):
    """Changes settings of a retention policy, or renames it. Fields that are None stay as they are.

    Existing shard groups do not change. A default policy that is renamed stays the default. A new duration does not
    change the shard group duration: if the two would not fit together, give both. A ``shards_per_group`` of 0
    leaves the number to placement again, and a ``shard_size`` or ``max_size`` of 0 turns that off. A new max size
    deletes nothing by itself: `ExpireBySize` does. A ``node_selector`` replaces the old one, and an empty one turns it
    off. It moves no shard. A ``move_after`` of 0, or an empty ``move_to``, turns off both. With them, the service
    ``tiering`` moves the old shards. Each change ends the warning of shards that are far above the shard size, and so
    does the same ``shard_size``. For ``force``, and what a new name or default compares, also see `CreatePolicy`.
    Any ``replicas``, also the present number, stays when nodes join or leave.

    Compares: ``mod(rp/P/info)``; for a new name ``mod(name/E1)`` and ``create(name/E2)=0``; for a new default
    ``mod(db/D/info)``.
    Writes: ``rp/P/info``; for a new name it deletes ``name/E1`` and writes ``name/E2``; for a new default
    ``db/D/info``.
    Result: ``database_id``, ``policy_id``. A notice says if longer groups delay new durations or sizes.
    Others say how many shards a shard size leads to, why it or the max size cannot be kept, and that the max size still
    applies with a longer duration. Those of a node selector also say how much is misplaced, and those of a move by
    age how many bytes will move, and whether they fit. For that of a new default, see `SetDefaultPolicy`.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `PolicyExists` (the new name is taken), and those of `CreatePolicy`.
    Source: InfluxDB 1.x, ALTER RETENTION POLICY, and the rename in its meta client.
    """

    NAME: ClassVar[str] = "alter policy"

    database: str
    name: str
    new_name: str | None = None
    duration: DurationSetting = None
    replicas: int | None = None
    group_duration: DurationSetting = None
    default: bool = False
    shards_per_group: int | None = None
    shard_size: SizeSetting = None
    max_size: SizeSetting = None
    node_selector: Mapping[str, str] | None = None
    move_after: DurationSetting = None
    move_to: Mapping[str, str] | None = None
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        database = context.snapshot.database(self.database)
        policy = database.policy(self.name)
        builder = TransactionBuilder()
        builder.require_mod_revision(keys.policy_info(database.id, policy.id), policy.mod_revision)
        update = self._changed_settings(policy.record)
        if self.shard_size and list_oversized(policy):
            update["shard_size"] = self.shard_size  # Even if it is the same, because the write accepts those shards.
        if self.replicas is not None and policy.record.has_auto_replicas:
            update["replicas"] = self.replicas  # Even if it is the same, because it stops following the nodes.
        if self.new_name is not None and self.new_name != self.name:
            self._rename(builder, policy, self.new_name)
            update["name"] = self.new_name
        changed = [f"{field.replace('_', ' ')}: {_format_value(field, value)}" for field, value in update.items()]
        notices, becomes_default = [], self.default and not policy.is_default
        if "name" in update or becomes_default:
            name = update.get("name")
            notices += claim_policy_name(builder, database, name, default=becomes_default, force=self.force)
        if becomes_default:
            notices += _change_default(builder, database, policy.id)
            changed.append("default")
        result = {"database_id": database.id, "policy_id": policy.id}
        if not changed:
            return unchanged(f"policy {self.name!r} already has these settings", result)
        if update:
            flag = {"auto_replicas": 0} if "replicas" in update else {}
            builder.update(keys.policy_info(database.id, policy.id), policy.record, **update, **flag)
        notices += _describe_effects(context, policy, update)
        summary = f"altered policy {self.name!r} of database {self.database!r}: {', '.join(changed)}"
        return builder.build(summary, result, notices=notices)

    def _changed_settings(self, record: RetentionPolicy) -> dict[str, Any]:
        duration = record.duration if self.duration is None else self.duration
        group_duration = record.group_duration
        if self.group_duration is not None:
            group_duration = normalise_group_duration(self.group_duration, duration)
        if (duration, group_duration) != (record.duration, record.group_duration):
            check_durations(duration, group_duration)
        replicas = record.replicas if self.replicas is None else check_replicas(self.replicas)
        shards = record.shards_per_group if self.shards_per_group is None else self.shards_per_group
        if (replicas, shards) != (record.replicas, record.shards_per_group):
            check_shards_per_group(shards, replicas)
        settings = {
            "duration": duration,
            "replicas": replicas,
            "group_duration": group_duration,
            "shards_per_group": shards,
            "shard_size": record.shard_size if self.shard_size is None else _check_size(self.shard_size, "shard size"),
            "max_size": record.max_size if self.max_size is None else _check_size(self.max_size, "max size"),
            "node_selector": record.node_selector
            if self.node_selector is None
            else _check_selector(self.node_selector),
        }
        if self.move_after is not None or self.move_to is not None:
            settings["move_after"], settings["move_to"] = self._change_tiering(record)
        return {field: value for field, value in settings.items() if value != getattr(record, field)}

    def _change_tiering(self, record: RetentionPolicy) -> tuple[Duration, NodeSelector]:
        """Returns the new ``move_after`` and ``move_to``. One that is not given stays, unless the other turns off."""
        if not self.move_after and not self.move_to:
            return _check_tiering(None, None)
        return _check_tiering(
            record.move_after if self.move_after is None else self.move_after,
            record.move_to if self.move_to is None else self.move_to,
        )

    def _rename(self, builder: TransactionBuilder, policy: PolicyView, new_name: str) -> None:
        check_name(new_name, "retention policy")
        new_key = keys.policy_name(policy.database.id, new_name)
        if policy.database.find_policy(new_name) is not None:
            raise PolicyExists(
                f"policy {new_name!r} already exists in database {self.database!r}",
                value=new_name,
                rule="the names of a database's policies are unique",
                remedy="choose another name",
            )
        old_key = keys.policy_name(policy.database.id, self.name)
        builder.require_mod_revision(old_key, policy.name_revision)
        builder.require_absent(new_key)
        builder.delete(old_key)
        builder.put(new_key, encode_name_ref(policy.id))


def keep_existing(summary: str, policy: PolicyView, replicas: int | None) -> PreparedTransaction:
    """Returns the transaction of a repeated creation. If that names the replicas, they no longer follow the nodes."""
    result = {"database_id": policy.database.id, "policy_id": policy.id}
    if replicas is None or not policy.record.has_auto_replicas:
        return unchanged(summary, result)
    builder = TransactionBuilder().update(
        keys.policy_info(policy.database.id, policy.id), policy.record, auto_replicas=0
    )
    return builder.build(f"{summary}; its replication factor stays {replicas}, whatever the nodes", result)


def describe_new_policy(context: CommandContext, database: str, policy: RetentionPolicy) -> list[str]:
    """Returns the notices of a command that creates this policy."""
    return [
        *describe_shard_size(context.snapshot, database, policy, None, context.now),
        *describe_max_size(context.snapshot, database, policy, None, context.now),
        *describe_node_selector(context.snapshot, database, policy, None, context.now),
        *describe_tiering(context.snapshot, database, policy, None, context.now),
    ]


def _describe_effects(context: CommandContext, policy: PolicyView, update: Mapping[str, Any]) -> list[str]:
    """Returns the notices of a command that changes these fields of a policy."""
    snapshot, database = context.snapshot, policy.database.name
    altered = policy.record.model_copy(update=update)
    notices = describe_accepted_shards(policy) if update else []
    if update.keys() & {"duration", "group_duration", "shard_size", "max_size"}:
        notices += _describe_long_groups(policy, altered, context.now)
    if update.keys() - {"name", "max_size"}:  # Each of the other settings can change the number of shards.
        notices += describe_shard_size(snapshot, database, altered, policy, context.now)
    notices += describe_max_size(snapshot, database, altered, policy, context.now)
    if update.keys() & {"node_selector", "move_after", "move_to", "replicas"}:
        notices += describe_node_selector(snapshot, database, altered, policy, context.now)
    notices += describe_tiering(snapshot, database, altered, policy, context.now)
    return notices


def _describe_long_groups(policy: PolicyView, altered: RetentionPolicy, now: int) -> list[str]:
    """Returns notices about the groups that will take new points for longer than a new group would."""
    shard_count = count_new_shards(policy.snapshot, altered, now) if altered.shard_size else 1
    length = Duration(choose_length(altered, find_growth(policy, now), shard_count))
    groups = [
        each for each in policy.groups_between(now, MAX_TIME) if each.effective_end - max(each.start, now) > length
    ]
    if not groups:
        return []
    subject = f"shard group {groups[0].id} still takes"
    if len(groups) > 1:
        subject = f"{pluralize(len(groups), 'shard group')} still take"
    end = format_time(max(group.effective_end for group in groups))
    notices = [f"{subject} points until {end}, although new groups last at most {length.influxql()}"]
    if may_truncate := all_nodes_have_rows(policy.snapshot):
        name = format_policy(policy.database.name, altered.name)
        notices[0] += f"; to begin one now: `etcdmeta group truncate {quote_arguments(name, options='--at now')}`"
    if altered.duration != FOREVER:
        # Retention goes by the original end, because a truncated group may already have points up to there.
        expiry = format_time(min(groups[0].end + altered.duration, MAX_TIME))
        caveat = ", even if you truncate it" if may_truncate else ""
        notices.append(f"the points in shard group {groups[0].id} expire only at {expiry}{caveat}")
    return notices


class SetDefaultPolicy(Command):
    """Makes a policy the default of its database. Requests that name no policy use the default.

    ``force``: see `CreatePolicy`.

    Compares: ``mod(db/D/info)``, ``mod(rp/P/info)``; no new ``drop/P``.
    Writes: ``db/D/info``; ``force`` deletes ``drop/P``.
    Result: ``database_id``, ``policy_id``. A notice says if the old default has shard groups, which those requests no
    longer reach.
    Errors: `DatabaseNotFound`, `PolicyNotFound`, `DropNotSeen`.
    Source: InfluxDB 1.x, ALTER RETENTION POLICY … DEFAULT.
    """

    NAME: ClassVar[str] = "set default policy"

    database: str
    name: str
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        database = context.snapshot.database(self.database)
        policy = database.policy(self.name)
        result = {"database_id": database.id, "policy_id": policy.id}
        if policy.is_default:
            return unchanged(f"policy {self.name!r} is already the default", result)
        builder = TransactionBuilder()
        builder.require_mod_revision(keys.policy_info(database.id, policy.id), policy.mod_revision)
        notices = claim_policy_name(builder, database, None, default=True, force=self.force)
        notices += _change_default(builder, database, policy.id)
        summary = f"made policy {self.name!r} the default of database {self.database!r}"
        return builder.build(summary, result, notices=notices)


class DropPolicy(Command):
    """Drops a retention policy with its shard groups and subscriptions.

    The default policy can be dropped, too. The database then has no default policy.

    Compares: ``mod(name/E)``, ``create(rp/P/info)``, ``mod(db/D/info)``, which says which policy is the default, and
    that nothing below ``rp/P/`` or no node has changed.
    Writes: deletes ``name/E`` and the ranges ``rp/P/`` and ``progress/D/P/``; for the default policy also writes
    ``db/D/info``; ``drop/P`` if an owner has a gate.
    Result: ``database_id``, ``policy_id``.
    Errors: `DatabaseNotFound`, `PolicyNotFound`.
    Source: InfluxDB 1.x, DROP RETENTION POLICY. Unlike there, a missing policy is an error.
    """

    NAME: ClassVar[str] = "drop policy"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    database: str
    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        database = context.snapshot.database(self.database)
        policy = database.policy(self.name)
        builder = TransactionBuilder()
        builder.require_mod_revision(keys.policy_name(database.id, self.name), policy.name_revision)
        builder.require_create_revision(keys.policy_info(database.id, policy.id), policy.create_revision)
        builder.require_mod_revision(keys.database_info(database.id), database.mod_revision)
        builder.delete(keys.policy_name(database.id, self.name))
        builder.delete_range(*keys.policy_range(database.id, policy.id))
        builder.delete_range(*keys.progress_range(database.id, policy.id))
        record_drop(builder, context, database, policy)
        notices = []
        if policy.is_default:
            notices = _remove_default(builder, database)
        return builder.build(
            f"dropped policy {self.name!r} of database {self.database!r} with all its contents",
            {"database_id": database.id, "policy_id": policy.id},
            notices=notices,
        )


def new_policy(
    snapshot: Snapshot,
    name: str,
    duration: Duration,
    replicas: int | None,
    group_duration: Duration | None,
    shards_per_group: int = 0,
    shard_size: int = 0,
    max_size: int = 0,
    node_selector: Mapping[str, str] | None = None,
    move_after: Duration | None = None,
    move_to: Mapping[str, str] | None = None,
) -> RetentionPolicy:
    """Returns a policy that follows InfluxDB's rules. It has no ids yet.

    Raises the errors that `CreatePolicy` lists for invalid values.
    """
    check_name(name, "retention policy")
    group_duration = normalise_group_duration(group_duration, duration)
    check_durations(duration, group_duration)
    move_after, move_to = _check_tiering(move_after, move_to)
    auto_replicas = max(1, count_auto_replicas(snapshot)) if replicas is None else 0
    return RetentionPolicy(
        id=0,
        database_id=0,
        name=name,
        replicas=auto_replicas if replicas is None else check_replicas(replicas),
        auto_replicas=auto_replicas,
        duration=duration,
        group_duration=group_duration,
        shards_per_group=check_shards_per_group(shards_per_group, replicas or DEFAULT_REPLICAS),
        shard_size=_check_size(shard_size, "shard size"),
        max_size=_check_size(max_size, "max size"),
        node_selector=_check_selector(node_selector or {}),
        move_after=move_after,
        move_to=move_to,
    )


def check_replicas(replicas: int) -> int:
    """Returns the replication factor. Raises `ReplicationFactorTooLow` or `InvalidInput` if it is out of range."""
    if replicas < 1:
        raise ReplicationFactorTooLow(
            f"invalid replication factor: {replicas}", value=replicas, rule="a replication factor is at least 1"
        )
    if replicas > MAX_REPLICAS:
        raise InvalidInput(
            f"invalid replication factor: {replicas}",
            value=replicas,
            rule=f"a replication factor is at most {MAX_REPLICAS}",
        )
    return replicas


def check_shards_per_group(shards: int, replicas: int) -> int:
    """Returns the number of shards per group, where 0 means automatic. Raises `InvalidInput` if it is out of range."""
    if not 0 <= shards <= MAX_SHARDS_PER_GROUP:
        raise InvalidInput(
            f"invalid number of shards per group: {shards}",
            value=shards,
            rule=f"a shard group has 1 to {MAX_SHARDS_PER_GROUP} shards",
            remedy="choose a number in this range, or auto (0 in a program)",
        )
    if shards * replicas > MAX_OWNERS_PER_GROUP:
        raise InvalidInput(
            f"{pluralize(shards, 'shard')} per group with {replicas} replicas would have too many owners",
            value=shards * replicas,
            rule=f"shards per group times replicas is at most {MAX_OWNERS_PER_GROUP}",
            remedy="choose fewer replicas, or a lower --shards-per-group",
        )
    return shards


def _check_size(size: int, setting: str) -> int:
    """Returns the value of a setting in bytes, where 0 means off. Raises `InvalidInput` if it is out of range."""
    if not 0 <= size <= MAX_SIZE:
        raise InvalidInput(
            f"invalid {setting}: {size} bytes",
            value=size,
            rule=f"a {setting} is 1 to {MAX_SIZE} bytes",
            remedy="choose a size such as 1GiB, or off (0 in a program)",
        )
    return size


def _check_selector(labels: Mapping[str, str]) -> NodeSelector:
    """Returns the node selector with these labels. Raises `InvalidInput` if no node could have them."""
    check_labels(labels)
    return NodeSelector(labels)


def _check_tiering(move_after: Duration | None, move_to: Mapping[str, str] | None) -> tuple[Duration, NodeSelector]:
    """Returns the two settings as they are stored. Raises `InvalidInput` if only one of them is on."""
    age, selector = move_after or Duration(0), _check_selector(move_to or {})
    if bool(age) != bool(selector):
        given = f"move after {format_move_after(age)}, move to {show_node_selector(selector)}"
        raise InvalidInput(
            f"incomplete rule for old shards: {given}",
            value=given,
            rule="it needs an age above 0, and the labels of the nodes to which the shards move",
            remedy="give both, as in --move-after 7d --move-to disk=hdd; --move-after off alone removes the rule",
        )
    return age, selector


def describe_policy(policy: RetentionPolicy) -> str:
    """Returns the name and the settings of a policy in one line."""
    shards = f" with {pluralize(policy.shards_per_group, 'shard')}" if policy.shards_per_group else ""
    size = f", shard size {describe_size_setting(policy.shard_size)}" if policy.shard_size else ""
    limit = f", max size {describe_size_setting(policy.max_size)}" if policy.max_size else ""
    nodes = f", node selector {show_node_selector(policy.node_selector)}" if policy.node_selector else ""
    if policy.has_tiering:
        nodes += f", moves after {policy.move_after.influxql()} to {show_node_selector(policy.move_to)}"
    copies = f"replication factor {policy.replicas}"
    if policy.has_auto_replicas:
        copies = describe_auto_replicas(policy.replicas)
    return (
        f"{policy.name!r} (duration {policy.duration.influxql()}, {copies}, "
        f"shard groups of {'up to ' * policy.has_short_groups}{policy.group_duration.influxql()}"
        f"{shards}{size}{limit}{nodes})"
    )


def _change_default(builder: TransactionBuilder, database: DatabaseView, policy_id: int) -> list[str]:
    """Makes another policy the default. Returns a notice if reads of the database lose sight of points."""
    builder.update(keys.database_info(database.id), database.record, default_policy_id=policy_id)
    old = database.default_policy
    if old is None or not (count := old.group_count()):
        return []
    return [
        f"reads that name no policy no longer find the points in {old.name!r}, which was the default and has "
        f"{pluralize(count, 'shard group')}; name it in those reads, or go back: `{_format_set_default(old)}`"
    ]


def _remove_default(builder: TransactionBuilder, database: DatabaseView) -> list[str]:
    """Leaves the database without a default policy. Returns a notice."""
    builder.update(keys.database_info(database.id), database.record, default_policy_id=0)
    other = next((policy for policy in database.policies() if not policy.is_default), None)
    way_out = "`etcdmeta rp create --help` shows how to create one"
    if other is not None:
        way_out = f"choose one, for example with `{_format_set_default(other)}`"
    return [
        f"database {database.name!r} has no default policy any more, so reads and writes that name no policy fail; "
        f"{way_out}"
    ]


def _format_set_default(policy: PolicyView) -> str:
    policy_argument = quote_arguments(format_policy(policy.database.name, policy.name))
    return f"etcdmeta rp set-default {policy_argument}"


def _format_value(field: str, value: object) -> str:
    if field == "shards_per_group" and value == 0:
        return "auto"
    if field in ("shard_size", "max_size") and isinstance(value, int):
        return describe_size_setting(value)
    if field == "move_after" and isinstance(value, Duration):
        return format_move_after(value)
    if isinstance(value, NodeSelector):
        return show_node_selector(value)
    return value.influxql() if isinstance(value, Duration) else repr(value)
