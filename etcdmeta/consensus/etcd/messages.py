"""etcd's protobuf classes and gRPC stubs, created from the schema in the client library etcd3.

etcd3 0.12.0 is the latest release of etcd3. Its generated ``*_pb2`` modules cannot be imported with protobuf 4 or later
("Descriptors cannot be created directly"). protobuf 3 is no longer supported, and decodes five times slower. But those
modules contain valid serialized descriptors. So this module

1. reads the descriptors from the modules' source text, without executing it,
2. adds the fields that etcd has gained since that release,
3. creates the message classes in a descriptor pool of its own, because the default pool would conflict with any other
   etcd library in the process,
4. registers them as the modules that ``import etcd3`` expects.

After that, etcd3's stubs and constants work with protobuf's fast C backend.

etcd3's client class is not used. It has one endpoint and no deadlines, does not return the header of a transaction's
response, and its overloaded ``==`` cannot express all compares that are needed here.
"""

from __future__ import annotations

import ast
import re
import sys
from importlib import machinery, metadata, util
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.internal import api_implementation

if TYPE_CHECKING:
    from collections.abc import Iterator


_Field = descriptor_pb2.FieldDescriptorProto

ETCD3_VERSION = "0.12.0"
_MODULES = ("kv_pb2", "auth_pb2", "rpc_pb2")
_ADDED_FIELDS = (
    ("WatchCreateRequest", "watch_id", 7, _Field.TYPE_INT64),
    ("WatchRequest", "progress_request", 3, ".etcdserverpb.WatchProgressRequest"),
    ("StatusResponse", "errors", 8, _Field.TYPE_STRING),
    ("StatusResponse", "dbSizeInUse", 9, _Field.TYPE_INT64),
    ("StatusResponse", "isLearner", 10, _Field.TYPE_BOOL),
    ("StatusResponse", "dbSizeQuota", 12, _Field.TYPE_INT64),
    ("StatusResponse", "downgradeInfo", 13, ".etcdserverpb.DowngradeInfo"),
    ("DowngradeInfo", "enabled", 1, _Field.TYPE_BOOL),
    ("DowngradeInfo", "targetVersion", 2, _Field.TYPE_STRING),
    ("RangeStreamResponse", "range_response", 1, ".etcdserverpb.RangeResponse"),
)
"""Fields of etcd 3.4 and later that etcd3's schema lacks (message, field, number, type), from etcd's rpc.proto."""
_REPEATED = {"errors"}
_SCHEMA_LITERAL = re.compile(r"serialized_pb=_b\(('(?:[^'\\\n]++|\\.)*+')\)")
"""The string literal with a module's schema. Parsing the whole module would take a tenth of a second at every start."""


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ImportError(message)


def _read_schemas(folder: Path) -> Iterator[tuple[str, descriptor_pb2.FileDescriptorProto]]:
    """The file descriptor in each of etcd3's generated modules. Each one only depends on those before it."""
    for name in _MODULES:
        literals = _SCHEMA_LITERAL.findall((folder / f"{name}.py").read_text(encoding="utf-8"))
        _require(
            len(literals) == 1, f"etcd3's module {name} does not contain exactly one serialized schema; reinstall etcd3"
        )
        yield name, descriptor_pb2.FileDescriptorProto.FromString(ast.literal_eval(literals[0]).encode("latin-1"))


def _add_missing_fields(schema: descriptor_pb2.FileDescriptorProto) -> None:
    if schema.name != "rpc.proto":
        return
    for name in ("WatchProgressRequest", "DowngradeInfo", "RangeStreamResponse"):
        schema.message_type.add(name=name)
    messages = {message.name: message for message in schema.message_type}
    for message, name, number, kind in _ADDED_FIELDS:
        label = _Field.LABEL_REPEATED if name in _REPEATED else _Field.LABEL_OPTIONAL
        field = messages[message].field.add(name=name, number=number, label=label)
        if isinstance(kind, str):
            field.type, field.type_name = _Field.TYPE_MESSAGE, kind
            if messages[message].oneof_decl:
                field.oneof_index = 0
        else:
            field.type = kind


def _build_module(
    name: str, schema: descriptor_pb2.FileDescriptorProto, pool: descriptor_pool.DescriptorPool
) -> ModuleType:
    """Builds what protoc would generate: a module with the message classes and the values of the enums."""
    module = ModuleType(f"etcd3.etcdrpc.{name}", "Created by etcdmeta from etcd3's descriptors.")
    pool.Add(schema)
    file = pool.FindFileByName(schema.name)
    for message in file.message_types_by_name.values():
        setattr(module, message.name, message_factory.GetMessageClass(message))
    for enum in file.enum_types_by_name.values():
        for value in enum.values:
            setattr(module, value.name, value.number)
    return module


def _import_etcd3() -> Any:
    try:
        found = metadata.version("etcd3")
    except metadata.PackageNotFoundError:
        found = "none"
    _require(
        found == ETCD3_VERSION,
        f"etcdmeta needs etcd3 {ETCD3_VERSION}, found {found}; run pip install etcd3=={ETCD3_VERSION}",
    )
    backend = api_implementation.Type()
    _require(
        backend == "upb",
        f"etcdmeta needs protobuf's C backend 'upb', but this process uses {backend!r}; "
        "unset PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION or install protobuf from a wheel",
    )
    _require(
        "etcd3" not in sys.modules,
        "etcd3 was imported before etcdmeta and has other message classes; import etcdmeta first",
    )
    spec = util.find_spec("etcd3")
    _require(spec is not None and spec.origin is not None, "etcd3 is installed without its modules; reinstall it")
    assert spec is not None  # for mypy: checked above
    assert spec.origin is not None
    pool = descriptor_pool.DescriptorPool()
    folder = Path(spec.origin).parent
    for name, schema in _read_schemas(folder / "etcdrpc"):
        _add_missing_fields(schema)
        sys.modules[f"etcd3.etcdrpc.{name}"] = _build_module(name, schema, pool)

    # An import statement would first import the package etcd3, and with it the client that is not used: 15 ms.
    spec = machinery.PathFinder.find_spec("etcd3.etcdrpc", [str(folder)])
    assert spec is not None  # the schemas were just read from it
    assert spec.loader is not None
    rpc = sys.modules[spec.name] = util.module_from_spec(spec)
    vars(rpc)["rpc_pb2"] = sys.modules["etcd3.etcdrpc.rpc_pb2"]  # or the stubs would import etcd3 to find it
    spec.loader.exec_module(rpc)
    return rpc


rpc: Any = _import_etcd3()
"""etcd3's package ``etcdrpc``. Contains message classes, such as ``rpc.RangeRequest``, and stubs, such as
``rpc.KVStub``."""

kv: Any = sys.modules["etcd3.etcdrpc.kv_pb2"]
"""The message classes of ``mvccpb``: ``kv.KeyValue`` and ``kv.Event``."""
