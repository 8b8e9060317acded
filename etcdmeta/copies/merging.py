"""Waits until the owners have pulled after a restore. The nodes do that by themselves."""

from __future__ import annotations

import math
from collections.abc import Callable

from etcdmeta import clock
from etcdmeta.commands.hold import HoldCluster
from etcdmeta.errors import Refused, WaitTimedOut
from etcdmeta.model.epochs import unaccepted_restore
from etcdmeta.model.files_after_restore_rules import MergeStatus
from etcdmeta.model.merge_status import merge_status, needs_hold
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.seconds import check_optional_seconds, check_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.preparation import before_commit

PATIENCE_SECONDS = 30.0
_PATIENCE_PER_PULL = 120
"""The metadata shows only the end of a pull, so a large shard looks the same as a pull that hangs."""
_POLL_SECONDS = 0.2


def merge_copies(
    store: MetaStore,
    *,
    report: Callable[[MergeStatus], None] = lambda _status: None,
    patience: float = PATIENCE_SECONDS,
    timeout: float | None = None,
) -> MergeStatus:
    """Wait until each owner has the points of all nodes that have files of its shard from before the restore.

    Returns when no node can do any more; check ``is_complete``. ``report`` gets the progress. It gives up after
    ``patience`` seconds without progress, or after 120 times as long while a live node pulls without a failure.
    It holds a released cluster again if a node gives its files only then.

    Raises `Refused`, `ClusterRestored`, and `WaitTimedOut` after ``timeout`` seconds; the nodes continue then.
    """
    check_optional_seconds(timeout)
    check_seconds(patience, "patience")
    _hold_if_needed(store)
    advanced_at, seen = clock.monotonic(), (0, 0, 0)
    deadline = math.inf if timeout is None else advanced_at + timeout
    while True:
        snapshot, now = store.read_consistent(), clock.monotonic()
        require_mergeable(snapshot)
        status = merge_status(snapshot)
        report(status)
        if (progress := (_count_reports(snapshot), status.done, status.total)) != seen:
            advanced_at, seen = now, progress
        if not status.awaited:
            return status
        if now - advanced_at >= patience * (_PATIENCE_PER_PULL if _is_pulling(snapshot, status) else 1):
            return merge_status(snapshot, silent=status.awaited)
        if now >= deadline:
            raise WaitTimedOut(
                f"only {status.done} of {status.total} copies are merged so far",
                remedy="the nodes continue; `etcdmeta cluster merge` waits for them again",
            )
        clock.sleep(max(_POLL_SECONDS, min(clock.monotonic() - now, deadline - now)))


def _hold_if_needed(store: MetaStore) -> None:
    with before_commit():
        snapshot = store.read_consistent()
    epoch = require_mergeable(snapshot)
    if needs_hold(snapshot):
        store.execute(HoldCluster(epoch=epoch))


def _count_reports(snapshot: Snapshot) -> int:
    return sum(snapshot.file_report(node_id) is not None for node_id in snapshot.tables.file_reports)


def _is_pulling(snapshot: Snapshot, status: MergeStatus) -> bool:
    """Whether a node that is known to run has a pull that has not failed."""
    return any(snapshot.is_live(i) and snapshot.file_report(i) for i in status.awaited.difference(status.problems))


def require_mergeable(snapshot: Snapshot) -> int:
    """Returns the epoch. Raises `Refused` if a merge could do harm, and `ClusterRestored`."""
    if snapshot.has_unaccepted_restore:
        raise unaccepted_restore()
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
