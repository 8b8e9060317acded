"""How a route says who may use it. `etcdmeta.agent.http.auth` decides by that, before the route's handler runs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import wraps
from typing import Literal, NamedTuple, ParamSpec, TypeVar, get_args

from aiohttp import web

from etcdmeta.errors import ConfigurationInvalid, EtcdMetaError

P = ParamSpec("P")
Response = TypeVar("Response", bound=web.StreamResponse)

Audience = Literal["everybody", "users", "readers", "writers", "admins"]
EncodeRefusal = Callable[[web.Request, EtcdMetaError], web.Response]

_RULE = "_etcdmeta_route_rule"
"""The attribute of a handler. `functools.wraps` passes it on."""
ROUTE_HAS_NO_RULE = ContextVar("route has no rule", default=False)
"""The port sets it for each request. If a handler with a rule runs nevertheless, the port has not seen that rule."""


class RouteRule(NamedTuple):
    """Who may use a route. ``encode_refusal`` is for clients that expect another form of error than the port's."""

    audience: Audience | Literal["nodes"]
    encode_refusal: EncodeRefusal | None = None

    def apply(self, handler: Callable[P, Awaitable[Response]]) -> Callable[P, Awaitable[Response]]:
        """Returns a new handler that has this rule, because the same function may serve several routes."""

        @wraps(handler)
        async def with_rule(*args: P.args, **kwargs: P.kwargs) -> Response:
            if ROUTE_HAS_NO_RULE.get():
                raise TypeError(f"open_to has no effect on {with_rule.__name__}: apply it to the route's own handler")
            return await handler(*args, **kwargs)

        setattr(with_rule, _RULE, self)
        return with_rule


def open_to(audience: Audience) -> Callable[[Callable[P, Awaitable[Response]]], Callable[P, Awaitable[Response]]]:
    """A decorator for the handler of a route, which says who may use it once clients must sign in.

    Readers and writers need their privilege on the database in ``{db}`` of the route's path, or else in the parameter
    ``db``. The handler must use no other database. Give the route what this returns, and not a ``partial`` of it.
    `etcdmeta help access` has the rules.
    """
    if audience not in get_args(Audience):
        shown = repr(audience)
        raise ConfigurationInvalid(
            f"a route cannot be open to {shown}",
            value=shown,
            rule=f"open_to takes one of {', '.join(get_args(Audience))}",
            remedy='for example @open_to("readers")',
        )
    return RouteRule(audience).apply


def find_rule(request: web.Request) -> RouteRule | None:
    """The rule of the request's route, if it has one. That there is no such route is not a secret."""
    if request.match_info.http_exception is not None:
        return RouteRule("everybody")
    return getattr(request.match_info.handler, _RULE, None)
