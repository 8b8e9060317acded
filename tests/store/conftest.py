"""Fixtures for tests of the store. They close all stores and check that no thread is left."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.sizes import soak
from tests.store.worlds import World, agent_world, etcd_world, local_world, running_threads, wait_until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

KINDS = ("local", "etcd", "agent")


def runs_on(*kinds: str) -> pytest.MarkDecorator:
    """Runs a test with the fixture `world` on these kinds only. ``--soak`` adds the others."""
    return pytest.mark.parametrize("world", [kind if kind in kinds else soak(kind) for kind in KINDS], indirect=True)


@pytest.fixture
def local(etcd_prefix: str) -> Iterator[World]:
    """Metadata in this process, without etcd."""
    yield from _use(lambda: local_world(etcd_prefix))


@pytest.fixture(params=KINDS)
def world(request: pytest.FixtureRequest, etcd_prefix: str) -> Iterator[World]:
    """A test with this fixture runs three times: without etcd, on a real etcd, and through agents."""
    if request.param == "local":
        yield from _use(lambda: local_world(etcd_prefix))
    elif request.param == "etcd":
        cluster = request.getfixturevalue("etcd_cluster")
        yield from _use(lambda: etcd_world(cluster, etcd_prefix))
    else:
        yield from _use(lambda: agent_world(etcd_prefix))


def _use(make: Callable[[], World]) -> Iterator[World]:
    before = running_threads()
    world = make()
    yield world
    world.close()
    try:
        wait_until(lambda: running_threads() <= before, "no thread is left")
    except AssertionError as late:
        raise AssertionError(f"threads left: {sorted(thread.name for thread in running_threads() - before)}") from late
