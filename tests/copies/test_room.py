"""A copy waits before it fills its node's disk, and continues by itself when there is room."""

import asyncio
from contextlib import suppress

import pytest

from etcdmeta.commands.damage import ReportDamage
from etcdmeta.copies.copying import ShardTransfer
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import CopyCancelled
from etcdmeta.model.disks import room_for_missed_writes
from etcdmeta.model.entities import DiskUsage, Liveness
from etcdmeta.model.size_record import SizeReport
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put
from tests.copies.shard_files import copying_node, rig_with_files
from tests.rigs.waiting import TIMEOUT
from tests.store.conftest import runs_on

STEP = 20
# Only more free space can end a pause of this length.
TIMES = CopyTimes(check=0.01, first_retry=10 * TIMEOUT, longest_retry=10 * TIMEOUT)


class Target(ShardTransfer):
    """Node 2, with 700 of 1,000 bytes in use. ``sizes``: the real ones, by shard id."""

    def __init__(self, place, sizes, reported):
        self.place, self.sizes, self.stored, self.total = place, sizes, {}, 1000
        report = SizeReport(node_id=1, page=0, shards=tuple(reported), sizes=tuple(reported.values()))
        place.world.commit(Put(keys.sizes(1, 0), encode_record(report)))
        self.report_disk()
        for shard_id in sizes:
            place.store.begin_copy(shard_id, 1, 2)

    def report_disk(self):
        used = 700 + sum(self.stored.values())
        disk = DiskUsage(used_bytes=used, free_bytes=self.total - used)
        liveness = Liveness(node_id=2, instance=1, since=1, disk=disk)
        written = self.place.world.commit(Put(keys.liveness(2), encode_record(liveness)))
        # A copy that this report lets continue may replace it before a waiter in another thread has seen it.
        self.place.nodes[2].store.wait_for(lambda now: now.revision >= written.header.revision, TIMEOUT)

    def enlarge(self):
        self.total = 2000
        self.report_disk()

    def wait_until_waiting(self, shard_id=1):
        store = self.place.store
        store.wait_for(lambda now: (found := now.progress(shard_id, 2)) and found.missing_bytes, TIMEOUT)

    async def copy(self, job):
        while (done := self.stored.get(job.shard.id, 0)) < self.sizes[job.shard.id]:
            self.stored[job.shard.id] = done + STEP
            self.report_disk()
            await self.after_step(job, done + STEP)

    async def after_step(self, job, done):
        await job.report(done, None)

    async def drop(self, shard_id):
        self.stored.pop(shard_id, None)

    async def shards(self):
        return list(self.stored)


class Silent(Target):
    """Never reports. It would take its next step much later."""

    async def after_step(self, job, done):
        if done == 220:
            await asyncio.Event().wait()


class Swallowing(Target):
    async def copy(self, job):
        with suppress(CopyCancelled):
            await super().copy(job)


class Tidy(Target):
    """Deletes its files when it is stopped."""

    starts = 0

    async def copy(self, job):
        self.starts += 1
        try:
            await super().copy(job)
        except BaseException:
            await self.drop(job.shard.id)
            self.report_disk()
            raise


class Measuring(Target):
    async def measure_shards(self):
        return dict(self.stored)


@runs_on("agent")
def test_a_copy_that_cannot_fit_stops_at_the_low_watermark_and_lets_a_smaller_one_pass(world, tmp_path):
    place, sizes = rig_with_files(world, tmp_path, shards=2), {1: 400, 2: 20}
    target = Target(place, sizes, reported=sizes)
    with copying_node(place, 2, target, at_once=1, times=TIMES):
        place.wait_status(2, OwnerStatus.ACTIVE, 2)
        assert place.store.read_consistent().progress(1, 2).missing_bytes == 700 + 400 - 950
        assert target.stored == {1: 160, 2: 20}
        target.enlarge()
        place.wait_status(2, OwnerStatus.ACTIVE, 1)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "reported"), [(Target, {}), (Target, {1: 10}), (Silent, {}), (Swallowing, {})])
def test_a_copy_of_unknown_or_wrong_size_stops_and_continues_its_attempt(local, tmp_path, kind, reported):
    place = rig_with_files(local, tmp_path)
    target = kind(place, {1: 400}, reported)
    attempt = place.store.latest().shard(1).owner(2).attempt
    with copying_node(place, 2, target, times=TIMES):
        target.wait_until_waiting()
        assert target.stored == {1: 220}
        target.enlarge()
        place.wait_status(2, OwnerStatus.ACTIVE, 1)
    assert target.stored == {1: 400}
    assert place.store.latest().shard(1).owner(2).attempt == attempt


def test_of_two_copies_that_fit_only_alone_the_older_one_is_completed(local, tmp_path):
    place, sizes = rig_with_files(local, tmp_path, shards=2), {1: 240, 2: 240}
    target = Target(place, sizes, reported=sizes)
    with copying_node(place, 2, target, times=TIMES):
        target.wait_until_waiting(2)
        place.wait_status(2, OwnerStatus.ACTIVE, 1)
    assert target.stored == {1: 240}


def test_a_copy_that_is_far_smaller_than_its_source_is_completed(local, tmp_path):
    place = rig_with_files(local, tmp_path)
    target = Target(place, {1: 100}, reported={1: 5000})
    with copying_node(place, 2, target, times=TIMES):
        place.wait_status(2, OwnerStatus.ACTIVE, 1)
    assert target.stored == {1: 100}


@pytest.mark.long
def test_the_space_that_a_stopped_copy_gives_back_does_not_start_it_again(local, tmp_path):
    place = rig_with_files(local, tmp_path, shards=3)
    target = Tidy(place, {1: 400, 2: 20, 3: 20}, reported={})
    with copying_node(place, 2, target, at_once=1, times=TIMES):
        place.wait_status(2, OwnerStatus.ACTIVE, 3)
    assert target.starts == 3


@pytest.mark.long
def test_healing_stops_before_the_disk_is_full(local, tmp_path):
    place = rig_with_files(local, tmp_path, replicas=2)
    place.store.execute(ReportDamage(shard_id=1, node_id=2, reason="its files are missing"))
    target = Target(place, {1: 300}, reported={1: 300})
    with copying_node(place, 2, target, times=TIMES):
        target.wait_until_waiting()
    assert target.stored == {1: 260}


def test_files_of_an_earlier_attempt_need_no_new_room(local, tmp_path):
    place = rig_with_files(local, tmp_path)
    target = Measuring(place, {1: 240}, reported={1: 240})
    target.stored[1] = 200
    target.report_disk()
    with copying_node(place, 2, target, times=TIMES):
        place.wait_status(2, OwnerStatus.ACTIVE, 1)
    assert target.stored == {1: 240}


@pytest.mark.parametrize(
    ("total", "free", "has_room"),
    [(10**12, 10**10, True), (10**12, 10**8, False), (40 * 10**6, 3 * 10**6, True), (40 * 10**6, 10**6, False)],
)
def test_an_owner_catches_up_until_its_disk_is_nearly_full(total, free, has_room):
    assert (room_for_missed_writes(DiskUsage(used_bytes=total - free, free_bytes=free)) > 0) == has_room
