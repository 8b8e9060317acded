"""After each way of restoring the metadata, a query is complete or fails, and needs no further command."""

from functools import partial

import pytest

from etcdmeta.model.durations import DAY
from etcdmeta.model.restore_doubts import FILES_GONE
from tests.backup.readers import Read, reading, wait_for_answers
from tests.rigs.nodes import NOW
from tests.rigs.waiting import wait_until
from tests.shard_server.rig import ServerRig, query, stored, write

pytestmark = pytest.mark.long

LATER = 30 * DAY
BOTH = b"firstsecond"


class Disaster:
    """After the backup and etcd's snapshot, the cluster changes in each way that can make a query short.

    The only copy of ``moved`` moves, and its old files are deleted. ``gone`` is dropped, and ``marked`` gets a group.
    One owner of ``marked`` stops, and misses an entry. It is still down.
    """

    def __init__(self, rig, etcd):
        self.rig, self.etcd = rig, etcd
        self.backup, self.snapshot = rig.folder / "cluster.backup", rig.folder / "etcd.snapshot"
        # etcd's snapshot has the lease of the server that stops, and the next start waits for its end.
        self.servers = first, second = rig.start_servers(2, config={"tls": None, "ttl": 5})
        self.moved, self.gone, self.marked = (rig.create_shard(replicas) for replicas in (1, 2, 2))
        for shard in (self.moved, self.gone, self.marked):
            write(first, shard, b"first")
        rig.do(f"backup {self.backup}")
        etcd.snapshot(self.snapshot)

        (source,), (target,) = self.moved.owners, self.moved.others
        self.moved.move(source, target)
        write(first, self.moved, b"second", first=1)
        rig.store.drop_database(self.gone.database)
        wait_until(lambda: stored(source, self.moved) is stored(first, self.gone) is stored(second, self.gone) is None)
        write(first, self.marked, b"later", first=LATER)
        second.stop()
        write(first, self.marked, b"second", first=1)

    def list_reads(self, shard, complete, start=NOW):
        ask = partial(query, shard=shard, start=start, end=start + 9)
        return [Read(f"{shard.database} on n{s.node_id}", partial(ask, s), complete) for s in self.rig.running_nodes()]

    def list_listed(self):
        return self.list_reads(self.moved, BOTH) + self.list_reads(self.marked, BOTH)

    def list_unlisted(self):
        return self.list_reads(self.marked, b"later", NOW + LATER)

    def reading(self):
        return reading(self.list_listed() + self.list_unlisted())

    def start_last_server(self):
        wait_for_answers(self.list_listed(), "are reported")
        self.rig.restart(self.servers[1])

    def wait_for_what_is_left(self):
        wait_for_answers(self.list_listed())
        wait_for_answers(self.list_unlisted(), "which the restored metadata lacks")
        wait_for_answers(self.list_reads(self.gone, None), FILES_GONE)

    def restore_etcd(self):
        self.rig.store.close()
        self.etcd.restore(self.snapshot)
        wait_until(lambda: "was restored" in self.rig.run("health").text)


@pytest.fixture
def disaster(etcd_cluster_factory, tmp_path):
    etcd = etcd_cluster_factory(1)
    with ServerRig(etcd.endpoints, "default", tmp_path) as rig:
        yield Disaster(rig, etcd)


def test_a_recovery_brings_all_entries_back_and_puts_nothing_in_doubt(disaster):
    with disaster.reading():
        disaster.restore_etcd()
        disaster.rig.do(f"cluster recover --yes --save-to {disaster.rig.folder}")
        disaster.start_last_server()
        wait_for_answers(disaster.list_listed() + disaster.list_unlisted())
    snapshot = disaster.servers[0].store.read_consistent()
    assert [shard for group in snapshot.groups() for shard in group.shards if shard.restore_doubt] == []


@pytest.mark.soak
def test_no_query_is_short_after_an_accepted_restore(disaster):
    with disaster.reading():
        disaster.restore_etcd()
        disaster.rig.do("cluster accept-restore --yes")
        disaster.start_last_server()
        disaster.wait_for_what_is_left()


def test_no_query_is_short_after_a_restore_of_the_backup_alone(disaster):
    rig, (first, _) = disaster.rig, disaster.servers
    first.stop()
    for cache in rig.folder.glob("node-*/agent/*.cache"):
        cache.unlink()
    rig.restore(disaster.backup)
    rig.restart(first)
    with disaster.reading():
        disaster.start_last_server()
        disaster.wait_for_what_is_left()
