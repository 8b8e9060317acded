"""Finds the points that ``DELETE``, ``DROP SERIES`` and ``DROP MEASUREMENT`` are about.

It understands equal tags and bounds on the time, joined by AND. It refuses everything else, because a condition that
is ignored or misread deletes too much. It reads the canonical form of a statement, which is also what an agent
forwards, so a statement means the same at every port.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from etcdmeta.errors import InvalidQuery, InvalidTime
from etcdmeta.influxql.scanner import Scanner, quote_identifier
from etcdmeta.influxql.statements import Statement
from etcdmeta.model.times import MAX_TIME, MIN_TIME, format_time, parse_time, to_time

_MIRRORED: Final = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
"""Each supported comparison, and the one that means the same if the sides are swapped."""
_INT64: Final = range(-(2**63), 2**63)
_SMALL_TIME: Final = 1_000_000
"""Up to this, a number is no recent date in any unit. Such times occur in trials, and in ``time > 0``."""
_YEAR_1971: Final = 365 * 24 * 3600 * 10**9
_QUOTED: Final = re.compile(r"'(?:\\.|[^'\\])*+'" r'|"(?:\\.|[^"\\])*+"')
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_WITHOUT_ZONE: Final = re.compile(rf"{_DATE.pattern} [\d:.]+")

_CONDITION_RULE: Final = "a condition has only equal tags and bounds on the time, joined by AND"
_CONDITION_REMEDY: Final = "write it like host = 'a' AND time < now() - 1h, with one statement for each alternative"
_TIME_REMEDY: Final = "write it like '2026-01-05T12:00:00Z', '2026-01-05', now() - 1h or 1767614400s"


@dataclass(slots=True)
class DeletionScope:
    """The points that have one of the measurements, all of the tags, and ``start <= time < end``."""

    measurements: list[str] | None = None
    """None stands for all of them."""
    tags: dict[str, str] = field(default_factory=dict)
    """An empty value stands for the series without that tag."""
    start: int = MIN_TIME
    end: int = MAX_TIME
    has_conflicting_tags: bool = False

    @property
    def is_empty(self) -> bool:
        """Whether the condition contradicts itself. The other fields then have no meaning."""
        return self.has_conflicting_tags or self.start >= self.end


class _Name(NamedTuple):
    text: str
    is_marked_as_tag: bool


class _Comparison(NamedTuple):
    name: _Name
    operator: str
    value: str | int


_Expression: TypeAlias = _Name | str | int | list[_Comparison]
"""An integer is a time in nanoseconds. The comparisons of a list must all hold."""


def find_scope(statement: Statement, now: int) -> DeletionScope:
    """For a statement that `deletes_points`. ``now``: the value of ``now()``. Raises `InvalidInput`."""
    scanner, scope = Scanner(statement.text, {}), DeletionScope()
    kind = scanner.accept("DELETE") or scanner.after("DROP").expect("SERIES", "MEASUREMENT")
    if kind == "MEASUREMENT" or scanner.accept("FROM"):
        scope.measurements = _parse_measurements(scanner)
    comparisons = _ConditionParser(scanner, now).parse() if scanner.accept("WHERE") else []
    scanner.expect("EOF")
    for comparison in comparisons:
        if comparison.name.text.lower() != "time":
            _add_tag(scope, comparison)
        elif kind == "DELETE":
            _add_time(scope, comparison)
        else:
            raise InvalidQuery("DROP SERIES doesn't support time in WHERE clause", remedy="use DELETE")
    _refuse_seconds(scope.start)
    _refuse_seconds(scope.end)
    _refuse_start_in_1970(scope)
    return scope


def check_comments(query: str) -> None:
    """Raises `InvalidQuery`. ``curl -d @FILE`` removes the ends of lines, so a comment would swallow the condition."""
    if "\n" not in query and "--" in _QUOTED.sub("", query):
        raise _refusal(
            "a query of one line with a comment",
            "the comment may have swallowed later lines",
            "remove it, or send the file with curl --data-urlencode q@FILE",
        )


# --- The syntax


def _parse_measurements(scanner: Scanner) -> list[str]:
    names = [_parse_measurement(scanner)]
    while scanner.accept(","):
        names.append(_parse_measurement(scanner))
    return list(dict.fromkeys(names))


def _parse_measurement(scanner: Scanner) -> str:
    if scanner.next.kind != "identifier":
        raise _refusal("a pattern or a subquery", "FROM takes only names", "list the measurements, as in FROM cpu, mem")
    name = scanner.identifier()
    if scanner.next.kind == ".":
        raise _refusal(
            f"the database or retention policy {name!r} in FROM",
            "a deletion covers all policies of the database in the parameter db",
            "name only the measurement, in double quotes if it has a dot",
        )
    if not name:
        raise _refusal("an empty measurement", "a name is not empty", "name the measurement")
    return name


class _ConditionParser:
    """A parenthesis can enclose conditions or a time, so each method returns whichever it has found."""

    def __init__(self, scanner: Scanner, now: int) -> None:
        self._scanner = scanner
        self._now = now

    def parse(self) -> list[_Comparison]:
        return self._as_condition(self._conjunction(until="EOF"))

    def _conjunction(self, until: str) -> _Expression:
        parts = [self._comparison()]
        while self._scanner.accept("AND"):
            parts.append(self._comparison())
        self._require(until)
        if len(parts) == 1:
            return parts[0]
        return [comparison for part in parts for comparison in self._as_condition(part)]

    def _as_condition(self, expression: _Expression) -> list[_Comparison]:
        if not isinstance(expression, list):
            raise _refusal("a condition that compares nothing")
        return expression

    def _comparison(self) -> _Expression:
        left = self._sum()
        operator = self._scanner.accept(*_MIRRORED)
        if not operator:
            return left
        match left, self._sum():
            case _Name() as name, str() | int() as value:
                return [_Comparison(name, operator, value)]
            case str() | int() as value, _Name() as name:
                return [_Comparison(name, _MIRRORED[operator], value)]
        raise _refusal(
            "a comparison that is not between a name and a value",
            "a value has single quotes, and a name has double quotes or none",
            "write it like \"host\" = 'a'",
        )

    def _sum(self) -> _Expression:
        scanner, result = self._scanner, self._operand()
        while sign := scanner.accept("+", "-"):
            # A date without quotes is a subtraction, so "time > 2026-01-05" would cover everything since 1970.
            if scanner.next.kind != "duration" or not isinstance(result, str | int):
                raise _refusal("this arithmetic", "only a duration can be added to a time or subtracted", _TIME_REMEDY)
            offset = scanner.duration() if sign == "+" else -scanner.duration()
            result = _to_nanoseconds(result) + offset
        return result

    def _operand(self) -> _Expression:
        scanner = self._scanner
        if scanner.accept("("):
            enclosed = self._conjunction(until=")")
            scanner.expect(")")
            return enclosed
        if scanner.next.kind == "string":
            return scanner.expect("string")
        if scanner.next.kind == "identifier":
            return self._name_or_now()
        sign = -1 if scanner.accept("-") else 1
        self._require("integer", "duration")
        return sign * (scanner.integer() if scanner.next.kind == "integer" else scanner.duration())

    def _name_or_now(self) -> _Name | int:
        scanner = self._scanner
        name = scanner.identifier()
        if scanner.accept("("):
            if name != "now" or not scanner.accept(")"):
                raise _refusal(f"the call {name}(…)")
            return self._now
        has_type = bool(scanner.accept("::"))
        if has_type and not scanner.accept("TAG"):
            raise _refusal(f"the field {name!r}")
        return _Name(name, is_marked_as_tag=has_type)

    def _require(self, *kinds: str) -> None:
        """The statement is valid InfluxQL, so another token is not a syntax error."""
        if self._scanner.next.kind not in kinds:
            raise _refusal(f"a condition with {self._scanner.next.value}")


# --- The meaning


def _add_tag(scope: DeletionScope, comparison: _Comparison) -> None:
    name, operator, value = comparison
    shown = quote_identifier(name.text)
    if name.text == "_name":
        raise _refusal(shown, "InfluxDB takes it for the measurement", "name the measurement after FROM")
    if not name.text:
        raise _refusal("a tag without a name")
    if not isinstance(value, str):
        raise _refusal(f"a comparison of {shown} with a number", remedy=f"if that is a tag, write {shown} = '{value}'")
    if operator != "=":
        raise _refusal(f"a comparison of {shown} with {operator}")
    if not value and not name.is_marked_as_tag:
        raise _refusal(
            f"{shown} = ''",
            "if that is a field or is misspelled, no series has such a tag, and all would be deleted",
            f"to delete the series without this tag, write {shown}::tag = ''",
        )
    if scope.tags.setdefault(name.text, value) != value:
        scope.has_conflicting_tags = True


def _add_time(scope: DeletionScope, comparison: _Comparison) -> None:
    name, operator, value = comparison
    looks_like_tag = name.text != "time" and operator == "=" and isinstance(value, str)
    if name.is_marked_as_tag or looks_like_tag:
        remedy = "select the series by other tags, or write just time, in lower case, for the time"
        raise _refusal(f"a tag with the name {name.text}", "InfluxDB takes it for the time", remedy)
    time = _to_nanoseconds(value)
    if operator in ("=", ">=", ">"):
        start = time + 1 if operator == ">" else time
        scope.start = max(scope.start, min(start, MAX_TIME))
    if operator in ("=", "<=", "<"):
        end = time if operator == "<" else time + 1
        scope.end = min(scope.end, max(end, MIN_TIME))


def _to_nanoseconds(value: str | int) -> int:
    if isinstance(value, str):
        return _parse_date(value)
    if value not in _INT64:
        raise _refusal(f"the time {value}", "times range from the year 1677 to 2262", _TIME_REMEDY)
    return value


def _parse_date(text: str) -> int:
    if not _DATE.match(text):  # `parse_time` would take '2026' for nanoseconds.
        raise _refusal(f"the time {text!r}", "a time in quotes begins with a date", _TIME_REMEDY)
    try:
        return parse_time(text + "Z" if _WITHOUT_ZONE.fullmatch(text) else text, now=0)
    except InvalidTime as error:
        error.remedy = _TIME_REMEDY
        raise


def _refuse_seconds(bound: int) -> None:
    """The node refuses such a time too, but only after the earlier statements of the query have deleted."""
    try:
        to_time(bound)
    except InvalidTime:
        rule = "a number without a unit is nanoseconds, and this one looks like seconds"
        raise _refusal(f"the time {format_time(bound)}", rule, _TIME_REMEDY) from None


def _refuse_start_in_1970(scope: DeletionScope) -> None:
    """Milliseconds, or a forgotten ``now() -``, give a start that selects all points."""
    if _SMALL_TIME < scope.start < _YEAR_1971 < scope.end:
        raise _refusal(
            f"a range that begins at {format_time(scope.start)}",
            "numbers and durations count from 1970, and a number without a unit is nanoseconds",
            f"{_TIME_REMEDY}; if you do mean 1970, add AND time < '1971-01-01'",
        )


def _refusal(what: str, rule: str = _CONDITION_RULE, remedy: str = _CONDITION_REMEDY) -> InvalidQuery:
    return InvalidQuery(f"cannot delete by {what}", value=what, rule=rule, remedy=remedy)
