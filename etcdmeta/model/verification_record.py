"""`Verification`: the record in which a node says what it has compared with other owners."""

from etcdmeta.model.entities import FrozenModel, Id, Record
from etcdmeta.model.names import pluralize

# With these limits a record has at most about 350 KB, and usually a few.
MAX_REQUESTED_SHARDS = 10_000
MAX_SPANS = 256
MAX_RECORDED_FINDINGS = 32
"""So many differences, and so many problems, in `Verification.findings`."""
MAX_ANSWERED_DIFFERENCES = 1_000
MAX_ANSWERED_PROBLEMS = 100


class VerifiedSpan(FrozenModel):
    """The node has pushed its rows of each shard in this range of ids, without a problem, at ``time`` or later."""

    first_shard: Id
    last_shard: Id
    time: int


class Finding(FrozenModel):
    """What a node has found when it pushed its rows of a shard.

    - ``node_id``: the owner that lacked rows, 0 if there is none. It has the ``sent_rows`` now. It still lacks the
      ``withheld_rows``, because they have no checksum. It has lacked the ``sent_tombstones``, too.
    - ``problem``: why the shard is not verified. Empty if the finding reports what was sent.
    """

    shard_id: Id
    time: int = 0
    node_id: Id = 0
    sent_rows: int = 0
    withheld_rows: int = 0
    problem: str = ""
    sent_tombstones: int = 0

    @property
    def is_repair(self) -> bool:
        """Whether the owner has got something that it lacked."""
        return bool(self.sent_rows or self.sent_tombstones)


def format_rows_and_tombstones(rows: int, tombstones: int, adjective: str = "") -> str:
    """``900 rows and 1 tombstone``, without a kind of which there is none."""
    counts = {"row": rows, "tombstone": tombstones}
    return " and ".join(pluralize(count, f"{adjective} {noun}".strip()) for noun, count in counts.items() if count)


class VerificationAnswer(FrozenModel):
    """How far a node is with the request that has the number ``request``. ``done`` and ``total`` count shards.

    The node works in the order of the request, so ``failed_shards`` has all that failed among the first ``done``. The
    number of ``findings`` is limited.
    """

    request: int
    done: int = 0
    total: int = 0
    compared_rows: int = 0
    sent_rows: int = 0
    is_finished: bool = False
    failed_shards: tuple[int, ...] = ()
    findings: tuple[Finding, ...] = ()


class FileCheck(FrozenModel):
    """Requests to a node to look whether it still has the files of its shards, and its latest answer.

    - ``starts``: the start at which the node last offered that.
    - ``request``: the number of the latest request. ``answered``: the node has checked its files after this one.
    - ``problem``: why it could not look at all shards then. Damage is no problem: the shard's owner shows it.
    """

    starts: int = 0
    request: int = 0
    answered: int = 0
    problem: str = ""


class Verification(Record):
    """Only a node that can push its rows has this record.

    - ``starts``: the node's count of starts at its last start. It rises only with a start.
    - ``running_count``: the same count when the node last raised it without a start, because it had stored rows.
    - ``verified``: covers only shards that the node served at ``revision`` and ``reported_at``, in ``epoch``.
    - ``findings``: the latest differences, and the problems that remain. Their number is limited.
    - ``repaired_rows``: how many rows the node has ever given to owners that lacked them.
    - ``request``: the number of an operator's latest request, for the ``requested_shards``.
    - ``deletion_offer``: the start at which the node last offered to delete points, 0 if it never has.
    """

    node_id: Id
    starts: int = 0
    epoch: Id = 0
    revision: int = 0
    reported_at: int = 0
    verified: tuple[VerifiedSpan, ...] = ()
    findings: tuple[Finding, ...] = ()
    repaired_rows: int = 0
    request: int = 0
    requested_shards: tuple[int, ...] = ()
    answer: VerificationAnswer | None = None
    running_count: int = 0
    file_check: FileCheck | None = None
    deletion_offer: int = 0

    @property
    def current_file_check(self) -> FileCheck | None:
        """None unless the node can check its files. An offer counts only for the start that has made it."""
        is_current = self.file_check is not None and self.file_check.starts == self.starts
        return self.file_check if is_current else None
