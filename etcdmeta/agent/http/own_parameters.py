"""``dry_run`` and ``min_copies``, which InfluxDB does not have. A database that ignored them would do harm silently.

So before the agent forwards one, the database must show that it knows it, in a request that changes nothing anywhere.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

from aiohttp import web

from etcdmeta.agent.http.forward import DataForwarder
from etcdmeta.errors import InvalidInput, Unavailable


class _Trial(NamedTuple):
    """``harmless``: the values that a database may ignore. ``proof``: what it answers only if it knows the name."""

    harmless: tuple[str, ...]
    path: str
    parameters: Mapping[str, str]
    proof: bytes


_NO_POINTS = "DELETE FROM etcdmeta_test WHERE host = 'a' AND time >= 1767225600000000001 AND time < 1767225600000000001"
_TRIALS = {
    "dry_run": _Trial(("false",), "/query", {"q": _NO_POINTS, "dry_run": "true"}, b'"would_delete"'),
    "min_copies": _Trial(("", "1"), "/write", {"min_copies": "0"}, b"min_copies"),
}


async def require_known(forwarder: DataForwarder, request: web.Request, parameters: Mapping[str, str]) -> None:
    """For a write or deletion. Raises `InvalidInput` or `Unavailable` unless the database knows its parameters.

    It asks each time, because another program can have taken the database's address.
    """
    common = {name: parameters[name] for name in ("db", "u", "p") if name in parameters}
    for name, trial in _TRIALS.items():
        if (value := parameters.get(name)) is None or value in trial.harmless:
            continue
        if not common.get("db"):
            raise InvalidInput("database is required", remedy="add ?db=NAME")
        status, answer = await forwarder.try_out(request, trial.path, {**common, **trial.parameters})
        if trial.proof in answer:
            continue
        if status not in (HTTPStatus.OK, HTTPStatus.NO_CONTENT, HTTPStatus.BAD_REQUEST):
            raise Unavailable(
                f"cannot tell whether the database at --data-url knows {name}: it answers a test with {status}",
                value=status,
                remedy="check the database, and send the request again",
            )
        kind = InvalidInput if request.path == "/query" else Unavailable  # Collectors discard their points after 4xx.
        raise kind(
            f"the database at --data-url would ignore {name}={value}, so the request was not sent to it",
            value=name,
            rule=f"{name} is a parameter of the reference node",
            remedy="leave it out only if you accept what the request does without it",
        )
