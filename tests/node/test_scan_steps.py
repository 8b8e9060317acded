"""A node lets its storage prepare each scan in steps, between which writes pass."""

import threading
from collections import Counter
from itertools import count, cycle

import pytest

from etcdmeta import admin
from etcdmeta.errors import ShardDamaged
from etcdmeta.node import Selection
from etcdmeta.node.data.selection import EVERYTHING
from etcdmeta.node.data.tombstones import make_tombstone
from etcdmeta.node.storage.checked import CheckedShard
from etcdmeta.node.storage.erasure import Erasure, Step
from etcdmeta.reference.parquet import ParquetStorage
from tests.node.test_catching_up import HOURS, make_points, start_owners  # noqa: F401 - a fixture
from tests.node.test_saved_digests import machine  # noqa: F401 - a fixture
from tests.rigs.nodes import HOUR, NOW, TIMEOUT, times


class Stepping(ParquetStorage):
    """Wants three steps before each page, and more while it ``is_waiting`` for a write."""

    def __init__(self, folder):
        super().__init__(folder)
        self.is_waiting = False
        self.has_paused = threading.Event()
        self.failure = None
        self.unprepared = []
        self._steps = Counter()
        self._prepared = None

    def take_step_before_scan(self, _shard_id, after, end, _limit, selection):
        if self.failure:
            raise self.failure
        if self.is_waiting:
            self.has_paused.set()
        self._steps[after, end, selection] += 1
        has_more = self.is_waiting or self._steps[after, end, selection] % 3 > 0
        self._prepared = None if has_more else (after, end, selection)
        return has_more

    def merge(self, shard_id, rows):
        self.is_waiting = False
        super().merge(shard_id, rows)

    def scan(self, shard_id, after, end, limit):
        return self.scan_selected(shard_id, after, end, limit, EVERYTHING)

    def scan_selected(self, shard_id, after, end, limit, selection):
        if limit > 1 and self._prepared != (after, end, selection):
            self.unprepared.append((after, end, limit, selection))
        return super().scan(shard_id, after, end, limit)


def test_reads_digests_copies_verifications_and_erasures_take_the_steps(start_owners, monkeypatch):  # noqa: F811
    monkeypatch.setattr("etcdmeta.node.repair.digest_saving.MIN_SHARD_BYTES", 1)
    owners = start_owners(Stepping, Stepping)
    storages, database = [node.storage for node in owners.nodes], owners.shard.database
    owners.miss(make_points([3], value="2"))
    owners.catch_up()
    assert admin.verify_shards(owners.rig.store, [owners.shard.id], timeout=TIMEOUT).is_complete
    owners.source.delete(database, NOW, NOW + HOUR, selection=Selection("cpu"), timeout=TIMEOUT)
    assert times(owners.source.read(database)) == times(make_points(range(1, HOURS)))
    assert [storage.unprepared for storage in [*storages, owners.target.storage]] == [[], [], []]


def test_a_write_passes_between_the_steps_of_a_read(start_owners):  # noqa: F811
    owners = start_owners(Stepping, Stepping)
    owners.target.stop(TIMEOUT)
    owners.source.storage.is_waiting = True
    reading = owners.rig.background.submit(lambda: times(owners.source.read(owners.shard.database)))
    assert owners.source.storage.has_paused.wait(TIMEOUT)
    owners.write(make_points([0], value="2"))
    assert reading.result(TIMEOUT) == times(make_points(range(HOURS)))


@pytest.mark.parametrize("steps", range(5, 12))
def test_a_shard_that_gets_a_row_between_the_steps_of_an_erasure_may_not_be_empty(machine, monkeypatch, steps):  # noqa: F811
    answers = cycle([True, False])
    monkeypatch.setattr(CheckedShard, "take_step_before_scan", lambda *_: next(answers))
    machine.shard.tombstones().add([make_tombstone(Selection(), 100, 600, 5)])
    erasure = Erasure(machine.shard)
    for step in count(1):
        if erasure.take_step() is Step.DONE:
            break
        if step == steps:
            machine.write(50)
    assert machine.shard.catalog.recorded.has(machine.shard.id)


@pytest.mark.long
def test_damage_that_a_step_finds_is_reported(start_owners):  # noqa: F811
    owners = start_owners(Stepping, Stepping)
    owners.source.storage.failure = ShardDamaged("a step has found it")
    assert times(owners.source.read(owners.shard.database)) == times(make_points(range(HOURS)))
    owners.source.storage.failure = None
    owners.rig.wait_for(lambda _: "a step has found it" in str(owners.rig.store.history()))
