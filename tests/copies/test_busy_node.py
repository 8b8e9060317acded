"""A node that is marked again and again pauses longer before it catches up. The clock is fake, and no database runs."""

import logging

import pytest

from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.model.catch_up import NO_ANSWER, NoCatchUp
from tests.services.applying.plans import create_shards


class BusyNode:
    """Node 1 of three, which all own the same ``shards``. It runs one copy at a time."""

    def __init__(self, store):
        self.store, self.seconds = store, 0.0
        self.shards = create_shards(store, 4, nodes=3, replicas=3)
        running = RequestedCopies(store, 1)
        self.job = CatchingUp(JobContext(store, 1, None, monotonic=lambda: self.seconds), running, 1)
        store.internal.tap(running.on_publication)
        store.internal.tap(self.job.failed.on_publication)

    def mark(self, *shards, node=1, reason=NO_ANSWER):
        marks = tuple((shard, self.store.latest().shard(shard).owner(node).attempt, 3) for shard in shards)
        self.store.execute(MarkMissedWrites(node_id=node, marks=marks, reason=reason))

    def catch_up(self, copy_seconds=3):
        """Lets the next copy begin and succeed. Returns the seconds for which the node has waited."""
        began = self.seconds
        while (command := self.job.find_next()) is None:
            self.seconds += 0.5
        waited = self.seconds - began
        self.store.execute(command)
        self.rest(copy_seconds)
        self.store.finish_copy(command.shard_id, 1, self.store.latest().shard(command.shard_id).last_attempt)
        return waited

    def rest(self, seconds):
        for step in (0, seconds):
            self.seconds += step
            assert self.job.find_next() is None

    def find_pauses(self, shard, marks, *, copy_seconds=3, quiet_seconds=1, **options):
        pauses = []
        for _ in range(marks):
            self.mark(shard, **options)
            pauses.append(self.catch_up(copy_seconds))
            self.rest(quiet_seconds)
        return pauses


@pytest.fixture
def node(local):
    return BusyNode(local.open())


@pytest.mark.parametrize("copy_seconds", [3, 100])
def test_the_pause_grows_with_each_mark_holds_for_other_shards_and_shrinks_again(node, copy_seconds, caplog):
    caplog.set_level(logging.INFO, "etcdmeta.copies.catching_up")
    first, second, third, _ = node.shards
    pauses = node.find_pauses(first, 6, copy_seconds=copy_seconds)
    limits = [(0, 0), (0, 0.5), (1, 2), (3, 8), (12, 32), (30, 60)]
    assert all(least <= pause <= most for pause, (least, most) in zip(pauses, limits, strict=True)), pauses
    assert node.find_pauses(second, 1, quiet_seconds=180) >= [20]
    assert NoCatchUp.MARKED_OFTEN in caplog.text
    assert node.find_pauses(third, 1) == [0]


def test_one_outage_and_rare_marks_cost_nothing(node):
    for _ in range(3):
        node.mark(*node.shards[:2])
        pauses = [node.catch_up()]
        node.mark(*node.shards[2:])  # by a router that was late
        assert pauses + [node.catch_up() for _ in range(3)] == [0, 0, 0, 0]
        node.rest(70)


def test_a_shard_that_cannot_be_stored_holds_up_no_other(node):
    node.find_pauses(node.shards[0], 6, reason="missed writes (cannot store)")
    assert node.find_pauses(node.shards[1], 1) == [0]


def test_a_shard_that_refuses_writes_does_not_wait(node):
    node.find_pauses(node.shards[0], 7)
    node.mark(node.shards[0])
    node.rest(5)
    node.mark(node.shards[0], node=2)
    assert node.catch_up() == 0
