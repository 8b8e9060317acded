"""InfluxDB's line protocol: ``cpu,host=a load=0.5,cores=8i 1767225600000000000``.

This is the plain parser, which reads one line at a time. It decides what is valid, and words all errors.

A measurement and its tags lose their escapes. The names and values of fields stay as they were written, so a read needs
to know nothing about types or escapes.
"""

import codecs
import math
import re
from collections.abc import Iterator
from time import monotonic, sleep
from typing import NamedTuple, Self

from etcdmeta.errors import PointsRefused
from etcdmeta.model.names import pluralize
from etcdmeta.model.routing import reads_back, unescape_measurement, unescape_tag
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import DataPoint

PRECISIONS = {"n": 1, "ns": 1, "u": 10**3, "us": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
"""The nanoseconds in each unit of time."""
MAX_SERIES_BYTES = 1_000_000
"""Of a measurement with its tags. A series cannot be split, and each row repeats it."""
MAX_POINT_FIELDS = 5000
"""A line with more fields becomes several points, so that its fields are never all in memory."""
MAX_ROWS_BYTES = 250_000_000
MAX_GROWTH = 1000
"""The rows of a request may exceed `MAX_ROWS_BYTES` only if they are at most so many times as large as its body.

In SQLite each row repeats its series, so a small body could otherwise fill a disk. Few bodies come near this, and they
must not be refused lightly: some collectors discard their points after any status from 400 to 499.
"""
ROW_OVERHEAD_BYTES = 60
ROWS_RULE = (
    f"each field counts with its series, and a write then has at most {MAX_ROWS_BYTES:,} bytes, "
    f"or {MAX_GROWTH:,} times the size of its body"
)

_MAX_NAMED_LINES = 10
_BYTES_WITHOUT_PAUSE = 1_000_000
_PAUSE_SECONDS = 0.02
_PAUSE_INTERVAL_SECONDS = 0.1
_EXCERPT_BYTES = 40
_GZIP_START = b"\x1f\x8b"

# --- The grammar. It works on bytes, because one emoji would make a decoded body four times as large.
#
# For each round of a repeated group, the regex engine keeps memory with which it could go back. So each repeated group
# here is either possessive (*+ and ++) or has a limit.

_NAME = rb"(?:[^\\,= \n]++|\\.)++"
_STRING = rb'"(?:[^\\"]++|\\[\s\S])*+"'
_INTEGER = rb"-?[0-9]{1,100}"
_FLOAT = rb"-?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?"
_BOOLEAN = rb"true|True|TRUE|false|False|FALSE|[tTfF]"
_VALUE = rb"(?:%b|%bi|(?!-)%bu|%b|%b)(?![^, \t\r\n])" % (_STRING, _INTEGER, _INTEGER, _FLOAT, _BOOLEAN)

_FIELD = re.compile(rb"(%b)=(%b)" % (_NAME, _VALUE))
_FIELDS = re.compile(rb"%b=%b(?:,%b=%b){0,%d}" % (_NAME, _VALUE, _NAME, _VALUE, MAX_POINT_FIELDS - 1))
_BEFORE_FIELDS = re.compile(rb"[ \t]*+(?=%b=)" % _NAME)
_SERIES_END = re.compile(rb"\n|(?<!\\) ")
_TIME = re.compile(rb" [ \t]*+(%b)" % _INTEGER)
_LINE_END = re.compile(rb"[ \t\r]*+(?:\n|\Z)")
_COMMENT = rb"#[^\r\n]*+[ \t\r]*+(?:\n|\Z)"
_BYTE_ORDER_MARK = rb"\xef\xbb\xbf"  # files that were joined with `cat` have it at the start of any line
_BETWEEN_POINTS = re.compile(rb"(?:[ \t\r\n\0]++|%b|%b){1,10000}" % (_COMMENT, _BYTE_ORDER_MARK))
_POINTS_IN_A_COMMENT = re.compile(rb"#(?>.*? (?:\w++=|CONTEXT-DATABASE:)){2}")
"""A real comment may have one field. It takes a second one, or the heading of a file for ``influx -import``."""
_CLOSED_STRING = rb'%b(?:(?<!=")|(?=,%b=|(?: [ \t]*+[-+.0-9]*+)?%b))' % (_STRING, _NAME, _LINE_END.pattern)
"""After a quote that was left open, the next one begins a string: an = precedes it, and no field or time follows."""
_BAD_LINE = re.compile(rb"(?:[^\\ \n]++|\\[\s\S])*+(?:[^=\n]++|=(?:%b)?)*+\n?" % _CLOSED_STRING)
"""It goes on behind a line end that is escaped in its series, or is in a string. That rest must not become a point."""
_IMPORT_STATEMENT = re.compile(rb"CREATE (?:DATABASE|RETENTION POLICY) ", re.IGNORECASE)


class _SeriesGrammar(NamedTuple):
    series: re.Pattern[bytes]
    tag: re.Pattern[bytes]


def _make_series_grammar(escape: bytes) -> _SeriesGrammar:
    """``escape`` matches a backslash, and what it protects."""
    measurement = rb"(?:[^\\, \n]++|%b)++" % escape
    name = rb"(?:[^\\,= \n]++|%b)++" % escape
    return _SeriesGrammar(
        series=re.compile(rb"(?P<measurement>%b)(?P<tags>(?:,%b=%b)*) " % (measurement, name, name)),
        tag=re.compile(rb",(%b)=(%b)" % (name, name)),
    )


# Two backslashes before a separator have two meanings. The first one counts that gives a valid series,
# and one whose key reads back.
_SERIES_GRAMMARS = (
    _make_series_grammar(rb"\\."),  # In `dir=C:\\,host=a`, they are the end of the name.
    _make_series_grammar(rb"\\[,= ]?"),  # In `p=a\\,b`, the second one escapes the comma, as it does in InfluxDB.
)


class TimeScale(NamedTuple):
    """``unit``: of a request's times, in nanoseconds. ``default``: the time of lines without one, in that unit."""

    unit: int
    default: int

    @classmethod
    def from_precision(cls, precision: str, now: int) -> Self:
        """``now`` is in nanoseconds. Raises `PointsRefused`."""
        unit = PRECISIONS.get(precision)
        if unit is None:
            remedy = f"use {', '.join(PRECISIONS)}"
            raise PointsRefused(f"invalid precision {precision!r}", value=precision, remedy=remedy)
        return cls(unit, now // unit)


class _BadLine(Exception):
    """Its arguments are the rule and the remedy."""


class BadLines:
    """The lines of one body that are left out. It keeps the numbers of the first few, and the cause of the first."""

    def __init__(self) -> None:
        self.count = 0
        self._continuations = 0
        self._numbers: list[int] = []
        self._cause = "", ""
        self._last_start = -1

    def add(self, body: bytes, start: int, end: int, rule: str, remedy: str) -> None:
        """Counts a line once, although it may be read twice."""
        if start <= self._last_start:
            return
        self.count += 1
        self._continuations += body.count(b"\n", start, max(start, end - 1))
        self._last_start = start
        if not self._numbers:
            self._cause = rule, remedy
        if len(self._numbers) < _MAX_NAMED_LINES:
            self._numbers.append(body.count(b"\n", 0, start) + 1)

    def explain(self) -> PointsRefused:
        first, *others = self._numbers
        named = ", ".join(map(str, others)) + (", ..." if self.count > len(self._numbers) else "")
        more = f", and {self.count - 1:,} more ({named})" if others else ""
        if self._continuations:
            more += f", with {pluralize(self._continuations, 'continuation line')}"
        rule, remedy = self._cause
        return PointsRefused(f"unable to parse line {first}{more}", value=first, rule=rule, remedy=remedy)


def parse(body: bytes, precision: str, now: int) -> Iterator[DataPoint]:
    """Yields the points of a body, in little memory. Lines without a time get ``now``, in nanoseconds.

    The iteration blocks, so run it in a thread. At its end, it raises `PointsRefused` if there were bad lines.
    """
    bad_lines = BadLines()
    yield from PlainParser(body, TimeScale.from_precision(precision, now), bad_lines).read_points(0, len(body))
    if bad_lines.count:
        raise bad_lines.explain()


def find_rows_limit(body: bytes) -> int:
    return max(MAX_ROWS_BYTES, MAX_GROWTH * len(body))


class PlainParser:
    """Reads ranges of lines from one body, and leaves out the bad ones.

    Raises `PointsRefused` at once if the body as a whole is not line protocol.
    """

    def __init__(self, body: bytes, scale: TimeScale, bad_lines: BadLines) -> None:
        self._body = body
        self._bad_lines = bad_lines
        self._rows_limit = find_rows_limit(body)
        self._scale = scale
        self._position = 0
        self._line_start = 0
        self._skipped_bytes = 0
        try:
            self._check_encoding()
            self._check_line_ends_exist()
            self._check_for_statement()
        except _BadLine as cause:
            bad_lines.add(body, self._line_start, self._line_start, *cause.args)
            raise bad_lines.explain() from None

    @property
    def position(self) -> int:
        """The end of the last line that was read."""
        return self._position

    def read_points(self, start: int, end: int) -> Iterator[DataPoint]:
        """Reads a range of whole lines. If a string is still open at ``end``, it reads the rest of that point, too."""
        self._skipped_bytes += start - self._position
        self._position = start
        while self._find_next_line(end):
            try:
                yield from self._read_line()
            except UnicodeDecodeError:
                self._skip_line("the text must be UTF-8", "convert it, for example with iconv")
            except _BadLine as cause:
                self._skip_line(*cause.args)

    def _skip_line(self, rule: str, remedy: str) -> None:
        self._position = self._line_start
        self._take(_BAD_LINE)
        self._bad_lines.add(self._body, self._line_start, self._position, rule, remedy)
        self._let_other_threads_run()

    def _check_encoding(self) -> None:
        if self._body.startswith(_GZIP_START):
            raise _BadLine("the body is compressed", "add the header Content-Encoding: gzip")
        if self._body.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise _BadLine("the text must be UTF-8, not UTF-16", "convert it, for example with iconv")

    def _check_line_ends_exist(self) -> None:
        """A file that begins with a comment and has lost its line ends would look like one long comment."""
        if b"\n" in self._body or b"\r" in self._body:
            return
        if _POINTS_IN_A_COMMENT.match(self._body, 0, MAX_SERIES_BYTES):
            raise _BadLine(
                "the body is one comment that seems to contain points",
                "send its line ends too: curl keeps them with --data-binary, and removes them with -d",
            )

    def _check_for_statement(self) -> None:
        """Such a file names the databases of its points in comments, so they would end up in the wrong one."""
        if self._find_next_line(len(self._body)) and _IMPORT_STATEMENT.match(self._body, self._position):
            raise _BadLine(
                "a write has only points, but this is a statement, as in a file for `influx -import`",
                "run `influx -import -path FILE -port PORT` with the port of --metrics",
            )
        self._position = 0

    def _find_next_line(self, end: int) -> bool:
        """Skips empty lines, comments and indentation. Returns False at ``end``."""
        while skipped := _BETWEEN_POINTS.match(self._body, self._position, end):
            self._position = skipped.end()
            self._let_other_threads_run()
        self._line_start = self._position
        return self._position < end

    def _read_line(self) -> Iterator[DataPoint]:
        if self._body.startswith(b"#", self._position):  # a comment that ends properly was skipped
            raise self._refuse_carriage_return()
        measurement, tags = self._read_series()
        row_bytes = self._position - self._line_start + ROW_OVERHEAD_BYTES
        first, *further = self._find_fields()
        time = self._read_time()
        self._read_line_end()
        fields = self._decode_fields(*first)
        # No part of a bad line may be stored, so further fields are decoded twice.
        count = len(fields) + sum(len(self._decode_fields(*span)) for span in further) if further else len(fields)
        if count * row_bytes > self._rows_limit:
            raise _BadLine(ROWS_RULE, "use shorter tags, or send its fields in several requests")
        yield DataPoint(time, measurement, tags, fields)
        for span in further:
            yield DataPoint(time, measurement, tags, self._decode_fields(*span))

    def _read_series(self) -> tuple[str, dict[str, str]]:
        """Returns the measurement and the tags."""
        start = self._position
        is_ambiguous = False
        for grammar in _SERIES_GRAMMARS:
            series = grammar.series.match(self._body, start, start + MAX_SERIES_BYTES + len(b" "))
            gap = series and _BEFORE_FIELDS.match(self._body, series.end())
            if series and gap:
                measurement = unescape_measurement(series["measurement"].decode())
                tags = self._decode_tags(grammar.tag.findall(series["tags"]))
                if reads_back(measurement, tags):
                    self._position = gap.end()
                    return measurement, tags
                is_ambiguous = True
        if is_ambiguous:
            raise _BadLine(
                f"a name at {self._excerpt()} ends with a backslash, so the series key would be read as other tags",
                "remove that backslash, or put another character behind it",
            )
        raise self._explain_bad_series()

    def _explain_bad_series(self) -> _BadLine:
        limit = self._position + MAX_SERIES_BYTES + 1
        if limit <= len(self._body) and not _SERIES_END.search(self._body, self._position, limit):
            return _BadLine(
                f"a measurement with its tags has at most {MAX_SERIES_BYTES:,} bytes", "put long texts into fields"
            )
        return _BadLine(
            f"expected measurement[,tag=value...] field=value[,field=value...] [time] at {self._excerpt()}",
            "leave out empty tags, put a backslash before each space, comma and = in a name or tag, "
            "and end none with a backslash",
        )

    def _decode_tags(self, pairs: list[tuple[bytes, bytes]]) -> dict[str, str]:
        tags = {unescape_tag(key.decode()): unescape_tag(value.decode()) for key, value in pairs}
        if len(tags) < len(pairs):
            raise _BadLine("a tag may appear only once", "remove or rename the second one")
        return tags

    def _find_fields(self) -> list[tuple[int, int]]:
        """Returns where the fields of each point begin and end. They are decoded later, when the time is known."""
        spans = []
        while fields := self._take(_FIELDS):
            spans.append(fields.span())
            self._let_other_threads_run()
            if not self._body.startswith(b",", self._position):
                return spans
            self._position += 1
        raise _BadLine(
            f"expected field=value at {self._excerpt()}",
            'write values like 1.5, 2i, 3u, true or "text", and end no name with a backslash',
        )

    def _decode_fields(self, start: int, end: int) -> dict[str, str]:
        self._let_other_threads_run()
        fields = {name.decode(): value.decode() for name, value in _FIELD.findall(self._body, start, end)}
        if not all(map(_is_in_range, fields.values())):
            raise _BadLine("a number must fit into 64 bits", "write a larger one as a float or as a string")
        return fields

    def _read_time(self) -> int:
        given = self._take(_TIME)
        units = int(given[1]) if given else self._scale.default
        time = units * self._scale.unit
        if not MIN_TIME <= time < MAX_TIME:
            raise _BadLine("a time must be between the years 1677 and 2262", "check the parameter precision")
        return time

    def _read_line_end(self) -> None:
        if self._take(_LINE_END):
            return
        if re.match(rb"[ \t]*\r", self._body[self._position : self._position + _EXCERPT_BYTES]):
            raise self._refuse_carriage_return()
        raise _BadLine(
            f"expected a time or the end of the line at {self._excerpt()}",
            "separate fields with commas, and write the time as an integer after a space",
        )

    def _refuse_carriage_return(self) -> _BadLine:
        """A CR cannot count as the end of a line, because names may contain it."""
        return _BadLine("a line must end with LF or CR LF, not with CR", "replace each CR with LF")

    def _take(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        """Moves past the pattern, if it matches at the current position."""
        match = pattern.match(self._body, self._position)
        if match:
            self._position = match.end()
        return match

    def _let_other_threads_run(self) -> None:
        """A storage that needs Python's interpreter lock again for each row hardly ever gets it from a busy parser.

        The reference storage avoids that, but `main` also runs others. Without pauses, their writes would time out
        while a large body is checked.
        """
        if self._position - self._skipped_bytes >= _BYTES_WITHOUT_PAUSE:
            remaining = _PAUSE_SECONDS - monotonic() % _PAUSE_INTERVAL_SECONDS
            if remaining > 0:
                sleep(remaining)

    def _excerpt(self) -> str:
        text, _, _ = self._body[self._position : self._position + _EXCERPT_BYTES].partition(b"\n")
        return repr(text.decode(errors="replace"))


def _is_in_range(value: str) -> bool:
    if value.endswith("i"):
        return -(2**63) <= int(value[:-1]) < 2**63
    if value.endswith("u"):
        return int(value[:-1]) < 2**64
    is_string_or_boolean = value[0] in '"tTfF'
    return is_string_or_boolean or math.isfinite(float(value))
