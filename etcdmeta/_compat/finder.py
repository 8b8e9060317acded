"""An import hook that provides modules that are gone, and adds old names to today's modules.

It handles only the modules that the tables name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar

from etcdmeta._compat.aliases import accept_old_arguments, accept_old_call, add_members, load, warn
from etcdmeta._compat.tables import ARGUMENTS, CALLS, DECORATORS, FIELDS, MEMBERS, MODULES, NAMES

T = TypeVar("T")

_PREFIX = "etcdmeta."
_CHANGED = {path.partition(":")[0] for path in (*NAMES, *MEMBERS, *ARGUMENTS, *FIELDS, *CALLS, *DECORATORS)}
_PARENTS = {name[:end] for name in (*MODULES, *_CHANGED) for end, letter in enumerate(name) if letter == "."}
_MOVED = {*MODULES, "agent.threads", "node.deletion"}
_HANDLED = {_PREFIX + name for name in (*MODULES, *_CHANGED, *_PARENTS)}


def install() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _HANDLED:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        spec = next(filter(None, found), None)
        if spec is None or spec.loader is None:  # a folder with nothing but old bytecode has no loader
            spec = ModuleSpec(name, None, is_package=name.removeprefix(_PREFIX) in _PARENTS)
        spec.loader = _Loader(spec.loader)  # type: ignore[assignment]  # importlib.abc takes long to import
        return spec


class _Loader:
    """Runs the module's own loader, if it has one, and then adds the old names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)  # source and resources

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if self._loader is not None:
            self._loader.exec_module(module)
        name = module.__name__.removeprefix(_PREFIX)
        if name in MODULES or name in _PARENTS or any(_entries(NAMES, name)):
            _add_names(module, name)
        for class_name, members in _entries(MEMBERS, name):
            add_members(getattr(module, class_name), members)
        for class_name, renamed in _entries(FIELDS, name):
            add_members(getattr(module, class_name), renamed)
            _wrap(module, class_name, accept_old_arguments, renamed)
        for path, renamed in _entries(ARGUMENTS, name):
            _wrap(module, path, accept_old_arguments, renamed)
        for path, successor in _entries(CALLS, name):
            _wrap(module, path, accept_old_call, successor)
        for path, decorator in _entries(DECORATORS, name):
            _wrap(module, path, lambda function, _, code: load(f"_compat.{code}")(function), decorator)


def _entries(table: Mapping[str, T], module: str) -> Iterator[tuple[str, T]]:
    return ((path.partition(":")[2], value) for path, value in table.items() if path.startswith(f"{module}:"))


def _add_names(module: ModuleType, relative: str) -> None:
    own_lookup = vars(module).get("__getattr__")
    names = dict(_entries(NAMES, relative))

    def lookup(name: str) -> Any:
        successor = names.get(name)
        if name == "__all__" and relative not in MODULES and "__file__" not in vars(module):
            return list(names)
        if successor is None and relative in MODULES and (name == "__all__" or not name.startswith("_")):
            moved = import_module(_PREFIX + MODULES[relative])
            if name == "__all__":
                return [*names, *(found for found in dir(moved) if not found.startswith("_"))]
            successor = f"{MODULES[relative]}:{name}" if hasattr(moved, name) else None
        if successor is None and f"{relative}.{name}" in _MOVED:
            return import_module(f"{module.__name__}.{name}")  # It was an attribute once its package was imported.
        if successor is None:
            if own_lookup is not None:
                return own_lookup(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        new = _PREFIX + successor.replace(":", ".") if isinstance(successor, str) else successor[1]
        warn(f"{module.__name__}.{name}", new)
        return load(successor)

    vars(module)["__getattr__"] = lookup
    if "__file__" not in vars(module):
        # Only for a module that is gone. In the others, tools that visit every name would get the warnings.
        vars(module)["__dir__"] = lambda: {*vars(module), *lookup("__all__")}


def _wrap(module: ModuleType, path: str, wrapper: Callable[[Any, str, T], Any], change: T) -> None:
    """Replaces a function, a method, or the constructor of a class."""
    class_name, _, name = path.rpartition(".")
    owner = getattr(module, class_name) if class_name else module
    if isinstance(value := getattr(owner, name), type):
        owner, name = value, "__new__" if issubclass(value, tuple) else "__init__"
    setattr(owner, name, wrapper(getattr(owner, name), path, change))
