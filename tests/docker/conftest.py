import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.docker.compose import Compose, reason_to_skip


@pytest.fixture(scope="session")
def docker() -> None:
    """Skips the test if Docker does not work."""
    reason = reason_to_skip()
    if reason is not None:
        if os.environ.get("CI") == "true":
            pytest.fail(f"CI must run the container tests, but cannot: {reason}")
        pytest.skip(reason)


@contextmanager
def start_members() -> Iterator[Compose]:
    """Starts the etcd members of docker-compose.yml and waits until they are healthy. Removes them after the block."""
    containers = Compose()
    try:
        containers.up()
        yield containers
    finally:
        containers.remove()


@pytest.fixture(scope="package")
def compose(docker: None) -> Iterator[Compose]:
    """Shared by all tests that need only etcd members. A test that breaks something must repair it.

    The containers are removed after the last of these tests, because their health checks would slow down later tests.
    """
    with start_members() as containers:
        yield containers


@pytest.fixture(scope="module")
def own_compose(docker: None) -> Iterator[Compose]:
    """Containers for a single module that disconnects members from networks.

    This can have lasting effects on Docker and on the connections between the members.
    """
    with start_members() as containers:
        yield containers
