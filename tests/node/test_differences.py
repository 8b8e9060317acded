"""Copies and comparisons send only what differs, and a damaged shard is built again from its valid rows."""

import errno
import hashlib
import itertools
import json
from contextlib import closing, suppress
from unittest.mock import Mock, patch

import pytest

from etcdmeta import admin, errors
from etcdmeta.model.times import MAX_TIME
from etcdmeta.node import Row, RowDigest, Selection
from etcdmeta.node.data.batches import from_rows, to_checked_rows
from etcdmeta.node.data.rows import FIRST_KEY, compute_checksum
from etcdmeta.node.repair import sharing
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.storage.catalog import ShardCatalog
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.intact_rows import IntactRows
from etcdmeta.node.storage.salvage import salvage
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, TIMEOUT, NodeRig, make_points, shared_rig, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import wait_until
from tests.sizes import soak

pytestmark = pytest.mark.xdist_group("node-differences")

RANGE_ROWS = 4


def make_rows(count):
    rows = [Row(NOW + number, "m", "v", 1, "9") for number in range(count)]
    return [row._replace(checksum=compute_checksum(row)) for row in rows]


def test_a_digest_never_changes():
    rows = [Row(-5, "ü", "a", -1, "", 11), Row(6, "m", "b", 8, "x", 12)]
    contents, checksums = b"-5,6\xfe\xc3\xbc\xffm\xfea\xffb\xfe-1,8\xfe\xffx", b"11,12\xfe4294967303"
    assert RowDigest.of_contents(rows) == ((6, "m", "b"), 2, hashlib.sha256(contents).hexdigest())
    assert RowDigest.for_copy(rows) == ((6, "m", "b"), 2, hashlib.sha256(checksums).hexdigest())
    assert RowDigest.for_copy([rows[0]._replace(checksum=None), rows[1]]) == RowDigest.of_contents(rows)


# --- One storage


@pytest.fixture
def checked(tmp_path, monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", 10)
    checked = CheckedShard(ShardCatalog(MemoryStorage(tmp_path), Mock()), 1)
    checked.merge(from_rows(make_rows(50)))
    return checked


def restart(checked):
    on_damage = Mock()
    return CheckedShard(ShardCatalog(checked.storage, on_damage), 1), on_damage


@pytest.mark.parametrize("lose", [dict.clear, lambda shards: shards[1].clear()], ids=["missing", "empty"])
def test_a_shard_that_has_had_rows_does_not_come_back_empty(checked, lose):
    lose(checked.storage.rows)
    checked, on_damage = restart(checked)
    for _ in range(2):
        with pytest.raises(errors.ShardDamaged):
            checked.merge(from_rows(make_rows(1)))
    assert on_damage.called
    assert not checked.storage.rows.get(1)


def test_a_shard_of_an_older_release_is_recorded(tmp_path):
    storage = MemoryStorage(tmp_path)
    storage.create(1)
    storage.merge(1, make_rows(1))
    checked = CheckedShard(ShardCatalog(storage, Mock()), 1)
    assert checked.catalog.find_unopened() == {1}
    checked.check()
    assert checked.catalog.recorded.list_ids() == {1}


@pytest.mark.parametrize(("code", "is_damage"), [(errno.EIO, True), (errno.EMFILE, False), (errno.ENOSPC, False)])
def test_which_errors_are_damage(checked, code, is_damage):
    checked.storage.fail("scan", OSError(code, "a text"))
    with pytest.raises(errors.ShardDamaged if is_damage else OSError):
        checked.scan(FIRST_KEY, MAX_TIME, 9)
    assert checked.has_failed == is_damage


def test_salvage_reads_past_a_part_that_is_unreadable(checked, monkeypatch):
    storage, hole = checked.storage, range(NOW + 17, NOW + 23)
    scan, damaged_files = storage.scan, storage.rows[1]

    def scan_with_hole(*arguments):
        rows = scan(*arguments)
        if storage.rows[1] is damaged_files and any(row.time in hole for row in rows):
            raise errors.ShardDamaged("a bad block")
        return rows

    monkeypatch.setattr(storage, "scan", scan_with_hole)
    list(salvage(checked))
    assert storage.times(1) == [time for time in times(make_rows(50)) if time not in hole]


@pytest.mark.long
@pytest.mark.parametrize("page_rows", [2, soak(10), soak(2000), 64_000])
def test_a_salvage_keeps_each_row_before_an_unreadable_one(tmp_path, monkeypatch, page_rows):
    """All rows have the same time, so no scan that starts at a later time finds one."""
    monkeypatch.setattr("etcdmeta.node.data.pages.PAGE_ROWS", page_rows)
    rows = [Row(NOW, f"m{number}", "v", 1, "9") for number in range(9)]

    class WithBadRow(MemoryStorage):
        def scan(self, shard_id, *arguments):
            page = super().scan(shard_id, *arguments)
            if rows[shard_id] in page:
                raise errors.ShardDamaged("a bad block")
            return page

    catalog = ShardCatalog(WithBadRow(tmp_path), Mock())
    for position in range(1, len(rows)):
        shard = CheckedShard(catalog, shard_id=position)
        shard.merge(from_rows(rows))
        list(salvage(shard))
        assert list(catalog.storage.rows[shard.id].values()) == rows[:position]


def test_an_interrupted_salvage_loses_no_row_and_serves_no_part(checked):
    good = make_rows(50)
    bad = good.pop(20)._replace(value="7")
    checked.storage.rows[1][bad.key] = bad
    for steps in itertools.count(1):
        checked, _ = restart(checked)
        with closing(salvage(checked)) as work:
            if len(list(itertools.islice(work, steps))) < steps:
                break
        with suppress(errors.ShardDamaged):
            assert to_checked_rows(restart(checked)[0].scan(FIRST_KEY, MAX_TIME, 99)) == good
    assert to_checked_rows(restart(checked)[0].scan(FIRST_KEY, MAX_TIME, 99)) == good


def test_a_verification_between_the_steps_of_a_salvage_leaves_no_damage(checked):
    for _ in salvage(checked):
        list(IntactRows(checked).scan())
    assert not checked.has_failed
    assert checked.storage.times(1) == times(make_rows(50))


def test_rows_without_a_checksum_survive_a_salvage(checked):
    bad, unchecked = make_rows(1)[0]._replace(value="7"), Row(NOW + 99, "m", "v", 1, "9")
    checked.storage.rows[1] |= {bad.key: bad, unchecked.key: unchecked}
    list(salvage(checked))
    assert len(checked.storage.rows[1]) == 50


def test_a_salvage_on_a_full_disk_sets_the_shard_aside_only_once(checked, monkeypatch):
    storage, bad = checked.storage, make_rows(1)[0]._replace(value="7")
    storage.rows[1][bad.key] = bad
    monkeypatch.setattr(storage, "set_aside", Mock(wraps=storage.set_aside))
    for _ in range(3):
        storage.fail("merge", OSError(errno.ENOSPC, "full"), after_calls=2)
        with pytest.raises(OSError, match="full"):
            list(salvage(checked))
    storage.before.clear()
    list(salvage(checked))
    assert (storage.set_aside.call_count, len(storage.rows[1])) == (1, 49)


# --- Two nodes


@pytest.fixture(scope="module")
def site(etcd_cluster, tmp_path_factory):
    with (
        patch("etcdmeta.node.repair.fetching.RANGE_ROWS", RANGE_ROWS),
        patch("etcdmeta.node.repair.fetching._RANGES_PER_REQUEST", 8),
        patch("etcdmeta.node.data.column_digests.RANGE_ROWS", RANGE_ROWS),
        shared_rig(etcd_cluster, tmp_path_factory, times=patient_times(settle=0)) as site,
    ):
        site.start_nodes(2, verify_every=None)
        yield site


def record_merges(node, monkeypatch, *, fail_at=None):
    """Returns a list that gets the rows that the node stores."""
    stored, merge, calls = [], node.storage.merge, itertools.count(1)

    def recording_merge(shard_id, rows):
        if next(calls) == fail_at:
            raise OSError(errno.ENOSPC, "full")
        merge(shard_id, rows)
        stored.extend(rows)

    monkeypatch.setattr(node.storage, "merge", recording_merge)
    return stored


def test_a_catch_up_sends_only_the_ranges_that_differ(site, monkeypatch):
    shard = site.create_shard(replicas=2, points=200)
    source, target = shard.owners
    site.store.fail_owner(shard.id, target.node_id, "away")
    source.store.read_consistent()
    missed = [*make_points(1, first=3, value="2"), *make_points(1, first=100, value="2"), *make_points(1, first=900)]
    source.write(shard.database, missed, timeout=TIMEOUT)
    stored = record_merges(target, monkeypatch)
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert target.storage.rows[shard.id] == source.storage.rows[shard.id]
    assert len(stored) == 2 * RANGE_ROWS + 1


@pytest.mark.long
def test_an_interrupted_copy_does_not_send_its_rows_again(site, monkeypatch, caplog):
    shard = site.create_shard(replicas=1, points=200)
    [source], [target] = shard.owners, shard.others
    stored = record_merges(target, monkeypatch, fail_at=14)
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert f"copying shard {shard.id} was interrupted" in caplog.text
    assert times(stored) == times(make_points(200))


def test_a_row_without_a_checksum_gets_none_by_a_copy(site):
    shard = site.create_shard(replicas=1, points=3)
    [source], [target] = shard.owners, shard.others
    old = Row(NOW + 9, "cpu,host=a", "load", 1, "1")
    source.storage.rows[shard.id][old.key] = old
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert target.storage.rows[shard.id] == source.storage.rows[shard.id]


@pytest.mark.long
def test_a_changed_row_without_a_checksum_does_not_spread(site):
    shard = site.create_shard(replicas=2, points=3)
    first, second = shard.owners
    good, only_here = Row(NOW + 8, "cpu,host=a", "load", 1, "1"), Row(NOW + 9, "cpu,host=a", "load", 1, "1")
    first.storage.rows[shard.id] |= {good.key: good._replace(value="9"), only_here.key: only_here}
    second.storage.rows[shard.id][good.key] = good
    result = admin.verify_shards(site.store, [shard.id], timeout=TIMEOUT)
    assert "without a checksum" in result.problems[shard.id]
    assert second.storage.rows[shard.id][good.key] == good
    assert only_here.key in second.storage.rows[shard.id]


@pytest.fixture
def settling_site(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(settle=TIMEOUT)) as site:
        site.start_nodes(2, verify_every=None)
        yield site


@pytest.mark.long
def test_a_row_that_is_on_its_way_is_no_difference(settling_site, monkeypatch):
    site = settling_site
    shard = site.create_shard(replicas=2, points=3)
    first, second = shard.owners
    late = second.storage.rows[shard.id].popitem()

    pauses = itertools.count(1)

    async def let_it_arrive(_seconds):
        if next(pauses) == 3:  # as if it had waited at a busy owner
            second.storage.rows[shard.id].update([late])

    monkeypatch.setattr(sharing, "asyncio", Mock(sleep=let_it_arrive))
    result = admin.verify_shards(site.store, [shard.id], timeout=TIMEOUT)
    assert (result.is_complete, result.differences) == (True, [])
    assert first.storage.rows[shard.id] == second.storage.rows[shard.id]


@pytest.mark.long
def test_a_source_that_hangs_up_is_not_copied_in_full(site, monkeypatch):
    shard = site.create_shard(replicas=1, points=30)
    [source], [target] = shard.owners, shard.others

    async def hang_up(request, *_):
        request.transport.abort()
        raise errors.Unavailable("it has hung up")

    monkeypatch.setattr("etcdmeta.node.wire.server.read_body", hang_up)
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    site.store.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    assert shard.statuses()[target.node_id] == "failed"
    assert not target.storage.times(shard.id)


@pytest.mark.long
def test_a_new_owner_does_not_serve_the_damage_in_its_old_files(site):
    shard = site.create_shard(replicas=2, points=30)
    source, target = shard.owners
    site.store.remove_owner(shard.id, target.node_id, force=True, reason="a test")
    key, row = target.storage.rows[shard.id].popitem()
    target.storage.rows[shard.id][key] = row._replace(value="9")
    site.store.begin_copy(shard.id, source.node_id, target.node_id)
    shard.wait_until_all_serve()
    assert target.storage.rows[shard.id] == source.storage.rows[shard.id]


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"after": [5, "m", "v"], "ranges": [[5, "m", "v", 1, ""]]},
        {"after": [0, "", ""], "ranges": [[5, "m", "v", 10**9, ""]]},
        {"after": [2**63, "", ""], "ranges": []},
    ],
)
def test_an_invalid_comparison_is_refused(site, body):
    response, _ = site.nodes[0].request("POST", "/shard/read-differences?ticket=1.1.1.1.1.1", json.dumps(body))
    assert response.status == 400


@pytest.mark.long
def test_damage_that_is_found_at_the_very_end_of_a_healing_heals_too(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    """The gate forgets it together with the old damage. Until it heals, the node erases no deleted rows."""
    remove_damage, healed = RowHealing.remove_damage, []

    async def heal_and_find_damage(healing, shard_id):
        await remove_damage(healing, shard_id)
        if not healed:
            victim.storage.fail("scan", errors.ShardDamaged("a bad block"))
            await healing._shards.is_sound(shard_id)
            victim.storage.before.clear()
        healed.append(shard_id)

    monkeypatch.setattr(RowHealing, "remove_damage", heal_and_find_damage)
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=patient_times(file_search=0.1)) as site:
        keeper, victim = site.start_nodes(2, verify_every=None)
        shard = site.create_shard(replicas=2, points=9)
        keeper.delete(shard.database, selection=Selection("cpu"), end=NOW + 4, timeout=TIMEOUT)
        del victim.storage.rows[shard.id]
        wait_until(lambda: len(healed) == 2)
        shard.wait_until_all_serve()
        assert victim.storage.times(shard.id) == times(make_points(5, first=4))
