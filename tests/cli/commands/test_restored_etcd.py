"""A real etcd is restored while agents run or sleep: who notices it, who refuses writes, and what accepting does."""

from typing import ClassVar

import pytest

from etcdmeta import errors
from etcdmeta.commands.base import Command, TransactionBuilder
from etcdmeta.commands.restore import AnnounceRestore
from etcdmeta.model.epochs import ID_MARGIN
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.store.cache_file import load_snapshot
from etcdmeta.testing.stores import serve_agent
from tests.backup.disaster import Disaster
from tests.store.worlds import wait_until


class OlderRelease(Command):
    """Changes the cluster record as older releases do: they keep the fields that they do not know."""

    NAME: ClassVar[str] = "older release"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True
    changes: dict

    def prepare(self, context):
        record = context.snapshot.cluster.model_copy(update=self.changes)
        return TransactionBuilder().put(keys.CLUSTER, encode_record(record)).build("changed")


@pytest.fixture
def site(etcd_cluster_factory, tmp_path):
    with Disaster(etcd_cluster_factory(1), tmp_path) as site:
        yield site


def start_agent(site, number):
    """Its lease does not lapse on a busy machine."""
    return site.start_agent(number, ttl=30)


def save(site):
    site.etcd.snapshot(site.directory / "etcd.db")


def restore(site):
    site.etcd.restore(site.directory / "etcd.db")


def wait_until_announced(store):
    store.wait_for(lambda snapshot: snapshot.cluster.announced_restore and snapshot.cluster.read_only)


def wait_until_writable(store):
    store.wait_for(lambda snapshot: snapshot.cluster.epoch_start and not snapshot.cluster.read_only)
    wait_until(lambda: store.freshness().problem is None, "there is no problem")


def test_new_processes_refuse_writes_after_each_restore_of_the_same_snapshot(site):
    start_agent(site, 2).stop()
    agent = start_agent(site, 1)
    save(site)
    sleeper = start_agent(site, 2)
    lost_id = [sleeper.store.create_database(f"lost{number}").id for number in range(6)][-1]
    sleeper.stop()
    for _ in range(2):
        lost = agent.store.read_consistent()
        restore(site)
        wait_until_announced(agent.store)
        for store in (site.open_store(), site.open_store(agent)):
            with store:
                wait_until_announced(store)
                assert store.snapshot().has_unaccepted_restore
                with pytest.raises(errors.ClusterRestored):
                    store.create_database("more")
                with pytest.raises(errors.ClusterRestored):
                    store.set_read_only(False)
        for screen in (site.cli("health", code=None), site.cli("shard", "status", code=None)):
            text = " ".join((screen.out + screen.err).split())
            assert "etcd was restored" in text
            assert "accept-restore" in text
            assert "read-only off" not in text
            assert not text.startswith("OK")
        assert {item["lag"] for item in site.cli("node", "list", "-o", "json", code=None).items} == {None}

        site.cli("cluster", "accept-restore", "--yes")
        wait_until_writable(agent.store)
        assert agent.store.snapshot().generation > lost.generation
        assert agent.store.snapshot().cluster.held
        new_id = agent.store.create_database("more").id
        assert new_id > lost_id + ID_MARGIN
        lost_id = new_id

    woken = start_agent(site, 2).store
    wait_until_writable(woken)
    assert woken.internal.restore_report() is None
    late = AnnounceRestore(epoch=lost.cluster.epoch, lost_epochs=(), generation=99, highest={})
    assert not woken.execute(late).changed
    woken.create_database("not frozen")


@pytest.mark.long
def test_agents_add_what_only_they_know_and_the_operators_flag_stays(site):
    first = start_agent(site, 1).store
    first.set_read_only(True)
    save(site)
    first.set_read_only(False)
    restore(site)
    wait_until_announced(first)
    operator = site.open_store()
    prepared_too_early = operator.internal.acceptance().command
    epoch = first.snapshot().cluster.epoch
    operator.execute(AnnounceRestore(epoch=epoch, lost_epochs=(5,), generation=700, highest={"database": 500_000}))
    operator.execute(prepared_too_early)
    assert operator.snapshot().generation == 701
    assert operator.snapshot().cluster.epoch_start.supersedes == (5,)
    with pytest.raises(errors.ReadOnly):
        operator.create_database("more")
    operator.set_read_only(False)
    assert operator.create_database("more").id > 500_000 + ID_MARGIN


@pytest.mark.long
def test_older_release_cannot_lift_the_announcement_but_can_accept(site):
    store = start_agent(site, 1).store
    save(site)
    lost_id = [store.create_database(f"lost{number}").id for number in range(9)][-1]
    lost = store.snapshot()
    restore(site)
    wait_until_announced(store)
    older = site.open_store()
    older.execute(OlderRelease(changes={"read_only": False}))
    wait_until_announced(older)
    older.execute(OlderRelease(changes={"epoch": 77}))
    wait_until_writable(older)
    start = older.snapshot().cluster.epoch_start
    assert (start.epoch, start.parent, start.parent_generation) == (77, lost.cluster.epoch, lost.generation - 9)
    assert older.snapshot().generation > lost.generation
    assert older.create_database("more").id > lost_id + ID_MARGIN


@pytest.mark.soak
def test_agent_of_a_forgotten_epoch_raises_the_ids_without_freezing(site):
    start_agent(site, 1).stop()
    save(site)
    agent = start_agent(site, 1)
    agent.store.accept_restore(id_margin=ID_MARGIN)
    lost_id = agent.store.create_database("lost").id
    assert lost_id > ID_MARGIN
    agent.stop()
    restore(site)
    operator = site.open_store()
    operator.accept_restore(id_margin=ID_MARGIN)
    start_agent(site, 1)
    operator.wait_for(lambda snapshot: snapshot.cluster.ids_before_restore["database"] > lost_id)
    assert operator.create_database("more").id > lost_id + ID_MARGIN
    assert not operator.history(commands=["announce restore"])


@pytest.mark.long
def test_client_learns_of_a_restore_that_its_agent_has_not_announced(site):
    store = site.open_store(cache_file=site.directory / "cache")
    store.add_node("a:1")
    save(site)
    store.create_database("lost")
    restore(site)
    store.wait_for(lambda snapshot: snapshot.has_unaccepted_restore)
    wait_until((site.directory / "cache").exists, "the last good snapshot is saved")
    assert load_snapshot(site.directory / "cache", "default").snapshot.find_database("lost")
    agent = site.enter_context(serve_agent(store))
    client = site.open_store(agent)
    assert client.snapshot().has_unaccepted_restore
    unaware = site.enter_context(serve_agent(site.open_store()))
    assert "not comparable" in site.cli("agent", "status", agent.address, unaware.address, code=None).messages
    client.accept_restore()
    assert not client.snapshot().has_unaccepted_restore


@pytest.mark.long
def test_running_stores_follow_a_backup_into_an_emptied_etcd(site):
    direct = site.open_store()
    direct.add_node("a:1")
    stores = [direct, site.open_store(site.enter_context(serve_agent(direct)))]
    backup = str(site.directory / "backup")
    site.cli("backup", backup)
    for _ in range(2):
        with site.open_store(cache_file=site.directory / "cache") as stopped:
            stopped.create_database("lost")
        for store in stores:
            store.read_consistent()
        site.etcd.wipe()
        for store in stores:
            wait_until(store.internal.last_good_snapshot, "the store has found etcd empty")
        site.cli("restore", backup, "--yes")
        with site.open_store(cache_file=site.directory / "cache") as restarted:
            for number, store in enumerate([*stores, restarted]):
                store.wait_for(lambda snapshot: not snapshot.find_database("lost"))
                wait_until(lambda store=store: store.freshness().problem is None, "there is no problem")
                store.create_database(f"new{number}")
