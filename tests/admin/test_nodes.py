import pytest

from etcdmeta import admin
from etcdmeta.errors import InvalidInput, NodeNotFound, NodeOwnsShards, NodeUnavailable, Refused, WaitTimedOut
from etcdmeta.placement import plan_repair
from tests.cli.small_cluster import simulated_copies


@pytest.mark.soak
def test_drain_replace_and_remove(cluster):
    store, seen = cluster.store, []
    with simulated_copies(cluster):
        (plan,) = admin.drain(store, "db-1:1", reason="disk", on_progress=lambda p: seen.append(p.describe()))
        assert (plan.state, plan.reason, seen[-1]) == ("done", "disk", "2 of 2 moves done")
        assert len(seen) == len(set(seen))
        owned = cluster.owned(2)
        admin.replace(store, 2, 6)
        assert owned <= cluster.owned(6)
        admin.remove(store, 3)
    assert admin.drain(store, 1) == admin.remove(store, 1) == admin.remove(store, 1) == []
    assert {cluster.state(node) for node in (1, 2, 3)} == {"removed"}
    cluster.check_owners()


@pytest.mark.soak
def test_the_same_call_continues_the_plan(cluster, caplog):
    (started,) = admin.prepare_drain(cluster.store, 1).run(wait=False, limits=admin.PlanLimits(at_once=1))
    assert "no agent runs the service 'plans'" in caplog.text
    assert "gate" in caplog.text
    with pytest.raises(WaitTimedOut, match="plan 1 is still running"):
        admin.prepare_drain(cluster.store, 1).run(timeout=0)
    with simulated_copies(cluster):
        (done,) = admin.drain(cluster.store, 1)
    assert (done.id, done.state, done.limits.at_once) == (started.id, "done", 1)


def test_undrain_aborts_a_plan_only_on_request(cluster):
    store = cluster.store
    admin.prepare_drain(store, 1).run(wait=False)
    store.drain_node(2)
    for nodes in ([], [[1]], [None]):
        with pytest.raises(InvalidInput):
            admin.prepare_undrain(store, *nodes)
    with pytest.raises(Refused, match="plan 1"):
        admin.prepare_undrain(store, 1, 2)
    change = admin.prepare_undrain(store, "db-1:1", 2, abort=True, reason="wrong node")
    assert "this aborts plan 1" in change.review()[0]
    assert cluster.state(1) == "draining"
    change.run()
    assert (cluster.state(1), cluster.state(2), store.snapshot().plan(1).note) == ("joined", "joined", "wrong node")


@pytest.mark.soak
def test_a_stored_plan_warns_as_on_the_command_line(cluster, caplog):
    store = cluster.store
    store.join_node("db-1:1", bytes(32))  # it is down until its agent reports
    with simulated_copies(cluster):
        admin.run_plan(store, store.propose(plan_repair(store.snapshot())).id)
    assert caplog.text.count("its shards are back without any copy") == caplog.text.count("does not use the gate") == 1


@pytest.mark.soak
def test_a_shard_that_cannot_move_is_an_error_until_it_is_given_up(cluster):
    store, lost = cluster.store, min(cluster.owned(1))
    for node_id in cluster.owners(lost):
        store.fail_owner(lost, node_id, "power", force=True)
    for _ in ("with a plan", "without one"):
        with simulated_copies(cluster), pytest.raises(NodeOwnsShards) as raised:
            admin.drain(store, 1)
        assert raised.value.value == (lost,)
    with pytest.raises(NodeOwnsShards, match="cannot be removed"):
        admin.remove(store, 1)
    change = admin.prepare_remove(store, 1, force=True, reason="burnt")
    assert f"no other node has the data of shard {lost}" in change.review()[1][0]
    change.run()
    assert cluster.state(1) == "removed"


def test_preparing_and_bad_input_change_nothing(cluster):
    store = cluster.store
    admin.drain(store, 6)
    before = store.read_consistent().generation
    assert "removes node 1 (db-1:1) for good, after 2 shards" in admin.prepare_remove(store, 1).review()[0]
    for error, call in [
        (InvalidInput, lambda: admin.drain(store)),
        (InvalidInput, lambda: admin.drain(store, [1, 2])),
        (NodeNotFound, lambda: admin.drain(store, 1, 99)),
        (InvalidInput, lambda: admin.replace(store, 1, 1)),
        (NodeUnavailable, lambda: admin.replace(store, 1, 6)),
        (InvalidInput, lambda: admin.prepare_remove(store, 1, force=True)),
    ]:
        with pytest.raises(error):
            call()
    assert store.read_consistent().generation == before
