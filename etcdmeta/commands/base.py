"""What all commands share: `Command`, the transaction that it prepares, and checks that several commands need.

Keys are relative to the cluster's prefix. To commit a command, `etcdmeta.store` adds to its transaction a compare of
the cluster record, the next generation and an entry in the ledger. Commands do not deal with these parts.

A prepared transaction compares everything that the command relied on when it read the snapshot. It does not compare
what only influenced a preference, such as the load of the nodes (invariant I3, schemas/README.md).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from pydantic import BaseModel, ConfigDict, ValidationError

from etcdmeta.commands.fingerprint import find_omitted_fields, hash_fields, is_hash_of
from etcdmeta.errors import CommandTooLarge, EtcdMetaError, InvalidInput, RecordUnreadable
from etcdmeta.model.entities import DEFER_BUILD, Record
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.codec import encode_entity, encode_record
from etcdmeta.records.keys import RecordKind, parse_key
from etcdmeta.records.transaction import Compare, Delete, DeleteRange, Put, Write

MAX_COMPARES = 100
MAX_OPERATIONS = 100
MAX_BYTES = 1 << 20
"""Limits of one transaction (I5). etcd allows 128 compares, 128 operations and 1.5 MiB. The difference leaves room for
the cluster record, the generation and the ledger."""

MAX_REASON_BYTES = 1024
"""Longest reason that an operator can give, in bytes of UTF-8. The records of shard groups keep one for every owner."""


@dataclass(frozen=True, slots=True)
class PreparedTransaction:
    """What a command will compare and write, and how to report it.

    - ``result``: values for the caller, such as the id of a new database.
    - ``summary``: one sentence for people. The ledger keeps it.
    - ``changed``: False if the requested state already exists. Then there is nothing to write.
    - ``more``: True if the command needs further transactions. `Command.next_step` returns the command for the next
      one.
    - ``notices``: sentences about side effects that the caller should know.
    - ``lasting``: True if the ledger must keep the entry, see `Command.lasting`. For commands where that depends on the
      snapshot.
    - ``other_node_ids``: the nodes whose history must show the entry, beside those in the result and in written keys.
    """

    compares: tuple[Compare, ...]
    writes: tuple[Write, ...]
    result: Mapping[str, Any]
    summary: str
    changed: bool = True
    more: bool = False
    notices: tuple[str, ...] = ()
    lasting: bool = False
    other_node_ids: tuple[int, ...] = ()


class IdsNotReserved(Exception):
    """Raised if a command needs more ids than were reserved.

    The caller reserves ``needed`` ids (a number for each kind) and prepares the command again.
    """

    def __init__(self, needed: Mapping[str, int]) -> None:
        super().__init__(", ".join(f"{count} {kind}" for kind, count in needed.items()))
        self.needed = needed


class ReservedIds:
    """Ids that were reserved before a command is prepared. They are handed out in order.

    Because ids are an input, preparing the same command again on the same snapshot gives the same transaction.
    The kinds are listed in `etcdmeta.model.epochs.ID_KINDS`.
    """

    def __init__(self, reserved: Mapping[str, Sequence[int]] | None = None) -> None:
        self._reserved = reserved or {}
        self._taken: dict[str, int] = {}

    @property
    def taken(self) -> Mapping[str, int]:
        """How many ids of each kind were handed out."""
        return self._taken

    def take(self, **counts: int) -> dict[str, tuple[int, ...]]:
        """Returns new ids of several kinds: ``take(group=1, shard=3)``.

        Ask for all kinds in one call, so that one reservation is enough. Raises `IdsNotReserved` with the number of ids
        that the command has needed so far, including this call.
        """
        needed = {kind: self._taken.get(kind, 0) + count for kind, count in counts.items()}
        if any(len(self._reserved.get(kind, ())) < count for kind, count in needed.items()):
            raise IdsNotReserved({**self._taken, **needed})
        taken = {}
        for kind, count in counts.items():
            begin = self._taken.get(kind, 0)
            taken[kind] = tuple(self._reserved[kind][begin : begin + count])
            self._taken[kind] = begin + count
        return taken


@dataclass(frozen=True, slots=True)
class CommandContext:
    """Everything that `Command.prepare` may use. ``now`` is in nanoseconds since 1970.

    ``conflicts``: how often another writer was faster than this command.
    """

    snapshot: Snapshot
    now: int
    ids: ReservedIds = field(default_factory=ReservedIds)
    conflicts: int = 0


class Command(BaseModel):
    """A requested change of the metadata.

    The ledger stores the name of each command, and agents receive its name and its fields. So these must not change.
    A new field has a default, and is declared after the existing ones.
    """

    # hide_input_in_errors: pydantic's own errors would show the values of secret fields.
    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        arbitrary_types_allowed=True,
        hide_input_in_errors=True,
        ser_json_bytes="base64",
        defer_build=DEFER_BUILD,
    )

    NAME: ClassVar[str]

    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = False
    """Whether the command works while the cluster is read-only, or after a restore of etcd that was not accepted
    yet."""

    HARMLESS_IF_REPEATED: ClassVar[bool] = False
    """Whether an operation runs even if a recovery may have lost its ledger entry."""
    INITIALISES_CLUSTER: ClassVar[bool] = False
    """Whether the command creates the cluster record if there is none. All other commands are refused then."""

    KEPT_IN_LEDGER: ClassVar[bool] = False
    """Whether the ledger always keeps the entry, see `lasting`. For commands that delete something or move shards."""

    SECRET_FIELDS: ClassVar[frozenset[str]] = frozenset()
    """Fields that must not appear in logs, errors, the ledger or the fingerprint. Declare them with
    ``Field(repr=False)``."""

    def __init__(self, **fields: Any) -> None:
        """Raises the typed error of the invalid field, such as `InvalidDuration`, or `InvalidInput`."""
        try:
            super().__init__(**fields)
        except ValidationError as invalid:
            raise _to_typed_error(invalid, self.NAME) from None

    @property
    def lasting(self) -> bool:
        """Whether the ledger keeps the entry when it prunes old ones (up to a maximum number).

        That is the case where people may ask years later who did it: the command deletes data, overrides a rule by
        force, or repairs the cluster.
        """
        overrides_rule = vars(self).get("force") or vars(self).get("allow_last")
        return bool(self.KEPT_IN_LEDGER or overrides_rule or self.ALLOWED_WHEN_READ_ONLY)

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        """Returns the transaction that makes this change. Raises a typed error if a rule forbids it."""
        raise NotImplementedError

    def next_step(self, result: Mapping[str, Any]) -> Command:  # noqa: ARG002 - some overrides use it
        """Returns the command to run after a step whose outcome says ``more``. ``result`` is that step's result."""
        return self

    def public_fields(self) -> dict[str, Any]:
        """Returns the fields as JSON values, without the secret ones.

        The candidates for a new cluster (see `InitCluster`) are left out, too: a retry proposes other ones.
        """
        candidates = ("cluster_id", "epoch") if self.INITIALISES_CLUSTER else ()
        return self.model_dump(mode="json", exclude={*self.SECRET_FIELDS, *candidates})

    def fingerprint(self) -> bytes:
        """Returns a SHA-256 of the name and the public fields.

        It shows whether two commands that were sent with the same operation id are the same command. A field that
        is added to a command does not change it, as long as the field has its default value.
        """
        return hash_fields(self.NAME, self.public_fields(), without=find_omitted_fields(self.NAME, self))

    def has_fingerprint(self, fingerprint: bytes) -> bool:
        """Whether a fingerprint in the ledger is that of this command, whichever release has computed it."""
        if fingerprint == self.fingerprint():
            return True
        return is_hash_of(fingerprint, self.NAME, self.public_fields(), find_omitted_fields(self.NAME, self))


def _to_typed_error(invalid: ValidationError, command: str) -> EtcdMetaError:
    """Converts pydantic's first error. The message leaves out the value, because it may be secret."""
    first = invalid.errors(include_url=False, include_input=False)[0]
    cause = first.get("ctx", {}).get("error")
    if isinstance(cause, EtcdMetaError):
        return cause
    field = ".".join(str(part) for part in first["loc"])
    return InvalidInput(f"{command}: invalid value for {field}", value=field, rule=first["msg"])


class TransactionBuilder:
    """Collects the compares and writes of a transaction.

    The methods ``require_…`` add a compare: etcd refuses the transaction if the condition does not hold when it
    commits. If a key is written several times, the last write counts.
    """

    def __init__(self) -> None:
        self._compares: dict[Compare, None] = {}
        self._writes: dict[bytes, Put | Delete] = {}
        self._range_deletes: list[DeleteRange] = []
        self._other_node_ids: set[int] = set()

    def require_absent(self, key: bytes) -> TransactionBuilder:
        """The key must not exist."""
        return self._require(Compare.absent(key))

    def require_create_revision(self, key: bytes, revision: int) -> TransactionBuilder:
        """The key must not have been deleted or created again. It may have been modified (I2)."""
        return self._require(Compare.create_revision(key, revision))

    def require_mod_revision(self, key: bytes, revision: int) -> TransactionBuilder:
        """The key must not have been modified. Use it when the command relied on the value."""
        return self._require(Compare.mod_revision(key, revision))

    def require_empty_range(self, start: bytes, end: bytes) -> TransactionBuilder:
        """No key may exist in [start, end)."""
        return self._require(Compare.empty_range(start, end))

    def require_unchanged_range(self, start: bytes, end: bytes, revision: int) -> TransactionBuilder:
        """No key in [start, end) may have been put after ``revision``. etcd does not notice deleted keys here (I1)."""
        return self._require(Compare.unchanged_range(start, end, revision))

    def require_no_new_key(self, start: bytes, end: bytes, revision: int) -> TransactionBuilder:
        """No key in [start, end) may have been created after ``revision``."""
        return self._require(Compare.no_new_key(start, end, revision))

    def put(self, key: bytes, value: bytes) -> TransactionBuilder:
        self._writes[key] = Put(key, value)
        return self

    def create(self, record: Record) -> TransactionBuilder:
        """Writes a new record, and the key that reserves its name if that must be unique. None of them may exist."""
        for key, value in encode_entity(record):
            self.require_absent(key).put(key, value)
        return self

    def update(self, key: bytes, record: Record, **changes: Any) -> TransactionBuilder:
        """Writes a record with changed fields. It must not have been modified, so that no other change is lost."""
        self.require_mod_revision(key, record.mod_revision)
        return self.put(key, encode_record(record.model_copy(update=changes)))

    def delete(self, key: bytes) -> TransactionBuilder:
        self._writes[key] = Delete(key)
        return self

    def delete_range(self, start: bytes, end: bytes) -> TransactionBuilder:
        self._range_deletes.append(DeleteRange(start, end))
        return self

    def involve_nodes(self, node_ids: Iterable[int]) -> TransactionBuilder:
        """Lets the history of these nodes show the operation. The id 0 stands for no node."""
        self._other_node_ids.update(filter(None, node_ids))
        return self

    def build(
        self,
        summary: str,
        result: Mapping[str, Any] | None = None,
        *,
        more: bool = False,
        notices: Sequence[str] = (),
    ) -> PreparedTransaction:
        """Raises `CommandTooLarge` if the transaction exceeds the limits (I5)."""
        compares = tuple(self._compares)
        writes = (*self._range_deletes, *self._writes.values())
        check_size(compares, writes, summary)
        return PreparedTransaction(
            compares,
            writes,
            dict(result or {}),
            summary,
            more=more,
            notices=tuple(notices),
            other_node_ids=tuple(sorted(self._other_node_ids)),
        )

    def _require(self, compare: Compare) -> TransactionBuilder:
        self._compares[compare] = None
        return self


def unchanged(
    summary: str, result: Mapping[str, Any] | None = None, notices: Sequence[str] = ()
) -> PreparedTransaction:
    """Returns an empty transaction, for a command whose requested state already exists."""
    return PreparedTransaction((), (), dict(result or {}), summary, changed=False, notices=tuple(notices))


def check_size(compares: Sequence[Compare], writes: Sequence[Write], what: str) -> None:
    """Raises `CommandTooLarge` if a transaction exceeds the limits (I5). ``what`` describes it in the message."""
    size = sum(len(compare.key) + len(compare.range_end or b"") for compare in compares)
    for write in writes:
        if isinstance(write, Put):  # first, because nearly all writes are puts
            size += len(write.key) + len(write.value)
        else:
            size += len(write.start) + len(write.end) if isinstance(write, DeleteRange) else len(write.key)
    if len(compares) > MAX_COMPARES or len(writes) > MAX_OPERATIONS or size > MAX_BYTES:
        raise CommandTooLarge(
            f"{what}: {len(compares)} compares, {len(writes)} operations, {size} bytes",
            value=what,
            rule=f"one transaction has at most {MAX_COMPARES} compares, {MAX_OPERATIONS} operations and "
            f"{MAX_BYTES} bytes",
            remedy="split it into several commands",
        )


def check_unsigned(numbers: Iterable[int], what: str, *, bits: int = 64) -> None:
    """Raises `InvalidInput` for a number that its field of a record cannot hold."""
    for number in numbers:
        if not 0 <= number < 2**bits:
            raise InvalidInput(f"invalid {what}: {number}", value=number, rule=f"it is at least 0, and below 2^{bits}")


def check_reason(reason: str, *, required_for: str | None = None) -> str:
    """Returns the reason that an operator gave, or raises `InvalidInput` if it is too long or not printable.

    ``required_for``: what needs a reason, for the message. Then an empty reason is refused, too.
    """
    if required_for is not None and not reason.strip():
        raise InvalidInput(
            f"{required_for} needs a reason",
            rule="the reason is stored in the record and in the history",
            remedy="--reason TEXT",
        )
    if len(reason.encode("utf-8", "surrogatepass")) > MAX_REASON_BYTES or not reason.isprintable():
        raise InvalidInput(
            "invalid reason",
            value=len(reason),
            rule=f"a reason is one printable line of at most {MAX_REASON_BYTES} bytes",
        )
    return reason


# --- Quarantined records: stored values that cannot be decoded (failure mode F13, schemas/README.md).
#
# A snapshot does not contain them. A command must not take them for absent, so it calls one of these functions before
# it relies on a list of records. The snapshot's look-ups by name raise `RecordUnreadable` themselves.
# ``what`` begins the error message: "cannot check whether node 3 owns shards".


def find_unreadable_keys(snapshot: Snapshot, start: bytes, end: bytes) -> tuple[bytes, ...]:
    """Returns the keys of the quarantined records in [start, end)."""
    return tuple(sorted(key for key in snapshot.unreadable if start <= key < end))


def require_readable_range(snapshot: Snapshot, start: bytes, end: bytes, what: str) -> None:
    """Raises `RecordUnreadable` if a record in [start, end) is quarantined."""
    _raise_if_unreadable(find_unreadable_keys(snapshot, start, end), what)


def require_readable_groups(snapshot: Snapshot, what: str) -> None:
    """Raises `RecordUnreadable` if any shard group is quarantined."""
    unreadable = sorted(key for key in snapshot.unreadable if parse_key(key)[0] is RecordKind.GROUP)
    _raise_if_unreadable(tuple(unreadable), what)


def _raise_if_unreadable(keys: tuple[bytes, ...], what: str) -> None:
    if keys:
        raise RecordUnreadable(
            f"{what}: the record {keys[0].decode('ascii', 'replace')} cannot be decoded",
            value=len(keys),
            rule="a command is refused while a record that it depends on cannot be decoded",
            remedy="repair or delete that key, or use the version of etcdmeta that wrote it",
        )
