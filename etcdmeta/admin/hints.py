"""Adds ``--cluster`` to the commands that errors and log lines suggest to a program's user."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.printed_commands import add_connection_flags

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore

P = ParamSpec("P")
R = TypeVar("R")


def add_cluster(text: str, store: MetaStore) -> str:
    return add_connection_flags(text, {"cluster": store.cluster_name})


def names_cluster(function: Callable[P, R]) -> Callable[P, R]:
    """Completes the errors of a function whose first argument is a store, or has one as ``store``."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except EtcdMetaError as error:
            first: Any = args[0] if args else kwargs["store"]
            store = getattr(first, "store", first)
            error.message = add_cluster(error.message, store)
            error.remedy = error.remedy and add_cluster(error.remedy, store)
            raise

    return call
