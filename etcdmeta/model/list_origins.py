"""Works out which items of a JSON list stem from which items of an earlier one.

An *origin* is the place that an item had in the earlier list. The results leave out the items that were added.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from etcdmeta.model.json_values import is_same_json, spell_json

_Marks = Mapping[int, Hashable]
"""What the items of a list are recognised by, for each place."""

_ID_FIELDS = ("id", "_id")
_ENDS_LIKE_A_NAME = re.compile(r"(_id|Id|ID|uid|[nN]ame|login|email)$")
_KIND_FIELDS = ("kind", "type")


def find_equal_origins(old: Sequence[Any], new: Sequence[Any]) -> dict[int, int]:
    origins: dict[int, int] = {}
    _add_matches(origins, _mark(old, spell_json), _mark(new, spell_json))
    return origins


def _mark(items: Sequence[Any], make_mark: Callable[[Any], Hashable]) -> _Marks:
    return dict(enumerate(map(make_mark, items)))


def _add_matches(origins: dict[int, int], old: _Marks, new: _Marks) -> None:
    taken = set(origins.values())
    free: defaultdict[Hashable, deque[int]] = defaultdict(deque)
    for place, mark in old.items():
        if place not in taken:
            free[mark].append(place)
    for place, mark in new.items():
        if place not in origins and free[mark]:
            origins[place] = free[mark].popleft()


# --- A list that a program has changed


def find_origins_by_id(old_ids: _Marks, new_ids: _Marks, known: Mapping[int, int]) -> dict[int, int]:
    """Returns the ``known`` origins, and those of the items whose id is unique in both lists."""
    origins = dict(known)
    _add_matches(origins, _keep_unique(old_ids), _keep_unique(new_ids))
    return origins


def find_changed_origins(
    old: Sequence[Any], new: Sequence[Any], known: Mapping[int, int], *, are_copies_known: bool
) -> dict[int, int]:
    """Completes the ``known`` origins. An item is recognised by all of it, then by its name, and last by its place.

    It never stems from an item with another name. Its first text may be a name, or a state that was edited. So another
    text counts as another name only if the item is certainly not a copy.
    """
    origins = dict(known)
    if len(origins) == len(new):
        return origins
    old_texts, new_texts = _mark(old, spell_json), _mark(new, spell_json)
    _add_unmoved(origins, old_texts, new_texts)
    _add_matches(origins, old_texts, new_texts)
    _add_matches(origins, _keep_unique(_mark(old, _spell_key)), _keep_unique(_mark(new, _spell_key)))
    spell_name = partial(_spell_name, counts_first_text=are_copies_known)
    _add_matches(origins, _add_places(_mark(old, spell_name)), _add_places(_mark(new, spell_name)))
    return origins


def _add_unmoved(origins: dict[int, int], old: _Marks, new: _Marks) -> None:
    """Equal items must not change places because another one was edited, added or removed."""
    first_change = next((place for place in new if old.get(place) != new[place]), len(new))
    shift = len(old) - len(new)
    expected = {place: (place if place < first_change else place + shift, mark) for place, mark in new.items()}
    _add_matches(origins, _add_places(old), expected)


def _add_places(marks: _Marks) -> _Marks:
    return {place: (place, mark) for place, mark in marks.items()}


def _keep_unique(marks: _Marks) -> _Marks:
    counts = Counter(marks.values())
    return {place: mark for place, mark in marks.items() if mark != "" and counts[mark] == 1}


def select_id_and_name(item: Any) -> dict[str, Any]:
    return _select_ids(item) | _select(item, ("name",))


def spell_id(item: Any, defaults: Collection[str]) -> str:
    """Returns an item's id as JSON, or an empty string. The keys in ``defaults`` do not count."""
    ids = {field: value for field, value in _select_ids(item).items() if field not in defaults}
    return spell_json(ids) if ids else ""


def _select_ids(item: Any) -> dict[str, Any]:
    """Returns the fields with an id. Null and an empty string count as no id."""
    return {field: value for field, value in _select(item, _ID_FIELDS).items() if value not in (None, "")}


def _select(item: Any, wanted: Collection[str]) -> dict[str, Any]:
    fields = item if isinstance(item, dict) else {}
    return {field: value for field, value in fields.items() if field.lower() in wanted}


def _spell_name(item: Any, counts_first_text: bool = True) -> str:
    """Empty for an item without a name."""
    if not isinstance(item, dict):
        return ""
    if name := select_id_and_name(item):
        return spell_json(name)
    naming = [field for field in item if _ENDS_LIKE_A_NAME.search(field)][:1]
    if counts_first_text:
        naming += [field for field, value in item.items() if isinstance(value, str) and field not in _KIND_FIELDS][:1]
    name = {field: item[field] for field in (*_KIND_FIELDS, *naming) if field in item}
    return spell_json(name) if name else ""


def _spell_key(item: Any) -> str:
    """The name, or else the first field. That can show where an item has moved, but it may also have been edited."""
    if not isinstance(item, dict) or not item:
        return ""
    return _spell_name(item) or spell_json(next(iter(item.items())))


# --- A stored list, and what a model has read of it


def find_stored_origins(stored: Sequence[Any], read: Sequence[Any]) -> dict[int, int]:
    """A model can skip, sort and simplify items. Each stems from the first stored item with all that it has kept."""
    if is_same_json(stored, read):
        return {place: place for place in range(len(read))}
    stored_places, read_places = _index_traits(stored), _index_traits(read)
    free = (1 << len(stored)) - 1
    candidates = dict.fromkeys(range(len(read)), free)
    for place, item in enumerate(read):
        for trait in _iterate_traits(item):
            # A trait that has become more frequent is a default or a fallback, and says nothing of the origin.
            is_kept = read_places[trait].bit_count() <= stored_places[trait].bit_count()
            if is_kept and candidates[place] & stored_places[trait]:
                candidates[place] &= stored_places[trait]
    origins = {}
    for place in sorted(candidates, key=lambda place: candidates[place].bit_count()):
        if choices := candidates[place] & free:
            lowest_bit = choices & -choices
            origins[place] = lowest_bit.bit_length() - 1
            free -= lowest_bit
    return origins


def _index_traits(items: Sequence[Any]) -> Counter[Hashable]:
    """The places that have each trait, as the bits of an integer. With sets, a list of thousands would take seconds."""
    places: Counter[Hashable] = Counter()
    for place, item in enumerate(items):
        for trait in _iterate_traits(item):
            places[trait] |= 1 << place
    return places


def _iterate_traits(value: Any, path: tuple[str, ...] = ()) -> Iterator[Hashable]:
    """Each simple value and each type within a JSON value, with the keys that lead there."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _iterate_traits(item, (*path, key))
    elif isinstance(value, list):
        for item in value:
            yield from _iterate_traits(item, path)
    else:
        yield path, value
    yield path, type(value)  # type: ignore[misc]  # mypy does not take a class for hashable
