"""An import hook through which the program can import etcd3, whose generated modules fail with today's protobuf.

It provides those of `etcdmeta.etcd3_schemas` in their place, and does no work until one of them is imported.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_GENERATED_MODULES = {"etcd3.etcdrpc.kv_pb2", "etcd3.etcdrpc.auth_pb2", "etcd3.etcdrpc.rpc_pb2"}


def install() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        # Import nothing here. Python holds its global import lock, so that could deadlock with another thread.
        spec = PathFinder.find_spec(name, path) if name in _GENERATED_MODULES else None
        if spec is not None:
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]  # importlib.abc takes long to import
        return spec


class _Loader:
    """Loads the replacement of a generated module. With another version of etcd3, it loads the original."""

    def __init__(self, own_loader: Any) -> None:
        self._own_loader = own_loader
        self._is_replaced = False

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        from etcdmeta.etcd3_schemas import ETCD3_VERSION, build_modules, find_installed_version  # noqa: PLC0415

        self._is_replaced = find_installed_version() == ETCD3_VERSION
        return build_modules()[spec.name] if self._is_replaced else None

    def exec_module(self, module: ModuleType) -> None:
        if not self._is_replaced:
            self._own_loader.exec_module(module)
