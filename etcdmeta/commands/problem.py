"""The command that puts a lasting problem into the history ("Problems in the ledger" in schemas/README.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Final

from etcdmeta.commands.base import Command, CommandContext, PreparedTransaction, TransactionBuilder, check_unsigned
from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import FLAPPING_WINDOW, NodeProblemKind, StorageProblemKind
from etcdmeta.model.health import format_seconds
from etcdmeta.model.lasting_problems import ProblemKind
from etcdmeta.model.names import list_some, name_nodes, quote_name
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.quoting import fit_text

MAX_NODES: Final = 200
MAX_OTHER_IDS: Final = 20
MAX_CAUSE_BYTES: Final = 300
MAX_NAME_BYTES: Final = 40
"""These four limits keep an entry within the size that the ledger allows."""
_MAX_NAMED_DATABASES = 3

_WORDS: Final[Mapping[str, str]] = {
    StorageProblemKind.MISSING: "disk missing on {nodes}",
    StorageProblemKind.HANGS: "storage hangs on {nodes}",
    StorageProblemKind.UNWRITABLE: "disk unwritable on {nodes}",
    StorageProblemKind.FULL: "disk full on {nodes}",
    StorageProblemKind.FAILS: "storage fails on {nodes}",
    NodeProblemKind.WRITES_FAIL: "writes fail on {nodes}",
    NodeProblemKind.READS_FAIL: "reads fail on {nodes}",
    NodeProblemKind.UNREACHABLE: "{nodes} unreachable from {others}",
    NodeProblemKind.CHECK_HANGS: "check_write hangs on {nodes}",
    NodeProblemKind.WORK_FAILS: "background work fails on {nodes}",
    NodeProblemKind.VERSIONS_AHEAD: "versions of points are ahead on {nodes}",
    NodeProblemKind.NO_SERVICES: "services without a leader, reported by {nodes}",
    NodeProblemKind.NO_TIERING: "old shards do not move, reported by {nodes}",
    ProblemKind.DISK_FILLING: "disk above the high watermark on {nodes}",
    ProblemKind.BUSY: "writes refused under load on {nodes}",
    ProblemKind.CLOCK_SKEW: "clock skew on {nodes}",
    ProblemKind.SHARDS_UNAVAILABLE: "shards unavailable on {nodes}",
    ProblemKind.JOB_FAILS: "the job {job} fails on {others}",
    ProblemKind.JOB_CRASHES: "runs of the job {job} end with the death of {others}",
    ProblemKind.JOB_OVERDUE: "a run of the job {job} is overdue on {nodes}",
}
_UNKNOWN_KIND = "{kind} on {nodes}"


class RecordProblem(Command):
    """Records the beginning of a lasting problem, or its end if ``until`` is set. It has begun at ``since``.

    - ``kind``: that of a storage problem or of a node's problem, or a `ProblemKind`.
    - ``node_ids``: the nodes that have it. It is empty for the failures of a ``job``, and for shards without owners.
    - ``database_id``: the database for which they report it, 0 for none. ``database_ids``: others that it concerns.
    - ``other_node_ids``: some of the nodes that cannot reach those, or that have run the job.
    - ``times``: how often it has begun in this period. ``is_flapping``: its end is recorded only after a long pause.

    Compares and writes nothing but what each commit does.
    Result: the fields.
    Errors: `InvalidInput`.
    """

    NAME: ClassVar[str] = "record problem"

    kind: str
    since: int
    until: int | None = None
    node_ids: tuple[int, ...] = ()
    job: str = ""
    database_id: int = 0
    other_node_ids: tuple[int, ...] = ()
    database_ids: tuple[int, ...] = ()
    cause: str = ""
    times: int = 1
    is_flapping: bool = False

    def prepare(self, context: CommandContext) -> PreparedTransaction:
        self._check_limits()
        words = _WORDS.get(self.kind, _UNKNOWN_KIND).format(
            kind=self.kind,
            job=self.job,
            nodes=name_nodes(self.node_ids) or "no node",
            others=name_nodes(self.other_node_ids),
        )
        summary = self._describe_period(words + self._name_databases(context.snapshot))
        if self.cause:
            summary += f"; {self.cause}"
        return TransactionBuilder().involve_nodes(self.other_node_ids).build(summary, self.public_fields())

    def _describe_period(self, words: str) -> str:
        since = _format_second(self.since)
        if self.until:
            times = f"{self.times:,} times " if self.times > 1 else ""
            length = format_seconds((self.until - self.since) / SECOND)
            return f"problem ended: {words}, {times}from {since} to {_format_second(self.until)} ({length})"
        if self.is_flapping:
            pause = format_seconds(FLAPPING_WINDOW / SECOND)
            return f"problem keeps returning: {words}, since {since} (no entry until it stays away for {pause})"
        return f"problem began: {words}, at {since}"

    def _name_databases(self, snapshot: Snapshot) -> str:
        ids = {self.database_id, *self.database_ids}
        names = [quote_name(database.name) for database in snapshot.databases() if database.id in ids]
        if not names:
            return ""
        noun = "database" if len(names) == 1 else "databases"
        return f" ({noun} {list_some(names, _MAX_NAMED_DATABASES)})"

    def _check_limits(self) -> None:
        check_unsigned((*self.node_ids, *self.other_node_ids, self.database_id, *self.database_ids), "id")
        check_unsigned([self.times], "count")
        check_unsigned((self.since, self.until or 0), "time", bits=63)
        _check_length("node_ids", self.node_ids, MAX_NODES)
        _check_length("other_node_ids", self.other_node_ids, MAX_OTHER_IDS)
        _check_length("database_ids", self.database_ids, MAX_OTHER_IDS)
        _check_text("kind", self.kind, MAX_NAME_BYTES)
        _check_text("job", self.job, MAX_NAME_BYTES)
        _check_text("cause", self.cause, MAX_CAUSE_BYTES)


def find_recorded_problem(command: str, result: Mapping[str, Any]) -> RecordProblem | None:
    """Returns the command that has written a ledger entry. None for another command, or without a valid result."""
    if command != RecordProblem.NAME:
        return None
    # A later release may have added fields.
    known = {name: value for name, value in result.items() if name in RecordProblem.model_fields}
    try:
        return RecordProblem(**known)
    except InvalidInput:  # A void entry has no result.
        return None


def _check_text(field: str, text: str, max_bytes: int) -> None:
    if fit_text(text, max_bytes) != text:
        rule = f"it is printable, and has at most {max_bytes} bytes"
        raise InvalidInput(f"invalid value for {field}: {text!r:.60}", value=text, rule=rule)


def _check_length(field: str, ids: tuple[int, ...], limit: int) -> None:
    if len(ids) > limit:
        raise InvalidInput(f"too many {field}: {len(ids):,}", value=len(ids), rule=f"an entry has at most {limit}")


def _format_second(time: int) -> str:
    return format_time(time // SECOND * SECOND)
