"""The checker, on metadata and files that the tests make. No node runs."""

import sqlite3
from contextlib import closing

import pytest

from etcdmeta.demo import census
from etcdmeta.node import Row
from etcdmeta.reference.storage import Storage
from tests.points_campaign.checker import DATABASE, Checker, find_unsettled


@pytest.fixture
def checker(meta_store, tmp_path):
    """Shard 1 is on the nodes 1 and 2. The points 10 and 20 are acknowledged, and node 1 has them."""
    for host in ("a:1", "b:1"):
        meta_store.add_node(host)
    meta_store.create_database(DATABASE, replicas=2)
    meta_store.create_shard_group(DATABASE, "autogen", 10)
    log = tmp_path / "m.points"
    log.write_text("m,host=a n=1i 10\nm,host=a n=1i 20\nm,host=a n=1i 3")  # the last line is being written
    checker = Checker(meta_store, [log], {node: tmp_path / str(node) for node in (1, 2)})
    put(checker, 1, [10, 20])
    return checker


def put(checker, node, times, value="1i", shard=1):
    storage = Storage(checker.folders[node])
    storage.create(shard)
    storage.merge(shard, [Row(time, "m,host=a", "n", 0, value) for time in times])


@pytest.mark.parametrize(
    ("stored", "missing"),
    [
        ({"times": [10, 20]}, 0),
        ({"times": [10, 20, 30]}, 0),
        ({"times": [10, 30]}, 1),
        ({"times": []}, 2),
        ({"times": [10, 20], "value": "2i"}, 2),
        ({"times": [10, 20], "shard": 7}, 2),
    ],
)
def test_each_owner_needs_each_point(checker, stored, missing):
    put(checker, 2, **stored)
    checker.check_at_rest()
    assert (checker.figures["missing"], bool(checker.findings)) == (missing, bool(missing))


def test_a_hole_that_is_filled_later_stays_a_finding(checker):
    put(checker, 2, [10])
    checker.check_running()
    put(checker, 2, [20])
    checker.check_at_rest()
    [finding] = checker.findings
    assert "node 2 serves shard 1 without 1, such as: m,host=a n=1i 20" in finding


def test_a_failed_owner_may_have_holes_but_is_not_ok(checker, meta_store):
    assert find_unsettled(meta_store.snapshot()) == []
    meta_store.fail_owner(1, 2, "away")
    checker.check_running()
    assert checker.findings == []
    assert "n2 failed away" in find_unsettled(meta_store.snapshot())[0]
    meta_store.fail_owner(1, 1, "away", force=True)
    checker.check_running()
    assert "no node serves 2" in checker.findings[0]


def test_an_owner_may_leave_during_a_check(checker, meta_store, monkeypatch):
    def read(path, timeout, original=census.read_shard_file):
        if path.parent == checker.folders[2]:
            meta_store.remove_owner(1, 2, force=True, reason="moved")
        return original(path, timeout)

    monkeypatch.setattr(census, "read_shard_file", read)
    checker.check_running()
    assert (checker.findings, checker.figures["unread"]) == ([], 1)


def test_the_last_count_must_read_every_file(checker):
    put(checker, 2, [10, 20])
    file = checker.folders[2] / "1.sqlite"
    with closing(sqlite3.connect(file)) as paused:
        paused.execute("BEGIN EXCLUSIVE")
        checker.check_running()
    assert (checker.findings, checker.figures["unread"]) == ([], 1)
    file.write_text("no database" * 100)
    checker.check_at_rest()
    assert "shard 1 on node 2 was not read" in checker.findings[0]


@pytest.mark.parametrize(("in_new_group", "missing"), [([1, 2], 0), ([2], 1)])
def test_after_a_truncation_one_of_the_groups_must_be_complete(checker, meta_store, in_new_group, missing):
    meta_store.truncate_shard_groups(15)
    [shard] = meta_store.create_shard_group(DATABASE, "autogen", 20).shards
    put(checker, 2, [10])
    for node in in_new_group:
        put(checker, node, [20], shard=shard.id)
    checker.check_at_rest()
    assert checker.figures["missing"] == missing
