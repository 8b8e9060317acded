"""With a gate, the copies of an engine are safe although it has only copy, drop and shards."""

import asyncio
import threading
from contextlib import closing
from unittest.mock import Mock

import pytest

from etcdmeta import Agent, AgentConfig, errors
from etcdmeta.commands.damage import AcceptDamage, CountWithoutPush, ReportDamage
from etcdmeta.commands.file_check import RequestFileCheck
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.copies.lost_shards import LostShardSearch
from etcdmeta.copies.start_count import StartCount
from etcdmeta.model.start_counts import can_push, find_start_count
from etcdmeta.placement import plan_decommission
from etcdmeta.replication import Gate
from etcdmeta.replication.gate import OLD_DISK, find_checks
from etcdmeta.replication.gate_file import GateFile
from tests.cli.conftest import cli, environ, etcd_cli
from tests.copies.test_refused_commands import refuse_as_invalid
from tests.rigs.log_store import LogStore
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world

__all__ = ["cli", "environ", "etcd_cli"]

MISSING = "its files are missing"


@pytest.fixture
def db(etcd_cluster, etcd_prefix, tmp_path):
    with LogStore(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as database:
        yield database


@pytest.fixture
def _no_search(monkeypatch):
    """The search at the start would find lost files before the check that is tested."""
    monkeypatch.setattr(LostShardSearch, "step", lambda _: asyncio.Event().wait())


def wait_for_owner(db, node_id, condition):
    db.store.wait_for(lambda now: (owner := now.shard(1).owner(node_id)) and condition(owner), TIMEOUT)


def wait_until_healed(db, node):
    wait_for_owner(db, node.id, lambda owner: owner.attempt > 0 and owner.has_intact_copy)
    db.check()


def wait_until_serving(node):
    """By the node's own cache, because its gate decides by that."""
    node.store.read_consistent()
    node.store.wait_for(lambda now: now.shard(1).owner(node.id).has_intact_copy, TIMEOUT)


def wait_for_count(db, node, action):
    """Returns when the node has raised its count after ``action`` began."""
    before = find_start_count(db.store.read_consistent(), node.id)
    action()
    db.store.wait_for(lambda now: find_start_count(now, node.id) > before, TIMEOUT)


def restart(db, node):
    node.open_gate()
    wait_for_count(db, node, node.start)


# --- Damage that the engine reports


def test_a_copy_does_not_count_if_its_source_reports_damage_meanwhile(db):
    (source,) = db.create(nodes=1, replicas=1)

    def remove_damaged_lines(shard_id):
        source.gate.report_damage(shard_id, "a bad line")
        source.file(shard_id).write_text("")

    source.during_export = remove_damaged_lines
    db.add_node().start()
    db.store.begin_copy(1, 1, 2)
    wait_for_owner(db, 2, lambda owner: owner.status != "copying")
    assert db.statuses()[2] == "failed"


def test_a_waiting_salvage_does_not_hide_the_damage_from_an_export(db, monkeypatch):
    node, _ = db.create(nodes=2, replicas=2)
    release = Gate._release

    def release_and_salvage(gate, *request):
        release(gate, *request)
        if not gate._inside:
            monkeypatch.undo()
            with gate.salvage(1):
                pass

    def report_damage(shard_id):
        node.gate.report_damage(shard_id, "a bad line")
        node.store.execute(ReportDamage(shard_id=shard_id, node_id=node.id, reason="a bad line"))
        monkeypatch.setattr(Gate, "_release", release_and_salvage)

    node.during_export = report_damage
    with pytest.raises(errors.ShardDamaged):
        asyncio.run(node.export(db.ticket(1)))


@pytest.mark.parametrize("use", ["admit", "read", "export"])
def test_a_request_may_end_after_the_store_is_closed(db, use):
    (node,) = db.create(nodes=1, replicas=1)
    with getattr(node.gate, use)(db.ticket(1)):
        node.store.close()
    assert node.gate.damaged_shards() == {}


# --- Lost files


def test_a_write_does_not_hide_lost_files(db):
    node, _ = db.create(nodes=2, replicas=2)
    node.file(1).unlink()
    db.write()
    assert (node.gate.damaged_shards(), node.exists(1)) == ({1: MISSING}, False)
    node.start()
    wait_until_healed(db, node)


@pytest.mark.parametrize("use", ["read", "export"])
@pytest.mark.parametrize("when", ["before", "before a restart", "meanwhile", "between pages"])
def test_lost_files_are_no_empty_shard(db, use, when):
    (node,) = db.create(nodes=1, replicas=1)

    def lose_files_at(moment):
        if moment == when:
            node.file(1).unlink()

    def request():
        lose_files_at("before a restart")
        node.open_gate()
        lose_files_at("before")
        with getattr(node.gate, use)(ticket := db.ticket(1)):
            resume = node.gate.prepare_resume(ticket)
            lose_files_at("meanwhile")
        assert when == "between pages"
        lose_files_at("between pages")
        with resume():
            pytest.fail("the engine could create the files anew")

    with pytest.raises(errors.ShardDamaged, match=MISSING):
        request()


@pytest.mark.long
def test_a_drain_spreads_no_lost_files(db):
    victim, drained = db.create(nodes=2, replicas=2)
    target = db.add_node()
    victim.file(1).unlink()
    db.store.begin_copy(1, victim.id, target.id)
    target.start()
    wait_for_owner(db, target.id, lambda owner: owner.status != "copying")
    assert db.statuses()[target.id] == "failed"
    db.store.remove_owner(1, target.id)
    victim.start()
    wait_until_healed(db, victim)
    drained.start()
    db.apply(plan_decommission, [drained.id])
    db.check()
    wait_until(lambda: not (drained.exists(1) or (drained.folder / "gate.stored" / "1").exists()))
    assert drained.gate.damaged_shards() == {}


@pytest.mark.long
@pytest.mark.parametrize("origin", ["a write", "a copy", "before the option"])
def test_an_idle_shard_that_is_lost_heals(db, origin):
    node, _ = db.create(nodes=2, replicas=2)
    if origin == "a copy":
        node = db.add_node()
        node.start()
        db.store.begin_copy(1, 1, node.id)
        db.wait_until_all_serve()
    record = node.folder / "gate.stored" / "1"
    if origin == "before the option":
        record.unlink()
    assert record.exists() != (origin == "before the option")
    node.open_gate()
    node.start(file_search=0.02)
    wait_until(record.exists)
    attempt = db.store.read_consistent().shard(1).owner(node.id).attempt
    node.file(1).unlink()
    wait_for_owner(db, node.id, lambda owner: owner.attempt > attempt and owner.has_intact_copy)
    db.check()


@pytest.mark.long
@pytest.mark.usefixtures("_no_search")
def test_a_copy_does_not_hide_that_its_target_has_lost_the_points_of_routers(db):
    db.create(nodes=1, replicas=1)
    target = db.add_node()
    db.store.begin_copy(1, 1, target.id)
    db.write()
    target.file(1).unlink()
    target.start()
    wait_for_owner(db, target.id, lambda owner: owner.has_intact_copy)
    assert db.store.latest().shard(1).owner(target.id).attempt > 1
    db.check()


@pytest.mark.long
@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.usefixtures("_no_search")
def test_files_that_are_lost_during_their_first_copy_are_copied_again(db, is_written):
    db.create(nodes=1, replicas=1)
    target, jobs = db.add_node(), []
    copy = target.copy

    async def copy_and_lose_once(job):
        jobs.append(job)
        await copy(job)
        if len(jobs) == 1:
            if is_written:
                await job.report(1, 1)
            target.file(1).unlink()
            if is_written:
                await asyncio.to_thread(db.write)

    target.copy = copy_and_lose_once
    restart(db, target)
    db.store.begin_copy(1, 1, target.id)
    wait_until_healed(db, target)


@pytest.mark.long
def test_an_engine_that_heals_into_its_deleted_file_does_not_serve(db):
    node, _ = db.create(nodes=2, replicas=2)
    node.file(1).unlink()
    node.copy = lambda _job: asyncio.sleep(0)
    node.start()
    wait_for_owner(db, node.id, lambda owner: "salvage must close" in owner.reason or (owner.attempt and owner.serves))
    assert not db.store.latest().shard(1).owner(node.id).serves


@pytest.mark.long
def test_an_empty_shard_is_copied_without_files(db):
    db.create(nodes=1, replicas=1)
    (shard,) = db.store.create_shard_group("metrics", "", 0).shards
    target = db.add_node()
    target.start()
    db.store.begin_copy(shard.id, 1, target.id)
    db.wait_status(target.id, "active", shard.id)
    assert not target.exists(shard.id)


@pytest.mark.long
def test_a_lost_last_copy_takes_writes_and_serves_only_with_consent(db, etcd_cli):
    (node,) = db.create(nodes=1, replicas=1)
    restart(db, node)
    node.file(1).unlink()
    ticket = db.ticket(1)
    db.acknowledged.clear()
    db.write()
    wait_for_owner(db, node.id, lambda owner: owner.damage == MISSING)
    with pytest.raises(errors.ShardDamaged):
        node.read(ticket)
    assert etcd_cli("shard", "repair", "1", stdin="y\n", terminal=True).code == 0
    wait_until_serving(node)
    assert node.read(db.ticket(1)) == set(db.acknowledged)


@pytest.mark.long
def test_a_shard_that_has_lost_all_files_is_empty_after_consent(db):
    node, other = db.create(nodes=2, replicas=2)
    db.store.execute(MarkMissedWrites(node_id=other.id, marks=((1, 0, node.id),), reason="silent"))
    node.file(1).unlink()
    other.file(1).unlink()
    node.start()
    wait_for_owner(db, node.id, lambda owner: owner.damage)
    other.start()
    wait_for_owner(db, other.id, lambda owner: owner.damage)
    db.store.execute(AcceptDamage(shard_id=1, node_id=node.id))
    wait_until_serving(node)
    assert node.read(db.ticket(1)) == set()
    db.wait_until_all_serve()


@pytest.mark.parametrize("is_first", [True, False])
def test_a_write_is_not_confirmed_if_its_files_vanish_meanwhile(db, is_first):
    (node,) = db.create(nodes=1, replicas=1)
    if is_first:
        (node.folder / "gate.stored" / "1").unlink()
        node.open_gate()
    with pytest.raises(errors.ShardUnavailable, match="does not exist after a write"), node.gate.admit(db.ticket(1)):
        node.file(1).unlink()
    assert bool(node.gate.damaged_shards()) != is_first


@pytest.mark.long
@pytest.mark.usefixtures("_no_search")
def test_with_share_the_gate_answers_a_check_of_the_files(db):
    node, _ = db.create(nodes=2, replicas=2)
    node.can_share = True
    restart(db, node)
    node.file(1).unlink()
    db.store.execute(RequestFileCheck(node_id=node.id))
    db.store.wait_for(lambda now: now.verification(node.id).file_check.answered, TIMEOUT)
    assert db.store.history(commands=["report damage"])


# --- A missing disk


@pytest.mark.parametrize("use", ["admit", "read", "export"])
@pytest.mark.parametrize("is_meanwhile", [False, True])
def test_a_missing_disk_fails_a_request_and_is_no_damage(db, use, is_meanwhile):
    (node,) = db.create(nodes=1, replicas=1)
    ticket = db.ticket(1)
    with node.gate.export(ticket):  # An export that has to raise the floor would fail for that.
        pass

    def request():
        if not is_meanwhile:
            node.unmount()
        with getattr(node.gate, use)(ticket):
            node.unmount()

    with pytest.raises(errors.ShardUnavailable, match="disk is missing"):
        request()
    node.mount()
    assert node.read(ticket) == set(db.acknowledged)


@pytest.mark.long
@pytest.mark.parametrize("is_meanwhile", [False, True])
def test_a_copy_to_a_missing_disk_does_not_count(db, is_meanwhile):
    db.create(nodes=1, replicas=1)
    target = db.add_node()
    restart(db, target)
    if is_meanwhile:
        db.after_export = target.unmount
    else:
        target.unmount()
    db.store.begin_copy(1, 1, target.id)
    wait_for_owner(db, target.id, lambda owner: owner.status != "copying")
    assert "disk is missing" in db.store.latest().shard(1).owner(target.id).reason
    target.mount()


@pytest.mark.long
def test_a_copy_and_a_write_fail_if_the_disk_was_missing_in_between(db):
    (source,) = db.create(nodes=1, replicas=1)
    target = db.add_node()

    def lose_disk_for_a_moment(node):
        node.unmount()
        with pytest.raises(errors.ShardUnavailable):
            find_checks(node.gate).disk.require_disk()
        node.mount()

    with pytest.raises(errors.ShardUnavailable, match="was missing"), source.gate.admit(db.ticket(1)):
        lose_disk_for_a_moment(source)

    db.after_export = lambda: lose_disk_for_a_moment(target)
    restart(db, target)
    db.store.begin_copy(1, 1, target.id)
    assert "was missing" in db.wait_status(target.id, "failed").reason


@pytest.mark.long
def test_an_agent_in_the_same_process_fences_the_commits_and_reports_the_missing_disk(db, etcd_cluster, etcd_prefix):
    config = AgentConfig(
        endpoints=etcd_cluster.endpoints,
        cluster=etcd_prefix,
        data_dir=db.folder / "agent",
        host="n1:1",
        listen="127.0.0.1:0",
        services=("none",),
    )
    with Agent(config) as agent:
        node = db.attach(db.store.read_consistent().node(agent.node_id), agent.store)
        db.store.create_database("metrics")
        db.write()
        agent.fence = Mock(wraps=agent.fence)
        wait_for_count(db, node, lambda: node.start(file_search=0.02, raise_start_count=3600))
        assert agent.fence.called
        node.unmount()
        db.store.wait_for(lambda now: now.storage_problem(node.id, "missing"), TIMEOUT)
        node.mount()
        db.store.wait_for(lambda now: not now.storage_problems(node.id), TIMEOUT)
        assert node.gate.damaged_shards() == {}
        node.stop()


# --- An older image of the disk


@pytest.mark.parametrize(
    ("shares_in_image", "shares_later", "shares_at_end"),
    [
        (False, False, False),
        *(
            pytest.param(*case, marks=pytest.mark.long)
            for case in [(False, False, True), (True, True, False), (True, False, True), (False, True, False)]
        ),
    ],
)
def test_an_older_image_heals(db, shares_in_image, shares_later, shares_at_end):
    node, _ = db.create(nodes=2, replicas=2)
    node.can_share = shares_in_image
    restart(db, node)
    image = node.take_image()
    node.can_share = shares_later
    restart(db, node)
    db.write()
    node.put_back(image)
    node.can_share = shares_at_end
    node.open_gate()
    with pytest.raises(errors.ShardDamaged, match=OLD_DISK):
        node.read(db.ticket(1))
    wait_for_count(db, node, node.start)
    wait_until_healed(db, node)
    assert can_push(db.store.latest(), node.id) == shares_at_end
    assert (db.store.latest().verification(node.id) is None) != (shares_in_image or shares_later or shares_at_end)


@pytest.mark.long
@pytest.mark.parametrize("counts", ["while it runs", "at its stop"])
def test_an_image_of_a_running_node_is_outdated_by_later_writes(db, monkeypatch, counts):
    monkeypatch.setattr("etcdmeta.copies.start_count.STOP_TIMEOUT_SECONDS", TIMEOUT)
    node, _ = db.create(nodes=2, replicas=2)
    wait_for_count(db, node, lambda: node.start(raise_start_count=3600 if counts == "at its stop" else 0.02))
    gate_file = node.gate.path.read_bytes()
    if counts == "at its stop":
        db.write()
    else:
        wait_for_count(db, node, db.write)
    node.stop()
    node.gate.path.write_bytes(gate_file)
    node.open_gate()
    assert node.gate.has_missed_a_start(db.store.read_consistent())


@pytest.mark.long
def test_a_stop_before_the_start_was_counted_outdates_an_image(db, monkeypatch):
    node, _ = db.create(nodes=2, replicas=2)
    restart(db, node)
    gate_file = node.gate.path.read_bytes()
    has_begun = threading.Event()
    monkeypatch.setattr(StartCount, "step", lambda _: has_begun.set() or asyncio.Event().wait())
    monkeypatch.setattr("etcdmeta.copies.start_count.STOP_TIMEOUT_SECONDS", TIMEOUT)
    node.open_gate()
    node.start()
    assert has_begun.wait(TIMEOUT)
    db.write()
    node.stop()
    node.gate.path.write_bytes(gate_file)
    node.open_gate()
    assert node.gate.has_missed_a_start(db.store.read_consistent())


@pytest.mark.long
@pytest.mark.parametrize(("is_of_release", "can_share"), [(True, False), (False, False), (False, True)])
def test_an_image_from_before_the_first_count_is_noticed_and_a_new_file_is_none(db, is_of_release, can_share):
    node, _ = db.create(nodes=2, replicas=2)
    node.stop()
    if is_of_release:
        with closing(GateFile(node.gate.path)) as file:
            floor, file.starts = file.read(), None
            file.write(floor)
    image = node.take_image()
    node.can_share = can_share
    restart(db, node)
    node.put_back(image)
    node.open_gate()
    assert node.gate.has_missed_a_start(db.store.latest())
    node.gate.path.unlink()
    node.open_gate(shard_files="intact")
    assert not node.gate.has_missed_a_start(db.store.latest())


@pytest.mark.long
def test_a_refused_count_holds_up_no_healing_and_is_made_up_for(db, monkeypatch):
    node, _ = db.create(nodes=2, replicas=2)
    refused = refuse_as_invalid(monkeypatch, CountWithoutPush)
    node.file(1).unlink()
    node.start()
    wait_until_healed(db, node)
    wait_until(lambda: refused)
    wait_for_count(db, node, monkeypatch.undo)


def test_the_removal_of_a_node_deletes_its_count(db):
    node = db.add_node()
    db.store.execute(CountWithoutPush(node_id=node.id, count=1))
    db.store.remove_node(node.id)
    assert db.store.latest().node_starts(node.id) is None


# --- The function


async def exists_later(_shard_id):
    return True


def fails(_shard_id):
    raise ValueError("password=geheim")


@pytest.mark.parametrize("options", [{}, *({"shard_exists": wrong} for wrong in (None, True, exists_later))])
def test_a_gate_needs_a_plain_function(meta_store, tmp_path, options):
    with pytest.raises(errors.ConfigurationInvalid, match="shard_exists") as raised:
        Gate(meta_store, 1, tmp_path / "gate", **options)
    assert "shard_exists=lambda" in raised.value.remedy
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("shard_exists", "words"),
    [(fails, "ValueError"), (lambda _: None, "returned a NoneType"), (lambda i: exists_later(i), "TypeError")],  # noqa: PLW0108 - it hides the coroutine
)
def test_a_faulty_function_fails_the_request_and_is_no_damage(db, caplog, shard_exists, words):
    (node,) = db.create(nodes=1, replicas=1)
    node.open_gate(shard_exists=shard_exists)
    with pytest.raises(errors.ShardUnavailable, match=words) as raised:
        node.read(db.ticket(1))
    assert "geheim" not in str(raised.value)
    assert ("Traceback" in caplog.text) == words.endswith("Error")
    assert node.gate.damaged_shards() == {}
    node.open_gate()  # The failed request has left, or the old gate would still lock the file.


def test_a_check_that_hangs_blocks_no_loop_fails_its_request_and_keeps_a_deletion_away(db):
    (node,) = db.create(nodes=1, replicas=1)
    has_begun, may_return = threading.Event(), threading.Event()

    def exists_slowly(shard_id):
        has_begun.set()
        assert may_return.wait(TIMEOUT)
        return node.exists(shard_id)

    node.open_gate(shard_exists=exists_slowly, timeout=0.2)
    ticket = db.ticket(1)
    node.store.read_consistent()
    with pytest.raises(errors.WaitTimedOut, match="has not returned"):
        asyncio.run(node.gate.admit(ticket).__aenter__())
    assert node.gate.count_writes() == {}
    assert has_begun.wait(TIMEOUT)
    db.move(1, node.id, db.add_node().id)
    node.store.read_consistent()
    with pytest.raises(errors.WaitTimedOut), node.gate.drop(1):
        pytest.fail("the check would take the deletion for damage")
    may_return.set()
