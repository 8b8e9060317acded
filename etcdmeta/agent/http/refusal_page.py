"""A refusal as a web page, for a person who has opened an address of the agent in a browser."""

from __future__ import annotations

import re
from collections.abc import Mapping
from html import escape
from http import HTTPStatus

from aiohttp import web

from etcdmeta.errors import EtcdMetaError
from etcdmeta.report.printed_commands import add_connection_flags

_RELOAD_SECONDS = 5
_TEMPORARY = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_HEADINGS: Mapping[int, str] = {
    HTTPStatus.UNAUTHORIZED: "Reload this page, and sign in as an admin of the cluster",
    HTTPStatus.FORBIDDEN: "This page is only for admins who have signed in",
    HTTPStatus.NOT_FOUND: "There is no page at this address",
    **dict.fromkeys(_TEMPORARY, "The agent cannot answer yet; this page reloads by itself"),
}
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_BEGINNING = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>etcdmeta</title>
<style>
  :root { color-scheme: light dark; font: 1rem / 1.5 system-ui, sans-serif; }
  body { max-width: 48rem; margin: 4rem auto; padding: 0 1rem; overflow-wrap: anywhere; }
  h1 { font-size: 1.5rem; }
</style>
"""


def adapt_to_browser(
    request: web.Request, response: web.Response, error: EtcdMetaError, flags: Mapping[str, str]
) -> web.Response:
    """Replaces the JSON of the response to ``error`` if a browser would show it. The status stays.

    ``flags``: the connection flags for a suggested command.
    """
    # Some libraries ask for text/html by default, but only browsers ask for XHTML, too.
    if "application/xhtml+xml" not in request.headers.get("Accept", ""):
        return response
    lines = [f"<h1>{_HEADINGS.get(response.status, 'The agent cannot show this page')}</h1>"]
    lines.append(f"<p><b>Reason:</b> {escape(error.message)}</p>")
    if error.rule:
        lines.append(f"<p><b>Rule:</b> {escape(error.rule)}</p>")
    if error.remedy:
        remedy = re.sub("`([^`]*)`", r"<code>\1</code>", escape(add_connection_flags(error.remedy, flags)))
        lines.append(f"<p><b>What to do:</b> {remedy}</p>")
    response.body = (_BEGINNING + "\n".join(lines) + "\n").encode(errors="backslashreplace")
    response.content_type = "text/html"
    response.headers.update(_HEADERS)
    if response.status in _TEMPORARY:
        response.headers["Refresh"] = str(_RELOAD_SECONDS)
    return response
