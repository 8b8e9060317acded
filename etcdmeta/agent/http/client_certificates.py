"""What a client's certificate may do at a node's port with mutual TLS. The handshake has checked the authority."""

from __future__ import annotations

import ipaddress
import ssl
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from aiohttp import web

from etcdmeta.agent.authorization import Right, Rules
from etcdmeta.agent.config import parse_host_port
from etcdmeta.agent.http.auth_refusals import describe_route
from etcdmeta.agent.tls import MutualTls, ServerCertificates
from etcdmeta.errors import ConfigurationInvalid, PermissionDenied, Unavailable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.store import MetaStore

_HANDSHAKE_ROUNDS = 3


class ClientCertificates:
    """Nodes may use everything. Other clients may use only the author's routes, as the agent's rules allow."""

    def __init__(self, certificates: ServerCertificates, rules: Rules, store: Callable[[], MetaStore]) -> None:
        self._certificates = certificates
        self._rules = rules
        self._store = store
        self._member_names = MemberNames()

    def has_right(self, request: web.Request) -> bool:
        """Whether the certificate admits a client's request. Raises `Unavailable` if the node has no metadata yet."""
        names = _find_names(_get_connection(request))
        return self._rules.allows(_find_right(request), names) or self.is_of_node(request)

    def is_of_node(self, request: web.Request) -> bool:
        """Whether the certificate belongs to a node. Raises `Unavailable` if this node has no metadata yet."""
        connection = _get_connection(request)
        return self._is_own(connection) or self._is_node(_find_names(connection))

    def explain_refusal(self, request: web.Request, *, is_for_nodes: bool) -> PermissionDenied:
        names = _find_names(_get_connection(request))
        shown = repr(names[0]) if names else "a certificate without a name"
        right = Right.JOIN if is_for_nodes else _find_right(request)
        remedy = f"use another certificate, or start the nodes with --allow-{right.value} and a pattern for it"
        return PermissionDenied(
            f"{shown} may not use {describe_route(request)} at this node",
            value=shown,
            rule="it is only for the nodes of the cluster" if is_for_nodes else f"it needs the right to {right.value}",
            remedy=remedy if is_for_nodes else f"sign in with a password, {remedy}",
        )

    def _is_own(self, connection: ssl.SSLObject) -> bool:
        certificate = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")
        return self._certificates.is_own(certificate.encode())

    def _is_node(self, names: Sequence[str]) -> bool:
        """The rules for joining say which certificates belong to nodes. Without them, the hosts of the members do."""
        if self._rules.join:
            return self._rules.allows(Right.JOIN, names)
        return self._member_names.has_any(names, self._store().latest())


class MemberNames:
    """The names in certificates that stand for the hosts of the members. Follows only the nodes that have changed."""

    def __init__(self) -> None:
        self._snapshot: Snapshot | None = None
        self._names_of_node: dict[int, tuple[str, ...]] = {}
        self._node_counts: Counter[str] = Counter()

    def has_any(self, names: Sequence[str], snapshot: Snapshot) -> bool:
        self._follow(snapshot)
        return any(self._node_counts[name.lower()] > 0 for name in names)

    def _follow(self, snapshot: Snapshot) -> None:
        nodes = snapshot.tables.nodes
        changed = list(nodes) if self._snapshot is None else nodes.keys_that_differ(self._snapshot.tables.nodes)
        for node_id in changed:
            self._node_counts.subtract(self._names_of_node.pop(node_id, ()))
            node = snapshot.find_node(node_id)
            if node is not None and node.state != NodeState.REMOVED:
                self._names_of_node[node_id] = _names_for_host(node.host.rpartition(":")[0].strip("[]"))
                self._node_counts.update(self._names_of_node[node_id])
        self._snapshot = snapshot


def _get_connection(request: web.Request) -> ssl.SSLObject:
    connection: ssl.SSLObject | None = request.get_extra_info("ssl_object")
    if connection is None:
        raise Unavailable("the client has disconnected")
    return connection


def _find_right(request: web.Request) -> Right:
    return Right.READ if request.method in ("GET", "HEAD") else Right.EXECUTE


def _names_for_host(host: str) -> tuple[str, ...]:
    """The names that stand for a host, in lower case. As in TLS, a wildcard is the whole first label of a name."""
    with suppress(ValueError):
        return (str(ipaddress.ip_address(host)),)
    name = host.lower()
    label, _, domain = name.partition(".")
    return (name, f"*.{domain}") if label and "." in domain else (name,)


def _find_names(connection: ssl.SSLObject) -> list[str]:
    """The common name and the alternative names in the client's certificate."""
    certificate: dict[str, Any] = connection.getpeercert() or {}
    names = [value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"]
    for kind, value in certificate.get("subjectAltName", ()):
        if kind == "IP Address":
            names.append(str(ipaddress.ip_address(value.strip())))  # OpenSSL does not shorten IPv6 addresses
        elif isinstance(value, str):
            names.append(value)
    return names


def check_own_certificate(tls: MutualTls, host: str, rules: Rules) -> None:
    """Raises `ConfigurationInvalid` if another node with the same files and rules would not accept this one.

    Such a node would join and get shards. Then the others would mark it at every write, or it would mark them, because
    they refuse its writes. So it shakes hands with itself, in memory.
    """
    name, _ = parse_host_port(host)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = tls.client.wrap_bio(to_client, to_server, server_hostname=name)
    server = tls.server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (client, server) * _HANDSHAKE_ROUNDS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        why = getattr(error, "verify_message", None) or error.reason
        raise ConfigurationInvalid(
            f"other nodes would not accept the certificate of {host}: {why}",
            value=host,
            rule="it names the host of --host, is valid for servers and clients, and is signed by --tls-client-ca",
            remedy="create it as `etcdmeta help production` shows, or use a name of the certificate in --host",
        ) from None
    names = _find_names(server)
    if rules.join and not rules.allows(Right.JOIN, names):
        raise ConfigurationInvalid(
            f"other nodes would not accept the certificate of {host}: none of its names matches --allow-join",
            value=", ".join(dict.fromkeys(names)),
            rule="with --allow-join, nodes take rows only from certificates that match it",
            remedy=f"add {name} to --allow-join on all nodes, or use a certificate that matches",
        )
