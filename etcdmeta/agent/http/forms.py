"""Reads the parameters of ``/query`` from the URL and a posted form, in a few times the memory of their text."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from urllib.parse import unquote, unquote_to_bytes

from aiohttp import web
from aiohttp.http import HttpProcessingError

from etcdmeta.agent.http.body import CHUNK_BYTES, decompress_request, forget_body
from etcdmeta.agent.http.server import IDLE_TIMEOUT_SECONDS
from etcdmeta.errors import EtcdMetaError, InvalidInput, MessageTooLarge, UnreadableRequest
from etcdmeta.reading import decode_text
from etcdmeta.threads import run_in_thread

MAX_FIELDS = 1000
MAX_VALUE_CHARACTERS = 2_000_000
"""Of a name or value, in the statements or beside them. Errors quote those, and no series has a longer one."""
_LONG_FIELDS = ("q", "params")
_URL_ENCODED = ("", "application/x-www-form-urlencoded")
_FIELD = re.compile(rb"(?=[^&])(?P<name>[^&=]*)=?(?P<value>[^&]*)")


@dataclass(frozen=True)
class Form:
    """The parameters of a request, and what a deletion must know about the way in which they were sent."""

    parameters: dict[str, str]
    """One value for each name. The body wins over the URL, and in each of them the first value wins."""
    dry_runs: frozenset[str]
    """All values of ``dry_run``."""
    ignored_body_type: str | None
    """The content type, if the request has a body that is not a posted form."""

    def is_dry_run(self) -> bool:
        """For a deletion. Raises `InvalidInput` if there is any doubt about what the client wants."""
        if self.ignored_body_type is not None:
            raise InvalidInput(
                f"the body of the deletion is {self.ignored_body_type} instead of a posted form",
                value=self.ignored_body_type,
                rule="parameters in it, such as dry_run, would be ignored",
                remedy="POST it as application/x-www-form-urlencoded, or put all parameters into the URL",
            )
        if self.dry_runs not in (set(), {"true"}, {"false"}):
            raise InvalidInput(
                f"invalid value for dry_run: {', '.join(map(repr, sorted(self.dry_runs)))}",
                value=sorted(self.dry_runs),
                rule="it is either true or false",
                remedy="write dry_run=true to count the points without deleting them",
            )
        return self.dry_runs == {"true"}


async def read_form(request: web.Request) -> Form:
    """The fields of the body may be files, as with ``curl -F q=@file``. Raises `InvalidInput`."""
    check_url_encoding(request)
    await decompress_request(request)
    try:
        posted = await _read_fields(request)
        is_body_ignored = not posted and bool(await _read_body(request))
    except web.HTTPRequestEntityTooLarge as refusal:
        raise _explain_size(request, refusal) from None
    except EtcdMetaError:
        raise
    except (OSError, ValueError, LookupError, RuntimeError, HttpProcessingError, web.RequestPayloadError):
        raise UnreadableRequest(  # without the error's text, which may contain a password
            "cannot read the request",
            rule=f"parameters are UTF-8; the body is a form and arrives within {IDLE_TIMEOUT_SECONDS:g} s",
        ) from None
    finally:
        forget_body(request)
    _check_lengths(posted)
    return Form(
        parameters=dict(request.query) | {name: value.removeprefix("\ufeff") for name, value in reversed(posted)},
        dry_runs=frozenset(value for name, value in (*request.query.items(), *posted) if name == "dry_run"),
        ignored_body_type=request.content_type if is_body_ignored else None,
    )


def check_url_encoding(request: web.Request) -> None:
    """Raises `UnreadableRequest`. aiohttp replaces what it cannot decode, which would give another name or password."""
    try:
        unquote(request.rel_url.raw_query_string, errors="strict").encode()
    except UnicodeError:
        raise UnreadableRequest("cannot read the request", rule="parameters are UTF-8") from None


def _explain_size(request: web.Request, refusal: web.HTTPException) -> web.HTTPException:
    """Gives aiohttp's refusal a body like that of other errors. Its status stays 413, also at an agent's port."""
    error = MessageTooLarge(
        "the form is too large",
        rule=f"at this port, it has at most {request.client_max_size:,} bytes and {MAX_FIELDS:,} fields",
        remedy="split it",
    )
    refusal.content_type = "application/json"
    refusal.text = json.dumps({"error": str(error)})
    return refusal


def _check_lengths(fields: list[tuple[str, str]]) -> None:
    characters = sum(len(name) + len(value) for name, value in fields if name not in _LONG_FIELDS)
    if characters > MAX_VALUE_CHARACTERS:
        raise MessageTooLarge(
            f"the form has {characters:,} characters outside of q and params",
            value=characters,
            rule=f"the limit is {MAX_VALUE_CHARACTERS:,}",
            remedy="send the statements as q, as in `curl --data-urlencode q@FILE`",
        )


async def _read_fields(request: web.Request) -> list[tuple[str, str]]:
    if request.method != "POST":
        return []
    if request.content_type not in _URL_ENCODED:
        async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
            parts = await request.post()
        return [(name, _decode_part(part)) for name, part in parts.items()]
    body, charset = await _read_body(request), request.charset or "utf-8"
    if len(body) <= CHUNK_BYTES:
        return decode_fields(body, charset)
    return await run_in_thread(decode_fields, body, charset)


async def _read_body(request: web.Request) -> bytes:
    async with asyncio.timeout(IDLE_TIMEOUT_SECONDS):
        return await request.read()


def _decode_part(part: str | bytes | bytearray | web.FileField) -> str:
    if isinstance(part, str):
        return part
    return decode_text(part.file.read() if isinstance(part, web.FileField) else bytes(part))


def decode_fields(body: bytes, charset: str) -> list[tuple[str, str]]:
    """Returns what `urllib.parse.parse_qsl` does, which would need forty times the memory of a body with many escapes.

    Raises `MessageTooLarge`, and the errors of `bytes.decode`.
    """
    fields: list[tuple[str, str]] = []
    for field in _FIELD.finditer(body, endpos=len(body.rstrip())):
        if len(fields) == MAX_FIELDS:
            rule = f"the limit is {MAX_FIELDS}"
            raise MessageTooLarge("the form has too many fields", rule=rule, remedy="encode each & in a value as %26")
        name, value = (b"".join(_unquote(body, *field.span(part))).decode(charset) for part in ("name", "value"))
        fields.append((name, value))
    return fields


def _unquote(body: bytes, start: int, end: int) -> Iterator[bytes]:
    """Decodes a range in chunks. A chunk ends before an escape that would not fit into it."""
    while start < end:
        stop = min(start + CHUNK_BYTES, end)
        if stop < end and (escape := body.rfind(b"%", stop - 2, stop)) > start:
            stop = escape
        yield unquote_to_bytes(body[start:stop].replace(b"+", b" "))
        start = stop
