"""Finds the points that ``DELETE``, ``DROP SERIES`` and ``DROP MEASUREMENT`` are about.

It understands equal tags and bounds on the time, joined by AND, and OR between the values of one tag. It refuses
everything else, because a condition that is ignored or misread deletes too much. It reads the canonical form of a
statement, which is also what an agent forwards, so a statement means the same at every port.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from etcdmeta.errors import InvalidQuery, InvalidTime
from etcdmeta.influxql.scanner import Scanner, quote_identifier
from etcdmeta.influxql.statements import Statement
from etcdmeta.influxql.time_mistakes import TIME_REMEDY, Spelling, WrittenTime, check_start, make_end_refusal
from etcdmeta.model.times import MAX_TIME, MIN_TIME, format_time, parse_time, to_time

_MIRRORED: Final = {"=": "=", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
"""Each supported comparison, and the one that means the same if the sides are swapped."""
_INT64: Final = range(-(2**63), 2**63)
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_WITHOUT_ZONE: Final = re.compile(rf"{_DATE.pattern} [\d:.]+")

_CONDITION_RULE: Final = "a condition has only equal tags and bounds on the time, joined by AND; OR is for one tag"
_CONDITION_REMEDY: Final = "write it like (host = 'a' OR host = 'b') AND time < now() - 1h, or as several statements"


@dataclass(slots=True)
class DeletionScope:
    """The points that have one of the measurements, one of the values for each tag, and ``start <= time < end``."""

    measurements: list[str] | None = None
    """None stands for all of them."""
    tags: dict[str, set[str]] = field(default_factory=dict)
    """An empty value stands for the series without that tag."""
    start: int = MIN_TIME
    end: int = MAX_TIME

    @property
    def is_empty(self) -> bool:
        """Whether the condition contradicts itself. The other fields then have no meaning."""
        return not all(self.tags.values()) or self.start >= self.end


class _Name(NamedTuple):
    text: str
    is_marked_as_tag: bool


class _Comparison(NamedTuple):
    name: _Name
    operator: str
    value: str | WrittenTime


class _Bound(NamedTuple):
    """A comparison of the time, which holds for ``start <= time < end``."""

    start: int
    end: int
    time: WrittenTime


_Alternatives: TypeAlias = list[_Comparison]
"""One of them must hold. They have the same name."""
_Condition: TypeAlias = list[_Alternatives]
"""All of them must hold."""
_Expression: TypeAlias = _Name | str | WrittenTime | _Condition


def find_scope(
    statement: Statement, now: int, has_groups_before: Callable[[int], bool] = lambda _: True
) -> DeletionScope:
    """Returns what a statement that `deletes_points` selects. Raises `InvalidInput`.

    ``now``: the value of ``now()``. ``has_groups_before``: whether the database can have points before a time.
    """
    scanner, scope = Scanner(statement.text, {}), DeletionScope()
    kind = scanner.accept("DELETE") or scanner.after("DROP").expect("SERIES", "MEASUREMENT")
    if kind == "MEASUREMENT" or scanner.accept("FROM"):
        scope.measurements = _parse_measurements(scanner)
    condition = _ConditionParser(scanner, now).parse() if scanner.accept("WHERE") else []
    scanner.expect("EOF")
    bounds = []
    for alternatives in condition:
        comparison, *others = alternatives
        if comparison.name.text.lower() != "time":
            values = set(map(_find_tag_value, alternatives))
            scope.tags[comparison.name.text] = values & scope.tags.get(comparison.name.text, values)
        elif others:
            raise _refusal("OR between times")
        elif kind == "DELETE":
            bounds.append(_find_bound(comparison))
        else:
            raise InvalidQuery("DROP SERIES doesn't support time in WHERE clause", remedy="use DELETE")
    if bounds:
        _add_bounds(scope, bounds, has_groups_before)
    return scope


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

    def parse(self) -> _Condition:
        return self._as_condition(self._disjunction(until="EOF"))

    def _disjunction(self, until: str) -> _Expression:
        parts = [self._conjunction()]
        while self._scanner.accept("OR"):
            parts.append(self._conjunction())
        self._require(until)
        if len(parts) == 1:
            return parts[0]
        alternatives = [comparison for part in parts for comparison in self._as_alternatives(part)]
        first, *others = dict.fromkeys(quote_identifier(comparison.name.text) for comparison in alternatives)
        if others:
            raise _refusal(f"OR between {first} and {others[0]}")
        return [alternatives]

    def _conjunction(self) -> _Expression:
        parts = [self._comparison()]
        while self._scanner.accept("AND"):
            parts.append(self._comparison())
        self._require("OR", ")", "EOF")
        if len(parts) == 1:
            return parts[0]
        return [alternatives for part in parts for alternatives in self._as_condition(part)]

    def _as_alternatives(self, expression: _Expression) -> _Alternatives:
        alternatives, *others = self._as_condition(expression)
        if others:
            raise _refusal("OR between conditions with AND", "AND binds more tightly than OR, and OR is for one tag")
        return alternatives

    def _as_condition(self, expression: _Expression) -> _Condition:
        if not isinstance(expression, list):
            raise _refusal("a condition that compares nothing")
        return expression

    def _comparison(self) -> _Expression:
        left = self._sum()
        operator = self._scanner.accept(*_MIRRORED)
        if not operator:
            return left
        match left, self._sum():
            case _Name() as name, str() | WrittenTime() as value:
                return [[_Comparison(name, operator, value)]]
            case str() | WrittenTime() as value, _Name() as name:
                return [[_Comparison(name, _MIRRORED[operator], value)]]
        raise _refusal(
            "a comparison that is not between a name and a value",
            "a value has single quotes, and a name has double quotes or none",
            "write it like \"host\" = 'a'",
        )

    def _sum(self) -> _Expression:
        scanner, result = self._scanner, self._operand()
        while sign := scanner.accept("+", "-"):
            # A date without quotes is a subtraction, so "time > 2026-01-05" would cover everything since 1970.
            if scanner.next.kind != "duration" or not isinstance(result, str | WrittenTime):
                raise _refusal("this arithmetic", "only a duration can be added to a time or subtracted", TIME_REMEDY)
            offset = scanner.duration() if sign == "+" else -scanner.duration()
            time = _to_time(result)
            result = WrittenTime(time.nanoseconds + offset, time.spelling)
        return result

    def _operand(self) -> _Expression:
        scanner = self._scanner
        if scanner.accept("("):
            enclosed = self._disjunction(until=")")
            scanner.expect(")")
            return enclosed
        if scanner.next.kind == "string":
            return scanner.expect("string")
        if scanner.next.kind == "identifier":
            return self._name_or_now()
        sign = -1 if scanner.accept("-") else 1
        self._require("integer", "duration")
        if scanner.next.kind == "integer":
            return WrittenTime(sign * scanner.integer(), Spelling.NUMBER)
        return WrittenTime(sign * scanner.duration(), Spelling.DURATION)

    def _name_or_now(self) -> _Name | WrittenTime:
        scanner = self._scanner
        name = scanner.identifier()
        if scanner.accept("("):
            if name != "now" or not scanner.accept(")"):
                raise _refusal(f"the call {name}(…)")
            return WrittenTime(self._now, Spelling.DATE)
        has_type = bool(scanner.accept("::"))
        if has_type and not scanner.accept("TAG"):
            raise _refusal(f"the field {name!r}")
        return _Name(name, is_marked_as_tag=has_type)

    def _require(self, *kinds: str) -> None:
        """The statement is valid InfluxQL, so another token is not a syntax error."""
        if self._scanner.next.kind not in kinds:
            raise _refusal(f"a condition with {self._scanner.next.value}")


# --- The meaning


def _find_tag_value(comparison: _Comparison) -> str:
    name, operator, value = comparison
    shown = quote_identifier(name.text)
    if name.text == "_name":
        raise _refusal(shown, "InfluxDB takes it for the measurement", "name the measurement after FROM")
    if not name.text:
        raise _refusal("a tag without a name")
    if not isinstance(value, str):
        is_number = value.spelling is Spelling.NUMBER
        remedy = f"if that is a tag, write {shown} = '{value.nanoseconds}'" if is_number else _CONDITION_REMEDY
        raise _refusal(f"a comparison of {shown} with a number", remedy=remedy)
    if operator != "=":
        raise _refusal(f"a comparison of {shown} with {operator}")
    if not value and not name.is_marked_as_tag:
        raise _refusal(
            f"{shown} = ''",
            "if that is a field or is misspelled, no series has such a tag, and all would be deleted",
            f"to delete the series without this tag, write {shown}::tag = ''",
        )
    return value


def _find_bound(comparison: _Comparison) -> _Bound:
    name, operator, value = comparison
    looks_like_tag = name.text != "time" and operator == "=" and isinstance(value, str)
    if name.is_marked_as_tag or looks_like_tag:
        remedy = "select the series by other tags, or write just time, in lower case, for the time"
        raise _refusal(f"a tag with the name {name.text}", "InfluxDB takes it for the time", remedy)
    time = _to_time(value)
    start, end = MIN_TIME, MAX_TIME
    if operator in ("=", ">=", ">"):
        start = time.nanoseconds + 1 if operator == ">" else time.nanoseconds
    if operator in ("=", "<=", "<"):
        end = time.nanoseconds if operator == "<" else time.nanoseconds + 1
    return _Bound(_clamp(start), _clamp(end), time)


def _clamp(time: int) -> int:
    return max(MIN_TIME, min(time, MAX_TIME))


def _add_bounds(scope: DeletionScope, bounds: list[_Bound], has_groups_before: Callable[[int], bool]) -> None:
    lower = max(bounds, key=lambda bound: bound.start)
    upper = min(bounds, key=lambda bound: bound.end)
    scope.start, scope.end = lower.start, upper.end
    _refuse_seconds(scope.start)
    _refuse_seconds(scope.end)
    if scope.start > MIN_TIME:
        check_start(lower.time, scope.end)
    has_doubtful_end = scope.end < MAX_TIME and upper.time.is_doubtful
    if has_doubtful_end and not has_groups_before(scope.end):
        raise make_end_refusal(upper.time)


def _to_time(value: str | WrittenTime) -> WrittenTime:
    if isinstance(value, str):
        return WrittenTime(_parse_date(value), Spelling.DATE)
    if value.nanoseconds not in _INT64:
        raise _refusal(f"the time {value.nanoseconds}", "times range from the year 1677 to 2262", TIME_REMEDY)
    return value


def _parse_date(text: str) -> int:
    if not _DATE.match(text):  # `parse_time` would take '2026' for nanoseconds.
        raise _refusal(f"the time {text!r}", "a time in quotes begins with a date", TIME_REMEDY)
    try:
        return parse_time(text + "Z" if _WITHOUT_ZONE.fullmatch(text) else text, now=0)
    except InvalidTime as error:
        error.remedy = TIME_REMEDY
        raise


def _refuse_seconds(bound: int) -> None:
    """The node refuses such a time too, but only after the earlier statements of the query have deleted."""
    try:
        to_time(bound)
    except InvalidTime:
        rule = "a number without a unit is nanoseconds, and this one looks like seconds"
        raise _refusal(f"the time {format_time(bound)}", rule, TIME_REMEDY) from None


def _refusal(what: str, rule: str = _CONDITION_RULE, remedy: str = _CONDITION_REMEDY) -> InvalidQuery:
    return InvalidQuery(f"cannot delete by {what}", value=what, rule=rule, remedy=remedy)
