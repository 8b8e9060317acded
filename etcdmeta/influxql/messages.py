"""InfluxDB's texts for errors. Its clients compare them, so ``/query`` answers with these instead of ours."""

from __future__ import annotations

from typing import Final

from etcdmeta import errors
from etcdmeta.commands.policy import CreatePolicy
from etcdmeta.influxql.statements import NewPassword, Statement
from etcdmeta.model.retention import normalise_group_duration
from etcdmeta.model.snapshot import Snapshot

_CONFLICT: Final = "retention policy conflicts with an existing policy"
_MESSAGES: Final[dict[type[errors.EtcdMetaError], str]] = {
    errors.DatabaseExists: _CONFLICT,
    errors.DatabaseNotFound: "database not found: {error.value}",
    errors.DurationTooLow: "retention policy duration must be at least 1h0m0s",
    errors.IncompatibleDurations: "retention policy duration must be greater than the shard duration",
    errors.InvalidAddress: "invalid subscription URL: {error.value}",
    errors.InvalidName: "invalid name",
    errors.InvalidQuery: "{error.message}",
    errors.PolicyExists: "retention policy already exists",
    errors.PolicyNotFound: "retention policy not found: {error.value}",
    errors.QueryExists: "continuous query already exists",
    errors.SubscriptionExists: "subscription already exists",
    errors.SubscriptionNotFound: "subscription not found",
    errors.UserExists: "user already exists",
    errors.UserNotFound: "user not found",
}


def influxdb_message(error: errors.EtcdMetaError, statement: Statement, snapshot: Snapshot) -> str:
    """What InfluxDB says if a statement fails in this way. Our own text for errors that it does not have."""
    match error, statement.action:
        case errors.InvalidName(), NewPassword(user=""):
            return "username required"
        case errors.PolicyExists(), CreatePolicy() as command if _differs_only_in_default(command, snapshot):
            return _CONFLICT
    return _MESSAGES.get(type(error), "{error}").format(error=error)


def _differs_only_in_default(command: CreatePolicy, snapshot: Snapshot) -> bool:
    database = snapshot.find_database(command.database)
    policy = None if database is None else database.find_policy(command.name)
    if policy is None or command.replicas not in (None, policy.replicas):
        return False
    group_duration = normalise_group_duration(command.group_duration, command.duration)
    return (policy.duration, policy.group_duration) == (command.duration, group_duration)
