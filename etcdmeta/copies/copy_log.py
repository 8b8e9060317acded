"""`CopyLog`: logs how each attempt to copy a shard has ended."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass

from etcdmeta import clock
from etcdmeta.copies.copy_kinds import CopyRules, find_copy_rules
from etcdmeta.copies.copy_requests import CopyKey, RequestedCopy, find_requested_copy
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.files_after_restore_rules import find_owner
from etcdmeta.model.health import format_seconds
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus

log = logging.getLogger("etcdmeta.copies.copier")


@dataclass(slots=True)
class _Attempt:
    copy: RequestedCopy
    rules: CopyRules
    began_at: float
    is_fetched: bool = False


class CopyLog:
    """Logs the end of each attempt to copy a shard. Use it only on the event loop.

    It takes the end from the metadata, because a task can be cancelled before it learns that its commit has succeeded.
    An attempt can also end while it has no task.
    """

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._attempts: dict[CopyKey, _Attempt] = {}

    def note_try(self, copy: RequestedCopy) -> None:
        if copy.key not in self._attempts:
            rules = find_copy_rules(copy.owner(self._node_id), copy.attempt)
            self._attempts[copy.key] = _Attempt(copy, rules, clock.monotonic())

    def note_fetched(self, copy: RequestedCopy) -> None:
        if (attempt := self._attempts.get(copy.key)) is not None:
            attempt.is_fetched = True

    def log_failure(self, copy: RequestedCopy, reason: str) -> None:
        self._attempts.pop(copy.key, None)
        log.warning("copying shard %d, token %d, failed: %s", copy.shard.id, copy.attempt, reason)

    def log_ended(self, snapshot: Snapshot, requested: Collection[CopyKey] = ()) -> None:
        """Logs the attempts that have ended. ``requested``: the copies that are known to continue."""
        for key in [key for key in self._attempts if key not in requested]:
            shard_id = self._attempts[key].copy.shard.id
            current = find_requested_copy(snapshot, self._node_id, shard_id)
            if current is None or current.key != key:
                self._log_end(self._attempts.pop(key), find_owner(snapshot, self._node_id, shard_id))

    def log_stop(self) -> None:
        """Logs the unfinished attempts when the node stops."""
        for attempt in self._attempts.values():
            log.info("%s is interrupted, because node %d stops", _name(attempt.copy), self._node_id)
        self._attempts.clear()

    def _log_end(self, attempt: _Attempt, owner: ShardOwner | None) -> None:
        name, duration = _name(attempt.copy), format_seconds(clock.monotonic() - attempt.began_at)
        if attempt.is_fetched and owner is not None and owner.serves:
            rules = attempt.rules
            log.log(rules.log_level, "%s has finished after %s: %s", name, duration, rules.outcome)
        else:
            log.info("%s has ended unfinished after %s: %s", name, duration, _explain_early_end(owner))


def _name(copy: RequestedCopy) -> str:
    """The words with which the log begins a try."""
    return f"copying shard {copy.shard.id} from node {copy.source}, token {copy.attempt},"


def _explain_early_end(owner: ShardOwner | None) -> str:
    if owner is None:
        return "the copy was cancelled, or the shard was deleted"
    if owner.status == OwnerStatus.COPYING:
        return "a new attempt replaces it"
    return f"the node's copy is {owner.status}" + (f" ({owner.reason})" if owner.reason else "")
