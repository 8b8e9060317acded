"""etcd's protobuf classes, created from the schema in the client library etcd3.

etcd3 0.12.0 is the latest release of etcd3. Its generated ``*_pb2`` modules cannot be imported with protobuf 4 or later
("Descriptors cannot be created directly"). protobuf 3 is no longer supported, and decodes five times slower. But those
modules contain valid serialized descriptors. So this module

1. reads the descriptors from the modules' source text, without executing it,
2. adds the fields that etcd has gained since that release,
3. creates the message classes in a descriptor pool of its own, because the default pool would conflict with any other
   etcd library in the process.

With these classes in place of its own, etcd3's stubs and constants work with protobuf's fast C backend.
`etcdmeta.consensus.etcd.messages` loads them for this package, and `etcdmeta.etcd3_hook` for the program.
"""

from __future__ import annotations

import ast
import re
import threading
from functools import cache
from importlib import metadata, util
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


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

_building = threading.Lock()


def _read_schemas(folder: Path) -> Iterator[tuple[str, descriptor_pb2.FileDescriptorProto]]:
    """The file descriptor in each of etcd3's generated modules. Each one only depends on those before it."""
    for name in _MODULES:
        literals = _SCHEMA_LITERAL.findall((folder / f"{name}.py").read_text(encoding="utf-8"))
        if len(literals) != 1:
            raise ImportError(f"etcd3's module {name} does not contain exactly one serialized schema; reinstall etcd3")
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


@cache
def find_installed_version() -> str | None:
    try:
        return metadata.version("etcd3")
    except metadata.PackageNotFoundError:
        return None


def find_package_folder() -> Path:
    """Returns etcd3's folder without importing the package. Raises ImportError."""
    spec = util.find_spec("etcd3")
    if spec is None or spec.origin is None:
        raise ImportError("etcd3 is installed without its modules; reinstall it")
    return Path(spec.origin).parent


def build_modules() -> Mapping[str, ModuleType]:
    """The replacements of etcd3's generated modules, by their full names. Raises ImportError.

    All calls return the same ones, also if one thread imports etcd3 while another opens the first store.
    """
    with _building:
        return _build_once()


@cache
def _build_once() -> Mapping[str, ModuleType]:
    pool, modules = descriptor_pool.DescriptorPool(), {}
    for name, schema in _read_schemas(find_package_folder() / "etcdrpc"):
        _add_missing_fields(schema)
        module = _build_module(name, schema, pool)
        modules[module.__name__] = module
    return modules
