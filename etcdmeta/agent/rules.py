"""`Rules`: patterns for the names in certificates, and the rights that they give.

The names of a certificate are its common name and all its alternative names (DNS, IP, URI, email).

The rights to execute and to join each include the right to read. Neither includes the other: the commands ``join node``
and ``add node``, which an operator sends with ``etcdmeta node join``, require both, because they add a node to the
cluster. All other commands require only the right to execute, including the repairs after a restore of etcd.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Self

from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.model.names import split_list

ANY_NAME = "*"
"""The pattern that matches every client, even one without a certificate if there is no client authority."""


def check_pattern(pattern: str) -> str:
    """Returns the pattern. Raises `ConfigurationInvalid` if it is not valid."""
    if not pattern or "**" in pattern or not pattern.isprintable() or set(pattern) & set(" ,"):
        raise ConfigurationInvalid(
            f"invalid pattern for certificate names: {pattern!r}",
            value=pattern,
            rule="a pattern is a name in which * stands for one or more characters except . / : @, "
            "for example *.db.example or node-*.db.example; a single * matches every client",
            remedy="separate several patterns with commas",
        )
    return pattern


def matches(pattern: str, name: str) -> bool:
    """Whether a pattern matches a name in a certificate, with the wildcard ``*`` as in TLS.

    The pattern must match the whole name; case does not matter (RFC 4343). ``*.db.example`` matches ``a.db.example``,
    but neither ``db.example`` nor ``a.b.db.example`` (RFC 6125, 6.4.3). URIs and email addresses follow the same rules.
    """
    expression = "[^./:@]+".join(map(re.escape, pattern.split("*")))
    return pattern == ANY_NAME or re.fullmatch(expression, name, re.IGNORECASE) is not None


class Right(Enum):
    """A right that a client can have. The value is used in messages and in the name of the option ``--allow-…``."""

    READ = "read"
    EXECUTE = "execute"
    JOIN = "join"


@dataclass(frozen=True, slots=True)
class Rules:
    """Patterns for the names of the clients that have each right.

    By default there are none. Then only the certificates of nodes and of the cluster's users get anything;
    `etcdmeta help access` says what.
    """

    read: tuple[str, ...] = ()
    execute: tuple[str, ...] = ()
    join: tuple[str, ...] = ()

    @classmethod
    def parse(cls, *, read: Iterable[str] = (), execute: Iterable[str] = (), join: Iterable[str] = ()) -> Self:
        """Parses the patterns; one text can contain several, separated by commas. Raises `ConfigurationInvalid`."""
        return cls(_parse_patterns(read), _parse_patterns(execute), _parse_patterns(join))

    def __bool__(self) -> bool:
        return bool(self.read or self.execute or self.join)

    def patterns_for(self, right: Right) -> tuple[str, ...]:
        """All patterns that grant a right, including those for other rights that include it."""
        if right is Right.READ:
            return (*self.read, *self.execute, *self.join)
        return self.execute if right is Right.EXECUTE else self.join

    def allows(self, right: Right, names: Sequence[str]) -> bool:
        """Whether a rule gives the right to a certificate of the cluster's authority with these names."""
        patterns = self.patterns_for(right)
        return ANY_NAME in patterns or any(matches(pattern, name) for pattern in patterns for name in names)


def _parse_patterns(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(check_pattern(part) for text in texts for part in split_list(text))
