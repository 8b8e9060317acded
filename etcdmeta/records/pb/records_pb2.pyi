from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Cluster(_message.Message):
    __slots__ = ("cluster_id", "epoch", "oldest_reader", "oldest_writer", "generation_base", "ledger_floor", "read_only", "epochs", "restore_notice", "held", "ids_before_restore", "ledger_lost_at", "had_admin")
    class IdsBeforeRestoreEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OLDEST_READER_FIELD_NUMBER: _ClassVar[int]
    OLDEST_WRITER_FIELD_NUMBER: _ClassVar[int]
    GENERATION_BASE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_FLOOR_FIELD_NUMBER: _ClassVar[int]
    READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_NOTICE_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    IDS_BEFORE_RESTORE_FIELD_NUMBER: _ClassVar[int]
    LEDGER_LOST_AT_FIELD_NUMBER: _ClassVar[int]
    HAD_ADMIN_FIELD_NUMBER: _ClassVar[int]
    cluster_id: int
    epoch: int
    oldest_reader: int
    oldest_writer: int
    generation_base: int
    ledger_floor: int
    read_only: bool
    epochs: _containers.RepeatedCompositeFieldContainer[EpochStart]
    restore_notice: RestoreNotice
    held: bool
    ids_before_restore: _containers.ScalarMap[str, int]
    ledger_lost_at: int
    had_admin: bool
    def __init__(self, cluster_id: _Optional[int] = ..., epoch: _Optional[int] = ..., oldest_reader: _Optional[int] = ..., oldest_writer: _Optional[int] = ..., generation_base: _Optional[int] = ..., ledger_floor: _Optional[int] = ..., read_only: _Optional[bool] = ..., epochs: _Optional[_Iterable[_Union[EpochStart, _Mapping]]] = ..., restore_notice: _Optional[_Union[RestoreNotice, _Mapping]] = ..., held: _Optional[bool] = ..., ids_before_restore: _Optional[_Mapping[str, int]] = ..., ledger_lost_at: _Optional[int] = ..., had_admin: _Optional[bool] = ...) -> None: ...

class EpochStart(_message.Message):
    __slots__ = ("epoch", "parent", "parent_generation", "began_at", "supersedes", "highest_shard", "is_move")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    PARENT_GENERATION_FIELD_NUMBER: _ClassVar[int]
    BEGAN_AT_FIELD_NUMBER: _ClassVar[int]
    SUPERSEDES_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_SHARD_FIELD_NUMBER: _ClassVar[int]
    IS_MOVE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    parent: int
    parent_generation: int
    began_at: int
    supersedes: _containers.RepeatedScalarFieldContainer[int]
    highest_shard: int
    is_move: bool
    def __init__(self, epoch: _Optional[int] = ..., parent: _Optional[int] = ..., parent_generation: _Optional[int] = ..., began_at: _Optional[int] = ..., supersedes: _Optional[_Iterable[int]] = ..., highest_shard: _Optional[int] = ..., is_move: _Optional[bool] = ...) -> None: ...

class RestoreNotice(_message.Message):
    __slots__ = ("epoch", "restored_generation", "lost_generation", "lost_epochs", "noticed_at", "was_read_only")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    RESTORED_GENERATION_FIELD_NUMBER: _ClassVar[int]
    LOST_GENERATION_FIELD_NUMBER: _ClassVar[int]
    LOST_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    NOTICED_AT_FIELD_NUMBER: _ClassVar[int]
    WAS_READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    restored_generation: int
    lost_generation: int
    lost_epochs: _containers.RepeatedScalarFieldContainer[int]
    noticed_at: int
    was_read_only: bool
    def __init__(self, epoch: _Optional[int] = ..., restored_generation: _Optional[int] = ..., lost_generation: _Optional[int] = ..., lost_epochs: _Optional[_Iterable[int]] = ..., noticed_at: _Optional[int] = ..., was_read_only: _Optional[bool] = ...) -> None: ...

class Generation(_message.Message):
    __slots__ = ("nonce", "operation_ids")
    NONCE_FIELD_NUMBER: _ClassVar[int]
    OPERATION_IDS_FIELD_NUMBER: _ClassVar[int]
    nonce: int
    operation_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, nonce: _Optional[int] = ..., operation_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class NameRef(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("id", "host", "labels", "state", "identity_hash", "reports_liveness", "joined_at", "down_since", "uses_gate", "agent_labels", "copies_failed_at", "maintenance_until", "maintenance_reason", "weight", "agent_weight", "runs_no_queries", "has_rows")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class AgentLabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_HASH_FIELD_NUMBER: _ClassVar[int]
    REPORTS_LIVENESS_FIELD_NUMBER: _ClassVar[int]
    JOINED_AT_FIELD_NUMBER: _ClassVar[int]
    DOWN_SINCE_FIELD_NUMBER: _ClassVar[int]
    USES_GATE_FIELD_NUMBER: _ClassVar[int]
    AGENT_LABELS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FAILED_AT_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_UNTIL_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_REASON_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    AGENT_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    RUNS_NO_QUERIES_FIELD_NUMBER: _ClassVar[int]
    HAS_ROWS_FIELD_NUMBER: _ClassVar[int]
    id: int
    host: str
    labels: _containers.ScalarMap[str, str]
    state: str
    identity_hash: bytes
    reports_liveness: bool
    joined_at: int
    down_since: int
    uses_gate: bool
    agent_labels: _containers.ScalarMap[str, str]
    copies_failed_at: int
    maintenance_until: int
    maintenance_reason: str
    weight: float
    agent_weight: float
    runs_no_queries: bool
    has_rows: bool
    def __init__(self, id: _Optional[int] = ..., host: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., state: _Optional[str] = ..., identity_hash: _Optional[bytes] = ..., reports_liveness: _Optional[bool] = ..., joined_at: _Optional[int] = ..., down_since: _Optional[int] = ..., uses_gate: _Optional[bool] = ..., agent_labels: _Optional[_Mapping[str, str]] = ..., copies_failed_at: _Optional[int] = ..., maintenance_until: _Optional[int] = ..., maintenance_reason: _Optional[str] = ..., weight: _Optional[float] = ..., agent_weight: _Optional[float] = ..., runs_no_queries: _Optional[bool] = ..., has_rows: _Optional[bool] = ...) -> None: ...

class FileReport(_message.Message):
    __slots__ = ("epoch", "shards", "kept", "released", "is_final", "merge", "merged_shards", "merged_sources", "failed_shards", "failed_sources", "failure", "packed", "is_checked", "unlisted", "unnoted")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    IS_FINAL_FIELD_NUMBER: _ClassVar[int]
    MERGE_FIELD_NUMBER: _ClassVar[int]
    MERGED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    MERGED_SOURCES_FIELD_NUMBER: _ClassVar[int]
    FAILED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    FAILED_SOURCES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    PACKED_FIELD_NUMBER: _ClassVar[int]
    IS_CHECKED_FIELD_NUMBER: _ClassVar[int]
    UNLISTED_FIELD_NUMBER: _ClassVar[int]
    UNNOTED_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    released: _containers.RepeatedScalarFieldContainer[int]
    is_final: bool
    merge: str
    merged_shards: _containers.RepeatedScalarFieldContainer[int]
    merged_sources: _containers.RepeatedScalarFieldContainer[int]
    failed_shards: _containers.RepeatedScalarFieldContainer[int]
    failed_sources: _containers.RepeatedScalarFieldContainer[int]
    failure: str
    packed: bytes
    is_checked: bool
    unlisted: _containers.RepeatedCompositeFieldContainer[UnlistedRange]
    unnoted: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, epoch: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ..., released: _Optional[_Iterable[int]] = ..., is_final: _Optional[bool] = ..., merge: _Optional[str] = ..., merged_shards: _Optional[_Iterable[int]] = ..., merged_sources: _Optional[_Iterable[int]] = ..., failed_shards: _Optional[_Iterable[int]] = ..., failed_sources: _Optional[_Iterable[int]] = ..., failure: _Optional[str] = ..., packed: _Optional[bytes] = ..., is_checked: _Optional[bool] = ..., unlisted: _Optional[_Iterable[_Union[UnlistedRange, _Mapping]]] = ..., unnoted: _Optional[_Iterable[int]] = ...) -> None: ...

class UnlistedRange(_message.Message):
    __slots__ = ("policy_id", "database", "policy", "start", "end", "shards")
    POLICY_ID_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    policy_id: int
    database: bytes
    policy: bytes
    start: int
    end: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, policy_id: _Optional[int] = ..., database: _Optional[bytes] = ..., policy: _Optional[bytes] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ...) -> None: ...

class PackedLists(_message.Message):
    __slots__ = ("ids", "steps", "epoch", "shards", "kept", "released", "unnoted")
    IDS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    UNNOTED_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[int]
    steps: _containers.RepeatedCompositeFieldContainer[PackedSteps]
    epoch: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    released: _containers.RepeatedScalarFieldContainer[int]
    unnoted: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, ids: _Optional[_Iterable[int]] = ..., steps: _Optional[_Iterable[_Union[PackedSteps, _Mapping]]] = ..., epoch: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ..., released: _Optional[_Iterable[int]] = ..., unnoted: _Optional[_Iterable[int]] = ...) -> None: ...

class PackedSteps(_message.Message):
    __slots__ = ("source", "merged", "failed")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    MERGED_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    source: int
    merged: _containers.RepeatedScalarFieldContainer[int]
    failed: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, source: _Optional[int] = ..., merged: _Optional[_Iterable[int]] = ..., failed: _Optional[_Iterable[int]] = ...) -> None: ...

class Verification(_message.Message):
    __slots__ = ("starts", "epoch", "revision", "reported_at", "verified", "findings", "repaired_rows", "request", "requested_shards", "answer", "running_count", "file_check", "deletion_offer")
    STARTS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    REPORTED_AT_FIELD_NUMBER: _ClassVar[int]
    VERIFIED_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    REPAIRED_ROWS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    RUNNING_COUNT_FIELD_NUMBER: _ClassVar[int]
    FILE_CHECK_FIELD_NUMBER: _ClassVar[int]
    DELETION_OFFER_FIELD_NUMBER: _ClassVar[int]
    starts: int
    epoch: int
    revision: int
    reported_at: int
    verified: _containers.RepeatedCompositeFieldContainer[VerifiedSpan]
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    repaired_rows: int
    request: int
    requested_shards: _containers.RepeatedScalarFieldContainer[int]
    answer: VerificationAnswer
    running_count: int
    file_check: FileCheck
    deletion_offer: int
    def __init__(self, starts: _Optional[int] = ..., epoch: _Optional[int] = ..., revision: _Optional[int] = ..., reported_at: _Optional[int] = ..., verified: _Optional[_Iterable[_Union[VerifiedSpan, _Mapping]]] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ..., repaired_rows: _Optional[int] = ..., request: _Optional[int] = ..., requested_shards: _Optional[_Iterable[int]] = ..., answer: _Optional[_Union[VerificationAnswer, _Mapping]] = ..., running_count: _Optional[int] = ..., file_check: _Optional[_Union[FileCheck, _Mapping]] = ..., deletion_offer: _Optional[int] = ...) -> None: ...

class FileCheck(_message.Message):
    __slots__ = ("starts", "request", "answered", "problem")
    STARTS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    starts: int
    request: int
    answered: int
    problem: str
    def __init__(self, starts: _Optional[int] = ..., request: _Optional[int] = ..., answered: _Optional[int] = ..., problem: _Optional[str] = ...) -> None: ...

class VerifiedSpan(_message.Message):
    __slots__ = ("first_shard", "last_shard", "time")
    FIRST_SHARD_FIELD_NUMBER: _ClassVar[int]
    LAST_SHARD_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    first_shard: int
    last_shard: int
    time: int
    def __init__(self, first_shard: _Optional[int] = ..., last_shard: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class Finding(_message.Message):
    __slots__ = ("shard_id", "time", "node_id", "sent_rows", "withheld_rows", "problem", "sent_tombstones")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    SENT_ROWS_FIELD_NUMBER: _ClassVar[int]
    WITHHELD_ROWS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    SENT_TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    time: int
    node_id: int
    sent_rows: int
    withheld_rows: int
    problem: str
    sent_tombstones: int
    def __init__(self, shard_id: _Optional[int] = ..., time: _Optional[int] = ..., node_id: _Optional[int] = ..., sent_rows: _Optional[int] = ..., withheld_rows: _Optional[int] = ..., problem: _Optional[str] = ..., sent_tombstones: _Optional[int] = ...) -> None: ...

class VerificationAnswer(_message.Message):
    __slots__ = ("request", "done", "total", "compared_rows", "sent_rows", "is_finished", "failed_shards", "findings")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    COMPARED_ROWS_FIELD_NUMBER: _ClassVar[int]
    SENT_ROWS_FIELD_NUMBER: _ClassVar[int]
    IS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    FAILED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    request: int
    done: int
    total: int
    compared_rows: int
    sent_rows: int
    is_finished: bool
    failed_shards: _containers.RepeatedScalarFieldContainer[int]
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    def __init__(self, request: _Optional[int] = ..., done: _Optional[int] = ..., total: _Optional[int] = ..., compared_rows: _Optional[int] = ..., sent_rows: _Optional[int] = ..., is_finished: _Optional[bool] = ..., failed_shards: _Optional[_Iterable[int]] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ...) -> None: ...

class NodeStarts(_message.Message):
    __slots__ = ("count", "doubts", "start_id")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DOUBTS_FIELD_NUMBER: _ClassVar[int]
    START_ID_FIELD_NUMBER: _ClassVar[int]
    count: int
    doubts: DoubtReport
    start_id: int
    def __init__(self, count: _Optional[int] = ..., doubts: _Optional[_Union[DoubtReport, _Mapping]] = ..., start_id: _Optional[int] = ...) -> None: ...

class DoubtReport(_message.Message):
    __slots__ = ("epoch", "has_all_shards", "shards", "pulls", "asked_revision", "asked_since", "asked_node_ids", "answered_revision", "written_since", "written_shards", "problem")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_SHARDS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PULLS_FIELD_NUMBER: _ClassVar[int]
    ASKED_REVISION_FIELD_NUMBER: _ClassVar[int]
    ASKED_SINCE_FIELD_NUMBER: _ClassVar[int]
    ASKED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_REVISION_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_SINCE_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_SHARDS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    has_all_shards: bool
    shards: _containers.RepeatedScalarFieldContainer[int]
    pulls: _containers.RepeatedCompositeFieldContainer[Pulls]
    asked_revision: int
    asked_since: int
    asked_node_ids: _containers.RepeatedScalarFieldContainer[int]
    answered_revision: int
    written_since: int
    written_shards: _containers.RepeatedScalarFieldContainer[int]
    problem: str
    def __init__(self, epoch: _Optional[int] = ..., has_all_shards: _Optional[bool] = ..., shards: _Optional[_Iterable[int]] = ..., pulls: _Optional[_Iterable[_Union[Pulls, _Mapping]]] = ..., asked_revision: _Optional[int] = ..., asked_since: _Optional[int] = ..., asked_node_ids: _Optional[_Iterable[int]] = ..., answered_revision: _Optional[int] = ..., written_since: _Optional[int] = ..., written_shards: _Optional[_Iterable[int]] = ..., problem: _Optional[str] = ...) -> None: ...

class Pulls(_message.Message):
    __slots__ = ("node_id", "shards")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, node_id: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ...) -> None: ...

class Drop(_message.Message):
    __slots__ = ("database", "policy", "was_default", "owners")
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    WAS_DEFAULT_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    database: bytes
    policy: bytes
    was_default: bool
    owners: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, database: _Optional[bytes] = ..., policy: _Optional[bytes] = ..., was_default: _Optional[bool] = ..., owners: _Optional[_Iterable[int]] = ...) -> None: ...

class SeenDrops(_message.Message):
    __slots__ = ("drop_ids",)
    DROP_IDS_FIELD_NUMBER: _ClassVar[int]
    drop_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, drop_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Leftovers(_message.Message):
    __slots__ = ("epoch", "batches", "due", "discarded", "grace")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_FIELD_NUMBER: _ClassVar[int]
    GRACE_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    batches: _containers.RepeatedCompositeFieldContainer[LeftoverBatch]
    due: _containers.RepeatedScalarFieldContainer[int]
    discarded: _containers.RepeatedScalarFieldContainer[int]
    grace: int
    def __init__(self, epoch: _Optional[int] = ..., batches: _Optional[_Iterable[_Union[LeftoverBatch, _Mapping]]] = ..., due: _Optional[_Iterable[int]] = ..., discarded: _Optional[_Iterable[int]] = ..., grace: _Optional[int] = ...) -> None: ...

class LeftoverBatch(_message.Message):
    __slots__ = ("delete_at", "shards", "problem", "gave_intact_rows")
    DELETE_AT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    GAVE_INTACT_ROWS_FIELD_NUMBER: _ClassVar[int]
    delete_at: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    problem: str
    gave_intact_rows: bool
    def __init__(self, delete_at: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., problem: _Optional[str] = ..., gave_intact_rows: _Optional[bool] = ...) -> None: ...

class SizeReport(_message.Message):
    __slots__ = ("shards", "sizes", "settled", "has_settled", "found_bytes", "most_bytes")
    class SettledEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SIZES_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    HAS_SETTLED_FIELD_NUMBER: _ClassVar[int]
    FOUND_BYTES_FIELD_NUMBER: _ClassVar[int]
    MOST_BYTES_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedScalarFieldContainer[int]
    sizes: _containers.RepeatedScalarFieldContainer[int]
    settled: _containers.ScalarMap[int, int]
    has_settled: bool
    found_bytes: int
    most_bytes: int
    def __init__(self, shards: _Optional[_Iterable[int]] = ..., sizes: _Optional[_Iterable[int]] = ..., settled: _Optional[_Mapping[int, int]] = ..., has_settled: _Optional[bool] = ..., found_bytes: _Optional[int] = ..., most_bytes: _Optional[int] = ...) -> None: ...

class User(_message.Message):
    __slots__ = ("id", "name", "admin")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADMIN_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: bytes
    admin: bool
    def __init__(self, id: _Optional[int] = ..., name: _Optional[bytes] = ..., admin: _Optional[bool] = ...) -> None: ...

class Secret(_message.Message):
    __slots__ = ("bcrypt_hash",)
    BCRYPT_HASH_FIELD_NUMBER: _ClassVar[int]
    bcrypt_hash: bytes
    def __init__(self, bcrypt_hash: _Optional[bytes] = ...) -> None: ...

class Database(_message.Message):
    __slots__ = ("id", "name", "default_policy_id")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_POLICY_ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: bytes
    default_policy_id: int
    def __init__(self, id: _Optional[int] = ..., name: _Optional[bytes] = ..., default_policy_id: _Optional[int] = ...) -> None: ...

class RetentionPolicy(_message.Message):
    __slots__ = ("id", "name", "replicas", "duration", "group_duration", "shards_per_group", "shard_size", "max_size", "node_selector", "move_after", "move_to", "auto_replicas")
    class NodeSelectorEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class MoveToEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    DURATION_FIELD_NUMBER: _ClassVar[int]
    GROUP_DURATION_FIELD_NUMBER: _ClassVar[int]
    SHARDS_PER_GROUP_FIELD_NUMBER: _ClassVar[int]
    SHARD_SIZE_FIELD_NUMBER: _ClassVar[int]
    MAX_SIZE_FIELD_NUMBER: _ClassVar[int]
    NODE_SELECTOR_FIELD_NUMBER: _ClassVar[int]
    MOVE_AFTER_FIELD_NUMBER: _ClassVar[int]
    MOVE_TO_FIELD_NUMBER: _ClassVar[int]
    AUTO_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: bytes
    replicas: int
    duration: int
    group_duration: int
    shards_per_group: int
    shard_size: int
    max_size: int
    node_selector: _containers.ScalarMap[str, str]
    move_after: int
    move_to: _containers.ScalarMap[str, str]
    auto_replicas: int
    def __init__(self, id: _Optional[int] = ..., name: _Optional[bytes] = ..., replicas: _Optional[int] = ..., duration: _Optional[int] = ..., group_duration: _Optional[int] = ..., shards_per_group: _Optional[int] = ..., shard_size: _Optional[int] = ..., max_size: _Optional[int] = ..., node_selector: _Optional[_Mapping[str, str]] = ..., move_after: _Optional[int] = ..., move_to: _Optional[_Mapping[str, str]] = ..., auto_replicas: _Optional[int] = ...) -> None: ...

class ShardGroup(_message.Message):
    __slots__ = ("id", "start", "end", "deleted_at", "truncated_at", "shards", "exceeded_max_size")
    ID_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    DELETED_AT_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_AT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    EXCEEDED_MAX_SIZE_FIELD_NUMBER: _ClassVar[int]
    id: int
    start: int
    end: int
    deleted_at: int
    truncated_at: int
    shards: _containers.RepeatedCompositeFieldContainer[Shard]
    exceeded_max_size: int
    def __init__(self, id: _Optional[int] = ..., start: _Optional[int] = ..., end: _Optional[int] = ..., deleted_at: _Optional[int] = ..., truncated_at: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[Shard, _Mapping]]] = ..., exceeded_max_size: _Optional[int] = ...) -> None: ...

class Shard(_message.Message):
    __slots__ = ("id", "owners", "last_attempt", "data_losses", "drop_attempt", "former_owners", "named_loss", "damaged_holders", "salvaged_holders", "restore_doubt")
    ID_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    LAST_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    DATA_LOSSES_FIELD_NUMBER: _ClassVar[int]
    DROP_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    FORMER_OWNERS_FIELD_NUMBER: _ClassVar[int]
    NAMED_LOSS_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    SALVAGED_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    RESTORE_DOUBT_FIELD_NUMBER: _ClassVar[int]
    id: int
    owners: _containers.RepeatedCompositeFieldContainer[ShardOwner]
    last_attempt: int
    data_losses: _containers.RepeatedCompositeFieldContainer[DataLoss]
    drop_attempt: int
    former_owners: _containers.RepeatedScalarFieldContainer[int]
    named_loss: int
    damaged_holders: _containers.RepeatedScalarFieldContainer[int]
    salvaged_holders: _containers.RepeatedScalarFieldContainer[int]
    restore_doubt: RestoreDoubt
    def __init__(self, id: _Optional[int] = ..., owners: _Optional[_Iterable[_Union[ShardOwner, _Mapping]]] = ..., last_attempt: _Optional[int] = ..., data_losses: _Optional[_Iterable[_Union[DataLoss, _Mapping]]] = ..., drop_attempt: _Optional[int] = ..., former_owners: _Optional[_Iterable[int]] = ..., named_loss: _Optional[int] = ..., damaged_holders: _Optional[_Iterable[int]] = ..., salvaged_holders: _Optional[_Iterable[int]] = ..., restore_doubt: _Optional[_Union[RestoreDoubt, _Mapping]] = ...) -> None: ...

class RestoreDoubt(_message.Message):
    __slots__ = ("epoch", "known_epoch", "known_generation", "complete", "freed", "empty")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    KNOWN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    KNOWN_GENERATION_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    FREED_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    known_epoch: int
    known_generation: int
    complete: _containers.RepeatedScalarFieldContainer[int]
    freed: _containers.RepeatedScalarFieldContainer[int]
    empty: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, epoch: _Optional[int] = ..., known_epoch: _Optional[int] = ..., known_generation: _Optional[int] = ..., complete: _Optional[_Iterable[int]] = ..., freed: _Optional[_Iterable[int]] = ..., empty: _Optional[_Iterable[int]] = ...) -> None: ...

class DataLoss(_message.Message):
    __slots__ = ("time", "node_id", "cause")
    TIME_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    time: int
    node_id: int
    cause: str
    def __init__(self, time: _Optional[int] = ..., node_id: _Optional[int] = ..., cause: _Optional[str] = ...) -> None: ...

class ShardOwner(_message.Message):
    __slots__ = ("node_id", "status", "source", "attempt", "since", "reason", "catch_up_attempt", "has_served", "retries", "damage", "damage_accepted", "faulty_source", "healing_problem", "holders", "lacks_points")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    HAS_SERVED_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    FAULTY_SOURCE_FIELD_NUMBER: _ClassVar[int]
    HEALING_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    LACKS_POINTS_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    status: str
    source: int
    attempt: int
    since: int
    reason: str
    catch_up_attempt: int
    has_served: bool
    retries: int
    damage: str
    damage_accepted: bool
    faulty_source: int
    healing_problem: str
    holders: _containers.RepeatedScalarFieldContainer[int]
    lacks_points: bool
    def __init__(self, node_id: _Optional[int] = ..., status: _Optional[str] = ..., source: _Optional[int] = ..., attempt: _Optional[int] = ..., since: _Optional[int] = ..., reason: _Optional[str] = ..., catch_up_attempt: _Optional[int] = ..., has_served: _Optional[bool] = ..., retries: _Optional[int] = ..., damage: _Optional[str] = ..., damage_accepted: _Optional[bool] = ..., faulty_source: _Optional[int] = ..., healing_problem: _Optional[str] = ..., holders: _Optional[_Iterable[int]] = ..., lacks_points: _Optional[bool] = ...) -> None: ...

class ContinuousQuery(_message.Message):
    __slots__ = ("name", "query", "place")
    NAME_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    query: bytes
    place: int
    def __init__(self, name: _Optional[bytes] = ..., query: _Optional[bytes] = ..., place: _Optional[int] = ...) -> None: ...

class CustomRecord(_message.Message):
    __slots__ = ("text", "version", "import_id")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IMPORT_ID_FIELD_NUMBER: _ClassVar[int]
    text: bytes
    version: int
    import_id: int
    def __init__(self, text: _Optional[bytes] = ..., version: _Optional[int] = ..., import_id: _Optional[int] = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("paused_at", "reason", "resumed_at")
    PAUSED_AT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RESUMED_AT_FIELD_NUMBER: _ClassVar[int]
    paused_at: int
    reason: str
    resumed_at: int
    def __init__(self, paused_at: _Optional[int] = ..., reason: _Optional[str] = ..., resumed_at: _Optional[int] = ...) -> None: ...

class JobRuns(_message.Message):
    __slots__ = ("election", "node_id", "interval", "running_since", "next_run_at", "succeeded_at", "failures", "failed_node", "error", "unended_runs", "unended_node", "resumed_at")
    ELECTION_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_FIELD_NUMBER: _ClassVar[int]
    RUNNING_SINCE_FIELD_NUMBER: _ClassVar[int]
    NEXT_RUN_AT_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_AT_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    FAILED_NODE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    UNENDED_RUNS_FIELD_NUMBER: _ClassVar[int]
    UNENDED_NODE_FIELD_NUMBER: _ClassVar[int]
    RESUMED_AT_FIELD_NUMBER: _ClassVar[int]
    election: int
    node_id: int
    interval: int
    running_since: int
    next_run_at: int
    succeeded_at: int
    failures: int
    failed_node: int
    error: str
    unended_runs: int
    unended_node: int
    resumed_at: int
    def __init__(self, election: _Optional[int] = ..., node_id: _Optional[int] = ..., interval: _Optional[int] = ..., running_since: _Optional[int] = ..., next_run_at: _Optional[int] = ..., succeeded_at: _Optional[int] = ..., failures: _Optional[int] = ..., failed_node: _Optional[int] = ..., error: _Optional[str] = ..., unended_runs: _Optional[int] = ..., unended_node: _Optional[int] = ..., resumed_at: _Optional[int] = ...) -> None: ...

class Subscription(_message.Message):
    __slots__ = ("name", "mode", "destinations", "place")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    DESTINATIONS_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    mode: str
    destinations: _containers.RepeatedScalarFieldContainer[str]
    place: int
    def __init__(self, name: _Optional[bytes] = ..., mode: _Optional[str] = ..., destinations: _Optional[_Iterable[str]] = ..., place: _Optional[int] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("privilege",)
    PRIVILEGE_FIELD_NUMBER: _ClassVar[int]
    privilege: str
    def __init__(self, privilege: _Optional[str] = ...) -> None: ...

class Liveness(_message.Message):
    __slots__ = ("instance", "since", "version", "host", "generation", "cache_age", "agent_address", "interruptions", "lease_seconds", "clock", "schema_version", "epoch", "database_problem", "database_down_since", "storage_problems", "disk", "metrics_address", "database_unchecked", "clock_report", "other_etcd", "load", "problems", "reports_jobs", "jobs", "probes", "insecure", "certificate_end", "certificate_setting")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    CACHE_AGE_FIELD_NUMBER: _ClassVar[int]
    AGENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    INTERRUPTIONS_FIELD_NUMBER: _ClassVar[int]
    LEASE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_VERSION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    DATABASE_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    DATABASE_DOWN_SINCE_FIELD_NUMBER: _ClassVar[int]
    STORAGE_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    METRICS_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DATABASE_UNCHECKED_FIELD_NUMBER: _ClassVar[int]
    CLOCK_REPORT_FIELD_NUMBER: _ClassVar[int]
    OTHER_ETCD_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    REPORTS_JOBS_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    PROBES_FIELD_NUMBER: _ClassVar[int]
    INSECURE_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_END_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_SETTING_FIELD_NUMBER: _ClassVar[int]
    instance: int
    since: int
    version: str
    host: str
    generation: int
    cache_age: int
    agent_address: str
    interruptions: _containers.RepeatedScalarFieldContainer[int]
    lease_seconds: int
    clock: int
    schema_version: int
    epoch: int
    database_problem: str
    database_down_since: int
    storage_problems: _containers.RepeatedCompositeFieldContainer[StorageProblem]
    disk: DiskUsage
    metrics_address: str
    database_unchecked: bool
    clock_report: ClockReport
    other_etcd: OtherEtcdReport
    load: NodeLoad
    problems: _containers.RepeatedCompositeFieldContainer[NodeProblem]
    reports_jobs: bool
    jobs: _containers.RepeatedCompositeFieldContainer[JobReport]
    probes: ProbeReport
    insecure: bool
    certificate_end: int
    certificate_setting: str
    def __init__(self, instance: _Optional[int] = ..., since: _Optional[int] = ..., version: _Optional[str] = ..., host: _Optional[str] = ..., generation: _Optional[int] = ..., cache_age: _Optional[int] = ..., agent_address: _Optional[str] = ..., interruptions: _Optional[_Iterable[int]] = ..., lease_seconds: _Optional[int] = ..., clock: _Optional[int] = ..., schema_version: _Optional[int] = ..., epoch: _Optional[int] = ..., database_problem: _Optional[str] = ..., database_down_since: _Optional[int] = ..., storage_problems: _Optional[_Iterable[_Union[StorageProblem, _Mapping]]] = ..., disk: _Optional[_Union[DiskUsage, _Mapping]] = ..., metrics_address: _Optional[str] = ..., database_unchecked: _Optional[bool] = ..., clock_report: _Optional[_Union[ClockReport, _Mapping]] = ..., other_etcd: _Optional[_Union[OtherEtcdReport, _Mapping]] = ..., load: _Optional[_Union[NodeLoad, _Mapping]] = ..., problems: _Optional[_Iterable[_Union[NodeProblem, _Mapping]]] = ..., reports_jobs: _Optional[bool] = ..., jobs: _Optional[_Iterable[_Union[JobReport, _Mapping]]] = ..., probes: _Optional[_Union[ProbeReport, _Mapping]] = ..., insecure: _Optional[bool] = ..., certificate_end: _Optional[int] = ..., certificate_setting: _Optional[str] = ...) -> None: ...

class ProbeReport(_message.Message):
    __slots__ = ("reached_node_ids", "awaits_peer")
    REACHED_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_PEER_FIELD_NUMBER: _ClassVar[int]
    reached_node_ids: _containers.RepeatedScalarFieldContainer[int]
    awaits_peer: bool
    def __init__(self, reached_node_ids: _Optional[_Iterable[int]] = ..., awaits_peer: _Optional[bool] = ...) -> None: ...

class JobReport(_message.Message):
    __slots__ = ("name", "can_run", "gave_up_at", "overdue_since")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CAN_RUN_FIELD_NUMBER: _ClassVar[int]
    GAVE_UP_AT_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_SINCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    can_run: bool
    gave_up_at: int
    overdue_since: int
    def __init__(self, name: _Optional[str] = ..., can_run: _Optional[bool] = ..., gave_up_at: _Optional[int] = ..., overdue_since: _Optional[int] = ...) -> None: ...

class NodeProblem(_message.Message):
    __slots__ = ("kind", "detail", "since", "until", "fails_clients", "node_ids", "database_ids", "is_widespread")
    KIND_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    FAILS_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    DATABASE_IDS_FIELD_NUMBER: _ClassVar[int]
    IS_WIDESPREAD_FIELD_NUMBER: _ClassVar[int]
    kind: str
    detail: str
    since: int
    until: int
    fails_clients: bool
    node_ids: _containers.RepeatedScalarFieldContainer[int]
    database_ids: _containers.RepeatedScalarFieldContainer[int]
    is_widespread: bool
    def __init__(self, kind: _Optional[str] = ..., detail: _Optional[str] = ..., since: _Optional[int] = ..., until: _Optional[int] = ..., fails_clients: _Optional[bool] = ..., node_ids: _Optional[_Iterable[int]] = ..., database_ids: _Optional[_Iterable[int]] = ..., is_widespread: _Optional[bool] = ...) -> None: ...

class NodeLoad(_message.Message):
    __slots__ = ("points_written_per_second", "points_read_per_second", "refused_fraction", "waits_for", "refused_database_ids")
    POINTS_WRITTEN_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    POINTS_READ_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FRACTION_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    REFUSED_DATABASE_IDS_FIELD_NUMBER: _ClassVar[int]
    points_written_per_second: float
    points_read_per_second: float
    refused_fraction: float
    waits_for: _containers.RepeatedScalarFieldContainer[int]
    refused_database_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, points_written_per_second: _Optional[float] = ..., points_read_per_second: _Optional[float] = ..., refused_fraction: _Optional[float] = ..., waits_for: _Optional[_Iterable[int]] = ..., refused_database_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class OtherEtcdReport(_message.Message):
    __slots__ = ("node_ids", "is_successor")
    NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    IS_SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    node_ids: _containers.RepeatedScalarFieldContainer[int]
    is_successor: bool
    def __init__(self, node_ids: _Optional[_Iterable[int]] = ..., is_successor: _Optional[bool] = ...) -> None: ...

class ClockReport(_message.Message):
    __slots__ = ("question", "answered_revision", "offset", "is_corrected")
    QUESTION_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_REVISION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    IS_CORRECTED_FIELD_NUMBER: _ClassVar[int]
    question: int
    answered_revision: int
    offset: int
    is_corrected: bool
    def __init__(self, question: _Optional[int] = ..., answered_revision: _Optional[int] = ..., offset: _Optional[int] = ..., is_corrected: _Optional[bool] = ...) -> None: ...

class DiskUsage(_message.Message):
    __slots__ = ("used_bytes", "free_bytes", "database_bytes", "revision")
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATABASE_BYTES_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    used_bytes: int
    free_bytes: int
    database_bytes: int
    revision: int
    def __init__(self, used_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., database_bytes: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class StorageProblem(_message.Message):
    __slots__ = ("kind", "detail", "since")
    KIND_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    kind: str
    detail: str
    since: int
    def __init__(self, kind: _Optional[str] = ..., detail: _Optional[str] = ..., since: _Optional[int] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("attempt", "bytes_done", "bytes_total", "bytes_per_second", "updated", "missing_bytes", "fraction_done", "fraction_per_second")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    BYTES_DONE_FIELD_NUMBER: _ClassVar[int]
    BYTES_TOTAL_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    UPDATED_FIELD_NUMBER: _ClassVar[int]
    MISSING_BYTES_FIELD_NUMBER: _ClassVar[int]
    FRACTION_DONE_FIELD_NUMBER: _ClassVar[int]
    FRACTION_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    attempt: int
    bytes_done: int
    bytes_total: int
    bytes_per_second: int
    updated: int
    missing_bytes: int
    fraction_done: float
    fraction_per_second: float
    def __init__(self, attempt: _Optional[int] = ..., bytes_done: _Optional[int] = ..., bytes_total: _Optional[int] = ..., bytes_per_second: _Optional[int] = ..., updated: _Optional[int] = ..., missing_bytes: _Optional[int] = ..., fraction_done: _Optional[float] = ..., fraction_per_second: _Optional[float] = ...) -> None: ...

class Plan(_message.Message):
    __slots__ = ("id", "kind", "state", "reason", "author", "created_at", "changed_at", "moves", "pages", "per_target", "per_source", "at_once", "subjects", "replacement", "remove_subjects", "prior_states", "before", "after", "undoes", "undone_by", "note", "relieved")
    class PriorStatesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class BeforeEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class AfterEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class RelievedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    CREATED_AT_FIELD_NUMBER: _ClassVar[int]
    CHANGED_AT_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    PAGES_FIELD_NUMBER: _ClassVar[int]
    PER_TARGET_FIELD_NUMBER: _ClassVar[int]
    PER_SOURCE_FIELD_NUMBER: _ClassVar[int]
    AT_ONCE_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    REPLACEMENT_FIELD_NUMBER: _ClassVar[int]
    REMOVE_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    PRIOR_STATES_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    UNDOES_FIELD_NUMBER: _ClassVar[int]
    UNDONE_BY_FIELD_NUMBER: _ClassVar[int]
    NOTE_FIELD_NUMBER: _ClassVar[int]
    RELIEVED_FIELD_NUMBER: _ClassVar[int]
    id: int
    kind: str
    state: str
    reason: str
    author: str
    created_at: int
    changed_at: int
    moves: int
    pages: int
    per_target: int
    per_source: int
    at_once: int
    subjects: _containers.RepeatedScalarFieldContainer[int]
    replacement: int
    remove_subjects: bool
    prior_states: _containers.ScalarMap[int, str]
    before: _containers.ScalarMap[int, int]
    after: _containers.ScalarMap[int, int]
    undoes: int
    undone_by: int
    note: str
    relieved: _containers.ScalarMap[int, int]
    def __init__(self, id: _Optional[int] = ..., kind: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., author: _Optional[str] = ..., created_at: _Optional[int] = ..., changed_at: _Optional[int] = ..., moves: _Optional[int] = ..., pages: _Optional[int] = ..., per_target: _Optional[int] = ..., per_source: _Optional[int] = ..., at_once: _Optional[int] = ..., subjects: _Optional[_Iterable[int]] = ..., replacement: _Optional[int] = ..., remove_subjects: _Optional[bool] = ..., prior_states: _Optional[_Mapping[int, str]] = ..., before: _Optional[_Mapping[int, int]] = ..., after: _Optional[_Mapping[int, int]] = ..., undoes: _Optional[int] = ..., undone_by: _Optional[int] = ..., note: _Optional[str] = ..., relieved: _Optional[_Mapping[int, int]] = ...) -> None: ...

class Moves(_message.Message):
    __slots__ = ("moves",)
    MOVES_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    def __init__(self, moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("shard_id", "from_node", "to_node", "source", "size")
    SHARD_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    shard_id: int
    from_node: int
    to_node: int
    source: int
    size: int
    def __init__(self, shard_id: _Optional[int] = ..., from_node: _Optional[int] = ..., to_node: _Optional[int] = ..., source: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...

class Import(_message.Message):
    __slots__ = ("id", "state", "digest", "source", "author", "started_at", "changed_at", "first_database", "databases", "first_policy", "policies", "first_user", "users", "groups", "records", "nodes", "new_nodes", "first_group", "first_shard", "planned_at", "raised", "shown", "custom_records", "cluster_records", "published_cluster_records")
    class NodesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class RaisedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    AUTHOR_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    CHANGED_AT_FIELD_NUMBER: _ClassVar[int]
    FIRST_DATABASE_FIELD_NUMBER: _ClassVar[int]
    DATABASES_FIELD_NUMBER: _ClassVar[int]
    FIRST_POLICY_FIELD_NUMBER: _ClassVar[int]
    POLICIES_FIELD_NUMBER: _ClassVar[int]
    FIRST_USER_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    NEW_NODES_FIELD_NUMBER: _ClassVar[int]
    FIRST_GROUP_FIELD_NUMBER: _ClassVar[int]
    FIRST_SHARD_FIELD_NUMBER: _ClassVar[int]
    PLANNED_AT_FIELD_NUMBER: _ClassVar[int]
    RAISED_FIELD_NUMBER: _ClassVar[int]
    SHOWN_FIELD_NUMBER: _ClassVar[int]
    CUSTOM_RECORDS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_RECORDS_FIELD_NUMBER: _ClassVar[int]
    PUBLISHED_CLUSTER_RECORDS_FIELD_NUMBER: _ClassVar[int]
    id: int
    state: str
    digest: bytes
    source: str
    author: str
    started_at: int
    changed_at: int
    first_database: int
    databases: int
    first_policy: int
    policies: int
    first_user: int
    users: int
    groups: int
    records: int
    nodes: _containers.ScalarMap[int, int]
    new_nodes: _containers.RepeatedScalarFieldContainer[int]
    first_group: int
    first_shard: int
    planned_at: int
    raised: _containers.ScalarMap[str, int]
    shown: bool
    custom_records: int
    cluster_records: int
    published_cluster_records: int
    def __init__(self, id: _Optional[int] = ..., state: _Optional[str] = ..., digest: _Optional[bytes] = ..., source: _Optional[str] = ..., author: _Optional[str] = ..., started_at: _Optional[int] = ..., changed_at: _Optional[int] = ..., first_database: _Optional[int] = ..., databases: _Optional[int] = ..., first_policy: _Optional[int] = ..., policies: _Optional[int] = ..., first_user: _Optional[int] = ..., users: _Optional[int] = ..., groups: _Optional[int] = ..., records: _Optional[int] = ..., nodes: _Optional[_Mapping[int, int]] = ..., new_nodes: _Optional[_Iterable[int]] = ..., first_group: _Optional[int] = ..., first_shard: _Optional[int] = ..., planned_at: _Optional[int] = ..., raised: _Optional[_Mapping[str, int]] = ..., shown: _Optional[bool] = ..., custom_records: _Optional[int] = ..., cluster_records: _Optional[int] = ..., published_cluster_records: _Optional[int] = ...) -> None: ...

class IdRuns(_message.Message):
    __slots__ = ("runs",)
    RUNS_FIELD_NUMBER: _ClassVar[int]
    runs: _containers.RepeatedCompositeFieldContainer[IdRun]
    def __init__(self, runs: _Optional[_Iterable[_Union[IdRun, _Mapping]]] = ...) -> None: ...

class Records(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[Record]
    def __init__(self, records: _Optional[_Iterable[_Union[Record, _Mapping]]] = ...) -> None: ...

class Record(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class IdRun(_message.Message):
    __slots__ = ("theirs", "ours", "count")
    THEIRS_FIELD_NUMBER: _ClassVar[int]
    OURS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    theirs: int
    ours: int
    count: int
    def __init__(self, theirs: _Optional[int] = ..., ours: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class LedgerEntry(_message.Message):
    __slots__ = ("operation_id", "void", "command", "fingerprint", "summary", "result", "actor", "time", "touched", "touched_count", "lasting", "more", "notices", "other_node_ids")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    VOID_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    ACTOR_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    TOUCHED_FIELD_NUMBER: _ClassVar[int]
    TOUCHED_COUNT_FIELD_NUMBER: _ClassVar[int]
    LASTING_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    OTHER_NODE_IDS_FIELD_NUMBER: _ClassVar[int]
    operation_id: str
    void: bool
    command: str
    fingerprint: bytes
    summary: str
    result: bytes
    actor: str
    time: int
    touched: _containers.RepeatedScalarFieldContainer[str]
    touched_count: int
    lasting: bool
    more: bool
    notices: str
    other_node_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, operation_id: _Optional[str] = ..., void: _Optional[bool] = ..., command: _Optional[str] = ..., fingerprint: _Optional[bytes] = ..., summary: _Optional[str] = ..., result: _Optional[bytes] = ..., actor: _Optional[str] = ..., time: _Optional[int] = ..., touched: _Optional[_Iterable[str]] = ..., touched_count: _Optional[int] = ..., lasting: _Optional[bool] = ..., more: _Optional[bool] = ..., notices: _Optional[str] = ..., other_node_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class IdCounter(_message.Message):
    __slots__ = ("highest",)
    HIGHEST_FIELD_NUMBER: _ClassVar[int]
    highest: int
    def __init__(self, highest: _Optional[int] = ...) -> None: ...

class NodesDown(_message.Message):
    __slots__ = ("seen", "since")
    class SinceEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    SEEN_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    seen: int
    since: _containers.ScalarMap[int, int]
    def __init__(self, seen: _Optional[int] = ..., since: _Optional[_Mapping[int, int]] = ...) -> None: ...

class RevisionsSeen(_message.Message):
    __slots__ = ("marks",)
    class Mark(_message.Message):
        __slots__ = ("time", "revision")
        TIME_FIELD_NUMBER: _ClassVar[int]
        REVISION_FIELD_NUMBER: _ClassVar[int]
        time: int
        revision: int
        def __init__(self, time: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...
    MARKS_FIELD_NUMBER: _ClassVar[int]
    marks: _containers.RepeatedCompositeFieldContainer[RevisionsSeen.Mark]
    def __init__(self, marks: _Optional[_Iterable[_Union[RevisionsSeen.Mark, _Mapping]]] = ...) -> None: ...

class Leader(_message.Message):
    __slots__ = ("who", "nonce", "since", "version")
    WHO_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    who: str
    nonce: int
    since: int
    version: str
    def __init__(self, who: _Optional[str] = ..., nonce: _Optional[int] = ..., since: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...
