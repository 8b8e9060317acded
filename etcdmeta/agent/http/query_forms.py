"""The statements and answers of InfluxDB's ``/query``, for an agent's HTTP port and for the reference node."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus

from aiohttp import web

from etcdmeta.agent.http.forms import MAX_VALUE_CHARACTERS
from etcdmeta.errors import InvalidInput, MessageTooLarge
from etcdmeta.influxql.parser import parse_query
from etcdmeta.influxql.results import StatementResult, format_csv, format_json, result_to_dict
from etcdmeta.influxql.statements import Statement
from etcdmeta.model.bounded_json import JSON_LIMITS, is_within_limits

MAX_STATEMENTS = 1000
"""In one request. Their results are in memory together."""
MAX_REPEATED_CHARACTERS = 4_000_000
NOT_EXECUTED = "not executed"
"""The error of the statements after one that has failed."""


def parse_form(form: Mapping[str, str], max_tokens: int | None = None) -> list[Statement]:
    """The statements in ``q``, with the values in ``params``. Raises `InvalidInput`."""
    text = form.get("q", "").strip()
    if not text:
        raise InvalidInput('missing required parameter "q"')
    return parse_query(
        text,
        form.get("db", ""),
        _parse_parameters(form.get("params") or "{}"),
        limit=MAX_STATEMENTS,
        max_tokens=max_tokens,
        max_token_characters=MAX_VALUE_CHARACTERS,
        max_repeated_characters=MAX_REPEATED_CHARACTERS,
        may_be_joined="\n" not in form["q"],
    )


def _parse_parameters(text: str) -> dict[str, object] | None:
    if not is_within_limits(text.encode(errors="replace")):
        rule = f"it has {JSON_LIMITS}"
        raise MessageTooLarge("params is too long", rule=rule, remedy="send only the values that the query uses")
    try:
        parameters = json.loads(text)
    except (ValueError, RecursionError):
        parameters = False
    if not isinstance(parameters, dict | None):
        raise InvalidInput("error parsing query parameters", rule="params is a JSON object")
    return parameters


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
