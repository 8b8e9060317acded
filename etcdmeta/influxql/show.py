"""The answers to ``SHOW``, with the names, columns and order of InfluxDB 1.x."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from etcdmeta.errors import Defect, InvalidQuery
from etcdmeta.influxql.results import Series
from etcdmeta.influxql.statements import Show
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import ShardGroup, User
from etcdmeta.model.names import mask_destination
from etcdmeta.model.snapshot import DatabaseView, Snapshot
from etcdmeta.model.states import Privilege
from etcdmeta.model.times import format_time

PRIVILEGE_NAMES: Final[dict[str, str]] = {
    Privilege.NONE: "NO PRIVILEGES",
    Privilege.READ: "READ",
    Privilege.WRITE: "WRITE",
    Privilege.ALL: "ALL PRIVILEGES",
}
_TIMES: Final = ("start_time", "end_time", "expiry_time")


def show_metadata(show: Show, snapshot: Snapshot, user: User | None, *, hides_tokens: bool = False) -> list[Series]:
    """Answers all subjects but ``STATS`` and ``DIAGNOSTICS``. Raises `NotFound`, `InvalidQuery`.

    With a ``user``, ``DATABASES`` and ``CONTINUOUS QUERIES`` list only databases that the user may read or write.
    """
    databases = snapshot.databases()
    match show.subject:
        case "DATABASES":
            return [Series("databases", ["name"], [[view.name] for view in databases if _is_visible(view, user)])]
        case "RETENTION POLICIES":
            if not show.argument:
                raise InvalidQuery("database name required", remedy="add ON and a database, or set a default database")
            return [_policies(snapshot.database(show.argument))]
        case "USERS":
            return [Series("", ["user", "admin"], [[found.name, found.admin] for found in snapshot.users()])]
        case "GRANTS":
            privileges = snapshot.privileges(snapshot.user(show.argument))
            rows = [[name, PRIVILEGE_NAMES.get(privilege, privilege)] for name, privilege in privileges.items()]
            return [Series("", ["database", "privilege"], rows)]
        case "CONTINUOUS QUERIES":
            return [
                Series(view.name, ["name", "query"], [[query.name, query.query] for query in view.queries()])
                for view in databases
                if _is_visible(view, user)
            ]
        case "SUBSCRIPTIONS":
            return [series for view in databases if (series := _subscriptions(view, hides_tokens)).values]
        case "SHARDS":
            return [_shards(view) for view in databases]
        case "SHARD GROUPS":
            groups = [
                [group.id, view.name, policy, *times] for view in databases for policy, group, times in _groups(view)
            ]
            return [Series("shard groups", ["id", "database", "retention_policy", *_TIMES], groups)]
        case "SERVERS":  # the first two columns are those of InfluxDB 0.9; its others were about Raft
            nodes = [[node.id, node.host, str(node.state), snapshot.is_live(node.id)] for node in snapshot.nodes()]
            return [Series("", ["id", "cluster_addr", "state", "live"], nodes)]
    raise Defect(f"there is no answer to SHOW {show.subject}")


def _is_visible(database: DatabaseView, user: User | None) -> bool:
    privileges = (Privilege.READ, Privilege.WRITE)
    return user is None or any(database.snapshot.allows(user, privilege, database.name) for privilege in privileges)


def _policies(database: DatabaseView) -> Series:
    rows = [
        [policy.name, str(policy.duration), str(policy.group_duration), policy.replicas, policy.is_default]
        for policy in database.policies()
    ]
    return Series("", ["name", "duration", "shardGroupDuration", "replicaN", "default"], rows)


def _subscriptions(database: DatabaseView, hides_tokens: bool) -> Series:
    rows = [
        [
            policy.name,
            found.name,
            str(found.mode),
            [mask_destination(url) if hides_tokens else url for url in found.destinations],
        ]
        for policy in database.policies()
        for found in policy.subscriptions()
    ]
    return Series(database.name, ["retention_policy", "name", "mode", "destinations"], rows)


def _shards(database: DatabaseView) -> Series:
    """Lists only owners that serve, because InfluxDB's tools expect the data at each owner."""
    rows = [
        [shard.id, database.name, policy, group.id, *times, ",".join(str(o.node_id) for o in shard.serving_owners())]
        for policy, group, times in _groups(database)
        for shard in group.shards
    ]
    return Series(database.name, ["id", "database", "retention_policy", "shard_group", *_TIMES, "owners"], rows)


def _groups(database: DatabaseView) -> Iterator[tuple[str, ShardGroup, list[str]]]:
    """Each shard group with the name of its policy, and with its `_TIMES` in whole seconds."""
    for policy in database.policies():
        for group in policy.groups():
            times = (group.start, group.end, group.end + policy.duration)
            yield policy.name, group, [format_time(time - time % SECOND) for time in times]
