"""Reads from the manual who may do what."""

import re
from typing import NamedTuple

from tests.docs.pages import ROOT

PAGE = ROOT / "etcdmeta" / "docs" / "access.md"
HTTP, NODE, GRPC = "HTTP", "node", "gRPC"
OWN_PATH = "/own"
"""The path that stands for "a route that you pass to …"."""
AUDIENCES = ("everybody", "users", "readers", "writers", "admins")

_OWN_ROUTE = "a route that you pass to "
_USERS = {*AUDIENCES, "no login"}
_CERTIFICATES = {"none helps", "any", "read", "execute", "join", "a node's"}
_BY_METHOD = re.compile(r"(.+) for GET, otherwise (.+)")
_REMARK = re.compile(r", (for \[their (statements|deletions)\]|unless you \[choose others\])\(.*\)")


class Route(NamedTuple):
    """At the gRPC port, ``method`` is empty, and ``path`` is the name of the method as in the table."""

    port: str
    method: str
    path: str

    def __str__(self) -> str:
        return " ".join(filter(None, self))


class Rule(NamedTuple):
    """The columns *User* and *Certificate*."""

    user: str
    certificate: str


def read_table() -> dict[Route, Rule]:
    rules = {}
    for port, requests, user, certificate in _read_rows("## The table", "| Port | Requests | User | Certificate |"):
        assert port in (HTTP, NODE, GRPC), f"the test does not know the port {port!r}"
        for route in _parse_requests(port, requests):
            assert route not in rules, f"two rows have {route}"
            rules[route] = _parse_rule(route, user, certificate)
    return rules


def read_audiences() -> set[str]:
    """The arguments of ``open_to``."""
    rows = _read_rows("### Your own routes", "| `open_to` | Admits |")
    return {name for names, _ in rows for name in re.findall(r'`"(.+?)"`', names)}


def _read_rows(heading: str, header: str) -> list[list[str]]:
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    start = lines.index(header, lines.index(heading)) + 2
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[start : lines.index("", start)]]


def _parse_requests(port: str, requests: str) -> list[Route]:
    """A path without a method has that of the path before it."""
    if requests.startswith(_OWN_ROUTE):
        return [Route(port, method, OWN_PATH) for method in ("GET", "POST")]
    routes, method = [], ""
    for request in requests.split(", "):
        parts = re.fullmatch(r"`(?:([A-Z]+) )?(\S+)`", request)
        assert parts, f"the test cannot read the request {request!r}"
        method = parts[1] or method
        routes.append(Route(port, method, parts[2]))
    return routes


def _parse_rule(route: Route, user: str, certificate: str) -> Rule:
    if choice := _BY_METHOD.fullmatch(certificate):
        certificate = choice[1] if route.method == "GET" else choice[2]
    rule = Rule(_REMARK.sub("", user), certificate)
    assert rule.user in _USERS, f"the test does not know the user {user!r}"
    assert rule.certificate in _CERTIFICATES, f"the test does not know the certificate {certificate!r}"
    return rule
