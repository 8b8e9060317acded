"""The interface of a storage is not SQLite's. `scripts/soak tests` also runs `node test` on this one."""

import time
from contextlib import ExitStack

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.agent import AgentConfig
from etcdmeta.embedded.ports import PortLease
from etcdmeta.node import DatabaseNode, DataPoint, RowKey
from etcdmeta.placement.planners import plan_decommission
from tests.agent.client import wait_until
from tests.node.lmdb_node import LmdbStorage, encode_key

TEXTS = st.text("\0a\x7fé😀", max_size=3)
KEYS = st.builds(RowKey, st.sampled_from([-(2**63), -1, 0, 1, 2**63 - 1]), TEXTS, TEXTS)


@pytest.mark.long
@given(KEYS, KEYS)
def test_binary_keys_have_the_order_of_rows(one, other):
    assert (encode_key(one) < encode_key(other)) == (one < other)


@pytest.mark.long
def test_a_shard_moves_between_nodes_on_lmdb(etcd_cluster, etcd_store, tmp_path):
    def start(name, port):
        config = AgentConfig(
            data_dir=tmp_path / name / "agent",
            host=f"127.0.0.1:{port}",
            listen="127.0.0.1:0",
            endpoints=etcd_cluster.endpoints,
            cluster=etcd_store.cluster_name,
            ttl=60,
            timeout=30,
        )
        return stack.enter_context(DatabaseNode(config, storages[name], grace=0))

    now, storages = time.time_ns(), {name: LmdbStorage(tmp_path / name / "shards") for name in ("old", "new")}
    with ExitStack() as stack:
        lease = PortLease("127.0.0.1", 2)
        stack.callback(lease.release)
        old = start("old", lease.ports[0])
        old.store.create_database("metrics", replicas=1)  # A plan for a second copy would conflict.
        [shard] = old.store.create_shard_group("metrics", "", now).shards
        points = [DataPoint(now, "cpu", {"n": f"{n:04}"}, {"v": "newer"}, version=2) for n in range(2500)]
        old.write("metrics", points, timeout=60)

        new = start("new", lease.ports[1])
        # The nodes' own services carry out the plan.
        plan = new.store.propose(plan_decommission(new.store.read_consistent(), [old.node_id]))
        new.store.start_plan(plan.id)
        new.write("metrics", [points[0]._replace(fields={"v": "older"}, version=1)], timeout=60)
        new.store.wait_for(lambda snapshot: snapshot.shard(shard.id).owner(old.node_id) is None)

        rows = list(old.read("metrics"))
        assert [(row.series, row.value) for row in rows] == [(f"cpu,n={n:04}", "newer") for n in range(2500)]
        wait_until(lambda: storages["old"].shards() == [], "the former owner has dropped the shard")
