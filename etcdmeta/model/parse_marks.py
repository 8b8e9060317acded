"""Marks the models within a parsed record, so that a changed copy can be told from a new object.

The two can have the same fields, but only the copy may inherit what its model does not know.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from pydantic import BaseModel

from etcdmeta.model.json_values import iterate_nested


class ParseMark(NamedTuple):
    """Names one object. Parsing the same text with the same model again gives the same marks."""

    model: type[BaseModel]
    text: str
    number: int


class _MarkedFields(set[str]):
    """Takes the place of ``model_fields_set``, which pydantic passes on to each copy, but never writes as JSON.

    A mark among the fields or the private attributes would show in ``vars`` or change ``==``.
    """

    __slots__ = ("mark",)

    def __init__(self, names: Iterable[str], mark: ParseMark) -> None:
        super().__init__(names)
        self.mark = mark

    def __copy__(self) -> _MarkedFields:
        return _MarkedFields(self, self.mark)

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickle must neither depend on this class, nor contain the whole record."""
        return set, (list(self),)

    def __repr__(self) -> str:
        return repr(set(self))


def mark_models(parsed: BaseModel, text: str) -> None:
    """The outermost model needs no mark, because it always stands for the record."""
    models = (nested for nested in iterate_nested(parsed) if isinstance(nested, BaseModel))
    for number, nested in enumerate(models):
        marked = _MarkedFields(nested.model_fields_set, ParseMark(type(parsed), text, number))
        object.__setattr__(nested, "__pydantic_fields_set__", marked)


def find_mark(value: object) -> ParseMark | None:
    if isinstance(value, BaseModel) and isinstance(value.model_fields_set, _MarkedFields):
        return value.model_fields_set.mark
    return None
