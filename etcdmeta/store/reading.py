"""Snapshots for operations that report on a cluster, or wait for it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from etcdmeta.cache.continuity import IF_CLUSTER_WAS_LOST, find_emptied_cluster
from etcdmeta.errors import NotInitialised, WaitTimedOut
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.metastore import MetaStore

_REFRESH_SECONDS = 1.0
_MIN_REFRESH_SECONDS = 0.1


def require_cluster(store: MetaStore, snapshot: Snapshot) -> Snapshot:
    """Return the snapshot. Raises `NotInitialised` or `ClusterDestroyed` if it has no cluster."""
    if snapshot.cluster is None:
        raise find_emptied_cluster(snapshot) or NotInitialised(
            f"there is no cluster named {store.cluster_name!r}",
            value=store.cluster_name,
            remedy=f"{IF_CLUSTER_WAS_LOST}; a new one is created by `etcdmeta cluster init`, or by its first node",
        )
    return snapshot


def watch_snapshots(store: MetaStore, seconds_left: Callable[[], float]) -> Iterator[Snapshot]:
    """Return the current snapshot, and the latest one after each change, at least every second, while time is left.

    Changes that arrive quickly are combined, so that the caller can work at most half of the time.
    """
    while True:
        snapshot, started = store.latest(), time.monotonic()
        yield snapshot
        left = seconds_left()
        if not left:
            return
        time.sleep(min(left, max(_MIN_REFRESH_SECONDS, time.monotonic() - started)))
        with suppress(WaitTimedOut):
            store.wait_for(
                lambda newest: newest is not snapshot,  # noqa: B023  only called in this iteration
                timeout=min(left, _REFRESH_SECONDS),
            )
