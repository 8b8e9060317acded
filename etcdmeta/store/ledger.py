"""The ledger: a log with one entry for each operation, written in the operation's own transaction.

An entry proves that an operation was committed, is the answer if the operation is submitted again, and shows in
`etcdmeta history`. It has at most 8 KiB and contains no secrets: only a command's public fields are stored.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

from etcdmeta.commands.base import PreparedTransaction
from etcdmeta.errors import InvalidInput, RecordUnreadable
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.size_record import REPORT_COMMAND
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import parse_message
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import DeleteRange, RawKeyValue, Write
from etcdmeta.store.operations import Operation, Outcome

ROUTINE_COMMANDS: Final = frozenset(
    {
        "raise start count",
        "count without push",
        REPORT_COMMAND,
        "report verified",
        "answer verification",
        "confirm drops",
    }
)
"""The commands that nodes commit regularly. The screens leave them out, and a large cluster prunes them early.

Without its entry an operation can run twice, so that must be harmless.
"""
MAX_ACTOR_LENGTH = 256
_MAX_OTHER_NODES = 50
_MAX_TOUCHED_BYTES = 4 * 1024
_MAX_SUMMARY_LENGTH = 1024
_COMPACT_JSON = json.JSONEncoder(separators=(",", ":"))


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """An operation in the history, decoded from its ledger entry."""

    operation_id: str
    revision: int
    void: bool
    """Whether this attempt of the operation was not committed, and never can be."""
    command: str
    fingerprint: bytes
    """Identifies the command and its arguments, to notice an operation id that is used for two commands."""
    summary: str
    result: Mapping[str, Any]
    actor: str
    time: int
    """When the operation was issued, in nanoseconds since 1970, by the clock of its author."""
    touched: tuple[str, ...]
    """The written keys, relative to the cluster's prefix; a deleted range as ``start*``. Cut at 4 KiB."""
    touched_count: int
    """How many keys and ranges were written, with those that were cut from ``touched``."""
    lasting: bool = False
    """Whether the entry is kept longer than others, see `etcdmeta.store.ledger_pruning`."""
    generation: int | None = None
    """None if it was not looked up, if etcd has compacted the revision, or if the operation is void."""
    owners: tuple[ShardOwner, ...] | None = None
    """For `MetaStore.owner_history`: the shard's owners after the commit, which may contain other operations, too. None
    if etcd has compacted it."""
    more: bool = False
    notices: tuple[str, ...] = ()
    other_node_ids: tuple[int, ...] = ()
    """Up to 50 nodes that the operation concerns beside those in its result, such as the source of a copy."""

    def to_outcome(self, generation: int | None) -> Outcome:
        """The answer for the caller of the operation."""
        return Outcome(
            self.operation_id,
            generation,
            self.revision,
            self.changed,
            self.result,
            self.summary,
            self.more,
            self.notices,
        )

    @property
    def changed(self) -> bool:
        """False if the operation found the requested state already there."""
        return self.touched_count > 0 or _is_deletion(self) or _is_problem(self)

    @property
    def shard_id(self) -> int:
        """The shard that the operation was about; 0 if it was not about a single shard."""
        return self._find_id("shard_id")

    @property
    def node_id(self) -> int:
        """The node that the operation was about; 0 if it was not about a single node."""
        return self._find_id("node_id")

    @property
    def forced_reason(self) -> str:
        """Why an operator removed an owner by force; empty for other operations."""
        return str(self.result.get("forced_reason", ""))

    def _find_id(self, name: str) -> int:
        value = self.result.get(name)
        return value if isinstance(value, int) else 0


def encode_entry(operation: Operation, transaction: PreparedTransaction) -> bytes:
    touched, size = [], 0
    for key in map(_format_touched, transaction.writes):
        size += len(key) + 3
        if size > _MAX_TOUCHED_BYTES:
            break
        touched.append(key)
    return pb.LedgerEntry(
        operation_id=operation.id,
        command=operation.command.NAME,
        fingerprint=operation.command.fingerprint(),
        summary=to_valid_utf8(transaction.summary)[:_MAX_SUMMARY_LENGTH],
        result=_COMPACT_JSON.encode(transaction.result).encode(),
        actor=to_valid_utf8(operation.actor)[:MAX_ACTOR_LENGTH],
        time=operation.issued_at,
        touched=touched,
        touched_count=len(transaction.writes),
        lasting=operation.command.lasting or transaction.lasting,
        more=transaction.more,
        notices=to_valid_utf8("\n".join(transaction.notices))[:_MAX_SUMMARY_LENGTH],
        other_node_ids=transaction.other_node_ids[:_MAX_OTHER_NODES],
    ).SerializeToString()


def encode_void(operation: Operation) -> bytes:
    """An entry that declares an attempt of an operation void."""
    return pb.LedgerEntry(
        operation_id=operation.id,
        void=True,
        command=operation.command.NAME,
        fingerprint=operation.command.fingerprint(),
        actor=to_valid_utf8(operation.actor)[:MAX_ACTOR_LENGTH],
        time=operation.issued_at,
    ).SerializeToString()


def encode_void_by_id(operation_id: str) -> bytes:
    """Like `encode_void`, if only the operation id is known."""
    return pb.LedgerEntry(operation_id=operation_id, void=True).SerializeToString()


def decode_entry(kv: RawKeyValue) -> HistoryEntry:
    """Raises `RecordUnreadable`."""
    try:
        m = parse_message(pb.LedgerEntry, kv.value)
        result = json.loads(m.result) if m.result else {}
        if not isinstance(result, dict):
            raise ValueError("its result is not a JSON object")
    except (ValueError, RecursionError) as error:
        raise RecordUnreadable(
            f"the ledger entry {format_key(kv.key)} cannot be decoded ({error})",
            value=kv.key,
            rule="only etcdmeta writes to the ledger",
            remedy="use a newer version of etcdmeta, or inspect the key with `etcdctl get`",
        ) from None
    return HistoryEntry(
        operation_id=m.operation_id,
        revision=kv.mod_revision,
        void=m.void,
        command=m.command,
        fingerprint=m.fingerprint,
        summary=m.summary,
        result=result,
        actor=m.actor,
        time=m.time,
        touched=tuple(m.touched),
        touched_count=m.touched_count,
        lasting=m.lasting,
        more=m.more,
        notices=tuple(m.notices.splitlines()),
        other_node_ids=tuple(m.other_node_ids),
    )


def encode_generation(nonce: int, operation_ids: Iterable[str]) -> bytes:
    """The value of the generation record. ``operation_ids``: names of the ledger entries, without ``ledger/``."""
    return pb.Generation(nonce=nonce, operation_ids=operation_ids).SerializeToString()


def parse_operation_ids(value: bytes) -> tuple[str, ...]:
    """The operation ids in the value of a generation record; none if it cannot be decoded."""
    try:
        return tuple(parse_message(pb.Generation, value).operation_ids)
    except ValueError:
        return ()


def format_key(key: bytes) -> str:
    """A key that is safe to print: control characters and everything outside ASCII are escaped."""
    return key.decode("latin-1").encode("unicode_escape").decode("ascii")


def to_valid_utf8(text: str) -> str:
    """Escape bytes that are not UTF-8, as in file names, because protobuf does not accept them in strings."""
    return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def _format_touched(write: Write) -> str:
    if isinstance(write, DeleteRange):
        return write.start.decode("ascii", "backslashreplace") + "*"
    return write.key.decode("ascii", "backslashreplace")


# --- Finding the operations that changed an object, by the keys in their ledger entries.

HISTORY_SUBJECTS = ("database", "policy", "group", "shard", "node", "user", "plan")
"""The kinds of objects that `touched_keys` accepts."""


@dataclass(frozen=True, slots=True)
class TouchedKey:
    """Matches operations that wrote a key, or a key below it, or deleted a range that contains it."""

    key: str = ""
    """Relative to the cluster's prefix."""
    last_segment: str = ""
    """Instead of ``key``: the last segment of a shard group's key. It finds groups whose record is deleted."""
    shard_id: int = 0
    """Also matches the operations whose result names this shard, such as the differences that verification found."""
    node_id: int = 0
    """Also matches all else that concerns this node: its copies, those that it is the source of, and its problems."""
    database: str = ""
    """Also matches the deletions of points from this database, which write no key."""
    policy: str = ""
    """Of those deletions, matches only the ones that include this policy."""
    database_id: int = 0
    """Also matches the problems that concern this database."""

    def matches_entry(self, entry: HistoryEntry) -> bool:
        """Whether the operation touched the key, or is about the shard, the node or the points of the database."""
        if _is_deletion(entry):
            return self._matches_deletion(entry)
        if self.shard_id and entry.shard_id == self.shard_id:
            return True
        if self.node_id and _concerns_node(entry, self.node_id):
            return True
        if _is_problem(entry):
            return self._matches_problem(entry)
        return self.matches(entry.touched)

    def matches(self, touched: Iterable[str]) -> bool:
        """``touched``: as in `HistoryEntry.touched`."""
        return any(self._matches(written) for written in touched)

    def _matches_problem(self, entry: HistoryEntry) -> bool:
        if not self.database_id:
            return False
        return self.database_id in (entry.result.get("database_id"), *entry.result.get("database_ids", ()))

    def _matches_deletion(self, entry: HistoryEntry) -> bool:
        if entry.result.get("database") != self.database:
            return False
        return not self.policy or entry.result.get("policy") in ("", self.policy)

    def _matches(self, written: str) -> bool:
        if self.last_segment:
            return (
                written.startswith("state/db/") and "/group/" in written and written.endswith("/" + self.last_segment)
            )
        if written.endswith("*"):
            return (self.key + "/").startswith(written[:-1]) or written.startswith(self.key + "/")
        return written == self.key or written.startswith(self.key + "/")


_PROBLEM_COMMAND = "record problem"
_DELETION_COMMANDS = frozenset({"begin deletion", "finish deletion"})
"""Names of commands never change. Importing the classes would slow the start of every program that only reads."""


def _is_deletion(entry: HistoryEntry) -> bool:
    """Whether the entry records a deletion of points."""
    return entry.command in _DELETION_COMMANDS and not entry.void


def _is_problem(entry: HistoryEntry) -> bool:
    """Whether the entry records the beginning or the end of a lasting problem."""
    return entry.command == _PROBLEM_COMMAND and not entry.void


def _concerns_node(entry: HistoryEntry, node_id: int) -> bool:
    """Whether the entry names the node, or the operation has written one of the records that a node keeps."""
    if node_id == entry.node_id or node_id in entry.other_node_ids:
        return True
    if _is_problem(entry):
        return node_id in entry.result.get("node_ids", ())
    own_keys = (keys.verification(node_id), keys.file_report(node_id), keys.leftovers(node_id))
    return any(key.decode("ascii") in entry.touched for key in own_keys)


def touched_keys(snapshot: Snapshot, subject: str, name: str | int | tuple[str, str]) -> tuple[TouchedKey, ...]:
    """What to look for in the history of an object, as the argument ``touching`` of `MetaStore.history`.

    ``subject``: one of `HISTORY_SUBJECTS`. ``name``: the name of a database or user, ``(database, policy)``, or the id
    of a group, shard, node or plan. A database, policy or user that does not exist any more is found by its name.
    Raises `InvalidInput` for another subject, `NotFound` for an unknown shard, or a policy of an unknown database.
    """
    match subject, name:
        case "database", str():
            return _database_keys(snapshot, name)
        case "policy", (str() as database, str() as policy):
            return _policy_keys(snapshot, database, policy)
        case "group", int():
            return (_group_key(name),)
        case "shard", int():
            return (replace(_group_key(snapshot.group_of_shard(name).id), shard_id=name),)
        case "node", int():
            return (replace(_touched_key(keys.node(name)), node_id=name),)
        case "user", str():
            user = snapshot.find_user(name)
            by_name = _touched_key(keys.user_name(name))
            return (by_name,) if user is None else (by_name, _touched_key(keys.user(user.id)))
        case "plan", int():
            return (_touched_key(keys.plan(name)),)
    raise InvalidInput(
        f"unknown history subject {subject!r} (name {name!r})",
        value=subject,
        rule=f"a subject is one of {', '.join(HISTORY_SUBJECTS)}",
    )


def _database_keys(snapshot: Snapshot, name: str) -> tuple[TouchedKey, ...]:
    by_name = replace(_touched_key(keys.database_name(name)), database=name)
    database = snapshot.find_database(name)
    if database is None:
        return (by_name,)
    return by_name, replace(_touched_key(keys.database_range(database.id)[0]), database_id=database.id)


def _policy_keys(snapshot: Snapshot, database_name: str, name: str) -> tuple[TouchedKey, ...]:
    """``name``: empty for the default policy."""
    database = snapshot.database(database_name)
    policy = database.find_policy(name) if name else database.default_policy
    resolved = policy.name if policy else name
    by_name = replace(_touched_key(keys.policy_name(database.id, resolved)), database=database_name, policy=resolved)
    return (by_name,) if policy is None else (by_name, _touched_key(keys.policy_range(database.id, policy.id)[0]))


def _group_key(group_id: int) -> TouchedKey:
    return TouchedKey(last_segment=f"{group_id:016x}")


def _touched_key(key: bytes) -> TouchedKey:
    return TouchedKey(key.decode("ascii").rstrip("/"))


# --- The result of `etcdmeta.store.ledger_pruning`.


@dataclass(frozen=True, slots=True)
class PruneResult:
    """What pruning did."""

    forgotten: int = 0
    """Number of deleted entries."""
    unreadable: tuple[str, ...] = ()
    """Keys of old entries that cannot be decoded and are therefore kept, oldest first; at most 10."""
    unreadable_count: int = 0
    """How many such entries there are."""
    kept: int = field(default=0, compare=False, repr=False)
    """Number of entries that are left. 0 if that is unknown, as through an agent, or if pruning was interrupted."""
