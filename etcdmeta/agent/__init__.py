"""The agent: runs beside a database node, adds it to the cluster, keeps it live, and serves the metadata to others.

`Agent` runs one within the user's own process; ``etcdmeta agent run`` runs one as a process of its own.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from etcdmeta.agent.agent import Agent
    from etcdmeta.agent.config import AgentConfig
    from etcdmeta.agent.http.audiences import open_to
    from etcdmeta.agent.http.auth import get_user
    from etcdmeta.agent.limits import Limits
    from etcdmeta.agent.rules import Rules
    from etcdmeta.agent.tls import ServerTls
    from etcdmeta.model.entities import StorageProblemKind


__all__ = ["Agent", "AgentConfig", "Limits", "Rules", "ServerTls", "StorageProblemKind", "get_user", "open_to"]

# Imported when they are first used, because gRPC and the store take long to import.
_MODULES = {
    "Agent": "agent",
    "AgentConfig": "config",
    "Limits": "limits",
    "Rules": "rules",
    "ServerTls": "tls",
    "StorageProblemKind": "agent",
    "get_user": "http.auth",
    "open_to": "http.audiences",
}


def _import_name(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


if not TYPE_CHECKING:  # A type checker would accept any misspelled name.
    __getattr__ = _import_name


def __dir__() -> list[str]:
    return [*__all__]
