"""Decides whether the failure of a service is its own, or follows from a trouble of the whole cluster.

Such a trouble makes all services fail at once, and has an alert of its own.
"""

from __future__ import annotations

import time

from etcdmeta.errors import (
    ClusterDestroyed,
    ClusterRestored,
    EtcdMetaError,
    OutcomeUnknown,
    ReadOnly,
    TooStale,
    Unavailable,
    WaitTimedOut,
)
from etcdmeta.store import MetaStore

_PROBE_TIMEOUT_SECONDS = 3.0


def points_to_etcd(error: EtcdMetaError) -> bool:
    """Whether an etcd that is away or full causes such an error. For a service, `TooStale` means a wrong clock."""
    return isinstance(error, Unavailable | OutcomeUnknown | WaitTimedOut) and not isinstance(error, TooStale)


def refuses_all_changes(error: EtcdMetaError) -> bool:
    """Whether the error says that the cluster accepts no change from anybody."""
    return isinstance(error, ReadOnly | ClusterRestored | ClusterDestroyed)


def is_etcd_well(store: MetaStore) -> bool:
    """Whether etcd answers now, and has no alarm."""
    try:
        store.read_consistent(_PROBE_TIMEOUT_SECONDS)
        endpoint = store.freshness().endpoint
        if not endpoint:
            return False
        deadline = time.monotonic() + _PROBE_TIMEOUT_SECONDS
        return not store.strategy.status(endpoint, deadline=deadline, is_brief=True).alarms
    except EtcdMetaError:
        return False
