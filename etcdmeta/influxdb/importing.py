"""Reads InfluxDB's metadata, checks it, and repairs it where there is one sensible repair.

`etcdmeta.influxdb.rules` lists the problems and their repairs.

How InfluxDB's concepts are read:

- Databases, retention policies and users have no ids in InfluxDB. They are numbered in the order of the file, which is
  the order of creation.
- Every owner of a shard becomes ``active``. If a shard has OwnerIDs and Owners, OwnerIDs count, as in InfluxDB.
- InfluxDB 0.10 has data nodes and meta nodes. Only data nodes are imported. 0.10 itself turns each node of 0.9 into a
  data node, and treats a data node and a meta node with the same id as one node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, count, starmap
from typing import Any, Final

from google.protobuf.message import DecodeError

from etcdmeta.cache.metadata import ClusterMetadata, load_metadata
from etcdmeta.errors import InvalidName
from etcdmeta.influxdb.exporting import HTTP_HOST_LABEL
from etcdmeta.influxdb.pb.meta_pb2 import (
    Data,
    DatabaseInfo,
    RetentionPolicyInfo,
    ShardGroupInfo,
    ShardInfo,
    SubscriptionInfo,
    UserInfo,
)
from etcdmeta.influxdb.rules import MAX_PROBLEMS, ProblemList, Rule
from etcdmeta.influxdb.sources import SourceUnreadable, unknown_fields
from etcdmeta.influxdb.wire import find_missing_field
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import (
    ClusterRecord,
    ContinuousQuery,
    Database,
    Grant,
    Node,
    Record,
    RetentionPolicy,
    Subscription,
    User,
)
from etcdmeta.model.names import canonical_address, check_name, text_from_bytes
from etcdmeta.model.retention import YEAR_ONE, default_group_duration
from etcdmeta.model.states import NodeState, Privilege, SubscriptionMode
from etcdmeta.model.times import MAX_TIME, MIN_TIME, format_time
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_entity, encode_id_counter, encode_record, encode_secret
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import KeyValue

BCRYPT_LENGTH: Final = 60
_BCRYPT_PREFIXES: Final = (b"$2a$", b"$2b$", b"$2y$")

ID_LIMIT: Final = 2**63
"""No cluster reaches this id, so a higher one is a sign of damage. Continuing from it would soon exceed 64 bits."""


def read_metadata(content: bytes, *, now: int) -> tuple[ClusterMetadata, ProblemList]:
    """Reads a `Data` message of any version, as `detect_source` returns it. Returns the repaired metadata.

    If the list of problems has refused ones, the metadata must not be imported. ``now`` is the deletion time, in
    nanoseconds since 1970, of groups that a repair marks as deleted. Raises `SourceUnreadable`.
    """
    data = decode(content)
    converter = _Converter(data, now)
    converter.convert()
    known = Data()
    known.CopyFrom(data)
    known.DiscardUnknownFields()
    if known.SerializeToString() != content:
        for path in find_unknown_fields(data) or ["Data"]:
            converter.problems.add(Rule.ODD_ENCODING, path, "InfluxDB 0.9 – 1.6 does not write this")
    return load_metadata(converter.records), converter.problems


def decode(content: bytes) -> Data:
    """Decodes a `Data` message. Raises `SourceUnreadable`.

    It accepts the same input as InfluxDB's own decoder, which is written in Go, with these exceptions:

    - A number of more than 64 bits is truncated, as protobuf's runtime does. Go refuses it.
    - A number or tag that is longer than protobuf allows is refused. Early versions of Go's decoder accept it.
    - An owner without a node id is refused. InfluxDB 0.9.3 stored owners in another field, and skipped this one.
    - A large message must be within the limits of `etcdmeta.influxdb.wire`.
    """
    try:
        missing = find_missing_field(Data, memoryview(content))
        if not missing:
            data: Any = Data.FromString(content)
            if data.IsInitialized():
                return data  # type: ignore[no-any-return]
            missing = data.FindInitializationErrors()[0]  # a large message has it with another type
        fault = f"InfluxDB's metadata lacks the field {missing}"
    except DecodeError as error:
        fault = f"cannot decode InfluxDB's metadata: {error}"
    raise SourceUnreadable(
        fault,
        rule="it must be a protobuf message Data with all required fields",
        remedy="the input is truncated or damaged, or is not InfluxDB metadata; supported formats: legacy backup, "
        "portable backup, 0.9 fetch response, bare Data message (meta.db, state.bin)",
    )


def find_unknown_fields(message: Any, path: str = "") -> list[str]:
    """Returns the paths of fields that InfluxDB does not have, or not with this type, such as ``Users[1].#7``."""
    found = [f"{path}#{unknown.field_number}" for unknown in unknown_fields(message)]
    for field, value in message.ListFields():
        if field.message_type is not None:
            for index, item in enumerate(value):
                found += find_unknown_fields(item, f"{path}{field.name}[{index}].")
                if len(found) > MAX_PROBLEMS:
                    return found
    return found


class _Converter:
    """Converts the data to the ``records`` that a cluster with the same metadata has, and lists the ``problems``."""

    def __init__(self, data: Data, now: int) -> None:
        self.records: list[KeyValue] = []
        self.problems = ProblemList()
        self._data = data
        self._now = now
        # Of several databases with the same name, InfluxDB finds the first.
        self._database_ids = {database.Name: i for i, database in reversed([*enumerate(data.Databases, 1)])}
        self._policy_ids = count(1)
        self._group_ids: set[int] = set()
        self._shard_ids: set[int] = set()
        self._owner_paths: dict[int, str] = {}
        """The path of the first shard of each owner."""
        groups = (g for database in data.Databases for p in database.RetentionPolicies for g in p.ShardGroups)
        input_ids = {group.ID for group in groups}
        self._max_input_group_id = max(input_ids, default=0)
        highest = max(data.MaxShardGroupID, self._max_input_group_id)
        self._free_group_ids = (i for i in count(highest + 1 if highest < ID_LIMIT else 1) if i not in input_ids)

    def convert(self) -> None:
        self._put(keys.CLUSTER, encode_record(ClusterRecord(cluster_id=self._data.ClusterID, epoch=0)))
        node_ids = self._nodes()
        namer = Namer("database", [database.Name for database in self._data.Databases], self.problems)
        for index, database in enumerate(self._data.Databases):
            path = f"Databases[{index}]"
            self._database(database, index + 1, namer.choose(database.Name, path), path)
        names: set[str] = set()
        for index, user in enumerate(self._data.Users):
            self._user(user, index + 1, names, f"Users[{index}]")
        unknown_owners = sorted(self._owner_paths.keys() - node_ids)
        for node_id in unknown_owners:
            rule = Rule.OWNER_IS_NO_NODE if node_id else Rule.ID_ZERO
            description = f"node {node_id} owns shards but is not in the list of nodes"
            self.problems.add(rule, self._owner_paths[node_id], description)
            self._add(Node(id=node_id, host="", state=NodeState.REMOVED))
        self._counters(node_ids | {*unknown_owners})

    def _add(self, entity: Record) -> None:
        self.records += starmap(KeyValue, encode_entity(entity))

    def _put(self, key: bytes, value: bytes) -> None:
        self.records.append(KeyValue(key, value))

    def _counters(self, node_ids: set[int]) -> None:
        data = self._data
        counters = {
            "node": ("MaxNodeID", data.MaxNodeID, max((*node_ids, *(node.ID for node in data.MetaNodes)), default=0)),
            "group": ("MaxShardGroupID", data.MaxShardGroupID, self._max_input_group_id),
            "shard": ("MaxShardID", data.MaxShardID, max(self._shard_ids, default=0)),
        }
        for kind, (name, counter, max_used) in counters.items():
            # InfluxDB 1.x has no nodes and always writes MaxNodeID 0.
            if counter < max_used and (kind != "node" or node_ids):
                self.problems.add(Rule.COUNTER_TOO_LOW, name, f"it is {counter}, but id {max_used} is in use")
            highest = max(counter, max_used)
            if highest >= ID_LIMIT:
                self.problems.add(Rule.NO_IDS_LEFT, name, f"new ids would continue from {highest}")
            self._put(keys.id_counter(kind), encode_id_counter(highest))

    def _nodes(self) -> set[int]:
        data, problems = self._data, self.problems
        field_name, infos = ("Nodes", data.Nodes) if data.Nodes else ("DataNodes", data.DataNodes)
        ids: set[int] = set()
        hosts: set[str] = set()
        addresses: set[str] = set()
        for index, info in enumerate(infos):
            path = f"{field_name}[{index}]"
            if info.ID == 0:
                problems.add(Rule.ID_ZERO, f"{path}.ID", "it is 0")
            host = self._read_utf8(info.TCPHost or info.Host, f"{path}.Host")
            labels = {HTTP_HOST_LABEL: self._read_utf8(info.Host, f"{path}.Host")} if info.TCPHost else {}
            if info.ID in ids or host in hosts:
                description = f"node {info.ID} at {host!r} has the id or address of an earlier node"
                problems.add(Rule.DUPLICATE_NODE, path, description)
            else:
                check_address(host, addresses, f"{path}.Host", problems)
            hosts.add(host)
            ids.add(info.ID)
            self._add(Node(id=info.ID, host=host, labels=labels))
        for index, info in enumerate(data.MetaNodes):
            if info.ID not in ids:
                description = f"node {info.ID} at {text_from_bytes(info.TCPHost or info.Host)!r} is only a meta node"
                problems.add(Rule.META_NODE_ONLY, f"MetaNodes[{index}]", description)
        return ids

    def _database(self, info: DatabaseInfo, database_id: int, name: str, path: str) -> None:
        namer = Namer("retention policy", [policy.Name for policy in info.RetentionPolicies], self.problems)
        default_id = 0
        for index, policy in enumerate(info.RetentionPolicies):
            policy_path, policy_id = f"{path}.RetentionPolicies[{index}]", next(self._policy_ids)
            policy_name = namer.choose(policy.Name, policy_path)
            self._policy(policy, (database_id, policy_id), policy_name, policy_path)
            if not default_id and policy.Name == info.DefaultRetentionPolicy:
                default_id = policy_id
        if not default_id and info.DefaultRetentionPolicy:
            description = f"there is no policy {text_from_bytes(info.DefaultRetentionPolicy)!r}"
            self.problems.add(Rule.DANGLING_DEFAULT, f"{path}.DefaultRetentionPolicy", description)
        self._add(Database(id=database_id, name=name, default_policy_id=default_id))
        namer = Namer("query", [query.Name for query in info.ContinuousQueries], self.problems)
        for index, query in enumerate(info.ContinuousQueries):
            query_name = namer.choose(query.Name, f"{path}.ContinuousQueries[{index}]")
            text = text_from_bytes(query.Query)
            self._add(ContinuousQuery(database_id=database_id, name=query_name, query=text, place=index))

    def _policy(self, info: RetentionPolicyInfo, ids: tuple[int, int], name: str, path: str) -> None:
        """``ids`` are those of the database and of the policy."""
        problems, group_duration = self.problems, info.ShardGroupDuration
        if info.Duration < 0 or group_duration < 0:
            description = f"the duration is {info.Duration} ns, the shard group duration {group_duration} ns"
            problems.add(Rule.DURATION_NEGATIVE, path, description)
        elif group_duration == 0:
            problems.add(Rule.GROUP_DURATION_UNSET, f"{path}.ShardGroupDuration", "it is 0")
            group_duration = default_group_duration(Duration(info.Duration))
        if info.ReplicaN == 0:
            problems.add(Rule.NO_REPLICAS, f"{path}.ReplicaN", "it is 0")
        policy = RetentionPolicy(
            id=ids[1],
            database_id=ids[0],
            name=name,
            replicas=info.ReplicaN or 1,
            duration=Duration(max(0, info.Duration)),
            group_duration=Duration(max(0, group_duration)),
        )
        self._add(policy)
        namer = Namer("subscription", [subscription.Name for subscription in info.Subscriptions], problems)
        for index, subscription in enumerate(info.Subscriptions):
            self._subscription(subscription, ids, index, namer, f"{path}.Subscriptions[{index}]")
        groups = [self._group(group, f"{path}.ShardGroups[{i}]") for i, group in enumerate(info.ShardGroups)]
        self._truncate_overlapping(groups, path)
        for group in groups:
            self._put(keys.group(*ids, group.start, group.id), group.SerializeToString())

    def _subscription(self, info: SubscriptionInfo, ids: tuple[int, int], place: int, namer: Namer, path: str) -> None:
        name = namer.choose(info.Name, path)
        mode, *destinations = [self._read_utf8(text, path) for text in (info.Mode, *info.Destinations)]
        if mode not in set(SubscriptionMode):
            self.problems.add(Rule.MODE_UNKNOWN, f"{path}.Mode", repr(mode))
        check_destinations(destinations, f"{path}.Destinations", self.problems)
        database_id, policy_id = ids
        self._add(
            Subscription(
                database_id=database_id,
                policy_id=policy_id,
                name=name,
                mode=mode,
                destinations=tuple(destinations),
                place=place,
            )
        )

    # --- Shard groups

    def _group(self, info: ShardGroupInfo, path: str) -> pb.ShardGroup:
        group_id = info.ID
        if group_id == 0 or group_id in self._group_ids:
            group_id = next(self._free_group_ids)
            self.problems.add(Rule.DUPLICATE_GROUP_ID, f"{path}.ID", f"id {info.ID} is replaced by {group_id}")
        self._group_ids.add(group_id)
        start, end = self._times(info, path)
        group = pb.ShardGroup(id=group_id, start=start, end=end)
        for index, shard in enumerate(info.Shards):
            self._shard(shard, group.shards.add(), f"{path}.Shards[{index}]")
        if info.TruncatedAt:
            group.truncated_at = self._time(info.TruncatedAt, f"{path}.TruncatedAt")
        if info.DeletedAt:
            group.deleted_at = self._time(info.DeletedAt, f"{path}.DeletedAt")
            return group
        if start >= end:
            description = f"it starts at {format_time(start)} and ends at {format_time(end)}"
            self.problems.add(Rule.START_AFTER_END, path, description)
        if not info.Shards:
            self.problems.add(Rule.GROUP_WITHOUT_SHARDS, path, f"group {group_id} has no shards")
            group.deleted_at = self._now
        return group

    def _times(self, info: ShardGroupInfo, path: str) -> tuple[int, int]:
        """Returns start and end of a group.

        The first group of a policy can start before the earliest time, and the last one can end after the latest.
        InfluxDB stores that time modulo 2^64. The other time is still a multiple of the group's duration since year 1.
        """
        start, end = info.StartTime, info.EndTime
        if start > end:
            duration = end + 2**64 - start
            if (start - YEAR_ONE) % duration == 0:
                self.problems.add(Rule.TIME_OVERFLOW, f"{path}.EndTime", f"it is {format_time(end)}")
                return self._time(start, f"{path}.StartTime"), MAX_TIME
            if (end - YEAR_ONE) % duration == 0:
                self.problems.add(Rule.TIME_OVERFLOW, f"{path}.StartTime", f"it is {format_time(start)}")
                return MIN_TIME, self._time(end, f"{path}.EndTime")
        return self._time(start, f"{path}.StartTime"), self._time(end, f"{path}.EndTime")

    def _time(self, time: int, path: str) -> int:
        if time == 0:
            self.problems.add(Rule.TIME_UNSET, path, "it is 0")
        elif not MIN_TIME <= time <= MAX_TIME:
            self.problems.add(Rule.TIME_OUT_OF_RANGE, path, str(time))
        return max(MIN_TIME, min(time, MAX_TIME))

    def _shard(self, info: ShardInfo, shard: pb.Shard, path: str) -> None:
        problems = self.problems
        if info.ID == 0:
            problems.add(Rule.ID_ZERO, f"{path}.ID", "it is 0")
        elif info.ID in self._shard_ids:
            problems.add(Rule.DUPLICATE_SHARD_ID, f"{path}.ID", f"another shard has id {info.ID}, too")
        self._shard_ids.add(info.ID)
        shard.id = info.ID
        owners = [owner.NodeID for owner in info.Owners]
        if info.OwnerIDs:
            if owners:
                description = f"OwnerIDs are {list(info.OwnerIDs)}, Owners are {owners}"
                problems.add(Rule.BOTH_KINDS_OF_OWNERS, path, description)
            owners = list(info.OwnerIDs)
        if not owners:
            problems.add(Rule.SHARD_WITHOUT_OWNERS, path, f"shard {info.ID}")
        if len(set(owners)) != len(owners):
            problems.add(Rule.OWNER_TWICE, path, f"the owners are {owners}")
        for node_id in dict.fromkeys(owners):
            self._owner_paths.setdefault(node_id, path)
            shard.owners.add(node_id=node_id)

    def _truncate_overlapping(self, groups: list[pb.ShardGroup], path: str) -> None:
        """If two live groups overlap, truncates the one that starts first where the other starts."""
        live = sorted(
            (group.start, group.id, min(group.end, group.truncated_at or group.end), index)
            for index, group in enumerate(groups)
            if not group.HasField("deleted_at")
        )
        previous_index = -1
        previous_id, previous_end = 0, MIN_TIME
        for start, group_id, end, index in live:
            if end <= start:
                continue
            if start < previous_end:
                description = f"groups {previous_id} and {group_id} overlap from {format_time(start)}"
                self.problems.add(Rule.OVERLAPPING_GROUPS, f"{path}.ShardGroups[{previous_index}]", description)
                groups[previous_index].truncated_at = start
            previous_index, previous_id, previous_end = index, group_id, end

    # --- Users

    def _user(self, info: UserInfo, user_id: int, names: set[str], path: str) -> None:
        """``names`` are those of earlier users."""
        name, problems = text_from_bytes(info.Name), self.problems
        if name and name in names:
            problems.add(Rule.DUPLICATE_USER, f"{path}.Name", repr(name))
        names.add(name)
        check_user(name, info.Hash, f"{path}.Name", f"{path}.Hash", problems)
        self._add(User(id=user_id, name=name, admin=info.Admin))
        self._put(keys.secret(user_id), encode_secret(info.Hash))
        granted: set[int] = set()
        for index, given in enumerate(info.Privileges):
            grant_path = f"{path}.Privileges[{index}]"
            try:
                privilege = Privilege.from_number(given.Privilege)
            except ValueError:
                description = f"InfluxDB has no privilege {given.Privilege}"
                problems.add(Rule.PRIVILEGE_UNKNOWN, f"{grant_path}.Privilege", description)
                privilege = Privilege.NONE
            database_id = self._database_ids.get(given.Database)
            description = f"{name!r} on {text_from_bytes(given.Database)!r}"
            if database_id is None:
                problems.add(Rule.PRIVILEGE_ON_NOTHING, f"{grant_path}.Database", description)
                continue
            if database_id in granted:
                problems.add(Rule.PRIVILEGE_TWICE, f"{grant_path}.Database", description)
            granted.add(database_id)
            self._add(Grant(database_id=database_id, user_id=user_id, privilege=privilege))

    def _read_utf8(self, text: bytes, path: str) -> str:
        try:
            return text.decode()
        except UnicodeDecodeError:
            self.problems.add(Rule.UNREADABLE_ADDRESS, path, "it is not UTF-8")
            return text.decode(errors="replace")


# --- Checks that JSON documents get, too


def check_address(host: str, earlier: set[str], path: str, problems: ProblemList) -> None:
    """``earlier``: the canonical addresses of the nodes before this one. Adds this one."""
    if canonical_address(host) in earlier:
        problems.add(Rule.SAME_ADDRESS, path, f"{host!r} is another spelling of an earlier node's address")
    earlier.add(canonical_address(host))


def check_destinations(destinations: Iterable[str], path: str, problems: ProblemList) -> None:
    for index, url in enumerate(destinations):
        host = url.partition("://")[2].partition("/")[0]
        if "@" in host:
            description = f"it has a user name or password for {host.rpartition('@')[2]!r}"
            problems.add(Rule.SECRET_IN_DESTINATION, f"{path}[{index}]", description)


def check_user(name: str, password_hash: bytes, name_path: str, hash_path: str, problems: ProblemList) -> None:
    if not name:
        problems.add(Rule.EMPTY_USER, name_path, "it is empty")
    if not _is_utf8(name):
        problems.add(Rule.UNREADABLE_NAME, name_path, repr(name))
    if not password_hash.startswith(_BCRYPT_PREFIXES) or len(password_hash) != BCRYPT_LENGTH:
        problems.add(Rule.HASH_UNUSABLE, hash_path, f"user {name!r}")


class Namer:
    """Chooses unique names for databases, or for the policies, queries or subscriptions of one parent.

    ``names`` are their names in the metadata. A new name differs from all of them.
    """

    def __init__(self, what: str, names: Iterable[bytes], problems: ProblemList, field: str = "Name") -> None:
        self._field = field
        self._candidates: dict[str, Iterator[str]] = {}
        self._what = what
        self._original = set(map(text_from_bytes, names))
        self._problems = problems
        self._chosen: set[str] = set()
        self._is_strict = what in {"database", "retention policy"}

    def choose(self, original: bytes, path: str) -> str:
        """Returns the name under which the thing at ``path`` is imported."""
        path, name = f"{path}.{self._field}", text_from_bytes(original)
        chosen = name
        if not name and self._is_strict:
            chosen = self._find_free("unnamed")
            self._problems.add(Rule.EMPTY_NAME, path, f"a {self._what} without a name is renamed to {chosen!r}")
        elif name in self._chosen:
            chosen = self._find_free(name)
            self._problems.add(Rule.DUPLICATE_NAME, path, f"a second {self._what} {name!r} is renamed to {chosen!r}")
        elif not name:
            self._problems.add(Rule.NAMELESS, path, f"a {self._what} without a name")
        elif not _is_utf8(name):
            self._problems.add(Rule.UNREADABLE_NAME, path, repr(name))
        elif self._is_strict and not _is_valid_name(name):
            self._problems.add(Rule.UNUSUAL_NAME, path, repr(name))
        self._chosen.add(chosen)
        return chosen

    def _find_free(self, name: str) -> str:
        """Returns ``name``, or the first of ``name~2``, ``name~3`` … that is not taken."""
        candidates = self._candidates.setdefault(name, chain([name], (f"{name}~{number}" for number in count(2))))
        return next(free for free in candidates if free not in self._chosen and free not in self._original)


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _is_valid_name(name: str) -> bool:
    try:
        check_name(name)
    except InvalidName:
        return False
    return True
