"""Parses arguments of commands, filters and routes: ``DB.POLICY``, ids and time ranges."""

from __future__ import annotations

import re
import time

from etcdmeta.errors import InvalidInput, InvalidName
from etcdmeta.model.times import format_time, parse_typed_time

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


def parse_id(text: str, what: str) -> int:
    """Parse an id: a decimal number of at most 64 bits. ``what`` names the kind of object. Raises InvalidInput."""
    if text.isascii() and text.isdigit() and len(text) < 100 and int(text) < 2**64:
        return int(text)
    raise InvalidInput(f"{text!r} is not a valid {what} id", value=text, rule="ids are decimal numbers")


def check_shard_id(shard_id: int) -> None:
    """Raise `InvalidInput` if no shard can have this id. That is all that can be checked of a dropped shard."""
    if parse_id(str(shard_id), "shard") == 0:
        raise InvalidInput("0 is not a valid shard id", value=shard_id, rule="ids start at 1")


def parse_time_argument(text: str) -> int:
    """Parse a time, which may be relative to now, into nanoseconds since 1970. Raises `InvalidTime`."""
    return parse_typed_time(text, now=time.time_ns())


def check_time_range(since: int | None, until: int | None) -> None:
    """Raise `InvalidInput` if the range is reversed: an empty result would look as if nothing had happened."""
    if since is not None and until is not None and since > until:
        raise InvalidInput(
            f"--since {format_time(since)} is later than --until {format_time(until)}",
            value=since,
            remedy=f"--since {format_time(until)} --until {format_time(since)}",
        )
