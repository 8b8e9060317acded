"""One state is restored twice into a real etcd. No agent and no node can tell which ids were used in between."""

import re
import time

import pytest

from etcdmeta.backup.create import write_backup
from etcdmeta.model.epochs import ID_MARGIN
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.cache_file import save_snapshot
from etcdmeta.store.ids import read_counters
from tests.backup.disaster import Disaster
from tests.backup.sample_cluster import NOW
from tests.sizes import soak

pytestmark = pytest.mark.long


@pytest.fixture
def site(etcd_cluster_factory, tmp_path):
    with Disaster(etcd_cluster_factory(1), tmp_path) as site:
        site.cli("cluster", "init")
        yield site


def use_ids(site, name):
    """Returns new ids of several kinds."""
    with site.open_store() as store:
        node, database = store.add_node(f"{name}:1"), store.create_database(name)
        group = store.create_shard_group(name, "autogen", NOW)
    return {"node": node.id, "database": database.id, "group": group.id, "shard": group.shards[-1].id}


def restore(site):
    site.etcd.wipe()
    return site.cli("restore", site.directory / "backup", "--yes")


def recover(site):
    site.etcd.wipe()
    return site.cli("cluster", "recover", site.directory / "cache", "--yes")


def accept(site):
    site.etcd.restore(site.directory / "etcd.db")
    with site.open_store() as unaware:
        unaware.set_node_weight(1, 2)
    return site.cli("cluster", "accept-restore", "--yes")


def leave_as_it_is(store):
    pass


def begin_second_epoch(store):
    store.accept_restore()


def damage_ledger(store):
    unreadable = Put(store.keyspace.absolute(b"ledger/\0\xff"), b"\xff")
    store.strategy.transact(Transaction((), (unreadable,)), deadline=store.internal.deadline(None))


@pytest.mark.parametrize(
    ("bring_back", "change"),
    [
        (restore, leave_as_it_is),
        (recover, leave_as_it_is),
        (accept, leave_as_it_is),
        (accept, begin_second_epoch),
        soak(accept, damage_ledger),
    ],
)
def test_no_id_is_handed_out_twice(site, bring_back, change):
    use_ids(site, "kept")
    with site.open_store() as store:
        change(store)
        saved, _ = read_counters(store.strategy, store.keyspace, store.internal.deadline(None))["database"]
        write_backup(store, site.directory / "backup", now=time.time_ns())
        save_snapshot(site.directory / "cache", store.cluster_name, store.read_consistent(), age=0)
    site.etcd.snapshot(site.directory / "etcd.db")

    lost = use_ids(site, "lost")
    for name in ("first", "second"):
        screen = bring_back(site)
        new = use_ids(site, name)
        assert all(new[kind] > lost[kind] for kind in new), (new, lost)
        (margin,) = re.findall(r"(\d+) ids of each kind", " ".join((screen.out + screen.err).split()))
        assert new["database"] == saved + int(margin) + 1 > saved + ID_MARGIN
        lost = new
