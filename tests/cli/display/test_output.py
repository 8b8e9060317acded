"""One listing in every output format."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from typing import Any

import pytest
import yaml

from etcdmeta.cli.display.output import Output
from etcdmeta.cli.display.table import format_fields
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, Listing, SnapshotInfo

SNAPSHOT_INFO = SnapshotInfo(
    cluster_id=5577006791947779410, generation=7, revision=9, as_of=1_700_000_000_000_000_001, age=0.25
)
ITEMS: list[dict[str, Any]] = [
    {"id": "1", "name": "metrics", "live": True, "tags": ["a", "b"], "labels": {"zone": "x"}},
    {"id": "12", "name": "lögs\t\x1b[31m", "live": None, "tags": [], "labels": {}},
]


class ThingItem(Item, kind="ThingList", plural="things"):
    id: str
    name: str
    live: bool | None
    tags: list[str]
    labels: dict[str, str]


def listing(items: list[dict[str, Any]], warnings: Sequence[str] = ()) -> Listing[ThingItem]:
    return Listing(
        ThingItem,
        [ThingItem(**item) for item in items],
        columns=(
            Column("ID", lambda item: item.id, right=True),
            Column("NAME", lambda item: item.name),
            Column("TAGS", lambda item: ",".join(item.tags), wide=True),
        ),
        name=lambda item: item.name,
        warnings=warnings,
    )


class Latin1Stream(io.StringIO):
    encoding = "iso-8859-1"


def render(form: str, items: list[dict[str, Any]] = ITEMS, stream: io.StringIO | None = None) -> tuple[str, str]:
    notes: list[str] = []
    out = stream or io.StringIO()
    output = Output(
        out, format=form, colour=False, ascii_only=False, quiet=False, note=lambda text, _level: notes.append(text)
    )
    output.print_listing(listing(items), SNAPSHOT_INFO)
    return out.getvalue(), "\n".join(notes)


def test_table() -> None:
    assert render("table")[0] == "ID  NAME\n 1  metrics\n12  lögs\\t\\x1b[31m\n"


def test_wide() -> None:
    assert render("wide")[0].splitlines()[:2] == ["ID  NAME            TAGS", " 1  metrics         a,b"]


def test_wide_characters_keep_columns_aligned() -> None:
    items = [{**ITEMS[0], "name": "日本"}, {**ITEMS[0], "name": "abcd"}]
    lines = render("wide", items)[0].splitlines()
    assert lines[1] == " 1  日本  a,b"
    assert lines[2] == " 1  abcd  a,b"


def test_empty_listing() -> None:
    assert render("table", []) == ("ID  NAME\n", "no things")
    assert render("csv", []) == ("id,name,live,tags,labels\n", "")
    assert render("name", []) == ("", "")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({}, "warning: two are missing\nno things\n"),
        ({"quiet": True}, "warning: two are missing\n"),
        ({"quiet": True, "log_format": "json"}, '{"level": "warning", "message": "two are missing"}\n'),
    ],
)
def test_warnings_of_a_listing(flags: dict[str, Any], expected: str) -> None:
    session = CliSession({}, io.StringIO(), io.StringIO(), io.StringIO())
    session.flags.update(flags)
    session.output.print_listing(listing([], ["two are missing"]))
    assert session.stderr.getvalue() == expected  # type: ignore[attr-defined]


def test_json() -> None:
    assert json.loads(render("json")[0]) == {
        "apiVersion": "etcdmeta/v1",
        "kind": "ThingList",
        "clusterId": "5577006791947779410",
        "generation": 7,
        "revision": 9,
        "asOf": "2023-11-14T22:13:20.000000001Z",
        "ageSeconds": 0.25,
        "summary": {},
        "items": ITEMS,
        "warnings": [],
    }


def test_jsonl() -> None:
    assert [json.loads(line) for line in render("jsonl")[0].splitlines()] == ITEMS


def test_yaml_equals_json() -> None:
    assert yaml.safe_load(render("yaml")[0]) == json.loads(render("json")[0])


def test_a_comma_in_a_label_does_not_make_two() -> None:
    items = [ITEMS[0] | {"labels": {"note": "x,y=z", "zone": "a"}}]
    assert render("csv", items)[0].endswith(',"note=x\\,y=z,zone=a"\n')


def test_csv_and_tsv() -> None:
    csv = render("csv")[0].splitlines()
    assert csv[:2] == ["id,name,live,tags,labels", '1,metrics,true,"a,b",zone=x']
    tsv = render("tsv")[0].splitlines()
    assert tsv[1] == "1\tmetrics\ttrue\ta,b\tzone=x"
    assert tsv[2].split("\t")[1] == "lögs\\t\\x1b[31m"


def test_name() -> None:
    assert render("name")[0].splitlines()[0] == "metrics"


def test_json_is_ascii_if_stream_is_not_utf8() -> None:
    text = render("json", [{**ITEMS[0], "name": "日"}], Latin1Stream())[0]
    assert text.isascii()
    assert json.loads(text)["items"][0]["name"] == "日"


@pytest.mark.parametrize("name", ["\udcff", "a\nb", "\x9b31m", "\u202eabc"])
def test_control_characters_are_escaped(name: str) -> None:
    text = render("table", [{**ITEMS[0], "name": name}])[0]
    assert len(text.splitlines()) == 2
    assert all(character.isprintable() for character in text.replace("\n", ""))


def test_format_fields() -> None:
    assert format_fields([("Id", "1"), ("Name", "a\nb")]) == ["Id:    1", "Name:  a\\nb"]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_ascii_only_applies_to_terminals() -> None:
    for stream, utf8 in ((Terminal(), False), (io.StringIO(), True)):
        output = Output(stream, format="table", colour=False, ascii_only=True, quiet=False, note=str)
        assert output.utf8 is utf8
        assert not output.marks
