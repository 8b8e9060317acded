"""Decides which clients may call which methods of an agent's service, by the names in their certificates.

====================  ============================================================================================
The port uses         Who may do what
====================  ============================================================================================
mutual TLS            Reading: every client with a certificate of the client authority or, if there are rules for
                      reading, those that match a rule. Executing and joining: only clients that match a rule.
TLS without a         Clients have no names. Only the rule ``*`` allows anything; it allows it to everybody.
client authority
plaintext             Every client may do everything. Rules would have no effect and are refused.
====================  ============================================================================================

Without mutual TLS, either only this machine can connect (loopback), or ``--insecure`` was given.

The names of a certificate are its common name and all its alternative names (DNS, IP, URI, email).

The rights to execute and to join each include the right to read. Neither includes the other: the commands ``join node``
and ``add node``, which an operator sends with ``etcdmeta node join``, require both, because they add a node to the
cluster. All other commands require only the right to execute, including the repairs after a restore of etcd.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

import grpc

from etcdmeta.agent.tls import ServerTls
from etcdmeta.errors import ConfigurationInvalid, PermissionDenied, Unauthenticated
from etcdmeta.model.names import split_list

if TYPE_CHECKING:
    from typing import Self


# --- Patterns for names in certificates.

ANY_NAME = "*"
"""The pattern that matches every client, even one without a certificate if there is no client authority."""


def check_pattern(pattern: str) -> str:
    """Returns the pattern. Raises `ConfigurationInvalid` if it is not valid."""
    if not pattern or "**" in pattern or not pattern.isprintable() or set(pattern) & set(" ,"):
        raise ConfigurationInvalid(
            f"invalid pattern for certificate names: {pattern!r}",
            value=pattern,
            rule="a pattern is a name in which * stands for one or more characters except . / : @, "
            "for example *.db.example or node-*.db.example; a single * matches every client",
            remedy="separate several patterns with commas",
        )
    return pattern


def matches(pattern: str, name: str) -> bool:
    """Whether a pattern matches a name in a certificate, with the wildcard ``*`` as in TLS.

    The pattern must match the whole name; case does not matter (RFC 4343). ``*.db.example`` matches ``a.db.example``,
    but neither ``db.example`` nor ``a.b.db.example`` (RFC 6125, 6.4.3). URIs and email addresses follow the same rules.
    """
    expression = "[^./:@]+".join(map(re.escape, pattern.split("*")))
    return pattern == ANY_NAME or re.fullmatch(expression, name, re.IGNORECASE) is not None


# --- Rights and rules.

_MAX_NAME_LENGTH = 255
"""The maximum length of a DNS name. Longer names are truncated in messages."""
_MAX_NAMES_SHOWN = 3
"""Names of a certificate in one error message."""
_UNNAMED_CERTIFICATE = "a certificate without a name"


class Right(Enum):
    """A right that a client can have. The value is used in messages and in the name of the option ``--allow-…``."""

    READ = "read"
    EXECUTE = "execute"
    JOIN = "join"


METHOD_RIGHTS: Mapping[str, Right] = {
    **dict.fromkeys(("Fetch", "Watch", "Read", "Status"), Right.READ),
    **dict.fromkeys(("Execute", "Conclude", "VerifyPassword", "PruneLedger"), Right.EXECUTE),
    **dict.fromkeys(("Join", "JoinWithWeight", "Leave", "Lease", "Advise"), Right.JOIN),
    **dict.fromkeys(("WatchShardMap", "CurrentVersion"), Right.READ),
    **dict.fromkeys(("AcquireLease", "ReleaseLease", "CreateGroup", "MarkOwner"), Right.EXECUTE),
    **dict.fromkeys(("CreateFloor", "WatchTasks", "ReportProgress", "FinishTask", "ReportDamage"), Right.EXECUTE),
}
"""The right that each method of the two services needs."""


@dataclass(frozen=True, slots=True)
class Rules:
    """Patterns for the names of the clients that have each right.

    By default there are none: every client with a certificate may read, and no client may execute or join.
    """

    read: tuple[str, ...] = ()
    execute: tuple[str, ...] = ()
    join: tuple[str, ...] = ()

    @classmethod
    def parse(cls, *, read: Iterable[str] = (), execute: Iterable[str] = (), join: Iterable[str] = ()) -> Self:
        """Parses the patterns; one text can contain several, separated by commas. Raises `ConfigurationInvalid`."""
        return cls(_parse_patterns(read), _parse_patterns(execute), _parse_patterns(join))

    def __bool__(self) -> bool:
        return bool(self.read or self.execute or self.join)

    def patterns_for(self, right: Right) -> tuple[str, ...]:
        """All patterns that grant a right, including those for other rights that include it."""
        if right is Right.READ:
            return (*self.read, *self.execute, *self.join)
        return self.execute if right is Right.EXECUTE else self.join

    def allows(self, right: Right, names: Sequence[str]) -> bool:
        """Whether a certificate of the client authority with these names has the right."""
        if right is Right.READ and not self.read:
            return True
        return any(matches(pattern, name) for pattern in self.patterns_for(right) for name in names)


class CertificateAuthorizer:
    """Decides which client may call which method, by `Rules` for the names in the client's certificate."""

    def __init__(self, rules: Rules, tls: ServerTls | None) -> None:
        """``tls``: None means plaintext. Raises `ConfigurationInvalid` if a rule can have no effect."""
        if rules:
            _check_rules_have_effect(rules, tls)
        self._rules = rules
        self._tls = tls

    def check(self, method: str, context: grpc.aio.ServicerContext) -> str:
        """Returns the client's name, or an empty string if it has no certificate.

        ``method``: its name in the schema, for example ``Fetch``.

        Raises `Unauthenticated` if a certificate is required but missing, and `PermissionDenied` if no rule matches it.
        """
        right = METHOD_RIGHTS[method]
        if self._tls is None:
            return ""
        names = _certificate_names(context.auth_context())
        if names is None:
            return self._check_anonymous(method, right)
        if not self._rules.allows(right, names):
            if names[0] == _UNNAMED_CERTIFICATE:
                remedy = "use a certificate with a common name or an alternative name"
            else:
                shown = " or ".join(names[:_MAX_NAMES_SHOWN])
                remedy = f"start the agent with --allow-{right.value} and a pattern that matches {shown}"
            raise PermissionDenied(
                f"{names[0]} is not allowed to {right.value} at this agent ({method})",
                value=names[0],
                rule=f"a rule for the right to {right.value} must match a name of the certificate",
                remedy=remedy,
            )
        return names[0]

    def _check_anonymous(self, method: str, right: Right) -> str:
        """Checks a client without a certificate. It has only the rights of the rule ``*``.

        With a client authority it has none, because then it should have shown a certificate.
        """
        has_authority = self._tls is not None and self._tls.client_ca is not None
        if not has_authority and ANY_NAME in self._rules.patterns_for(right):
            return ""
        raise Unauthenticated(
            f"a certificate is required to {right.value} at this agent ({method})",
            value=method,
            rule="the agent decides by the names in the client's certificate",
            remedy="use a certificate (--cert, --key)"
            if has_authority
            else "start the agent with --tls-client-ca FILE, so that clients can show certificates; "
            f"--allow-{right.value} '*' would allow it to everybody",
        )


def _parse_patterns(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(check_pattern(part) for text in texts for part in split_list(text))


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
    names = _certificate_names(context.auth_context())
    return peer_address(context.peer()) if names is None else names[0]


def peer_address(peer: str) -> str:
    """Extracts the address, without the port, from gRPC's description of a peer.

    Examples: ``ipv4:127.0.0.1:4711``, ``ipv6:%5B::1%5D:4711``.
    """
    kind, _, address = peer.partition(":")
    if kind not in {"ipv4", "ipv6"}:
        return peer or "unknown"
    host = address.rpartition(":")[0]
    return host.replace("%5B", "").replace("%5D", "").strip("[]")


def _certificate_names(properties: Mapping[str, Iterable[bytes]]) -> tuple[str, ...] | None:
    """Returns all names of the client's certificate, the common name first. None without a certificate."""
    if list(properties.get("transport_security_type", ())) != [b"ssl"] or not list(properties.get("x509_pem_cert", ())):
        return None
    names = [
        _printable(name)
        for kind in ("x509_common_name", "x509_subject_alternative_name")
        for name in properties.get(kind, ())
        if name
    ]
    return tuple(dict.fromkeys(names)) or (_UNNAMED_CERTIFICATE,)


def _printable(name: bytes) -> str:
    """Makes a name safe for logs: escapes characters that are not printable, and truncates long names."""
    text = name.decode("utf-8", "backslashreplace")
    shown = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return shown if len(shown) <= _MAX_NAME_LENGTH else f"{shown[:_MAX_NAME_LENGTH]}…"
