"""Converts records between models and protobuf bytes.

`encode_record` writes a record over the bytes that it was decoded from (`Record.stored`). Fields that a newer version
of etcdmeta added therefore survive when this version changes the record. `RecordDecoder` is the inverse.

Most records are shard groups, of which there may be 100,000. Code that only needs to index them uses `GroupSummary`
instead of the models.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from functools import cache, lru_cache, partial
from typing import Any, NamedTuple, TypeVar, cast

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from etcdmeta.errors import RecordTooLarge
from etcdmeta.model.custom_records import CustomRecord
from etcdmeta.model.drop_records import Drop, SeenDrops
from etcdmeta.model.entities import (
    ClockReport,
    ClusterRecord,
    ContinuousQuery,
    CopyProgress,
    Database,
    DiskUsage,
    EpochStart,
    FrozenModel,
    Grant,
    Import,
    JobReport,
    Liveness,
    Node,
    NodeLoad,
    NodeProblem,
    NodeProblemKind,
    OtherEtcdReport,
    ProbeReport,
    Record,
    RestoreDoubt,
    RestoreNotice,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    StorageProblem,
    Subscription,
    User,
)
from etcdmeta.model.files_after_restore_record import FileReport, UnlistedRange
from etcdmeta.model.jobs import JobRecord, JobRuns
from etcdmeta.model.lazy_group import with_lazy_shards
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.names import text_from_bytes, text_to_bytes
from etcdmeta.model.plans import Move, MovePlan, PlanLimits
from etcdmeta.model.shard_index import GroupPatterns
from etcdmeta.model.size_page import SizePage
from etcdmeta.model.size_record import DiskReading, SizeReport
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.starts_record import DoubtReport, NodeStarts, Pulls
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.tables import PolicyChildRow, Row, ShardOwners
from etcdmeta.model.verification_record import FileCheck, Finding, Verification, VerificationAnswer, VerifiedSpan
from etcdmeta.records import keys
from etcdmeta.records.group_parts import MAX_SMALL_GROUP_BYTES, keep_shards, keep_shards_of, read_shard_ids
from etcdmeta.records.group_patterns import count_owners, read_group_patterns
from etcdmeta.records.keys import RecordKind, format_key
from etcdmeta.records.packed_reports import pack_report, read_packed_lists, unpack_report
from etcdmeta.records.pb import records_pb2 as pb

SCHEMA_VERSION = 2
"""The newest version of ``schemas/etcdmeta/v1/records.proto`` that this program reads and writes. Each release raises
it by one ("Changing the schema" in schemas/README.md)."""

M = TypeVar("M", bound=Message)
R = TypeVar("R", bound=Record)

MAX_VALUE_BYTES = 1 << 20
"""Maximum size of a record: a transaction holds at most 1 MiB (invariant I5, schemas/README.md)."""
_MAX_PLAIN_REPORT_BYTES = MAX_VALUE_BYTES - 4096
"""It leaves room for the keys in the transaction."""


# --- Records
#
# A model and its protobuf message have the same field names. What the key of a record says is not in the message.


class _Format(NamedTuple):
    """How a record is stored. ``ids``: the fields that its key contains, in their order there."""

    kind: RecordKind
    message: type[Message]
    ids: tuple[str, ...] = ()


_FORMATS: dict[type[Record], _Format] = {
    ClusterRecord: _Format(RecordKind.CLUSTER, pb.Cluster),
    Node: _Format(RecordKind.NODE, pb.Node, ("id",)),
    User: _Format(RecordKind.USER, pb.User, ("id",)),
    Database: _Format(RecordKind.DATABASE, pb.Database, ("id",)),
    RetentionPolicy: _Format(RecordKind.POLICY, pb.RetentionPolicy, ("database_id", "id")),
    ContinuousQuery: _Format(RecordKind.QUERY, pb.ContinuousQuery, ("database_id", "name")),
    CustomRecord: _Format(RecordKind.CUSTOM, pb.CustomRecord, ("database_id", "name")),
    Grant: _Format(RecordKind.GRANT, pb.Grant, ("database_id", "user_id")),
    Subscription: _Format(RecordKind.SUBSCRIPTION, pb.Subscription, ("database_id", "policy_id", "name")),
    ShardGroup: _Format(RecordKind.GROUP, pb.ShardGroup, ("database_id", "policy_id", "start", "id")),
    MovePlan: _Format(RecordKind.PLAN, pb.Plan, ("id",)),
    Import: _Format(RecordKind.IMPORT, pb.Import, ("id",)),
    FileReport: _Format(RecordKind.FILE_REPORT, pb.FileReport, ("node_id",)),
    Verification: _Format(RecordKind.VERIFICATION, pb.Verification, ("node_id",)),
    NodeStarts: _Format(RecordKind.STARTS, pb.NodeStarts, ("node_id",)),
    Leftovers: _Format(RecordKind.LEFTOVERS, pb.Leftovers, ("node_id",)),
    SizeReport: _Format(RecordKind.SIZES, pb.SizeReport, ("node_id", "page")),
    JobRecord: _Format(RecordKind.JOB, pb.Job, ("name",)),
    Drop: _Format(RecordKind.DROP, pb.Drop, ("id",)),
    SeenDrops: _Format(RecordKind.SEEN_DROPS, pb.SeenDrops, ("node_id",)),
    Liveness: _Format(RecordKind.LIVENESS, pb.Liveness, ("node_id",)),
    CopyProgress: _Format(RecordKind.PROGRESS, pb.Progress, ("database_id", "policy_id", "shard_id", "node_id")),
}

RECORD_TYPES: dict[RecordKind, type[Record]] = {format_.kind: model for model, format_ in _FORMATS.items()}


def encode_record(record: Record) -> bytes:
    """The record as it is stored in etcd. Raises `RecordTooLarge`."""
    fields = vars(record)  # This comes first, because it turns a lazy shard group into a plain one.
    message = parse_message(_FORMATS[type(record)].message, record.stored)
    set_fields(message, type(record), fields)
    if isinstance(record, MovePlan):
        set_fields(message, PlanLimits, vars(record.limits))
    if isinstance(message, pb.FileReport):
        pack_report(message, _MAX_PLAIN_REPORT_BYTES)
    return encode_message(message)


def encode_message(message: Message) -> bytes:
    """The message of a record as it is stored in etcd. Raises `RecordTooLarge`."""
    value: bytes = message.SerializeToString(deterministic=True)
    if len(value) > MAX_VALUE_BYTES:
        raise RecordTooLarge(
            f"the {message.DESCRIPTOR.name} record would be {len(value)} bytes",
            value=len(value),
            rule=f"one record holds at most {MAX_VALUE_BYTES} bytes",
            remedy="store fewer or shorter values in it",
        )
    return value


class _Field(NamedTuple):
    """A field that a model and its message have in common."""

    name: str
    is_list: bool
    """A repeated message, such as the shards of a group."""
    is_optional: bool
    is_name: bool
    """Text in the model, and bytes in the message."""
    default: object
    """The model's. If it is text, such as the status "active", it is stored as "". A default float is not stored."""


@cache
def _common_fields(model: type[FrozenModel], message: Descriptor) -> tuple[_Field, ...]:
    return tuple(
        _Field(
            name,
            is_list=field.message_type is not None and not field.message_type.GetOptions().map_entry,
            is_optional=field.has_presence,
            is_name=field.type == field.TYPE_BYTES and model.model_fields[name].annotation is str,
            default=model.model_fields[name].default,
        )
        for name, field in message.fields_by_name.items()
        if name in model.model_fields
    )


def set_fields(message: Message, model: type[FrozenModel], values: Mapping[str, Any]) -> None:
    """Stores values of some or all fields of a model in its message. The message keeps its other fields."""
    for name, is_list, _, is_name, default in _common_fields(model, message.DESCRIPTOR):
        if name not in values:
            continue
        value = values[name]
        if value is None or (isinstance(value, float) and value == default):
            message.ClearField(name)
        elif is_name:
            setattr(message, name, text_to_bytes(value))
        elif isinstance(value, (int, float, bytes)):
            setattr(message, name, value)
        elif isinstance(value, str):
            setattr(message, name, "" if value == default else value)
        elif isinstance(value, FrozenModel):
            part = getattr(message, name)
            part.SetInParent()  # A part that has only default values differs from an absent one.
            set_fields(part, type(value), vars(value))
        elif is_list:
            _set_list(getattr(message, name), value)
        elif isinstance(value, tuple):
            getattr(message, name)[:] = value
        else:
            getattr(message, name).clear()
            getattr(message, name).update(value)


def _set_list(messages: Any, models: tuple[FrozenModel, ...]) -> None:
    """The messages are matched with the models by their first field, the id, so that they keep unknown fields."""
    ids = [next(iter(vars(model).values())) for model in models]
    old_ids = [getattr(message, message.DESCRIPTOR.fields[0].name) for message in messages]
    if ids != old_ids:
        # Kept as bytes: deleting the messages from the list also invalidates the objects.
        old = {old_id: message.SerializeToString() for old_id, message in zip(old_ids, messages, strict=True)}
        del messages[:]
        for model_id in ids:
            messages.add().MergeFromString(old.get(model_id, b""))
    for message, model in zip(messages, models, strict=True):
        set_fields(message, type(model), vars(model))


def decode_record(model: type[R], row: Row | PolicyChildRow, ids: Iterable[int | str] = ()) -> R:
    """The record of a row. ``ids``: those in its key. The last ones may be missing if the value has them, too.

    Raises DecodeError if the value is not a message of the right type.
    """
    format_ = _FORMATS[model]
    message: Any = format_.message.FromString(row[0])
    if model is FileReport:
        unpack_report(message)
    fields = _read_group(message, message.shards) if model is ShardGroup else _read_fields(message, model)
    fields.update(zip(format_.ids, ids, strict=False))
    return model(stored=row[0], mod_revision=row[1], create_revision=row[2], **fields)


def has_node_selector(value: bytes) -> bool:
    """Whether a stored retention policy has a node selector, also one for its old groups. This builds no model."""
    policy = pb.RetentionPolicy.FromString(value)
    return bool(policy.node_selector or policy.move_to)


_PARTS: dict[type[Message], type[FrozenModel]] = {
    pb.ClockReport: ClockReport,
    pb.DiskUsage: DiskUsage,
    pb.EpochStart: EpochStart,
    pb.JobReport: JobReport,
    pb.NodeLoad: NodeLoad,
    pb.NodeProblem: NodeProblem,
    pb.ProbeReport: ProbeReport,
    pb.OtherEtcdReport: OtherEtcdReport,
    pb.RestoreNotice: RestoreNotice,
    pb.UnlistedRange: UnlistedRange,
    pb.LeftoverBatch: LeftoverBatch,
    pb.VerifiedSpan: VerifiedSpan,
    pb.Finding: Finding,
    pb.FileCheck: FileCheck,
    pb.DoubtReport: DoubtReport,
    pb.Pulls: Pulls,
    pb.StorageProblem: StorageProblem,
    pb.VerificationAnswer: VerificationAnswer,
}
"""The models of messages within records."""


def _read_fields(message: Message, model: type[FrozenModel]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, is_list, is_optional, is_name, default in _common_fields(model, message.DESCRIPTOR):
        if is_optional and not message.HasField(name):
            continue
        value = getattr(message, name)
        if is_name:
            value = text_from_bytes(value)
        elif isinstance(value, Message):
            value = _read_fields(value, _PARTS[type(value)])
        elif is_list:
            value = tuple(_read_fields(part, _PARTS[type(part)]) for part in value)
        elif hasattr(value, "items"):
            value = dict(sorted(value.items()))
        elif not isinstance(value, (str, bytes, int, float)):
            value = tuple(value)
        if value != "" or not isinstance(default, str):  # "" stands for the default
            found[name] = value
    if model is MovePlan:
        # etcdmeta never writes 0. If another program did, 1 is the closest valid limit.
        found["limits"] = {name: max(1, getattr(message, name)) for name in PlanLimits.model_fields}
    return found


def _read_group(m: pb.ShardGroup, shards: Iterable[pb.Shard]) -> dict[str, Any]:
    """The same as `_read_fields` for a group and its parts, but much faster."""
    return {
        "id": m.id,
        "start": m.start,
        "end": m.end,
        "deleted_at": m.deleted_at if m.HasField("deleted_at") else None,
        "truncated_at": m.truncated_at if m.HasField("truncated_at") else None,
        "shards": tuple([_read_shard(s) for s in shards]),
        "exceeded_max_size": m.exceeded_max_size,
    }


def _decode_lazy_group(row: Row | PolicyChildRow, ids: Iterable[int | str]) -> ShardGroup:
    value = row[0]
    message = _parse_recent_group(value)
    if not message.shards:
        return decode_record(ShardGroup, row, ids)
    fields = _read_group(message, ())
    fields.update(zip(_FORMATS[ShardGroup].ids, ids, strict=False))
    group = ShardGroup(stored=value, mod_revision=row[1], create_revision=row[2], **fields)
    return with_lazy_shards(group, array("Q", read_shard_ids(value)), partial(_decode_shard, value))


def _decode_shard(group_value: bytes, index: int) -> Shard:
    return Shard(**_read_shard(_parse_recent_group(group_value).shards[index]))


@lru_cache(maxsize=4)
def _parse_recent_group(value: bytes) -> pb.ShardGroup:
    """A message takes several times the memory of its value, so lazy groups do not keep theirs. Do not change it."""
    return parse_group(value)


def _read_shard(s: pb.Shard) -> dict[str, Any]:
    fields = {"id": s.id, "last_attempt": s.last_attempt, "owners": tuple([_read_owner(o) for o in s.owners[:]])}
    if s.data_losses:
        fields["data_losses"] = [{"time": d.time, "node_id": d.node_id, "cause": d.cause} for d in s.data_losses]
    if s.drop_attempt:
        fields["drop_attempt"] = s.drop_attempt
    if s.named_loss:
        fields["named_loss"] = s.named_loss
    if s.former_owners:
        fields["former_owners"] = tuple(s.former_owners)
    if s.damaged_holders:
        fields["damaged_holders"] = tuple(s.damaged_holders)
    if s.salvaged_holders:
        fields["salvaged_holders"] = tuple(s.salvaged_holders)
    if s.HasField("restore_doubt"):
        fields["restore_doubt"] = _read_fields(s.restore_doubt, RestoreDoubt)
    return fields


def decode_owner(message: pb.ShardOwner) -> ShardOwner:
    return ShardOwner(**_read_owner(message))


def _read_owner(o: pb.ShardOwner) -> dict[str, Any]:
    return {
        "node_id": o.node_id,
        "status": o.status or OwnerStatus.ACTIVE,
        "source": o.source or None,
        "attempt": o.attempt,
        "since": o.since if o.HasField("since") else None,
        "reason": o.reason,
        "catch_up_attempt": o.catch_up_attempt if o.HasField("catch_up_attempt") else None,
        "has_served": o.has_served,
        "retries": o.retries,
        "damage": o.damage,
        "damage_accepted": o.damage_accepted,
        "faulty_source": o.faulty_source,
        "healing_problem": o.healing_problem,
        "holders": tuple(o.holders[:]),
        "lacks_points": o.lacks_points,
    }


# --- Other values


def encode_name_ref(record_id: int) -> bytes:
    """The value of a key below ``state/name/``: the id of the record with that name."""
    return pb.NameRef(id=record_id).SerializeToString()


def encode_entity(entity: Record) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys and values that store a record.

    The first is the record itself. If its name must be unique, a second key reserves the name.
    """
    kind, _, ids = _FORMATS[type(entity)]
    yield format_key((kind, tuple(getattr(entity, name) for name in ids))), encode_record(entity)
    match entity:
        case Database():
            yield keys.database_name(entity.name), encode_name_ref(entity.id)
        case RetentionPolicy():
            yield keys.policy_name(entity.database_id, entity.name), encode_name_ref(entity.id)
        case User():
            yield keys.user_name(entity.name), encode_name_ref(entity.id)
        case Node() if entity.state != NodeState.REMOVED:
            yield keys.host_name(entity.host), encode_name_ref(entity.id)


def encode_moves(moves: Sequence[Move]) -> bytes:
    """One page of a plan's moves."""
    page = pb.Moves()
    for move in moves:
        page.moves.add(
            shard_id=move.shard_id, from_node=move.from_node, to_node=move.to_node, source=move.source, size=move.size
        )
    return page.SerializeToString()


def replace_moves(stored: bytes, moves: dict[int, Move]) -> bytes:
    """A stored page in which some moves, given by index, have other nodes. Unknown fields are kept."""
    page = parse_message(pb.Moves, stored)
    for index, move in moves.items():
        page.moves[index].from_node, page.moves[index].to_node = move.from_node, move.to_node
    return page.SerializeToString()


def encode_id_counter(highest: int) -> bytes:
    return pb.IdCounter(highest=highest).SerializeToString()


def encode_secret(bcrypt_hash: bytes) -> bytes:
    return pb.Secret(bcrypt_hash=bcrypt_hash).SerializeToString()


def encode_job_runs(runs: JobRuns) -> bytes:
    message = parse_message(pb.JobRuns, runs.stored)
    set_fields(message, JobRuns, vars(runs))
    return encode_message(message)


def decode_job_runs(value: bytes) -> JobRuns:
    """Raises ValueError."""
    return JobRuns(stored=value, **_read_fields(parse_message(pb.JobRuns, value), JobRuns))


def parse_message(message: type[M], value: bytes) -> M:
    """Raises ValueError if the bytes are not a message of this type."""
    try:
        return message.FromString(value)
    except DecodeError as error:
        raise ValueError(f"not a valid {message.DESCRIPTOR.name} message: {error}") from None


def decode_secret(value: bytes) -> bytes:
    return parse_message(pb.Secret, value).bcrypt_hash


def decode_moves(value: bytes) -> tuple[Move, ...]:
    """One page of a plan's moves. Raises ValueError."""
    return tuple(
        [
            Move(m.shard_id, m.from_node, m.to_node, m.source, m.size if m.HasField("size") else None)
            for m in parse_message(pb.Moves, value).moves
        ]
    )


class GroupSummary(NamedTuple):
    """The fields of a shard group that the cache's indexes need.

    ``effective_end``: the end of the time range that still accepts points. It is before ``end`` if the group is
    truncated.
    """

    id: int
    start: int
    end: int
    effective_end: int
    is_deleted: bool
    is_truncated: bool
    shard_ids: tuple[int, ...]


parse_group = pb.ShardGroup.FromString
"""Parses a group's value; raises DecodeError. An alias instead of a function, because a snapshot is built from up to
100,000 groups and one more function call would take a tenth of that time."""


def decode_group_summary(value: bytes) -> GroupSummary:
    """Raises DecodeError."""
    if len(value) <= MAX_SMALL_GROUP_BYTES:
        return summarise_group(parse_group(value))
    return summarise_group(parse_group(value), read_shard_ids(value))


def summarise_group(m: pb.ShardGroup, ids: Iterable[int] | None = None) -> GroupSummary:
    """``ids``: those of the shards, if the caller has a faster way to them."""
    end, shards = m.end, m.shards
    is_truncated = m.HasField("truncated_at")
    effective_end = min(end, m.truncated_at) if is_truncated else end
    if ids is None:
        ids = (shards[0].id,) if len(shards) == 1 else [shard.id for shard in shards]
    return GroupSummary(m.id, m.start, end, effective_end, m.HasField("deleted_at"), is_truncated, tuple(ids))


def check_value(kind: RecordKind, value: bytes) -> None:
    """Raises ValueError if the value cannot be decoded as a record of this kind."""
    message_type = _MESSAGE_TYPES.get(kind)
    message = None if message_type is None else parse_message(message_type, value)
    if isinstance(message, pb.FileReport) and message.packed:
        try:
            read_packed_lists(message.packed)
        except DecodeError as error:
            raise ValueError(f"not a valid FileReport message: {error}") from None


class Reach(NamedTuple):
    """What `Tables` indexes of a liveness record: whether the node probes others, and which ones it cannot reach."""

    is_probing: bool = False
    missed_ids: frozenset[int] = frozenset()


def decode_reach(value: bytes) -> Reach:
    """From a valid liveness record. Every cache does this for each of them, so it builds no model."""
    message = pb.Liveness.FromString(value)
    report = next((problem for problem in message.problems if problem.kind == NodeProblemKind.UNREACHABLE), None)
    return Reach(message.HasField("probes"), frozenset(() if report is None else report.node_ids))


_MESSAGE_TYPES: dict[RecordKind, type[Message]] = {
    RecordKind.GENERATION: pb.Generation,
    RecordKind.DATABASE_NAME: pb.NameRef,
    RecordKind.USER_NAME: pb.NameRef,
    RecordKind.HOST_NAME: pb.NameRef,
    RecordKind.IDENTITY_NAME: pb.NameRef,
    RecordKind.POLICY_NAME: pb.NameRef,
    RecordKind.PLAN_MOVES: pb.Moves,
    **{format_.kind: format_.message for format_ in _FORMATS.values()},
}


class RecordDecoder:
    """Implements `etcdmeta.model.tables.Decoder`, through which snapshots decode their rows. Has no state."""

    __slots__ = ()

    def key(self, kind: str, *ids: int | str) -> bytes:
        return format_key((RecordKind(kind), ids))

    def record(self, model: type[R], row: Row | PolicyChildRow, ids: Iterable[int | str] = ()) -> R:
        if model is ShardGroup and len(row[0]) > MAX_SMALL_GROUP_BYTES:
            return cast("R", _decode_lazy_group(row, ids))
        return decode_record(model, row, ids)

    def size_page(self, row: Row) -> SizePage:
        report = pb.SizeReport.FromString(row[0])
        disk = DiskReading(*(getattr(report, name) if report.HasField(name) else None for name in DiskReading._fields))
        return SizePage(report.shards[:], report.sizes[:], dict(report.settled) if report.has_settled else None, disk)

    def named_id(self, row: Row) -> int:
        return pb.NameRef.FromString(row[0]).id

    def moves(self, row: Row) -> tuple[Move, ...]:
        return decode_moves(row[0])

    def group_placements(self, value: bytes) -> tuple[ShardOwners, ...]:
        m = pb.ShardGroup.FromString(value)
        if m.HasField("deleted_at"):
            return ()
        return tuple([(s.id, {o.node_id: o.status or OwnerStatus.ACTIVE for o in s.owners}) for s in m.shards])

    def keep_shards_of(self, value: bytes, node_id: int | None, status: bytes = b"") -> bytes:
        return keep_shards_of(value, node_id, status)

    def keep_shards(self, value: bytes, shard_ids: Container[int]) -> bytes:
        return keep_shards(value, shard_ids)

    def count_owners(self, values: Iterable[bytes]) -> Mapping[int, int]:
        return count_owners(values)

    def group_patterns(self, value: bytes) -> GroupPatterns:
        return read_group_patterns(value)

    def part_of_group(self, row: PolicyChildRow, shard_ids: Collection[int]) -> ShardGroup:
        m = parse_group(row[0])
        fields = _read_group(m, [s for s in m.shards[:] if s.id in shard_ids] if shard_ids else ())
        return ShardGroup(mod_revision=row[1], create_revision=row[2], database_id=row[3], policy_id=row[4], **fields)


def group_messages(snapshot: Snapshot, database_id: int, policy_id: int) -> Iterator[pb.ShardGroup]:
    """The shard groups of a policy, ordered by start time, then id. Includes deleted groups until they are pruned.

    Exports read 100,000 groups this way, which is much faster than with a model for each.
    """
    policy = snapshot.tables.policy(database_id, policy_id)
    indexes = () if policy is None else (policy.serving, policy.truncated, policy.deleted)
    for _, group_id in sorted({(start, group_id) for index in indexes for start, _, group_id in index}):
        yield parse_group(snapshot.tables.groups[group_id][0])
