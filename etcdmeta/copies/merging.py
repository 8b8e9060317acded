"""Waits until the owners have pulled after a restore. The nodes do that by themselves."""

from __future__ import annotations

import math
from collections.abc import Callable

from etcdmeta import clock
from etcdmeta.errors import Refused, WaitTimedOut
from etcdmeta.model.files_after_restore_rules import MergeStatus
from etcdmeta.model.merge_status import merge_status
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.seconds import check_optional_seconds, check_seconds
from etcdmeta.store import MetaStore

PATIENCE_SECONDS = 30.0
_POLL_SECONDS = 0.2


def merge_copies(
    store: MetaStore,
    *,
    report: Callable[[MergeStatus], None] = lambda _status: None,
    patience: float = PATIENCE_SECONDS,
    timeout: float | None = None,
) -> MergeStatus:
    """Wait until each owner has the points of all nodes that have files of its shard from before the restore.

    Returns when no node can do any more; check ``is_complete``. ``report`` gets the progress. A node that has not
    reported its files after ``patience`` seconds counts as one that does not answer.

    Raises `Refused`, and `WaitTimedOut` after ``timeout`` seconds; the nodes continue then.
    """
    check_optional_seconds(timeout)
    check_seconds(patience, "patience")
    began_at = clock.monotonic()
    deadline = math.inf if timeout is None else began_at + timeout
    while True:
        snapshot, now = store.read_consistent(), clock.monotonic()
        require_mergeable(snapshot)
        unreported = [node.id for node in snapshot.nodes() if snapshot.file_report(node.id) is None]
        status = merge_status(snapshot, silent=unreported if now - began_at >= patience else ())
        report(status)
        if not status.awaited:
            return status
        if now >= deadline:
            raise WaitTimedOut(
                f"only {status.done} of {status.total} copies are merged so far",
                remedy="the nodes continue; `etcdmeta cluster merge` waits for them again",
            )
        clock.sleep(_POLL_SECONDS)


def require_mergeable(snapshot: Snapshot) -> int:
    """Returns the epoch. Raises `Refused` if a merge could do harm."""
    if snapshot.cluster is None or snapshot.cluster.epoch_start is None:
        raise Refused(
            "there is nothing to merge: the cluster was not restored, or by an older version",
            rule="older versions use shard ids again, so files with the same id may be of different shards",
        )
    if not any(node.uses_gate for node in snapshot.nodes()):
        raise Refused(
            "cannot merge: no node uses the gate",
            rule="without the gate, a copy replaces the files of a shard instead of adding to them",
            remedy="compare the copies with the tools of the database, then run `etcdmeta cluster release`",
        )
    return snapshot.cluster.epoch
