"""Converts the values of custom records between JSON text, plain JSON and pydantic models.

A value that would not come back as it was given is refused. No error repeats a value.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict, deque
from collections.abc import Mapping, Set
from dataclasses import fields, is_dataclass
from datetime import datetime
from typing import Any, Final, TypeVar

from pydantic import BaseModel, RootModel, ValidationError
from pydantic_core import from_json, to_json

from etcdmeta.errors import InvalidInput

M = TypeVar("M", bound=BaseModel)

MAX_DEPTH: Final = 32
"""Of objects and lists within each other. The parsers of other languages have limits, too."""
_SORTING_ENCODER: Final = json.JSONEncoder(sort_keys=True)


def parse_json(text: str) -> Any:
    """Raises ValueError."""
    return from_json(text.encode("utf-8", "surrogatepass"), allow_inf_nan=False)


def format_json(value: Any) -> str:
    """The text of plain JSON. Raises `InvalidInput`."""
    check_plain_json(value)
    try:
        return to_json(value).decode()
    except ValueError:
        raise _not_json("a text that is not valid UTF-8") from None


def is_same_json(one: Any, other: Any) -> bool:
    """Unlike ``==``, this tells true from 1, and 1 from 1.0."""
    return _SORTING_ENCODER.encode(one) == _SORTING_ENCODER.encode(other)


def check_plain_json(value: Any, depth: int = 0) -> None:
    """Raises `InvalidInput`."""
    if depth > MAX_DEPTH:
        raise InvalidInput(
            "the value is nested too deeply", rule=f"it has at most {MAX_DEPTH} levels", remedy="flatten it"
        )
    match value:
        case dict():
            if not all(isinstance(key, str) for key in value):
                raise _not_json("a key that is not a text")
            for item in value.values():
                check_plain_json(item, depth + 1)
        case list() | tuple():
            for item in value:
                check_plain_json(item, depth + 1)
        case float() if not math.isfinite(value):
            raise _not_json("a number that is not finite")
        case None | str() | int() | float():
            pass
        case _:
            raise _not_json(f"an object of the type {type(value).__name__}")


def _not_json(what: str) -> InvalidInput:
    return InvalidInput(
        f"the value has {what}",
        rule="JSON has texts, finite numbers, booleans, null, lists, and objects with texts as keys",
        remedy="convert that part, or store a pydantic model that does",
    )


def check_model(model: Any) -> None:
    """Raises `InvalidInput` unless this is a subclass of pydantic's BaseModel."""
    if not isinstance(model, type) or BaseModel not in model.__mro__[1:]:
        raise InvalidInput(
            "invalid value for model",
            rule="it is a subclass of pydantic.BaseModel",
            remedy="for plain JSON, read `record.value`, and pass no model",
        )


def parse_model(model: type[M], text: str) -> M:
    """Unknown fields are no error, even if the model forbids them. Raises pydantic's ValidationError."""
    check_model(model)
    try:
        return model.model_validate_json(text)
    except ValidationError:
        # This comes second, because it would hide the fields from a model that allows unknown ones.
        return model.model_validate_json(text, extra="ignore")


def dump_model(value: BaseModel, *, exclude_unset: bool = False) -> Any:
    """A model as plain JSON. Raises `InvalidInput`."""
    try:
        # The warnings would show values. `read_back` finds the same faults.
        return value.model_dump(
            mode="json", by_alias=True, round_trip=True, exclude_unset=exclude_unset, warnings=False
        )
    except ValueError:
        raise _not_json(f"a part that {type(value).__name__} cannot write as JSON") from None


def read_back(plain: Any, value: M) -> M:
    """What the model of ``value`` makes from ``plain``. Raises `InvalidInput` unless that is the same value.

    pydantic checks neither an assignment nor ``model_copy``, so one wrong update could lock all readers out.
    """
    model = type(value)
    try:
        read = parse_model(model, format_json(plain))
    except ValidationError as error:
        problem = describe_misfit(error, model)
    else:
        problem = _Comparison().describe_loss(value, read)
        if not problem:
            return read
    raise InvalidInput(
        f"this {model.__name__} cannot be stored: {problem}",
        value=model.__name__,
        rule="a model reads back what it writes as JSON",
        remedy="give each field a value of its declared type; use no secrets, and no alias for only one direction",
    )


class _Comparison:
    """Compares a model with the one that was read from its JSON."""

    def __init__(self) -> None:
        self._losses: defaultdict[int, list[tuple[BaseModel, str]]] = defaultdict(list)
        """The results so far, by the id of the model that was read. Each level can compare its fields twice, so without
        them the time would double with each level."""

    def describe_loss(self, given: BaseModel, read: BaseModel) -> str:
        """Empty if there is none."""
        for earlier, loss in self._losses[id(read)]:
            if earlier is given or earlier == given:
                return loss
        loss = self._describe_change(given, read)
        if loss and not self._describe_change(_validate_again(given), read):
            loss = ""
        self._losses[id(read)].append((given, loss))
        return loss

    def _describe_change(self, given: BaseModel, read: BaseModel) -> str:
        for name, info in type(given).model_fields.items():
            # A model's author has decided that its excluded fields are not stored.
            if not info.exclude and not self._is_kept(getattr(given, name, None), getattr(read, name, None)):
                return f"field {name!r} would come back changed"
        if (given.model_extra or {}).keys() - (read.model_extra or {}).keys() - type(read).model_fields.keys():
            return "an extra field would not come back"
        # An extra field has no declared type, so a date may come back as a text. But pydantic writes NaN as null.
        if not (_is_finite(given.model_extra) or self._is_kept(given.model_extra, read.model_extra)):
            return "an extra field has a number that is not finite"
        return ""

    def _is_kept(self, given: Any, read: Any) -> bool:
        match given, read:
            case BaseModel(), BaseModel():
                return not self.describe_loss(given, read)
            case Mapping(), Mapping():
                return given.keys() == read.keys() and all(self._is_kept(given[key], read[key]) for key in given)
            case ((list() | tuple()), (list() | tuple())):
                return len(given) == len(read) and all(map(self._is_kept, given, read))
            case datetime(), datetime():
                # In the hour that the end of summer time repeats, Python calls the times of two zones unequal.
                return given == read or given.isoformat() == read.isoformat()
        return bool(given == read)


def list_members(value: Any) -> list[Any]:
    """The values in a container or a dataclass, in the order in which pydantic writes them."""
    if is_dataclass(value):
        return [getattr(value, field.name, None) for field in fields(value)]
    if isinstance(value, Mapping):
        return list(value.values())
    return list(value) if isinstance(value, list | tuple | deque | Set) else []


def _is_finite(value: Any) -> bool:
    members = list_members(dict(value) if isinstance(value, BaseModel) else value)
    return math.isfinite(value) if isinstance(value, float) else all(map(_is_finite, members))


def _validate_again(value: BaseModel) -> BaseModel:
    """What the model's validators make of a changed value, for example by sorting a list. That is no loss."""
    values = value.root if isinstance(value, RootModel) else dict(value)
    try:
        return value.model_validate(values, by_alias=False, by_name=True)
    except ValidationError:
        return value


def describe_misfit(error: ValidationError, model: type[BaseModel]) -> str:
    """Names the first field at fault. The rest of its path, and pydantic's message, can have parts of the value."""
    first = error.errors(include_url=False, include_input=False)[0]
    problem = first["type"].replace("_", " ")
    if model.__pydantic_root_model__ or not first["loc"]:
        return problem
    return f"field {first['loc'][0]!r} ({problem})"
