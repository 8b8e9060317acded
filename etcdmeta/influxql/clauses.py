"""Parses ``SELECT`` and the other statements about data. etcdmeta does not execute them, so it builds no tree.

The result is the statement in InfluxDB's canonical form, and the measurements that it reads and writes. A continuous
query is stored in this form, with full names. An agent also forwards this form, not the client's text, so that the
database cannot find more in a statement than what was authorized.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from typing import Final, NamedTuple

from etcdmeta.influxql.scanner import Scanner, format_duration, format_number, quote_identifier, quote_string
from etcdmeta.model.durations import Duration

_OPERATORS: Final = ("+", "-", "*", "/", "%", "&", "|", "^", "AND", "OR", "=", "!=", "<>", "<", "<=", ">", ">=")
_MATCHES: Final = ("=~", "!~")
_TYPES: Final = ("float", "integer", "unsigned", "string", "boolean", "field", "tag")


class Measurement(NamedTuple):
    """A measurement in a statement. ``database`` and ``policy`` may be empty. ``name`` is InfluxQL, such as a regex."""

    database: str
    policy: str
    name: str
    is_target: bool

    def __str__(self) -> str:
        policy = self.policy and quote_identifier(self.policy)
        if self.database:
            return f"{quote_identifier(self.database)}.{policy}.{self.name}"
        return f"{policy}.{self.name}" if policy else self.name


class ClauseParser:
    """Parses the clauses of one statement, and appends their canonical form to ``parts``."""

    def __init__(self, scanner: Scanner, head: str = "") -> None:
        self.parts: list[str | Measurement] = [head]
        self.is_aggregate = False
        """Whether the selected fields call a function."""
        self.interval = Duration(0)
        """That of ``GROUP BY time(…)``."""
        self._scanner = scanner
        self._has_call = False

    @property
    def text(self) -> str:
        return "".join(map(str, self.parts))

    @property
    def measurements(self) -> list[Measurement]:
        return [part for part in self.parts if isinstance(part, Measurement)]

    def select(self, *, needs_target: bool = False) -> None:
        """What follows ``SELECT``."""
        scanner = self._scanner
        self.parts.append(f"SELECT {self._list(self._field)}")
        self.is_aggregate = self._has_call
        if needs_target or scanner.next.kind == "INTO":
            scanner.expect("INTO")
            self.parts += [" INTO ", self._measurement(is_target=True)]
        scanner.expect("FROM")
        self._sources()
        self._filters()

    def scope(self) -> str | None:
        """What follows ``SHOW TAG KEYS`` and the like. Returns the database after ``ON``, if any.

        None stands for ``SHOW MEASUREMENTS ON *``.
        """
        scanner = self._scanner
        database: str | None = ""
        self.parts += [f" {word}" for word in ("EXACT", "CARDINALITY") if scanner.accept(word)]
        if scanner.accept("ON"):
            has_wildcards = self.parts[0] == "SHOW MEASUREMENTS"
            database = None if has_wildcards and scanner.accept("*") else scanner.identifier()
            self.parts.append(f" ON {'*' if database is None else quote_identifier(database)}")
            if has_wildcards and scanner.accept("."):
                self.parts.append("." + (scanner.accept("*") or self._name()))
        if scanner.accept("FROM"):
            self._sources()
        if scanner.accept("WITH"):
            subject, operator = scanner.expect("KEY", "MEASUREMENT"), scanner.expect("IN", "=", "!=", "<>", *_MATCHES)
            self.parts.append(f" WITH {subject} {operator} ")
            if operator == "IN":
                scanner.expect("(")
                self.parts.append(f"({self._list(self._name)}{scanner.expect(')')}")
            else:
                self.parts.append(self._measurement() if subject != "KEY" else scanner.accept_regex() or self._name())
        self._filters()
        return database

    def deletion(self) -> None:
        """What follows ``DELETE`` or ``DROP SERIES``. With `scope`, a ``LIMIT 0`` would vanish from the text."""
        scanner = self._scanner
        if scanner.next.kind not in ("FROM", "WHERE"):
            raise scanner.unexpected("FROM", "WHERE")
        if scanner.accept("FROM"):
            self._sources()
        if scanner.accept("WHERE"):
            self.parts.append(f" WHERE {self._expression()}")

    def _sources(self) -> None:
        scanner = self._scanner
        self.parts.append(" FROM ")
        while True:
            if scanner.accept("("):
                subquery = ClauseParser(scanner.after("SELECT"), "(")
                subquery.select()
                self.parts += [*subquery.parts, scanner.expect(")")]
            else:
                self.parts.append(self._measurement())
            if not scanner.accept(","):
                return
            self.parts.append(", ")

    def _measurement(self, *, is_target: bool = False) -> Measurement:
        scanner = self._scanner
        prefix: list[str] = []
        while not (name := "" if is_target else scanner.accept_regex()):
            if is_target and prefix and scanner.accept(":"):
                name = ":" + scanner.expect("MEASUREMENT")
                break
            segment = "" if len(prefix) == 1 and scanner.next.kind == "." else scanner.identifier()
            if len(prefix) == 2 or not scanner.accept("."):
                name = quote_identifier(segment)
                break
            prefix.append(segment)
        database, policy = ["", "", *prefix][-2:]
        return Measurement(database, policy, name, is_target)

    def _filters(self) -> None:
        scanner, write = self._scanner, self.parts.append
        if scanner.accept("WHERE"):
            write(f" WHERE {self._expression()}")
        if scanner.accept("GROUP"):
            scanner.expect("BY")
            write(f" GROUP BY {self._list(self._argument)}")
        if scanner.accept_word("FILL") and (fill := self._fill()) != "null":
            write(f" fill({fill})")
        if scanner.accept("ORDER"):
            direction = scanner.after("BY").accept("ASC", "DESC")
            if not direction and scanner.identifier() != "time":
                raise scanner.error("only ORDER BY time supported at this time")
            write(" ORDER BY " + (direction or f"time {scanner.accept('ASC', 'DESC') or 'ASC'}"))
        for keyword in ("LIMIT", "OFFSET", "SLIMIT", "SOFFSET"):
            if scanner.accept(keyword) and (number := scanner.integer()):
                write(f" {keyword} {number}")
        if scanner.accept_word("TZ"):
            write(f" TZ({quote_string(scanner.after('(').expect('string'))}{scanner.expect(')')}")

    def _fill(self) -> str:
        scanner = self._scanner.after("(")
        sign = scanner.accept("-")
        if scanner.accept("integer", "number"):
            value = sign + f"{Decimal(scanner.previous.value):f}"
            value = value.rstrip("0").removesuffix(".") if "." in value else value
        elif not sign and scanner.next.value in ("null", "none", "previous", "linear"):
            value = scanner.identifier()
        else:
            raise scanner.error("expected number argument in fill()")
        scanner.expect(")")
        return value

    # --- Expressions. Their parentheses are kept, so the precedence of operators does not matter.

    def _list(self, parse_item: Callable[[], str]) -> str:
        items = [parse_item()]
        while self._scanner.accept(","):
            items.append(parse_item())
        return ", ".join(items)

    def _name(self) -> str:
        return quote_identifier(self._scanner.identifier())

    def _field(self) -> str:
        return self._argument() + (f" AS {self._name()}" if self._scanner.accept("AS") else "")

    def _argument(self) -> str:
        return self._scanner.accept_regex() or self._expression()

    def _expression(self) -> str:
        scanner, words = self._scanner, [self._signed()]
        while operator := scanner.accept(*_OPERATORS, *_MATCHES):
            if operator in _MATCHES:
                words += [operator, scanner.accept_regex() or scanner.expect("regex")]
            else:
                words += ["!=" if operator == "<>" else operator, self._signed(operator)]
        return " ".join(words)

    def _signed(self, operator: str = "") -> str:
        """InfluxDB writes ``-v`` as ``-1 * v``. That would change the result after some operators."""
        if not self._scanner.accept("+", "-"):
            return self._operand()
        sign = self._scanner.previous.kind.strip("+")
        is_literal = self._scanner.next.kind in ("integer", "number", "duration")
        operand = self._operand()
        if operand.startswith("-"):  # a negative parameter; two hyphens would begin a comment
            return operand.removeprefix(sign)
        return sign + operand if is_literal or operator in ("/", "%", "&") else f"{sign}1 * {operand}"

    def _operand(self) -> str:
        scanner = self._scanner
        if scanner.next.kind == "duration":
            return format_duration(scanner.duration())
        kind = scanner.accept("(", "*", "identifier", "DISTINCT", "string", "number", "integer", "TRUE", "FALSE")
        value = scanner.previous.value
        match kind:
            case "(":
                return f"({self._expression()}{scanner.expect(')')}"
            case "identifier" | "DISTINCT" if scanner.accept("("):
                return self._call(value.lower())
            case "identifier":
                while scanner.accept("."):
                    value += "." + scanner.identifier()
                return quote_identifier(value) + self._type()
            case "*":
                return value + self._type()
            case "DISTINCT":
                return f"DISTINCT {self._name()}"
            case "string":
                return quote_string(value)
            case "number":
                return format_number(value)
            case "":
                raise scanner.unexpected("identifier", "string", "number", "bool")
        return value.lower()

    def _call(self, name: str) -> str:
        scanner, first = self._scanner, self._scanner.next
        self._has_call = True
        arguments = "" if first.kind == ")" else self._list(self._argument)
        if name == "time" and first.kind == "duration":
            self.interval = Duration.parse(first.value)
        return f"{name if name == 'distinct' else quote_identifier(name)}({arguments}{scanner.expect(')')}"

    def _type(self) -> str:
        scanner = self._scanner
        if not scanner.accept("::"):
            return ""
        if scanner.next.value.lower() not in _TYPES:
            raise scanner.unexpected(*_TYPES)
        return "::" + scanner.expect("identifier", "FIELD", "TAG").lower()
