"""The metadata of a clustered time-series database. It is stored in etcd, and each node has a copy in memory.

Start with `MetaStore`, or with `Agent` for a server. All errors are in `etcdmeta.errors`. Names are imported when they
are first used, so that ``import etcdmeta`` is fast.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

from etcdmeta import etcd3_hook as _etcd3_hook
from etcdmeta.version import __version__ as __version__

if TYPE_CHECKING:
    from etcdmeta import errors
    from etcdmeta.agent.agent import Agent, AgentJobRun
    from etcdmeta.agent.config import AgentConfig
    from etcdmeta.agent.jobs import Job
    from etcdmeta.cache.changes import Change, Lagged
    from etcdmeta.cache.ownership import OwnershipChange
    from etcdmeta.model.custom_records import CustomRecord
    from etcdmeta.model.durations import Duration
    from etcdmeta.model.entities import Node, Shard, ShardGroup, ShardOwner
    from etcdmeta.model.routing import MissingGroup, Route, point_hash, series_key
    from etcdmeta.model.snapshot import Position, Snapshot
    from etcdmeta.model.states import OwnerStatus
    from etcdmeta.store import Freshness, HistoryEntry, MetaStore, Outcome, new_operation_id
    from etcdmeta.store.async_store import AsyncMetaStore
    from etcdmeta.store.leases import NamedLease

# gRPC's fork handlers crash in up to a third of the child processes on Debian 13. gRPC reads this variable when it is
# imported, so it is set here, before any module of this package does that.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")

_etcd3_hook.install()

__all__ = [
    "Agent",
    "AgentConfig",
    "AgentJobRun",
    "AsyncMetaStore",
    "Change",
    "CustomRecord",
    "Duration",
    "Freshness",
    "HistoryEntry",
    "Job",
    "Lagged",
    "MetaStore",
    "MissingGroup",
    "NamedLease",
    "Node",
    "Outcome",
    "OwnerStatus",
    "OwnershipChange",
    "Position",
    "Route",
    "Shard",
    "ShardGroup",
    "ShardOwner",
    "Snapshot",
    "errors",
    "new_operation_id",
    "point_hash",
    "series_key",
]

_MODULES = {
    "Agent": "etcdmeta.agent.agent",
    "AgentConfig": "etcdmeta.agent.config",
    "AgentJobRun": "etcdmeta.agent.agent",
    "AsyncMetaStore": "etcdmeta.store.async_store",
    "Change": "etcdmeta.cache.changes",
    "CustomRecord": "etcdmeta.model.custom_records",
    "Duration": "etcdmeta.model.durations",
    "Freshness": "etcdmeta.store",
    "HistoryEntry": "etcdmeta.store",
    "Job": "etcdmeta.agent.jobs",
    "Lagged": "etcdmeta.cache.changes",
    "MetaStore": "etcdmeta.store",
    "MissingGroup": "etcdmeta.model.routing",
    "NamedLease": "etcdmeta.store.leases",
    "Node": "etcdmeta.model.entities",
    "Outcome": "etcdmeta.store",
    "OwnerStatus": "etcdmeta.model.states",
    "OwnershipChange": "etcdmeta.cache.ownership",
    "Position": "etcdmeta.model.snapshot",
    "Route": "etcdmeta.model.routing",
    "Shard": "etcdmeta.model.entities",
    "ShardGroup": "etcdmeta.model.entities",
    "ShardOwner": "etcdmeta.model.entities",
    "Snapshot": "etcdmeta.model.snapshot",
    "new_operation_id": "etcdmeta.store",
    "point_hash": "etcdmeta.model.routing",
    "series_key": "etcdmeta.model.routing",
}


def _import_name(name: str) -> Any:
    if name == "errors":
        return import_module("etcdmeta.errors")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name]), name)


if not TYPE_CHECKING:  # A type checker would accept any misspelled name.
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
