"""An agent publishes what its database reports about the storage."""

from contextlib import ExitStack

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.storage_problems import MAX_DETAIL_LENGTH
from etcdmeta.model.entities import StorageProblemKind
from tests.sizes import soak

TIMEOUT = 60.0
HANGS, FULL = StorageProblemKind.HANGS, StorageProblemKind.FULL


@pytest.mark.parametrize("delegate", [soak(False), True])
def test_each_problem_is_published_at_once_and_ends_by_itself(etcd_cluster, etcd_prefix, tmp_path, delegate):
    def make_agent(name, **options):
        # With this TTL, only a change that wakes the heartbeat arrives in time.
        return Agent(
            AgentConfig(tmp_path / name, f"{name}:8088", "127.0.0.1:0", cluster=etcd_prefix, ttl=3600, **options)
        )

    def wait_for_kinds(*kinds):
        first.store.wait_for(lambda now: [found.kind for found in now.storage_problems(2)] == [*kinds], TIMEOUT)
        return first.store.snapshot()

    with ExitStack() as stack:
        first = stack.enter_context(make_agent("db-1", endpoints=etcd_cluster.endpoints, timeout=TIMEOUT))
        source = {"join": (first.address,), "delegate": True} if delegate else {"endpoints": etcd_cluster.endpoints}
        second = make_agent("db-2", **source)
        second.report_storage_problem(FULL, "before\nthe start \udcff" + "!" * 2**20)
        stack.enter_context(second)
        full = wait_for_kinds(FULL).storage_problem(2)
        assert (full.detail.startswith("before the start"), len(full.detail)) == (True, MAX_DETAIL_LENGTH)

        second.report_storage_problem(FULL, "once more")
        second.report_storage_problem(HANGS)
        snapshot = wait_for_kinds(HANGS, FULL)
        assert snapshot.is_live(2)
        assert snapshot.storage_problem(2, FULL) == full
        assert second.health.health_report()[1]["storageProblems"] == ["hangs", "full"]

        second.clear_storage_problem(FULL)
        wait_for_kinds(HANGS)
        second.clear_storage_problem(HANGS)
        wait_for_kinds()
