"""etcd's protobuf classes and gRPC stubs, from the client library etcd3. See `etcdmeta.etcd3_schemas`.

etcd3's client class is not used. It has one endpoint and no deadlines, does not return the header of a transaction's
response, and its overloaded ``==`` cannot express all compares that are needed here.
"""

from __future__ import annotations

import sys
from importlib import import_module, machinery, util
from typing import Any

from google.protobuf.internal import api_implementation

from etcdmeta.etcd3_schemas import ETCD3_VERSION, build_modules, find_installed_version, find_package_folder

_STUBS_PACKAGE = "etcd3.etcdrpc"


def _check_installation() -> None:
    found = find_installed_version()
    if found != ETCD3_VERSION:
        raise ImportError(
            f"etcdmeta needs etcd3 {ETCD3_VERSION}, found {found or 'none'}; run pip install etcd3=={ETCD3_VERSION}"
        )
    backend = api_implementation.Type()
    if backend != "upb":
        raise ImportError(
            f"etcdmeta needs protobuf's C backend 'upb', but this process uses {backend!r}; "
            "unset PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION or install protobuf from a wheel"
        )


def _import_stubs() -> Any:
    _check_installation()
    modules = build_modules()
    if "etcd3" in sys.modules:
        stubs = import_module(_STUBS_PACKAGE)
        if stubs.RangeRequest is not modules["etcd3.etcdrpc.rpc_pb2"].RangeRequest:
            raise ImportError("etcd3 was imported before etcdmeta and has other message classes; import etcdmeta first")
        return stubs

    # An import statement would first import the package etcd3, and with it the client that is not used: 15 ms.
    sys.modules.update(modules)
    spec = machinery.PathFinder.find_spec(_STUBS_PACKAGE, [str(find_package_folder())])
    assert spec is not None  # the schemas were just read from it
    assert spec.loader is not None
    stubs = sys.modules[spec.name] = util.module_from_spec(spec)
    vars(stubs)["rpc_pb2"] = modules["etcd3.etcdrpc.rpc_pb2"]  # or the stubs would import etcd3 to find it
    spec.loader.exec_module(stubs)
    return stubs


rpc: Any = _import_stubs()
"""etcd3's package ``etcdrpc``. Contains message classes, such as ``rpc.RangeRequest``, and stubs, such as
``rpc.KVStub``."""

kv: Any = build_modules()["etcd3.etcdrpc.kv_pb2"]
"""The message classes of ``mvccpb``: ``kv.KeyValue`` and ``kv.Event``."""
