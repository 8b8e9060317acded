"""The results of statements, and their encoding in InfluxDB's JSON and CSV."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Series:
    """A table. ``name`` may be empty. ``values`` are its rows; times and durations in them are text."""

    name: str
    columns: Sequence[str]
    values: Sequence[Sequence[Any]]
    tags: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StatementResult:
    """The result of one statement. Of those about metadata, only ``SHOW`` has ``series``."""

    series: Sequence[Series] = ()
    warnings: tuple[str, ...] = ()
    changed: bool = False
    summary: str = ""
    """What a statement other than ``SHOW`` did, for people."""

    @property
    def rows(self) -> list[dict[str, Any]]:
        """The rows of all series, by column name."""
        return [dict(zip(series.columns, row, strict=True)) for series in self.series for row in series.values]


def result_to_dict(statement_id: int, result: StatementResult | str) -> dict[str, Any]:
    """An item of ``results`` in InfluxDB's JSON, for a result or the text of an error."""
    if isinstance(result, str):
        return {"statement_id": statement_id, "error": result}
    series = [_not_empty(name=s.name, tags=s.tags, columns=s.columns, values=s.values) for s in result.series]
    messages = [{"level": "warning", "text": text} for text in result.warnings]
    return {"statement_id": statement_id, **_not_empty(series=series, messages=messages)}


def _not_empty(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value}


def format_json(document: Mapping[str, Any], *, pretty: bool = False) -> str:
    """JSON as Go writes it, which escapes the characters that have a meaning in HTML."""
    text = json.dumps(
        _not_empty(**document),
        ensure_ascii=False,
        indent=4 if pretty else None,
        separators=(",", ": " if pretty else ":"),
    )
    return re.sub(r"[<>&\u2028\u2029]", lambda match: f"\\u{ord(match[0]):04x}", text) + "\n"


def format_csv(
    results: Iterable[StatementResult | str], delimiter: str = ",", protect: Callable[[str], str] = str
) -> str:
    """Results and errors as CSV. An empty line and a new header separate statements, and series with other columns.

    ``protect`` is applied to each value that is not a number.
    """
    output = io.StringIO()
    write = csv.writer(output, lineterminator="\n", delimiter=delimiter).writerow

    def begin(*header: str) -> None:
        output.write("\n" if output.tell() else "")
        write(header)

    for result in results:
        if isinstance(result, str):
            begin("error")
            write([result])
            continue
        for index, series in enumerate(result.series):
            if not index or series.columns != result.series[index - 1].columns:
                begin("name", "tags", *series.columns)
            for row in series.values:
                cells = series.name, series.tags, *row
                write(
                    format_cell(cell) if isinstance(cell, int | float) else protect(format_cell(cell)) for cell in cells
                )
    return output.getvalue()


def format_cell(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case list():
            return ",".join(value)
        case Mapping():
            return ",".join(f"{key}={text}" for key, text in value.items())
    return str(value)
