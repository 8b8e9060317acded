"""Finds the classes, functions and constants that the library offers.

Offered is what ``etcdmeta`` or one of its direct subpackages has in ``__all__``, what the manual imports, the errors,
the commands, and every class and type alias that those take or return.

This module imports nothing of etcdmeta by name, so that it can describe earlier releases, too.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from functools import cache, cached_property
from importlib import import_module
from types import ModuleType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

PACKAGE = "etcdmeta"
_PROTOCOLS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|len|getitem|contains|call)__")
_OPAQUE = re.compile(
    r"etcdmeta\.(\w+\.pb|model\.(tables|persistentmap|timeindex)|store\.internals|(agent|copies|node)\.times)\b"
)
"""Modules with protobuf messages, which their schemas describe, with the inside of snapshots and stores, and with the
times that only etcdmeta's own tests set."""


class Alias(NamedTuple):
    """A name for a type, such as ``AnyTime``."""

    module: str
    name: str
    definition: str
    doc: str


def find_offered(manual: str, more: Iterable[str] = ()) -> dict[str, Any]:
    """Returns what is offered, by import path. An object can have several paths; the first is the preferred one.

    ``manual``: the text of all pages. ``more``: paths of further objects or packages.
    """
    found = {path: pkgutil.resolve_name(":".join(path.rsplit(".", 1))) for path in _find_roots(manual, more)}
    found = {path: value for path, value in found.items() if not inspect.ismodule(value)}
    seen, queue = set(map(id, found.values())), deque(found.values())
    while queue:
        for used in _used_classes(queue.popleft()):
            if id(used) not in seen:
                seen.add(id(used))
                module, name = used[:2] if isinstance(used, Alias) else (used.__module__, used.__name__)
                found[f"{module}.{name}"] = used
                queue.append(used)
    return found


def _find_roots(manual: str, more: Iterable[str]) -> Iterator[str]:
    for name in [PACKAGE, *(module.name for module in _submodules(PACKAGE) if module.ispkg), *more]:
        value = pkgutil.resolve_name(name)
        if inspect.ismodule(value):
            yield from (f"{name}.{exported}" for exported in getattr(value, "__all__", ()))
        else:
            yield name
    for name, names in re.findall(r"from (etcdmeta[\w.]*) import (\([^)]*\)|[\w, ]+)", manual):
        yield from (f"{name}.{imported}" for imported in re.findall(r"(\w+)(?: as \w+)?", names))
    yield from (f"{name}.{imported}" for imported, name in re.findall(r"`(\w+)` from `(etcdmeta[\w.]*)`", manual))
    for name in [f"{PACKAGE}.errors", *(module.name for module in _submodules(f"{PACKAGE}.commands"))]:
        for attribute, value in vars(import_module(name)).items():
            is_defined_here = inspect.isclass(value) and value.__module__ == name and not attribute.startswith("_")
            if is_defined_here and (issubclass(value, Exception) or "NAME" in vars(value)):
                yield f"{name}.{attribute}"


def _submodules(package: str) -> list[pkgutil.ModuleInfo]:
    modules = pkgutil.iter_modules(import_module(package).__path__, f"{package}.")
    return [module for module in modules if "._" not in module.name]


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
            is_public = not name.startswith(("_", "model_")) or _PROTOCOLS.fullmatch(name)
            if is_public and not hasattr(vars(base).get(name), "__deprecated__"):
                members[name] = base
    return members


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


def _used_classes(value: Any) -> Iterator[type | Alias]:
    """Yields the classes and aliases in an alias, or in the annotations of a function or a class's public members."""
    if isinstance(value, Alias):
        yield from _named_classes(value.definition, value.module)
    if not is_described(value):
        return
    if inspect.isclass(value):
        for name, owner in find_members(value).items():
            yield from _named_classes(inspect.get_annotations(owner).get(name, ""), owner.__module__)
            if inspect.isfunction(function := unwrap_member(vars(owner).get(name))):
                yield from _used_classes(function)
        yield from _used_classes(value.__init__)
    else:
        function = inspect.unwrap(value)
        for name, annotation in inspect.get_annotations(function).items():
            if not name.startswith("_"):
                yield from _named_classes(annotation, function.__module__)


def _named_classes(annotation: object, module_name: str) -> Iterator[type | Alias]:
    module = sys.modules[module_name]
    for name in re.findall(r"(?<![\w.])[A-Z]\w+", format_annotation(annotation)):
        source = module_name if name in vars(module) else _find_imports(module).get(name, module_name)
        value = getattr(import_module(source), name, None) if source.startswith(PACKAGE) else None
        if inspect.isclass(value) and is_described(value):
            yield value
        elif get_origin(value) and (alias := _find_alias(source, name)):
            yield alias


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
def _find_imports(module: ModuleType) -> dict[str, str]:
    """Name → the module from which it is imported under ``if TYPE_CHECKING``."""
    nodes = [node for block in _parse(module).body if isinstance(block, ast.If) for node in block.body]
    return {alias.name: node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names}


@cache
def _parse(module: ModuleType) -> ast.Module:
    return ast.parse(inspect.getsource(module))
