"""Commits the marks for an owner that missed writes, in few transactions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from etcdmeta.commands.base import MAX_REASON_BYTES, Command
from etcdmeta.commands.replication import Mark, MarkMissedWrites
from etcdmeta.commands.shard import FailOwner, SetOwnerStatus
from etcdmeta.errors import CommandTooLarge, ShardUnavailable, UnknownCommand
from etcdmeta.model.catch_up import NO_ANSWER
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.outages import silence_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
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
        snapshot = store.latest()
        owners = {mark: owner for mark in marks[start : start + size] if (owner := _to_mark(snapshot, node_id, mark))}
        try:
            if owners:
                command = MarkMissedWrites(node_id=node_id, marks=tuple(owners), reason=reason)
                outcome = store.execute(command, timeout=timeout())
                if outcome.changed:
                    log.warning("%s", outcome.summary)
        except CommandTooLarge:
            if size == 1:
                raise
            size //= 2
            continue
        except UnknownCommand:
            log.warning("the agent is too old to let node %d catch up: run `etcdmeta shard repair`", node_id)
            for mark, owner in owners.items():
                store.execute_all(_commands_for_old_agents(mark, owner, reason), timeout=timeout())
        start += size


def _to_mark(snapshot: Snapshot, node_id: int, mark: Mark) -> ShardOwner | None:
    found = find_live_shard(snapshot, mark.shard_id)
    if found is None or (owner := found[1].owner(node_id)) is None:
        return None
    return owner if mark.applies(owner, found[1].owner(mark.stored_on)) else None


def _commands_for_old_agents(mark: Mark, owner: ShardOwner, reason: str) -> list[Command]:
    """Agents of version 0.1.0 know no marks, and do not let a leaving owner fail."""
    stay = SetOwnerStatus(shard_id=mark.shard_id, node_id=owner.node_id, status=OwnerStatus.ACTIVE)
    fail = FailOwner(shard_id=mark.shard_id, node_id=owner.node_id, reason=reason, attempt=mark.attempt)
    return [stay, fail] if owner.status == OwnerStatus.LEAVING else [fail]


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
