"""``/api/v2/write``, which the clients of InfluxDB 2 use. As in InfluxDB 1.8, it is ``/write`` by other parameters."""

from __future__ import annotations

import re
from collections.abc import Mapping

from aiohttp import web

from etcdmeta.errors import DatabaseNotFound, InvalidInput

WRITE_PATH = "/write"
WRITE_V2_PATH = "/api/v2/write"
_PRECISIONS = {"ns": "ns", "us": "u", "ms": "ms", "s": "s"}
"""Their names at ``/write``, where InfluxDB 1.6 would take ``us`` for nanoseconds."""
_LIKE_DRY_RUN = re.compile(r"-*dry[-_ ]?run", re.IGNORECASE)


def find_dry_run(parameters: Mapping[str, str]) -> list[str]:
    """The names that ask for a dry run, in any spelling, such as that of the command line."""
    return [name for name, value in parameters.items() if _LIKE_DRY_RUN.fullmatch(name) and value != "false"]


def get_write_parameters(request: web.Request) -> dict[str, str]:
    """The parameters of ``/write``, for a request to either path. Raises `InvalidInput` and `DatabaseNotFound`.

    Each name has one value, so that a database gets the one that the agent has checked.
    """
    for name in find_dry_run(request.query):
        raise InvalidInput("a write has no dry run", value=name, remedy=f"to store the points, leave out {name}")
    parameters = dict(request.query)
    if request.path != WRITE_V2_PATH:
        return parameters
    precision = parameters.get("precision") or "ns"
    if precision not in _PRECISIONS:
        raise InvalidInput(f"invalid precision {precision!r}", value=precision, remedy=f"use {', '.join(_PRECISIONS)}")
    bucket = parameters.pop("bucket", "")
    database, _, policy = bucket.partition("/")
    if not database:
        raise DatabaseNotFound(
            f"the bucket {bucket!r} names no database",
            value=bucket,
            rule="a bucket is DATABASE or DATABASE/POLICY",
            remedy="add ?bucket=DATABASE",
        )
    return parameters | {"db": database, "rp": policy, "precision": _PRECISIONS[precision]}
