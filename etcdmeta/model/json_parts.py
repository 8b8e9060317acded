"""`Part`: ties the JSON that a pydantic model writes to its Python objects, and to the JSON that it was read from."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import Field, dataclass, field, is_dataclass
from dataclasses import fields as list_fields
from functools import lru_cache
from typing import Any, Final, get_args

from pydantic import AliasChoices, BaseModel, OnErrorOmit, RootModel, TypeAdapter, WrapValidator

from etcdmeta.errors import InvalidInput
from etcdmeta.model.json_values import dump_model, spell_json
from etcdmeta.model.list_origins import find_equal_origins, find_stored_origins, spell_id
from etcdmeta.model.parse_marks import find_mark

NOT_STORED: Final = object()


@dataclass(slots=True, eq=False)
class Part:
    """A JSON value as a model has written it. ``source`` is the Python object behind it; None if that is not known."""

    plain: Any
    source: Any
    parts: dict[Any, Part]
    """By key in an object, and by place in a list."""
    identity: Hashable = None
    """The same for a Python object before and after a change, and for the copies of a model."""
    omits_errors: bool = False
    """Whether the model skips the items here that it cannot read."""
    stored: Any = NOT_STORED
    stored_keys: dict[Any, Any] = field(default_factory=dict)
    """For the keys or places of ``parts``, those in ``stored``."""
    unknown: dict[Any, Any] = field(default_factory=dict)
    """The fields or items of ``stored`` that the model has not read."""
    has_defaults: bool = False
    """Whether the model has added a field, here or further down."""

    def iterate(self) -> Iterator[Part]:
        yield self
        for part in self.parts.values():
            yield from part.iterate()

    def spell_own_id(self) -> str:
        """Returns the object's id as JSON. It is empty for a default, which unrelated objects have, too."""
        return spell_id(self.plain, _find_default_keys(self.source))


# --- The Python objects behind the JSON


def split_model(value: BaseModel) -> Part:
    """Raises `InvalidInput`."""
    return _make_part(dump_model(value), value, omits_errors=False)


def _make_part(plain: Any, source: Any, omits_errors: bool) -> Part:
    if not isinstance(plain, dict | list):
        return Part(plain, source, {})
    while isinstance(source, RootModel):
        omits_errors = bool(_find_omitting_fields(type(source)))
        source = source.root
    items = plain if isinstance(plain, dict) else dict(enumerate(plain))
    sources = _find_sources(source, items)
    omitting: Collection[Any] = items if omits_errors else ()
    if isinstance(source, BaseModel):
        omitting = _find_omitting_fields(type(source))
    parts = {key: _make_part(item, sources.get(key), key in omitting) for key, item in items.items()}
    return Part(plain, source, parts, _identify(source), omits_errors)


def _find_default_keys(source: Any) -> Collection[str]:
    """Returns the keys that have their default. A dataclass does not record which values were passed to it."""
    if isinstance(source, BaseModel):
        fields = type(source).model_fields.items()
        return [info.serialization_alias or name for name, info in fields if name not in source.model_fields_set]
    if is_dataclass(source):
        return [each.name for each in list_fields(source) if _is_default(source, each)]
    return ()


def _is_default(source: Any, declared: Field[Any]) -> bool:
    """Only simple values are compared, because the ``==`` of others, such as arrays, may not return a bool."""
    value = getattr(source, declared.name, None)
    return isinstance(value, int | str) and value == declared.default


def _identify(source: Any) -> Hashable:
    is_shared = isinstance(source, tuple) and not source  # Python has only one empty tuple.
    if source is None or is_shared:
        return None
    return find_mark(source) or id(source)


def _find_sources(source: Any, items: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """The parts of a Python object by their keys in JSON. With a serializer of its own, some may be missing."""
    if isinstance(source, BaseModel):
        fields = type(source).model_fields
        declared = {info.serialization_alias or name: getattr(source, name, None) for name, info in fields.items()}
        return (source.model_extra or {}) | declared
    if is_dataclass(source):
        return {key: getattr(source, str(key), None) for key in items}
    if isinstance(source, Collection) and len(source) == len(items):
        sources = list(source.values() if isinstance(source, Mapping) else source)
        return dict(zip(items, _order_as_written(sources, list(items.values())), strict=True))
    return {}


def _order_as_written(sources: Sequence[Any], written: Sequence[Any]) -> Sequence[Any]:
    """A serializer may have sorted the items."""
    if not all(isinstance(source, BaseModel) for source in sources):
        return sources
    try:
        origins = find_equal_origins(list(map(dump_model, sources)), written)
    except InvalidInput:  # Only the serializer of their list can write these items.
        return sources
    if len(origins) < len(sources):
        return sources
    return [sources[origin] for origin in origins.values()]


@lru_cache(maxsize=256)
def _find_omitting_fields(model: type[BaseModel]) -> Collection[str]:
    fields = model.model_fields.items()
    return {info.serialization_alias or name for name, info in fields if _can_omit(info.annotation, set())}


def _can_omit(annotation: Any, seen: set[int]) -> bool:
    """Whether a type contains ``OnErrorOmit``, or a wrap validator, which can do the same."""
    if id(annotation) in seen:
        return False
    seen.add(id(annotation))
    _, omit_marker = get_args(OnErrorOmit)
    if annotation is omit_marker or isinstance(annotation, WrapValidator):
        return True
    aliased = getattr(annotation, "__value__", None)
    inner = [*get_args(annotation), aliased]
    if not hasattr(annotation, "model_fields"):  # A model answers for its own fields, unlike a dataclass.
        inner += getattr(annotation, "__annotations__", {}).values()
    return any(_can_omit(each, seen) for each in inner)


# --- The stored JSON behind what the model has written


def note_stored(part: Part, stored: Any) -> None:
    """Tells a part, and all within it, what they were read from."""
    part.stored = stored
    if isinstance(part.plain, dict) and isinstance(stored, dict):
        items = stored
        part.stored_keys = _find_stored_keys(part, stored)
        has_fields = isinstance(part.source, BaseModel) or is_dataclass(part.source)
        part.has_defaults = has_fields and len(part.stored_keys) < len(part.parts)
    elif isinstance(part.plain, list) and isinstance(stored, list):
        items = dict(enumerate(stored))
        part.stored_keys = _find_stored_places(part, stored)
    else:
        return
    known = set(part.stored_keys.values())
    if isinstance(part.source, BaseModel):
        known.update(type(part.source).model_computed_fields)
    part.unknown = {key: value for key, value in items.items() if key not in known}
    for key, stored_key in part.stored_keys.items():
        note_stored(part.parts[key], stored[stored_key])
        part.has_defaults |= part.parts[key].has_defaults


def _find_stored_places(part: Part, stored: Sequence[Any]) -> dict[int, int]:
    """For each place of the list that the model writes, the one from which it has read the item."""
    places = list(range(len(stored)))
    if part.omits_errors and len(stored) > len(part.parts):
        # A skipped item can look more like a read one than its true origin does.
        kinds = {type(item.source) for item in part.parts.values()}
        readable = [place for place in places if any(_can_read(kind, stored[place]) for kind in kinds)]
        if len(readable) >= len(part.parts):
            places = readable
    origins = find_stored_origins([stored[place] for place in places], part.plain)
    return {place: places[origin] for place, origin in origins.items()}


def _can_read(kind: Any, stored: Any) -> bool:
    try:
        _make_adapter(kind).validate_json(spell_json(stored), extra="ignore")
    except Exception:  # noqa: BLE001 - outside of its model, a type can fail in any way, which must refuse no update
        return False
    return True


@lru_cache(maxsize=256)
def _make_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _find_stored_keys(part: Part, stored: Mapping[str, Any]) -> dict[str, str]:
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
