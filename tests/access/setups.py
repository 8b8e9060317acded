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
    has_rules: bool = False
    is_insecure: bool = False
    host: str = LOOPBACK
    """Of the gRPC port and the node's port."""
    http_host: str = LOOPBACK

    def __str__(self) -> str:
        return self.name


PLAIN = Setup("plain")
INSECURE = Setup("insecure", is_insecure=True)
SERVER_TLS = Setup("server-tls", has_tls=True)
MUTUAL_TLS = Setup("mutual-tls", has_tls=True, is_mutual=True, has_rules=True)
WITHOUT_RULES = Setup("mutual-tls-without-rules", has_tls=True, is_mutual=True)

PUBLIC_MUTUAL_TLS = replace(MUTUAL_TLS, name="public-mutual-tls", host=PUBLIC_HOST, http_host=PUBLIC_HOST)
PUBLIC_INSECURE = replace(INSECURE, name="public-insecure", host=PUBLIC_HOST, http_host=PUBLIC_HOST)
PUBLIC_HTTP_PORT = replace(PLAIN, name="public-http-port", http_host=PUBLIC_HOST)

LOOPBACK_SETUPS = (PLAIN, MUTUAL_TLS, SERVER_TLS, WITHOUT_RULES, INSECURE)
PUBLIC_SETUPS = (PUBLIC_MUTUAL_TLS, PUBLIC_INSECURE, PUBLIC_HTTP_PORT)


def on_setups(*normal: Setup, long: tuple[Setup, ...] = ()) -> pytest.MarkDecorator:
    """Parametrizes the fixture ``site``. The setups that are not named run only with ``--soak``.

    In the namespace, the test gets the public setups, and otherwise those on loopback.
    """

    def choose_marks(setup: Setup) -> list[pytest.MarkDecorator]:
        if setup in normal:
            return []
        return [pytest.mark.long, pytest.mark.xdist_group(f"access-{setup}")] + [pytest.mark.soak] * (setup not in long)

    setups = PUBLIC_SETUPS if IS_INSIDE else LOOPBACK_SETUPS
    cases = [pytest.param(setup, marks=choose_marks(setup)) for setup in setups]
    return pytest.mark.parametrize("site", cases, ids=str, indirect=True)
