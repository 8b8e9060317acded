"""`Copying`: a node copies the requested shards, reports its progress, and deletes the files of shards that it lost."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest

from etcdmeta.copies.copy_progress import ProgressReporter
from etcdmeta.copies.copy_requests import RequestedCopies, find_requested_copy
from etcdmeta.copies.copying import CopyJob
from etcdmeta.copies.grace_periods import UnownedShards
from etcdmeta.copies.times import CopyTimes
from etcdmeta.embedded import Cluster
from etcdmeta.errors import CopyCancelled, InvalidInput
from etcdmeta.model.entities import Liveness
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OwnerStatus
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.store import Fence, SystemClock
from tests.copies.shard_files import (
    CopyGate,
    copying_node,
    folder_of,
    has_same_files,
    make_transfer,
    replace_liveness,
    rig_with_files,
    write_shard_files,
)
from tests.rigs.lazy_functions import forgets_await
from tests.rigs.transfers import DirectoryTransfer
from tests.rigs.waiting import TIMEOUT
from tests.store.conftest import runs_on
from tests.store.worlds import World, etcd_world, new_deadline, wait_until


@runs_on("agent")
def test_copy_and_serve(world: World, tmp_path: Path) -> None:
    """With each kind of store: without etcd, on etcd, and through an agent."""
    place = rig_with_files(world, tmp_path, shards=3)
    with copying_node(place, 2):
        for shard_id in place.shards:
            place.store.begin_copy(shard_id, 1, 2)
        for shard_id in place.shards:
            place.wait_status(2, OwnerStatus.ACTIVE, shard_id)
            assert has_same_files(place, 2, shard_id)
    assert not place.store.snapshot().tables.progress


@pytest.mark.long
def test_limit_of_concurrent_copies(local: World, tmp_path: Path) -> None:
    place, gate = rig_with_files(local, tmp_path, shards=5), CopyGate()
    for shard_id in place.shards:
        place.store.begin_copy(shard_id, 1, 2)
    with copying_node(place, 2, make_transfer(place, 2, gate=gate), at_once=2):
        wait_until(lambda: len(gate.jobs) == 2, "two copies run")
        gate.open.set()
        for shard_id in place.shards:
            place.wait_status(2, OwnerStatus.ACTIVE, shard_id)
    assert [job.shard.id for job in gate.jobs] == place.shards  # in the order in which they were requested


def test_copy_requested_during_a_search_is_found_by_the_next_one(
    local: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = rig_with_files(local, tmp_path)
    requested_copies = RequestedCopies(place.store, 2)
    place.store.internal.tap(requested_copies.on_publication)

    def request_copy_too_late() -> Snapshot:
        monkeypatch.undo()
        snapshot = place.store.latest()
        place.store.begin_copy(1, 1, 2)
        return snapshot

    monkeypatch.setattr(place.store, "latest", request_copy_too_late)
    assert requested_copies.find_all() == []
    assert [copy.shard.id for copy in requested_copies.find_all()] == [1]


@runs_on("etcd")
def test_progress_is_visible(world: World, tmp_path: Path) -> None:
    """The first report is written immediately."""
    place, gate = rig_with_files(world, tmp_path), CopyGate()
    replace_liveness(place, 1)

    class Slow(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            await job.report(1, 2)
            gate.reached.set()
            await asyncio.to_thread(gate.open.wait, TIMEOUT)

    with copying_node(place, 2, make_transfer(place, 2, Slow)):
        place.store.begin_copy(1, 1, 2)
        assert gate.reached.wait(TIMEOUT)
        progress = place.store.wait_for(lambda s: (p := s.progress(1, 2)) and p.bytes_done and p, TIMEOUT)
        gate.open.set()
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert (progress.bytes_done, progress.bytes_total) == (1, 2)


def test_report_interval(local: World, tmp_path: Path) -> None:
    place, seconds = rig_with_files(local, tmp_path), [0.0]
    place.store.begin_copy(1, 1, 2)
    requested = find_requested_copy(place.store.snapshot(), 2, 1)
    assert requested is not None
    reporter = ProgressReporter(place.store, requested, 2, SystemClock(), lambda: seconds[0])
    assert reporter.is_due
    reporter.write(10, 100)
    progress = place.store.wait_for(lambda s: (p := s.progress(1, 2)) and p.bytes_done and p, TIMEOUT)
    assert (progress.attempt, progress.bytes_done, progress.bytes_total) == (1, 10, 100)
    assert progress.bytes_per_second is None
    seconds[0] = 4.9
    assert not reporter.is_due
    seconds[0] = 5.0
    assert reporter.is_due
    generation = place.store.snapshot().generation
    reporter.write(60, 100)
    progress = place.store.wait_for(lambda s: (p := s.progress(1, 2)) and p.bytes_done == 60 and p, TIMEOUT)
    assert progress.bytes_per_second == 10
    assert place.store.read_consistent().generation == generation  # the generation does not count progress records
    place.store.cancel_copy(1, 2)
    with pytest.raises(CopyCancelled, match="the copy of shard 1 was cancelled"):
        reporter.write(70, 100)
    place.store.begin_copy(1, 1, 2)  # a new attempt with a new record
    with pytest.raises(CopyCancelled):
        reporter.write(70, 100)
    assert place.store.snapshot().progress(1, 2).bytes_done is None  # type: ignore[union-attr]


def progress_key(world: World, node_id: int, shard_id: int = 1) -> bytes:
    group = world.open().read_consistent().group_of_shard(shard_id)
    return world.keyspace.absolute(keys.progress(group.database_id, group.policy_id, shard_id, node_id))


def test_a_fraction_gives_the_time_left_and_counts_as_progress(local: World, tmp_path: Path) -> None:
    place, seconds = rig_with_files(local, tmp_path), [0.0]
    place.store.begin_copy(1, 1, 2)
    requested = find_requested_copy(place.store.snapshot(), 2, 1)
    reporter = ProgressReporter(place.store, requested, 2, SystemClock(), lambda: seconds[0])

    def report(at, fraction):
        seconds[0] = at
        reporter.note_fraction(fraction)
        reporter.write(0, None)
        return place.store.wait_for(lambda s: (p := s.progress(1, 2)).fraction == fraction and p, TIMEOUT)

    first, second = report(1, 0.5), report(11, 0.75)
    assert (first.seconds_left, second.seconds_left) == (None, pytest.approx(10))
    assert second.updated > first.updated
    assert report(12, 0.25).seconds_left is None
    assert report(13, None).seconds_left is None


@pytest.mark.parametrize("fraction", [-0.1, 43, float("nan")])
def test_an_invalid_fraction_is_refused(fraction) -> None:
    with pytest.raises(InvalidInput, match="between 0 and 1"):
        asyncio.run(CopyJob(None, None, None, 1, None).report(1, None, fraction=fraction))


@pytest.mark.long
@runs_on("etcd")
def test_copy_without_a_progress_record(world: World, tmp_path: Path) -> None:
    """Only the owner's status counts. The missing record is created again, because limits count these records."""
    place, gate = rig_with_files(world, tmp_path), CopyGate()
    replace_liveness(place, 1)
    place.store.begin_copy(1, 1, 2)
    world.commit(Delete(progress_key(world, 2)))
    place.store.wait_for(lambda snapshot: not snapshot.tables.progress, TIMEOUT)
    with copying_node(place, 2, make_transfer(place, 2, gate=gate)):
        assert gate.reached.wait(TIMEOUT)
        place.store.wait_for(lambda snapshot: snapshot.progress(1, 2), TIMEOUT)
        gate.open.set()
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert has_same_files(place, 2)
    assert not place.store.snapshot().tables.progress
    assert place.store.snapshot().shard(1).last_attempt == 1


@pytest.mark.long
@runs_on("agent")
def test_deleted_progress_record_is_created_again_while_copying(world: World, tmp_path: Path) -> None:
    place = rig_with_files(world, tmp_path, nodes=2)
    replace_liveness(place, 1)
    place.store.begin_copy(1, 1, 2)
    place.store.wait_for(lambda snapshot: snapshot.progress(1, 2), TIMEOUT)
    requested = find_requested_copy(place.store.snapshot(), 2, 1)
    assert requested is not None
    reporter = ProgressReporter(place.store, requested, 2, SystemClock(), lambda: 0.0)
    for done in (1, 2):
        world.commit(Delete(progress_key(world, 2)))
        reporter.write(done, 100)
        place.store.wait_for(lambda s, n=done: (p := s.progress(1, 2)) and p.bytes_done == n, TIMEOUT)  # type: ignore[misc]
    world.commit(Delete(progress_key(world, 2)))
    place.store.cancel_copy(1, 2)
    with pytest.raises(CopyCancelled):
        reporter.write(3, 100)
    place.store.wait_for(lambda snapshot: not snapshot.tables.progress, TIMEOUT)
    assert not world.raw.read(progress_key(world, 2), deadline=new_deadline()).kvs


def test_concurrent_cancellation_leaves_no_progress_record(
    local: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy is cancelled between the check and the creation of the new record."""
    place, other = rig_with_files(local, tmp_path, nodes=2), local.open()
    place.store.begin_copy(1, 1, 2)
    local.commit(Delete(progress_key(local, 2)))
    place.store.wait_for(lambda snapshot: not snapshot.tables.progress, TIMEOUT)
    requested = find_requested_copy(place.store.snapshot(), 2, 1)
    assert requested is not None
    transact = place.store.strategy.transact

    def cancel_first(txn: Any, *, deadline: float) -> Any:
        monkeypatch.undo()
        other.cancel_copy(1, 2)
        return transact(txn, deadline=deadline)

    monkeypatch.setattr(place.store.strategy, "transact", cancel_first)
    with pytest.raises(CopyCancelled):
        ProgressReporter(place.store, requested, 2, SystemClock(), lambda: 0.0).write(1, 2)
    assert not local.raw.read(progress_key(local, 2), deadline=new_deadline()).kvs


def test_concurrent_reports_are_one_write(local: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Many concurrent reports cause one write."""
    place, reports = rig_with_files(local, tmp_path, nodes=2), []
    write = ProgressReporter.write
    monkeypatch.setattr(ProgressReporter, "write", lambda self, *report: reports.append(report) or write(self, *report))

    class ManyReports(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            await asyncio.gather(*(job.report(n, 100) for n in range(100)))
            await super().copy(job)

    with copying_node(place, 2, make_transfer(place, 2, ManyReports), monotonic=lambda: 7.0):
        place.store.begin_copy(1, 1, 2)
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert reports == [(0, 100)]


@pytest.mark.long
@pytest.mark.parametrize(
    "reason", [asyncio.CancelledError(), CopyCancelled("raised by the transfer")], ids=["task", "copy"]
)
def test_transfer_that_cancels_itself_has_failed(local: World, tmp_path: Path, reason: BaseException) -> None:
    """The copy was not cancelled by the metadata. If it were restarted, it could fail in the same way forever."""

    class CancelsItself(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            raise reason

    place = rig_with_files(local, tmp_path)
    with copying_node(place, 2, make_transfer(place, 2, CancelsItself)):
        place.store.begin_copy(1, 1, 2)
        owner = place.wait_status(2, OwnerStatus.FAILED)
    assert owner is not None
    assert "Cancelled" in owner.reason


def test_commits_compare_the_liveness(local: World, tmp_path: Path) -> None:
    place, fences = rig_with_files(local, tmp_path), [None]
    fence_requests = threading.Semaphore(0)

    def fence() -> Fence | None:
        fence_requests.release()
        return fences[0]

    with copying_node(place, 2, fence=fence, times=CopyTimes(longest_commit_pause=0.02)):
        place.store.begin_copy(1, 1, 2)
        for _ in range(3):  # the copy is complete, but its commit waits, because the node is not live
            assert fence_requests.acquire(timeout=TIMEOUT)
        local.commit(Put(keys.liveness(2), encode_record(Liveness(node_id=2, instance=1, since=1))))
        row = place.store.wait_for(lambda snapshot: snapshot.tables.liveness.get(2), TIMEOUT)
        assert place.store.snapshot().shard(1).owner(2).status == OwnerStatus.COPYING  # type: ignore[union-attr]
        fences[0] = Fence(keys.liveness(2), row[2] - 1, "an earlier liveness")  # type: ignore[call-overload]
        wait_for_next_check(fence_requests)
        assert place.store.snapshot().shard(1).owner(2).status == OwnerStatus.COPYING  # type: ignore[union-attr]
        fences[0] = Fence(keys.liveness(2), row[2], "its liveness")  # type: ignore[call-overload]
        place.wait_status(2, OwnerStatus.ACTIVE)


def test_failed_copy_has_a_reason(local: World, tmp_path: Path) -> None:
    class Broken(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            raise OSError("disk\nfull " + 3000 * "x")

    place = rig_with_files(local, tmp_path)
    with copying_node(place, 2, make_transfer(place, 2, Broken)):
        place.store.begin_copy(1, 1, 2)
        owner = place.wait_status(2, OwnerStatus.FAILED)
    assert owner is not None
    assert owner.reason.startswith("OSError: disk full xxx")
    with copying_node(place, 2):  # the copy is requested again
        place.store.begin_copy(1, 1, 2)
        owner = place.wait_status(2, OwnerStatus.ACTIVE)
    assert owner is not None
    assert owner.attempt == 2


@pytest.mark.long
@pytest.mark.parametrize("reason", ["copy cancelled", "group deleted", "database dropped"])
def test_copy_ends_when_it_is_no_longer_requested(local: World, tmp_path: Path, reason: str) -> None:
    place, ended = rig_with_files(local, tmp_path), threading.Event()
    started = threading.Event()

    class Endless(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                ended.set()

    with copying_node(place, 2, make_transfer(place, 2, Endless)):
        place.store.begin_copy(1, 1, 2)
        assert started.wait(TIMEOUT)
        if reason == "copy cancelled":
            place.store.cancel_copy(1, 2)
        elif reason == "group deleted":
            place.store.delete_shard_group(place.store.snapshot().group_of_shard(1).id)
        else:
            place.store.drop_database("d")
        assert ended.wait(TIMEOUT)


@pytest.mark.long
def test_result_of_an_earlier_attempt_is_ignored(local: World, tmp_path: Path) -> None:
    """The first attempt ignores its cancellation, and ends after the second one was requested."""
    place, gate = rig_with_files(local, tmp_path), CopyGate()
    attempts: list[int] = []

    class IgnoresCancellation(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            attempts.append(job.attempt)
            gate.reached.set()
            while not gate.open.is_set():
                try:
                    await asyncio.to_thread(gate.open.wait, TIMEOUT)
                except asyncio.CancelledError:
                    continue

    with copying_node(place, 2, make_transfer(place, 2, IgnoresCancellation), at_once=1):
        place.store.begin_copy(1, 1, 2)
        assert gate.reached.wait(TIMEOUT)
        place.store.cancel_copy(1, 2)
        place.store.begin_copy(1, 1, 2)
        gate.open.set()
        owner = place.wait_status(2, OwnerStatus.ACTIVE)
    assert owner is not None
    assert owner.attempt == 2
    assert attempts == [1, 2]


def test_new_attempt_waits_for_the_end_of_the_previous_one(local: World, tmp_path: Path) -> None:
    """Two copies may run at the same time, but not two attempts for one shard."""
    place, gate = rig_with_files(local, tmp_path, shards=2), CopyGate()
    running: list[int] = []
    numbers_running: list[int] = []

    class Slow(DirectoryTransfer):
        async def copy(self, job: CopyJob) -> None:
            if job.shard.id == 2:
                return await super().copy(job)
            running.append(job.attempt)
            numbers_running.append(len(running))
            gate.reached.set()
            try:
                await asyncio.sleep(TIMEOUT if job.attempt == 1 else 0)
            finally:
                await asyncio.to_thread(gate.open.wait, TIMEOUT)
                running.remove(job.attempt)

    with copying_node(place, 2, make_transfer(place, 2, Slow), at_once=2):
        place.store.begin_copy(1, 1, 2)
        assert gate.reached.wait(TIMEOUT)
        place.store.cancel_copy(1, 2)
        place.store.begin_copy(1, 1, 2)
        place.store.begin_copy(2, 1, 2)
        place.wait_status(2, OwnerStatus.ACTIVE, 2)  # by then, the second attempt of shard 1 could have started, too
        gate.open.set()
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert numbers_running == [1, 1]


def test_draining_node_cancels_its_copies(local: World, tmp_path: Path) -> None:
    place, gate = rig_with_files(local, tmp_path), CopyGate()
    with copying_node(place, 2, make_transfer(place, 2, gate=gate)):
        place.store.begin_copy(1, 1, 2)
        assert gate.reached.wait(TIMEOUT)
        place.store.drain_node(2)
        place.wait_status(2, None)
        gate.open.set()


# --- Crash


@pytest.mark.long
def test_copy_continues_after_a_crash(
    etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    place = rig_with_files(etcd_world(etcd_cluster, etcd_prefix), tmp_path)
    request.addfinalizer(place.close)
    place.store.begin_copy(1, 1, 2)
    arguments = [",".join(etcd_cluster.endpoints), etcd_prefix, "2", str(tmp_path)]
    command = [sys.executable, "-m", "tests.copies.copy_process", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "copying\n"
        finally:
            process.kill()
    assert (folder_of(place, 2) / ".1.partial").is_dir()
    owner = place.store.read_consistent().shard(1).owner(2)
    assert owner is not None
    assert owner.status == OwnerStatus.COPYING

    with copying_node(place, 2):
        finished = place.wait_status(2, OwnerStatus.ACTIVE)
    assert finished is not None
    assert finished.attempt == 1
    assert has_same_files(place, 2)
    assert not (folder_of(place, 2) / ".1.partial").exists()


# --- Deleting files


def test_files_are_deleted_after_the_grace_period(local: World, tmp_path: Path) -> None:
    place, seconds = rig_with_files(local, tmp_path, shards=2, replicas=2), [0.0]
    dropped: list[int] = []
    checks = threading.Semaphore(0)

    class RecordingTransfer(DirectoryTransfer):
        async def shards(self) -> Collection[int]:
            checks.release()
            return await super().shards()

        async def drop(self, shard_id: int) -> None:
            await super().drop(shard_id)
            dropped.append(shard_id)

    place.store.begin_copy(1, 1, 3)
    place.store.finish_copy(1, 3, 1)
    transfer = make_transfer(place, 2, RecordingTransfer)
    with copying_node(place, 2, transfer, grace=60.0, look_every=0.02, monotonic=lambda: seconds[0]):
        wait_for_next_check(checks)
        place.store.remove_owner(1, 2)
        wait_for_next_check(checks)
        seconds[0] = 59.9
        wait_for_next_check(checks)
        assert dropped == []
        seconds[0] = 120.0
        wait_until(lambda: dropped == [1], "the files are deleted")
    assert not (folder_of(place, 2) / "1").exists()
    assert (folder_of(place, 2) / "2").is_dir()


def wait_for_next_check(checks: threading.Semaphore) -> None:
    while checks.acquire(blocking=False):  # earlier checks do not count
        pass
    for _ in range(3):
        assert checks.acquire(timeout=TIMEOUT)


def test_copy_waits_for_the_deletion_of_old_files(local: World, tmp_path: Path) -> None:
    place, gate = rig_with_files(local, tmp_path), CopyGate()
    write_shard_files(folder_of(place, 2) / "1")
    order: list[str] = []

    class Slow(DirectoryTransfer):
        async def drop(self, shard_id: int) -> None:
            gate.reached.set()
            await asyncio.to_thread(gate.open.wait, TIMEOUT)
            await super().drop(shard_id)
            order.append("dropped")

        async def copy(self, job: CopyJob) -> None:
            order.append("copied")
            await super().copy(job)

    with copying_node(place, 2, make_transfer(place, 2, Slow), grace=0.0, look_every=0.02):
        assert gate.reached.wait(TIMEOUT)
        place.store.begin_copy(1, 1, 2)
        place.store.begin_copy(1, 1, 3)  # wakes up the node
        gate.open.set()
        place.wait_status(2, OwnerStatus.ACTIVE)
    assert order == ["dropped", "copied"]
    assert has_same_files(place, 2)


@pytest.mark.parametrize("case", ["owned again", "unreadable record", "new epoch"])
def test_files_stay_if_ownership_is_uncertain(local: World, tmp_path: Path, case: str) -> None:
    place, seconds = rig_with_files(local, tmp_path), [0.0]
    unowned = UnownedShards(place.store, 2, 60.0, lambda: seconds[0])
    assert unowned.find_expired([1, 99]) == []
    seconds[0] = 60.0
    match case:
        case "owned again":
            place.store.begin_copy(1, 1, 2)
            assert unowned.find_expired([1]) == []
        case "unreadable record":
            group = place.store.snapshot().group_of_shard(1)
            local.commit(Put(keys.group(group.database_id, group.policy_id, group.start, group.id), b"\xff"))
            place.store.wait_for(lambda snapshot: snapshot.unreadable, TIMEOUT)
            assert unowned.find_expired([1, 99]) == []
        case "new epoch":
            record = place.store.snapshot().cluster
            assert record is not None
            local.commit(Put(keys.CLUSTER, encode_record(record.model_copy(update={"epoch": record.epoch + 1}))))
            place.store.wait_for(lambda s: s.cluster and s.cluster.epoch != record.epoch, TIMEOUT)
            assert unowned.find_expired([99]) == []
            seconds[0] = 120.0
            assert unowned.find_expired([99]) == [99]


def test_copy_that_leaves_a_coroutine_unawaited_fails(local: World, tmp_path: Path) -> None:
    place = rig_with_files(local, tmp_path)
    transfer = make_transfer(place, 2)
    transfer.copy = forgets_await
    place.store.begin_copy(1, 1, 2)
    with copying_node(place, 2, transfer):
        wait_until(lambda: place.statuses()[2] in ("active", "failed"), "the copy has ended")
    assert place.statuses()[2] == "failed"
