"""Loads the classes, functions and constants that ``public_names.toml`` lists, and finds their members."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import tomllib
from functools import cache, cached_property
from importlib import import_module, resources
from types import ModuleType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

PACKAGE = "etcdmeta"
_PROTOCOLS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|len|getitem|contains|call)__")
_OPAQUE = re.compile(
    r"etcdmeta\.(\w+\.pb|model\.(tables|persistentmap|timeindex)|store\.internals|(agent|copies|dataplane|node)\.times)\b"
)
"""Modules with protobuf messages, which their schemas describe, with the inside of snapshots and stores, and with the
times that only etcdmeta's own tests set."""


class Alias(NamedTuple):
    """A name for a type, such as ``AnyTime``."""

    module: str
    name: str
    definition: str
    doc: str


class PublicNames(NamedTuple):
    """The content of ``public_names.toml``."""

    paths: tuple[str, ...]
    """Import paths, in the order of the list."""
    private_members: dict[str, list[str]]
    """By the name of their class."""


@cache
def read_public_names() -> PublicNames:
    tables = tomllib.loads(resources.files(__package__).joinpath("public_names.toml").read_text(encoding="utf-8"))
    paths = tuple(f"{module}.{name}" for module, names in tables["intended"].items() for name in names)
    return PublicNames(paths, tables["private_members"])


def find_offered() -> dict[str, Any]:
    """Returns what is offered, by import path. An object can have several paths; the first is the preferred one."""
    return {path: _load(path) for path in read_public_names().paths}


def _load(path: str) -> Any:
    module, _, name = path.rpartition(".")
    value = getattr(import_module(module), name)
    alias = _find_alias(module, name) if get_origin(value) else None
    return alias or value


def is_described(value: Any) -> bool:
    """Whether this is a class or function of etcdmeta whose members or arguments are offered."""
    if not inspect.isclass(value) and not inspect.isfunction(value):
        return False
    return (
        value.__module__.startswith(PACKAGE) and not _OPAQUE.match(value.__module__) and "_pb2" not in value.__module__
    )


def find_members(cls: type) -> dict[str, type]:
    """Returns the public methods, properties and attributes of a class, each with the class that defines it."""
    members = {}
    for base in filter(is_described, reversed(cls.__mro__)):
        for name in (*inspect.get_annotations(base), *vars(base), *read_attributes(base)):
            if not name.startswith(("_", "model_")) or _PROTOCOLS.fullmatch(name):
                members[name] = base
    private = read_public_names().private_members.get(cls.__name__, ())
    return {name: base for name, base in members.items() if name not in private}


def read_attributes(cls: type) -> dict[str, str]:
    """Returns the attributes that the body or the constructor of a class assigns, each with its docstring."""
    classes = (node for node in _parse(sys.modules[cls.__module__]).body if isinstance(node, ast.ClassDef))
    body = next((node.body for node in classes if node.name == cls.__name__), [])
    constructor = next(
        (node.body for node in body if isinstance(node, ast.FunctionDef) and node.name == "__init__"), []
    )
    found = {}
    for statements, pattern in ((body, r"(\w+)"), (constructor, r"self\.(\w+)")):
        for index, statement in enumerate(statements):
            if isinstance(statement, ast.Assign | ast.AnnAssign):
                targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
                for name in re.findall(pattern, " ".join(map(ast.unparse, targets))):
                    found[name] = ast.get_docstring(ast.Module(statements[index + 1 : index + 2], [])) or ""
    return found


def unwrap_member(member: Any) -> Any:
    """Returns the function behind a property or a decorated method; any other member as it is."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property):
        member = member.func
    if callable(member) or isinstance(member, classmethod):
        member = inspect.unwrap(member)
    return member.__func__ if inspect.ismethod(member) else member


def format_annotation(annotation: Any) -> str:
    """Returns a type without the names of modules, and without pydantic's constraints."""
    annotation = getattr(annotation, "__forward_arg__", annotation)
    if isinstance(annotation, str):
        return annotation
    if isinstance(annotation, list):
        return f"[{', '.join(map(format_annotation, annotation))}]"
    origin, arguments = get_origin(annotation), [*map(format_annotation, get_args(annotation))]
    if origin is Annotated:
        return arguments[0]
    if origin is Literal:
        arguments = [*map(repr, get_args(annotation))]
    if origin in (Union, UnionType):
        return " | ".join(arguments)
    name = getattr(origin or annotation, "__name__", str(annotation))
    return f"{name}[{', '.join(arguments)}]" if arguments else {"NoneType": "None", "Ellipsis": "..."}.get(name, name)


@cache
def _find_alias(module_name: str, name: str) -> Alias | None:
    """Follows imports to the module that defines the alias."""
    if not module_name.startswith(PACKAGE) or _OPAQUE.match(module_name):
        return None
    module = import_module(module_name)
    body = _parse(module).body
    for index, node in enumerate(body):
        if isinstance(node, ast.ImportFrom) and name in (imported.name for imported in node.names):
            return _find_alias(node.module or "", name)
        if isinstance(node, ast.Assign | ast.AnnAssign) and re.match(rf"{name}\b", ast.unparse(node)):
            doc = ast.get_docstring(ast.Module(body[index + 1 : index + 2], [])) or ""
            return Alias(module_name, name, format_annotation(getattr(module, name)), doc)
    return None


@cache
def _parse(module: ModuleType) -> ast.Module:
    return ast.parse(inspect.getsource(module))
