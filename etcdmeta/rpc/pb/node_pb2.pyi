from etcdmeta.rpc.pb import agent_pb2 as _agent_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MapVersion(_message.Message):
    __slots__ = ("cluster_id", "epoch", "generation", "revision")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    epoch: int
    generation: int
    revision: int
    def __init__(self, cluster_id: _Optional[int] = ..., epoch: _Optional[int] = ..., generation: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class WatchShardMapRequest(_message.Message):
    __slots__ = ("cluster", "start")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    start: Start
    def __init__(self, cluster: _Optional[str] = ..., start: _Optional[_Union[Start, _Mapping]] = ...) -> None: ...

class ShardMapUpdate(_message.Message):
    __slots__ = ("replace", "nodes", "policies", "groups", "removed_policies", "removed_groups", "version", "problem", "held", "freshness", "doubts")
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    POLICIES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_POLICIES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_GROUPS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    DOUBTS_FIELD_NUMBER: _ClassVar[int]
    replace: bool
    nodes: _containers.RepeatedCompositeFieldContainer[MapNode]
    policies: _containers.RepeatedCompositeFieldContainer[MapPolicy]
    groups: _containers.RepeatedCompositeFieldContainer[MapGroup]
    removed_policies: _containers.RepeatedScalarFieldContainer[int]
    removed_groups: _containers.RepeatedScalarFieldContainer[int]
    version: MapVersion
    problem: str
    held: bool
    freshness: _agent_pb2.Freshness
    doubts: Doubts
    def __init__(self, replace: _Optional[bool] = ..., nodes: _Optional[_Iterable[_Union[MapNode, _Mapping]]] = ..., policies: _Optional[_Iterable[_Union[MapPolicy, _Mapping]]] = ..., groups: _Optional[_Iterable[_Union[MapGroup, _Mapping]]] = ..., removed_policies: _Optional[_Iterable[int]] = ..., removed_groups: _Optional[_Iterable[int]] = ..., version: _Optional[_Union[MapVersion, _Mapping]] = ..., problem: _Optional[str] = ..., held: _Optional[bool] = ..., freshness: _Optional[_Union[_agent_pb2.Freshness, _Mapping]] = ..., doubts: _Optional[_Union[Doubts, _Mapping]] = ...) -> None: ...

class MapNode(_message.Message):
    __slots__ = ("id", "host", "down", "starts_revision", "live_revision", "crash_revision")
    ID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    STARTS_REVISION_FIELD_NUMBER: _ClassVar[int]
    LIVE_REVISION_FIELD_NUMBER: _ClassVar[int]
    CRASH_REVISION_FIELD_NUMBER: _ClassVar[int]
    id: int
    host: str
    down: bool
    starts_revision: int
    live_revision: int
    crash_revision: int
    def __init__(self, id: _Optional[int] = ..., host: _Optional[str] = ..., down: _Optional[bool] = ..., starts_revision: _Optional[int] = ..., live_revision: _Optional[int] = ..., crash_revision: _Optional[int] = ...) -> None: ...

class MapPolicy(_message.Message):
    __slots__ = ("id", "database", "name", "is_default", "incomplete", "gaps", "duration")
    class Gap(_message.Message):
        __slots__ = ("start", "end", "reason")
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        REASON_FIELD_NUMBER: _ClassVar[int]
        start: int
        end: int
        reason: str
        def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    IS_DEFAULT_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    DURATION_FIELD_NUMBER: _ClassVar[int]
    id: int
    database: bytes
    name: bytes
    is_default: bool
    incomplete: bool
    gaps: _containers.RepeatedCompositeFieldContainer[MapPolicy.Gap]
    duration: int
    def __init__(self, id: _Optional[int] = ..., database: _Optional[bytes] = ..., name: _Optional[bytes] = ..., is_default: _Optional[bool] = ..., incomplete: _Optional[bool] = ..., gaps: _Optional[_Iterable[_Union[MapPolicy.Gap, _Mapping]]] = ..., duration: _Optional[int] = ...) -> None: ...

class MapGroup(_message.Message):
    __slots__ = ("id", "policy_id", "start", "end", "write_end", "revision", "shards", "left_out")
    class Range(_message.Message):
        __slots__ = ("start", "end")
        START_FIELD_NUMBER: _ClassVar[int]
        END_FIELD_NUMBER: _ClassVar[int]
        start: int
        end: int
        def __init__(self, start: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    POLICY_ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    WRITE_END_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    id: int
    policy_id: int
    start: int
    end: int
    write_end: int
    revision: int
    shards: _containers.RepeatedCompositeFieldContainer[MapShard]
    left_out: _containers.RepeatedCompositeFieldContainer[MapGroup.Range]
    def __init__(self, id: _Optional[int] = ..., policy_id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., write_end: _Optional[int] = ..., revision: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[MapShard, _Mapping]]] = ..., left_out: _Optional[_Iterable[_Union[MapGroup.Range, _Mapping]]] = ...) -> None: ...

class MapShard(_message.Message):
    __slots__ = ("id", "token", "owners", "min_copies", "pull_sources")
    ID_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    MIN_COPIES_FIELD_NUMBER: _ClassVar[int]
    PULL_SOURCES_FIELD_NUMBER: _ClassVar[int]
    id: int
    token: int
    owners: _containers.RepeatedCompositeFieldContainer[MapOwner]
    min_copies: int
    pull_sources: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, id: _Optional[int] = ..., token: _Optional[int] = ..., owners: _Optional[_Iterable[_Union[MapOwner, _Mapping]]] = ..., min_copies: _Optional[int] = ..., pull_sources: _Optional[_Iterable[int]] = ...) -> None: ...

class MapOwner(_message.Message):
    __slots__ = ("node_id", "serves", "takes_writes", "attempt", "damaged", "damage_accepted")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    SERVES_FIELD_NUMBER: _ClassVar[int]
    TAKES_WRITES_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    serves: bool
    takes_writes: bool
    attempt: int
    damaged: bool
    damage_accepted: bool
    def __init__(self, node_id: _Optional[int] = ..., serves: _Optional[bool] = ..., takes_writes: _Optional[bool] = ..., attempt: _Optional[int] = ..., damaged: _Optional[bool] = ..., damage_accepted: _Optional[bool] = ...) -> None: ...

class CurrentVersionRequest(_message.Message):
    __slots__ = ("cluster",)
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    def __init__(self, cluster: _Optional[str] = ...) -> None: ...

class CreateGroupRequest(_message.Message):
    __slots__ = ("cluster", "database", "policy", "time")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    database: bytes
    policy: bytes
    time: int
    def __init__(self, cluster: _Optional[str] = ..., database: _Optional[bytes] = ..., policy: _Optional[bytes] = ..., time: _Optional[int] = ...) -> None: ...

class MarkOwnerRequest(_message.Message):
    __slots__ = ("cluster", "node_id", "marks", "reason")
    class Mark(_message.Message):
        __slots__ = ("shard_id", "attempt", "stored_on")
        SHARD_ID_FIELD_NUMBER: _ClassVar[int]
        ATTEMPT_FIELD_NUMBER: _ClassVar[int]
        STORED_ON_FIELD_NUMBER: _ClassVar[int]
        shard_id: int
        attempt: int
        stored_on: int
        def __init__(self, shard_id: _Optional[int] = ..., attempt: _Optional[int] = ..., stored_on: _Optional[int] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    node_id: int
    marks: _containers.RepeatedCompositeFieldContainer[MarkOwnerRequest.Mark]
    reason: str
    def __init__(self, cluster: _Optional[str] = ..., node_id: _Optional[int] = ..., marks: _Optional[_Iterable[_Union[MarkOwnerRequest.Mark, _Mapping]]] = ..., reason: _Optional[str] = ...) -> None: ...

class Floor(_message.Message):
    __slots__ = ("cluster_id", "node_id", "epoch", "generation")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    node_id: int
    epoch: int
    generation: int
    def __init__(self, cluster_id: _Optional[int] = ..., node_id: _Optional[int] = ..., epoch: _Optional[int] = ..., generation: _Optional[int] = ...) -> None: ...

class CreateFloorRequest(_message.Message):
    __slots__ = ("cluster", "host", "shard_files")
    class ShardFiles(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[CreateFloorRequest.ShardFiles]
        INTACT: _ClassVar[CreateFloorRequest.ShardFiles]
        LOST: _ClassVar[CreateFloorRequest.ShardFiles]
    UNKNOWN: CreateFloorRequest.ShardFiles
    INTACT: CreateFloorRequest.ShardFiles
    LOST: CreateFloorRequest.ShardFiles
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    SHARD_FILES_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    host: str
    shard_files: CreateFloorRequest.ShardFiles
    def __init__(self, cluster: _Optional[str] = ..., host: _Optional[str] = ..., shard_files: _Optional[_Union[CreateFloorRequest.ShardFiles, str]] = ...) -> None: ...

class Start(_message.Message):
    __slots__ = ("id", "stopped_id", "complete_until")
    ID_FIELD_NUMBER: _ClassVar[int]
    STOPPED_ID_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_UNTIL_FIELD_NUMBER: _ClassVar[int]
    id: int
    stopped_id: int
    complete_until: int
    def __init__(self, id: _Optional[int] = ..., stopped_id: _Optional[int] = ..., complete_until: _Optional[int] = ...) -> None: ...

class Doubts(_message.Message):
    __slots__ = ("must_pull", "may_serve", "reported_revision", "complete_until")
    MUST_PULL_FIELD_NUMBER: _ClassVar[int]
    MAY_SERVE_FIELD_NUMBER: _ClassVar[int]
    REPORTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_UNTIL_FIELD_NUMBER: _ClassVar[int]
    must_pull: _containers.RepeatedScalarFieldContainer[int]
    may_serve: _containers.RepeatedScalarFieldContainer[int]
    reported_revision: int
    complete_until: int
    def __init__(self, must_pull: _Optional[_Iterable[int]] = ..., may_serve: _Optional[_Iterable[int]] = ..., reported_revision: _Optional[int] = ..., complete_until: _Optional[int] = ...) -> None: ...

class WatchTasksRequest(_message.Message):
    __slots__ = ("cluster", "floor", "copies_at_once", "grace_seconds", "can_salvage", "can_share", "damaged", "verify_every_seconds", "can_measure", "start")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    FLOOR_FIELD_NUMBER: _ClassVar[int]
    COPIES_AT_ONCE_FIELD_NUMBER: _ClassVar[int]
    GRACE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CAN_SALVAGE_FIELD_NUMBER: _ClassVar[int]
    CAN_SHARE_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    VERIFY_EVERY_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CAN_MEASURE_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    floor: Floor
    copies_at_once: int
    grace_seconds: float
    can_salvage: bool
    can_share: bool
    damaged: _containers.RepeatedCompositeFieldContainer[Damage]
    verify_every_seconds: float
    can_measure: bool
    start: Start
    def __init__(self, cluster: _Optional[str] = ..., floor: _Optional[_Union[Floor, _Mapping]] = ..., copies_at_once: _Optional[int] = ..., grace_seconds: _Optional[float] = ..., can_salvage: _Optional[bool] = ..., can_share: _Optional[bool] = ..., damaged: _Optional[_Iterable[_Union[Damage, _Mapping]]] = ..., verify_every_seconds: _Optional[float] = ..., can_measure: _Optional[bool] = ..., start: _Optional[_Union[Start, _Mapping]] = ...) -> None: ...

class Damage(_message.Message):
    __slots__ = ("shard_id", "reason")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    reason: str
    def __init__(self, shard_id: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Task(_message.Message):
    __slots__ = ("id", "copy", "drop", "list_shards", "cancel", "salvage", "share", "measure_shards", "list_written")
    class Copy(_message.Message):
        __slots__ = ("shard_id", "source_id", "source_host", "ticket")
        SHARD_ID_FIELD_NUMBER: _ClassVar[int]
        SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
        SOURCE_HOST_FIELD_NUMBER: _ClassVar[int]
        TICKET_FIELD_NUMBER: _ClassVar[int]
        shard_id: int
        source_id: int
        source_host: str
        ticket: str
        def __init__(self, shard_id: _Optional[int] = ..., source_id: _Optional[int] = ..., source_host: _Optional[str] = ..., ticket: _Optional[str] = ...) -> None: ...
    class Drop(_message.Message):
        __slots__ = ("shard_id", "ticket")
        SHARD_ID_FIELD_NUMBER: _ClassVar[int]
        TICKET_FIELD_NUMBER: _ClassVar[int]
        shard_id: int
        ticket: str
        def __init__(self, shard_id: _Optional[int] = ..., ticket: _Optional[str] = ...) -> None: ...
    class ListShards(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class MeasureShards(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class Cancel(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    class Salvage(_message.Message):
        __slots__ = ("shard_id", "ticket")
        SHARD_ID_FIELD_NUMBER: _ClassVar[int]
        TICKET_FIELD_NUMBER: _ClassVar[int]
        shard_id: int
        ticket: str
        def __init__(self, shard_id: _Optional[int] = ..., ticket: _Optional[str] = ...) -> None: ...
    class Share(_message.Message):
        __slots__ = ("shard_id", "compare_with", "send_to", "is_requested")
        class Owner(_message.Message):
            __slots__ = ("node_id", "host", "ticket")
            NODE_ID_FIELD_NUMBER: _ClassVar[int]
            HOST_FIELD_NUMBER: _ClassVar[int]
            TICKET_FIELD_NUMBER: _ClassVar[int]
            node_id: int
            host: str
            ticket: str
            def __init__(self, node_id: _Optional[int] = ..., host: _Optional[str] = ..., ticket: _Optional[str] = ...) -> None: ...
        SHARD_ID_FIELD_NUMBER: _ClassVar[int]
        COMPARE_WITH_FIELD_NUMBER: _ClassVar[int]
        SEND_TO_FIELD_NUMBER: _ClassVar[int]
        IS_REQUESTED_FIELD_NUMBER: _ClassVar[int]
        shard_id: int
        compare_with: _containers.RepeatedCompositeFieldContainer[Task.Share.Owner]
        send_to: _containers.RepeatedCompositeFieldContainer[Task.Share.Owner]
        is_requested: bool
        def __init__(self, shard_id: _Optional[int] = ..., compare_with: _Optional[_Iterable[_Union[Task.Share.Owner, _Mapping]]] = ..., send_to: _Optional[_Iterable[_Union[Task.Share.Owner, _Mapping]]] = ..., is_requested: _Optional[bool] = ...) -> None: ...
    class ListWritten(_message.Message):
        __slots__ = ("since",)
        SINCE_FIELD_NUMBER: _ClassVar[int]
        since: int
        def __init__(self, since: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    DROP_FIELD_NUMBER: _ClassVar[int]
    LIST_SHARDS_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    SALVAGE_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    MEASURE_SHARDS_FIELD_NUMBER: _ClassVar[int]
    LIST_WRITTEN_FIELD_NUMBER: _ClassVar[int]
    id: int
    copy: Task.Copy
    drop: Task.Drop
    list_shards: Task.ListShards
    cancel: Task.Cancel
    salvage: Task.Salvage
    share: Task.Share
    measure_shards: Task.MeasureShards
    list_written: Task.ListWritten
    def __init__(self, id: _Optional[int] = ..., copy: _Optional[_Union[Task.Copy, _Mapping]] = ..., drop: _Optional[_Union[Task.Drop, _Mapping]] = ..., list_shards: _Optional[_Union[Task.ListShards, _Mapping]] = ..., cancel: _Optional[_Union[Task.Cancel, _Mapping]] = ..., salvage: _Optional[_Union[Task.Salvage, _Mapping]] = ..., share: _Optional[_Union[Task.Share, _Mapping]] = ..., measure_shards: _Optional[_Union[Task.MeasureShards, _Mapping]] = ..., list_written: _Optional[_Union[Task.ListWritten, _Mapping]] = ...) -> None: ...

class ReportProgressRequest(_message.Message):
    __slots__ = ("cluster", "task_id", "bytes_done", "bytes_total", "rows_done")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    BYTES_DONE_FIELD_NUMBER: _ClassVar[int]
    BYTES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    ROWS_DONE_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    task_id: int
    bytes_done: int
    bytes_total: int
    rows_done: int
    def __init__(self, cluster: _Optional[str] = ..., task_id: _Optional[int] = ..., bytes_done: _Optional[int] = ..., bytes_total: _Optional[int] = ..., rows_done: _Optional[int] = ...) -> None: ...

class ReportProgressResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinishTaskRequest(_message.Message):
    __slots__ = ("cluster", "task_id", "succeeded", "error", "shard_ids", "differences", "shard_bytes", "is_size_settled")
    class Difference(_message.Message):
        __slots__ = ("node_id", "sent_rows", "withheld_rows")
        NODE_ID_FIELD_NUMBER: _ClassVar[int]
        SENT_ROWS_FIELD_NUMBER: _ClassVar[int]
        WITHHELD_ROWS_FIELD_NUMBER: _ClassVar[int]
        node_id: int
        sent_rows: int
        withheld_rows: int
        def __init__(self, node_id: _Optional[int] = ..., sent_rows: _Optional[int] = ..., withheld_rows: _Optional[int] = ...) -> None: ...
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    TASK_ID_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    SHARD_IDS_FIELD_NUMBER: _ClassVar[int]
    DIFFERENCES_FIELD_NUMBER: _ClassVar[int]
    SHARD_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_SIZE_SETTLED_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    task_id: int
    succeeded: bool
    error: str
    shard_ids: _containers.RepeatedScalarFieldContainer[int]
    differences: _containers.RepeatedCompositeFieldContainer[FinishTaskRequest.Difference]
    shard_bytes: _containers.RepeatedScalarFieldContainer[int]
    is_size_settled: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, cluster: _Optional[str] = ..., task_id: _Optional[int] = ..., succeeded: _Optional[bool] = ..., error: _Optional[str] = ..., shard_ids: _Optional[_Iterable[int]] = ..., differences: _Optional[_Iterable[_Union[FinishTaskRequest.Difference, _Mapping]]] = ..., shard_bytes: _Optional[_Iterable[int]] = ..., is_size_settled: _Optional[_Iterable[bool]] = ...) -> None: ...

class FinishTaskResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportDamageRequest(_message.Message):
    __slots__ = ("cluster", "damaged")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    damaged: _containers.RepeatedCompositeFieldContainer[Damage]
    def __init__(self, cluster: _Optional[str] = ..., damaged: _Optional[_Iterable[_Union[Damage, _Mapping]]] = ...) -> None: ...

class ReportDamageResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
