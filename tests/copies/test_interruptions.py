"""A try that has come further than all earlier ones is no failure. With any transfer, on real etcd."""

import asyncio

import pytest

from etcdmeta.commands.replication import Mark
from etcdmeta.commands.shard import ForgetFailedCopies
from etcdmeta.copies.times import CopyTimes
from etcdmeta.replication.marks import commit_marks
from tests.copies.test_refused_commands import refuse_as_invalid
from tests.rigs.parts import PartsRig
from tests.rigs.parts_node import Node
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.store.worlds import etcd_world

TIMES = CopyTimes(check=0.02, first_retry=0.01, progress=0)


class Scripted(Node):
    """Each try makes the next report, and then fails. It makes none for None. After the last one, a try succeeds."""

    def __init__(self, rig, reports):
        super().__init__(rig, 2, rig.store)
        self.reports, self.attempts = list(reports), []
        self.hangs_after_report = self.is_hanging = False

    async def copy(self, job):
        self.attempts.append(job.attempt)
        if not self.reports:
            return
        if (report := self.reports.pop(0)) is not None:
            done, total, *fraction = report
            await job.report(done, total, fraction=next(iter(fraction), None))
        if self.hangs_after_report:
            await job.report(None, None)
            self.is_hanging = True
            await asyncio.Event().wait()
        raise ConnectionResetError


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with PartsRig(etcd_world(etcd_cluster, etcd_prefix), tmp_path, times=TIMES) as rig:
        yield rig.populate(nodes=2, shards=1)


def run_attempt(rig):
    """Returns the target when it has stopped copying."""
    rig.store.begin_copy(1, 1, 2)
    rig.store.wait_for(lambda now: now.shard(1).owner(2).status != "copying", TIMEOUT)
    return rig.store.latest().shard(1).owner(2)


def start(rig, reports):
    node = Scripted(rig, reports)
    node.start()
    return node


@pytest.mark.parametrize(
    "reports",
    [
        [(done, 35) for done in range(5, 35, 5)],
        [(5, left) for left in range(35, 5, -5)],
        [(done, None) for done in range(5, 35, 5)],
        [(1, None, part / 7) for part in range(1, 7)],
    ],
    ids=["bytes of a total", "bytes of the rest", "bytes alone", "a fraction"],
)
def test_tries_that_come_further_belong_to_one_attempt(rig, reports):
    node = start(rig, reports)
    assert run_attempt(rig).status == "active"
    assert node.attempts == [1] * 7
    assert not rig.store.history(commands=["fail owner"])


@pytest.mark.parametrize(
    ("reports", "tries"),
    [
        ([None], 1),
        ([(0, 35)], 1),
        ([(5, 35), (5, 35)], 2),
        ([(5, None), (4, None)], 2),
        ([(100, None), (109, None)], 2),
        ([(5, 35), (8, 38)], 2),
        ([(35, 35), (36, 35)], 2),
        ([(1, None, 0.5), (9, None, 0.5)], 2),
    ],
    ids=[
        "no report",
        "no bytes",
        "the same",
        "fewer",
        "a longer export",
        "live writes",
        "beyond the total",
        "the same fraction",
    ],
)
def test_a_try_that_comes_no_further_fails(rig, reports, tries):
    node = start(rig, reports)
    assert run_attempt(rig).failed_copies == 1
    assert len(node.attempts) == tries


def test_only_failures_in_a_row_count_and_earlier_attempts_set_the_mark(rig):
    start(rig, [(10, 35), None, (5, 35), (10, 35), (15, 35), None])
    assert [run_attempt(rig).failed_copies for _ in range(5)] == [1, 2, 3, 1, 0]


def test_a_new_copy_of_the_same_shard_begins_without_a_mark(rig):
    start(rig, [(30, 35), None, (5, 35)])
    assert run_attempt(rig).status == "failed"
    rig.store.cancel_copy(1, 2)
    assert run_attempt(rig).status == "active"


def test_progress_also_counts_if_a_router_ends_the_attempt(rig):
    node = start(rig, [None, None, (5, 35)])
    assert [run_attempt(rig).failed_copies for _ in range(2)] == [1, 2]
    node.hangs_after_report = True
    rig.store.begin_copy(1, 1, 2)
    rig.store.wait_for(lambda now: not now.shard(1).owner(2).retries, TIMEOUT)
    commit_marks(rig.store, 2, [Mark(1, attempt=3, stored_on=1)], "cut", lambda: None)
    assert rig.wait_status(2, "failed").failed_copies == 1


def test_a_copy_goes_on_although_its_failures_cannot_be_reset(rig, monkeypatch):
    refused = refuse_as_invalid(monkeypatch, ForgetFailedCopies)
    start(rig, [None, (5, 35), (10, 35)])
    assert [run_attempt(rig).status for _ in range(2)] == ["failed", "active"]
    assert refused


def test_the_screens_keep_the_bytes_while_the_next_try_has_none_to_report(rig):
    node = start(rig, [(30, 35), None])
    copy = node.copy

    async def hang_in_second_try(job):
        node.hangs_after_report = bool(node.attempts)
        await copy(job)

    node.copy = hang_in_second_try
    rig.store.begin_copy(1, 1, 2)
    wait_until(lambda: node.is_hanging)
    progress = rig.store.read_consistent().progress(1, 2)
    assert (progress.bytes_done, progress.bytes_total) == (30, 35)
