"""Keeps web pages from using a port through the browsers of their visitors."""

from __future__ import annotations

import ipaddress
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import web

from etcdmeta.agent.rules import ANY_NAME, matches
from etcdmeta.errors import PermissionDenied

_REMEMBERED_HOSTS = 32


def refuse_unknown_host(request: web.Request, names: frozenset[str], in_certificate: frozenset[str]) -> None:
    """Refuses a name that a page may have resolved to this port's address, to read from it (DNS rebinding).

    IP addresses always pass. Other programs than browsers may leave the header out.
    """
    host = request.headers.get("Host")
    if host is not None and not _is_known(host, names, in_certificate):
        raise web.HTTPMisdirectedRequest(
            text=f"unknown host {host!r}: use the agent's IP address, a name in its certificate, or one that is "
            "configured with --metrics, --advertise or --host\n"
        )


@lru_cache(_REMEMBERED_HOSTS)
def _is_known(host: str, names: frozenset[str], in_certificate: frozenset[str]) -> bool:
    try:
        name = (urlsplit(f"//{host}").hostname or "").removesuffix(".")
        is_certified = any(pattern != ANY_NAME and matches(pattern, name) for pattern in in_certificate)
        return name in names or is_certified or bool(ipaddress.ip_address(name))
    except ValueError:
        return False


def refuse_other_sites(request: web.Request) -> None:
    """Refuses what a page of another site sends through its visitor's browser, except for following a link.

    Browsers do not mark every GET request, so a route must not change anything for a browser's GET.
    """
    headers = request.headers
    site, origin = headers.get("Sec-Fetch-Site"), headers.get("Origin")
    if site is None:
        is_allowed = origin is None or origin.partition("://")[2] == headers.get("Host")
    else:
        is_link = request.method == "GET" and headers.get("Sec-Fetch-Dest") == "document"
        is_allowed = is_link or site in {"same-origin", "none"}
    if not is_allowed:
        raise PermissionDenied("requests from pages of other sites are not allowed", value=origin)


def is_from_browser(request: web.Request) -> bool:
    """Whether a browser has sent the request. A page can change its ``User-Agent`` only if it names its site."""
    headers = request.headers
    return headers.get("User-Agent", "").startswith("Mozilla/") or "Sec-Fetch-Site" in headers or "Origin" in headers
