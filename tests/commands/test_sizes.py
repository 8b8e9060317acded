"""The command with which a node reports the sizes of its copies."""

import pytest

from etcdmeta import errors
from etcdmeta.commands.node import BeginNodeRemoval, FinishNodeRemoval
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.model.size_record import MAX_NUMBER, SHARDS_PER_PAGE, page_of


@pytest.fixture
def store(meta_store):
    for number in (1, 2):
        meta_store.add_node(f"db-{number}:8088")
    return meta_store


def report(store, node_id, sizes, pages=None):
    epoch = store.snapshot().position.epoch
    return list(map(store.execute, ReportSizes.split(node_id, epoch, pages or set(map(page_of, sizes)), sizes)))


def test_a_report_replaces_only_its_pages_and_deletes_empty_ones(store):
    report(store, 1, {1: 10, 2: 20, 5000: 30, 9000: 40})
    report(store, 1, {2: 0, 9000: 41}, pages=[0, 1])
    assert store.snapshot().copy_sizes(1) == {2: 0, 9000: 40}
    assert set(store.snapshot().tables.sizes) == {(1, 0), (1, 2)}


@pytest.mark.long
@pytest.mark.parametrize(("count", "distance"), [(300, SHARDS_PER_PAGE), (60_000, 1)])
def test_any_ids_and_sizes_fit_into_transactions(store, count, distance):
    sizes = {MAX_NUMBER - number * distance: MAX_NUMBER for number in range(count)}
    report(store, 1, sizes)
    assert store.snapshot().copy_sizes(1) == sizes


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"sizes": ()}, errors.InvalidInput),
        ({"sizes": (-1,)}, errors.InvalidInput),
        ({"sizes": (2**64,)}, errors.InvalidInput),
        ({"pages": (0, -1)}, errors.InvalidInput),
        ({"pages": (1,)}, errors.InvalidInput),
        ({"node_id": 9}, errors.NodeNotFound),
        ({"epoch": 0}, errors.Refused),
    ],
)
def test_refusals(store, fields, error):
    valid = {"node_id": 1, "epoch": store.snapshot().position.epoch, "pages": (0,), "shards": (1,), "sizes": (1,)}
    with pytest.raises(error):
        store.execute(ReportSizes(**valid | fields))


@pytest.mark.parametrize("by_older_release", [False, True])
def test_the_pages_of_a_removed_node_are_deleted(store, monkeypatch, by_older_release):
    report(store, 1, {1: 10})
    report(store, 2, {1: 10, 5000: 30})
    if by_older_release:
        monkeypatch.setattr("etcdmeta.commands.node.delete_node_reports", lambda *_: None)
    store.execute(BeginNodeRemoval(node_id=2))
    store.execute(FinishNodeRemoval(node_id=2))
    if by_older_release:
        report(store, 1, {1: 11})
    assert set(store.snapshot().tables.sizes) == {(1, 0)}
