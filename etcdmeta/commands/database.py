"""Commands that create a database with its default retention policy, and drop it with all its contents."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Final

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, unchanged
from etcdmeta.commands.drops import claim_database_name, record_drop
from etcdmeta.commands.policy import (
    DurationSetting,
    SizeSetting,
    describe_new_policy,
    describe_policy,
    keep_existing,
    new_policy,
)
from etcdmeta.errors import DatabaseExists
from etcdmeta.model.byte_sizes import describe_size_setting
from etcdmeta.model.entities import Database
from etcdmeta.model.labels import show_node_selector
from etcdmeta.model.names import check_name
from etcdmeta.model.retention import FOREVER, normalise_group_duration
from etcdmeta.model.snapshot import DatabaseView, PolicyView
from etcdmeta.model.tiering import format_move_after
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_name_ref, encode_record

DEFAULT_POLICY_NAME: Final = "autogen"
"""The name of a new database's policy, as in InfluxDB 1.0 and later."""


class CreateDatabase(Command):
    """Creates a database and its default retention policy.

    Options that are None have defaults: the policy is called ``autogen``, keeps data forever, and the length of its
    shard groups follows from its duration. For ``replicas``, ``shards_per_group``, ``shard_size``, ``max_size``,
    ``node_selector``, ``move_after`` and ``move_to``, see `CreatePolicy`.

    If the database exists, this is like `CreatePolicy` for a policy that exists: an option that differs from the
    default policy makes the command fail.

    ``force``: use the name of a dropped database, even if the owners of its shards have not seen the drop.

    Compares: ``create(name/db/E)=0``, that there are no keys below ``db/D/``, and no new ones below ``drop/``.
    Writes: ``name/db/E``, ``db/D/info``, ``rp/P/info``, ``db/D/name/E`` of the policy; ``force`` deletes ``drop/P``.
    Result: ``database_id``, ``policy_id``.
    Errors: `DatabaseExists`, `InvalidName`, `ReplicationFactorTooLow`, `DurationTooLow`, `IncompatibleDurations`,
    `InvalidInput` (shards per group, the sizes, node selectors), `DropNotSeen`, `RecordUnreadable`.
    Source: InfluxDB 1.x, CREATE DATABASE … WITH.
    """

    NAME: ClassVar[str] = "create database"

    name: str
    policy: str | None = None
    duration: DurationSetting = None
    replicas: int | None = None
    group_duration: DurationSetting = None
    shards_per_group: int | None = None
    shard_size: SizeSetting = None
    max_size: SizeSetting = None
    node_selector: Mapping[str, str] | None = None
    move_after: DurationSetting = None
    move_to: Mapping[str, str] | None = None
    force: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        check_name(self.name, "database")
        policy_name = DEFAULT_POLICY_NAME if self.policy is None else self.policy
        policy = new_policy(
            context.snapshot,
            policy_name,
            FOREVER if self.duration is None else self.duration,
            self.replicas,
            self.group_duration,
            self.shards_per_group or 0,
            self.shard_size or 0,
            self.max_size or 0,
            self.node_selector,
            self.move_after,
            self.move_to,
        )
        name_key = keys.database_name(self.name)
        existing = context.snapshot.find_database(self.name)
        if existing is not None:
            return self._check_existing(existing)

        builder = TransactionBuilder()
        notices = claim_database_name(builder, context.snapshot, self.name, force=self.force)
        ids = context.ids.take(database=1, policy=1)
        database_id, policy_id = ids["database"][0], ids["policy"][0]
        policy = policy.model_copy(update={"id": policy_id, "database_id": database_id})
        database = Database(id=database_id, name=self.name, default_policy_id=policy_id)
        builder.require_absent(name_key)
        builder.require_empty_range(*keys.database_range(database_id))
        builder.put(name_key, encode_name_ref(database_id))
        builder.put(keys.database_info(database_id), encode_record(database))
        builder.put(keys.policy_info(database_id, policy_id), encode_record(policy))
        builder.put(keys.policy_name(database_id, policy_name), encode_name_ref(policy_id))
        return builder.build(
            f"created database {self.name!r} with policy {describe_policy(policy)}",
            {"database_id": database_id, "policy_id": policy_id},
            notices=notices + describe_new_policy(context, self.name, policy),
        )

    def _check_existing(self, database: DatabaseView) -> PreparedTransaction:
        """Raises `DatabaseExists` if the existing database is not what this command asks for."""
        policy = database.default_policy
        differences = self._describe_differences(policy)
        if differences:
            raise DatabaseExists(
                f"database {self.name!r} already exists, and its default policy has {', '.join(differences)}",
                value=self.name,
                rule="creating a database again changes nothing, so the options must match the existing one",
                remedy="omit the options, or alter the policy",
            )
        summary = f"database {self.name!r} already exists"
        if policy is None:
            return unchanged(summary, {"database_id": database.id, "policy_id": 0})
        return keep_existing(summary, policy, self.replicas)

    def _describe_differences(self, policy: PolicyView | None) -> list[str]:
        """Lists what the existing default policy has instead of the requested options."""
        if policy is None:
            options = self.model_dump(exclude={"name", "force"}, exclude_none=True)
            return ["no default policy"] if options else []
        group_duration = self.group_duration
        if group_duration is not None:
            group_duration = normalise_group_duration(group_duration, policy.duration)
        # Each row has the requested value, the existing one, and the words for the existing one.
        settings = (
            (self.policy, policy.name, f"the name {policy.name!r}"),
            (self.duration, policy.duration, f"duration {policy.duration.influxql()}"),
            (self.replicas, policy.replicas, f"replication factor {policy.replicas}"),
            (group_duration, policy.group_duration, f"shard group duration {policy.group_duration.influxql()}"),
            (self.shards_per_group, policy.shards_per_group, f"shards per group {policy.shards_per_group or 'auto'}"),
            (self.shard_size, policy.shard_size, f"shard size {describe_size_setting(policy.shard_size)}"),
            (self.max_size, policy.max_size, f"max size {describe_size_setting(policy.max_size)}"),
            (self.node_selector, policy.node_selector, f"node selector {show_node_selector(policy.node_selector)}"),
            (self.move_after, policy.move_after, f"move after {format_move_after(policy.move_after)}"),
            (self.move_to, policy.move_to, f"move to {show_node_selector(policy.move_to)}"),
        )
        return [words for requested, existing, words in settings if requested not in (None, existing)]


class DropDatabase(Command):
    """Drops a database with its policies, shard groups, continuous queries, subscriptions, grants and custom records.

    This takes three delete operations, however large the database is. Its id is not used again. Commands that write
    below a database compare that the database exists, so nothing can be added to it afterwards.

    Compares: ``mod(name/db/E)``, ``create(db/D/info)``, and that nothing below ``db/D/rp/`` or no node has changed.
    Writes: deletes ``name/db/E`` and the ranges ``db/D/`` and ``progress/D/``; ``drop/P`` if an owner has a gate.
    Result: ``database_id``.
    Errors: `DatabaseNotFound`, `RecordUnreadable`.
    Source: InfluxDB 1.x, DROP DATABASE. Unlike there, a missing database is an error.
    """

    NAME: ClassVar[str] = "drop database"
    KEPT_IN_LEDGER: ClassVar[bool] = True

    name: str

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        name_key = keys.database_name(self.name)
        database = context.snapshot.database(self.name)
        builder = TransactionBuilder()
        builder.require_mod_revision(name_key, database.name_revision)
        builder.require_create_revision(keys.database_info(database.id), database.create_revision)
        builder.delete(name_key)
        builder.delete_range(*keys.database_range(database.id))
        builder.delete_range(*keys.progress_range(database.id))
        record_drop(builder, context, database)
        return builder.build(f"dropped database {self.name!r} with all its contents", {"database_id": database.id})
