"""No acknowledged point is lost while the cluster is operated. Points arrive at the worst moment: after an export."""

import threading

import pytest

from etcdmeta import admin, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.commands.replication import BeginCatchUp, SetGateUse
from etcdmeta.copies.copying import Copying
from etcdmeta.placement import plan_decommission
from tests.replication.database import NOW, TIMEOUT, WEEK, one_way
from tests.sizes import soak
from tests.store.worlds import wait_until


@one_way
def test_drain_under_writes(db):
    for node in db.create(nodes=2, replicas=1):
        node.start(grace=0, look_every=0.05)
    db.after_export = db.write
    db.apply(plan_decommission, [1])
    wait_until(lambda: not db.nodes[1].points, "the drained node deletes its files")
    db.check()


@pytest.mark.long
@one_way
def test_move_while_a_router_lags(db):
    db.create(nodes=1, replicas=1)
    db.add_node().start()
    during, after = db.lagging_router(), db.lagging_router()
    db.after_export = lambda: db.write(during)
    db.apply(plan_decommission, [1])
    db.write(after)
    db.check()
    assert not db.store.history(commands=["mark missed writes"])


@one_way
def test_returning_node_serves_only_after_it_has_caught_up(db):
    _, away = db.create(nodes=2, replicas=2)
    away.crash()
    db.write()
    assert db.statuses() == {1: "active", 2: "catching up"}
    db.after_export = db.write
    away.start()
    db.wait_until_all_serve()
    db.check()


@pytest.mark.long
@one_way
@pytest.mark.parametrize("drained", [1, soak(2)])
def test_drain_after_a_node_missed_writes(db, drained):
    """The drained node is its partner, or the node itself."""
    _, away = db.create(nodes=2, replicas=2)
    away.crash()
    db.write()
    db.add_node().start()

    def return_during_the_move():
        db.after_export = db.write
        away.start()

    db.after_export = return_during_the_move
    db.apply(plan_decommission, [drained])
    db.wait_until_all_serve()
    assert db.statuses() == {3 - drained: "active", 3: "active"}
    db.check()


@pytest.mark.long
def test_database_is_dead_and_its_agent_runs(db, etcd_cluster, tmp_path):
    def start_with_agent(host):
        def check():
            return host not in db.hosts or db.hosts[host].error is None

        options = {
            "cluster": db.world.cluster,
            "timeout": TIMEOUT,
            "ttl": 3600,
            "services": (),
            "database_check": check,
        }
        config = AgentConfig(tmp_path / host[:4], host, "127.0.0.1:0", endpoints=etcd_cluster.endpoints, **options)
        node_id = db.resources.enter_context(Agent(config)).node_id
        db.attach(db.store.read_consistent().node(node_id))

    start_with_agent("db-1:8088")
    start_with_agent("db-2:8088")
    db.store.create_database("metrics", replicas=2)
    db.write()
    db.nodes[2].crash()
    db.write()  # before the agent has noticed
    db.store.wait_for(lambda now: now.database_problem(2))
    db.write(at=NOW + WEEK)
    db.check()
    db.nodes[2].start()
    db.wait_until_all_serve()
    assert db.statuses() == {1: "active", 2: "active"}
    db.check()


@pytest.mark.long
def test_copy_begins_from_the_silent_owner_before_its_mark(db):
    db.create(nodes=2, replicas=2)
    db.add_node().start()
    stored = threading.Event()

    def send(to, points):
        if to.node_id != 2:
            db.send(to, points)
            return stored.set()
        assert stored.wait(TIMEOUT)
        db.store.begin_copy(1, 2, 3)
        db.wait_until_all_serve()
        raise TimeoutError

    db.write(db.make_router(send=send))
    assert db.statuses() == {1: "active", 2: "catching up", 3: "active"}
    db.check()


@pytest.mark.long
def test_draining_node_catches_up_a_few_shards_at_a_time(db):
    _, away = db.create(nodes=2, replicas=2)
    away.crash()
    for weeks in range(6):
        db.write(at=NOW - weeks * WEEK)
    db.store.drain_node(2)
    copies = []
    db.after_export = lambda: copies.append(len(list(db.store.read_consistent().shards_of(2, "copying"))))
    away.start(at_once=2)
    db.wait_until_all_serve()
    assert len(copies) == 6
    assert max(copies) <= 2
    db.check()


@pytest.mark.long
def test_failed_catch_up_is_tried_again_after_a_pause(db):
    _, away = db.create(nodes=2, replicas=2)
    away.crash()
    db.write()
    clock = [0.0]
    db.after_export = lambda: 1 / 0
    away.start(monotonic=lambda: clock[0], at_once=1)
    db.store.wait_for(lambda now: "ZeroDivisionError" in now.shard(1).owner(2).reason)
    db.after_export = lambda: None

    # Without the pause, the newer shard 1 would come before this one.
    def send(to, points):
        assert to.node_id == 1 or to.ticket.token
        db.send(to, points)

    db.write(db.make_router(send=send), at=NOW - WEEK)
    db.store.wait_for(lambda now: now.shard(2).owner(2).serves)
    assert db.store.snapshot().shard(1).last_attempt == 1
    clock[0] += 1
    db.wait_until_all_serve()
    db.check()


def test_only_missed_writes_are_caught_up(db):
    db.create(nodes=2, replicas=2)
    command = BeginCatchUp(shard_id=1, source=1, target=2)
    db.store.fail_owner(1, 2, "missed writes (no answer)")
    assert not db.store.execute(command).changed
    db.store.remove_owner(1, 2)
    with pytest.raises(errors.OwnerNotFound):
        db.store.execute(command)


@pytest.mark.long
def test_finished_copy_waits_while_the_cluster_is_read_only(db, caplog):
    db.create(nodes=1, replicas=1)
    exports = []
    db.after_export = lambda: exports.append(db.store.set_read_only(True))
    db.add_node().start()
    db.store.begin_copy(1, 1, 2)
    wait_until(lambda: "finish copy will be tried again" in caplog.text, "the result is refused")
    db.store.set_read_only(False)
    db.wait_until_all_serve()
    assert len(exports) == 1


@pytest.mark.long
def test_copying_cannot_forget_the_gate(db):
    one, two = db.create(nodes=2, replicas=2)
    for gate in (None, two.gate):
        with pytest.raises(errors.ConfigurationInvalid, match="gate of node 1"):
            Copying(db.store, 1, one, gate=gate)
    db.store.execute(SetGateUse(node_id=1, uses_gate=False))
    Copying(db.store, 1, one)
    one.start()
    assert db.store.wait_for(lambda now: now.node(1).uses_gate)


@pytest.mark.long
def test_drain_without_agents_says_only_what_is_in_its_way(db, caplog):
    db.create(nodes=2, replicas=2)
    for drain in (lambda: admin.drain(db.store, 2), admin.prepare_drain(db.store, 2).run):
        with pytest.raises(errors.NodeOwnsShards, match=r"no other node can take over.*add.*stays draining") as raised:
            drain()
        assert f"`etcdmeta --cluster {db.world.cluster} node undrain 2`" in str(raised.value)
        assert "shard explain" not in str(raised.value)
    with pytest.raises(errors.NodeOwnsShards, match="lower the policy's replicas") as raised:
        admin.prepare_remove(store=db.store, node=2)
    assert "node drain" not in str(raised.value)
    assert "n2 is draining" in str(admin.explain_shard(db.store, 1).advice)
    db.add_node().start()
    admin.drain(db.store, 2, timeout=TIMEOUT)
    assert "no agent runs" not in caplog.text
    db.check()


@pytest.mark.long
def test_lagging_router_writes_to_an_owner_that_was_forced_active(db):
    db.create(nodes=2, replicas=2)
    knows_both = db.lagging_router()
    db.store.fail_owner(1, 2, "damaged")
    knows_only_the_other = db.lagging_router()
    db.store.fail_owner(1, 1, "burnt", force=True)
    admin.prepare_owner_status(db.store, 1, 2, "active", force=True, reason="checked").run()
    db.nodes[1].store.read_consistent()  # no export tells this gate of the change
    db.write(knows_only_the_other)
    db.nodes[1].crash()
    db.write(knows_both)
    assert db.statuses() == {1: "failed", 2: "active"}
    db.check()


def test_emptied_etcd_stops_consistent_reads_but_not_writes(db, etcd_cluster):
    db.create(nodes=1, replicas=1)
    etcd_cluster.etcdctl("del", "--prefix", db.store.keyspace.prefix.decode())
    with pytest.raises(errors.ClusterDestroyed, match="consistent reads and changes of the metadata are refused"):
        db.router.shards_between("metrics", "", NOW, NOW + 1)
    wait_until(lambda: db.nodes[1].store.freshness().problem, "the owner notices, too")
    db.write()
    (shard,) = db.router.shards_between("metrics", "", NOW, NOW + 1, consistent=False)
    with db.nodes[1].gate.read(shard.owners[0].ticket) as shard_id:
        assert db.nodes[1].points[shard_id] == set(db.acknowledged)
