"""Decides which clients may call which methods of an agent's service, by their certificates.

====================  ============================================================================================
The port uses         Who may do what
====================  ============================================================================================
mutual TLS            A client has the rights of the rules that it matches. Without a rule, a node may read, and an
                      admin of the cluster may read and execute.
TLS without a         Clients have no names. Only the rule ``*`` allows anything; it allows it to everybody.
client authority
plaintext             Every client may do everything. Rules would have no effect and are refused.
====================  ============================================================================================

Without mutual TLS, either only this machine can connect (loopback), or ``--insecure`` was given. In place of these
checks, the agent may then ask for a node's token (`etcdmeta.agent.node_tokens`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import grpc

from etcdmeta.agent.certificate_holders import CertificateHolders, ClientCertificate, show_name
from etcdmeta.agent.rules import ANY_NAME, Right, Rules
from etcdmeta.agent.tls import ServerTls
from etcdmeta.errors import ConfigurationInvalid, PermissionDenied, Unauthenticated, Unavailable
from etcdmeta.model.certificates import list_certificates

_MAX_NAMES_SHOWN = 3
"""Names of a certificate in one error message."""

METHOD_RIGHTS: Mapping[str, Right] = {
    **dict.fromkeys(("Fetch", "Watch", "Read", "Status"), Right.READ),
    **dict.fromkeys(("Execute", "Conclude", "VerifyPassword", "PruneLedger"), Right.EXECUTE),
    **dict.fromkeys(("Join", "JoinWithWeight", "Leave", "Lease", "Advise"), Right.JOIN),
    **dict.fromkeys(("WatchShardMap", "CurrentVersion"), Right.READ),
    **dict.fromkeys(("AcquireLease", "ReleaseLease", "CreateGroup", "MarkOwner"), Right.EXECUTE),
    **dict.fromkeys(("CreateFloor", "WatchTasks", "ReportProgress", "FinishTask", "ReportDamage"), Right.EXECUTE),
}
"""The right that each method of the two services needs."""


class Access(NamedTuple):
    """What a client of the gRPC port may do."""

    name: str
    """The one in its certificate; empty without a certificate."""
    rights: frozenset[Right]
    sees_secrets: bool
    """Whether it gets the secrets in subscriptions: it is a node or an admin, or may execute and so create one."""
    confirm: Callable[[], object] | None = None
    """Raises an error once the access has ended. None if no change of the metadata can end it."""


FULL_ACCESS = Access("", frozenset(Right), sees_secrets=True)


class CertificateAuthorizer:
    """Decides which client may call which method, by `Rules` for the names in the client's certificate."""

    def __init__(self, rules: Rules, tls: ServerTls | None, holders: CertificateHolders | None = None) -> None:
        """``tls``: None means plaintext. Raises `ConfigurationInvalid` if a rule can have no effect.

        An agent also passes ``holders``. Without them, only the rules count.
        """
        if rules:
            _check_rules_have_effect(rules, tls)
        self._rules = rules
        self._tls = tls
        self._holders = holders

    def check(self, method: str, context: grpc.aio.ServicerContext) -> Access:
        """``method``: its name in the schema, for example ``Fetch``.

        Raises `Unauthenticated` if a certificate is required but missing, `PermissionDenied` if it lacks the right, and
        `Unavailable`.
        """
        if self._tls is None:
            return FULL_ACCESS
        certificate = find_certificate(context)
        if certificate is None:
            return self._check_anonymous(method, METHOD_RIGHTS[method])
        by_rules = self._apply_rules(certificate)
        access = self._admit(method, certificate, by_rules)
        if access == by_rules:
            return access

        def confirm() -> None:
            if self._admit(method, certificate, by_rules).sees_secrets != access.sees_secrets:
                raise Unavailable(f"the rights of {access.name} have changed", remedy="call again")

        return access._replace(confirm=confirm)

    def _is_of_cluster(self, certificate: ClientCertificate) -> bool:
        if self._holders is None:
            return self._tls is not None and self._tls.user_ca is None
        return self._holders.is_of_cluster(certificate)

    def _apply_rules(self, certificate: ClientCertificate) -> Access:
        possible = Right if self._is_of_cluster(certificate) else ()
        rights = frozenset(right for right in possible if self._rules.allows(right, certificate.names))
        return Access(certificate.shown_name, rights, sees_secrets=bool(rights - {Right.READ}))

    def _admit(self, method: str, certificate: ClientCertificate, access: Access) -> Access:
        """Adds what a node and an admin have without a rule, and requires the right for the method."""
        right, holders = METHOD_RIGHTS[method], self._holders
        if holders is not None and Right.EXECUTE not in access.rights:
            if holders.is_node(certificate):
                access = access._replace(rights=access.rights | {Right.READ}, sees_secrets=True)
            try:
                user = holders.find_user(certificate)
            except Unavailable:
                if right not in access.rights:
                    raise
            else:
                if user is not None and user.admin:
                    access = access._replace(rights=access.rights | {Right.READ, Right.EXECUTE}, sees_secrets=True)
        if right not in access.rights:
            raise self._explain_refusal(method, certificate)
        return access

    def _explain_refusal(self, method: str, certificate: ClientCertificate) -> PermissionDenied:
        right, name = METHOD_RIGHTS[method], certificate.shown_name
        rule = f"a rule for the right to {right.value} must match a name of the certificate"
        if not self._is_of_cluster(certificate):
            rule = "a certificate of the users' authority has no rules, and this port serves the whole cluster"
            remedy = "use a certificate of the cluster's authority that has a rule"
        elif certificate.names:
            shown = " or ".join(map(show_name, certificate.names[:_MAX_NAMES_SHOWN]))
            remedy = f"start the agent with --allow-{right.value} and a pattern that matches {shown}"
        else:
            remedy = "use a certificate with a common name or an alternative name"
        if right is not Right.JOIN:
            remedy += ", or use the certificate of an admin"
        message = f"{name} is not allowed to {right.value} at this agent ({method})"
        return PermissionDenied(message, value=name, rule=rule, remedy=remedy)

    def _check_anonymous(self, method: str, right: Right) -> Access:
        """Checks a client without a certificate. It has only the rights of the rule ``*``.

        With a client authority it has none, because then it should have shown a certificate.
        """
        has_authority = self._tls is not None and self._tls.client_ca is not None
        if not has_authority and self._rules.allows(right, ()):
            rights = frozenset(each for each in Right if self._rules.allows(each, ()))
            return Access("", rights, sees_secrets=rights != {Right.READ})
        raise Unauthenticated(
            f"a certificate is required to {right.value} at this agent ({method})",
            value=method,
            rule="the agent decides by the names in the client's certificate",
            remedy="use a certificate (--cert, --key)"
            if has_authority
            else "start the agent with --tls-client-ca FILE, so that clients can show certificates; "
            f"--allow-{right.value} '*' would allow it to everybody",
        )


def _check_rules_have_effect(rules: Rules, tls: ServerTls | None) -> None:
    patterns = (*rules.read, *rules.execute, *rules.join)
    if tls is None:
        raise ConfigurationInvalid(
            f"the rule for {patterns[0]} has no effect: there is no TLS",
            value=patterns[0],
            rule="without TLS, everybody who can connect may do everything",
            remedy="add --tls-cert, --tls-key and --tls-client-ca, or remove the --allow-… options",
        )
    named = [pattern for pattern in patterns if pattern != ANY_NAME]
    if tls.client_ca is None and named:
        raise ConfigurationInvalid(
            f"the rule for {named[0]} has no effect: there is no client authority",
            value=named[0],
            rule="without --tls-client-ca, clients do not show certificates, and only the rule * allows anything",
            remedy="add --tls-client-ca",
        )


def client_name(context: grpc.aio.ServicerContext) -> str:
    """Identifies the client of a call: by its certificate or, without one, by its address."""
    certificate = find_certificate(context)
    return peer_address(context.peer()) if certificate is None else certificate.shown_name


def peer_address(peer: str) -> str:
    """Extracts the address, without the port, from gRPC's description of a peer.

    Examples: ``ipv4:127.0.0.1:4711``, ``ipv6:%5B::1%5D:4711``.
    """
    kind, _, address = peer.partition(":")
    if kind not in {"ipv4", "ipv6"}:
        return peer or "unknown"
    host = address.rpartition(":")[0]
    return host.replace("%5B", "").replace("%5D", "").strip("[]")


def find_certificate(context: grpc.aio.ServicerContext) -> ClientCertificate | None:
    """The certificate of a call's client, if it has shown one."""
    properties = context.auth_context()
    pem = b"".join(properties.get("x509_pem_cert", ()))
    if list(properties.get("transport_security_type", ())) != [b"ssl"] or not pem:
        return None
    common, alternative = (
        [name.decode("utf-8", "backslashreplace") for name in properties.get(kind, ()) if name]
        for kind in ("x509_common_name", "x509_subject_alternative_name")
    )
    der = b"".join(list_certificates(pem)[:1])
    return ClientCertificate(der, "".join(common[:1]), tuple(dict.fromkeys((*common, *alternative))))
