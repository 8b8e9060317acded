"""Decides who sent a request to the agent's HTTP port. Every route with metadata calls `Authenticator.authenticate`.

=============================  ====================================================================================
The agent                      Who may use such a route
=============================  ====================================================================================
no TLS, HTTP port on loopback  Every program on this machine, as with the gRPC service.
no TLS, HTTP port reachable    The cluster's users, with their passwords.
TLS                            Nobody, because a password must not bypass the rules for certificates.
``--http-auth``                The cluster's users, with their passwords, in each of these cases.
=============================  ====================================================================================

Unlike InfluxDB, the agent does not let the first caller create the first admin.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
import secrets
from collections import Counter
from collections.abc import Callable

from aiohttp import web

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.threads import run_in_daemon_thread
from etcdmeta.errors import PermissionDenied, TooManyRequests, Unauthenticated
from etcdmeta.model.entities import User
from etcdmeta.model.names import is_loopback
from etcdmeta.store import MetaStore

MAX_RUNNING_CHECKS = 2
"""Passwords that are checked at the same time. Each takes 50 ms of a core, which the database node needs too."""
MAX_WAITING_CHECKS = 64
MAX_WAITING_CHECKS_PER_ADDRESS = 32


class Authenticator:
    """Authenticates the requests of one HTTP server. Use it only on the server's event loop."""

    def __init__(self, config: AgentConfig, store: Callable[[], MetaStore]) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts."""
        self._config = config
        self._store = store
        self._running = asyncio.Semaphore(MAX_RUNNING_CHECKS)
        self._waiting: Counter[str] = Counter()
        self._key = secrets.token_bytes(32)
        self._verified: dict[str, bytes] = {}  # by user: the `_digest` of the last correct password

    async def authenticate(self, request: web.Request, *, admin: bool = False) -> User | None:
        """Returns the user who sent a request. None if authentication is off: then the caller may do everything.

        ``admin``: refuses other users, as InfluxDB does for ``SHOW SHARDS``. A stream should call this again for each
        event, so that it ends for a user who was dropped.

        Raises `Unauthenticated`, `PermissionDenied`, `TooManyRequests` and `Unavailable`, which `HttpServer` turns into
        responses. The messages are InfluxDB's where it has one.
        """
        _refuse_other_sites(request)
        self._check_connection(request)
        if not self._config.requires_login:
            return None
        store = self._store()
        if not any(user.admin for user in store.snapshot().users()):
            raise PermissionDenied(
                "error authorizing query: create admin user first or disable authentication",
                rule="the first admin cannot be created over HTTP",
                remedy="`etcdmeta user create admin --admin`",
            )
        name, password = _credentials(request)
        # Shielded, because a check uses its thread until it ends, even if the client has left.
        is_correct = self._is_remembered(name, password) or await asyncio.shield(
            self._verify(name, password, request.remote or "")
        )
        user = store.snapshot().find_user(name) if is_correct else None
        if user is None:
            raise Unauthenticated("authorization failed")
        if admin and not user.admin:
            raise PermissionDenied(f"{user.name} is not authorized to see this, requires admin privilege", value=name)
        return user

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

    async def _verify(self, name: str, password: str, address: str) -> bool:
        if self._waiting.total() >= MAX_WAITING_CHECKS or self._waiting[address] >= MAX_WAITING_CHECKS_PER_ADDRESS:
            raise TooManyRequests("too many passwords are waiting to be checked", remedy="try again in a second")
        self._waiting[address] += 1
        try:
            async with self._running:
                if self._is_remembered(name, password):  # by a request that was ahead of this one
                    return True
                digest = self._digest(password)  # first, because the password can change during the check
                is_correct = await run_in_daemon_thread(self._store().verify_password, name, password)
                if is_correct:
                    self._verified[name] = digest
                return is_correct
        finally:
            self._waiting -= Counter([address])

    def _is_remembered(self, name: str, password: str) -> bool:
        return hmac.compare_digest(self._verified.get(name, b""), self._digest(password))

    def _digest(self, password: str) -> bytes:
        """Identifies a password until the next commit. Snapshots do not show which commit has changed a password."""
        snapshot = self._store().snapshot()
        facts = (snapshot.position.epoch, snapshot.generation, password)
        return hmac.digest(self._key, json.dumps(facts).encode(), "sha256")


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
