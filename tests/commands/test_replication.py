"""Marks for missed writes, and what becomes of them."""

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.replication import MarkMissedWrites
from etcdmeta.commands.shard import BeginCopy, FailOwner, FinishCopy
from etcdmeta.errors import NodeUnavailable, StaleAttempt
from etcdmeta.model.entities import ShardOwner
from tests.commands.test_shard import ACTIVE, COPYING, FAILED, LEAVING, SHARD, owner, put_owners


def mark(shard=SHARD, attempt=5, stored_on=1):
    return MarkMissedWrites(node_id=2, marks=((shard, attempt, stored_on),), reason="silent")


@pytest.mark.parametrize(("status", "has_served"), [(ACTIVE, True), (LEAVING, True), (COPYING, False)])
def test_a_marked_owner_catches_up_until_a_copy_finishes(cluster, status, has_served):
    put_owners(cluster, (1, ACTIVE), (2, status))
    begin = BeginCopy(shard_id=SHARD, source=1, target=2)
    fail = FailOwner(shard_id=SHARD, node_id=2, reason="disk")
    for command in (mark(), begin, mark(attempt=6), begin, fail, begin):
        cluster.run(command)
        now = owner(cluster, 2)
        assert (now.serves, now.is_catching_up, now.has_served) == (False, True, has_served)
    for command in (FinishCopy(shard_id=SHARD, node_id=2, attempt=8), fail):
        cluster.run(command)
        assert not owner(cluster, 2).is_catching_up


@pytest.mark.parametrize("command", [mark(shard=999), mark(attempt=4), *(mark(stored_on=n) for n in (2, 3, 4))])
def test_outdated_marks_change_nothing(cluster, command):
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE), (3, FAILED))
    assert not cluster.prepare(command).changed


def test_a_marked_copy_cannot_finish(cluster):
    put_owners(cluster, (1, ACTIVE), (2, COPYING))
    cluster.run(mark())
    with pytest.raises(StaleAttempt):
        cluster.run(FinishCopy(shard_id=SHARD, node_id=2, attempt=5))


def test_another_attempt_by_an_older_writer_is_not_a_catch_up():
    assert not ShardOwner(node_id=1, status=FAILED, attempt=6, catch_up_attempt=5).is_catching_up


def test_a_draining_node_catches_up_only_where_it_has_served(cluster):
    put_owners(cluster, (1, ACTIVE), (2, COPYING))
    cluster.run(DrainNode(node_id=2))
    cluster.run(mark())
    with pytest.raises(NodeUnavailable):
        cluster.run(BeginCopy(shard_id=SHARD, source=1, target=2))
    put_owners(cluster, (1, ACTIVE), (2, ACTIVE))
    cluster.run(mark())
    cluster.run(BeginCopy(shard_id=SHARD, source=1, target=2))
    assert owner(cluster, 2).status == COPYING
