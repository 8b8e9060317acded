"""Deletions on whole nodes."""

import asyncio
import json
import re
import threading

import pyarrow as pa
import pytest

from etcdmeta import errors
from etcdmeta.model.deletions import can_delete_points
from etcdmeta.node import DataPoint, Selection, ShardStorage
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.reference.parquet import ParquetStorage
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import HOUR, NOW, PAGE_ROWS, NodeRig, make_points, shared_rig, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak

HOST_A = Selection("cpu", tags={"host": "a"})
FAR_VERSION = 2**62


class CannotErase(MemoryStorage):
    erase_rows = ShardStorage.erase_rows


class KeepsDamagedFiles(MemoryStorage):
    def set_aside(self, shard_id):
        pass


@pytest.fixture(scope="module")
def three_nodes(etcd_cluster, tmp_path_factory):
    with shared_rig(etcd_cluster, tmp_path_factory, times=patient_times(settle=0)) as rig:
        rig.start_nodes(3, verify_every=None)
        wait_for_offers(rig)
        yield rig


@pytest.fixture
def rig(three_nodes):
    yield three_nodes
    for node in three_nodes.nodes:
        node.storage.before.clear()


@pytest.fixture
def own_rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        yield rig


def wait_for_offers(rig):
    rig.wait_for(lambda now: all(can_delete_points(now, node.id) for node in now.nodes()))


def delete(node, database, *between, selection=HOST_A, **options):
    return node.delete(database, *between, selection=selection, **{"timeout": TIMEOUT} | options)


def point(time=NOW, host="a", value="1", version=None):
    return DataPoint(time, "cpu", {"host": host}, {"load": value}, version=version)


def leave_tombstone(shard, owner, version, end=NOW + HOUR, query=""):
    """Does what a deletion does whose node crashes after its first send."""
    line = make_tombstone(HOST_A, NOW, end, version).line
    response, _ = owner.request("POST", f"/shard/add-tombstones?ticket={shard.ticket(owner)}{query}", line)
    assert response.status == 204


def has_tombstones(shard, node):
    return (node.storage.folder / "gate.tombstones" / str(shard.id)).exists()


def test_a_deletion_counts_and_takes_exactly_what_is_selected(rig):
    database, node = rig.create_database(replicas=2), rig.nodes[0]
    moments = [NOW - 400 * HOUR, NOW - 200 * HOUR, NOW, NOW + 1]
    fields = {"load": "1", "idle": "2"}
    node.write(database, [DataPoint(at, "cpu", {"host": f"secret-{n}"}, fields) for at in moments for n in range(4)])
    before = set(node.read(database))
    wanted = {"start": moments[1], "end": NOW + 1}
    wanted["selection"] = Selection(tags={"host": ["secret-0", "secret-1"]}, fields="load")
    selected = set(node.read(database, **wanted))

    trial = node.delete(database, dry_run=True, **wanted)
    assert (trial.series, trial.values, trial.remaining) == (2, 4, ())
    assert set(node.read(database)) == before
    assert "4 values" not in rig.do(f"history --db {database}")

    assert asyncio.run(node.delete_async(database, actor="ada", timeout=TIMEOUT, **wanted)) == trial
    assert all(set(each.read(database)) == before - selected for each in rig.nodes)
    history = rig.do(f"history --db {database} -o json")
    assert "4 values" in history
    assert '"ada"' in history
    assert "secret" not in history
    assert node.delete(database, **wanted).values == 0


@pytest.mark.long
def test_other_policies_are_reached_only_on_request(rig):
    database, node = rig.create_database(replicas=1), rig.nodes[0]
    rig.store.create_policy(database, "other", duration=0, replicas=1)
    node.write(database, [point()], policy="other")
    assert delete(node, database).values == 0
    node.write(database, [point()])
    assert delete(node, database, policy=None).values == 2
    assert list(node.read(database, policy="other")) == []


@pytest.mark.long
def test_a_truncated_group_is_reached(rig):
    shard = rig.create_shard(replicas=2, points=5)
    node = shard.others[0]
    rig.store.truncate_shard_groups(NOW + 2, database=shard.database)
    node.store.read_consistent()
    node.write(shard.database, make_points(5, value="2"))
    assert delete(node, shard.database, NOW + 3).values == 4
    assert times(node.read(shard.database)) == [NOW, NOW + 1, NOW + 2]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"selection": None}, errors.InvalidInput),
        ({"selection": "cpu"}, errors.InvalidInput),
        ({"selection": Selection(tags={"host": ["a", "x" * 1_000_000]})}, errors.InvalidInput),
        ({"min_copies": 3}, errors.InvalidInput),
        ({"min_copies": 0}, errors.InvalidInput),
        ({"actor": 7}, errors.InvalidInput),
        ({"start": NOW + 1, "end": NOW}, errors.InvalidTime),
        ({"policy": "missing"}, errors.PolicyNotFound),
    ],
)
def test_bad_input_deletes_nothing(rig, options, error):
    shard = rig.create_shard(replicas=2, points=1)
    with pytest.raises(error):
        delete(shard.others[0], shard.database, **options)
    assert not any(has_tombstones(shard, node) for node in rig.nodes)


@pytest.mark.long
def test_a_later_write_is_kept_or_refused_point_by_point(rig):
    shard = rig.create_shard(replicas=2, points=2)
    delete(shard.others[0], shard.database, NOW, NOW + 2)
    for node in (shard.others[0], shard.owners[0]):
        covered = point(NOW, version=5)
        with pytest.raises(errors.NotAcknowledged, match="the deletion with the version") as raised:
            node.write(shard.database, [covered, point(NOW + 1), point(NOW + 2, version=5)])
        assert (raised.value.points, raised.value.is_retryable) == ([covered], False)
    assert [owner.storage.times(shard.id) for owner in shard.owners] == [[NOW + 1, NOW + 2]] * 2
    assert shard.record().last_attempt == 0


@pytest.mark.long
def test_a_write_that_only_a_copy_without_the_tombstone_has_stored_is_not_acknowledged(rig, monkeypatch):
    shard = rig.create_shard(replicas=1, points=1)
    source, (target, router) = shard.owners[0], shard.others
    delete(router, shard.database)
    copy = RowTransfer.copy

    async def hang_at_source(ticket, rows):
        await asyncio.Event().wait()

    async def copy_after_the_write(transfer, job):
        await asyncio.to_thread(wait_until, lambda: target.storage.times(shard.id))
        await copy(transfer, job)

    monkeypatch.setattr(source._serving.shards.writes, "_write", hang_at_source)
    monkeypatch.setattr(RowTransfer, "copy", copy_after_the_write)
    rig.store.begin_copy(shard.id, source.node_id, target.node_id)
    router.store.read_consistent()
    writing = rig.background.submit(router.write, shard.database, [point(version=5)], timeout=TIMEOUT)
    shard.wait_until_all_serve()
    rig.store.remove_owner(shard.id, source.node_id)
    with pytest.raises(errors.NotAcknowledged, match="deletion"):
        writing.result(TIMEOUT)


@pytest.mark.long
def test_a_write_from_a_slower_clock_is_refused_until_that_has_passed_the_deletion(own_rig, monkeypatch):
    now = NOW
    monkeypatch.setattr("etcdmeta.agent.cluster_clock.ClusterClock.version_time", lambda _: now)
    slow, deleter = own_rig.start_nodes(2)
    database = own_rig.create_database(replicas=2)
    deleter.write(database, [point(version=NOW + 1000), point(NOW + 1)])
    delete(deleter, database)
    assert list(deleter.read(database)) == []

    with pytest.raises(errors.NotAcknowledged) as raised:
        slow.write(database, [point()])
    assert raised.value.is_retryable
    assert isinstance(raised.value.__cause__, errors.ConcurrentDeletion)
    now += 1001
    slow.write(database, raised.value.points)
    assert times(deleter.read(database)) == [NOW]


@pytest.mark.long
def test_a_deletion_that_fails_half_way_says_so_and_can_be_repeated(rig):
    shard = rig.create_shard(replicas=2, points=3)
    node, failing = shard.owners
    obstacle = failing.storage.folder / "gate.tombstones" / f"{shard.id}.new"
    obstacle.mkdir(parents=True)
    with pytest.raises(errors.DeletionIncomplete, match="repeat") as raised:
        delete(node, shard.database, min_copies=2, timeout=3)
    assert raised.value.value == [shard.id]
    assert failing.storage.times(shard.id) != []

    (remaining,) = delete(node, shard.database).remaining
    assert (remaining.node_id, remaining.shard_ids) == (failing.node_id, (shard.id,))
    assert list(failing.read(shard.database)) == []
    obstacle.rmdir()
    shard.wait_until_all_serve()
    assert failing.storage.times(shard.id) == []


def test_a_deletion_needs_two_of_three_owners(rig):
    shard = rig.create_shard(replicas=3, points=1)
    node, *others = shard.owners
    for other in others:
        other.storage.fail("scan", OSError(), only_shard=shard.id)
    with pytest.raises(errors.ShardUnavailable, match=r"(?s)nothing is deleted.*needs 2"):
        delete(node, shard.database)
    others[0].storage.before.clear()
    delete(node, shard.database)
    others[1].storage.before.clear()
    assert list(node.read(shard.database)) == []


@pytest.mark.long
def test_a_repetition_covers_what_the_first_try_hides_from_its_count(rig):
    shard = rig.create_shard(replicas=2)
    node, silent = shard.owners
    node.write(shard.database, [point(version=FAR_VERSION)])
    leave_tombstone(shard, node, FAR_VERSION)
    silent.storage.fail("scan", OSError(), only_shard=shard.id)
    with pytest.raises(errors.ShardUnavailable, match="nothing is deleted"):
        delete(node, shard.database, min_copies=2)
    delete(node, shard.database)
    silent.storage.before.clear()
    assert list(silent.read(shard.database)) == []


@pytest.mark.long
def test_a_copy_gets_a_tombstone_that_arrives_at_its_source_meanwhile(rig):
    shard = rig.create_shard(replicas=1, points=3)
    source, target = shard.owners[0], shard.others[0]
    with target.storage.hold("merge", only_shard=shard.id) as is_copying:
        rig.store.begin_copy(shard.id, source.node_id, target.node_id)
        assert is_copying.wait(TIMEOUT)
        leave_tombstone(shard, source, FAR_VERSION)
    shard.wait_until_all_serve()
    assert target.storage.times(shard.id) == []


@pytest.mark.long
def test_verification_spreads_a_tombstone_although_all_rows_match(rig):
    shard = rig.create_shard(replicas=2, points=3)
    leave_tombstone(shard, shard.owners[0], version=5)
    having, lacking = (node.node_id for node in shard.owners)
    said = rig.do(f"shard verify {shard.id}")
    assert has_tombstones(shard, shard.owners[1])
    assert f"repaired n{lacking} lacked 1 tombstone of n{having}" in said
    assert said.endswith("verified 1 of 1 shard; sent 1 missing tombstone")
    assert f"n{having} gave n{lacking} 1 tombstone that it lacked" in rig.do(f"shard explain {shard.id}")
    assert f"node {lacking} lacked 1 tombstone" in rig.do(f"history --shard {shard.id} -o json")

    leave_tombstone(shard, shard.owners[0], version=6)
    said = rig.do(f"shard verify {shard.id} -o json")
    answer = json.loads(said[said.index("{") : said.rindex("}") + 1])
    assert answer["summary"]["sentTombstones"] == answer["items"][0]["missing"][0]["sentTombstones"] == 1
    assert "the owners had the same rows" in rig.do(f"shard verify {shard.id}")


@pytest.mark.long
def test_verification_erases_rows_that_an_older_file_has_brought_back(rig):
    shard = rig.create_shard(replicas=2, points=3)
    node = shard.owners[0]
    older = dict(node.storage.rows[shard.id])
    delete(node, shard.database, NOW + 1)
    node.storage.rows[shard.id] = older
    rig.do(f"shard verify {shard.id}")
    assert [owner.storage.times(shard.id) for owner in shard.owners] == [[NOW]] * 2


@pytest.mark.long
def test_a_former_owner_hands_over_only_what_is_not_deleted(rig):
    shard = rig.create_shard(replicas=1, points=3 * PAGE_ROWS)
    former, owner = shard.owners[0], shard.others[0]
    delete(owner, shard.database, NOW, NOW + 1)
    shard.move(former, owner)
    del owner.storage.rows[shard.id][min(owner.storage.rows[shard.id])]
    rig.wait_for(lambda now: now.leftovers(former.node_id) and shard.id in now.leftovers(former.node_id).shard_ids)

    (remaining,) = delete(owner, shard.database, NOW + 3).remaining
    assert remaining.until > owner.now() + 23 * HOUR
    rig.do(re.search("`etcdmeta (cluster delete-files .*)`", remaining.text)[1] + " --yes")
    wait_until(lambda: shard.id not in former.storage.rows)
    assert owner.storage.times(shard.id) == [NOW + 1, NOW + 2]
    assert f"1 row to node {owner.node_id}" in rig.do(f"history --shard {shard.id} -o json")
    assert not has_tombstones(shard, former)


def test_the_answer_names_the_files_of_a_deleted_group(rig):
    shard = rig.create_shard(replicas=1, points=1)
    rig.store.delete_shard_group(rig.store.latest().group_of_shard(shard.id).id)
    (remaining,) = delete(shard.others[0], shard.database).remaining
    assert (remaining.node_id, remaining.shard_ids) == (shard.owners[0].node_id, (shard.id,))


@pytest.mark.long
def test_rows_that_cannot_be_erased_are_reported_and_are_in_no_read_or_copy(rig):
    shard = rig.create_shard(replicas=1, points=3 * PAGE_ROWS + 1)
    owner, other, last = shard.owners[0], shard.others[0], NOW + 3 * PAGE_ROWS
    owner.storage.fail("erase_rows", OSError(28, ""), only_shard=shard.id)
    (remaining,) = delete(other, shard.database, NOW, last).remaining
    assert "No space left" in remaining.text
    assert times(owner.read(shard.database)) == times(other.read(shard.database)) == [last]
    assert rig.run(f"shard verify {shard.id}").code != 0

    response, body = owner.request("GET", f"/shard/export?ticket={shard.ticket(owner)}")
    assert (response.status, "tombstones first" in json.loads(body)["error"]) == (503, True)
    shard.move(owner, other)
    assert other.storage.times(shard.id) == [last]


@pytest.mark.long
def test_a_method_that_erases_nothing_is_noticed(rig, monkeypatch):
    shard = rig.create_shard(replicas=1, points=3)
    monkeypatch.setattr(shard.owners[0].storage, "erase_rows", lambda *_: None)
    (remaining,) = delete(shard.others[0], shard.database).remaining
    assert "has left a row" in remaining.text


@pytest.mark.long
@pytest.mark.parametrize("asks_owner", [soak(True), False])
def test_a_dry_run_names_the_owner_whose_erasure_is_unfinished(rig, monkeypatch, asks_owner):
    shard = rig.create_shard(replicas=2, points=3)
    unfinished, other = shard.owners
    node, erase = unfinished if asks_owner else shard.others[0], unfinished.storage.erase_rows
    with monkeypatch.context() as patch:
        patch.setattr(
            unfinished.storage, "erase_rows", lambda shard_id, keys: shard_id == shard.id or erase(shard_id, keys)
        )
        for owner in shard.owners:
            leave_tombstone(shard, owner, FAR_VERSION)
        wait_until(lambda: not other.storage.times(shard.id))
        trial = delete(node, shard.database, dry_run=True)
    assert trial.values == 0
    assert (unfinished.node_id, (shard.id,)) in [(each.node_id, each.shard_ids) for each in trial.remaining]
    wait_until(lambda: not delete(node, shard.database, dry_run=True).remaining)
    assert unfinished.storage.times(shard.id) == []


@pytest.mark.long
def test_a_deferred_erasure_begins_although_nobody_asks_for_it(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(file_search=0.05)) as own:
        (node,) = own.start_nodes(1)
        shard = own.create_shard(replicas=1, points=3)
        leave_tombstone(shard, node, FAR_VERSION, query="&more_follow=1")
        wait_until(lambda: not node.storage.times(shard.id))


def test_a_dry_run_names_the_owner_that_could_not_count(rig):
    shard = rig.create_shard(replicas=2, points=3)
    node, failing = shard.owners
    leave_tombstone(shard, node, FAR_VERSION)
    wait_until(lambda: not node.storage.times(shard.id))
    failing.storage.fail("scan", OSError(), only_shard=shard.id)
    trial = delete(node, shard.database, dry_run=True)
    assert trial.values == 0
    assert failing.node_id in [each.node_id for each in trial.remaining]


@pytest.mark.long
def test_writes_pass_a_slow_erasure(rig, monkeypatch):
    shard = rig.create_shard(replicas=2, points=3)
    storage, node = shard.owners[0].storage, shard.others[0]
    erase, has_begun, may_end = storage.erase_rows, threading.Event(), threading.Event()

    def erase_slowly(shard_id, keys):
        if shard_id == shard.id and not may_end.is_set():
            has_begun.set()
            return True
        return erase(shard_id, keys)

    monkeypatch.setattr(storage, "erase_rows", erase_slowly)
    deletion = rig.background.submit(delete, node, shard.database)
    assert has_begun.wait(TIMEOUT)
    node.write(shard.database, [point()], min_copies=2, timeout=TIMEOUT)
    assert not deletion.done()
    may_end.set()
    assert deletion.result(TIMEOUT).remaining == ()
    assert storage.times(shard.id) == [NOW]


class CountingStorage(ParquetStorage):
    def answer_query(self, query):
        with self.open_rows(query, ["time"]) as batches:
            return pa.table({"rows": [sum(map(len, batches))]})


class StuckStorage(CountingStorage):
    def erase_rows(self, shard_id, keys):
        raise OSError


def restart(rig, node, **options):
    node.stop(TIMEOUT)
    successor = rig.make_successor(node, **options)
    successor.start()
    return successor


@pytest.mark.long
def test_a_restart_finishes_the_erasure_and_an_emptied_shard_is_not_damaged(own_rig):
    (node,) = own_rig.start_nodes(1, storage=StuckStorage)
    shard = own_rig.create_shard(replicas=1, points=3)
    delete(node, shard.database)
    node = restart(own_rig, node)
    assert node.query(shard.database, b"")["rows"].to_pylist() == [0]
    (remaining,) = delete(node, shard.database, dry_run=True).remaining
    assert "until it has erased them" in remaining.text

    node = restart(own_rig, node, storage=CountingStorage)
    wait_until(lambda: not list(node.storage.folder.rglob("*.parquet")))
    own_rig.do(f"shard verify {shard.id}")
    node = restart(own_rig, node)
    assert list(node.read(shard.database)) == []
    node.write(shard.database, [point()])
    assert node.query(shard.database, b"")["rows"].to_pylist() == [1]


@pytest.mark.long
def test_erasures_that_stand_still_are_reported_and_hold_up_no_other(own_rig, monkeypatch):
    (node,) = own_rig.start_nodes(1, times=patient_times(erasure_stall=0))
    *stuck, free = (own_rig.create_shard(replicas=1, points=1) for _ in range(3))
    erase = node.storage.erase_rows
    monkeypatch.setattr(node.storage, "erase_rows", lambda shard_id, keys: shard_id != free.id or erase(shard_id, keys))
    for shard in stuck:
        (remaining,) = delete(node, shard.database).remaining
        assert "no progress" in remaining.text
    delete(node, free.database)
    wait_until(lambda: not node.storage.times(free.id))


@pytest.mark.long
@pytest.mark.parametrize("is_erased", [True, False])
def test_a_shard_that_loses_the_rest_of_its_rows_is_damaged(rig, is_erased):
    shard = rig.create_shard(replicas=1, points=3)
    if not is_erased:
        shard.owners[0].storage.fail("erase_rows", OSError(), only_shard=shard.id)
    delete(shard.owners[0], shard.database, NOW, NOW + 2)
    shard.owners[0].storage.rows[shard.id].clear()
    with pytest.raises(errors.ShardUnavailable, match="empty"):
        list(shard.owners[0].read(shard.database))


@pytest.mark.long
def test_a_lost_tombstone_is_damage_and_heals(own_rig):
    node, other = own_rig.start_nodes(2, verify_every=None)
    shard = own_rig.create_shard(replicas=2, points=3)
    node.storage.fail("erase_rows", OSError())
    delete(other, shard.database, NOW + 1)
    other.stop(TIMEOUT)
    node.stop(TIMEOUT)
    (node.storage.folder / "gate.tombstones" / str(shard.id)).unlink()
    node.storage.before.clear()
    node = restart(own_rig, node)
    with pytest.raises(errors.ShardUnavailable, match="tombstones are missing"):
        list(node.read(shard.database))

    restart(own_rig, other)
    own_rig.wait_for(lambda now: now.shard(shard.id).last_attempt and len(now.shard(shard.id).intact_owners()) == 2)
    assert node.storage.times(shard.id) == times(node.read(shard.database)) == [NOW]


@pytest.mark.long
@pytest.mark.parametrize(
    ("storage", "method"), [(CannotErase, "erase_rows"), soak(KeepsDamagedFiles, "drop_set_aside")]
)
def test_one_node_that_cannot_delete_stops_the_deletion_also_while_it_is_down(own_rig, storage, method):
    (node,) = own_rig.start_nodes(1)
    shard = own_rig.create_shard(replicas=1, points=2)
    delete(node, shard.database, NOW + 1)
    (unable,) = own_rig.start_nodes(1, storage=storage)
    with pytest.raises(errors.DeletionUnsupported, match=f"node {unable.node_id} .* without {method}"):
        delete(node, shard.database)

    own_rig.store.begin_copy(shard.id, node.node_id, unable.node_id)
    own_rig.wait_for(lambda now: method in now.shard(shard.id).owner(unable.node_id).reason)
    unable.stop(TIMEOUT)
    with pytest.raises(errors.DeletionUnsupported, match=f"node {unable.node_id} .* does not answer"):
        delete(node, shard.database)
    assert times(node.read(shard.database)) == [NOW]


@pytest.mark.long
def test_a_read_only_or_held_cluster_deletes_nothing(own_rig):
    (node,) = own_rig.start_nodes(1)
    shard = own_rig.create_shard(replicas=1, points=1)
    own_rig.store.set_read_only(True)
    with pytest.raises(errors.ReadOnly):
        delete(node, shard.database)
    own_rig.store.set_read_only(False)
    own_rig.do("cluster accept-restore --yes")
    with pytest.raises(errors.ClusterHeld):
        delete(node, shard.database)
    assert not has_tombstones(shard, node)
