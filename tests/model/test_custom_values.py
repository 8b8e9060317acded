"""The values of custom records: what is refused, and what an older model keeps."""

import json
from datetime import date, datetime
from typing import Annotated, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field, RootModel, SecretStr, create_model, field_validator

from etcdmeta import CustomRecord, MetaStore, errors
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.model.custom_records import MAX_TEXT_BYTES, check_record_text


class Rule(BaseModel, extra="forbid"):
    name: str
    days: int = 1


class Settings(BaseModel):
    main_rule: Rule = Field(alias="mainRule")
    tenants: dict[str, Rule]
    since: datetime


class Loose(BaseModel):
    number: float | None = 0
    secret: SecretStr | None = None
    anything: Any = None
    one_way: int = Field(default=0, serialization_alias="oneWay")


class Open(BaseModel, extra="allow"):
    pass


def record_of(value):
    return CustomRecord(database_id=0, name="r", text=json.dumps(value), version=1)


def test_an_older_model_keeps_unknown_fields_at_every_depth():
    rule = {"name": "a", "days": 1, "new": [2**70]}
    stored = {"mainRule": rule, "tenants": {"x": rule, "y": rule}, "since": "2026-01-01T00:00:00.123456789Z", "z": None}
    settings = record_of(stored).parse(Settings)
    settings.main_rule = Rule(name="a", days=2)
    settings.tenants["x"].days = 3
    del settings.tenants["y"]
    changed = {"mainRule": rule | {"days": 2}, "tenants": {"x": rule | {"days": 3}}}
    assert record_of(stored).merge(settings) == stored | changed


@pytest.mark.parametrize(
    ("before", "after", "origins"),
    [
        ("a1 b1 c1", "c1 a1", [2, 0]),
        ("a1 b1 c1", "d1 a1 b1 c1", [None, 0, 1, 2]),
        ("a1 b1 c1", "c2 b2", [2, 1]),
        ("a1 b1 c1", "a1 x1 c1", [0, None, 2]),
        ("a1 b1 c1", "b1 c1 d1", [1, 2, None]),
        ("a1 a2 a3", "a2 a3 a4", [1, 2, None]),
        ("a1 a1", "a1 a1 a1", [0, 1, None]),
        ("a1 a1", "a2 a1", [0, 1]),
        ("a1 b1 c1 c1", "b2 c1 c1", [1, 2, 3]),
        ("a1 b2", "a2 b3", [0, 1]),
        ("a1 b2", "b2 c1", [1, None]),
        ("a1", "", []),
    ],
)
def test_unknown_fields_stay_with_their_item_of_a_list(before, after, origins):
    stored = [{"new": place, "name": name, "days": int(days)} for place, (name, days) in enumerate(before.split())]
    changed = RootModel[list[Rule]]([Rule(name=name, days=int(days)) for name, days in after.split()])
    assert [item.get("new") for item in record_of(stored).merge(changed)] == origins


class Other(BaseModel):
    kind: int


class Rules(BaseModel):
    active: list[Rule]
    named: dict[str, Rule | Other]


def test_an_update_moves_unknown_fields_with_their_objects():
    def rearrange(rules):
        rules.named["moved"] = rules.active.pop()
        rules.named["moved"].name = "z"
        rules.active.append(Rule(name="a"))
        rules.named["x"], rules.named["y"] = Other(kind=1), rules.named["y"].model_copy(update={"days": 2})
        return rules

    a, b, c = ({"name": name, "days": 1, "new": name} for name in "abc")
    with MetaStore.open("local://") as store:
        store.init_cluster()
        store.set_record("r", {"active": [a], "named": {"x": b, "y": c}})
        assert store.update_record("r", rearrange, model=Rules).value == {
            "active": [{"name": "a", "days": 1}],
            "named": {"x": {"kind": 1}, "y": c | {"days": 2}, "moved": a | {"name": "z"}},
        }


class Respelled(BaseModel, populate_by_name=True):
    max_days: int = Field(alias="maxDays")
    by_time: dict[datetime, int]
    ratios: set[float]
    ordered: Annotated[list[int], AfterValidator(sorted)]


def test_what_a_model_writes_in_another_way_is_neither_unknown_nor_lost():
    record = record_of({"max_days": 1, "by_time": {"2026-01-01T00:00:00+00:00": 1}, "ratios": [3, 1], "ordered": [2]})
    changed = record.parse(Respelled)
    changed.by_time.clear()
    changed.ratios.remove(1)
    changed.ordered.append(1)
    assert record.merge(changed) == {"maxDays": 1, "by_time": {}, "ratios": [3.0], "ordered": [2, 1]}


JSON = st.recursive(
    st.sampled_from([None, True, False, 0, 1, 1.0, 2**70, "", "a"]),
    lambda items: st.lists(items, max_size=3) | st.dictionaries(st.sampled_from("abc"), items),
    max_leaves=8,
)


@given(JSON, JSON)
def test_a_model_that_knows_everything_stores_exactly_its_value(stored, changed):
    assert json.dumps(record_of(stored).merge(RootModel[Any](changed))) == json.dumps(changed)


def make_cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    "value",
    [
        {1: "hidden"},
        ["hidden", float("nan")],
        {"hidden"},
        b"hidden",
        "hidden\ud800",
        make_cycle(),
        ["hidden" * MAX_TEXT_BYTES],
        Rule(name="a").model_copy(update={"days": "hidden"}),
        Loose(number=float("inf")),
        Open(hidden=float("nan")),
        RootModel[list[Open]]([Open(more={"hidden": [float("-inf")]})]),
        Open(more=Loose(anything=float("nan"))),
        Loose(secret="hidden"),
        Loose(anything=object()),
        Loose(one_way=1),
        Rules(active=[create_model("Longer", __base__=Rule, more=str)(name="a", more="hidden")], named={}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_would_not_come_back_is_refused_without_showing_it(value):
    with pytest.raises(errors.InvalidInput) as caught:
        SetRecord.of("r", value)
    assert caught.value.remedy
    assert "hidden" not in f"{caught.value} {caught.value.value}"


def test_an_extra_field_may_be_whatever_pydantic_converts():
    assert SetRecord.of("r", Open(day=date(2026, 1, 1))).text == '{"day":"2026-01-01"}'


@pytest.mark.parametrize("revalidate", ["never", "always"])
def test_the_cost_of_a_refusal_does_not_double_with_each_level(revalidate):
    validations = []

    class Tree(BaseModel, revalidate_instances=revalidate):
        child: "Tree | None" = None
        anything: Any = None

        @field_validator("child")
        @classmethod
        def count(cls, child):
            validations.append(1)
            return child

    levels, tree = 12, Tree(anything=date(2026, 1, 1))
    for _ in range(levels):
        tree = Tree(child=tree)
    validations.clear()
    with pytest.raises(errors.InvalidInput, match="'child' would come back changed"):
        SetRecord.of("r", tree)
    assert len(validations) < 2 * levels**2


@pytest.mark.parametrize(
    "text", ["", "hidden", "{} {}", "NaN", "1e999", '"\\ud800"', '"\udcff"', "[" * 999, "9" * 5000]
)
def test_a_text_that_not_every_reader_takes_is_refused(text):
    with pytest.raises(errors.InvalidInput) as caught:
        check_record_text(text)
    assert "hidden" not in str(caught.value)


def test_the_limit_of_a_value_counts_bytes():
    text = '"' + "é" * (MAX_TEXT_BYTES // 2 - 1) + '"'
    assert check_record_text(text) == text
    with pytest.raises(errors.RecordTooLarge):
        check_record_text(text + " ")


def test_a_reader_cannot_change_what_others_read():
    record = record_of({"name": "a"})
    record.value["name"] = record.parse(Rule).name = "b"
    assert record.value["name"] == record.parse(Rule).name == "a"
