"""For each route, requests whose response shows that the handler has run. They leave the cluster as it is."""

from typing import NamedTuple
from urllib.parse import urlencode

from tests.access.callers import DATABASE, OTHER_DATABASE
from tests.access.table import HTTP, Route
from tests.rigs.nodes import NOW

POINT = f"air,city=Oslo temperature=3.5 {NOW}"
"""Each `DatabaseNode` has it from the start."""
ANY_METHOD = "*"
NOT_A_MESSAGE = b"\xff"
"""The request for each method of gRPC."""

_PARAMETERS = {
    "/aggregate": {"field": "temperature", "function": "count"},
    "/tag-values": {"tag": "city"},
    "/api/v2/write": {"bucket": DATABASE},
}
_ABOUT_METADATA = {"SHOW DATABASES": "users", "SHOW RETENTION POLICIES": "readers", "SHOW USERS": "admins"}
_ABOUT_POINTS = {"DROP SERIES FROM nothing": "writers", "DROP MEASUREMENT nothing": "admins"}


class Probe(NamedTuple):
    route: Route
    method: str
    target: str
    body: str | None = None
    users: str | None = None
    """Who may send this statement. The table leaves that to another page."""
    is_change: bool = False
    proofs: tuple[str, ...] = ()
    """If it has any, the handler responds with 400 and one of these texts. Otherwise it must succeed."""

    def __str__(self) -> str:
        return str(Route(self.route.port, self.method, self.target))


def make_probes(route: Route, routes: set[Route], shard_id: int) -> list[Probe]:
    """``routes``: all of the port."""
    path = route.path.format(name="summary", id=shard_id, db=DATABASE, path="nothing")
    if route.method == ANY_METHOD:
        methods = [each for each in ("GET", "POST", "DELETE") if route._replace(method=each) not in routes]
        query = urlencode({"db": DATABASE, "q": "DROP MEASUREMENT air"})
        return [Probe(route, method, f"{path}?{query}") for method in methods]
    if path.startswith("/shard/"):
        # A ShardServer has one of the routes only to tell other kinds of node what it is.
        return [Probe(route, route.method, f"{path}?timeout=60", proofs=("invalid ticket", "this is a ShardServer"))]
    if path == "/query":
        statements = _ABOUT_METADATA | _ABOUT_POINTS if route.port == HTTP else _ABOUT_POINTS
        return [_make_query(route, statement, users) for statement, users in statements.items()]
    # The database in the path counts, whichever the parameter names.
    parameters = {"db": OTHER_DATABASE if "{db}" in route.path else DATABASE} | _PARAMETERS.get(path, {})
    if "bucket" in parameters:
        del parameters["db"]
    return [Probe(route, route.method, f"{path}?{urlencode(parameters)}", POINT if route.method == "POST" else None)]


def _make_query(route: Route, statement: str, users: str) -> Probe:
    is_change = statement in _ABOUT_POINTS
    parameters = {"db": DATABASE, "q": statement} | ({"dry_run": "true"} if is_change else {})
    return Probe(route, route.method, f"/query?{urlencode(parameters)}", users=users, is_change=is_change)
