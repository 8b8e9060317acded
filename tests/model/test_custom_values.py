"""The values of custom records, and which ones are refused."""

import json
from datetime import date
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, RootModel, SecretStr, create_model, field_validator

from etcdmeta import CustomRecord, errors
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.model.custom_records import MAX_TEXT_BYTES, check_record_text


class Rule(BaseModel, extra="forbid"):
    name: str
    days: int = 1


class Loose(BaseModel):
    number: float | None = 0
    secret: SecretStr | None = None
    anything: Any = None
    one_way: int = Field(default=0, serialization_alias="oneWay")


class Open(BaseModel, extra="allow"):
    pass


def record_of(value):
    return CustomRecord(database_id=0, name="r", text=json.dumps(value), version=1)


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
        RootModel[list[Rule]]([create_model("Longer", __base__=Rule, more=str)(name="a", more="hidden")]),
        RootModel[Annotated[str, AfterValidator(lambda text: f"{text}!")]]("hidden"),
        RootModel[Annotated[Loose | Open, Field(union_mode="left_to_right")]].model_construct(Open(more="hidden")),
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
