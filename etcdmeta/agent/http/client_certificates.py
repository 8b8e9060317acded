"""What a client's certificate may do at a node's port with mutual TLS. The handshake has checked the authority."""

from __future__ import annotations

import ipaddress
import ssl
from contextlib import suppress
from typing import Any

from aiohttp import web

from etcdmeta.agent.certificate_holders import CertificateHolders, ClientCertificate
from etcdmeta.agent.config import parse_host_port
from etcdmeta.agent.http.auth_refusals import describe_route
from etcdmeta.agent.rules import Right, Rules
from etcdmeta.agent.tls import MutualTls
from etcdmeta.errors import ConfigurationInvalid, PermissionDenied, Unavailable

_HANDSHAKE_ROUNDS = 3


def get_certificate(request: web.Request) -> ClientCertificate:
    connection: ssl.SSLObject | None = request.get_extra_info("ssl_object")
    if connection is None:
        raise Unavailable("the client has disconnected")
    return _read_certificate(connection)


def has_right(holders: CertificateHolders, certificate: ClientCertificate, request: web.Request) -> bool:
    """Whether a certificate admits a client's request, for every database."""
    has_rule = holders.is_of_cluster(certificate) and holders.rules.allows(_find_right(request), certificate.names)
    return has_rule or holders.is_node(certificate)


def explain_refused_client(
    holders: CertificateHolders, certificate: ClientCertificate, request: web.Request
) -> PermissionDenied:
    right = _find_right(request).value
    rule = "the common name of a certificate must be a user of the cluster"
    if holders.is_of_cluster(certificate):
        rule += f", or --allow-{right} must match one of its names"
    remedy = "create that user and grant it the privilege, sign in with a password, or use another certificate"
    return _refuse(certificate, request, rule, remedy)


def explain_refused_node(
    holders: CertificateHolders, certificate: ClientCertificate, request: web.Request
) -> PermissionDenied:
    remedy = "use another certificate"
    if holders.is_of_cluster(certificate):
        remedy += ", or start the nodes with --allow-join and a pattern for it"
    return _refuse(certificate, request, "it is only for the nodes of the cluster", remedy)


def _refuse(certificate: ClientCertificate, request: web.Request, rule: str, remedy: str) -> PermissionDenied:
    shown = f"'{certificate.shown_name}'" if certificate.names else certificate.shown_name
    message = f"{shown} may not use {describe_route(request)} at this node"
    return PermissionDenied(message, value=shown, rule=rule, remedy=remedy)


def _find_right(request: web.Request) -> Right:
    return Right.READ if request.method in ("GET", "HEAD") else Right.EXECUTE


def _read_certificate(connection: ssl.SSLObject) -> ClientCertificate:
    fields: dict[str, Any] = connection.getpeercert() or {}
    # As gRPC does, this takes only the first of several common names.
    names = [value for part in fields.get("subject", ()) for kind, value in part if kind == "commonName"][:1]
    common_name = "".join(names)
    for kind, value in fields.get("subjectAltName", ()):
        if kind == "IP Address":
            names.append(str(ipaddress.ip_address(value.strip())))  # OpenSSL does not shorten IPv6 addresses
        elif isinstance(value, str):
            names.append(value)
    return ClientCertificate(connection.getpeercert(binary_form=True) or b"", common_name, tuple(dict.fromkeys(names)))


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
    names = _read_certificate(server).names
    if rules.join and not rules.allows(Right.JOIN, names):
        raise ConfigurationInvalid(
            f"other nodes would not accept the certificate of {host}: none of its names matches --allow-join",
            value=", ".join(names),
            rule="with --allow-join, nodes take rows only from certificates that match it",
            remedy=f"add {name} to --allow-join on all nodes, or use a certificate that matches",
        )
