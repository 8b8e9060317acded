"""`AuthRefusals`: counts and logs the requests that the HTTP ports refuse because of who has sent them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from enum import StrEnum
from typing import NamedTuple

from aiohttp import web
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from etcdmeta.agent.metric_families import counter
from etcdmeta.clock import monotonic
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.entities import User

log = logging.getLogger("etcdmeta.agent")

LOG_PERIOD_SECONDS = 60.0
MAX_LINES_PER_PERIOD = 10
_MAX_SUBJECTS = 10_000


class Reason(StrEnum):
    """The label ``reason`` of the metric. Anybody may read metrics, so it must not show whether a user exists."""

    NO_CREDENTIALS = "no_credentials"
    WRONG_CREDENTIALS = "wrong_credentials"
    NO_PRIVILEGE = "no_privilege"
    NOT_ALLOWED = "not_allowed"
    """No user may do this, for example without TLS."""


class _Refusal(NamedTuple):
    """It has no text of a client, because an unknown name may be a password."""

    user: str | None
    cause: str


class _Subject(NamedTuple):
    """Gets at most one line in a period. Strangers count as one, or they could take all lines from the users."""

    refusal: _Refusal
    address: str | None


class AuthRefusals(Collector):
    """Note refusals only on the server's event loop. Any thread may collect the metric."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._counts: dict[str, int] = dict.fromkeys(Reason, 0)
        self._clock = clock
        self._period_ends_at = clock()
        self._lines_left = 0
        self._logged: set[_Subject] = set()
        """The subjects that have had their line, and must wait until all others have had theirs."""
        self._is_someone_waiting = False
        """Whether the limit has kept a subject from its line in this period."""
        self._unlogged: Counter[_Refusal] = Counter()

    def collect(self) -> Iterator[Metric]:
        text = "HTTP requests that were refused for their credentials or privileges."
        yield counter("auth_refusals", text, self._counts, "reason")

    def note_missing_credentials(self, request: web.Request) -> None:
        self._note(request, Reason.NO_CREDENTIALS, _Refusal(None, "it has no readable user and password"))

    def note_wrong_credentials(self, request: web.Request, user: User | None) -> None:
        """``user``: the one whose name the client has sent, if there is one."""
        refusal = _Refusal(None, "its user is unknown") if user is None else _Refusal(user.name, "wrong password")
        self._note(request, Reason.WRONG_CREDENTIALS, refusal)

    def note_wrong_token(self, request: web.Request) -> None:
        self._note(request, Reason.WRONG_CREDENTIALS, _Refusal(None, "its token is not that of a member"))

    def note_missing_privilege(self, request: web.Request, user: User) -> None:
        self._note(request, Reason.NO_PRIVILEGE, _Refusal(user.name, "the user lacks the privilege"))

    def note_not_allowed(self, request: web.Request, error: EtcdMetaError) -> None:
        """The message of ``error`` must not quote the client."""
        self._note(request, Reason.NOT_ALLOWED, _Refusal(None, error.message))

    def _note(self, request: web.Request, reason: Reason, refusal: _Refusal) -> None:
        self._counts[reason] += 1
        if self._clock() >= self._period_ends_at:
            self._begin_period()
        subject = _Subject(refusal, None if refusal.user is None else request.remote)
        if subject in self._logged:
            self._unlogged[refusal] += 1
        elif not self._lines_left:
            self._unlogged[refusal] += 1
            self._is_someone_waiting = True
        else:
            self._lines_left -= 1
            self._logged.add(subject)
            log.warning("%s", _describe(request, refusal, earlier=self._unlogged.pop(refusal, 0)))

    def _begin_period(self) -> None:
        """Logs no subject again while others wait, because the same collectors would take all lines of each period."""
        self._period_ends_at = self._clock() + LOG_PERIOD_SECONDS
        self._lines_left = MAX_LINES_PER_PERIOD
        if not self._is_someone_waiting or len(self._logged) >= _MAX_SUBJECTS:
            self._logged.clear()
        self._is_someone_waiting = False


def describe_route(request: web.Request) -> str:
    """Returns the method and the route for a log. Unlike the request's path, this has no text of the client."""
    resource = request.match_info.route.resource
    return "a request" if resource is None else f"{request.method} {resource.canonical}"


def _describe(request: web.Request, refusal: _Refusal, earlier: int) -> str:
    user = "" if refusal.user is None else f" for user {refusal.user!r}"
    more = f" ({earlier:,} more like it were not logged)" if earlier else ""
    return f"refused {describe_route(request)}{user} from {request.remote}: {refusal.cause}{more}"
