"""The table of troubles. All screens, the metrics and the alerts take a trouble's severity and wording from here."""

# ruff: noqa: PIE796  rows may be equal; see `TroubleKind.__new__`

from __future__ import annotations

from enum import Enum, StrEnum
from typing import Self

from etcdmeta.model.outages import NO_MAJORITY


class Severity(StrEnum):
    """From worst to best."""

    CRITICAL = "critical"  # Data or metadata cannot be read or written.
    UNKNOWN = "unknown"  # Something could not be checked.
    WARNING = "warning"  # Something fails, or will if nobody acts.
    INFO = "info"  # Nothing fails.


_CRITICAL, _UNKNOWN, _WARNING, _INFO = Severity
_ALWAYS = "always counts"
_BLOCKS = "always counts, and blocks"


class TroubleKind(Enum):
    """The order is that in which an operator deals with them. As text, a kind is its name, such as ``node-down``.

    - ``wording``: each {} stands for particulars. It is only that if a command prints the same sentence.
    - ``always_counts``: even for a lenient verdict.
    - ``blocks``: no step of a later trouble works, or can be trusted, while this one lasts.
    """

    METADATA_LOST = _CRITICAL, "{}", _BLOCKS
    NO_ENDPOINT = _CRITICAL, "no endpoint answers: {}", _BLOCKS
    NO_MAJORITY = _CRITICAL, NO_MAJORITY, _BLOCKS
    ENDPOINT_DOWN = _WARNING, "endpoint down: {}", _ALWAYS
    MEMBER_OUT_OF_STEP = _WARNING, "out of step: {}", _ALWAYS
    ETCD_ALARM = _CRITICAL, "{}, and accepts no changes (alarm {})", _BLOCKS
    NO_CLUSTER = _CRITICAL, "there is no cluster named {}", _BLOCKS
    CACHE_FAILS = _CRITICAL, "the metadata cannot be read: {}", _BLOCKS
    NOT_CURRENT = _UNKNOWN, "not current: {}", _BLOCKS
    UNREADABLE_RECORDS = _CRITICAL, "{} cannot be decoded", _ALWAYS

    ALL_NODES_DOWN = _CRITICAL, "all nodes are down: {}", _ALWAYS
    NODE_DOWN = _WARNING, "node down: {}", _ALWAYS
    DATABASE_DOWN = _WARNING, "database down: {}", _ALWAYS
    UNREACHABLE = _WARNING, "unreachable: {}"
    STORAGE = _WARNING, "{}: {}"  # `StorageProblem.summary`, and the nodes
    DISK_NEARLY_FULL = _WARNING, "disk above the high watermark: {}"
    FLAPPING = _WARNING, "flapping: {}", _ALWAYS
    BUSY = _WARNING, "busy: {}"
    CLOCK = _WARNING, "{}"
    CERTIFICATE_EXPIRED = _CRITICAL, "certificate expired: {}"
    CERTIFICATE_EXPIRES = _WARNING, "certificate expires: {}"
    OTHER_ETCD = _WARNING, "{}"
    OLD_RELEASE = _WARNING, "too old for this cluster: {}", _ALWAYS
    FILES_UNREPORTED = _CRITICAL, "all reads fail after a restore, until the files of {} are reported", _BLOCKS
    UNLISTED_FILES = _CRITICAL, "reads fail where the restored metadata lacks shards: {}", _ALWAYS
    HELD = _WARNING, "held after a restore: plans, repair and retention wait", _ALWAYS
    SHARDS_UNAVAILABLE = _CRITICAL, "{} unavailable", _ALWAYS
    SHARDS_UNWRITABLE = _CRITICAL, "{} can be read but not written"
    NODE_PROBLEM = _WARNING, "{}"  # `ReportedProblem.describe`
    REQUESTS_FAIL = _CRITICAL, "{} keep failing on {}"

    NO_ANSWER = _WARNING, "no answer to writes: {}"
    NO_ROOM = _WARNING, "copies wait for disk space: {}"
    FAILED_COPY = _WARNING, "{} with a failed copy"
    STALLED_COPY = _WARNING, "{} with a copy that makes no progress"
    TOO_FEW_NODES = _WARNING, "{} with more replicas than there are nodes"
    TOO_FEW_COPIES = _WARNING, "{} with too few copies"
    DAMAGED_COPY = _WARNING, "{} with a damaged copy"
    CATCHING_UP = _WARNING, "{} catching up"
    SHARDS_DEGRADED = _WARNING, "{} degraded"  # They wait for a node, and have no trouble of their own.
    SHARDS_IN_MAINTENANCE = _WARNING, "{} degraded by maintenance"
    SHARDS_ORPHAN = _WARNING, "{} with an owner that was removed"
    SHARDS_SURPLUS = _WARNING, "{} with too many copies"
    COPIES_DIFFER = _WARNING, "the copies of {} differ in rows without a checksum"
    PLAN = _WARNING, "{}"  # `PlanTrouble.headline`
    JOB_FAILS = _WARNING, "the job {} {}"

    READ_ONLY = _WARNING, "the cluster is read-only: {}"
    RETENTION = _WARNING, "{}"
    SHARD_SIZE = _WARNING, "{}"
    MOVES_STUCK = _WARNING, "{}"
    NEVER_RUN = _WARNING, "no node {} {}: {}"  # continuous queries or subscriptions
    FILES_KEPT = _WARNING, "{}"
    ETCD_SPACE = _WARNING, "{}"
    ETCD_DEFECTS = _WARNING, "etcd {} at {}: {}"  # Its release can lose data, or return wrong data.
    UNCHECKED = _UNKNOWN, "not checked: {}"

    JOB_PAUSED = _INFO, "the job {} {}"
    ETCD_VULNERABLE = _INFO, "etcd {} at {}: {}"  # Its release only lacks security fixes.
    MOVES_WAIT = _INFO, "{}"
    NODE_SELECTOR = _INFO, "{}"
    UPGRADE = _INFO, "{}"
    NO_DATABASE_CHECK = _INFO, "nobody checks whether a database runs on {}: give each agent a --database-check"
    INSECURE = _INFO, "--insecure waives TLS and tokens on {}: remove it; other machines need mutual TLS"

    # Only Prometheus sees these.
    NO_METRICS = _CRITICAL, "Prometheus reads no agent of {}"
    AGENT_WITHOUT_DATA = _CRITICAL, "{} has no metadata yet"
    AGENT_PROBLEM = _WARNING, "{}"
    DISK_FILLING = _WARNING, "disk filling: {}"
    AGENT_NOTE = _INFO, "{}"

    def __new__(cls, *_: object) -> Self:
        kind = object.__new__(cls)
        kind._value_ = len(cls.__members__)  # Otherwise equal rows would be one member.
        return kind

    def __init__(self, severity: Severity, wording: str, weight: str = "") -> None:
        self.severity, self.wording, self.always_counts, self.blocks = (
            severity,
            wording,
            bool(weight),
            weight == _BLOCKS,
        )

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")
