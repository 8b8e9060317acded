"""InfluxDB's line protocol: ``cpu,host=a load=0.5,cores=8i 1767225600000000000``."""

import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from etcdmeta.errors import PointsRefused

MIN_TIME, MAX_TIME = -(2**63) + 2, 2**63 - 2
PRECISIONS = {"n": 1, "ns": 1, "u": 10**3, "us": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}

_NAME = r"(?:\\.|[^\\,= \n])++"
_STRING = r'"(?:\\[\s\S]|[^\\"])*+"'
_NUMBER = r"-?[0-9]{1,19}i|[0-9]{1,20}u|-?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?"
_VALUE = rf"{_STRING}|{_NUMBER}|true|True|TRUE|false|False|FALSE|[tTfF]"
_TAG = re.compile(rf",({_NAME})=({_NAME})")
_FIELD = re.compile(rf"({_NAME})=({_VALUE})")
_LINE = re.compile(
    rf"[ \t]*+(?:#.*|(?P<measurement>(?:\\.|[^\\, \n])++)(?P<tags>(?:,{_NAME}={_NAME})*) ++"
    rf"(?P<fields>{_NAME}=(?:{_VALUE})(?:,{_NAME}=(?:{_VALUE}))*)(?: ++(?P<time>-?[0-9]{{1,19}}))?)?[ \t\r]*(?:\n|\Z)"
)


class Point(NamedTuple):
    """Routing reads the first three attributes. ``series`` and ``fields`` keep the escapes of the line."""

    time: int
    measurement: str
    tags: dict[str, str]
    series: str
    fields: dict[str, str]
    received: int


def parse(body: bytes, precision: str, now: int) -> Iterator[Point]:
    """Lines without a time get ``now``. Raises `PointsRefused` with the number of the first malformed line."""
    if precision not in PRECISIONS:
        raise PointsRefused(f"invalid precision {precision!r}", value=precision, rule=f"use {', '.join(PRECISIONS)}")
    text, position, number = body.decode("utf-8-sig", "surrogateescape"), 0, 1
    while position < len(text):
        try:
            line = _LINE.match(text, position)
            if line is None:
                raise ValueError("expected measurement[,tag=value...] field=value[,field=value...] [time]")
            if line["measurement"]:
                yield _make_point(line, PRECISIONS[precision], now, number)
        except ValueError as error:
            raise PointsRefused(f"unable to parse line {number}", value=number, rule=str(error)) from None
        position, number = line.end(), number + line[0].count("\n")


def format_line(series: str, fields: dict[str, str], time: int) -> str:
    return f"{series} {','.join(map('='.join, sorted(fields.items())))} {time}\n"


def _make_point(line: re.Match[str], unit: int, now: int, number: int) -> Point:
    if re.search("[\udc80-\udcff]", line[0]):
        raise ValueError("the text must be UTF-8")
    pairs, fields = sorted(_TAG.findall(line["tags"])), dict(_FIELD.findall(line["fields"]))
    tags = {_unescape(key): _unescape(value) for key, value in pairs}
    time = (int(line["time"]) if line["time"] else now // unit) * unit
    if len(tags) < len(pairs):
        raise ValueError("a tag may appear only once")
    if not MIN_TIME <= time < MAX_TIME or not all(map(_is_in_range, fields.values())):
        raise ValueError("times in nanoseconds, and numbers, must fit into 64 bits")
    series = ",".join([line["measurement"], *map("=".join, pairs)])
    return Point(time, _unescape(line["measurement"]), tags, series, fields, now + number)  # a later line wins


def _is_in_range(value: str) -> bool:
    if value[-1] in "iu":
        return -(2**63) <= int(value[:-1]) < (2**63 if value[-1] == "i" else 2**64)
    return value[0] in '"tTfF' or math.isfinite(float(value))


def _unescape(text: str) -> str:
    return re.sub(r"\\([,= ])", r"\1", text)
