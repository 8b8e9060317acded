"""A drain ends although its connections are cut again and again. A copy that cannot end is still given up."""

import itertools
import random
from contextlib import ExitStack
from functools import partial

import pyarrow as pa
import pytest

from etcdmeta import admin
from etcdmeta.errors import PointsRefused
from etcdmeta.node import DataPoint
from etcdmeta.node.data.file_choice import BegunFile
from etcdmeta.node.repair.fetching import RowFetch
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.compaction import Compactor
from etcdmeta.reference.storage import Storage
from tests.agent import certs
from tests.rigs.cut_links import proxied_port
from tests.rigs.nodes import HOUR, NOW, NodeRig
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.rigs.whole_files import make_patches

PARTS = 12
PART_ROWS = 200


class Files(ParquetStorage):
    """Each write stays a file of its own, because the fixture `start` turns the compaction in writes off."""

    def take_compaction_step(self, _shard_id):
        return False


class Columns(Files):
    def list_whole_files(self, _shard_id):
        return None


class Scene:
    """One shard on a node behind a proxy, and two nodes that could take it."""

    def __init__(self, rig, proxy, storage, config):
        self.rig, self.proxy = rig, proxy
        start = partial(rig.start_nodes, storage=storage, verify_every=None)
        (self.source,) = start(1, config={"host": proxy.address, **config})
        self.shard = rig.create_shard(1)
        self.targets = start(2, config=config)
        self._random, self.live_times = random.Random(1), itertools.count(NOW + (PARTS + 1) * HOUR)

    def fill(self, parts=PARTS, rows=PART_ROWS, value_bytes=100):
        for part in range(parts):
            table = {
                "time": [NOW + part * HOUR + row for row in range(rows)],
                "series": ["cpu,host=a"] * rows,
                "field": ["load"] * rows,
                "value": [self._random.randbytes(value_bytes).hex() for _ in range(rows)],
            }
            self.source.write_columns(self.shard.database, pa.table(table), timeout=TIMEOUT)

    async def write_live(self):
        point = DataPoint(next(self.live_times), "cpu", {"host": "a"}, {"load": self._random.randbytes(100).hex()})
        await self.source.write_async(self.shard.database, [point], timeout=TIMEOUT)

    def read(self, node):
        return list(node.read(self.shard.database))

    def drain(self, cut_after):
        """Returns the bytes that the source has sent."""
        expected, before = self.read(self.source), self.proxy.seen.from_server
        self.proxy.cut_after_each(cut_after)
        admin.drain(self.rig.store, self.source.node_id, timeout=TIMEOUT)
        sent = self.proxy.seen.from_server - before
        (target,) = [node for node in self.targets if node.storage.shards()]
        assert self.shard.statuses() == {target.node_id: "active"}
        assert not self.rig.store.history(commands=["fail owner"])
        assert set(expected) <= set(self.read(target))
        return sent

    def run_attempt(self):
        target = self.targets[0].node_id
        self.rig.store.begin_copy(self.shard.id, self.source.node_id, target)
        self.rig.wait_for(lambda now: now.shard(self.shard.id).owner(target).status != "copying")
        return self.shard.record().owner(target)


@pytest.fixture
def start(etcd_cluster, etcd_prefix, tmp_path, monkeypatch):
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(Compactor, "compact", lambda *_: None)
    with ExitStack() as stack:

        def start(storage, *, page_rows=50, config=(), **times):
            times = patient_times(**{"first_retry": 0.01} | times)
            proxy = stack.enter_context(proxied_port())
            rig = NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=page_rows, times=times)
            return Scene(stack.enter_context(rig), proxy, storage, dict(config))

        for each in make_patches():
            stack.enter_context(each)
        yield start


def write_before_each_try(scene, monkeypatch):
    copy = RowTransfer.copy

    async def write_and_copy(transfer, job):
        await scene.write_live()
        await copy(transfer, job)

    monkeypatch.setattr(RowTransfer, "copy", write_and_copy)


@pytest.mark.parametrize(("files_per_cut", "has_tls"), [(1.9, True), (0.7, False)])
def test_a_drain_by_files_has_one_target_and_sends_little_twice(start, monkeypatch, tmp_path, files_per_cut, has_tls):
    authority = certs.Authority()
    scene = start(
        Files, config={"tls": certs.write(tmp_path / "tls", authority.server(), authority.pem)} if has_tls else {}
    )
    scene.fill(rows=5 * PART_ROWS)
    size = scene.source.storage.shard_bytes(scene.shard.id)
    write_before_each_try(scene, monkeypatch)
    assert scene.drain(cut_after=int(files_per_cut * size / PARTS)) <= 1.5 * size
    assert scene.proxy.seen.cuts >= 5


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("storage", [Storage, Columns])
def test_a_drain_by_rows_does_not_begin_its_comparison_again(start, monkeypatch, storage):
    monkeypatch.setattr("etcdmeta.node.repair.fetching._RANGES_PER_REQUEST", 2)
    scene = start(storage, page_rows=50 if storage is Storage else 2)
    scene.fill(parts=2 * PARTS)
    compared, describe = [], RowFetch._describe_part

    async def count_rows(*arguments):
        part = await describe(*arguments)
        compared.extend(digest.rows for digest in part.comparison.digests)
        return part

    monkeypatch.setattr(RowFetch, "_describe_part", count_rows)
    scene.drain(cut_after=PART_ROWS * 500)
    assert scene.proxy.seen.cuts >= 10
    assert 0 < sum(compared) <= 2.5 * 2 * PARTS * PART_ROWS


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize("storage", [Files, Storage, Columns])
@pytest.mark.parametrize("place", ["middle", "end"])
def test_live_writes_do_not_keep_a_hopeless_copy_alive(start, monkeypatch, storage, place):
    scene = start(storage, page_rows=50 if storage is Storage else 2)
    scene.fill()
    target, bad_time = scene.targets[0].storage, NOW + PARTS // 2 * HOUR
    merge, adopt = target.merge, getattr(target, "adopt_whole_file", None)

    def refuse_row(shard_id, rows):
        if bad_time in ([row.time for row in rows] if storage is Storage else rows["time"].to_pylist()):
            raise PointsRefused("a bad row")
        merge(shard_id, rows)

    def refuse_file(shard_id, file, content):
        if file.first_time == bad_time:
            raise OSError("a bad file")
        adopt(shard_id, file, content)

    async def fail(*_):
        raise OSError("a bad end")

    if place == "middle":
        target.merge, target.adopt_whole_file = refuse_row, refuse_file
    else:
        monkeypatch.setattr(RowTransfer, "_copy_tombstones", fail)
    write_before_each_try(scene, monkeypatch)
    owners = []
    for _ in range(7):
        owners.append(scene.run_attempt())
        scene.source.write(scene.shard.database, [DataPoint(next(scene.live_times), "cpu", {}, {"missed": "1"})])
    assert owners[-1].keeps_failing, [owner.failed_copies for owner in owners]


@pytest.mark.long
def test_cuts_at_changing_places_do_not_keep_a_copy_alive_that_keeps_nothing(start, monkeypatch):
    """A source that ignores ``begun`` sends a cut file again from its beginning."""
    monkeypatch.setattr(BegunFile, "matches", lambda *_: False)
    scene = start(Files, link_outage=0)
    scene.fill()
    file_bytes = scene.source.storage.shard_bytes(scene.shard.id) / PARTS
    parts, copy = itertools.cycle([0.3, 0.5]), RowTransfer.copy

    async def cut_and_copy(transfer, job):
        scene.proxy.cut_after(int(next(parts) * file_bytes))
        await copy(transfer, job)

    monkeypatch.setattr(RowTransfer, "copy", cut_and_copy)
    assert [scene.run_attempt().failed_copies for _ in range(5)] == [1, 2, 3, 4, 5]


@pytest.mark.long
def test_a_link_that_stays_down_for_some_tries_costs_neither_an_attempt_nor_bytes(start, monkeypatch):
    scene = start(Files, link_outage=4 * TIMEOUT)
    scene.fill()
    size, tries, copy = scene.source.storage.shard_bytes(scene.shard.id), itertools.count(), RowTransfer.copy
    check, checked = Files.check_whole_file, []

    async def copy_through_outages(transfer, job):
        if next(tries) % 4:
            scene.proxy.cut()
        else:
            scene.proxy.cut_after(int(1.9 * size / PARTS))
        await copy(transfer, job)

    monkeypatch.setattr(RowTransfer, "copy", copy_through_outages)
    monkeypatch.setattr(Files, "check_whole_file", lambda *arguments: checked.append("a file") or check(*arguments))
    monkeypatch.setattr(RowFetch, "_fetch_differences", lambda *_: checked.append("rows"))
    monkeypatch.setattr(scene.proxy, "cut_after_each", lambda _: None)
    assert scene.drain(cut_after=None) <= 1.1 * size
    assert next(tries) > 16
    assert checked == []


@pytest.mark.long
def test_no_node_compacts_between_the_tries(start, monkeypatch):
    asked = []

    class Compacting(Files):
        def take_compaction_step(self, shard_id):
            asked.append((self, len(tries)))
            return super().take_compaction_step(shard_id)

    tries, copy = [], RowTransfer.copy

    async def count_tries(transfer, job):
        tries.append(job)
        await copy(transfer, job)

    monkeypatch.setattr(RowTransfer, "copy", count_tries)
    scene = start(Compacting, file_search=0.005, first_retry=0.05, compaction_after_copy=4 * TIMEOUT)
    scene.fill()
    scene.drain(cut_after=scene.source.storage.shard_bytes(scene.shard.id) // 7)
    # A step that was due before the first file may begin just after it.
    assert [count for _, count in asked if 1 < count < len(tries)] == []
    wait_until(lambda: any(storage is not scene.source.storage for storage, _ in asked))


@pytest.mark.soak
def test_a_shard_of_35_mb_with_a_cut_after_each_5_mb(start):
    scene = start(ParquetStorage, page_rows=2000, first_retry=0.5)
    scene.fill(parts=35, rows=10_000)
    size = scene.source.storage.shard_bytes(scene.shard.id)
    assert size > 35_000_000
    assert scene.drain(cut_after=5_000_000) <= 1.5 * size
