"""A database that uses the gate directly reports damage."""

import asyncio
import threading
from functools import partial

import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import AcceptDamage, ReportDamage
from etcdmeta.commands.replication import Mark, MarkMissedWrites
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.tickets import MERGE_TOKEN
from tests.replication.database import TIMEOUT, one_way


def passing(gate, ticket):
    """The names of the requests that the gate lets in."""
    passed = set()
    for use in (gate.admit, gate.read, gate.export):
        try:
            with use(ticket):
                passed.add(use.__name__)
        except errors.ShardDamaged:
            pass
    return passed


def owner(snapshot, node_id):
    return snapshot.shard(1).owner(node_id)


def test_a_damaged_copy_refuses_everything_also_after_a_restart(db):
    node, _ = db.create(nodes=2, replicas=2)
    ticket = db.ticket(1)
    with pytest.raises(errors.ShardDamaged, match="a bad row"), node.gate.admit(ticket):
        node.gate.report_damage(1, "a bad\nrow", is_partial=True)
    assert passing(node.gate, ticket) == set()
    node.open_gate()
    assert node.gate.damaged_shards() == {1: "a bad row"}
    assert passing(node.gate, ticket) == set()
    with pytest.raises(errors.StaleRoute), node.gate.salvage(1):
        pytest.fail("the node is not marked yet")


@pytest.mark.long
@pytest.mark.parametrize(("is_partial", "expected"), [(False, {"admit"}), (True, {"admit", "read"})])
def test_the_last_copy_does_what_it_still_can(db, is_partial, expected):
    (node,) = db.create(nodes=1, replicas=1)
    node.gate.report_damage(1, "a bad row", is_partial=is_partial)
    node.open_gate()
    assert passing(node.gate, db.ticket(1)) == expected


def leave_after(gate, use, ticket, event, *, is_resumed):
    """Lets ``event`` happen inside a request, or between its pages. Returns whether the request then succeeds."""
    try:
        with getattr(gate, use)(ticket):
            resume = gate.prepare_resume(ticket)
            if not is_resumed:
                event()
        if is_resumed:
            event()
            with resume():
                pass
    except errors.ShardDamaged:
        return False
    return True


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("use", "replicas", "is_partial", "succeeds"),
    [("export", 1, True, False), ("read", 1, True, True), ("read", 1, False, False), ("read", 2, True, False)],
)
def test_a_request_fails_if_damage_is_reported_meanwhile(db, use, replicas, is_partial, succeeds, is_resumed):
    node, *_ = db.create(nodes=replicas, replicas=replicas)
    report = partial(node.gate.report_damage, 1, "a bad row", is_partial=is_partial)
    assert leave_after(node.gate, use, db.ticket(1), report, is_resumed=is_resumed) == succeeds
    with pytest.raises(errors.StaleRoute, match="no read or export"):
        node.gate.prepare_resume(db.ticket(1))


@pytest.mark.long
@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("fate", ["moved", "dropped"])
def test_a_read_of_a_shard_that_leaves_meanwhile_fails_only_with_damage(db, fate, is_damaged, is_resumed):
    (node,) = db.create(nodes=1, replicas=1)

    def take_shard_away():
        if fate == "moved":
            db.move(1, node.id, db.add_node().id)
        else:
            db.store.drop_database("metrics")
        node.store.read_consistent()
        if is_damaged:
            node.gate.report_damage(1, "a bad row")

    assert leave_after(node.gate, "read", db.ticket(1), take_shard_away, is_resumed=is_resumed) != is_damaged


@pytest.mark.long
@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_merge_takes_what_a_damaged_copy_has(db, is_resumed):
    (node,) = db.create(nodes=1, replicas=1)
    db.store.accept_restore()
    report = partial(node.gate.report_damage, 1, "a bad row")
    assert leave_after(node.gate, "export", db.ticket(1)._replace(token=MERGE_TOKEN), report, is_resumed=is_resumed)


def test_an_intact_owner_is_not_marked_in_favour_of_a_damaged_one():
    intact, damaged = ShardOwner(node_id=1), ShardOwner(node_id=2, damage="a bad row")
    assert not Mark(shard_id=1, attempt=0, stored_on=2).applies(intact, damaged)
    assert Mark(shard_id=1, attempt=0, stored_on=1).applies(damaged, intact)


@pytest.mark.long
def test_a_damaged_last_copy_is_no_source_and_does_not_block_a_forced_owner(db):
    db.create(nodes=2, replicas=2)
    store = db.store
    store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="silent"))
    store.execute(ReportDamage(shard_id=1, node_id=1, reason="a bad row"))
    assert db.statuses() == {1: "active", 2: "catching up"}
    with pytest.raises(errors.TransitionRefused, match="damaged"):
        store.begin_copy(1, 1, 2)
    store.set_owner_status(1, 2, "active", reason="it has nearly all", force=True)
    with pytest.raises(errors.TransitionRefused):
        store.execute(AcceptDamage(shard_id=1, node_id=1))
    assert db.statuses() == {1: "failed", 2: "active"}


@one_way
def test_a_damaged_copy_is_salvaged_after_its_mark_and_catches_up(db):
    node, _ = db.create(nodes=2, replicas=2)
    seen = []

    async def salvage(shard_id):
        seen.append(owner(node.store.latest(), 1))
        node.points[shard_id].clear()

    node.salvage = salvage
    node.gate.report_damage(1, "a bad row")
    node.start()
    db.store.wait_for(lambda now: owner(now, 1).attempt > 0 and owner(now, 1).serves)
    assert [(each.serves, each.damage) for each in seen] == [(False, "a bad row")]
    assert owner(db.store.latest(), 1).damage == ""
    db.write()
    db.check()


@pytest.mark.long
def test_damage_at_the_target_fails_a_running_copy(db):
    db.create(nodes=1, replicas=1)
    target, first_copy = db.add_node(), threading.Lock()

    def damage_once():
        if first_copy.acquire(blocking=False):
            target.gate.report_damage(1, "a bad row")

    db.after_export = damage_once
    target.start()
    db.store.begin_copy(1, 1, 2)
    db.wait_until_all_serve()
    assert owner(db.store.latest(), 2).attempt == 2


@pytest.mark.long
def test_recorded_damage_outlasts_the_loss_of_the_gates_list(db):
    (node,) = db.create(nodes=1, replicas=1)
    node.store.execute(ReportDamage(shard_id=1, node_id=1, reason="a bad row"))
    assert passing(node.gate, db.ticket(1)) == {"admit"}
    db.store.execute(AcceptDamage(shard_id=1, node_id=1))
    node.start()
    node.store.wait_for(lambda now: owner(now, 1).damage == "" and bool(now.shard(1).data_losses), TIMEOUT)
    assert len(node.store.latest().shard(1).data_losses) == 1
    assert passing(node.gate, db.ticket(1)) == {"admit", "read", "export"}


@pytest.mark.long
def test_an_owner_that_is_forced_to_active_after_its_salvage_serves_again(db):
    node, _ = db.create(nodes=2, replicas=2)
    salvages = []

    async def salvage(shard_id):
        salvages.append(shard_id)
        if len(salvages) == 1:
            raise asyncio.CancelledError  # a mistake of the database, which must not end the healing

    def lose_the_source():
        db.store.fail_owner(1, 2, "it is gone", force=True)
        raise ConnectionResetError

    node.salvage, db.after_export = salvage, lose_the_source
    node.gate.report_damage(1, "a bad row")
    node.start()
    db.store.wait_for(lambda now: owner(now, 1).status == owner(now, 2).status == "failed")
    db.store.set_owner_status(1, 1, "active", reason="the best copy left", force=True)
    node.store.wait_for(lambda now: owner(now, 1).has_intact_copy)
    assert passing(node.gate, db.ticket(1)) == {"admit", "read", "export"}


@pytest.mark.long
def test_a_node_with_lost_files_starts_beside_a_damaged_owner(db, monkeypatch):
    _, wiped = db.create(nodes=2, replicas=2)
    with monkeypatch.context() as patch:
        patch.setattr(Snapshot, "is_live", lambda _, node_id: node_id != 2)
        db.store.execute(ReportDamage(shard_id=1, node_id=1, reason="a bad row"))
    wiped.gate_file.unlink()
    wiped.open_gate(shard_files="lost")
    assert db.statuses() == {1: "active", 2: "failed"}
