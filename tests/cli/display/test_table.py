"""Tables that are fitted to the terminal."""

from __future__ import annotations

from typing import Any

import pytest

from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.cli.display.text import display_width
from etcdmeta.report.listing import Column

Row = dict[str, str]
ROWS: list[Row] = [
    {"ID": "1", "NAME": "a" * 30, "GROUP": "123456", "WHEN": "2026-11-24", "WHY": "it is" + " late" * 6},
    {"ID": "12", "NAME": "b" * 10, "GROUP": "7", "WHEN": "2026-11-25", "WHY": ""},
]


def column(title: str, **fields: Any) -> Column[Row]:
    return Column(title, lambda row: row[title], **fields)


COLUMNS = (
    column("ID", right=True),
    column("NAME", can_shorten=True),
    column("GROUP", drop_priority=2),
    column("WHEN", drop_priority=1, instead=Column("DAY", lambda row: row["WHEN"][-2:])),
    column("WHY", drop_priority=3, min_width=20, below=lambda row: row["WHY"]),
)


def render(width: int | None, columns: tuple[Column[Row], ...] = COLUMNS, **options: Any) -> list[str]:
    lines = render_table(columns, ROWS, RenderOptions(width=width, **options))
    assert width is None or options or max(map(display_width, lines)) <= width
    return lines


def test_a_pipe_and_wide_output_contain_everything() -> None:
    for lines in (render(None), render(20, wide=True)):
        assert lines[0].split() == ["ID", "NAME", "GROUP", "WHEN", "WHY"]
        assert lines[1:] == [
            f" 1  {'a' * 30}  123456  2026-11-24  it is late late late late late late",
            f"12  {'b' * 10}{' ' * 20}  7       2026-11-25",
        ]


def test_a_column_is_wrapped_before_others_are_left_out() -> None:
    lines = render(80)
    assert [line[56:].strip() for line in lines] == ["WHY", "it is late late late", "late late late", ""]


def test_columns_are_left_out_in_the_order_of_their_priority() -> None:
    assert render(60) == [
        f"ID  NAME{' ' * 26}  GROUP   WHEN",
        f" 1  {'a' * 30}  123456  2026-11-24",
        "    it is late late late late late late",
        f"12  {'b' * 10}{' ' * 20}  7       2026-11-25",
    ]
    assert render(50)[0].split() == ["ID", "NAME", "WHEN"]
    assert render(40)[0].split() == ["ID", "NAME", "DAY"]


def test_names_are_shortened_and_other_cells_wrapped() -> None:
    assert render(25)[1] == f" 1  {'a' * 15}…  24"
    members = (column("ID"), Column("MEMBERS", lambda _: "etcd-1.example:2379,127.0.0.1:2379 with 4,000 keys"))
    assert render(26, members)[1:4] == ["1   etcd-1.example:2379,", "    127.0.0.1:2379 with", "    4,000 keys"]


def test_a_column_moves_below_the_rows_before_a_word_is_broken() -> None:
    columns = (column("ID"), column("NAME"), column("WHEN"))
    assert render(42, columns)[:3] == ["ID  WHEN", "1   2026-11-24", f"    name: {'a' * 30}"]


def test_columns_without_any_text_are_left_out() -> None:
    columns = (*COLUMNS[:2], Column("SIZE", lambda _: "", drop_priority=1), Column("ZONE", lambda _: ""))
    assert render(None, columns)[0].split() == ["ID", "NAME", "ZONE"]


@pytest.mark.parametrize(
    ("style", "painted"), [("31", "\x1b[31m2026-11-24\x1b[0m"), ({"11": "32"}, "2026-\x1b[32m11\x1b[0m-24")]
)
def test_colours(style: str | dict[str, str], painted: str) -> None:
    columns = (column("WHEN", style=lambda row: style if row["ID"] == "1" else ""), column("ID"))
    assert render(80, columns, colour=True)[1:] == [f"{painted}  1", "2026-11-25  12"]
    assert render(80, columns)[1] == "2026-11-24  1"
