"""Decides who sent a request to the agent's HTTP port. Every route with metadata calls `Authenticator.authenticate`.

The rules are in docs/agents.md, "The HTTP port".
"""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from collections.abc import Callable
from functools import cached_property

from aiohttp import web

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.http.auth_refusals import AuthRefusals
from etcdmeta.agent.http.cluster_state import require_created_cluster
from etcdmeta.errors import PermissionDenied, TooManyRequests, Unauthenticated
from etcdmeta.model.entities import User
from etcdmeta.model.names import is_loopback
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore
from etcdmeta.store.logins import Logins
from etcdmeta.threads import run_in_thread

MAX_RUNNING_CHECKS = 2
"""Passwords that are checked at the same time. Each takes 50 ms of a core, which the database node needs too."""
MAX_RUNNING_RECHECKS = 32
"""After a commit, each known password is compared with etcd again. That takes a thread, but no bcrypt."""
MAX_WAITING_CHECKS = 2048
"""After a start, all collectors log in at once, and each may have its own user."""
MAX_WAITING_CHECKS_PER_ADDRESS = 32


class Authenticator:
    """Authenticates the requests of one HTTP server. Use it only on the server's event loop."""

    def __init__(self, config: AgentConfig, store: Callable[[], MetaStore]) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts."""
        self._refusals = AuthRefusals()
        self._config = config
        self._requires_login = config.requires_login
        self._known_admin: User | None = None
        self._store = store
        self._running = asyncio.Semaphore(MAX_RUNNING_CHECKS)
        self._rechecking = asyncio.Semaphore(MAX_RUNNING_RECHECKS)
        self._waiting: Counter[str] = Counter()
        self._checks: dict[tuple[str, str, int], asyncio.Task[User | None]] = {}

    @cached_property
    def _logins(self) -> Logins:
        return Logins(self._store(), grace=self._config.login_grace)

    async def authenticate(self, request: web.Request, *, admin: bool = False) -> User | None:
        """Returns the user who sent a request. None if authentication is off: then the caller may do everything.

        ``admin``: refuses other users, as InfluxDB does for ``SHOW SHARDS``. A stream should call this again for each
        event, so that it ends for a user who was dropped.

        Raises `Unauthenticated`, `PermissionDenied`, `TooManyRequests` and `Unavailable`, which `HttpServer` turns into
        responses. The messages are InfluxDB's where it has one.
        """
        try:
            _refuse_other_sites(request)
            self._check_connection(request)
            if not self._requires_login:
                return None
            self._require_admin()
            name, password = _credentials(request)
        except PermissionDenied as error:
            self._refusals.note_not_allowed(request, error)
            raise
        except Unauthenticated:
            self._refusals.note_missing_credentials(request)
            raise
        user = self._logins.find(name, password) or await self._share_check(name, password, request.remote or "")
        if user is None:
            self._refusals.note_wrong_credentials(request, self._store().latest().find_user(name))
            raise Unauthenticated("authorization failed")
        if admin and not user.admin:
            self._refusals.note_missing_privilege(request, user)
            raise PermissionDenied(f"{user.name} is not authorized to see this, requires admin privilege", value=name)
        return user

    def _require_admin(self) -> None:
        if not self._has_admin(require_created_cluster(self._store().snapshot())):
            raise PermissionDenied(
                "error authorizing query: create admin user first or disable authentication",
                rule="the first admin cannot be created over HTTP",
                remedy="`etcdmeta user create admin --admin`",
            )

    def _has_admin(self, snapshot: Snapshot) -> bool:
        """Looks first at the admin of the last request, so that a request does not cost more with each user."""
        admin = None if self._known_admin is None else snapshot.user_by_id(self._known_admin.id)
        if admin is None or not admin.admin:
            admin = self._known_admin = next((user for user in snapshot.users() if user.admin), None)
        return admin is not None

    def _check_connection(self, request: web.Request) -> None:
        config = self._config
        if config.tls is not None and not config.http_auth:
            raise PermissionDenied(
                "this agent does not accept passwords",
                rule="an agent with TLS admits clients by their certificates",
                remedy="start it with --http-auth to admit the cluster's users at its HTTP port",
            )
        if not (request.secure or config.insecure or is_loopback(request.remote or "")):
            raise PermissionDenied(
                "this agent does not accept passwords from other machines without TLS",
                remedy="use https"
                if config.tls is not None
                else "start it with --tls-cert, --tls-key and --http-auth, or with --insecure",
            )

    async def _share_check(self, name: str, password: str, address: str) -> User | None:
        """Equal logins take one place in the queue, and one thread."""
        key = name, password, self._store().snapshot().generation
        if key not in self._checks:
            self._checks[key] = asyncio.create_task(self._check(name, password, address))
            self._checks[key].add_done_callback(lambda _: self._checks.pop(key))
        return await asyncio.shield(self._checks[key])  # it uses its thread until it ends, even if the client has left

    async def _check(self, name: str, password: str, address: str) -> User | None:
        if self._logins.find_earlier(name, password) is not None:  # so it does not wait behind guessed passwords
            async with self._rechecking:
                return await run_in_thread(self._logins.check, name, password)
        if self._waiting.total() >= MAX_WAITING_CHECKS or self._waiting[address] >= MAX_WAITING_CHECKS_PER_ADDRESS:
            raise TooManyRequests("too many passwords are waiting to be checked", remedy="try again in a second")
        self._waiting[address] += 1
        try:
            async with self._running:
                return await run_in_thread(self._logins.check, name, password)
        finally:
            self._waiting -= Counter([address])


def get_refusals(authenticator: Authenticator) -> AuthRefusals:
    """For the agent's own parts. Programs get the `Authenticator`, so a public attribute would be a promise."""
    return authenticator._refusals  # noqa: SLF001


def _refuse_other_sites(request: web.Request) -> None:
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


def _credentials(request: web.Request) -> tuple[str, str]:
    """User and password: from ``u`` and ``p`` in the URL, basic authentication, or ``Token USER:PASSWORD``."""
    if request.query.get("u") and request.query.get("p"):
        return request.query["u"], request.query["p"]
    scheme, _, text = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "basic":
        try:
            text = base64.b64decode(text, validate=True).decode()
        except ValueError:
            text = ""
    name, colon, password = text.partition(":")
    if scheme.lower() not in {"basic", "token"} or not colon or not name.isprintable():
        raise Unauthenticated("unable to parse authentication credentials")
    if not name:
        raise Unauthenticated("username required")
    return name, password
