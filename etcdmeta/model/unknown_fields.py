"""Keeps the fields of a JSON value that an older pydantic model does not know, while that model changes the value.

A field is unknown if it is stored, but missing in what the model writes before any change. It belongs to the Python
object that was made from its JSON object, wherever the change moves that. A new Python object may be a changed copy, so
it gets the unknown fields of the one whose place it takes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from typing import Any

from pydantic import AliasChoices, BaseModel, RootModel

from etcdmeta.model.json_values import check_reads_back, dump_model, is_same_json
from etcdmeta.model.list_origins import find_origins


@dataclass(slots=True)
class _Part:
    """A JSON value as a model has written it. ``source`` is the Python object behind it; None if that is not known."""

    plain: Any
    source: Any
    parts: dict[Any, _Part]
    """By key in an object, and by place in a list."""
    stored: Any = None
    unknown: dict[str, Any] = field(default_factory=dict)

    def iterate_containers(self) -> Iterator[_Part]:
        if self.source is not None and isinstance(self.plain, dict | list):
            yield self
        for part in self.parts.values():
            yield from part.iterate_containers()


class UnknownFields:
    """What ``stored`` has beyond the model that was ``parsed`` from it. Create it before that model is changed."""

    def __init__(self, stored: Any, parsed: BaseModel) -> None:
        self._root = _make_part(dump_model(parsed), parsed)
        _note_stored(self._root, stored)
        self._by_source = {id(part.source): part for part in self._root.iterate_containers()}

    def add_to(self, changed: BaseModel) -> Any:
        """The changed model as plain JSON, with the unknown fields. Raises `InvalidInput`."""
        root = _make_part(dump_model(changed), changed)
        merged = self._merge(root, self._root, {id(part.source) for part in root.iterate_containers()})
        check_reads_back(merged, changed)
        return merged

    def _merge(self, new: _Part, in_its_place: _Part | None, remaining: Collection[int]) -> Any:
        old = self._by_source.get(id(new.source))
        if old is None and in_its_place is not None and _is_replaced(in_its_place, new, remaining):
            old = in_its_place
        if isinstance(new.plain, dict):
            before = old.parts if old else {}
            merged = {key: self._merge(part, before.get(key), remaining) for key, part in new.parts.items()}
            unknown = old.unknown if old else {}
            return merged | {key: value for key, value in unknown.items() if key not in merged}
        if isinstance(new.plain, list):
            before = _find_earlier_items(old, new)
            merged_items = [self._merge(part, before.get(place), remaining) for place, part in new.parts.items()]
            is_set = isinstance(new.source, set | frozenset)
            # The order of a set differs between processes, and would look like a change.
            return sorted(merged_items, key=repr) if is_set else merged_items
        # A model may read a value less exactly than it is stored, such as a time with nanoseconds.
        if old is not None and old.stored is not None and is_same_json(old.plain, new.plain):
            return old.stored
        return new.plain


def _is_replaced(old: _Part, new: _Part, remaining: Collection[int]) -> bool:
    if id(old.source) in remaining:
        return False
    if isinstance(old.source, BaseModel) and isinstance(new.source, BaseModel):
        return isinstance(new.source, type(old.source))
    return True


def _find_earlier_items(old: _Part | None, new: _Part) -> dict[int, _Part]:
    if old is None or not isinstance(old.plain, list):
        return {}
    return {place: old.parts[origin] for place, origin in find_origins(old.plain, new.plain).items()}


# --- The Python objects behind the JSON


def _make_part(plain: Any, source: Any) -> _Part:
    while isinstance(source, RootModel):
        source = source.root
    if not isinstance(plain, dict | list):
        return _Part(plain, None, {})
    items = plain if isinstance(plain, dict) else dict(enumerate(plain))
    sources = _find_sources(source, items)
    return _Part(plain, source, {key: _make_part(item, sources.get(key)) for key, item in items.items()})


def _find_sources(source: Any, keys: Collection[Any]) -> Mapping[Any, Any]:
    """The parts of a Python object by their keys in JSON. With a serializer of its own, some may be missing."""
    if isinstance(source, BaseModel):
        fields = type(source).model_fields
        return {info.serialization_alias or name: getattr(source, name, None) for name, info in fields.items()}
    if is_dataclass(source):
        return {key: getattr(source, str(key), None) for key in keys}
    if isinstance(source, Collection) and len(source) == len(keys):
        return dict(zip(keys, source.values() if isinstance(source, Mapping) else source, strict=True))
    return {}


# --- The stored JSON behind what the model has written


def _note_stored(part: _Part, stored: Any) -> None:
    if isinstance(part.plain, dict) and isinstance(stored, dict):
        stored_keys = _find_stored_keys(part, stored)
        known = set(stored_keys.values())
        if isinstance(part.source, BaseModel):
            known.update(type(part.source).model_computed_fields)
        part.unknown = {key: value for key, value in stored.items() if key not in known}
        for key, stored_key in stored_keys.items():
            _note_stored(part.parts[key], stored[stored_key])
    elif isinstance(part.plain, list) and isinstance(stored, list):
        # A set, or a validator that sorts, gives the items other places than they have in the stored list.
        for place, origin in find_origins(stored, part.plain).items():
            if isinstance(stored[origin], dict | list):
                _note_stored(part.parts[place], stored[origin])
    else:
        part.stored = stored


def _find_stored_keys(part: _Part, stored: Mapping[str, Any]) -> dict[str, str]:
    """For each key that the model writes, the one from which it has read the value."""
    found = {key: key for key in part.parts if key in stored}
    if isinstance(part.source, Mapping) and len(stored) == len(part.parts):
        # A key such as a time can be written in another way than it was read.
        respelled = [key for key in part.parts if key not in found]
        return found | dict(zip(respelled, [key for key in stored if key not in found], strict=True))
    if isinstance(part.source, BaseModel):
        return found | _find_stored_aliases(type(part.source), part.parts, stored)
    return found


def _find_stored_aliases(model: type[BaseModel], written: Collection[str], stored: Collection[str]) -> dict[str, str]:
    found = {}
    for name, info in model.model_fields.items():
        key = info.serialization_alias or name
        present = [spelling for spelling in _list_spellings(model, name) if spelling in stored]
        if present and key in written:
            found[key] = present[0]
    return found


def _list_spellings(model: type[BaseModel], name: str) -> list[str]:
    """The keys from which pydantic reads a field, in the order in which it tries them."""
    alias = model.model_fields[name].validation_alias
    aliases = alias.choices if isinstance(alias, AliasChoices) else [alias or name]
    spellings = [spelling for spelling in aliases if isinstance(spelling, str)]
    if model.model_config.get("validate_by_name") or model.model_config.get("populate_by_name"):
        spellings.append(name)
    return spellings
