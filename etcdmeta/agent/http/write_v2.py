"""``/api/v2/write``, which the clients of InfluxDB 2 use. As in InfluxDB 1.8, it is ``/write`` by other parameters."""

from __future__ import annotations

from aiohttp import web

from etcdmeta.errors import DatabaseNotFound, InvalidInput

WRITE_PATH = "/write"
WRITE_V2_PATH = "/api/v2/write"
_PRECISIONS = {"ns": "ns", "us": "u", "ms": "ms", "s": "s"}
"""Their names at ``/write``, where InfluxDB 1.6 would take ``us`` for nanoseconds."""


def get_write_parameters(request: web.Request) -> dict[str, str]:
    """The parameters of ``/write``, for a request to either path. Raises `InvalidInput` and `DatabaseNotFound`.

    Each name has one value, so that a database gets the one that the agent has checked.
    """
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
