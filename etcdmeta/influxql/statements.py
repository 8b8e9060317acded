"""Parsed statements: what they do, and who may execute them.

Most statements are a command. The classes here are for those that need a snapshot or a password hash first.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.commands.base import Command
from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.commands.shard import RemoveOwner
from etcdmeta.errors import PermissionDenied, PolicyNotFound
from etcdmeta.influxql.clauses import Measurement
from etcdmeta.model.entities import User
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import Privilege


class Show(NamedTuple):
    """``SHOW``. ``subject``: its keywords, such as ``SHARD GROUPS``. ``argument``: what follows ``ON`` or ``FOR``."""

    subject: str
    argument: str = ""


class DataAccess(NamedTuple):
    """A statement about points or series, which only the database can execute. ``name``: its first keywords."""

    name: str
    is_read_only: bool


@dataclass(frozen=True, slots=True)
class NewPassword:
    """``SET PASSWORD``, or ``CREATE USER``."""

    user: str
    password: str = field(repr=False)
    creates_user: bool = False
    admin: bool = False


class NewContinuousQuery(NamedTuple):
    """``CREATE CONTINUOUS QUERY``. ``parts``: its text."""

    database: str
    name: str
    parts: tuple[str | Measurement, ...]

    def commands(self, snapshot: Snapshot) -> list[Command]:
        """Completes each measurement with database and policy, as InfluxDB does. Raises `NotFound`."""
        text = "".join(part if isinstance(part, str) else str(self._complete(part, snapshot)) for part in self.parts)
        return [CreateContinuousQuery(database=self.database, name=self.name, query=text)]

    def _complete(self, measurement: Measurement, snapshot: Snapshot) -> Measurement:
        database = measurement.database or self.database
        try:
            return measurement._replace(database=database, policy=snapshot.policy(database, measurement.policy).name)
        except PolicyNotFound as error:
            error.value = f"{database}.{measurement.policy}"  # because a query can use several databases
            raise


class DropShard(NamedTuple):
    """``DROP SHARD``."""

    shard_id: int

    def commands(self, snapshot: Snapshot) -> list[Command]:
        """Removes all copies of the shard, or deletes its group if no other shard in it has any.

        The shard keeps its place in the group, because the number of shards decides in which one each series is.
        """
        group = snapshot.find_group_of_shard(self.shard_id)
        if group is None or group.is_deleted:
            return []
        if not any(shard.owners for shard in group.shards if shard.id != self.shard_id):
            return [DeleteShardGroup(group_id=group.id)]
        return [
            RemoveOwner(shard_id=self.shard_id, node_id=owner.node_id, force=True, allow_last=True, reason="DROP SHARD")
            for owner in sorted(snapshot.shard(self.shard_id).owners, key=lambda owner: owner.serves)
        ]


@dataclass(frozen=True, slots=True)
class Statement:
    """One statement of a query."""

    text: str
    """InfluxDB's canonical form, without passwords."""
    action: Command | Show | DataAccess | NewPassword | NewContinuousQuery | DropShard
    privileges: tuple[tuple[Privilege, str], ...] | None = None
    """The privileges that a user needs, each with its database. None: only an admin may execute it."""

    @property
    def is_read_only(self) -> bool:
        return self.action.is_read_only if isinstance(self.action, DataAccess) else isinstance(self.action, Show)

    @property
    def deletes_points(self) -> bool:
        return isinstance(self.action, DataAccess) and self.action.name in ("DELETE", "DROP SERIES", "DROP MEASUREMENT")

    def authorize(self, user: User, snapshot: Snapshot) -> None:
        """Raises `PermissionDenied`, with InfluxDB's message."""
        if user.admin:
            return
        lacking = (
            f"{privilege.name} on {database}"
            for privilege, database in self.privileges or ()
            if not snapshot.allows(user, privilege, database)
        )
        missing = next(lacking, "")  # All of them would take the memory of a long name for each measurement.
        if missing or self.privileges is None:
            raise PermissionDenied(
                f"error authorizing query: {user.name} not authorized to execute statement '{self.text}', "
                f"requires {missing or 'admin privilege'}",
                value=user.name,
            )
