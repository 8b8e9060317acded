"""Converts a cluster's metadata into InfluxDB's, and lists what the given version of InfluxDB cannot store.

Versions differ in what they can store:

=========  =============  ==================  ============  =====  =====================
version    subscriptions  data, meta nodes    TruncatedAt   nodes  order of shard groups
=========  =============  ==================  ============  =====  =====================
0.9.4      –              –                   –             yes    by creation
0.9.6      yes (0.9.5)    –                   –             yes    by start time
0.10       yes            yes, as the nodes   –             yes    by start time
1.x        yes            –                   yes           –      by start time
=========  =============  ==================  ============  =====  =====================

Early 0.9 versions append a new group to the list of its policy. Later versions sort the list when they create a group.

In the result, Index is the snapshot's generation and Term is 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from etcdmeta.cache.metadata import ClusterMetadata, custom_records_of
from etcdmeta.errors import Refused
from etcdmeta.influxdb.pb.meta_pb2 import (
    ContinuousQueryInfo,
    Data,
    DatabaseInfo,
    NodeInfo,
    RetentionPolicyInfo,
    ShardGroupInfo,
    ShardInfo,
    ShardOwner,
    SubscriptionInfo,
    UserInfo,
    UserPrivilege,
)
from etcdmeta.model.entities import Node, User
from etcdmeta.model.names import text_to_bytes
from etcdmeta.model.snapshot import DatabaseView, PolicyView
from etcdmeta.model.states import SERVING_STATUSES, OwnerStatus, Privilege
from etcdmeta.records.codec import group_messages
from etcdmeta.records.pb import records_pb2 as pb

HTTP_HOST_LABEL: Final = "influxdb-http-host"
"""A node of InfluxDB 0.10 has two addresses. The import stores the second one, of the HTTP API, under this label."""


class Dialect(StrEnum):
    """The version of InfluxDB that a file is written for."""

    V0_9_4 = "0.9.4"
    V0_9_6 = "0.9.6"
    V0_10 = "0.10"
    V1 = "1.x"


@dataclass(slots=True)
class Loss:
    """Things of one kind that the version cannot store: how many there are, and where the first of them is."""

    kind: str
    first_location: str
    number: int = 0


def export_data(
    metadata: ClusterMetadata, dialect: Dialect, *, all_owners: bool = False
) -> tuple[Data, tuple[Loss, ...]]:
    """Returns the metadata in InfluxDB's form, and what is missing in it.

    Owners that do not serve reads are left out, because InfluxDB would read from them. So is a damaged owner, unless no
    intact one serves the shard. ``all_owners`` keeps them all, the damaged ones last.

    Raises `Refused` if a password hash is missing, or if a later version of etcdmeta wrote an unknown privilege.
    """
    exporter = _Exporter(metadata, dialect, all_owners)
    return exporter.export(), tuple(exporter.losses.values())


@dataclass(slots=True)
class _Exporter:
    metadata: ClusterMetadata
    dialect: Dialect
    all_owners: bool
    losses: dict[str, Loss] = field(default_factory=dict)

    def export(self) -> Data:
        snapshot, max_ids = self.metadata.snapshot, self.metadata.max_ids
        nodes = snapshot.nodes()
        for node in nodes:
            self._note_losses(node)
        for record in snapshot.records():
            self._lose("custom record", record.name)
        infos = [self._node(node) for node in nodes] if self.dialect is not Dialect.V1 else []
        return Data(
            Term=1,
            Index=snapshot.generation,
            ClusterID=snapshot.cluster.cluster_id if snapshot.cluster else 0,
            Nodes=infos if self.dialect is not Dialect.V0_10 else [],
            Databases=[self._database(view) for view in snapshot.databases()],
            Users=[self._user(user) for user in snapshot.users()],
            MaxNodeID=max((max_ids.get("node", 0), *(node.id for node in snapshot.nodes(include_removed=True)))),
            MaxShardGroupID=max(max_ids.get("group", 0), *snapshot.tables.groups, 0),
            MaxShardID=max(max_ids.get("shard", 0), *snapshot.tables.shards, 0),
            DataNodes=infos if self.dialect is Dialect.V0_10 else [],
        )

    def _lose(self, kind: str, location: str) -> None:
        self.losses.setdefault(kind, Loss(kind, location)).number += 1

    def _note_losses(self, node: Node) -> None:
        location = f"n{node.id}"
        for label in node.labels:
            if label != HTTP_HOST_LABEL:
                self._lose("node's label", location)
            elif self.dialect in {Dialect.V0_9_4, Dialect.V0_9_6}:
                self._lose("node's HTTP address", location)
        if node.weight != 1:
            self._lose("node's weight", location)
        if not node.takes_shards:
            self._lose("node's state", location)
        if self.dialect is Dialect.V1:
            self._lose("node", location)

    def _node(self, node: Node) -> NodeInfo:
        host = node.host.encode()
        if self.dialect is Dialect.V0_10:
            return NodeInfo(ID=node.id, Host=node.labels.get(HTTP_HOST_LABEL, node.host).encode(), TCPHost=host)
        return NodeInfo(ID=node.id, Host=host)

    def _database(self, view: DatabaseView) -> DatabaseInfo:
        for record in custom_records_of(view.snapshot, view.id):
            self._lose("custom record", f"{view.name}, {record.name}")
        default = view.default_policy
        return DatabaseInfo(
            Name=text_to_bytes(view.name),
            DefaultRetentionPolicy=b"" if default is None else text_to_bytes(default.name),
            RetentionPolicies=[self._policy(policy) for policy in view.policies()],
            ContinuousQueries=[
                ContinuousQueryInfo(Name=text_to_bytes(query.name), Query=text_to_bytes(query.query))
                for query in view.queries()
            ],
        )

    def _policy(self, view: PolicyView) -> RetentionPolicyInfo:
        groups: Iterable[pb.ShardGroup] = group_messages(view.snapshot, view.database.id, view.id)
        subscriptions = view.subscriptions()
        if view.shards_per_group:
            self._lose("policy's shards per group", f"{view.database.name}.{view.name}")
        if view.shard_size:
            self._lose("policy's shard size", f"{view.database.name}.{view.name}")
        if view.max_size:
            self._lose("policy's max size", f"{view.database.name}.{view.name}")
        if view.node_selector:
            self._lose("policy's node selector", f"{view.database.name}.{view.name}")
        if view.record.has_tiering:
            self._lose("policy's move by age", f"{view.database.name}.{view.name}")
        if self.dialect is Dialect.V0_9_4:
            groups = sorted(groups, key=lambda group: group.id)
            for subscription in subscriptions:
                self._lose("subscription", f"{view.database.name}.{view.name}, {subscription.name}")
            subscriptions = ()
        return RetentionPolicyInfo(
            Name=text_to_bytes(view.name),
            Duration=view.duration,
            ShardGroupDuration=view.group_duration,
            ReplicaN=view.replicas,
            ShardGroups=[self._group(group) for group in groups],
            Subscriptions=[
                SubscriptionInfo(
                    Name=text_to_bytes(subscription.name),
                    Mode=subscription.mode.encode(),
                    Destinations=[url.encode() for url in subscription.destinations],
                )
                for subscription in subscriptions
            ],
        )

    def _group(self, group: pb.ShardGroup) -> ShardGroupInfo:
        shards = [self._shard(shard) for shard in group.shards]
        info = ShardGroupInfo(
            ID=group.id, StartTime=group.start, EndTime=group.end, DeletedAt=group.deleted_at, Shards=shards
        )
        if group.HasField("truncated_at"):
            if self.dialect is Dialect.V1:
                info.TruncatedAt = group.truncated_at
            else:
                self._lose("truncation of a shard group", f"group {group.id}")
        return info

    def _shard(self, shard: pb.Shard) -> ShardInfo:
        info = ShardInfo(ID=shard.id)
        damaged = []
        for owner in shard.owners:
            if owner.status and owner.status != OwnerStatus.ACTIVE:
                location = f"shard {shard.id}, n{owner.node_id}"
                self._lose(f"owner's status {owner.status}", location)
                if owner.status not in SERVING_STATUSES and not self.all_owners:
                    self._lose("owner that does not serve", location)
                    continue
            if owner.damage:
                damaged.append(owner.node_id)
            else:
                info.Owners.append(ShardOwner(NodeID=owner.node_id))
        # Without any owner, InfluxDB could not even read the undamaged part.
        lists_damaged = self.all_owners or not info.Owners
        for node_id in damaged:
            self._lose("owner's damage" if lists_damaged else "damaged owner", f"shard {shard.id}, n{node_id}")
            if lists_damaged:
                info.Owners.append(ShardOwner(NodeID=node_id))
        return info

    def _user(self, user: User) -> UserInfo:
        password_hash = self.metadata.password_hashes.get(user.id)
        if password_hash is None:
            raise Refused(
                f"the password hash of user {user.name!r} is missing",
                value=user.name,
                rule="every user of InfluxDB has a password hash",
                remedy="run the export as an etcd user that can read the keys `secret/`",
            )
        info = UserInfo(Name=text_to_bytes(user.name), Hash=password_hash, Admin=user.admin)
        for database, privilege in self.metadata.snapshot.privileges(user).items():
            if not isinstance(privilege, Privilege):
                raise Refused(
                    f"user {user.name!r} has the privilege {privilege!r}, which a later version of etcdmeta wrote",
                    value=privilege,
                    rule="InfluxDB's privileges are none, read, write and all",
                    remedy="run the export with that version of etcdmeta",
                )
            info.Privileges.append(UserPrivilege(Database=text_to_bytes(database), Privilege=privilege.number))
        return info
