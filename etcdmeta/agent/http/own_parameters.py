"""``dry_run`` and ``min_copies``, which InfluxDB does not have. A database that ignored them would do harm silently.

So before the agent forwards one, the database must refuse an invalid value of it, in a request that asks for nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from aiohttp import web

from etcdmeta.agent.http.forward import DataForwarder
from etcdmeta.errors import InvalidInput, Unavailable

_HARMLESS = {"dry_run": ("false",), "min_copies": ("", "1")}
"""The values that a database may ignore."""


async def require_known(
    forwarder: DataForwarder, request: web.Request, path: str, parameters: Mapping[str, str]
) -> None:
    """For a write or deletion. Raises `InvalidInput` or `Unavailable` unless the database knows its parameters.

    It asks each time, because another program can have taken the database's address.
    """
    common = {name: parameters[name] for name in ("db", "u", "p") if name in parameters}
    for name, harmless in _HARMLESS.items():
        if (value := parameters.get(name)) is None or value in harmless:
            continue
        if not common.get("db"):
            raise InvalidInput("database is required", remedy="add ?db=NAME")
        status, refusal = await forwarder.try_out(request, path, {**common, name: "invalid"})
        if status == HTTPStatus.BAD_REQUEST and name.encode() in refusal:
            continue
        if status not in (HTTPStatus.OK, HTTPStatus.NO_CONTENT, HTTPStatus.BAD_REQUEST):
            raise Unavailable(
                f"cannot tell whether the database at --data-url knows {name}: it answers a test with {status}",
                value=status,
                remedy="check the database, and send the request again",
            )
        kind = InvalidInput if path == "/query" else Unavailable  # Collectors discard their points after 4xx.
        raise kind(
            f"the database at --data-url would ignore {name}={value}, so the request was not sent to it",
            value=name,
            rule=f"{name} is a parameter of the reference node",
            remedy="leave it out only if you accept what the request does without it",
        )
