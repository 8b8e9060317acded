"""Writes data to stdout: one `Listing`, in any of eight formats.

``table`` and ``wide`` are for people and may change. The other formats are an interface for scripts.
"""

from __future__ import annotations

import csv
import json
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, TextIO, TypeVar

from pydantic_core import to_json

from etcdmeta.cli.display.table import RenderOptions, render_table
from etcdmeta.cli.display.text import escape_unprintable, fit_to_terminal, to_ascii
from etcdmeta.errors import InvalidInput
from etcdmeta.quoting import defuse_formula, escape_controls, escape_json
from etcdmeta.report.items import Item
from etcdmeta.report.listing import Column, JsonObject, Listing, SnapshotInfo, make_envelope
from etcdmeta.report.printed_commands import add_connection_flags, add_flags_to_summary

_TSV_ESCAPES = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r"})

T = TypeVar("T")
ItemT = TypeVar("ItemT", bound=Item)


@dataclass
class Output:
    """Writes to a stream in the format that was selected.

    ``utf8``: whether the text may contain characters beyond ASCII. ``marks``: whether to draw symbols instead of words.
    ``ascii_only`` applies only to terminals. ``note``: receives messages that are not data, and their level.
    ``flags``: the global options that were given, for the commands that the output suggests.
    """

    stream: TextIO
    format: str
    colour: bool
    ascii_only: bool
    quiet: bool
    note: Callable[[str, str], None]
    flags: Mapping[str, Any] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    """What was written to stderr as a warning so far. JSON and YAML repeat it, for programs."""

    def __post_init__(self) -> None:
        self.is_terminal = self.stream.isatty()
        is_utf8_stream = (getattr(self.stream, "encoding", None) or "utf-8").lower().replace("-", "") == "utf8"
        self.utf8 = is_utf8_stream and not (self.ascii_only and self.is_terminal)
        self._is_raw = bool(self.flags.get("raw"))
        self.marks = self.is_terminal and self.utf8
        reconfigure = getattr(self.stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="backslashreplace")  # names may contain characters that the stream cannot encode

    @property
    def is_table(self) -> bool:
        """Whether the format is for people: ``table`` or ``wide``."""
        return self.format in ("table", "wide")

    def print_listing(self, listing: Listing[ItemT], info: SnapshotInfo | None = None) -> None:
        """Print all items. ``info``: the state of the cluster that they show."""
        if self.is_table:
            for warning in listing.warnings:
                self.note(warning, "warning")
            if not listing.items:
                self.note(f"no {listing.model.PLURAL}", "info")
            self.print_table(listing.columns, listing.items)
        elif self.format == "name":
            name = listing.name or listing.columns[0].text
            self.print_lines(self.protect(str(name(item))) for item in listing.items)
        elif self.format == "jsonl":
            self.print_lines(map(self.to_json_line, listing.dicts()))
        elif self.format in ("csv", "tsv"):
            self._print_separated(listing)
        else:
            distinct = dict.fromkeys([*self.warnings, *listing.warnings])
            warnings = list(map(self.complete, distinct))
            summary = listing.summary and add_flags_to_summary(listing.summary, self.flags)
            envelope = make_envelope(listing.model.KIND, (), info, summary, warnings)
            (self._print_yaml if self.format == "yaml" else self._print_json)(envelope, listing)

    def print_table(self, columns: Sequence[Column[T]], items: Sequence[T]) -> None:
        """Print a table, whatever the selected format is."""
        options = self.render_options()
        title, *rows = render_table(columns, items, options)
        self.print_lines([options.paint(title, "1"), *rows])

    def render_options(self) -> RenderOptions:
        """What the output can show at the moment."""
        size = shutil.get_terminal_size() if self.is_terminal else None
        return RenderOptions(
            width=size.columns if size else None,
            height=size.lines if size else None,
            marks=self.marks,
            colour=self.colour,
            ascii=not self.utf8,
            wide=self.format == "wide",
            quiet=self.quiet,
            flags=self.flags,
        )

    def print_result(self, message: str, listing: Listing[ItemT], info: SnapshotInfo | None = None) -> None:
        """Print a message if the format is for people, else the listing."""
        if self.is_table:
            self.print_message(message)
        else:
            self.print_listing(listing, info)

    def print_message(self, text: str) -> None:
        """Print what a command did. Nothing with ``--quiet``, or in a format for scripts."""
        if self.is_table and not self.quiet:
            self.print_lines(self.fit([escape_unprintable(text)]))

    def complete(self, advice: str) -> str:
        """Add the connection flags to the commands in our own words; see `etcdmeta.report.printed_commands`."""
        return add_connection_flags(advice, self.flags)

    def fit(self, lines: Iterable[str]) -> list[str]:
        """Return the lines as they are printed, wrapped to the terminal. ``-o wide`` wraps nothing."""
        lines = list(lines)
        return fit_to_terminal("\n".join(lines), self.stream).split("\n") if lines and self.format == "table" else lines

    def print_lines(self, lines: Iterable[str]) -> None:
        """Print lines as they are."""
        for batch in _batches(lines):
            self.stream.write("\n".join(batch) + "\n")

    def protect(self, text: str) -> str:
        """Return a text as a value of ``csv``, ``tsv`` or ``name``. A terminal never gets control characters."""
        if not self._is_raw and self.format != "name":
            text = defuse_formula(text)
        if self._is_raw and not self.is_terminal:
            return text
        return escape_controls(text, keep="\n" if self.format == "csv" else "")  # CSV quotes a cell with lines

    def to_json_line(self, value: JsonObject) -> str:
        """Return a JSON object as one line."""
        return escape_json(json.dumps(value, ensure_ascii=not self.utf8))

    def _print_yaml(self, envelope: JsonObject, listing: Listing[ItemT]) -> None:
        """Print the items into the empty envelope, one by one."""
        for key, value in envelope.items():
            if key == "items" and listing.items:
                self.stream.write("items:\n")
                for item in listing.dicts():
                    self.stream.write(self._to_yaml([item]))
            else:
                self.stream.write(self._to_yaml({key: value}))

    def _to_yaml(self, value: object) -> str:
        """PyYAML escapes marks such as U+202E only together with all of Unicode. Its fast dumper needs valid UTF-8."""
        import yaml

        with suppress(UnicodeEncodeError):
            dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
            text = yaml.dump(value, Dumper=dumper, sort_keys=False, allow_unicode=self.utf8, width=110)
            if escape_controls(text, keep="\n") == text:
                return text
        return yaml.safe_dump(value, sort_keys=False, allow_unicode=False, width=110)

    def _print_json(self, envelope: JsonObject, listing: Listing[ItemT]) -> None:
        """Print the items into the empty envelope, a few at a time."""
        before, opening, after = json.dumps(envelope, indent=2, ensure_ascii=not self.utf8).partition('\n  "items": [')
        self.stream.write(escape_json(before) + opening)
        for number, batch in enumerate(_batches(listing.dicts())):
            elements = escape_json(self._to_indented_json([batch])).removeprefix("[\n  [").removesuffix("\n  ]\n]")
            self.stream.write("," + elements if number else elements)
        self.stream.write(("\n  " if listing.items else "") + escape_json(after) + "\n")

    def _to_indented_json(self, value: object) -> str:
        """pydantic is much faster than `json`, but refuses names that are not UTF-8, and writes nothing else."""
        with suppress(ValueError):
            text = to_json(value, indent=2).decode()
            if self.utf8 or text.isascii():
                return text
        return json.dumps(value, indent=2, ensure_ascii=not self.utf8)

    def _print_separated(self, listing: Listing[ItemT]) -> None:
        names = [field.alias or name for name, field in listing.model.model_fields.items()]

        def make_cell(item: ItemT, values: JsonObject, name: str) -> str:
            text = _csv_cell(listing, item, values, name, is_raw=self._is_raw)
            if not text or isinstance(values.get(name), int | float):
                return text
            return self.protect(text.translate(_TSV_ESCAPES) if self.format == "tsv" else text)

        both = zip(listing.items, listing.dicts(), strict=True)
        rows = chain([names], ([make_cell(item, values, name) for name in names] for item, values in both))
        if self.format == "tsv":
            self.print_lines(map("\t".join, rows))
        else:
            csv.writer(self.stream, lineterminator="\n").writerows(rows)


def _batches(values: Iterable[T]) -> Iterator[list[T]]:
    """With PYTHONUNBUFFERED, which many containers set, each write is a system call."""
    left = iter(values)
    while batch := list(islice(left, 50)):
        yield batch


def _csv_cell(listing: Listing[ItemT], item: ItemT, values: JsonObject, name: str, *, is_raw: bool) -> str:
    if name in listing.csv_cells:
        return listing.csv_cells[name](item)
    value = values[name]
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case dict():
            pairs = (f"{key}={part}" for key, part in value.items())
            return ",".join(pair if is_raw else pair.replace(",", "\\,") for pair in pairs)
        case list():
            return ",".join(part if isinstance(part, str) else json.dumps(part) for part in value)
        case _:
            return str(value)


# --- Streaming output: one line for each item, as soon as it is known.

STREAMING_FORMATS = ("json", "jsonl")


def check_streaming_format(output: Output) -> None:
    """Raise InvalidInput if the selected format cannot be streamed."""
    if not output.is_table and output.format not in STREAMING_FORMATS:
        raise InvalidInput(
            f"{output.format} is not available for streaming output",
            value=output.format,
            remedy="use -o table, json or jsonl",
        )


def print_streamed_item(output: Output, item: Item, info: SnapshotInfo, text: str = "") -> None:
    """Print one item and flush the stream.

    ``jsonl`` prints the item alone, ``json`` prints it in an envelope, and formats for people print ``text``.
    """
    if output.is_table:
        line = escape_unprintable(text if output.utf8 else to_ascii(text))
    else:
        fields = item.to_dict()
        is_alone = output.format == "jsonl"
        line = output.to_json_line(fields if is_alone else make_envelope(item.KIND, [fields], info, {}, ()))
    output.print_lines(output.fit([line]) if output.is_table else [line])
    output.stream.flush()
