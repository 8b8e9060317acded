"""Guesses which items of a JSON list stem from which items of an earlier one."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from etcdmeta.model.json_values import spell_json

_Marks = Mapping[int, Hashable]
"""What the items of a list are recognised by, for each place."""


def find_origins(old: Sequence[Any], new: Sequence[Any]) -> dict[int, int]:
    """For the places in the new list, where their items were in the old one. Added items are left out.

    An item is recognised by all of it, then by the field that names it, and last by its place.
    """
    old_texts, new_texts = dict(enumerate(map(spell_json, old))), dict(enumerate(map(spell_json, new)))
    origins: dict[int, int] = {}
    if len(old) == len(new):  # Equal items must not change places because one of them was edited.
        origins = {place: place for place, text in new_texts.items() if old_texts.get(place) == text}
    _add_matches(origins, old_texts, new_texts)
    if (field := _choose_naming_field(new)) is not None:
        _add_matches(origins, _find_unique_values(old, field), _find_unique_values(new, field))
    _add_matches(origins, {place: place for place in old_texts}, {place: place for place in new_texts})
    return origins


def _add_matches(origins: dict[int, int], old: _Marks, new: _Marks) -> None:
    taken = set(origins.values())
    free: defaultdict[Hashable, deque[int]] = defaultdict(deque)
    for place, mark in old.items():
        if place not in taken:
            free[mark].append(place)
    for place, mark in new.items():
        if place not in origins and free[mark]:
            origins[place] = free[mark].popleft()


def _choose_naming_field(items: Sequence[Any]) -> str | None:
    """A text comes before a number, which is more often a limit or a count that two items have by chance."""
    example = next((item for item in items if isinstance(item, dict)), {})
    if "id" in example:
        return "id"
    texts = [field for field, value in example.items() if isinstance(value, str)]
    return next(iter(texts or example), None)


def _find_unique_values(items: Sequence[Any], field: str) -> _Marks:
    texts = {place: spell_json(item.get(field)) for place, item in enumerate(items) if isinstance(item, dict)}
    counts = Counter(texts.values())
    return {place: text for place, text in texts.items() if counts[text] == 1}
