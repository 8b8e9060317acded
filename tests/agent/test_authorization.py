"""The rights of clients and the check of the listen address, without a network."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from etcdmeta.agent.authorization import (
    METHOD_RIGHTS,
    CertificateAuthorizer,
    Right,
    Rules,
)
from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.rules import check_pattern
from etcdmeta.agent.rules import matches as matches_name
from etcdmeta.agent.tls import ServerTls
from etcdmeta.errors import ConfigurationInvalid, InvalidAddress, PermissionDenied, Unauthenticated
from etcdmeta.rpc.pb import agent_pb2, node_pb2

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

MUTUAL = ServerTls(Path("cert"), Path("key"), Path("ca"))
SERVER_ONLY = ServerTls(Path("cert"), Path("key"))


class CertificateContext:
    """gRPC's context of a call from a client whose certificate has these names."""

    def __init__(self, common_name: str | bytes | None = None, *others: str) -> None:
        self._properties: dict[str, list[bytes]] = {
            "transport_security_type": [b"ssl"],
            "x509_pem_cert": [b"-----BEGIN CERTIFICATE-----"],
            "x509_subject_alternative_name": [name.encode() for name in others],
        }
        if common_name is not None:
            name = common_name if isinstance(common_name, bytes) else common_name.encode()
            self._properties["x509_common_name"] = [name]

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return self._properties


class AnonymousContext:
    """The context of a call from a client without a certificate."""

    def __init__(self, transport: bytes = b"ssl") -> None:
        self._transport = transport

    def auth_context(self) -> Mapping[str, Iterable[bytes]]:
        return {"transport_security_type": [self._transport]}


# --- Patterns.


@pytest.mark.parametrize(
    ("pattern", "name", "matches"),
    [
        ("node-1.db.example", "node-1.db.example", True),
        ("node-1.db.example", "NODE-1.DB.Example", True),
        ("node-1.db.example", "node-1.db.example.org", False),
        ("node-1.db.example", "node-1xdb.example", False),  # a dot matches only a dot
        ("node-1.db.example", "node-1.db.example\n", False),
        ("*.db.example", "node-1.db.example", True),
        ("*.db.example", "db.example", False),
        ("*.db.example", ".db.example", False),
        ("*.db.example", "a.b.db.example", False),
        ("*.db.example", "node-1.db.example.evil", False),
        ("*.*.example", "a.b.example", True),
        ("node-*.db.example", "node-17.db.example", True),
        ("node-*.db.example", "node-.db.example", False),
        ("node-*.db.example", "node-1.evil.db.example", False),
        ("node-*", "node-1", True),
        ("node-*", "node-1.db.example", False),
        ("10.0.0.*", "10.0.0.7", True),
        ("spiffe://db.example/ns/*", "spiffe://db.example/ns/node", True),
        ("spiffe://db.example/ns/*", "spiffe://db.example/ns/node/deeper", False),
        ("spiffe://*/admin", "spiffe://evil/x/admin", False),
        ("*@db.example", "ops@db.example", True),
        ("*.db.example", "ops@x.db.example", False),
        ("[ab].example", "a.example", False),  # nothing but * is special
        ("[ab].example", "[ab].example", True),
        ("?.example", "a.example", False),
        ("*", "node-1.db.example", True),
        ("*", "spiffe://db.example/ns/node", True),
    ],
)
def test_a_star_does_not_match_across_labels(pattern: str, name: str, matches: bool) -> None:
    assert matches_name(pattern, name) is matches


@pytest.mark.parametrize("text", ["", " ", "a b", "**", "**.example", "a\tb", "a,b", "a\n"])
def test_invalid_patterns_are_refused(text: str) -> None:
    with pytest.raises(ConfigurationInvalid, match="invalid pattern"):
        check_pattern(text)


def test_one_text_can_contain_several_patterns() -> None:
    rules = Rules.parse(execute=["a.example, b.example", "c.example,"])
    assert list(rules.execute) == ["a.example", "b.example", "c.example"]
    for text in ("a.example,,b.example", ","):
        with pytest.raises(ConfigurationInvalid):
            Rules.parse(read=[text])


# --- Rights.


def test_every_method_of_the_service_has_a_right() -> None:
    methods = {method.name for method in agent_pb2.DESCRIPTOR.services_by_name["Metadata"].methods}
    node_methods = node_pb2.DESCRIPTOR.services_by_name["DataNode"].methods_by_name
    assert sorted([*methods, *node_methods]) == sorted(METHOD_RIGHTS)


NODE = ("node-1", "node-1.db.example")


@pytest.mark.parametrize(
    ("rules", "caller", "allowed"),
    [
        # A certificate that matches no rule allows nothing.
        ({}, NODE, set()),
        # A rule allows what it says, and to read. It can match the common name or any other name.
        ({"execute": ["*.db.example"]}, NODE, {Right.READ, Right.EXECUTE}),
        ({"execute": ["node-1"]}, NODE, {Right.READ, Right.EXECUTE}),
        ({"join": ["*.db.example"]}, NODE, {Right.READ, Right.JOIN}),
        ({"execute": ["*.db.example"], "join": ["node-*"]}, NODE, {Right.READ, Right.EXECUTE, Right.JOIN}),
        ({"execute": ["ops.example"]}, NODE, set()),
        ({"read": ["dashboard.example"]}, NODE, set()),
        ({"read": ["*.db.example"]}, NODE, {Right.READ}),
        ({"read": ["dashboard.example"], "join": ["*.db.example"]}, NODE, {Right.READ, Right.JOIN}),
        ({"read": ["dashboard.example"], "execute": ["node-1"]}, NODE, {Right.READ, Right.EXECUTE}),
        # The rule * matches even a certificate without a name.
        ({"execute": ["*"]}, (None,), {Right.READ, Right.EXECUTE}),
        ({"execute": ["node-*"]}, (None,), set()),
    ],
)
def test_rules_grant_rights_with_mutual_tls(
    rules: dict[str, list[str]], caller: tuple[str, ...], allowed: set[Right]
) -> None:
    authorizer = CertificateAuthorizer(Rules.parse(**rules), MUTUAL)
    for method, right in METHOD_RIGHTS.items():
        if right in allowed:
            assert authorizer.check(method, CertificateContext(*caller)).name == (
                caller[0] or "a certificate without a name"
            )
        else:
            with pytest.raises(PermissionDenied) as caught:
                authorizer.check(method, CertificateContext(*caller))
            if caller[0]:
                assert f"--allow-{right.value}" in (caught.value.remedy or "")
            assert method in str(caught.value)
            assert str(caught.value.value) in str(caught.value)


def test_a_client_is_named_by_its_common_name_or_first_alternative_name() -> None:
    authorizer = CertificateAuthorizer(Rules(read=("*",)), MUTUAL)
    assert authorizer.check("Fetch", CertificateContext("node-1", "a.example")).name == "node-1"
    assert authorizer.check("Fetch", CertificateContext(None, "a.example", "b.example")).name == "a.example"


def test_names_in_certificates_are_escaped_and_truncated() -> None:
    authorizer = CertificateAuthorizer(Rules(read=("*",)), MUTUAL)
    assert (
        authorizer.check("Fetch", CertificateContext("a\nINFO all is well\x1b[2J")).name
        == "a\\nINFO all is well\\x1b[2J"
    )
    assert authorizer.check("Fetch", CertificateContext(b"\xff")).name == "\\xff"
    assert len(authorizer.check("Fetch", CertificateContext("a" * 10_000)).name) == 256


def test_mutual_tls_requires_a_certificate() -> None:
    authorizer = CertificateAuthorizer(Rules.parse(read="*", execute="*", join="*"), MUTUAL)
    for caller in (AnonymousContext(), AnonymousContext(b"insecure"), AnonymousContext(b"")):
        with pytest.raises(Unauthenticated, match="--cert"):
            authorizer.check("Fetch", caller)


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ({}, set()),
        ({"read": ["*"]}, {Right.READ}),
        ({"execute": ["*"]}, {Right.READ, Right.EXECUTE}),
        ({"join": ["*"]}, {Right.READ, Right.JOIN}),
    ],
)
def test_without_a_client_authority_only_the_rule_star_grants_rights(
    rules: dict[str, list[str]], allowed: set[Right]
) -> None:
    authorizer = CertificateAuthorizer(Rules.parse(**rules), SERVER_ONLY)
    for method, right in METHOD_RIGHTS.items():
        if right in allowed:
            assert authorizer.check(method, AnonymousContext()).name == ""
        else:
            with pytest.raises(Unauthenticated, match="--tls-client-ca"):
                authorizer.check(method, AnonymousContext())


def test_plaintext_allows_everything() -> None:
    authorizer = CertificateAuthorizer(Rules(), None)
    assert {authorizer.check(method, AnonymousContext(b"insecure")).name for method in METHOD_RIGHTS} == {""}


@pytest.mark.parametrize(
    ("rules", "tls"),
    [
        (Rules.parse(execute=["*.db.example"]), None),
        (Rules.parse(read=["*"]), None),
        (Rules.parse(join=["*", "*.db.example"]), SERVER_ONLY),
    ],
)
def test_rules_without_effect_are_refused(rules: Rules, tls: ServerTls | None) -> None:
    with pytest.raises(ConfigurationInvalid, match="has no effect"):
        CertificateAuthorizer(rules, tls)


# --- The listen address.

LOOPBACK = ["127.0.0.1:8188", "127.9.9.9:1", "localhost:8188", "LOCALHOST:0", "[::1]:8188"]
REACHABLE = [
    "0.0.0.0:8188",
    "[::]:8188",
    ":8188",
    "10.0.0.1:8188",
    "node-1:8188",
    "localhost.evil:1",
    "*:8188",
    "[::ffff:10.0.0.1]:1",
]


def configure(listen, **options):
    return AgentConfig(endpoints=("etcd:2379",), advertise="db-1:8188", listen=listen, **options)


@pytest.mark.parametrize("listen", LOOPBACK)
def test_loopback_requires_no_tls(listen):
    assert configure(listen).listen == listen


@pytest.mark.parametrize("listen", REACHABLE)
def test_other_addresses_require_mutual_tls_or_insecure(listen):
    configure(listen, tls=MUTUAL)
    configure(listen, insecure=True)
    for tls in (None, ServerTls(MUTUAL.cert, MUTUAL.key)):
        with pytest.raises(ConfigurationInvalid, match=r"--tls-client-ca.*--insecure"):
            configure(listen, tls=tls)


@pytest.mark.parametrize("listen", ["", "127.0.0.1", "127.0.0.1:", "127.0.0.1:http", "127.0.0.1:65536", "127.0.0.1:²"])
def test_an_invalid_listen_address_is_refused(listen: str) -> None:
    with pytest.raises(InvalidAddress):
        configure(listen, tls=MUTUAL, insecure=True)
