"""The etcd members of docker-compose.yml form one cluster, and keep their data."""

import pytest

from tests.docker.compose import NAMES, Compose
from tests.embedded.web_page import ask_for_all_keys

pytestmark = [pytest.mark.docker, pytest.mark.xdist_group("docker"), pytest.mark.timeout(240)]


def read(compose: Compose, name: str, key: str) -> str:
    """Reads from one member, which needs the other members for a linearizable read."""
    return compose.etcdctl("get", key, "--print-value-only", on=[name]).strip()


def test_a_web_page_gets_no_keys(compose: Compose) -> None:
    assert [ask_for_all_keys(compose.endpoints[name]) for name in NAMES] == [{404}] * 3


@pytest.mark.long
@pytest.mark.soak
def test_all_members_are_healthy_and_keep_their_data(compose: Compose) -> None:
    assert [compose.state(name) for name in NAMES] == [("running", "healthy")] * 3
    compose.etcdctl("put", "kept", "in the volumes")
    assert [read(compose, name, "kept") for name in NAMES] == ["in the volumes"] * 3
    compose.compose("down", "--timeout", "5")
    compose.up()
    assert read(compose, "etcd-2", "kept") == "in the volumes"
