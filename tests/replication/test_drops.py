"""No point is acknowledged for a dropped database or policy once its name is in use again."""

import itertools

import pytest

from etcdmeta import errors
from etcdmeta.commands.database import CreateDatabase, DropDatabase
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.replication import Gate
from etcdmeta.store.importer import run_import
from etcdmeta.testing.proxy import Proxy
from tests.importing.sample_sources import make_metadata, make_request
from tests.replication.database import NOW, WEEK, both_ways
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.waiting import TIMEOUT


@pytest.fixture
def proxy(etcd_cluster):
    with Proxy(etcd_cluster.endpoints[0].removeprefix("http://")) as started:
        yield started


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path, proxy):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as started:
        yield started
        proxy.heal()


def cut_off(rig, proxy, replicas):
    """Returns a node that has lost etcd, and owns all shards of the database ``db``."""
    (node,) = rig.start_nodes(1, config={"endpoints": (proxy.address,)})
    rig.start_nodes(replicas - 1)
    rig.store.create_database("db", replicas=replicas)
    node.write("db", make_points(1), timeout=TIMEOUT)
    proxy.cut()
    return node


@pytest.mark.long
@pytest.mark.parametrize(
    ("drop", "create"),
    [
        ("db drop db", "db create db"),
        ("rp drop db.autogen", "rp create db.autogen --duration INF --replicas 1 --default"),
    ],
)
def test_a_name_waits_for_an_owner_that_has_lost_etcd(rig, proxy, drop, create):
    node = cut_off(rig, proxy, replicas=1)
    rig.do(f"{drop} --yes")
    refusal = rig.run(f"{create} --timeout 3s")
    assert refusal.code == 4
    assert f"n{node.node_id} has not confirmed" in refusal.text
    assert "--force" in refusal.text

    proxy.heal()
    rig.do(create)
    node.write("db", make_points(2, first=1), timeout=TIMEOUT)
    assert len(list(node.read("db"))) == 2


@pytest.mark.long
def test_one_owner_of_each_shard_is_enough_to_stop_the_writes(rig, proxy):
    node = cut_off(rig, proxy, replicas=2)
    rig.store.drop_database("db")
    rig.store.create_database("db")
    with pytest.raises(errors.NotAcknowledged):
        node.write("db", make_points(1, first=1), timeout=1)


@pytest.mark.long
def test_the_ways_out_say_what_they_risk(rig, proxy):
    node = cut_off(rig, proxy, replicas=1)
    rig.store.drop_database("db")
    assert "if it runs, stop it first" in rig.do(f"node remove {node.node_id} --dry-run")
    assert "can still acknowledge points that are lost" in rig.do("db create db --force")


@both_ways
def test_a_gate_alone_frees_the_name_at_once(db):
    db.create(nodes=2, replicas=1)
    db.store.drop_database("metrics")
    db.store.create_database("metrics")
    assert len(db.store.history(commands=["confirm drops"])) == 2


def test_an_owner_remembers_the_drop_after_a_restart_with_an_old_cache(db, monkeypatch):
    (node,) = db.create(nodes=1, replicas=1)
    ticket, old_cache = db.ticket(1), db.store.read_consistent()
    db.store.drop_database("metrics")
    db.store.create_database("metrics")
    node.gate.close()
    monkeypatch.setattr(node.store, "latest", lambda: old_cache)
    with (
        Gate(node.store, 1, node.gate.path, shard_exists=node.exists, timeout=0.05) as gate,
        pytest.raises(errors.WaitTimedOut),
        gate.admit(ticket),
    ):
        pass


def test_an_owner_that_was_away_confirms_when_it_starts(db):
    (node,) = db.create(nodes=1, replicas=1)
    node.gate.close()
    db.set_down(1)
    db.store.drop_database("metrics")
    with pytest.raises(errors.DropNotSeen):
        db.store.create_database("metrics")
    db.set_live(1)
    with Gate(node.store, 1, node.gate.path, shard_exists=node.exists):
        db.store.create_database("metrics")


def test_an_owner_confirms_when_it_uses_its_gate_again(db):
    (node,) = db.create(nodes=1, replicas=1)
    node.gate.close()
    db.store.drop_database("metrics")
    db.store.execute(SetGateUse(node_id=1, uses_gate=False))
    node.store.read_consistent()
    with Gate(node.store, 1, node.gate.path, shard_exists=node.exists):
        db.store.execute(SetGateUse(node_id=1, uses_gate=True))
        db.store.create_database("metrics")


def test_a_writer_that_keeps_creating_groups_cannot_hold_up_a_drop(db, monkeypatch):
    _, away = db.create(nodes=2, replicas=2)
    other, times = db.open(), itertools.count(NOW + WEEK, WEEK)
    transact = db.store.strategy.transact

    def be_overtaken(transaction, **options):
        other.create_shard_group("metrics", "", next(times))
        return transact(transaction, **options)

    away.gate.close()
    db.set_down(away.id)
    with monkeypatch.context() as patch:
        patch.setattr(db.store.strategy, "transact", be_overtaken)
        db.store.drop_database("metrics")
    with pytest.raises(errors.DropNotSeen, match="n2"):  # The last group could have been on that node alone.
        db.store.create_database("metrics")


def test_an_import_waits_like_a_creation(db):
    (node,) = db.create(nodes=1, replicas=1)
    db.store.create_database("db0")
    db.store.create_shard_group("db0", "", NOW)
    node.gate.close()
    db.set_down(1)
    db.store.drop_database("db0")
    request = make_request(make_metadata(nodes=("imported:1",)))
    with pytest.raises(errors.DropNotSeen):
        run_import(db.store, request)
    assert db.store.latest().find_database("db0") is None
    db.set_live(1)
    with Gate(node.store, 1, node.gate.path, shard_exists=node.exists):
        assert run_import(db.store, request).state == "done"


def test_one_batch_cannot_drop_a_name_and_use_it_again(db):
    db.create(nodes=1, replicas=1)
    before = db.store.latest().database("metrics").id
    with pytest.raises(errors.DropNotSeen, match="separately"):
        db.store.execute_all([DropDatabase(name="metrics"), CreateDatabase(name="metrics")])
    assert db.store.read_consistent().database("metrics").id == before
