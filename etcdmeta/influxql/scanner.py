"""Splits InfluxQL into tokens, and writes names and values as InfluxDB does."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal
from typing import Final, NamedTuple

from etcdmeta.errors import InvalidDuration, InvalidQuery, MessageTooLarge
from etcdmeta.model.durations import Duration
from etcdmeta.model.names import mask_destination

REDACTED: Final = "[REDACTED]"
KEYWORDS: Final = frozenset(
    """ALL ALTER ANALYZE AND ANY AS ASC BEGIN BY CARDINALITY CONTINUOUS CREATE DATABASE DATABASES DEFAULT DELETE DESC
    DESTINATIONS DIAGNOSTICS DISTINCT DROP DURATION END EVERY EXACT EXPLAIN FALSE FIELD FOR FROM GRANT GRANTS GROUP
    GROUPS IN INF INSERT INTO KEY KEYS KILL LIMIT MEASUREMENT MEASUREMENTS NAME OFFSET ON OR ORDER PASSWORD POLICIES
    POLICY PRIVILEGES QUERIES QUERY READ REPLICATION RESAMPLE RETENTION REVOKE SELECT SERIES SET SHARD SHARDS SHOW
    SLIMIT SOFFSET STATS SUBSCRIPTION SUBSCRIPTIONS TAG TO TRUE USER USERS VALUES WHERE WITH WRITE
    """.split()  # noqa: SIM905 - a list would take 80 lines
)
_QUOTED: Final = KEYWORDS | {"FUTURE", "PAST", "VERBOSE"}
"""With the keywords of InfluxDB 1.11 and 1.12, which are names here."""

MAX_NESTING: Final = 100
"""Levels of parentheses. The parser recurses only at these, with up to six frames for each."""

_WORD: Final = "[A-Za-z_][A-Za-z0-9_]*"
# Before Python 3.11.5, a possessive repeat can keep the text of its last, failed try. An atomic group prevents that.
_SPACE: Final = re.compile(r"(?>[ \t\n]+|--[^\n]*|/\*.*?\*/)*+", re.DOTALL)
_TOKEN: Final = re.compile(
    rf"""(?P<word>{_WORD})
    | (?P<quoted>(?P<quote>["'])(?P<content>(?>[^\\\n"']++|\\[n\\"']|(?!(?P=quote))["'])*+)
        (?P<close>(?P=quote)|\\.)?)
    | (?P<number>[0-9]+\.[0-9]*|\.[0-9]+)
    | (?P<duration>[0-9]+[A-Za-zµ][A-Za-zµ0-9]*)
    | (?P<integer>[0-9]+)
    | (?P<parameter>\$\w+)
    | (?P<ILLEGAL>/\*)
    | (?P<EOF>\Z)
    | =~ | !~ | != | <> | <= | >= | :: | .""",
    re.VERBOSE,
)
_REGEX: Final = re.compile(r"/(?:\\/|[^/\n])*+/")
_ESCAPES: Final = (("\\\\", "\0"), ("\\n", "\n"), ('\\"', '"'), ("\\'", "'"), ("\0", "\\"))
"""In the order of their replacement. NUL, which no query has, stands for a backslash meanwhile."""
_MAX_MASKED_CHARACTERS: Final = 2**16
"""An error hides a longer token whole, because finding the secrets in it can take much memory."""
_TYPED_EXAMPLES: Final = {"duration": '"1d"', "identifier": '"name"', "integer": "1", "string": '"text"'}


class Token(NamedTuple):
    """A token. ``offset`` is the position that InfluxDB reports for it, which is not always its first character.

    ``kind`` is a keyword in upper case, a symbol, ``identifier``, ``string``, ``integer``, ``number``, ``duration``,
    ``regex`` (only of a parameter), ``EOF`` or ``ILLEGAL``. ``parameter``: the name of the one that it stands for.
    """

    kind: str
    value: str
    offset: int
    parameter: str = ""


class QueryLimits(NamedTuple):
    """They bound the memory and the time that a server spends on a client's query."""

    tokens: int | None = None
    token_characters: int | None = None
    """Of one token, or of the value of a parameter."""
    repeated_characters: int | None = None
    """What parameters add to the query by being used more than once."""


_NO_LIMITS: Final = QueryLimits()


class Scanner:
    """Reads tokens one by one. ``next`` is the first one that is not consumed yet. Methods raise `InvalidQuery`."""

    def __init__(self, text: str, parameters: Mapping[str, object], limits: QueryLimits = _NO_LIMITS) -> None:
        """Beyond the ``limits``, the methods raise `MessageTooLarge`."""
        self.hides_tokens = False
        """Whether errors must not show the text, because it may be part of a password."""
        self.last_comment = ""
        """The latest text between two tokens that has two hyphens, as a comment up to the end of its line does."""
        self._limits = limits
        self._tokens = 0
        self._repeated = 0
        self._used_parameters: set[str] = set()
        self._text = _check_text(text.replace("\r\n", "\n").replace("\r", "\n"))
        self._parameters = parameters
        self._start = self._end = self._depth = 0
        self.previous = self.next = self._scan()

    def accept(self, *kinds: str) -> str:
        """Consumes the next token if it has one of these kinds. Returns its kind, otherwise an empty string."""
        if self.next.kind not in kinds:
            return ""
        self._count_token()
        self._depth += (self.next.kind == "(") - (self.next.kind == ")")
        if self._depth > MAX_NESTING:
            raise self.error(f"too many nested parentheses (the limit is {MAX_NESTING})", self.next)
        self.previous, self.next = self.next, self._scan()
        return self.previous.kind

    def accept_word(self, word: str) -> bool:
        """Like `accept`, for a word in upper case that is not reserved."""
        return self.next.value.upper() == word and bool(self.accept("identifier"))

    def accept_regex(self) -> str:
        """Consumes ``/…/`` and returns it. Only the parser knows whether a slash can begin one, or is a division."""
        if self.accept("regex"):
            return self.previous.value
        if self.next.kind != "/":
            return ""
        match = _REGEX.match(self._text, self._start)
        if match is None:
            raise self.error("bad regex", self.next)
        self._end = match.end()
        self.accept("/")
        return match[0]

    def expect(self, *kinds: str) -> str:
        """Consumes a token that must have one of these kinds, and returns its value."""
        if not self.accept(*kinds):
            raise self.unexpected(*kinds)
        return self.previous.value

    def after(self, *keywords: str) -> Scanner:
        """Consumes these keywords in order: ``scanner.after("ON").identifier()``."""
        for keyword in keywords:
            self.expect(keyword)
        return self

    def identifier(self) -> str:
        return self.expect("identifier")

    def integer(self, low: int = 0, high: int = 2**64 - 1) -> int:
        digits = self.expect("integer")
        if len(digits) > 20 or not low <= int(digits) <= high:
            raise self.error(f"invalid value {digits}: must be {low} <= n <= {high}", self.previous)
        return int(digits)

    def duration(self) -> Duration:
        text = self.accept("INF") or self.expect("duration")
        try:
            return Duration.parse(text)
        except InvalidDuration:
            raise self.error("invalid duration", self.previous) from None

    def unexpected(self, *expected: str, found: Token | None = None) -> InvalidQuery:
        """The error for a token, by default the next one, that is none of the expected ones."""
        found = found or self.next
        is_hidden = (self.hides_tokens and found.kind != "EOF") or len(found.value) > _MAX_MASKED_CHARACTERS
        shown = REDACTED if is_hidden else mask_destination(found.value)[:255]
        hint = ""
        wanted = next((kind for kind in expected if kind in _TYPED_EXAMPLES), None)
        if found.parameter and wanted and not self.hides_tokens:
            name = found.parameter[:255]
            hint = f'; ${name} has another type: pass it like {{"{name}": {{"{wanted}": {_TYPED_EXAMPLES[wanted]}}}}}'
        return self.error(f"found {shown}, expected {', '.join(expected)}", found, hint)

    def error(self, problem: str, token: Token | None = None, hint: str = "") -> InvalidQuery:
        if token is not None:
            line = self._text.count("\n", 0, token.offset) + 1
            column = token.offset - self._text.rfind("\n", 0, token.offset)
            problem += f" at line {line}, char {column}"
        return InvalidQuery(f"error parsing query: {problem}{hint}")

    def _count_token(self) -> None:
        self._tokens += 1
        if _exceeds(self._tokens, self._limits.tokens):
            rule = f"the limit is {self._limits.tokens:,} words, values and signs"
            raise MessageTooLarge("the query is too long", rule=rule, remedy="split it")

    def _check_length(self, characters: int) -> None:
        if _exceeds(characters, self._limits.token_characters):
            raise MessageTooLarge(
                f"a name or value in the query has {characters:,} characters",
                value=characters,
                rule=f"the limit is {self._limits.token_characters:,}",
                remedy="check its quotes, or select by shorter ones",
            )

    def _count_parameter(self, token: Token) -> None:
        self._check_length(len(token.value))
        if token.parameter in self._used_parameters:
            self._repeated += len(token.value)
        self._used_parameters.add(token.parameter)
        if _exceeds(self._repeated, self._limits.repeated_characters):
            rule = f"parameters that are used more than once may add {self._limits.repeated_characters:,} characters"
            raise MessageTooLarge("the query is too long with its parameters", rule=rule, remedy="split it")

    def _scan(self) -> Token:
        space = _SPACE.match(self._text, self._end)
        assert space  # Both patterns match everywhere.
        match = _TOKEN.match(self._text, space.end())
        assert match
        self._check_length(match.end() - match.start())
        if "--" in space[0]:
            self.last_comment = space[0]
        last = self._text[self._start : self._end]
        self._start, self._end = match.span()
        kind, text, start = match.lastgroup, match[0], self._start
        match kind:
            case "word" if text.upper() in KEYWORDS:
                return Token(text.upper(), text.upper(), start)
            case "word":
                return Token("identifier", text, start)
            case "quoted":
                return _unquote(match)
            case "parameter":
                token = self._bind(text[1:], start)._replace(parameter=text[1:])
                self._count_parameter(token)
                return token
            case "EOF":  # InfluxDB has read one character too many after a word
                return Token(kind, kind, start + bool(re.fullmatch(_WORD, last) and self._text.endswith(last)))
            case "ILLEGAL":
                return Token(kind, kind, start)
        return Token(kind or text, text, start)

    def _bind(self, name: str, offset: int) -> Token:
        match self._parameters.get(name):
            case dict(typed) if len(typed) != 1:
                pass
            case bool(value) | {"boolean": bool(value)}:
                return Token(str(value).upper(), str(value).upper(), offset)
            case dict(typed) if any(isinstance(value, bool) for value in typed.values()):
                pass
            case int(value) | {"int": int(value)} | {"integer": int(value)}:
                return Token("integer", str(value), offset)
            case float(number) | {"float": int() | float() as number} | {"number": int() | float() as number} if (
                Decimal(number).is_finite()
            ):
                return Token("number", repr(number), offset)
            case str(value) | {"string": str(value)}:
                return Token("string", _check_text(value), offset)
            case {"duration": str(value)} if value[:1].isdecimal() and value[-1].isalpha():
                return Token("duration", _check_text(value), offset)
            case {"duration": int(value)} if value >= 0:
                return Token("duration", f"{value}ns", offset)
            case {"regex": str(value)} if not value.startswith("*"):  # invalid, and /* would begin a comment
                return Token("regex", _quote_regex(_check_text(value)), offset)
            case {"identifier": str(value)} | {"ident": str(value)}:
                return Token("identifier", _check_text(value), offset)
        problem = "unable to bind parameter" if name in self._parameters else "missing parameter"
        raise self.error(f"{problem}: {REDACTED if self.hides_tokens else name}")


def _exceeds(amount: int, limit: int | None) -> bool:
    return limit is not None and amount > limit


def _unquote(match: re.Match[str]) -> Token:
    value = match["content"]
    for escape, character in _ESCAPES:
        value = value.replace(escape, character)
    before = max(0, match.start() - 1)
    match match["close"]:
        case '"':
            return Token("identifier", value, match.start())
        case "'":
            return Token("string", value, before)
        case None:
            return Token("ILLEGAL", value, before)
    return Token("ILLEGAL", match["close"], match.end() - 1)  # an unknown escape sequence


def _check_text(text: str) -> str:
    if re.search(r"[\0\r\ud800-\udfff]", text):
        raise InvalidQuery(
            "error parsing query: invalid character", rule="text is UTF-8 without NUL; a parameter has no CR"
        )
    return text


def quote_identifier(name: str) -> str:
    """A name, in double quotes if it needs them."""
    return name if re.fullmatch(_WORD, name) and name.upper() not in _QUOTED else _quote(name, '"')


def quote_string(text: str) -> str:
    return _quote(text, "'")


def _quote_regex(pattern: str) -> str:
    """Only slashes are escaped, so a backslash at the end needs an empty group between it and the closing slash."""
    return "/" + pattern.replace("/", "\\/").replace("\n", "\\n") + "(?:)" * pattern.endswith("\\") + "/"


def _quote(text: str, quote: str) -> str:
    return quote + text.replace("\\", "\\\\").replace("\n", "\\n").replace(quote, "\\" + quote) + quote


def format_duration(duration: Duration) -> str:
    return duration.influxql() if duration else "0s"


def format_number(text: str) -> str:
    """With three decimals, as InfluxDB writes it, unless that would change the value."""
    number = Decimal(text)
    return f"{number:.3f}" if Decimal(f"{number:.3f}") == number else f"{number:f}"
