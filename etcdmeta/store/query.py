"""Executes InfluxQL statements on a store: for `MetaStore.query`, ``etcdmeta query`` and an agent's ``/query``."""

from __future__ import annotations

import math
import os
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from pydantic.alias_generators import to_camel

from etcdmeta.commands.base import Command
from etcdmeta.commands.database import DropDatabase
from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.commands.hold import ReleaseFiles
from etcdmeta.commands.leftovers import DiscardShardFiles, MarkShardDropped
from etcdmeta.commands.policy import AlterPolicy, CreatePolicy, DropPolicy
from etcdmeta.commands.query import DropContinuousQuery
from etcdmeta.commands.subscription import CreateSubscription
from etcdmeta.commands.user import CreateUser, SetPassword
from etcdmeta.errors import InvalidInput, NotFound, SubscriptionExists
from etcdmeta.influxql.results import Series, StatementResult
from etcdmeta.influxql.show import show_metadata
from etcdmeta.influxql.statements import DataAccess, DropShard, NewContinuousQuery, NewPassword, Show, Statement
from etcdmeta.model.entities import User
from etcdmeta.model.leftover_files_rules import is_known_to_use_copying
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.store.command_methods import check_same_password
from etcdmeta.store.local_cache import Freshness
from etcdmeta.store.operations import Outcome
from etcdmeta.store.passwords import hash_password
from etcdmeta.store.preparation import before_commit
from etcdmeta.version import __version__

IDEMPOTENT_DROPS = (DropDatabase, DropPolicy, DropContinuousQuery)
"""In InfluxQL these succeed if the object does not exist."""
_DATA_REMEDY = "send it to a database node, or to the HTTP port of an agent that runs with --data-url"
_DELETION_REMEDY = (
    "POST it to a database node, as in `curl 'http://HOST/query?db=NAME&dry_run=true' --data-urlencode \"q=…\"` with "
    "a host from `etcdmeta node list`, and then without dry_run; an agent passes it on only if it runs with --data-url"
)


class _Store(Protocol):
    """The methods of `MetaStore` that statements need. That class imports this module."""

    def snapshot(self) -> Snapshot: ...
    def latest(self) -> Snapshot: ...
    def read_consistent(self, timeout: float | None = None) -> Snapshot: ...
    def freshness(self) -> Freshness: ...
    def counters(self) -> dict[str, int]: ...
    def execute_all(self, commands: Sequence[Command], *, timeout: float | None = None) -> tuple[Outcome, ...]: ...
    def verify_password(self, name: str, password: str, *, timeout: float | None = None) -> bool: ...


@dataclass(frozen=True, slots=True)
class StatementExecutor:
    """Executes statements, each in one transaction. It does not check privileges: see `Statement.authorize`."""

    store: _Store
    user: User | None = None
    """Limits ``SHOW DATABASES`` and ``SHOW CONTINUOUS QUERIES`` to the databases of this user."""
    commit: Callable[[Sequence[Command]], tuple[Outcome, ...]] | None = None
    """Replaces `MetaStore.execute_all`, to commit in somebody else's name."""
    hides_tokens: bool = False
    """For screens. Programs need the destinations of their subscriptions as they gave them."""

    def execute(self, statement: Statement, timeout: float | None = None) -> StatementResult:
        """Raises the errors of the statement's command. ``timeout``: seconds for each request to etcd."""
        action = statement.action
        if isinstance(action, Show):
            return self._show(action)
        with before_commit():
            commands = self.commands(statement, timeout)
        try:
            outcomes = self.commit(commands) if self.commit else self.store.execute_all(commands, timeout=timeout)
        except NotFound as error:
            if not isinstance(action, IDEMPOTENT_DROPS):
                raise
            return StatementResult(summary=error.message)
        changed = any(outcome.changed for outcome in outcomes)
        warnings: tuple[str, ...] = ()
        match action:
            case NewPassword(creates_user=True) if not changed:
                check_same_password(self.store.verify_password, action.user, action.password, timeout)
            case CreateSubscription() if not changed:  # the only CREATE that InfluxDB does not let one repeat
                raise SubscriptionExists(outcomes[0].summary, value=action.name, remedy="drop it first")
            case CreatePolicy() | AlterPolicy() | DropPolicy() | NewContinuousQuery() | CreateSubscription():
                warnings = outcomes[0].notices
            case DropShard() if not commands:
                return StatementResult(summary=f"shard {action.shard_id} does not exist")
            case DropShard() if not self.store.latest().group_of_shard(action.shard_id).is_deleted:
                warnings = (
                    f"shard {action.shard_id} stays in its group, without owners, and takes no points: "
                    "`etcdmeta shard repair` gives it an empty copy",
                )
        return StatementResult((), warnings, changed, "; ".join(outcome.summary for outcome in outcomes))

    def commands(self, statement: Statement, timeout: float | None = None) -> list[Command]:
        """The commands that a statement would execute now. Raises `InvalidInput` for a statement about data."""
        match action := statement.action:
            case Show():
                return []
            case DataAccess():
                raise InvalidInput(
                    f"{action.name} is a statement for the database",
                    value=action.name,
                    rule="etcdmeta keeps only the metadata",
                    remedy=_DELETION_REMEDY if statement.deletes_points else _DATA_REMEDY,
                )
            case NewPassword(creates_user=True):
                return [CreateUser(name=action.user, password_hash=hash_password(action.password), admin=action.admin)]
            case NewPassword():
                return [SetPassword(name=action.user, password_hash=hash_password(action.password))]
            case NewContinuousQuery():
                return action.commands(self.store.read_consistent(timeout))
            case DropShard():
                return _drop_shard(action, self.store.read_consistent(timeout))
            case _:
                return [action]

    def _show(self, show: Show) -> StatementResult:
        snapshot, freshness = self.store.snapshot(), self.store.freshness()
        if show.subject in ("STATS", "DIAGNOSTICS"):
            modules = self._stats(snapshot) if show.subject == "STATS" else _diagnostics(snapshot, freshness)
            series = [module for module in modules if show.argument in ("", module.name)]
        else:
            series = show_metadata(show, snapshot, self.user, hides_tokens=self.hides_tokens)
        is_live = freshness.state == "live"
        return StatementResult(series, () if is_live else ("the metadata may be out of date: no contact to etcd",))

    def _stats(self, snapshot: Snapshot) -> list[Series]:
        modules = [_module("cache", {to_camel(name): count for name, count in self.store.counters().items()})]
        for database in snapshot.databases():
            counts = {
                "numContinuousQueries": len(database.queries()),
                "numRetentionPolicies": len(database.policies()),
                "numShardGroups": sum(policy.group_count() for policy in database.policies()),
            }
            modules.append(_module("database", counts, database=database.name))
        return modules


def _drop_shard(action: DropShard, snapshot: Snapshot) -> list[Command]:
    """If the shard stays in its group, it gets a mark, by which each node finds its own files from before the drop.

    The files that the metadata knows of are discarded at once. Otherwise a repair that follows directly could be
    quicker than their nodes.
    """
    commands, shard_id, epoch = action.commands(snapshot), action.shard_id, snapshot.position.epoch
    if find_live_shard(snapshot, shard_id) is None or any(isinstance(each, DeleteShardGroup) for each in commands):
        return commands
    commands.append(MarkShardDropped(shard_id=shard_id))
    for node in snapshot.nodes():
        report = snapshot.file_report(node.id)
        is_kept = report is not None and shard_id in report.kept
        if is_kept:
            commands.append(ReleaseFiles(node_id=node.id, epoch=epoch, shard_ids=(shard_id,)))
        record = snapshot.leftovers(node.id)
        is_listed = record is not None and shard_id in record.shard_ids
        is_owner = snapshot.shard(shard_id).owner(node.id) is not None
        # A node that is down could not list the shards that it has lost meanwhile.
        may_have_files = is_owner or is_listed or is_kept or snapshot.is_live(node.id) is False
        # Any other node might never report that the files are gone, and so could never get the shard again.
        if may_have_files and is_known_to_use_copying(snapshot, node.id):
            commands.append(DiscardShardFiles(shard_id=shard_id, node_id=node.id, epoch=epoch))
    return commands


def _diagnostics(snapshot: Snapshot, freshness: Freshness) -> list[Series]:
    cluster = {
        "ageSeconds": round(freshness.age, 3) if math.isfinite(freshness.age) else None,
        "clusterID": None if snapshot.cluster is None else str(snapshot.cluster.cluster_id),
        "generation": snapshot.generation,
        "revision": snapshot.revision,
        "state": str(freshness.state),
    }
    return [
        _module("build", {"Branch": "unknown", "Build Time": "", "Commit": "unknown", "Version": __version__}),
        _module("cluster", cluster),
        _module("network", {"hostname": platform.node()}),
        _module("system", {"PID": os.getpid(), "currentTime": format_time(time.time_ns())}),
    ]


def _module(name: str, values: Mapping[str, object], **tags: str) -> Series:
    """One row with sorted columns, as InfluxDB reports each of its modules."""
    columns = sorted(values)
    return Series(name, columns, [[values[column] for column in columns]], tags)
