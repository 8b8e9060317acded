from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Data(_message.Message):
    __slots__ = ("Term", "Index", "ClusterID", "Nodes", "Databases", "Users", "MaxNodeID", "MaxShardGroupID", "MaxShardID", "DataNodes", "MetaNodes")
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CLUSTERID_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    DATABASES_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    MAXNODEID_FIELD_NUMBER: _ClassVar[int]
    MAXSHARDGROUPID_FIELD_NUMBER: _ClassVar[int]
    MAXSHARDID_FIELD_NUMBER: _ClassVar[int]
    DATANODES_FIELD_NUMBER: _ClassVar[int]
    METANODES_FIELD_NUMBER: _ClassVar[int]
    Term: int
    Index: int
    ClusterID: int
    Nodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    Databases: _containers.RepeatedCompositeFieldContainer[DatabaseInfo]
    Users: _containers.RepeatedCompositeFieldContainer[UserInfo]
    MaxNodeID: int
    MaxShardGroupID: int
    MaxShardID: int
    DataNodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    MetaNodes: _containers.RepeatedCompositeFieldContainer[NodeInfo]
    def __init__(self, Term: _Optional[int] = ..., Index: _Optional[int] = ..., ClusterID: _Optional[int] = ..., Nodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ..., Databases: _Optional[_Iterable[_Union[DatabaseInfo, _Mapping]]] = ..., Users: _Optional[_Iterable[_Union[UserInfo, _Mapping]]] = ..., MaxNodeID: _Optional[int] = ..., MaxShardGroupID: _Optional[int] = ..., MaxShardID: _Optional[int] = ..., DataNodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ..., MetaNodes: _Optional[_Iterable[_Union[NodeInfo, _Mapping]]] = ...) -> None: ...

class NodeInfo(_message.Message):
    __slots__ = ("ID", "Host", "TCPHost")
    ID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    TCPHOST_FIELD_NUMBER: _ClassVar[int]
    ID: int
    Host: bytes
    TCPHost: bytes
    def __init__(self, ID: _Optional[int] = ..., Host: _Optional[bytes] = ..., TCPHost: _Optional[bytes] = ...) -> None: ...

class DatabaseInfo(_message.Message):
    __slots__ = ("Name", "DefaultRetentionPolicy", "RetentionPolicies", "ContinuousQueries")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEFAULTRETENTIONPOLICY_FIELD_NUMBER: _ClassVar[int]
    RETENTIONPOLICIES_FIELD_NUMBER: _ClassVar[int]
    CONTINUOUSQUERIES_FIELD_NUMBER: _ClassVar[int]
    Name: bytes
    DefaultRetentionPolicy: bytes
    RetentionPolicies: _containers.RepeatedCompositeFieldContainer[RetentionPolicyInfo]
    ContinuousQueries: _containers.RepeatedCompositeFieldContainer[ContinuousQueryInfo]
    def __init__(self, Name: _Optional[bytes] = ..., DefaultRetentionPolicy: _Optional[bytes] = ..., RetentionPolicies: _Optional[_Iterable[_Union[RetentionPolicyInfo, _Mapping]]] = ..., ContinuousQueries: _Optional[_Iterable[_Union[ContinuousQueryInfo, _Mapping]]] = ...) -> None: ...

class RetentionPolicyInfo(_message.Message):
    __slots__ = ("Name", "Duration", "ShardGroupDuration", "ReplicaN", "ShardGroups", "Subscriptions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DURATION_FIELD_NUMBER: _ClassVar[int]
    SHARDGROUPDURATION_FIELD_NUMBER: _ClassVar[int]
    REPLICAN_FIELD_NUMBER: _ClassVar[int]
    SHARDGROUPS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    Name: bytes
    Duration: int
    ShardGroupDuration: int
    ReplicaN: int
    ShardGroups: _containers.RepeatedCompositeFieldContainer[ShardGroupInfo]
    Subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionInfo]
    def __init__(self, Name: _Optional[bytes] = ..., Duration: _Optional[int] = ..., ShardGroupDuration: _Optional[int] = ..., ReplicaN: _Optional[int] = ..., ShardGroups: _Optional[_Iterable[_Union[ShardGroupInfo, _Mapping]]] = ..., Subscriptions: _Optional[_Iterable[_Union[SubscriptionInfo, _Mapping]]] = ...) -> None: ...

class ShardGroupInfo(_message.Message):
    __slots__ = ("ID", "StartTime", "EndTime", "DeletedAt", "Shards", "TruncatedAt")
    ID_FIELD_NUMBER: _ClassVar[int]
    STARTTIME_FIELD_NUMBER: _ClassVar[int]
    ENDTIME_FIELD_NUMBER: _ClassVar[int]
    DELETEDAT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    TRUNCATEDAT_FIELD_NUMBER: _ClassVar[int]
    ID: int
    StartTime: int
    EndTime: int
    DeletedAt: int
    Shards: _containers.RepeatedCompositeFieldContainer[ShardInfo]
    TruncatedAt: int
    def __init__(self, ID: _Optional[int] = ..., StartTime: _Optional[int] = ..., EndTime: _Optional[int] = ..., DeletedAt: _Optional[int] = ..., Shards: _Optional[_Iterable[_Union[ShardInfo, _Mapping]]] = ..., TruncatedAt: _Optional[int] = ...) -> None: ...

class ShardInfo(_message.Message):
    __slots__ = ("ID", "OwnerIDs", "Owners")
    ID_FIELD_NUMBER: _ClassVar[int]
    OWNERIDS_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    ID: int
    OwnerIDs: _containers.RepeatedScalarFieldContainer[int]
    Owners: _containers.RepeatedCompositeFieldContainer[ShardOwner]
    def __init__(self, ID: _Optional[int] = ..., OwnerIDs: _Optional[_Iterable[int]] = ..., Owners: _Optional[_Iterable[_Union[ShardOwner, _Mapping]]] = ...) -> None: ...

class ShardOwner(_message.Message):
    __slots__ = ("NodeID",)
    NODEID_FIELD_NUMBER: _ClassVar[int]
    NodeID: int
    def __init__(self, NodeID: _Optional[int] = ...) -> None: ...

class SubscriptionInfo(_message.Message):
    __slots__ = ("Name", "Mode", "Destinations")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
    Name: bytes
    Mode: bytes
    Destinations: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, Name: _Optional[bytes] = ..., Mode: _Optional[bytes] = ..., Destinations: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ContinuousQueryInfo(_message.Message):
    __slots__ = ("Name", "Query")
    NAME_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    Name: bytes
    Query: bytes
    def __init__(self, Name: _Optional[bytes] = ..., Query: _Optional[bytes] = ...) -> None: ...

class UserInfo(_message.Message):
    __slots__ = ("Name", "Hash", "Admin", "Privileges")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    PRIVILEGES_FIELD_NUMBER: _ClassVar[int]
    Name: bytes
    Hash: bytes
    Admin: bool
    Privileges: _containers.RepeatedCompositeFieldContainer[UserPrivilege]
    def __init__(self, Name: _Optional[bytes] = ..., Hash: _Optional[bytes] = ..., Admin: _Optional[bool] = ..., Privileges: _Optional[_Iterable[_Union[UserPrivilege, _Mapping]]] = ...) -> None: ...

class UserPrivilege(_message.Message):
    __slots__ = ("Database", "Privilege")
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    PRIVILEGE_FIELD_NUMBER: _ClassVar[int]
    Database: bytes
    Privilege: int
    def __init__(self, Database: _Optional[bytes] = ..., Privilege: _Optional[int] = ...) -> None: ...
