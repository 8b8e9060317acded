"""Commits the marks for an owner that missed writes, in few transactions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from etcdmeta.commands.base import MAX_REASON_BYTES
from etcdmeta.commands.replication import Mark, MarkMissedWrites
from etcdmeta.errors import CommandTooLarge, ShardUnavailable
from etcdmeta.model.catch_up import NO_ANSWER
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.outages import silence_of
from etcdmeta.model.probes import awaits_peer, find_probers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.unreachable import reaches
from etcdmeta.quoting import fit_text
from etcdmeta.store import MetaStore

log = logging.getLogger("etcdmeta.replication")

MARKS_PER_COMMIT = 24
"""Each can write a group and delete a progress record. The ledger lists that many keys, for a shard's history."""


def commit_marks(
    store: MetaStore, node_id: int, marks: Sequence[Mark], reason: str, timeout: Callable[[], float | None]
) -> None:
    """Commit the marks that still apply. ``timeout`` is asked before each commit. Raises the errors of the store."""
    start, size = 0, MARKS_PER_COMMIT
    while start < len(marks):
        snapshot, some = store.latest(), dict.fromkeys(marks[start : start + size])
        due = tuple(mark for mark in some if _applies(snapshot, node_id, mark))
        try:
            if due:
                command = MarkMissedWrites(node_id=node_id, marks=due, reason=reason)
                outcome = store.execute(command, timeout=timeout())
                if outcome.changed:
                    log.warning("%s", outcome.summary)
        except CommandTooLarge:
            if size == 1:
                raise
            size //= 2
            continue
        start += size


def _applies(snapshot: Snapshot, node_id: int, mark: Mark) -> bool:
    found = find_live_shard(snapshot, mark.shard_id)
    if found is None or (owner := found[1].owner(node_id)) is None:
        return False
    return mark.applies(owner, found[1].owner(mark.stored_on))


def find_objector(snapshot: Snapshot, owner: ShardOwner, stored_on: int, min_copies: int) -> int | None:
    """A third node that reaches this live, serving owner, and cannot reach the node ``stored_on``.

    A router then marks nobody, or a node that is cut off could be left with the only complete copy. A write that
    needs more copies cannot do that. Neither does this concern a node that marks itself, because it has lost its files.
    """
    if min_copies > 1 or not owner.serves or not snapshot.is_live(owner.node_id):
        return None
    third_ids = [*snapshot.unreached_by(stored_on)]
    if awaits_peer(snapshot, stored_on) and not awaits_peer(snapshot, owner.node_id):
        third_ids += sorted(find_probers(snapshot, stored_on))  # They try at once, and report only after 20 s.
    # A third node that is itself unreachable may be cut off together with the owner.
    thirds = filter(None, (snapshot.liveness(each) for each in third_ids if snapshot.capabilities(each).is_reachable))
    return next((third.node_id for third in thirds if reaches(third, owner.node_id)), None)


def describe_failed_send(error: BaseException) -> str:
    """The reason for a mark. It has at most the type of the error, whose text may contain secrets."""
    if isinstance(error, ConnectionError | TimeoutError):
        return NO_ANSWER
    if isinstance(error, ShardUnavailable):
        return NO_ANSWER if silence_of(error) else "missed writes (cannot store)"
    return f"missed writes ({type(error).__name__})"


def format_reason(error: BaseException) -> str:
    """An exception as one printable line that fits into the record of an owner."""
    return shorten_reason(f"{type(error).__name__}: {error}" if str(error) else type(error).__name__)


def shorten_reason(text: str) -> str:
    """Any text as one printable line that fits into the record of an owner."""
    return fit_text(text, MAX_REASON_BYTES // 2)
