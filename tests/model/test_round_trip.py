"""A change through a model loses nothing that is stored, or it is refused."""

import copy
import itertools
import json
import uuid
from collections import Counter
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    OnErrorOmit,
    PlainSerializer,
    RootModel,
    create_model,
    model_serializer,
)
from typing_extensions import TypedDict

from etcdmeta import CustomRecord, MetaStore, errors
from etcdmeta.commands.custom_record import SetRecord
from tests.sizes import examples


class Codec(StrEnum):
    GZIP = "gzip"
    OTHER = "other"

    @classmethod
    def _missing_(cls, _):
        return cls.OTHER


class Tag(BaseModel, frozen=True):
    color: str = "red"
    name: str
    sizes: frozenset[int] = frozenset()


class Strict(BaseModel, extra="forbid"):
    name: str


class Open(BaseModel, extra="allow"):
    max_days: int = Field(0, alias="maxDays")


class SetsOnly(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, set[int]]


class Renamed(BaseModel, extra="allow"):
    new: int = Field(validation_alias=AliasChoices("new", "old"))
    local: int = Field(0, exclude=True)


class Wrapped(BaseModel):
    items: set[int]

    @model_serializer(mode="wrap")
    def add_format(self, write):
        return {"format": 1} | write(self)


@dataclass
class Pair:
    ordered: Annotated[list[int], AfterValidator(sorted)]
    unordered: set[int]


class Typed(TypedDict):
    names: set[str]


@pytest.fixture(scope="module")
def store():
    with MetaStore.open("local://", timeout=60) as store:
        store.init_cluster()
        yield store


def holding(annotation):
    return create_model("Holder", part=annotation, count=(int, 0))


def add_one(holder):
    holder.count += 1
    return holder


def record_of(value):
    return CustomRecord(database_id=0, name="r", text=json.dumps(value), version=1)


@pytest.mark.parametrize(
    ("annotation", "stored", "path"),
    [
        (dict[str, Strict], {"k": {"name": "a", "new": "hidden"}}, "part.k.new"),
        (list[Tag], [{"name": "a"}, {"name": "b", "new": None}], "part[1].new"),
        (set[Tag], [{"name": "b"}, {"name": "a", "admin": "hidden"}, {"name": "c"}], "part[1].admin"),
        (set[int], [1, 1], "part"),
        (Pair, {"ordered": [], "unordered": [], "new": "hidden"}, "part.new"),
        (Typed, {"names": [], "new": "hidden"}, "part.new"),
        (Pair, {"ordered": [1, 3, 2], "unordered": [2, 1]}, "part.ordered[1]', 'part.ordered[2]"),
        (Json[Strict], '{"name": "a", "new": "hidden"}', "part.new"),
        (datetime, "2026-01-01T00:00:00.123456789Z", "part"),
        (list[Codec], ["gzip", "hidden"], "part[1]"),
        (list[OnErrorOmit[int]], [1, "hidden"], "part"),
        (Renamed, {"old": 1}, "part.old"),
        (Renamed, {"new": 1, "local": 1}, "part.local"),
        (int, True, "part"),
        (bool, 1, "part"),
        (int, "1", "part"),
        (float, 2**53 + 1, "part"),
    ],
)
def test_what_would_not_come_back_is_named_and_can_be_replaced_on_purpose(store, annotation, stored, path):
    model, old = holding(annotation), store.set_record("r", {"part": stored})
    with pytest.raises(errors.RecordUnreadable) as caught:
        store.update_record("r", add_one, model=model)
    assert caught.value.message == f"Holder would lose or alter '{path}' of the custom record 'r'"
    assert 'extra="allow"' in caught.value.remedy
    assert store.update_record("r", copy.deepcopy, model=model).version == old.version

    assert 'model_dump(mode="json", by_alias=True, round_trip=True)' in caught.value.remedy
    store.set_record("r", old.parse(model).model_dump(mode="json", by_alias=True, round_trip=True))
    assert store.update_record("r", add_one, model=model).value["count"] == 1


@pytest.mark.parametrize("time", ["00+00:00", "00.120Z", "00.120000000+02:00"])
def test_a_time_may_be_spelled_differently(time):
    record, model = record_of({"part": f"2026-01-01T00:00:{time}"}), holding(datetime)
    assert datetime.fromisoformat(record.merge(record.parse(model))["part"]) == record.parse(model).part


def test_an_error_names_only_the_first_fields():
    with pytest.raises(errors.RecordUnreadable, match=r"alter 'x+…', '0', '1', '2', '3' and 996 more of"):
        record_of(dict.fromkeys(["name", "x" * 999, *map(str, range(1000))], "a")).merge(Strict(name="b"))


@pytest.mark.parametrize(
    ("annotation", "shape", "items"),
    [
        (set[str], list, ["a", "b", "c"]),
        (frozenset[float] | None, list, [1, 2.5, 10]),
        (Annotated[set[int], PlainSerializer(list)], list, [0, 8, 16]),
        (set[frozenset[int]], list, [[8, 0], [0, 16], [0]]),
        (set[tuple[int, int]], list, [[1, 2], [2, 1], [1, 1]]),
        (set[tuple[frozenset[int], int, int]], list, [[[8, 0], 1, 2], [[0, 8], 2, 1]]),
        (set[Tag], list, [{"name": "a", "sizes": [8, 0]}, {"name": "b", "color": "blue"}, {"name": "c"}]),
        (dict[int, RootModel[set[int]]], lambda items: {"1": items}, [0, 8, 16]),
        (Json[set[int]], json.dumps, [0, 8, 16]),
        (Pair, lambda items: {"ordered": [], "unordered": items}, [0, 8, 16]),
        (Typed, lambda items: {"names": items}, ["a", "b", "c"]),
        (SetsOnly, lambda items: {"any": items}, [0, 8, 16]),
        (Wrapped, lambda items: {"format": 1, "items": items}, [0, 8, 16]),
    ],
)
def test_a_set_comes_back_in_any_order(store, annotation, shape, items):
    model = holding(annotation)
    for order in itertools.permutations(items):
        old = store.set_record("r", {"part": shape(list(order)), "count": 0})
        if annotation != set[Tag]:  # That model adds defaults.
            assert store.update_record("r", lambda same: same, model=model).version == old.version
        assert store.update_record("r", add_one, model=model).parse(model).part == old.parse(model).part


Salted = Annotated[str, PlainSerializer(lambda text: f"{uuid.uuid4()}:{text}"), AfterValidator(lambda text: text[-1])]


@pytest.mark.parametrize(
    ("annotation", "part"),
    [
        (Annotated[list[int], AfterValidator(sorted)], [2, 1]),
        (Annotated[str, AfterValidator(str.lower)], "ABC"),
        (Json[dict[str, int]], {"a": 1}),
        (Decimal, Decimal("1.10")),
        (float, 1),
        (Renamed, Renamed(new=1, local=2)),
    ],
)
def test_a_model_can_change_what_it_has_stored(store, annotation, part):
    model = holding(annotation)
    name = store.set_record(str(uuid.uuid4()), model.model_construct(part=part)).name
    assert [store.update_record(name, add_one, model=model).value["count"] for _ in range(2)] == [1, 2]


def test_a_model_that_writes_another_text_each_time_changes_nothing(store):
    """No comparison could tell its new text from a loss."""
    old = store.set_record("r", {"part": "salt:a"})
    with pytest.raises(errors.InvalidInput, match="would change each time"):
        store.update_record("r", add_one, model=holding(Salted))
    assert store.snapshot().record("r").version == old.version


def test_an_update_stores_the_defaults_and_what_only_json_tells_apart(store):
    model = holding(Any)
    store.set_record("r", {"part": 1})
    assert store.update_record("r", lambda same: same, model=model).text == '{"part":1,"count":0}'
    assert store.update_record("r", lambda _: model(part=True), model=model).text == '{"part":true,"count":0}'


@pytest.mark.parametrize("wrap", [lambda value: value, RootModel[Open]])
def test_an_undeclared_field_goes_only_if_it_is_deleted(wrap):
    record = record_of({"maxDays": 1, "a": 2, "b": 3})
    with pytest.raises(errors.RecordUnreadable, match="lacks 'b' of"):
        record.merge(wrap(Open(a=5)))
    changed = record.parse(Open)
    del changed.a
    for value in (changed, changed.model_copy(), copy.deepcopy(changed)):
        assert record.merge(wrap(value)) == {"maxDays": 1, "b": 3}
    with pytest.raises(errors.RecordUnreadable, match="lacks 'max_days' of"):
        record_of({"maxDays": 1, "max_days": 2}).merge(wrap(Open(maxDays=5)))


def test_only_a_caller_who_has_seen_a_nested_field_can_replace_its_object(store):
    model = holding(Open)
    stale = store.set_record("r", {"part": {}}).parse(model)
    current = store.set_record("r", {"part": {"admin": True}})
    with pytest.raises(errors.RecordUnreadable, match=r"lacks 'part\.admin' of"):
        store.set_record("r", add_one(stale))
    current = store.set_record("r", add_one(current.parse(model)))
    assert current.value["part"]["admin"]
    assert store.set_record("r", stale, if_version=current.version).value["part"] == {"maxDays": 0}


def test_a_serializer_may_need_a_field_that_is_not_stored():
    class Counted(BaseModel):
        name: str
        tags: list[str] = []

        @model_serializer(mode="wrap")
        def sort_tags(self, write):
            return (written := write(self)) | {"tags": sorted(written["tags"])}

    assert record_of({"name": "a"}).merge(Counted(name="b")) == {"name": "b", "tags": []}


# --- Any model, any stored value, any change.


@dataclass
class Shape:
    """A generated type. ``parts`` has the shape of the items, or of each field by its name and its key in JSON."""

    kind: str
    annotation: Any
    parts: Any = None


def draw_shape(draw, depth, kinds=("int", "set", "list", "dict", "model", "model")):
    kind = draw(st.sampled_from(kinds if depth else ("int", "set")))
    if kind in {"int", "set"}:
        return Shape(kind, int if kind == "int" else set[int])
    if kind != "model":
        item = draw_shape(draw, depth - 1, ("int", "list", "model", "model"))
        return Shape(kind, list[item.annotation] if kind == "list" else dict[str, item.annotation], item)
    parts, fields = {}, {}
    for name in "abc"[: draw(st.integers(1, 3))]:
        key, part = draw(st.sampled_from([name, name.upper()])), draw_shape(draw, depth - 1)
        parts[name, key] = part
        fields[name] = (part.annotation, Field(-1 if part.kind == "int" else ..., alias=key))
    config = ConfigDict(extra=draw(st.sampled_from(["allow", "allow", "allow", "ignore", "forbid"])))
    return Shape(kind, create_model("Generated", __config__=config, **fields), parts)


def draw_value(draw, shape, numbers, *, with_unknown):
    """No number comes twice, so each one shows where it is from."""
    if shape.kind == "int":
        return next(numbers)
    if shape.kind == "set":
        return draw(st.permutations([next(numbers) for _ in range(3)]))
    if shape.kind != "model":
        items = [draw_value(draw, shape.parts, numbers, with_unknown=with_unknown) for _ in range(2)]
        return items if shape.kind == "list" else {f"k{next(numbers)}": item for item in items}
    keys = {key: part for (_, key), part in shape.parts.items() if part.kind != "int" or draw(st.booleans())}
    value = {key: draw_value(draw, part, numbers, with_unknown=with_unknown) for key, part in keys.items()}
    return value | ({"unknown": next(numbers)} if with_unknown and draw(st.integers(0, 3)) < 3 else {})


def change_both(draw, shape, value, expected, numbers):
    """Makes one change in an object of a model, and the same one in plain JSON."""
    if shape.kind == "set":
        value.add(number := next(numbers))
        expected.append(number)
        return
    if shape.kind == "model":
        (name, key), part = draw(st.sampled_from(list(shape.parts.items())))
        value, actions = vars(value), ["enter", "enter", "replace"]
    elif value:
        name = key = draw(st.sampled_from(list(value) if shape.kind == "dict" else range(len(value))))
        part, actions = shape.parts, ["enter", "replace", "remove", "move"]
    else:
        return
    action = draw(st.sampled_from(actions))
    if action == "enter" and part.kind != "int":
        change_both(draw, part, value[name], expected[key], numbers)
    elif action == "remove":
        del value[name], expected[key]
    elif action == "move" and shape.kind == "list":
        value.append(value.pop(name))
        expected.append(expected.pop(key))
    elif action == "move":
        value["moved"], expected["moved"] = value.pop(name), expected.pop(key)
    else:
        expected[key] = draw_value(draw, part, numbers, with_unknown=False)
        value[name] = RootModel[part.annotation].model_validate(expected[key]).root


def complete(shape, value):
    """With defaults, and with sets in order. Unknown fields stay."""
    if shape.kind == "model":
        return value | {key: complete(part, value.get(key, -1)) for (_, key), part in shape.parts.items()}
    if shape.kind == "dict":
        return {key: complete(shape.parts, item) for key, item in value.items()}
    if shape.kind == "list":
        return [complete(shape.parts, item) for item in value]
    return sorted(value) if shape.kind == "set" else value


def is_lossy(shape, value):
    if shape.kind == "model":
        is_dropped = "unknown" in value and shape.annotation.model_config["extra"] != "allow"
        return is_dropped or any(is_lossy(part, value.get(key)) for (_, key), part in shape.parts.items())
    items = value.values() if shape.kind == "dict" else value if shape.kind == "list" else ()
    return any(is_lossy(shape.parts, item) for item in items)


def lacks_unknown(shape, stored, new):
    """Whether a model that is not within an item was replaced, together with its unknown field."""
    if shape.kind != "model":
        return False
    inner = (lacks_unknown(part, stored.get(key), new.get(key)) for (_, key), part in shape.parts.items())
    return ("unknown" in stored and "unknown" not in new) or any(inner)


def test_no_change_through_any_model_loses_or_moves_a_field_without_an_error(store):
    outcomes = Counter()

    @settings(max_examples=max(100, examples(500)))
    @given(st.data())
    def check(data):
        draw, numbers = data.draw, itertools.count(0, 8)  # In a small set, multiples of 8 keep no fixed order.
        shape = draw_shape(draw, 3, ("model",))
        model, stored = shape.annotation, draw_value(draw, shape, numbers, with_unknown=True)
        old, expected = store.set_record("r", stored), copy.deepcopy(stored)
        changed, is_refused = old.parse(model), is_lossy(shape, stored)
        for _ in range(draw(st.integers(1, 3))):
            change_both(draw, shape, changed, expected, numbers)
        if draw(st.sampled_from([False, True, False])):  # a new object, from the declared fields
            changed = model.model_construct(**{key: getattr(changed, name) for name, key in shape.parts})
            is_refused = is_refused or "unknown" in stored
        ways = [
            lambda: store.update_record("r", lambda _: changed, model=model),
            lambda: store.update_record("r", lambda _: changed),
            lambda: store.set_record("r", changed),
            lambda: store.set_record("r", changed, if_version=old.version),
            lambda: store.set_record("r", old.merge(changed), if_version=old.version),
            lambda: store.execute_all([SetRecord.of("r", changed)]),
        ]
        way = draw(st.integers(0, len(ways) - 1))
        if way in (2, 5):  # without a version
            is_refused = is_refused or lacks_unknown(shape, stored, expected)
        try:
            ways[way]()
        except errors.RecordUnreadable:
            assert is_refused
            assert store.snapshot().record("r").version == old.version
            outcomes["refused"] += 1
        else:
            assert not is_refused or complete(shape, stored) == complete(shape, expected)
            assert complete(shape, store.snapshot().record("r").value) == complete(shape, expected)
            outcomes["kept" if "unknown" in json.dumps(expected) else "plain"] += 1

    check()
    assert outcomes["refused"]
    assert outcomes["kept"]
