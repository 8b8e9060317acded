"""How long a verification waits for a healing, on a clock that the test moves."""

from types import SimpleNamespace

import pytest

from etcdmeta.admin import healing_wait
from etcdmeta.admin.healing_wait import HealingWait
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.replication import BeginCatchUp
from etcdmeta.model.entities import CopyProgress
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from tests.rigs.parts import sharing_rig
from tests.rigs.waiting import TIMEOUT
from tests.store.worlds import etcd_world

PATIENCE = 60.0
STEP = 40.0


@pytest.mark.parametrize(("reports", "seconds"), [(0, 2 * STEP), (5, 7 * STEP)])
def test_the_patience_counts_from_the_last_progress(etcd_cluster, etcd_prefix, tmp_path, monkeypatch, reports, seconds):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(healing_wait, "time", clock)
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as cluster:
        store, shard_id = cluster.store, cluster.create_shard()
        store.execute(ReportDamage(shard_id=shard_id, node_id=2, reason="a bad row"))
        store.execute(BeginCatchUp(shard_id=shard_id, source=1, target=2))
        group = store.read_consistent().group_of_shard(shard_id)
        ids = {"database_id": group.database_id, "policy_id": group.policy_id, "shard_id": shard_id, "node_id": 2}
        attempt = store.latest().shard(shard_id).last_attempt

        def report(step):
            progress = CopyProgress(**ids, attempt=attempt, bytes_done=step, updated=step)
            cluster.world.commit(Put(keys.progress(**ids), encode_record(progress)))
            store.wait_for(lambda now: now.progress(shard_id, 2) and now.progress(shard_id, 2).updated == step, TIMEOUT)

        def watch_snapshots():
            for step in range(20):
                if 0 < step <= reports:
                    report(step)
                yield store.read_consistent()
                clock.now += STEP

        wait = HealingWait(SimpleNamespace(watch_snapshots=watch_snapshots), on_wait=None)
        wait.wait_for_healings([shard_id], PATIENCE)
        assert clock.now == seconds
        wait.wait_for_healings([shard_id], PATIENCE)
        assert clock.now == seconds  # The next round does not wait for it again.
