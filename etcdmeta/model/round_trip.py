"""Finds what a pydantic model loses of a JSON value that it reads and writes again."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from itertools import groupby
from typing import Any

from pydantic import BaseModel, RootModel

from etcdmeta.errors import InvalidInput
from etcdmeta.model.json_values import dump_model, is_same_json, iterate_nested, parse_json, read_back

_Leaf = tuple[tuple[str, ...], str]
"""The keys that lead to a simple value, and that value as a text."""


def to_plain_json(value: Any) -> Any:
    """What to store for plain JSON, or for a model. Raises `InvalidInput`.

    A model gives this form back, so it can change the record later.
    """
    if not isinstance(value, BaseModel):
        return value
    # Validators have not seen what was assigned. The second round has their result, such as a sorted list.
    for _ in range(2):
        plain = dump_model(value)
        value = read_back(plain, value)
        if not find_losses(plain, value):
            return plain
    raise InvalidInput(
        f"this {type(value).__name__} cannot be stored: it would change each time that it is read",
        value=type(value).__name__,
        rule="a model gives back what it has stored",
        remedy="let its validators and serializers leave a value as it is that they have converted before",
    )


def find_losses(stored: Any, model: BaseModel) -> list[str]:
    """The paths in ``stored`` that the model does not write with the same value. That of the whole value is empty."""
    written = dump_model(model)
    if is_same_json(stored, written):
        return []
    losses = list(_compare(stored, written, model, ""))
    # What a serializer writes differently each time, for example because it encrypts, cannot be compared.
    unstable = set(_compare(written, dump_model(model), model, "")) if losses else ()
    return [path for path in losses if path not in unstable]


def is_unchanged(stored: Any, read: BaseModel, changed: BaseModel) -> bool:
    """Whether ``changed`` is still what was ``read`` from ``stored``. Defaults count if they can be stored."""
    if changed != read:
        return False
    before = dump_model(read) if find_losses(stored, read) else stored
    return not list(_compare(dump_model(changed), before, read, ""))


def unwrap(value: Any) -> Any:
    """The content of a RootModel, or the value itself."""
    return unwrap(value.root) if isinstance(value, RootModel) else value


def _compare(stored: Any, written: Any, source: Any, path: str) -> Iterator[str]:
    """``source`` is the object that was written. It tells which lists are sets, and which texts are JSON."""
    if isinstance(stored, dict) and isinstance(written, dict):
        sources = _find_sources(unwrap(source), written)
        for key, value in stored.items():
            inner = f"{path}.{key}" if path else key
            yield from _compare(value, written[key], sources[key], inner) if key in written else (inner,)
    elif isinstance(stored, list) and isinstance(written, list) and len(stored) == len(written):
        sources = _find_sources(unwrap(source), dict(enumerate(written)))
        places = _pair_items(stored, written, sources) if isinstance(unwrap(source), Set) else range(len(stored))
        for old, new in enumerate(places):
            yield from _compare(stored[old], written[new], sources[new], f"{path}[{old}]")
    elif stored != written or isinstance(stored, bool) != isinstance(written, bool):
        if isinstance(stored, str) and isinstance(written, str) and not isinstance(source, str):
            with suppress(ValueError):  # A field of the type Json[…] has a value within a text.
                if isinstance(within := parse_json(stored), dict | list):
                    yield from _compare(within, parse_json(written), source, path)
                    return
        yield path


def _find_sources(source: Any, written: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """The object behind each key of ``written``."""
    if isinstance(source, BaseModel):
        declared = type(source).model_fields.items()
        named = {info.serialization_alias or name: getattr(source, name, None) for name, info in declared}
        if written.keys() <= (named := (source.model_extra or {}) | named).keys():
            return named
    elif len(members := _list_in_order(source)) == len(written):
        return dict(zip(written, members, strict=True))
    # A serializer has chosen another shape. If there is a set, any list in it can be that set.
    has_set = isinstance(source, Set) or any(isinstance(nested, Set) for nested in iterate_nested(source))
    return dict.fromkeys(written, frozenset() if has_set else None)


def _list_in_order(source: Any) -> list[Any]:
    if isinstance(source, Mapping):
        return list(source.values())
    if is_dataclass(source):
        return [getattr(source, field.name, None) for field in fields(source)]
    return list(source) if isinstance(source, list | tuple | deque | Set) else []


def _pair_items(stored: list[Any], written: list[Any], sources: Mapping[int, Any]) -> list[int]:
    """For each stored item of a set, its place among the written ones, whose order differs between processes."""
    sides = [[_list_leaves(item, ()) for item in items] for items in (stored, written)]
    paths = [{path for path, _ in leaves} for side in sides for leaves in side]
    common = set.intersection(*paths) if paths else set()

    def sort_key(leaves: list[_Leaf]) -> tuple[list[_Leaf], ...]:
        # The fields that all items have come first, so that defaults and unknown fields do not change the order.
        return sorted(leaf for leaf in leaves if leaf[0] in common), sorted(leaves), leaves

    def is_match(old: int, new: int) -> bool:
        return next(_compare(stored[old], written[new], sources[new], ""), None) is None

    olds, free = (sorted(range(len(side)), key=[*map(sort_key, side)].__getitem__) for side in sides)
    places = {}
    # Items such as (1, 2) and (2, 1) have the same leaves. Only a comparison tells them apart.
    for _, group in groupby(olds, key=lambda old: sorted(sides[0][old])):
        alike = list(group)
        for done, old in enumerate(alike):
            matches = (place for place in range(len(alike) - done) if is_match(old, free[place]))
            places[old] = free.pop(next(matches, 0) if len(alike) > 1 else 0)
    return [places[old] for old in range(len(stored))]


def _list_leaves(value: Any, path: tuple[str, ...]) -> list[_Leaf]:
    if isinstance(value, dict):
        return [leaf for key, item in value.items() for leaf in _list_leaves(item, (*path, key))]
    if isinstance(value, list):
        return [leaf for item in value for leaf in _list_leaves(item, path)]
    return [(path, repr(int(value) if isinstance(value, float) and value.is_integer() else value))]
