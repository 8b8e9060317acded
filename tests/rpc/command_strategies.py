"""Hypothesis strategies that generate valid commands, based on the types of their fields."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import UnionType
from typing import Any, Union, get_args, get_origin

from hypothesis import strategies as st

from etcdmeta.commands.base import Command
from etcdmeta.commands.node import Weight
from etcdmeta.model.byte_sizes import MAX_SIZE, ByteSize
from etcdmeta.model.durations import Duration
from etcdmeta.model.entities import Id
from etcdmeta.model.names import text_from_bytes
from etcdmeta.model.shares import MAX_WEIGHT, MIN_WEIGHT
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.rpc.commands import TIME_FIELDS

TEXTS = st.one_of(
    st.text(st.characters(exclude_categories=("Cs",)), max_size=20),
    st.binary(max_size=20).map(text_from_bytes),  # names of old imports
    st.sampled_from(["", "\0", "INF", "now", "12", "null", "base64", "QUJD", "עברית", "🦀", "x" * 300]),
)
KEYS = st.text(st.characters(exclude_categories=("Cs",)), max_size=10) | st.just("base64")
INTS = st.integers(-(2**63), 2**64 - 1) | st.sampled_from([0, 2**53 - 1, 2**53, 2**53 + 1, -(2**53) - 1])
SIZES = st.none() | st.just(0) | (st.integers(1, 2**21) | st.integers(1, MAX_SIZE)).map(ByteSize)
WEIGHTS = st.floats(MIN_WEIGHT, MAX_WEIGHT)


def commands_of(kind: type[Command]) -> st.SearchStrategy[Command]:
    """Generates commands of a class. Optional fields can be missing; all values match the field's type."""
    required, optional = {}, {}
    for name, field in kind.model_fields.items():
        strategy = st.integers(MIN_TIME, MAX_TIME) if name in TIME_FIELDS else _values(field.annotation)
        if name in ("shard_size", "max_size"):
            strategy = SIZES
        if name in TIME_FIELDS and field.default is None:
            strategy = st.none() | strategy
        (required if field.is_required() else optional)[name] = strategy
    return st.fixed_dictionaries(required, optional=optional).map(lambda fields: kind(**fields))


def _values(annotation: Any) -> st.SearchStrategy[Any]:
    origin = get_origin(annotation)
    if origin in (Union, UnionType):
        return st.one_of([_values(part) for part in get_args(annotation)])
    if origin is tuple:
        first, *rest = get_args(annotation)
        if rest != [...]:
            return st.tuples(_values(first), *map(_values, rest))
        return st.lists(_values(first), max_size=4).map(tuple)
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return st.dictionaries(KEYS, _values(get_args(annotation)[1]), max_size=4)
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        return st.sampled_from(annotation)
    return {
        bool: st.booleans(),
        bytes: st.binary(max_size=70),
        int: INTS,
        Id: st.integers(0, 2**64 - 1),
        float: WEIGHTS,
        Weight: WEIGHTS,
        str: TEXTS,
        Duration: st.integers(0, 2**63 - 1).map(Duration),
        type(None): st.none(),
    }[annotation]
