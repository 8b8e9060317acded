"""The ways in which the tests configure the three kinds of process."""

from dataclasses import dataclass, replace

import pytest

from tests.access.namespace import IS_INSIDE, PUBLIC_HOST

DATABASE_NODE, AGENT, SHARD_SERVER = KINDS = ("DatabaseNode", "Agent", "ShardServer")
LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class Setup:
    name: str
    has_tls: bool = False
    """``--tls-cert`` and ``--tls-key``."""
    is_mutual: bool = False
    has_user_ca: bool = False
    has_rules: bool = False
    lets_all_read: bool = False
    """``--allow-read '*'``."""
    is_insecure: bool = False
    etcd_wants_password: bool = False
    etcd_wants_certificate: bool = False
    host: str = LOOPBACK
    """Of the gRPC port and the node's port."""
    http_host: str = LOOPBACK

    def __str__(self) -> str:
        return self.name

    @property
    def has_credentials(self) -> bool:
        return self.etcd_wants_password or self.etcd_wants_certificate

    @property
    def asks_for_token(self) -> bool:
        return self.has_credentials and not self.is_mutual and not self.is_insecure


PLAIN = Setup("plain")
INSECURE = Setup("insecure", is_insecure=True)
SERVER_TLS = Setup("server-tls", has_tls=True)
WITHOUT_RULES = Setup("mutual-tls-without-rules", has_tls=True, is_mutual=True, has_user_ca=True)
_WITH_RULES = replace(WITHOUT_RULES, has_rules=True)
MUTUAL_TLS = replace(_WITH_RULES, name="mutual-tls", etcd_wants_password=True, etcd_wants_certificate=True)
ONE_AUTHORITY = replace(_WITH_RULES, name="mutual-tls-with-one-authority", has_user_ca=False)
ALL_READ = replace(WITHOUT_RULES, name="mutual-tls-where-all-read", lets_all_read=True)

SECURED_ETCD = Setup("secured-etcd", etcd_wants_password=True)
SECURED_INSECURE = replace(SECURED_ETCD, name="secured-etcd-insecure", is_insecure=True)
SECURED_SERVER_TLS = replace(SECURED_ETCD, name="secured-etcd-server-tls", has_tls=True)
SECURED_ALL_READ = replace(SECURED_SERVER_TLS, name="secured-etcd-server-tls-where-all-read", lets_all_read=True)
SECURED_BY_CERTIFICATE = Setup("secured-etcd-by-certificate", etcd_wants_certificate=True)

PUBLIC_MUTUAL_TLS = replace(_WITH_RULES, name="public-mutual-tls", host=PUBLIC_HOST, http_host=PUBLIC_HOST)
PUBLIC_INSECURE = replace(INSECURE, name="public-insecure", host=PUBLIC_HOST, http_host=PUBLIC_HOST)
PUBLIC_HTTP_PORT = replace(PLAIN, name="public-http-port", http_host=PUBLIC_HOST)
PUBLIC_SECURED = replace(SECURED_ETCD, name="public-http-port-secured-etcd", http_host=PUBLIC_HOST)

LOOPBACK_SETUPS = (PLAIN, MUTUAL_TLS, SERVER_TLS, WITHOUT_RULES, INSECURE, SECURED_ETCD)
VARIANTS = (ONE_AUTHORITY, ALL_READ, SECURED_INSECURE, SECURED_SERVER_TLS, SECURED_ALL_READ, SECURED_BY_CERTIFICATE)
"""Each differs from another setup in one setting, so only the tests that name it get it."""
PUBLIC_SETUPS = (PUBLIC_MUTUAL_TLS, PUBLIC_INSECURE, PUBLIC_HTTP_PORT)
PUBLIC_VARIANTS = (PUBLIC_SECURED,)


def on_setups(
    *normal: Setup, long: tuple[Setup, ...] = (), soak: tuple[Setup, ...] = LOOPBACK_SETUPS + PUBLIC_SETUPS
) -> pytest.MarkDecorator:
    """Parametrizes the fixture ``site``. Of the three sizes, a setup runs in the smallest that names it.

    In the namespace, the test gets the public setups, and otherwise those on loopback.
    """

    def choose_marks(setup: Setup) -> list[pytest.MarkDecorator]:
        if setup in normal:
            return []
        return [pytest.mark.long, pytest.mark.xdist_group(f"access-{setup}")] + [pytest.mark.soak] * (setup not in long)

    setups = PUBLIC_SETUPS + PUBLIC_VARIANTS if IS_INSIDE else LOOPBACK_SETUPS + VARIANTS
    cases = [pytest.param(setup, marks=choose_marks(setup)) for setup in setups if setup in normal + long + soak]
    return pytest.mark.parametrize("site", cases, ids=str, indirect=True)
