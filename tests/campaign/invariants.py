"""What must be true of the stored records at every revision.

Reads only keys and protobuf messages, so that a mistake in the snapshots of `etcdmeta.model` cannot hide anything.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from etcdmeta.model.epochs import ID_KINDS
from etcdmeta.records import keys
from etcdmeta.records.keys import RecordKind
from etcdmeta.records.pb import records_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

SERVING = {"", "leaving"}
"""How the statuses active and leaving are stored."""

_MESSAGES: dict[RecordKind, Any] = {
    RecordKind.CLUSTER: pb.Cluster,
    RecordKind.DATABASE_NAME: pb.NameRef,
    RecordKind.USER_NAME: pb.NameRef,
    RecordKind.HOST_NAME: pb.NameRef,
    RecordKind.POLICY_NAME: pb.NameRef,
    RecordKind.DATABASE: pb.Database,
    RecordKind.POLICY: pb.RetentionPolicy,
    RecordKind.USER: pb.User,
    RecordKind.NODE: pb.Node,
    RecordKind.GROUP: pb.ShardGroup,
}


Copy = tuple[int, int, int, int, int]
"""Database, policy, shard and node, as in the key of the progress; and the attempt."""


class Records:
    """The decoded records at one revision.

    ``recovered_copies``: those that ran when etcd was emptied. A recovery leaves their progress to their nodes.
    """

    def __init__(self, values: Mapping[str, bytes], recovered_copies: Collection[Copy] = ()) -> None:
        self.recovered_copies = recovered_copies
        self._kinds: defaultdict[RecordKind, dict[tuple[Any, ...], Any]] = defaultdict(dict)
        self.counters: dict[str, int] = {}
        for key, value in values.items():
            self.put(key, value)

    def put(self, key: str, value: bytes) -> None:
        if key.startswith("ids/"):
            self.counters[key[4:]] = pb.IdCounter.FromString(value).highest
        elif key.startswith("state/"):
            kind, ids = keys.parse_key(key.encode("latin-1"))
            message = _MESSAGES.get(kind)
            self._kinds[kind][ids] = None if message is None else message.FromString(value)

    def delete(self, key: str) -> None:
        if key.startswith("state/"):
            kind, ids = keys.parse_key(key.encode("latin-1"))
            del self._kinds[kind][ids]

    def __getitem__(self, kind: RecordKind) -> dict[tuple[Any, ...], Any]:
        return self._kinds[kind]


def find_violations(records: Records) -> Iterator[str]:
    """What is wrong at one revision."""
    yield from _names(records)
    yield from _parents(records)
    yield from _groups(records)
    yield from _owners(records)
    for kind, ids in used_ids(records).items():
        if ids and max(ids) > records.counters.get(kind, 0):
            yield f"{kind} id {max(ids)} is in use, but only {records.counters.get(kind, 0)} ids were handed out"
        yield from (f"{kind} id {each} is used twice" for each, count in Counter(ids).items() if count > 1)


def used_ids(records: Records) -> dict[str, list[int]]:
    """All ids in use, by kind."""
    groups = records[RecordKind.GROUP]
    used: dict[str, list[int]] = {
        "database": [d for (d,) in records[RecordKind.DATABASE]],
        "policy": [p for _, p in records[RecordKind.POLICY]],
        "group": [g for *_, g in groups],
        "shard": [shard.id for group in groups.values() for shard in group.shards],
        "node": [n for (n,) in records[RecordKind.NODE]],
        "user": [u for (u,) in records[RecordKind.USER]],
    }
    assert used.keys() <= set(ID_KINDS)
    return used


def _names(records: Records) -> Iterator[str]:
    named = {(m.name, d) for (d,), m in records[RecordKind.DATABASE].items()}
    if named != {(name.encode(), m.id) for (name,), m in records[RecordKind.DATABASE_NAME].items()}:
        yield "the names of databases do not match their records"
    named = {(m.name, u) for (u,), m in records[RecordKind.USER].items()}
    if named != {(name.encode(), m.id) for (name,), m in records[RecordKind.USER_NAME].items()}:
        yield "the names of users do not match their records"
    hosts = {(m.host, n) for (n,), m in records[RecordKind.NODE].items() if m.state != "removed"}
    if hosts != {(host, m.id) for (host,), m in records[RecordKind.HOST_NAME].items()}:
        yield "the addresses of nodes do not match their records"
    policies = {(d, m.name, p) for (d, p), m in records[RecordKind.POLICY].items()}
    if policies != {(d, name.encode(), m.id) for (d, name), m in records[RecordKind.POLICY_NAME].items()}:
        yield "the names of retention policies do not match their records"
    for (d,), database in records[RecordKind.DATABASE].items():
        if database.default_policy_id and (d, database.default_policy_id) not in records[RecordKind.POLICY]:
            yield f"the default policy of database {d} does not exist"


def _parents(records: Records) -> Iterator[str]:
    """Invariant I2: nothing is written below a database or policy that was dropped."""
    for kind in (RecordKind.POLICY, RecordKind.POLICY_NAME, RecordKind.QUERY, RecordKind.GRANT):
        for ids in records[kind]:
            if (ids[0],) not in records[RecordKind.DATABASE]:
                yield f"{kind} {ids} belongs to a database that does not exist"
    for kind in (RecordKind.GROUP, RecordKind.SUBSCRIPTION, RecordKind.PROGRESS):
        for ids in records[kind]:
            if ids[:2] not in records[RecordKind.POLICY]:
                yield f"{kind} {ids} belongs to a retention policy that does not exist"


def _groups(records: Records) -> Iterator[str]:
    spans = defaultdict(list)
    for (d, p, _, g), group in records[RecordKind.GROUP].items():
        end = min(group.end, group.truncated_at) if group.HasField("truncated_at") else group.end
        if not group.HasField("deleted_at") and group.start < end:
            spans[d, p].append((group.start, end, g))
    for of_policy in spans.values():
        for (_, end, one), (start, _, other) in pairwise(sorted(of_policy)):
            if end > start:
                yield f"shard groups {one} and {other} are live and cover the same time"


def find_copies(records: Records) -> set[Copy]:
    return {
        (d, p, shard.id, owner.node_id, owner.attempt)
        for (d, p, _, _), group in records[RecordKind.GROUP].items()
        if not group.HasField("deleted_at")
        for shard in group.shards
        for owner in shard.owners
        if owner.status == "copying"
    }


def _owners(records: Records) -> Iterator[str]:
    for group in records[RecordKind.GROUP].values():
        if group.HasField("deleted_at"):
            continue
        for shard in group.shards:
            nodes = [owner.node_id for owner in shard.owners]
            if len(set(nodes)) < len(nodes):
                yield f"shard {shard.id} has the same owner twice"
            for owner in shard.owners:
                node = records[RecordKind.NODE].get((owner.node_id,))
                if node is None or node.state == "removed":
                    yield f"shard {shard.id} is live, but its owner, node {owner.node_id}, is removed"
    copies = find_copies(records)
    required = {copy[:4] for copy in copies.difference(records.recovered_copies)}
    if not required <= records[RecordKind.PROGRESS].keys() <= {copy[:4] for copy in copies}:
        yield "the copies in progress do not match the owners that are copying"


def find_unserved_shards(before: Any, after: Any) -> Iterator[int]:
    """The shards of a group that have lost their last serving owner. Only a command that was forced may do that."""
    served = {shard.id for shard in before.shards if any(owner.status in SERVING for owner in shard.owners)}
    if not after.HasField("deleted_at"):
        for shard in after.shards:
            if shard.id in served and not any(owner.status in SERVING for owner in shard.owners):
                yield shard.id
