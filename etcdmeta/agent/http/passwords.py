"""`PasswordChecks`: signs in the clients of all HTTP ports of an agent, without letting guesses use up its CPU."""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from collections.abc import Callable
from functools import cached_property

from aiohttp import web

from etcdmeta.agent.http.auth_refusals import AuthRefusals
from etcdmeta.agent.http.cluster_state import explain_refused_agent, require_created_cluster
from etcdmeta.commands.user import has_had_admin
from etcdmeta.errors import AccessRefused, TooManyRequests, Unauthenticated, Unavailable, WaitTimedOut
from etcdmeta.model.entities import User
from etcdmeta.model.node_token import TOKEN_FORMAT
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


class PasswordChecks:
    """Checks passwords, a few at a time, and remembers whether clients need one. Use it only on the agent's loop."""

    def __init__(self, store: Callable[[], MetaStore], grace: float | None) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts. See `Logins`."""
        self.refusals = AuthRefusals()
        self._grace = grace
        self._has_had_admin = False
        self._searched: tuple[int, int] | None = None
        """The epoch and the generation in which no admin was found."""
        self._store = store
        self._running = asyncio.Semaphore(MAX_RUNNING_CHECKS)
        self._rechecking = asyncio.Semaphore(MAX_RUNNING_RECHECKS)
        self._waiting: Counter[str] = Counter()
        self._checks: dict[tuple[str, str, int], asyncio.Task[User | None]] = {}

    @cached_property
    def _logins(self) -> Logins:
        return Logins(self._store(), grace=self._grace)

    def has_had_admin(self) -> bool:
        """Whether the cluster has an admin, or has had one. Raises `Unavailable` if the agent cannot know."""
        if not self._has_had_admin:
            snapshot = require_created_cluster(self._store().latest())
            state = snapshot.position.epoch, snapshot.generation
            if state != self._searched:
                self._has_had_admin, self._searched = has_had_admin(snapshot), state
        return self._has_had_admin

    async def sign_in(self, request: web.Request) -> User:
        """Returns the request's user. Raises `Unauthenticated`, `TooManyRequests`, `Unavailable`."""
        require_created_cluster(self._store().snapshot())
        try:
            name, password = _credentials(request)
        except Unauthenticated:
            self.refusals.note_missing_credentials(request)
            raise
        try:
            user = self._logins.find(name, password) or await self._share_check(name, password, request.remote or "")
        except (Unavailable, WaitTimedOut) as error:  # It names etcd's addresses, and the client may be a stranger.
            raise Unavailable(
                "cannot check the password, because the agent gets no answer from etcd",
                rule="without etcd, only earlier logins stay valid, and only for the time of --login-grace",
                remedy="try again, or use another node; see `etcdmeta health`",
            ) from error
        except AccessRefused as error:
            raise explain_refused_agent(error) from error
        if user is None:
            self.refusals.note_wrong_credentials(request, self._store().latest().find_user(name))
            raise Unauthenticated("authorization failed")
        return user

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


def has_credentials(request: web.Request) -> bool:
    return "Authorization" in request.headers or "u" in request.query


def _credentials(request: web.Request) -> tuple[str, str]:
    """User and password: from ``u`` and ``p`` in the URL, basic authentication, or ``Token USER:PASSWORD``."""
    if request.query.get("u") and request.query.get("p"):
        return request.query["u"], request.query["p"]
    scheme, _, text = request.headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer" and TOKEN_FORMAT.fullmatch(text):
        raise Unauthenticated(
            "this agent takes no node's token",
            rule="only one with credentials does, unless it has mutual TLS or --insecure",
            remedy="send a user and a password",
        )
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
