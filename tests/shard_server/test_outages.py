"""A server outlasts a full disk, and an etcd that is down."""

import pytest

from etcdmeta import errors
from tests.rigs.waiting import wait_until
from tests.shard_server.rig import ServerRig, make_times, query, stored, write
from tests.stress.full_disks import SimulatedDisk


@pytest.mark.long
def test_an_owner_with_a_full_disk_says_so_and_catches_up_when_it_has_room(rig, monkeypatch):
    full, other = rig.start_servers(2, times=make_times(look=0.02))
    shard = rig.create_shard(replicas=2)
    write(other, shard, b"first")
    disk = SimulatedDisk(full.storage.folder, monkeypatch)
    full.storage.before["store"] = full.storage.before["merge"] = lambda: disk.refuse_data(shard.id)
    disk.lacks = "blocks"
    write(full, shard, b"second", first=1)
    wait_until(lambda: [problem.kind for problem in full.storage_problems] == ["full"])
    assert query(full, shard) == b"firstsecond"
    disk.lacks = None
    shard.wait_until_all_serve()
    assert stored(full, shard) == [b"first", b"second"]
    assert {"salvage", "drop"}.isdisjoint(full.storage.calls)


@pytest.mark.long
def test_without_etcd_writes_continue_and_queries_fail(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with ServerRig(etcd.endpoints, "test", tmp_path) as rig:
        servers = rig.start_servers(2, config={"timeout": 5})
        shard = rig.create_shard(replicas=2)
        write(servers[0], shard, b"first")
        etcd.members[0].kill()
        write(servers[1], shard, b"second", first=1)
        assert [stored(server, shard) for server in servers] == [[b"first", b"second"]] * 2
        with pytest.raises(errors.Unavailable):
            query(servers[0], shard)
