"""An image of the whole disk also has an old cache file, by which a node without etcd cannot notice the image."""

import shutil
from copy import deepcopy
from dataclasses import replace

import pytest

from etcdmeta import errors
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Selection
from etcdmeta.replication import Router
from etcdmeta.testing.proxy import Proxy
from tests.rigs.nodes import NodeRig, make_points

pytestmark = pytest.mark.long


def test_an_image_without_etcd_answers_only_reads_that_accept_old_data(etcd_cluster, tmp_path):
    with (
        Proxy(etcd_cluster.endpoints[0]) as proxy,
        NodeRig(etcd_cluster.endpoints, "image-without-etcd", tmp_path) as rig,
    ):
        (owner,) = rig.start_nodes(1, config={"endpoints": (proxy.address,)})
        database = rig.create_shard(replicas=1, points=1).database
        rig.wait_for(lambda snapshot: snapshot.verification(1))
        (reader,) = rig.start_nodes(1)
        owner.stop()
        disk, rows = owner.storage.folder.parent, deepcopy(owner.storage.rows)
        image = shutil.copytree(disk, tmp_path / "image")

        with rig.make_successor(owner) as later:
            later.write(database, make_points(1, first=1))
            rig.wait_for(lambda snapshot: snapshot.verification(1).starts > 1)
        shutil.rmtree(disk)
        shutil.copytree(image, disk)
        owner.storage.rows = rows
        proxy.close()
        restored = rig.make_successor(owner, times=replace(rig.times, attempt=0.1))
        restored.start()
        restored._gate._timeout = 0.05

        assert len(list(reader.read(database, consistent=False))) == 1
        requests = (
            lambda: list(reader.read(database)),
            lambda: reader.list_series(database),
            lambda: reader.delete(database, selection=Selection("cpu"), dry_run=True),
        )
        for request in requests:
            with pytest.raises(errors.ShardUnavailable, match=r"too old|busy"):
                request()

        with Router(rig.store, send=print) as router:
            (shard,) = router.shards_between(database, "", MIN_TIME, MAX_TIME)
        with pytest.raises(errors.TooStale), restored._gate.read(shard.owners[0].ticket):
            pass
