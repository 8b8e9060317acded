"""A real etcd is restored while agents run or sleep: who notices it, who refuses writes, and what accepting does."""

from contextlib import ExitStack
from typing import ClassVar

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.commands.base import Command, TransactionBuilder
from etcdmeta.commands.restore import AnnounceRestore
from etcdmeta.model.epochs import ID_MARGIN
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.store.cache_file import load_snapshot
from etcdmeta.testing.stores import serve_agent
from tests.store.worlds import wait_until

TIMEOUT = 30


class OlderRelease(Command):
    """Changes the cluster record as older releases do: they keep the fields that they do not know."""

    NAME: ClassVar[str] = "older release"
    ALLOWED_WHEN_READ_ONLY: ClassVar[bool] = True
    changes: dict

    def prepare(self, context):
        record = context.snapshot.cluster.model_copy(update=self.changes)
        return TransactionBuilder().put(keys.CLUSTER, encode_record(record)).build("changed")


class Site(ExitStack):
    def __init__(self, etcd, folder, cli):
        super().__init__()
        self.etcd, self.folder, self._cli = etcd, folder, cli

    def cli(self, *arguments):
        return self._cli(*arguments, "--endpoints", self.etcd.endpoints[0], "--timeout", f"{TIMEOUT}s")

    def agent(self, name):
        config = AgentConfig(
            data_dir=self.folder / name,
            host=f"{name}:8088",
            endpoints=tuple(self.etcd.endpoints),
            listen="127.0.0.1:0",
            services=(),
            timeout=TIMEOUT,
            reconnect_delay=0.1,
        )
        return self.enter_context(Agent(config))

    def store(self, agent=None, **options):
        endpoints = f"agent://{agent.address}" if agent else self.etcd.endpoints
        return self.enter_context(MetaStore.open(endpoints, timeout=TIMEOUT, reconnect_delay=0.1, **options))

    def save(self):
        self.etcd.snapshot(self.folder / "etcd.db")

    def restore(self):
        self.etcd.restore(self.folder / "etcd.db")


@pytest.fixture
def site(etcd_cluster_factory, tmp_path, cli):
    with Site(etcd_cluster_factory(1), tmp_path, cli) as opened:
        yield opened


def wait_until_announced(store):
    store.wait_for(lambda snapshot: snapshot.cluster.announced_restore and snapshot.cluster.read_only)


def wait_until_writable(store):
    store.wait_for(lambda snapshot: snapshot.cluster.epoch_start and not snapshot.cluster.read_only)
    wait_until(lambda: store.freshness().problem is None, "there is no problem")


def test_new_processes_refuse_writes_after_each_restore_of_the_same_snapshot(site):
    site.agent("sleeper").stop()
    agent = site.agent("a")
    site.save()
    sleeper = site.agent("sleeper")
    lost_id = [sleeper.store.create_database(f"lost{number}").id for number in range(6)][-1]
    sleeper.stop()
    for _ in range(2):
        lost = agent.store.read_consistent()
        site.restore()
        wait_until_announced(agent.store)
        for store in (site.store(), site.store(agent)):
            with store:
                wait_until_announced(store)
                assert store.snapshot().has_unaccepted_restore
                with pytest.raises(errors.ClusterRestored):
                    store.create_database("more")
                with pytest.raises(errors.ClusterRestored):
                    store.set_read_only(False)
        for screen in (site.cli("health"), site.cli("shard", "status")):
            text = " ".join((screen.out + screen.err).split())
            assert "etcd was restored" in text
            assert "accept-restore" in text
            assert "read-only off" not in text
            assert not text.startswith("OK")
        assert {item["lag"] for item in site.cli("node", "list", "-o", "json").items} == {None}

        accepted = site.cli("cluster", "accept-restore", "--yes")
        assert accepted.code == 0, accepted.err
        wait_until_writable(agent.store)
        assert agent.store.snapshot().generation > lost.generation
        assert agent.store.snapshot().cluster.held
        new_id = agent.store.create_database("more").id
        assert new_id > lost_id + ID_MARGIN
        lost_id = new_id

    woken = site.agent("sleeper").store
    wait_until_writable(woken)
    assert woken.internal.restore_report() is None
    late = AnnounceRestore(epoch=lost.cluster.epoch, lost_epochs=(), generation=99, highest={})
    assert not woken.execute(late).changed
    woken.create_database("not frozen")


def test_agents_add_what_only_they_know_and_the_operators_flag_stays(site):
    first = site.agent("a").store
    first.set_read_only(True)
    site.save()
    first.set_read_only(False)
    site.restore()
    wait_until_announced(first)
    operator = site.store()
    prepared_too_early = operator.internal.acceptance()
    epoch = first.snapshot().cluster.epoch
    operator.execute(AnnounceRestore(epoch=epoch, lost_epochs=(5,), generation=700, highest={"database": 500_000}))
    operator.execute(prepared_too_early)
    assert operator.snapshot().generation == 701
    assert operator.snapshot().cluster.epoch_start.supersedes == (5,)
    with pytest.raises(errors.ReadOnly):
        operator.create_database("more")
    operator.set_read_only(False)
    assert operator.create_database("more").id > 500_000 + ID_MARGIN


def test_older_release_cannot_lift_the_announcement_but_can_accept(site):
    store = site.agent("a").store
    site.save()
    lost_id = [store.create_database(f"lost{number}").id for number in range(9)][-1]
    lost = store.snapshot()
    site.restore()
    wait_until_announced(store)
    older = site.store()
    older.execute(OlderRelease(changes={"read_only": False}))
    wait_until_announced(older)
    older.execute(OlderRelease(changes={"epoch": 77}))
    wait_until_writable(older)
    start = older.snapshot().cluster.epoch_start
    assert (start.epoch, start.parent, start.parent_generation) == (77, lost.cluster.epoch, lost.generation - 9)
    assert older.snapshot().generation > lost.generation
    assert older.create_database("more").id > lost_id + ID_MARGIN


def test_agent_of_a_forgotten_epoch_raises_the_ids_without_freezing(site):
    site.agent("a").stop()
    site.save()
    agent = site.agent("a")
    agent.store.accept_restore()
    lost_id = agent.store.create_database("lost").id
    assert lost_id > ID_MARGIN
    agent.stop()
    site.restore()
    operator = site.store()
    operator.accept_restore()
    site.agent("a")
    operator.wait_for(lambda snapshot: snapshot.cluster.ids_before_restore["database"] > lost_id)
    assert operator.create_database("more").id > lost_id + ID_MARGIN
    assert not operator.history(commands=["announce restore"])


def test_client_learns_of_a_restore_that_its_agent_has_not_announced(site):
    store = site.store(cache_file=site.folder / "cache")
    store.add_node("a:1")
    site.save()
    store.create_database("lost")
    site.restore()
    store.wait_for(lambda snapshot: snapshot.has_unaccepted_restore)
    wait_until((site.folder / "cache").exists, "the last good snapshot is saved")
    assert load_snapshot(site.folder / "cache", "default").snapshot.find_database("lost")
    agent = site.enter_context(serve_agent(store))
    client = site.store(agent)
    assert client.snapshot().has_unaccepted_restore
    unaware = site.enter_context(serve_agent(site.store()))
    assert "not comparable" in site.cli("agent", "status", agent.address, unaware.address).messages
    client.accept_restore()
    assert not client.snapshot().has_unaccepted_restore


def test_running_stores_follow_a_backup_into_an_emptied_etcd(site):
    direct = site.store()
    direct.add_node("a:1")
    stores = [direct, site.store(site.enter_context(serve_agent(direct)))]
    backup = str(site.folder / "backup")
    assert site.cli("backup", backup).code == 0
    for _ in range(2):
        with site.store(cache_file=site.folder / "cache") as stopped:
            stopped.create_database("lost")
        for store in stores:
            store.read_consistent()
        site.etcd.wipe()
        for store in stores:
            wait_until(store.internal.last_good_snapshot, "the store has found etcd empty")
        assert site.cli("restore", backup, "--yes").code == 0
        with site.store(cache_file=site.folder / "cache") as restarted:
            for number, store in enumerate([*stores, restarted]):
                store.wait_for(lambda snapshot: not snapshot.find_database("lost"))
                wait_until(lambda store=store: store.freshness().problem is None, "there is no problem")
                store.create_database(f"new{number}")
