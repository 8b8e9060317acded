"""Parses arguments that several commands accept: ``DB.POLICY``, ``key=value`` labels, ids and time ranges."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from etcdmeta.errors import InvalidInput, InvalidName
from etcdmeta.model.names import quote_name
from etcdmeta.model.times import format_time, parse_time, to_time

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import PolicyView, Snapshot

_NAME_PART = r'("(?:[^"\\]|\\.)*"|[^."]+)'
_POLICY = re.compile(rf"{_NAME_PART}(?:\.{_NAME_PART})?")


def parse_policy(text: str) -> tuple[str, str]:
    r"""Parse ``DB.POLICY`` or ``DB`` into (database, policy). Without a policy it is "", which means the default
    policy.

    A part that contains a dot or a quote must be in double quotes, with a backslash before quotes and backslashes.
    Raises InvalidName.
    """
    match = _POLICY.fullmatch(text)
    if match is None:
        raise InvalidName(
            f"{text!r} is not a valid DB.POLICY",
            value=text,
            rule="the names of a database and a policy with a dot between them; a name with a dot needs double quotes",
            remedy="""write 'metrics.autogen', or '"my.db".autogen'""",
        )
    database, policy = (re.sub(r"\\(.)", r"\1", part[1:-1]) if part[:1] == '"' else part for part in match.groups(""))
    return database, policy


def parse_full_policy(text: str) -> tuple[str, str]:
    """Like `parse_policy`, but raises InvalidName if the policy is missing."""
    database, policy = parse_policy(text)
    if not policy:
        raise InvalidName(
            f"the policy is missing in {text!r}", value=text, remedy=f"write {quote_name(database)}.POLICY"
        )
    return database, policy


def select_policies(snapshot: Snapshot, texts: Sequence[str]) -> Iterator[PolicyView]:
    """Yield each policy ``DB.POLICY`` and all policies of each ``DB``; without ``texts``, all policies."""
    if not texts:
        for database in snapshot.databases():
            yield from database.policies()
    for text in texts:
        name, policy = parse_policy(text)
        found = snapshot.database(name)
        yield from [found.policy(policy)] if policy else found.policies()


def parse_labels(labels: Sequence[str]) -> dict[str, str]:
    """Parse labels such as ``zone=a``. Raises InvalidInput."""
    parsed: dict[str, str] = {}
    for label in labels:
        key, equals, value = label.partition("=")
        if not equals or not key:
            raise InvalidInput(f"{label!r} is not a valid label", value=label, remedy="write --label zone=a")
        parsed[key] = value
    return parsed


def parse_id(text: str, what: str) -> int:
    """Parse an id: a decimal number of at most 64 bits. ``what`` names the kind of object. Raises InvalidInput."""
    if text.isascii() and text.isdigit() and int(text) < 2**64:
        return int(text)
    raise InvalidInput(f"{text!r} is not a valid {what} id", value=text, rule="ids are decimal numbers")


def parse_time_argument(text: str) -> int:
    """Parse a time, which may be relative to now, into nanoseconds since 1970. Raises `InvalidTime`."""
    parsed = parse_time(text, now=time.time_ns())
    return to_time(parsed) if text.isdigit() else parsed


def check_time_range(since: int | None, until: int | None) -> None:
    """Raise `InvalidInput` if the range is reversed: an empty result would look as if nothing had happened."""
    if since is not None and until is not None and since > until:
        raise InvalidInput(
            f"--since {format_time(since)} is later than --until {format_time(until)}",
            value=since,
            remedy=f"--since {format_time(until)} --until {format_time(since)}",
        )


def new_random_id() -> int:
    """Return a random id for a new cluster or epoch. It has 63 bits, so that Go programs can read it as signed."""
    return secrets.randbelow(2**63 - 1) + 1
