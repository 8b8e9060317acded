"""The requests and answers of InfluxDB's ``/query``, for an agent's HTTP port and for the reference node."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from urllib.parse import unquote

from aiohttp import web
from aiohttp.http import HttpProcessingError

from etcdmeta.agent.http.body import decompress_request
from etcdmeta.agent.http.server import IDLE_TIMEOUT_SECONDS
from etcdmeta.errors import InvalidInput, UnreadableRequest
from etcdmeta.influxql.parser import parse_query
from etcdmeta.influxql.results import StatementResult, format_csv, format_json, result_to_dict
from etcdmeta.influxql.statements import Statement
from etcdmeta.reading import decode_text

MAX_STATEMENTS = 1000
"""In one request. Their results are in memory together."""
NOT_EXECUTED = "not executed"
"""The error of the statements after one that has failed."""


async def read_form(request: web.Request) -> dict[str, str]:
    """The parameters in URL and body. Those in the body win; they may be files, as with ``curl -F q=@file``."""
    form = dict(request.query)
    await decompress_request(request)
    try:
        async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
            body = await request.post()
        # aiohttp replaces what it cannot decode, which would store another name or password.
        unquote(request.rel_url.raw_query_string, errors="strict")
        if body and request.content_type != "multipart/form-data":
            unquote(await request.text(), request.charset or "utf-8", "strict")
        for name, field in dict(body).items():
            value = field.file.read() if isinstance(field, web.FileField) else field
            form[name] = value.removeprefix("\ufeff") if isinstance(value, str) else decode_text(bytes(value))
    except (OSError, ValueError, LookupError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
        raise UnreadableRequest(  # without the error's text, which may contain a password
            "cannot read the request",
            rule=f"parameters are UTF-8; the body is a form and arrives within {IDLE_TIMEOUT_SECONDS:g} s",
        ) from None
    return form


def parse_form(form: Mapping[str, str], max_tokens: int | None = None) -> list[Statement]:
    """The statements in ``q``, with the values in ``params``. Raises `InvalidInput`."""
    text = form.get("q", "").strip()
    if not text:
        raise InvalidInput('missing required parameter "q"')
    try:
        parameters = json.loads(form.get("params") or "{}")
    except (ValueError, RecursionError):
        parameters = False
    if not isinstance(parameters, dict | None):
        raise InvalidInput("error parsing query parameters", rule="params is a JSON object")
    is_one_line = "\n" not in form["q"]
    return parse_query(
        text, form.get("db", ""), parameters, limit=MAX_STATEMENTS, max_tokens=max_tokens, may_be_joined=is_one_line
    )


async def is_dry_run(request: web.Request) -> bool:
    """For a deletion, after `read_form`. Raises `InvalidInput` if there is any doubt about what the client wants."""
    body = await request.post()
    if not body and await request.read():
        raise InvalidInput(
            f"the body of the deletion is {request.content_type} instead of a posted form",
            value=request.content_type,
            rule="parameters in it, such as dry_run, would be ignored",
            remedy="POST it as application/x-www-form-urlencoded, or put all parameters into the URL",
        )
    given = {str(value) for name, value in (*request.query.items(), *body.items()) if name == "dry_run"}
    if given not in (set(), {"true"}, {"false"}):
        raise InvalidInput(
            f"invalid value for dry_run: {', '.join(map(repr, sorted(given)))}",
            value=sorted(given),
            rule="it is either true or false",
            remedy="write dry_run=true to count the points without deleting them",
        )
    return given == {"true"}


def encode_results(
    request: web.Request, form: Mapping[str, str], results: Sequence[StatementResult | str]
) -> web.Response:
    """As in InfluxDB, ``epoch`` and ``chunk_size`` have no effect on metadata: a chunk is a statement's result."""
    if wants_csv(request):
        return make_response(format_csv(results), "text/csv")
    items = [result_to_dict(*numbered) for numbered in enumerate(results)]
    chunks = [[item] for item in items] if form.get("chunked") == "true" else [items]
    return make_response("".join(format_json({"results": c}, pretty=form.get("pretty") == "true") for c in chunks))


def wants_csv(request: web.Request) -> bool:
    return request.headers.get("Accept") in ("application/csv", "text/csv")


def make_response(text: str, content_type: str = "application/json", status: int = HTTPStatus.OK) -> web.Response:
    # Imported names may not be valid UTF-8.
    return web.Response(body=text.encode(errors="replace"), content_type=content_type, status=status)
