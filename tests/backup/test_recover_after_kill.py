"""A power failure kills the agent and destroys etcd. The agent's files still have the newest shard groups."""

import signal

import pytest

from etcdmeta.store.cache_file import changes_file_of, load_snapshot
from tests.agent.client import wait_until
from tests.agent.processes import AgentProcess
from tests.backup.disaster import Disaster
from tests.benchmarks.dataset import DATABASE, make_cluster, start_of

GROUPS = 3000
"""The cache file of that many groups has a changes file."""


@pytest.mark.long
def test_the_files_of_a_killed_agent_have_the_groups_of_its_first_minute(etcd_cluster_factory, tmp_path):
    etcd, cache = etcd_cluster_factory(1), tmp_path / "agent" / "picture.cache"
    make_cluster(list(etcd.endpoints), "default", GROUPS)
    site = Disaster(etcd, tmp_path)
    etcd_arguments = "--endpoints", ",".join(etcd.endpoints), "--services", "none"
    node_arguments = "--data-dir", str(cache.parent), "--host", "db:8088", "--listen", "127.0.0.1:0"
    with AgentProcess(tmp_path, *etcd_arguments, *node_arguments) as agent, site.open_store() as store:
        agent.wait_for_log("ready")
        wait_until(changes_file_of(cache).exists, "the first snapshot is saved")
        whole = cache.read_bytes()
        store.accept_restore()  # it raises the id counters above the groups that were written directly
        store.release_cluster()
        wait_until(lambda: cache.read_bytes() != whole, "the new epoch is saved")
        newest = [store.create_shard_group(DATABASE, "autogen", start_of(GROUPS + n)) for n in range(1, 4)]
        last_id = newest[-1].shards[0].id
        wait_until(lambda: load_snapshot(cache, "default").snapshot.find_shard(last_id), "the new groups are saved")
        agent.end(signal.SIGKILL)
    etcd.wipe()
    site.cli("cluster", "recover", cache, "--yes", "--save-to", tmp_path)
    with site.open_store() as store:
        recovered = list(store.snapshot().groups())
    assert len(recovered) == GROUPS + 3
    assert [group.shards for group in recovered[-3:]] == [group.shards for group in newest]
