"""Finds what a pydantic model loses of a JSON value that it reads and writes again."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from datetime import datetime
from typing import Any

from pydantic import BaseModel, RootModel

from etcdmeta.errors import InvalidInput
from etcdmeta.model.json_values import dump_model, is_same_json, list_members, parse_json, read_back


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
    try:
        written = dump_model(model, exclude_unset=True)  # Defaults could change how the items of a set are sorted.
    except InvalidInput:  # A serializer needs them.
        written = dump_model(model)
    return [] if is_same_json(stored, written) else list(_compare(stored, written, model, ""))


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
    """``source`` is the object that was written. It tells which lists are sets, whose order differs by process."""
    source = unwrap(source)
    if isinstance(stored, dict) and isinstance(written, dict):
        sources = _find_sources(source, list(written))
        for key, value in stored.items():
            inner = f"{path}.{key}" if path else key
            yield from _compare(value, written[key], sources.get(key), inner) if key in written else (inner,)
    elif isinstance(stored, list) and isinstance(written, list) and len(stored) == len(written):
        olds, news = list(range(len(stored))), list(range(len(written)))
        sources = _find_sources(source, news)
        if isinstance(source, Set):
            olds.sort(key=lambda place: (_spell(stored[place]), repr(stored[place])))
            news.sort(key=lambda place: (_spell(written[place]), repr(written[place])))
        for old, new in zip(olds, news, strict=True):
            yield from _compare(stored[old], written[new], sources.get(new), f"{path}[{old}]")
    elif stored != written or isinstance(stored, bool) != isinstance(written, bool):
        if isinstance(stored, str) and isinstance(written, str) and not isinstance(source, str):
            with suppress(ValueError):
                if isinstance(source, datetime) and _spell_time(stored) == _spell_time(written):
                    return
                # A field of the type Json[…] has a value within a text.
                if isinstance(within := parse_json(stored), dict | list):
                    yield from _compare(within, parse_json(written), source, path)
                    return
        yield path


def _find_sources(source: Any, keys: list[Any]) -> Mapping[Any, Any]:
    """The object behind each key that was written for ``source``, unless a serializer has chosen another shape."""
    if isinstance(source, BaseModel):
        declared = type(source).model_fields.items()
        named = {info.serialization_alias or name: getattr(source, name, None) for name, info in declared}
        return (source.model_extra or {}) | named
    return dict(zip(keys, list_members(source), strict=False))


def _spell_time(text: str) -> tuple[str, list[str]]:
    """The same for ``.120Z`` and ``.12+00:00``. The second part has the digits that Python drops."""
    return datetime.fromisoformat(text).isoformat(), re.findall(r"[.,]\d{6}(\d*[1-9])", text)


def _spell(value: Any) -> str:
    """The same text in whatever order the keys and items are, and whether a number is written as 1 or as 1.0."""
    if isinstance(value, dict):
        return repr(sorted((key, _spell(item)) for key, item in value.items()))
    if isinstance(value, list):
        return repr(sorted(map(_spell, value)))
    return repr(int(value) if isinstance(value, float) and value.is_integer() else value)
