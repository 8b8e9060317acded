"""`AgentFence`: the commits of a database compare the liveness record that the node's agent holds."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from etcdmeta.agent.status import AgentInfo
from etcdmeta.copies.copying import AgentFence
from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from etcdmeta.store import Fence
from etcdmeta.testing import local_store
from etcdmeta.testing.stores import serve_agent
from tests.copies.shard_files import copying_node, has_same_files, replace_liveness, rig_with_files
from tests.rigs.waiting import TIMEOUT

if TYPE_CHECKING:
    from pathlib import Path

    from tests.store.worlds import World


class AgentLiveness:
    """The liveness that the agent holds. ``asked`` counts the requests for it."""

    def __init__(self) -> None:
        self.created, self.asked = 0, threading.Semaphore(0)

    def fence(self) -> Fence | None:
        self.asked.release()
        return Fence(keys.liveness(2), self.created, "its liveness") if self.created else None

    def wait_until_asked(self, times: int) -> None:
        for _ in range(times):
            assert self.asked.acquire(timeout=TIMEOUT)


def test_replaced_instance_cannot_finish_a_copy(local: World, tmp_path: Path) -> None:
    place, liveness = rig_with_files(local, tmp_path), AgentLiveness()
    facts = AgentInfo(version="test", node_id=2, heartbeat=Mock(key=liveness))
    with (
        serve_agent(place.store, facts=facts) as agent,
        copying_node(
            place, 2, fence=AgentFence(place.store, 2, agent.address), times=CopyTimes(longest_commit_pause=0.02)
        ),
    ):
        place.store.begin_copy(1, 1, 2)
        liveness.wait_until_asked(2)  # the copy is complete, but the node is not live yet
        first = replace_liveness(place, 1)
        replace_liveness(place, 2)  # another instance replaces the first one
        liveness.created = first
        while liveness.asked.acquire(blocking=False):
            pass
        liveness.wait_until_asked(3)
        owner = place.store.read_consistent().shard(1).owner(2)
        assert owner is not None
        assert owner.status == OwnerStatus.COPYING
        liveness.created = replace_liveness(place, 1)
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert has_same_files(place, 2)


@pytest.mark.long
def test_no_fence_from_the_agent_of_another_node(local: World, tmp_path: Path) -> None:
    place, liveness = rig_with_files(local, tmp_path), AgentLiveness()
    facts = AgentInfo(version="test", node_id=2, heartbeat=Mock(key=liveness))
    with serve_agent(place.store, facts=facts) as agent, local_store() as other:
        fence = AgentFence(place.store, 2, agent.address)
        assert fence() is None
        liveness.created = 5
        assert fence() == Fence(keys.liveness(2), 5, "the liveness of node 2")
        assert AgentFence(place.store, 3, agent.address)() is None
        assert AgentFence(other, 2, agent.address)() is None
    assert fence() is None  # the agent does not answer
