"""A new leader of etcd restarts the lease of a crashed process. Its successor must not take it for a running one."""

import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.datadir import DataDirectory
from etcdmeta.agent.heartbeat import LEASE_EXPIRY_GRACE_SECONDS, Heartbeat, lease_seconds
from etcdmeta.agent.membership import NodeMembership
from etcdmeta.errors import NodeAlreadyRunning
from etcdmeta.store import MetaStore
from etcdmeta.testing.stores import serve_agent

SECONDS = 30
TTL = 600
BEYOND_THE_WAIT = 2 * lease_seconds(TTL) + LEASE_EXPIRY_GRACE_SECONDS + 1


@pytest.mark.long
@pytest.mark.parametrize("agents_between", [0, 2])
def test_the_wait_for_the_old_lease_starts_again(etcd_cluster_factory, tmp_path, monkeypatch, agents_between):
    etcd = etcd_cluster_factory(1)
    skipped_seconds = 0

    def monotonic():
        return time.monotonic() + skipped_seconds

    with ExitStack() as running:
        store = running.enter_context(MetaStore.open(etcd.endpoints, timeout=SECONDS))
        directory = running.enter_context(DataDirectory(tmp_path))

        def make_membership(host):
            return NodeMembership(AgentConfig(host=host, data_dir=tmp_path, endpoints=etcd.endpoints), directory)

        make_membership("old:1").join(store, SECONDS)
        Heartbeat(store, 1, host="old:1", version="1", ttl=TTL)._step()
        store.wait_for(lambda snapshot: snapshot.is_live(1))
        for _ in range(agents_between):
            agent = running.enter_context(serve_agent(store))
            store = running.enter_context(MetaStore.open(f"agent://{agent.address}", timeout=SECONDS))
        restarted = Heartbeat(store, 1, host="old:1", version="1", ttl=TTL, monotonic=monotonic)
        moved = make_membership("new:1")
        monkeypatch.setattr("etcdmeta.agent.membership.time", SimpleNamespace(monotonic=monotonic))

        def does_restarted_node_wait():
            try:
                restarted._step()
            except NodeAlreadyRunning:
                return False
            return restarted.problem is None

        def does_moved_node_wait():
            with pytest.raises(NodeAlreadyRunning) as refusal:
                moved.join(store, SECONDS)
            return moved.is_retryable(refusal.value)

        assert (does_restarted_node_wait(), does_moved_node_wait()) == (True, True)
        etcd.kill(0)
        etcd.restart(0)
        with MetaStore.open(etcd.endpoints, timeout=SECONDS) as other:
            other.create_database("after_the_election")
        store.wait_for(lambda snapshot: snapshot.databases())
        skipped_seconds += BEYOND_THE_WAIT
        assert (does_restarted_node_wait(), does_moved_node_wait()) == (True, True)
        skipped_seconds += BEYOND_THE_WAIT
        assert (does_restarted_node_wait(), does_moved_node_wait()) == (False, False)
