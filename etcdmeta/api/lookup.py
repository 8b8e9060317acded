"""Decides what the NAME in ``etcdmeta help api NAME`` means."""

from __future__ import annotations

import difflib
import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from etcdmeta.api.offered import PACKAGE, Alias, find_members, is_described
from etcdmeta.errors import NotFound


class ApiEntry(NamedTuple):
    """An offered object. If ``member`` is set, ``value`` is its class, and ``path`` ends with the member."""

    path: str
    value: Any
    member: str = ""


class ApiMatch(NamedTuple):
    """What to show for a name, and the paths of its other meanings."""

    entries: list[ApiEntry]
    others: list[str]


def look_up(offered: Mapping[str, Any], name: str) -> ApiMatch:
    """Finds what has a path that ends with ``name``. Raises `NotFound`.

    The first kind that has a match is shown: a class, function or constant; a package of etcdmeta; a member of a class;
    a module inside a package. Functions come first, so that ``backup`` is not the package behind `admin.backup`.
    """
    entries = [ApiEntry(path, value) for path, value in offered.items()]
    all_members = list(_list_members(entries))
    objects = _without_repeats(entry for entry in entries if _ends_with(entry.path, name))
    members = _without_inherited(_without_repeats(entry for entry in all_members if _ends_with(entry.path, name)))
    modules = sorted({module for path in offered for module in _list_parents(path) if _ends_with(module, name)})
    packages = [module for module in modules if module in (name, f"{PACKAGE}.{name}")]

    meanings = [*modules, *(entry.path for entry in members)]
    if objects:
        return ApiMatch(objects, meanings)
    if packages:
        return ApiMatch(_find_contents(packages, entries), [path for path in meanings if path not in packages])
    if members:
        return ApiMatch(members, modules)
    if modules:
        return ApiMatch(_find_contents(modules, entries), [])

    known = {part for entry in (*entries, *all_members) for part in entry.path.split(".")}
    first, _, rest = name.partition(".")
    if rest and first.islower() and first in known:
        # The name is spelled as in a program: ``node.write``.
        with suppress(NotFound):
            return look_up(offered, rest)
    similar = difflib.get_close_matches(name.rpartition(".")[2], sorted(known), n=1)
    hint = f"did you mean {similar[0]}? " if similar else ""
    raise NotFound(f"the API has no {name!r}", value=name, remedy=f"{hint}`etcdmeta help api etcdmeta` shows all of it")


def _ends_with(path: str, name: str) -> bool:
    return f".{path}".endswith(f".{name}")


def _list_parents(path: str) -> Iterator[str]:
    while path := path.rpartition(".")[0]:
        yield path


def _list_members(entries: Iterable[ApiEntry]) -> Iterator[ApiEntry]:
    for path, value, _ in entries:
        if inspect.isclass(value):
            yield from (ApiEntry(f"{path}.{member}", value, member) for member in find_members(value))


def _find_contents(modules: Iterable[str], entries: Iterable[ApiEntry]) -> list[ApiEntry]:
    prefixes = tuple(f"{module}." for module in modules)
    return _without_repeats(entry for entry in entries if entry.path.startswith(prefixes))


def _without_repeats(entries: Iterable[ApiEntry]) -> list[ApiEntry]:
    """Keeps the first path of each class, function and alias. Constants all stay: equal ones may be one object."""
    first: dict[object, ApiEntry] = {}
    for entry in entries:
        is_constant = not is_described(entry.value) and not isinstance(entry.value, Alias)
        first.setdefault(entry.path if is_constant else entry.value, entry)
    return list(first.values())


def _without_inherited(members: list[ApiEntry]) -> list[ApiEntry]:
    """Leaves out a member that its class merely inherits from another class in the list."""
    classes = {entry.value for entry in members}
    return [entry for entry in members if find_members(entry.value)[entry.member] not in classes - {entry.value}]
