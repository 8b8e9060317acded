"""Adds ``--cluster`` to the commands that answers, errors and log lines suggest to a program's user."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, Self, TypeVar, runtime_checkable

from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.printed_commands import add_connection_flags

if TYPE_CHECKING:
    from etcdmeta.store import MetaStore

P = ParamSpec("P")
R = TypeVar("R")


@runtime_checkable
class _SuggestsCommands(Protocol):
    def with_flags(self, flags: Mapping[str, Any]) -> Self: ...


def add_cluster(text: str, store: MetaStore) -> str:
    return add_connection_flags(text, {"cluster": store.cluster_name})


def names_cluster(function: Callable[P, R]) -> Callable[P, R]:
    """Completes the answer and the errors of a function whose first argument is a store, or has one as ``store``."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        def find_store() -> Any:
            first: Any = args[0] if args else kwargs["store"]
            return getattr(first, "store", first)

        try:
            result = function(*args, **kwargs)
        except EtcdMetaError as error:
            store = find_store()
            error.message = add_cluster(error.message, store)
            error.remedy = error.remedy and add_cluster(error.remedy, store)
            raise
        if isinstance(result, _SuggestsCommands):
            return result.with_flags({"cluster": find_store().cluster_name})
        return result

    return call
