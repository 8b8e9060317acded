"""Decides who may send a request to the agent's HTTP port, and to the port of a node. The rules are in docs/access.md.

Both ports call `Authenticator.admit` for every request, so a route that says nothing about its clients is closed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import NamedTuple

from aiohttp import web

from etcdmeta.agent.certificate_holders import CertificateHolders
from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.http.audiences import ROUTE_HAS_NO_RULE, Audience, find_rule
from etcdmeta.agent.http.auth_refusals import AuthRefusals
from etcdmeta.agent.http.client_certificates import (
    explain_refused_client,
    explain_refused_node,
    get_certificate,
    has_right,
)
from etcdmeta.agent.http.cluster_state import explain_refused_agent, require_created_cluster
from etcdmeta.agent.http.passwords import PasswordChecks, has_credentials
from etcdmeta.agent.http.reads import get_read_database
from etcdmeta.agent.http.web_pages import is_from_browser, refuse_other_sites, refuse_unknown_host
from etcdmeta.agent.http.write_v2 import get_write_parameters
from etcdmeta.agent.node_tokens import TOKEN_RULE, CacheRefresh, NodeTokens, TokenHolder, list_tokens
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.errors import AccessRefused, DatabaseNotFound, InvalidInput, PermissionDenied, StaleRoute, Unauthenticated
from etcdmeta.model.entities import User
from etcdmeta.model.names import is_loopback
from etcdmeta.model.states import Privilege
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

_is_on_this_machine = lru_cache(4096)(is_loopback)  # Parsing the address costs as much as all other checks.
_SEND_TOKEN = "send a member's token as `Authorization: Bearer …`; see `etcdmeta help access`"


class PortRules(NamedTuple):
    """How the two ports differ."""

    default_audience: Audience
    """For a route without `open_to`."""
    is_open_without_admin: bool
    """Even so, it closes once the nodes need a token."""
    holders: CertificateHolders | None = None
    """For a port with mutual TLS."""


class Authenticator:
    """Admits the requests of one port. The agent creates it. Use it only on the agent's event loop."""

    def __init__(
        self,
        config: AgentConfig,
        store: Callable[[], MetaStore],
        passwords: PasswordChecks,
        tokens: NodeTokens | None,
        certificates: ServerCertificates | None,
        port: PortRules,
    ) -> None:
        """``store`` returns the agent's store, or raises `Unavailable` while the agent starts.

        ``tokens``: if local programs need one.
        """
        self._config = config
        self._host_names = config.host_names
        self._store = store
        self._passwords = passwords
        self._refusals = passwords.refusals
        self._tokens = tokens
        self._refresh = CacheRefresh(store)
        self._certificates = certificates
        self._port = port

    async def admit(self, request: web.Request) -> None:
        """Raises an error unless the client may use the request's route. See `authenticate` for the errors."""
        certified = frozenset[str]() if self._certificates is None else self._certificates.host_names
        refuse_unknown_host(request, self._host_names, certified)
        rule = find_rule(request)
        ROUTE_HAS_NO_RULE.set(rule is None)
        audience = self._port.default_audience if rule is None else rule.audience
        if audience == "everybody":
            return
        if audience == "nodes":
            await self._admit_node(request)
            return
        user = await self.authenticate(request, admin=audience == "admins")
        if user is None:
            return
        caller = request[_CALLER] = _Caller(user, self._store(), self._refusals)
        if audience == "readers":
            request[_READ_DATABASE] = request.match_info.get("db") or get_read_database(request)
            caller.require_read(request)
        elif audience == "writers":
            await caller.require_write(request)

    async def authenticate(self, request: web.Request, *, admin: bool = False) -> User | None:
        """Returns the user who sent a request. None if the client needs no login: then it may do everything.

        The port has done this once before a handler runs. A stream should call it again for each event, so that it ends
        for a user who was dropped. ``admin``: refuses other users, as InfluxDB does for ``SHOW SHARDS``.

        Raises `Unauthenticated`, `PermissionDenied`, `TooManyRequests` and `Unavailable`, which the port turns into
        responses. The messages are InfluxDB's where it has one.
        """
        with self._counting_not_allowed(request):
            user = await self._identify(request)
        if admin and user is not None and not user.admin:
            self._refusals.note_missing_privilege(request, user)
            raise PermissionDenied(
                f"{user.name} is not authorized to see this, requires admin privilege", value=user.name
            )
        return user

    async def _identify(self, request: web.Request) -> User | None:
        """Tries the certificate, then a token, then the password. Raises `PermissionDenied` if none can help."""
        refuse_other_sites(request)
        if (holders := self._port.holders) is not None:
            certificate = get_certificate(request)
            if has_right(holders, certificate, request):
                return None
            require_created_cluster(self._store().latest())
            if (user := holders.find_user(certificate)) is not None:
                return user
            if not has_credentials(request):
                raise explain_refused_client(holders, certificate, request)
        self._require_private_connection(request)
        if self._tokens is not None and (tokens := _list_tokens(request)):
            try:
                await self._tokens.require(tokens)
            except Unauthenticated as error:
                self._refusals.note_wrong_token(request)
                raise Unauthenticated(error.message, remedy=f"sign in, or {_SEND_TOKEN}") from None
            return None
        if self._passwords.has_had_admin():
            return await self._passwords.sign_in(request)
        if self._port.is_open_without_admin and not (self._tokens is not None and self._tokens.do_nodes_send_them()):
            return None
        rule, remedy = "the first admin cannot be created over HTTP", "`etcdmeta user create admin --admin`"
        if self._tokens is not None:
            rule = "this agent has credentials, so a client needs a login or a node's token, also on loopback"
            remedy += f", or {_SEND_TOKEN}"
        raise PermissionDenied("error authorizing query: create admin user first", rule=rule, remedy=remedy)

    @contextmanager
    def _counting_not_allowed(self, request: web.Request) -> Iterator[None]:
        try:
            yield
        except PermissionDenied as error:
            self._refusals.note_not_allowed(request, error)
            raise

    def _require_private_connection(self, request: web.Request) -> None:
        if not (request.secure or self._config.insecure or _is_on_this_machine(request.remote or "")):
            raise PermissionDenied(
                "this agent does not accept passwords from other machines without TLS",
                remedy="use https" if self._config.tls else "start it with --tls-cert and --tls-key, or --insecure",
            )

    async def _admit_node(self, request: web.Request) -> None:
        """Checks a request between nodes, which has no login.

        Without mutual TLS, the port is on loopback, or ``--insecure`` was given.
        """
        with self._counting_not_allowed(request):
            if is_from_browser(request):
                raise PermissionDenied("a browser cannot use the requests between nodes")
            if self._port.holders is not None:
                await self._require_certificate_of_node(request, self._port.holders)
            elif self._tokens is not None and self._tokens.do_nodes_send_them():
                _require_token_of_node(await self._tokens.identify(_list_tokens(request)))

    async def _require_certificate_of_node(self, request: web.Request, holders: CertificateHolders) -> None:
        certificate = get_certificate(request)
        if holders.is_node(certificate):
            return
        if holders.is_of_cluster(certificate) and not holders.rules.join:
            await self._refresh.run()
        if not holders.is_node(certificate):
            raise explain_refused_node(holders, certificate, request)


def _list_tokens(request: web.Request) -> list[str]:
    return list_tokens(request.headers.getall("Authorization", ()))


def _require_token_of_node(holder: TokenHolder) -> None:
    if holder is TokenHolder.REMOVED_NODE:  # After any other error, its last writes would mark this node.
        raise StaleRoute("the sender was removed from the cluster")
    if holder is TokenHolder.STRANGER:
        raise PermissionDenied(
            "a request between nodes lacks the token of a node",
            rule=TOKEN_RULE,
            remedy=_SEND_TOKEN,
        )


# --- For handlers: the user who has signed in


class _Caller(NamedTuple):
    user: User
    store: MetaStore
    refusals: AuthRefusals

    def require_read(self, request: web.Request) -> None:
        """Requires the privilege to read. A missing database gets the same error, so a user learns no other names."""
        database = request[_READ_DATABASE]
        if not self.store.latest().allows(self.user, Privilege.READ, database):
            self.refusals.note_missing_privilege(request, self.user)
            raise PermissionDenied(
                f'"{self.user.name}" user is not authorized to read from this database',
                value=database,
                remedy="check the name in db, or ask an admin for GRANT READ on it",
            )

    async def require_write(self, request: web.Request) -> None:
        """Requires the privilege to write. It asks etcd about a missing database, for which clients drop points."""
        database = request.match_info.get("db") or get_write_parameters(request).get("db")
        if not database:
            raise InvalidInput("database is required", remedy="add ?db=NAME")
        snapshot = self.store.latest()
        if snapshot.allows(self.user, Privilege.WRITE, database):
            return
        if snapshot.find_database(database) is None:
            try:
                snapshot = require_created_cluster(await run_in_thread(self.store.read_consistent))
            except AccessRefused as error:
                raise explain_refused_agent(error) from error
            if snapshot.find_database(database) is None:
                raise make_missing_database_error(database)
        if not snapshot.allows(self.user, Privilege.WRITE, database):
            self.refusals.note_missing_privilege(request, self.user)
            raise PermissionDenied(f'"{self.user.name}" user is not authorized to write to database "{database}"')


_CALLER = web.RequestKey("caller", _Caller)
_READ_DATABASE = web.RequestKey("read database", str)


def get_user(request: web.Request) -> User | None:
    """The user who has signed in for this request. None if the client needed no login: then it may do everything.

    It is also None in a route that is open to everybody.
    """
    caller = request.get(_CALLER)
    return None if caller is None else caller.user


def require_read_again(request: web.Request) -> None:
    """Checks a reader's privilege again. Call it before each part of a response, which can take any time to send."""
    if (caller := request.get(_CALLER)) is not None:
        caller.require_read(request)


@contextmanager
def counting_refusal(request: web.Request) -> Iterator[None]:
    """Logs and counts the `PermissionDenied` of a block that checks the user's privileges for statements."""
    try:
        yield
    except PermissionDenied:
        if (caller := request.get(_CALLER)) is not None:
            caller.refusals.note_missing_privilege(request, caller.user)
        raise


def make_missing_database_error(database: str) -> DatabaseNotFound:
    return DatabaseNotFound(f"database not found: {json.dumps(database, ensure_ascii=False)}", value=database)
