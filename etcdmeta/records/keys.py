"""The key of each record in etcd, and how to parse it.

The functions here return keys relative to the cluster's prefix, such as ``state/db/…``. `Keyspace` adds the prefix
``/etcdmeta/<cluster>/``.

- Ids are 16 hex digits, so that keys sort by id.
- The start of a shard group is its time in nanoseconds with the sign bit flipped, also as 16 hex digits, so that groups
  sort by time, those before 1970 included.
- Names may contain any character and may be empty. They are stored as ``=`` followed by the name, with every byte
  outside ``[A-Za-z0-9_-]`` percent-encoded.

`schemas/README.md` lists all keys with their values.
"""

from __future__ import annotations

import re
from binascii import a2b_qp
from dataclasses import dataclass, field
from enum import StrEnum

from etcdmeta.errors import InvalidName
from etcdmeta.model.names import text_from_bytes, text_to_bytes

STATE_PREFIX = b"state/"
"""Prefix of everything that caches list and watch."""
CLUSTER = b"state/cluster"
"""The cluster record, which every commit of a command compares."""
GENERATION = b"state/generation"
"""Written by every commit of a command: etcd's version of this key counts the commits."""

_SIGN_BIT = 1 << 63
_UNESCAPED = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-")
_ESCAPES = [chr(byte) if byte in _UNESCAPED else f"%{byte:02X}" for byte in range(256)]
_CLUSTER_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}")


@dataclass(frozen=True)
class Keyspace:
    """The keys of one cluster in etcd. Converts between absolute keys and keys relative to the cluster's prefix."""

    cluster: str
    prefix: bytes = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if not _CLUSTER_NAME.fullmatch(self.cluster):
            raise InvalidName(
                f"{self.cluster!r} is not a valid cluster name",
                value=self.cluster,
                rule="1 to 63 of A-Z a-z 0-9 _ . -, not beginning with . or -; no slash, because one cluster's keys "
                "must not lie inside another's",
                remedy="choose another --cluster",
            )
        object.__setattr__(self, "prefix", f"/etcdmeta/{self.cluster}/".encode())

    def absolute(self, key: bytes) -> bytes:
        return self.prefix + key

    def relative(self, key: bytes) -> bytes:
        return key[len(self.prefix) :]

    @property
    def state_range(self) -> tuple[bytes, bytes]:
        """The range that caches list and watch."""
        return self.prefix + b"state/", self.prefix + b"state0"


# --- Encoding names and times


def prefix_end(prefix: bytes) -> bytes:
    """The end of the range of all keys with this prefix, as etcd expects it.

    If no key can follow (the prefix is empty or all ``0xff``), this is NUL, which etcd reads as "no upper bound".
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


def encode_name(name: str) -> bytes:
    return b"=" + text_to_bytes(name).decode("latin-1").translate(_ESCAPES).encode()


def decode_name(text: bytes) -> str:
    """Raises ValueError if `encode_name` cannot have produced the text: another program wrote the key."""
    # Quoted-printable differs only in its escape sign. Its decoder is much faster than that of urllib.
    name = text_from_bytes(a2b_qp(text[1:].replace(b"%", b"=")))
    if encode_name(name) != text:
        raise ValueError(f"{text!r} is not an encoded name")
    return name


def encode_time(time: int) -> bytes:
    return b"%016x" % (time + _SIGN_BIT)


# --- Records below ``state/``. A range is (first key, end), and the end does not belong to it.


def database_name(name: str) -> bytes:
    return b"state/name/db/" + encode_name(name)


def user_name(name: str) -> bytes:
    return b"state/name/user/" + encode_name(name)


def host_name(host: str) -> bytes:
    return b"state/name/host/" + encode_name(host)


def identity_name(digest: str) -> bytes:
    """The key that maps a node's identity to its id. ``digest``: the SHA-256 of the identity's hash, in hex."""
    return b"state/name/identity/" + encode_name(digest)


def node(node_id: int) -> bytes:
    return b"state/node/%016x" % node_id


NODES_RANGE = (b"state/node/", b"state/node0")


def file_report(node_id: int) -> bytes:
    return b"state/files/%016x" % node_id


def verification(node_id: int) -> bytes:
    return b"state/verification/%016x" % node_id


def starts(node_id: int) -> bytes:
    return b"state/starts/%016x" % node_id


DROPS_RANGE = (b"state/drop/", b"state/drop0")


def drop(drop_id: int) -> bytes:
    return b"state/drop/%016x" % drop_id


def seen_drops(node_id: int) -> bytes:
    return b"state/seen/%016x" % node_id


def leftovers(node_id: int) -> bytes:
    return b"state/leftovers/%016x" % node_id


def sizes(node_id: int, page: int) -> bytes:
    return b"state/sizes/%016x/%016x" % (node_id, page)


def sizes_range(node_id: int) -> tuple[bytes, bytes]:
    """All pages of a node's sizes."""
    return b"state/sizes/%016x/" % node_id, b"state/sizes/%016x0" % node_id


def job(name: str) -> bytes:
    return b"state/job/" + encode_name(name)


def user(user_id: int) -> bytes:
    return b"state/user/%016x" % user_id


def database_info(database_id: int) -> bytes:
    return b"state/db/%016x/info" % database_id


def database_range(database_id: int) -> tuple[bytes, bytes]:
    """All records of a database, except its name."""
    return b"state/db/%016x/" % database_id, b"state/db/%016x0" % database_id


def policy_name(database_id: int, name: str) -> bytes:
    return b"state/db/%016x/name/" % database_id + encode_name(name)


def query(database_id: int, name: str) -> bytes:
    return b"state/db/%016x/cq/" % database_id + encode_name(name)


def custom(database_id: int, name: str) -> bytes:
    """A custom record. Those of the cluster have the database id 0."""
    return b"state/db/%016x/custom/" % database_id + encode_name(name)


def grant(database_id: int, user_id: int) -> bytes:
    return b"state/db/%016x/grant/%016x" % (database_id, user_id)


def policy_info(database_id: int, policy_id: int) -> bytes:
    return b"state/db/%016x/rp/%016x/info" % (database_id, policy_id)


def policies_range(database_id: int) -> tuple[bytes, bytes]:
    """All records of a database's policies, except their names."""
    return b"state/db/%016x/rp/" % database_id, b"state/db/%016x/rp0" % database_id


def policy_range(database_id: int, policy_id: int) -> tuple[bytes, bytes]:
    """All records of a retention policy, except its name."""
    start = b"state/db/%016x/rp/%016x" % (database_id, policy_id)
    return start + b"/", start + b"0"


def subscription(database_id: int, policy_id: int, name: str) -> bytes:
    return b"state/db/%016x/rp/%016x/sub/" % (database_id, policy_id) + encode_name(name)


def group(database_id: int, policy_id: int, start: int, group_id: int) -> bytes:
    return b"state/db/%016x/rp/%016x/group/%016x/%016x" % (database_id, policy_id, start + _SIGN_BIT, group_id)


def group_with_prefix(prefix: bytes, start: int, group_id: int) -> bytes:
    """The same as `group`, but faster for many groups of one policy. ``prefix``: the start of `groups_range`."""
    return b"%b%016x/%016x" % (prefix, start + _SIGN_BIT, group_id)


def groups_range(database_id: int, policy_id: int) -> tuple[bytes, bytes]:
    """All shard groups of a policy."""
    head = b"state/db/%016x/rp/%016x/group" % (database_id, policy_id)
    return head + b"/", head + b"0"


def groups_starting_between(database_id: int, policy_id: int, low: int, high: int) -> tuple[bytes, bytes]:
    """The shard groups of a policy that start in [low, high), in nanoseconds."""
    head = b"state/db/%016x/rp/%016x/group/" % (database_id, policy_id)
    return head + encode_time(low), head + encode_time(high)


LIVENESS_RANGE = (b"state/live/", b"state/live0")


def liveness(node_id: int) -> bytes:
    """The key that a node's agent keeps under an etcd lease while it runs."""
    return b"state/live/%016x" % node_id


def progress(database_id: int, policy_id: int, shard_id: int, node_id: int) -> bytes:
    """The progress of one copy of a shard to a node."""
    return b"state/progress/%016x/%016x/%016x/%016x" % (database_id, policy_id, shard_id, node_id)


def progress_range(database_id: int, policy_id: int | None = None) -> tuple[bytes, bytes]:
    """The progress of all copies in a database, or in one of its policies."""
    start = b"state/progress/%016x" % database_id
    if policy_id is not None:
        start += b"/%016x" % policy_id
    return start + b"/", start + b"0"


PLANS_RANGE = (b"state/plan/", b"state/plan0")
"""All plans, with their pages of moves."""


def plan(plan_id: int) -> bytes:
    return b"state/plan/%016x" % plan_id


def plan_moves(plan_id: int, page: int) -> bytes:
    return b"state/plan/%016x/moves/%016x" % (plan_id, page)


def plan_moves_range(plan_id: int) -> tuple[bytes, bytes]:
    """All pages of a plan's moves."""
    return b"state/plan/%016x/" % plan_id, b"state/plan/%016x0" % plan_id


IMPORTS_RANGE = (b"state/import/", b"state/import0")


def import_(import_id: int) -> bytes:
    return b"state/import/%016x" % import_id


# --- Keys outside of ``state/``, which no cache holds


def import_map(import_id: int, kind: str, page: int) -> bytes:
    """One page of the map from ids in an import's source to the new ids."""
    return b"import/%016x/map/%b/%08x" % (import_id, kind.encode(), page)


def import_maps_range(import_id: int) -> tuple[bytes, bytes]:
    """All pages of all id maps of an import."""
    return b"import/%016x/" % import_id, b"import/%016x0" % import_id


def ledger(operation_id: str, attempt: int = 0) -> bytes:
    """The outcome of an operation. ``attempt`` is above 0 for a retry after earlier attempts were marked void."""
    return f"ledger/{operation_id}/{attempt}".encode() if attempt else f"ledger/{operation_id}".encode()


LEDGER_RANGE = (b"ledger/", b"ledger0")


def id_counter(kind: str) -> bytes:
    """The highest id of this kind that was ever reserved."""
    return b"ids/" + kind.encode()


def leader(service: str) -> bytes:
    """The leader lock of a cluster service: exists, under a lease, while an agent is the leader."""
    return b"lead/" + service.encode()


def job_lock_name(name: str) -> str:
    """For `leader`. The prefix keeps a job's lock apart from that of a service which a later release adds."""
    return f"job/{name}"


def job_runs(name: str) -> bytes:
    """What the leaders of a job pass on. A restore by 0.7.0 refuses any new prefix, but not ``grace/``."""
    return b"grace/job/" + name.encode()


def named_lease(name: str) -> bytes:
    """Exists, under a lease, while the named lease has a holder."""
    return b"lease/" + encode_name(name)


def grace_period(service: str) -> bytes:
    """Exists while a grace period of the service runs: the key's lease lasts as long as the period."""
    return b"grace/" + service.encode()


def grace_cutoff(service: str) -> bytes:
    """Marks what the latest grace period covers: everything changed up to this key's mod revision. Has no lease."""
    return b"grace/" + service.encode() + b"/covers"


def secret(user_id: int) -> bytes:
    """The hash of a user's password."""
    return b"secret/%016x" % user_id


RESTORE_MARKER = b"restore/marker"
"""Exists while a backup is being restored. There is no cluster record during that time."""


# --- Parsing keys


class RecordKind(StrEnum):
    """The kind of record that a key below ``state/`` holds. Ordered so that parents come before their children."""

    CLUSTER = "cluster"
    GENERATION = "generation"
    DATABASE_NAME = "database name"
    USER_NAME = "user name"
    HOST_NAME = "host name"
    IDENTITY_NAME = "identity name"
    NODE = "node"
    USER = "user"
    DATABASE = "database"
    POLICY_NAME = "policy name"
    QUERY = "query"
    CUSTOM = "custom record"
    GRANT = "grant"
    POLICY = "policy"
    SUBSCRIPTION = "subscription"
    GROUP = "group"
    PLAN = "plan"
    PLAN_MOVES = "moves"
    IMPORT = "import"
    FILE_REPORT = "file report"
    VERIFICATION = "verification"
    STARTS = "starts"
    LEFTOVERS = "leftovers"
    SIZES = "sizes"
    JOB = "job"
    DROP = "drop"
    SEEN_DROPS = "seen drops"
    LIVENESS = "liveness"
    PROGRESS = "progress"
    OTHER = "other"
    """A key that this version does not know: written by another program, or by a later version."""


_EPHEMERAL_PREFIXES = (b"state/live/", b"state/progress/")


def is_ephemeral(key: bytes) -> bool:
    """Whether changes of a relative key raise etcd's revision, but not the generation."""
    return key.startswith(_EPHEMERAL_PREFIXES)


RecordRef = tuple[RecordKind, tuple[int | str, ...]]
"""Identifies a record: its kind, and the ids and names in its key.

The ids and names are the arguments of the function above that returns the key. For a policy they are (database id,
policy id), for a shard group (database id, policy id, start, group id).
"""

_LAYOUTS = {
    RecordKind.CLUSTER: CLUSTER,
    RecordKind.GENERATION: GENERATION,
    RecordKind.DATABASE_NAME: b"state/name/db/%b",
    RecordKind.USER_NAME: b"state/name/user/%b",
    RecordKind.HOST_NAME: b"state/name/host/%b",
    RecordKind.IDENTITY_NAME: b"state/name/identity/%b",
    RecordKind.NODE: b"state/node/%016x",
    RecordKind.USER: b"state/user/%016x",
    RecordKind.DATABASE: b"state/db/%016x/info",
    RecordKind.POLICY_NAME: b"state/db/%016x/name/%b",
    RecordKind.QUERY: b"state/db/%016x/cq/%b",
    RecordKind.CUSTOM: b"state/db/%016x/custom/%b",
    RecordKind.GRANT: b"state/db/%016x/grant/%016x",
    RecordKind.POLICY: b"state/db/%016x/rp/%016x/info",
    RecordKind.SUBSCRIPTION: b"state/db/%016x/rp/%016x/sub/%b",
    RecordKind.PLAN: b"state/plan/%016x",
    RecordKind.PLAN_MOVES: b"state/plan/%016x/moves/%016x",
    RecordKind.IMPORT: b"state/import/%016x",
    RecordKind.FILE_REPORT: b"state/files/%016x",
    RecordKind.VERIFICATION: b"state/verification/%016x",
    RecordKind.STARTS: b"state/starts/%016x",
    RecordKind.LEFTOVERS: b"state/leftovers/%016x",
    RecordKind.SIZES: b"state/sizes/%016x/%016x",
    RecordKind.JOB: b"state/job/%b",
    RecordKind.DROP: b"state/drop/%016x",
    RecordKind.SEEN_DROPS: b"state/seen/%016x",
    RecordKind.LIVENESS: b"state/live/%016x",
    RecordKind.PROGRESS: b"state/progress/%016x/%016x/%016x/%016x",
}
"""The keys of all records except shard groups. ``%016x`` stands for an id, ``%b`` for an encoded name."""
_KINDS = {layout: kind for kind, layout in _LAYOUTS.items()}
_WORDS = frozenset(part for layout in _KINDS for part in layout.split(b"/") if part.isalpha())

_ID_PATTERN = rb"([0-9a-f]{16})"
_GROUP_KEY = re.compile(rb"state/db/%b/rp/%b/group/%b/%b" % (_ID_PATTERN, _ID_PATTERN, _ID_PATTERN, _ID_PATTERN))
_UNKNOWN = (RecordKind.OTHER, ())
_GENERATION_REF: RecordRef = (RecordKind.GENERATION, ())


def parse_key(key: bytes) -> RecordRef:
    """The record that a relative key belongs to. Returns `RecordKind.OTHER` without ids for every unknown key."""
    # The two most frequent keys come first: every commit writes the generation, and most records are shard groups.
    if key == GENERATION:
        return _GENERATION_REF
    group_key = _GROUP_KEY.fullmatch(key)
    if group_key is not None:
        d, p, start, g = group_key.groups()
        return RecordKind.GROUP, (int(d, 16), int(p, 16), int(start, 16) - _SIGN_BIT, int(g, 16))
    layout: list[bytes] = []
    ids: list[int | str] = []
    try:
        for part in key.split(b"/"):
            if part in _WORDS:
                layout.append(part)
            elif part.startswith(b"="):
                layout.append(b"%b")
                ids.append(decode_name(part))
            else:
                layout.append(b"%016x")
                ids.append(_parse_id(part))
    except ValueError:
        return _UNKNOWN
    kind = _KINDS.get(b"/".join(layout))
    return _UNKNOWN if kind is None else (kind, tuple(ids))


def _parse_id(digits: bytes) -> int:
    """Raises ValueError unless this is exactly 16 hex digits. ``int`` alone would also accept ``0X1`` and ``1_0``."""
    if len(digits) != 16 or digits.strip(b"0123456789abcdef"):
        raise ValueError(f"{digits!r} is not an id")
    return int(digits, 16)


def format_key(ref: RecordRef) -> bytes:
    """The relative key of a record: the inverse of `parse_key`. Raises KeyError for `RecordKind.OTHER`."""
    kind, ids = ref
    if kind is RecordKind.GROUP:
        return group(*map(int, ids))
    return _LAYOUTS[kind] % tuple([encode_name(part) if isinstance(part, str) else part for part in ids])
