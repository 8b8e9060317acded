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

    An item is recognised by all of it, then by the field that tells most items apart, and last by its place.
    """
    old_texts, new_texts = dict(enumerate(map(spell_json, old))), dict(enumerate(map(spell_json, new)))
    origins: dict[int, int] = {}
    if len(old) == len(new):  # Equal items must not change places because one of them was edited.
        origins = {place: place for place, text in new_texts.items() if old_texts.get(place) == text}
    _add_matches(origins, old_texts, new_texts)

    old_ids, new_ids = _find_unique_values(old), _find_unique_values(new)

    def count_matches(field: str) -> int:
        return len({*new_ids[field].values()} & {*old_ids.get(field, {}).values()})

    if new_ids:
        field = max(new_ids, key=count_matches)
        _add_matches(origins, old_ids.get(field, {}), new_ids[field])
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


def _find_unique_values(items: Sequence[Any]) -> dict[str, _Marks]:
    """For each field, the values that only one item has."""
    columns: defaultdict[str, dict[int, str]] = defaultdict(dict)
    for place, item in enumerate(items):
        if isinstance(item, dict):
            for field, value in item.items():
                columns[field][place] = spell_json(value)
    unique: dict[str, _Marks] = {}
    for field, column in columns.items():
        counts = Counter(column.values())
        unique[field] = {place: text for place, text in column.items() if counts[text] == 1}
    return unique
