"""The JSON document that ``etcdmeta export`` writes and ``etcdmeta import`` reads: a cluster's metadata for people and
other programs.

``schemas/json/ClusterDocument.json`` is generated from the classes here. The conventions are those of
`etcdmeta.report.items`, and:

- Durations are given twice, as Go's text and as nanoseconds. null is "unset".
- A name that is not UTF-8 is ``{"base64": "…"}``. JSON could encode it with lone surrogates, but other programs lose
  them.
- The value of a custom record is a string that contains JSON. As a part of the document, its numbers would be rounded
  by the programs with which people edit it.
- The same snapshot always gives the same bytes.

A new field of a record needs one line here: the field of the same name, with a default value, in the class of the
document.

A document contains the users' password hashes. It does not contain liveness, copy progress, plans, imports and the
history. Use a backup to keep everything.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import contextmanager, suppress
from dataclasses import field, is_dataclass
from functools import cache
from itertools import pairwise, starmap
from typing import Annotated, Any, Final, TypeVar, get_args, get_type_hints

from pydantic import BeforeValidator, FailFast, Field, PlainSerializer, ValidationError, ValidationInfo, WithJsonSchema
from pydantic.alias_generators import to_camel
from pydantic.dataclasses import dataclass

from etcdmeta.cache.metadata import ClusterMetadata, custom_records_of, load_metadata
from etcdmeta.errors import EtcdMetaError, InvalidInput
from etcdmeta.model.byte_sizes import MAX_SIZE
from etcdmeta.model.custom_records import CLUSTER_SCOPE, CustomRecord, check_record_name, check_record_text
from etcdmeta.model.durations import Duration, require_duration_unit
from etcdmeta.model.entities import (
    ClusterRecord,
    ContinuousQuery,
    Database,
    DataLoss,
    Grant,
    Node,
    Record,
    RetentionPolicy,
    Shard,
    ShardGroup,
    ShardOwner,
    Subscription,
    User,
)
from etcdmeta.model.names import text_from_bytes, text_to_bytes
from etcdmeta.model.shares import MAX_SHARDS_PER_GROUP, MAX_WEIGHT, MIN_WEIGHT, weight_of
from etcdmeta.model.snapshot import DatabaseView, PolicyView, Snapshot
from etcdmeta.model.times import parse_typed_time
from etcdmeta.quoting import escape_json
from etcdmeta.reading import check_nesting, decode_text, parse_json
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_entity, encode_id_counter, encode_record, encode_secret
from etcdmeta.records.transaction import KeyValue
from etcdmeta.report.items import GoDuration, Id, Item, Time
from etcdmeta.report.listing import API_VERSION

_FROM_FILE: Final = object()
"""The context of validation while a file is read."""


def _name_to_json(name: str) -> str | dict[str, str]:
    try:
        name.encode()
    except UnicodeEncodeError:
        return {"base64": b64encode(text_to_bytes(name)).decode("ascii")}
    return name


def _name_from_json(value: Any) -> Any:
    match value:
        case {"base64": str(text)}:
            return text_from_bytes(b64decode(text, validate=True))
    return value


def _time_from_json(value: Any, info: ValidationInfo) -> Any:
    if info.context is not _FROM_FILE:
        return value
    if isinstance(value, str) and "now" in value.lower():
        raise ValueError("a document has no relative times")
    return parse_typed_time(str(value), now=0) if isinstance(value, str | int | float) else value


def _refuse_zero(value: Any, info: ValidationInfo) -> Any:
    """InfluxDB writes 0 for a group that is not deleted or truncated. As a time, it would say the opposite."""
    if info.context is _FROM_FILE and re.fullmatch(r"\s*[+-]?0+\s*", str(value)):
        raise ValueError("0 is ambiguous: write null if this has not happened, or else the time")
    return value


def _refuse_boolean(value: Any) -> Any:
    if isinstance(value, bool):
        raise ValueError("write a number")
    return value


def _require_quoted_json(value: Any) -> Any:
    if not isinstance(_name_from_json(value), str):
        raise ValueError(r'write the JSON inside a string, such as "5" or "{\"limit\": 5}"')
    return value


Name = Annotated[
    str,
    BeforeValidator(_name_from_json),
    PlainSerializer(_name_to_json),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string"},
                {
                    "type": "object",
                    "properties": {"base64": {"type": "string"}},
                    "required": ["base64"],
                    "description": "A name that is not valid UTF-8.",
                },
            ]
        }
    ),
]
_JsonText = Annotated[Name, BeforeValidator(_require_quoted_json)]
_Time = Annotated[Time, BeforeValidator(_time_from_json)]
_EventTime = Annotated[_Time, BeforeValidator(_refuse_zero)]
_Duration = Annotated[GoDuration, BeforeValidator(require_duration_unit)]
_Weight = Annotated[float, Field(ge=MIN_WEIGHT, le=MAX_WEIGHT, allow_inf_nan=False), BeforeValidator(_refuse_boolean)]
_ShardCount = Annotated[int, Field(ge=0, le=MAX_SHARDS_PER_GROUP), BeforeValidator(_refuse_boolean)]
_Size = Annotated[int, Field(ge=0, le=MAX_SIZE), BeforeValidator(_refuse_boolean)]
_T = TypeVar("_T")
_List = Annotated[list[_T], FailFast()]
"""Without it, pydantic keeps an error of a kilobyte for each invalid item."""

# Dataclasses with slots need half the memory of an `Item`, and a document can have 100,000 shard groups.


@dataclass(slots=True, config=Item.model_config)
class DocumentOwner:
    """A node that holds a shard.

    ``status``: active, copying, leaving, failed, or a status of a later version. ``source``: the node it copies from.
    A failed or copying owner catches up by itself if ``catchUpAttempt`` equals ``attempt``; ``hasServed`` then says
    whether it had a complete copy before.

    ``damage``: why the node has found its copy damaged. ``damageAccepted``: an operator has accepted the loss. Only a
    damaged owner has these two keys. ``holders``: the nodes from which it must still pull after a loss; missing if
    there are none.
    """

    node_id: Id
    status: str = "active"
    source: Id | None = None
    attempt: int = 0
    since: _Time | None = None
    reason: str = ""
    catch_up_attempt: int | None = None
    has_served: bool = False
    damage: str = ""
    damage_accepted: bool = False
    holders: Annotated[tuple[Id, ...], FailFast()] = ()


@dataclass(slots=True, config=Item.model_config)
class DocumentDataLoss:
    """The node began to serve the shard without a complete copy. Points written before ``time`` may be missing."""

    time: _Time
    node_id: Id
    cause: str


@dataclass(slots=True, config=Item.model_config)
class DocumentShard:
    """``lastAttempt``: number of the latest copy attempt; it never decreases.

    ``dropAttempt``: the number to which the last ``DROP SHARD`` has raised it; missing if there was none.
    """

    id: Id
    last_attempt: int = 0
    owners: _List[DocumentOwner] = field(default_factory=list)
    data_losses: Annotated[tuple[DocumentDataLoss, ...], FailFast()] = ()
    drop_attempt: int = 0


@dataclass(slots=True, config=Item.model_config)
class DocumentGroup:
    """A shard group. It includes ``start`` and excludes ``end``.

    ``exceededMaxSizeBytes``: the max size of its policy, if the group was deleted for that; missing otherwise.
    """

    id: Id
    start: _Time
    end: _Time
    deleted_at: _EventTime | None = None
    truncated_at: _EventTime | None = None
    shards: _List[DocumentShard] = field(default_factory=list)
    exceeded_max_size_bytes: _Size = 0


@dataclass(slots=True, config=Item.model_config)
class DocumentSubscription:
    """``mode``: ANY or ALL."""

    name: Name
    mode: str
    destinations: _List[str]


_OFF: Final = Duration(0)


@dataclass(slots=True, config=Item.model_config)
class DocumentPolicy:
    """A retention policy. ``duration`` 0s: data is kept forever.

    ``shardsPerGroup``: the number of shards in new groups. If it is missing or 0, they have as many as the nodes and
    their weights need.

    ``shardSizeBytes``: the size that its shards should not exceed. If it is missing or 0, the policy has none.
    ``maxSizeBytes``: likewise, the size above which retention deletes its oldest groups.
    ``nodeSelector``: the labels of the nodes that its copies prefer. If it is missing or empty, it uses all nodes.
    ``moveAfter``, ``moveTo``: the age at which its groups move, and the labels of their new nodes. If one of them is
    missing, 0s or empty, nothing moves.
    """

    id: Id
    name: Name
    duration: _Duration
    duration_ns: int
    shard_group_duration: _Duration
    shard_group_duration_ns: int
    replicas: Annotated[int, Field(ge=1)]
    subscriptions: _List[DocumentSubscription] = field(default_factory=list)
    groups: _List[DocumentGroup] = field(default_factory=list)
    shards_per_group: _ShardCount = 0
    shard_size_bytes: _Size = 0
    max_size_bytes: _Size = 0
    node_selector: Mapping[str, str] = field(default_factory=dict)
    move_after: _Duration = _OFF
    move_to: Mapping[str, str] = field(default_factory=dict)


@dataclass(slots=True, config=Item.model_config)
class DocumentQuery:
    """A continuous query. Its text is stored as it was given."""

    name: Name
    query: Name


@dataclass(slots=True, config=Item.model_config)
class DocumentCustomRecord:
    """``text``: a string with the JSON of the value, as it was written. An import gives the record a new version."""

    name: Name
    text: _JsonText = field(repr=False)


@dataclass(slots=True, config=Item.model_config)
class DocumentDatabase:
    """``defaultPolicy`` is null if the database has none. ``customRecords`` is missing if it has none."""

    id: Id
    name: Name
    default_policy: Name | None = None
    queries: _List[DocumentQuery] = field(default_factory=list)
    policies: _List[DocumentPolicy] = field(default_factory=list)
    custom_records: _List[DocumentCustomRecord] = field(default_factory=list)


@dataclass(slots=True, config=Item.model_config)
class DocumentNode:
    """``state``: joined, draining, removing or removed.

    ``weight``: the node's share of the shards is in proportion to it; missing if it is 1. ``agentWeight``: the weight
    in the settings of its agent, if they have one. The agent sets ``weight`` only when that setting changes.
    """

    id: Id
    host: str
    state: str = "joined"
    labels: Mapping[str, str] = field(default_factory=dict)
    joined_at: _Time | None = None
    weight: _Weight = 1.0
    agent_weight: _Weight | None = None


@dataclass(slots=True, config=Item.model_config)
class DocumentGrant:
    """``privilege``: none, read, write or all."""

    database: Name
    privilege: str


@dataclass(slots=True, config=Item.model_config)
class DocumentUser:
    """``hash``: the bcrypt hash of the password."""

    id: Id
    name: Name
    hash: Name
    admin: bool = False
    grants: _List[DocumentGrant] = field(default_factory=list)


class ClusterDocument(Item):
    """All metadata of a cluster at one generation.

    ``counters``: for each kind of object, the highest id that was ever assigned. Lists are in order of creation, shard
    groups in order of time, and custom records in order of their names. ``customRecords``: those of the cluster
    itself; missing if it has none.
    """

    api_version: str = Field(pattern="^etcdmeta/v1$")
    kind: str = Field(pattern="^ClusterDocument$")
    cluster_id: Id = 0
    generation: int = 0
    counters: Mapping[str, Id] = Field(default_factory=dict)
    nodes: _List[DocumentNode] = Field(default_factory=list)
    databases: _List[DocumentDatabase] = Field(default_factory=list)
    users: _List[DocumentUser] = Field(default_factory=list)
    custom_records: _List[DocumentCustomRecord] = Field(default_factory=list)


def _convert(source: object, target: type[_T], **others: object) -> _T:
    """Creates an object with all fields that both classes have, and the others."""
    names = _common_fields(type(source), target)  # type: ignore[arg-type]
    return target(**{name: getattr(source, name) for name in names} | others)


@cache
def _common_fields(*models: Any) -> Set[str]:
    one, other = (
        {**getattr(model, "model_fields", {}), **getattr(model, "__dataclass_fields__", {})} for model in models
    )
    return one.keys() & other.keys()


# --- Writing

_UNUSED_KEYS: Final = re.compile(
    r',\n +"(?:damage": "",\n +"damageAccepted": false|weight": 1\.0\b|agentWeight": null|shardsPerGroup": 0'
    r'|shardSizeBytes": 0|maxSizeBytes": 0|exceededMaxSizeBytes": 0|dropAttempt": 0|customRecords": \[\]'
    r'|holders": \[\]|nodeSelector": \{\}|moveAfter": "0s",\n +"moveTo": \{\})'
)
"""These keys are left out while they have their defaults, which keeps a large document smaller. No value can match,
because JSON escapes its line breaks. A serializer in Python would be called for each of 300,000 owners."""


def write_document(metadata: ClusterMetadata) -> bytes:
    """Returns the document, with each value on a line of its own."""
    snapshot = metadata.snapshot
    document = ClusterDocument(
        api_version=API_VERSION,
        kind="ClusterDocument",
        cluster_id=snapshot.cluster.cluster_id if snapshot.cluster else 0,
        generation=snapshot.generation,
        counters=dict(sorted(metadata.max_ids.items())),
        nodes=[_node_to_document(node) for node in snapshot.nodes(include_removed=True)],
        databases=[_database_to_document(view) for view in snapshot.databases()],
        users=[_user_to_document(snapshot, user, metadata.password_hashes) for user in snapshot.users()],
        custom_records=[_convert(record, DocumentCustomRecord) for record in snapshot.records()],
    )
    text = _UNUSED_KEYS.sub("", document.model_dump_json(by_alias=True, indent=1))
    return escape_json(text).encode() + b"\n"


def _node_to_document(node: Node) -> DocumentNode:
    """Another program may have stored any numbers. The document has those in effect, so that it can be imported."""
    is_setting = node.agent_weight is not None and MIN_WEIGHT <= node.agent_weight <= MAX_WEIGHT
    return _convert(
        node,
        DocumentNode,
        joined_at=node.joined_at or None,
        weight=weight_of(node),
        agent_weight=node.agent_weight if is_setting else None,
    )


def _database_to_document(view: DatabaseView) -> DocumentDatabase:
    return _convert(
        view.record,
        DocumentDatabase,
        default_policy=None if view.default_policy is None else view.default_policy.name,
        queries=[_convert(query, DocumentQuery) for query in view.queries()],
        policies=[_policy_to_document(policy) for policy in view.policies()],
        custom_records=[_convert(record, DocumentCustomRecord) for record in custom_records_of(view.snapshot, view.id)],
    )


def _policy_to_document(view: PolicyView) -> DocumentPolicy:
    return _convert(
        view.record,
        DocumentPolicy,
        duration_ns=int(view.duration),
        shard_group_duration=view.group_duration,
        shard_group_duration_ns=int(view.group_duration),
        shards_per_group=min(view.shards_per_group, MAX_SHARDS_PER_GROUP),
        shard_size_bytes=min(view.shard_size, MAX_SIZE),
        max_size_bytes=min(view.max_size, MAX_SIZE),
        node_selector=dict(view.node_selector),
        move_to=dict(view.move_to),
        subscriptions=[_convert(subscription, DocumentSubscription) for subscription in view.subscriptions()],
        groups=[_group_to_document(group) for group in view.groups(include_deleted=True)],
    )


def _group_to_document(group: ShardGroup) -> DocumentGroup:
    shards = [_shard_to_document(shard) for shard in group.shards]
    return _convert(group, DocumentGroup, shards=shards, exceeded_max_size_bytes=min(group.exceeded_max_size, MAX_SIZE))


def _shard_to_document(shard: Shard) -> DocumentShard:
    return _convert(
        shard,
        DocumentShard,
        owners=[_convert(owner, DocumentOwner) for owner in shard.owners],
        data_losses=[_convert(loss, DocumentDataLoss) for loss in shard.data_losses],
    )


def _user_to_document(snapshot: Snapshot, user: User, password_hashes: Mapping[int, bytes]) -> DocumentUser:
    grants = [DocumentGrant(name, str(privilege)) for name, privilege in snapshot.privileges(user).items()]
    return _convert(user, DocumentUser, hash=text_from_bytes(password_hashes.get(user.id, b"")), grants=grants)


# --- Reading

_DOCUMENT_MARK: Final = re.compile(r'"(?:apiVersion"\s*:\s*"etcdmeta|kind"\s*:\s*"ClusterDocument")')


def is_json_object(content: bytes) -> bool:
    """Whether a file that starts with these bytes is text, and begins like a JSON object."""
    head = decode_text(content[:4096], "ignore")
    return re.match(r'\s*\{\s*"', head) is not None and "\0" not in head


def is_document(content: bytes) -> bool:
    """Whether the content is a JSON document of etcdmeta. If ``apiVersion`` is its first key, 100 bytes are enough."""
    head = decode_text(content[:4096], "ignore")
    if _DOCUMENT_MARK.search(head):  # also behind a comment, which is then reported as invalid JSON
        return re.search(r"[\0-\x08]", head) is None  # InfluxDB's files have such bytes
    return is_json_object(content) and _DOCUMENT_MARK.search(decode_text(content, "ignore")) is not None


def read_document(content: bytes) -> tuple[ClusterMetadata, list[str]]:
    """Reads a document as it is. Returns its metadata, and the paths of unknown keys, which are left out.

    Raises `InvalidInput` with the path of the first invalid value, or the name of the invalid object.
    """
    document, unknown_keys = parse_document(content)
    return document_to_metadata(document), unknown_keys


def parse_document(content: bytes) -> tuple[ClusterDocument, list[str]]:
    """The first half of `read_document`: checks the type of each value."""
    with _reporting_invalid_values():
        value = parse_json(content)
        with suppress(ValidationError):
            return ClusterDocument.model_validate(value, context=_FROM_FILE), []
        unknown_keys = list(_remove_unknown_keys(value, ClusterDocument, ""))
        return ClusterDocument.model_validate(value, context=_FROM_FILE), unknown_keys


def document_to_metadata(document: ClusterDocument) -> ClusterMetadata:
    """The second half of `read_document`: checks that the objects fit together."""
    with _reporting_invalid_values():
        return load_metadata(_check_keys(_to_records(document)))


@contextmanager
def _reporting_invalid_values() -> Iterator[None]:
    try:
        yield
    except ValidationError as invalid:
        error = invalid.errors(include_url=False, include_input=False)[0]
        raise _invalid_error(f"{_format_path(error['loc'])}: {error['msg']}") from None
    except InvalidInput:
        raise
    except ValueError as error:
        raise _invalid_error(f"the file is not a valid document: {error}") from None


def _format_path(path: tuple[int | str, ...]) -> str:
    """Returns a path such as ``databases[2].policies[0].groups[7].end``."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")


def _remove_unknown_keys(value: Any, model: Any, path: str) -> Iterator[str]:
    """Yields their paths."""
    known = _item_classes(model)
    for key in list(value) if isinstance(value, dict) else ():
        if key not in known:
            check_nesting(value.pop(key))
            yield path + key
        elif known[key] and isinstance(value[key], list):
            for index, item in enumerate(value[key]):
                if not isinstance(item, dict):
                    break
                yield from _remove_unknown_keys(item, known[key], f"{path}{key}[{index}].")


@cache
def _item_classes(model: Any) -> dict[str, Any]:
    """For each key of a class, the class of the objects in its list, or None."""
    types = get_type_hints(model)
    return {
        key: next(filter(is_dataclass, get_args(types[name])), None)
        for name in _common_fields(model, model)
        for key in (name, to_camel(name))
    }


def _check_keys(records: Iterator[KeyValue]) -> Iterator[KeyValue]:
    """Raises `InvalidInput` if two objects would be stored under the same key: they have the same id or name."""
    seen = set()
    for record in records:
        if record.key in seen:
            kind, ids = keys.parse_key(record.key)
            raise _invalid_error(f"the {kind} {ids[-1]!r} is not unique")
        seen.add(record.key)
        yield record


def _to_records(document: ClusterDocument) -> Iterator[KeyValue]:
    """Yields the records of the cluster that the document describes."""
    yield KeyValue(keys.CLUSTER, encode_record(ClusterRecord(cluster_id=document.cluster_id, epoch=0)))
    for kind, highest in document.counters.items():
        yield KeyValue(keys.id_counter(kind), encode_id_counter(highest))
    for node in document.nodes:
        yield from _store(_convert(node, Node, joined_at=node.joined_at or 0))
    ids_seen: set[tuple[str, int]] = set()
    nodes = {node.id for node in document.nodes}
    yield from _store_custom_records(document.custom_records, CLUSTER_SCOPE, "customRecords")
    for index, database in enumerate(document.databases):
        policies = {policy.name: policy.id for policy in database.policies}
        if len(policies) < len(database.policies):
            raise _invalid_error(f"database {database.name!r} has two policies with the same name")
        if database.default_policy is not None and database.default_policy not in policies:
            raise _invalid_error(f"database {database.name!r} has no policy {database.default_policy!r}")
        yield from _store(
            _convert(database, Database, default_policy_id=policies.get(database.default_policy or "", 0))
        )
        yield from _store_custom_records(database.custom_records, database.id, f"databases[{index}].customRecords")
        for place, query in enumerate(database.queries):
            yield from _store(_convert(query, ContinuousQuery, database_id=database.id, place=place))
        for policy in database.policies:
            yield from _store_policy(policy, database.id, nodes, ids_seen)
    database_ids = {database.name: database.id for database in document.databases}
    for user in document.users:
        yield from _store(_convert(user, User))
        yield KeyValue(keys.secret(user.id), encode_secret(text_to_bytes(user.hash)))
        for grant in user.grants:
            if grant.database not in database_ids:
                raise _invalid_error(f"user {user.name!r} has a privilege on {grant.database!r}, which does not exist")
            yield from _store(_convert(grant, Grant, database_id=database_ids[grant.database], user_id=user.id))


def _store_policy(
    policy: DocumentPolicy, database_id: int, nodes: set[int], ids_seen: set[tuple[str, int]]
) -> Iterator[KeyValue]:
    """Yields the records of a policy, its subscriptions and its groups. For the two sets, see `_check_groups`."""
    if (policy.duration, policy.shard_group_duration) != (policy.duration_ns, policy.shard_group_duration_ns):
        raise _invalid_error(f"the durations of policy {policy.name!r} differ from those in nanoseconds")
    if ("policy", policy.id) in ids_seen:
        raise _invalid_error(f"the policy {policy.id} is not unique")
    ids_seen.add(("policy", policy.id))
    yield from _store(
        _convert(
            policy,
            RetentionPolicy,
            database_id=database_id,
            group_duration=policy.shard_group_duration,
            shard_size=policy.shard_size_bytes,
            max_size=policy.max_size_bytes,
        )
    )
    for place, subscription in enumerate(policy.subscriptions):
        yield from _store(
            _convert(subscription, Subscription, database_id=database_id, policy_id=policy.id, place=place)
        )
    _check_groups(policy, nodes, ids_seen)
    for group in policy.groups:
        record = _group_from_document(group, database_id, policy.id)
        yield KeyValue(keys.group(database_id, policy.id, group.start, group.id), encode_record(record))


def _group_from_document(group: DocumentGroup, database_id: int, policy_id: int) -> ShardGroup:
    # A live group with this mark would lose its grace period when it is deleted for another reason.
    exceeded = 0 if group.deleted_at is None else group.exceeded_max_size_bytes
    shards = [_shard_from_document(shard) for shard in group.shards]
    return _convert(
        group, ShardGroup, database_id=database_id, policy_id=policy_id, shards=shards, exceeded_max_size=exceeded
    )


def _store_custom_records(records: Iterable[DocumentCustomRecord], database_id: int, path: str) -> Iterator[KeyValue]:
    """Raises `InvalidInput` for a name or a value that no command would store."""
    for index, record in enumerate(records):
        try:
            check_record_name(record.name)
            check_record_text(record.text)
        except EtcdMetaError as error:
            message = f"{path}[{index}]: {error.message}"
            raise InvalidInput(message, value=error.value, rule=error.rule, remedy=error.remedy) from None
        yield from _store(_convert(record, CustomRecord, database_id=database_id, version=1))


def _shard_from_document(shard: DocumentShard) -> Shard:
    return _convert(
        shard,
        Shard,
        owners=[_convert(owner, ShardOwner) for owner in shard.owners],
        data_losses=[_convert(loss, DataLoss) for loss in shard.data_losses],
    )


def _store(entity: Record) -> Iterator[KeyValue]:
    return starmap(KeyValue, encode_entity(entity))


def _check_groups(policy: DocumentPolicy, nodes: set[int], ids_seen: set[tuple[str, int]]) -> None:
    """``nodes`` are the ids of all nodes, ``ids_seen`` those of earlier groups and shards. Adds those of this one."""
    live = []
    for group in policy.groups:
        for kind, number in (("group", group.id), *(("shard", shard.id) for shard in group.shards)):
            if (kind, number) in ids_seen:
                raise _invalid_error(f"the {kind} {number} is not unique")
            ids_seen.add((kind, number))
        for shard in group.shards:
            owners = {owner.node_id for owner in shard.owners}
            if len(owners) < len(shard.owners):
                raise _invalid_error(f"shard {shard.id} has the same node as an owner twice")
            if unknown := owners - nodes:
                raise _invalid_error(f"shard {shard.id} has the owner {min(unknown)}, but there is no such node")
        if group.deleted_at is None:
            if group.start >= group.end:
                raise _invalid_error(f"group {group.id} does not end after it starts")
            end = group.end if group.truncated_at is None else min(group.end, group.truncated_at)
            live.append((group.start, end, group.id))
    for (_, end, one), (start, _, other) in pairwise(sorted(entry for entry in live if entry[0] < entry[1])):
        if start < end:
            raise _invalid_error(f"groups {one} and {other} of policy {policy.name!r} overlap")


def _invalid_error(message: str) -> InvalidInput:
    return InvalidInput(
        message,
        rule="a document must describe a valid cluster",
        remedy="correct this value, or export the document again",
    )
