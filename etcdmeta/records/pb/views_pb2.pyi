from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OwnersView(_message.Message):
    __slots__ = ("shards",)
    class Owner(_message.Message):
        __slots__ = ("node_id", "status", "reason", "damage", "holders", "lacks_points")
        NODE_ID_FIELD_NUMBER: _ClassVar[int]
        STATUS_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        DAMAGE_FIELD_NUMBER: _ClassVar[int]
        HOLDERS_FIELD_NUMBER: _ClassVar[int]
        LACKS_POINTS_FIELD_NUMBER: _ClassVar[int]
        node_id: int
        status: str
        reason: str
        damage: str
        holders: _containers.RepeatedScalarFieldContainer[int]
        lacks_points: bool
        def __init__(self, node_id: _Optional[int] = ..., status: _Optional[str] = ..., reason: _Optional[str] = ..., damage: _Optional[str] = ..., holders: _Optional[_Iterable[int]] = ..., lacks_points: _Optional[bool] = ...) -> None: ...
    class Shard(_message.Message):
        __slots__ = ("owners",)
        OWNERS_FIELD_NUMBER: _ClassVar[int]
        owners: _containers.RepeatedCompositeFieldContainer[OwnersView.Owner]
        def __init__(self, owners: _Optional[_Iterable[_Union[OwnersView.Owner, _Mapping]]] = ...) -> None: ...
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedCompositeFieldContainer[OwnersView.Shard]
    def __init__(self, shards: _Optional[_Iterable[_Union[OwnersView.Shard, _Mapping]]] = ...) -> None: ...

class EncodedShardsView(_message.Message):
    __slots__ = ("shards",)
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, shards: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ShardIdsView(_message.Message):
    __slots__ = ("id", "start", "deleted_at", "shards")
    class Shards(_message.Message):
        __slots__ = ("ids",)
        IDS_FIELD_NUMBER: _ClassVar[int]
        ids: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, ids: _Optional[_Iterable[int]] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    DELETED_AT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    id: int
    start: int
    deleted_at: int
    shards: ShardIdsView.Shards
    def __init__(self, id: _Optional[int] = ..., start: _Optional[int] = ..., deleted_at: _Optional[int] = ..., shards: _Optional[_Union[ShardIdsView.Shards, _Mapping]] = ...) -> None: ...

class NodeIdsView(_message.Message):
    __slots__ = ("shards",)
    class Owners(_message.Message):
        __slots__ = ("node_ids", "statuses", "reasons", "damages", "holders", "lacks_points")
        NODE_IDS_FIELD_NUMBER: _ClassVar[int]
        STATUSES_FIELD_NUMBER: _ClassVar[int]
        REASONS_FIELD_NUMBER: _ClassVar[int]
        DAMAGES_FIELD_NUMBER: _ClassVar[int]
        HOLDERS_FIELD_NUMBER: _ClassVar[int]
        LACKS_POINTS_FIELD_NUMBER: _ClassVar[int]
        node_ids: _containers.RepeatedScalarFieldContainer[int]
        statuses: _containers.RepeatedScalarFieldContainer[bytes]
        reasons: _containers.RepeatedScalarFieldContainer[bytes]
        damages: _containers.RepeatedScalarFieldContainer[bytes]
        holders: _containers.RepeatedScalarFieldContainer[int]
        lacks_points: bool
        def __init__(self, node_ids: _Optional[_Iterable[int]] = ..., statuses: _Optional[_Iterable[bytes]] = ..., reasons: _Optional[_Iterable[bytes]] = ..., damages: _Optional[_Iterable[bytes]] = ..., holders: _Optional[_Iterable[int]] = ..., lacks_points: _Optional[bool] = ...) -> None: ...
    class Shards(_message.Message):
        __slots__ = ("owners",)
        OWNERS_FIELD_NUMBER: _ClassVar[int]
        owners: NodeIdsView.Owners
        def __init__(self, owners: _Optional[_Union[NodeIdsView.Owners, _Mapping]] = ...) -> None: ...
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    shards: NodeIdsView.Shards
    def __init__(self, shards: _Optional[_Union[NodeIdsView.Shards, _Mapping]] = ...) -> None: ...
