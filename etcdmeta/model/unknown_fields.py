"""Keeps the fields of a JSON value that an older pydantic model does not know, while that model changes the value."""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Hashable, Iterator, Sequence
from typing import Any


def keep_unknown_fields(stored: Any, known: Any, changed: Any) -> Any:
    """Returns ``changed`` with what only ``stored`` has, at any depth. All are plain JSON.

    ``known`` is what the model has made of ``stored``. So a field that is missing there is unknown, whereas one that is
    missing only in ``changed`` was removed on purpose.
    """
    match stored, known, changed:
        case dict(), dict(), dict():
            return _merge_objects(stored, known, changed)
        case list(), list(), list():
            return _merge_lists(stored, known, changed)
    # A model may read a value less exactly than it is stored, such as a time with nanoseconds.
    return stored if is_same_json(known, changed) else changed


def is_same_json(one: Any, other: Any) -> bool:
    """Unlike ``==``, this tells true from 1, and 1 from 1.0."""
    return _spell(one) == _spell(other)


def _spell(value: Any) -> str:
    return json.dumps(value, sort_keys=True)


def _merge_objects(stored: dict[str, Any], known: dict[str, Any], changed: dict[str, Any]) -> dict[str, Any]:
    merged = dict(changed)
    for key, value in stored.items():
        if key not in known:
            merged.setdefault(key, value)
        elif key in changed:
            merged[key] = keep_unknown_fields(value, known[key], changed[key])
    return merged


def _merge_lists(stored: list[Any], known: list[Any], changed: list[Any]) -> list[Any]:
    # A set, or a validator that sorts, gives the items other places than they have in the stored list.
    sources = _find_origins(stored, known)
    merged = list(changed)
    for place, origin in _find_origins(known, changed).items():
        if origin in sources:
            merged[place] = keep_unknown_fields(stored[sources[origin]], known[origin], changed[place])
    return merged


def _find_origins(old: Sequence[Any], new: Sequence[Any]) -> dict[int, int]:
    """For the places in the new list, where their items were in the old one. Added items are left out."""
    origins: dict[int, int] = {}
    for old_marks, new_marks in _iterate_marks(old, new):
        taken = set(origins.values())
        free: defaultdict[Hashable, deque[int]] = defaultdict(deque)
        for place, mark in enumerate(old_marks):
            if place not in taken:
                free[mark].append(place)
        for place, mark in enumerate(new_marks):
            if place not in origins and free[mark]:
                origins[place] = free[mark].popleft()
    return origins


def _iterate_marks(old: Sequence[Any], new: Sequence[Any]) -> Iterator[tuple[Sequence[Hashable], Sequence[Hashable]]]:
    """The ways to recognise an item, the surest first: by all of it, by a unique first field, and by its place."""
    old_texts, new_texts = list(map(_spell, old)), list(map(_spell, new))
    yield list(enumerate(old_texts)), list(enumerate(new_texts))  # Equal items must not change places.
    yield old_texts, new_texts
    if new and all(isinstance(item, dict) and item for item in (*old, *new)):
        first_field = next(iter(new[0]))
        old_ids = [_spell(item.get(first_field)) for item in old]
        new_ids = [_spell(item.get(first_field)) for item in new]
        if len(set(old_ids)) == len(old) and len(set(new_ids)) == len(new):
            yield old_ids, new_ids
    yield range(len(old)), range(len(new))
