"""The rules of the commands that record deletions of points, and which nodes can take part."""

import pytest

from etcdmeta import errors
from etcdmeta.commands.cluster import AcceptRestore
from etcdmeta.commands.damage import CountStart, RaiseStartCount
from etcdmeta.commands.deletion import BeginDeletion, FinishDeletion
from etcdmeta.model.deletions import can_delete_points

DELETION = {"database": "metrics", "policy": "", "series": 1, "values": 40, "shards": 2}


def test_an_offer_lasts_until_a_start_without_it(meta_store):
    def can_delete_after(command):
        meta_store.execute(command)
        return can_delete_points(meta_store.latest(), 1)

    meta_store.add_node("db-1:8088")
    assert not can_delete_points(meta_store.latest(), 1)
    assert not can_delete_after(RaiseStartCount(node_id=1, count=1))
    assert can_delete_after(CountStart(node_id=1, starts=2, deletes_points=True))
    assert can_delete_after(RaiseStartCount(node_id=1, count=3))
    assert not can_delete_after(CountStart(node_id=1, starts=4))


@pytest.mark.parametrize("kind", [BeginDeletion, FinishDeletion])
def test_the_entry_lasts_and_answers_a_repetition(meta_store, kind):
    outcome = meta_store.execute(kind(**DELETION))
    assert meta_store.execute(kind(**DELETION), operation_id=outcome.operation_id) == outcome
    (entry,) = meta_store.history(commands=[kind.NAME])
    assert entry.lasting
    assert entry.result == DELETION


def test_no_deletion_begins_in_a_read_only_cluster(meta_store):
    meta_store.set_read_only(True)
    with pytest.raises(errors.ReadOnly):
        meta_store.execute(BeginDeletion(**DELETION))


def test_a_deletion_finishes_in_a_held_cluster_but_none_begins(meta_store):
    meta_store.execute(AcceptRestore(epoch=2, generation=1000, highest={}, counters={}))
    with pytest.raises(errors.ClusterHeld, match="cannot delete points"):
        meta_store.execute(BeginDeletion(**DELETION))
    assert meta_store.execute(FinishDeletion(**DELETION)).changed
