"""An import hook through which the program can import etcd3, whose generated modules fail with today's protobuf.

It provides those of `etcdmeta.etcd3_schemas` in their place, and does no work until one of them is imported.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

_GENERATED_MODULES = {"etcd3.etcdrpc.kv_pb2", "etcd3.etcdrpc.auth_pb2", "etcd3.etcdrpc.rpc_pb2"}


def install() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


class _Finder:
    """It is also the loader of what it finds."""

    def find_spec(self, name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _GENERATED_MODULES:
            return None
        from etcdmeta.etcd3_schemas import ETCD3_VERSION, find_installed_version  # noqa: PLC0415 - it imports protobuf

        if find_installed_version() != ETCD3_VERSION:
            return None  # Another version brings modules of its own.
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc takes long to import

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        from etcdmeta.etcd3_schemas import build_modules  # noqa: PLC0415 - as above

        return build_modules()[spec.name]

    def exec_module(self, _module: ModuleType) -> None:
        """The module is complete already."""
