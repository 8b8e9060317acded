"""A truncated group keeps its later points. One that a successor has overwritten does not outlive that successor."""

import json
import time
from functools import partial

import pytest

from etcdmeta.model.durations import DAY, HOUR, WEEK
from etcdmeta.model.retention import group_window
from etcdmeta.model.times import MAX_TIME
from etcdmeta.reference.front import make_routes
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from etcdmeta.replication import Router
from tests.sizes import soak
from tests.stress.sums import KIB, EntrySums, RowSums, name_host

pytestmark = pytest.mark.long

START, END = group_window(time.time_ns() - 2 * WEEK, WEEK)
CUT = START + HOUR
GONE = (CUT, CUT + HOUR)
"""The time of the successor that is deleted."""
EARLY, OVERWRITTEN, HIDDEN, ALONE = START + 1, CUT + 1, CUT + 2, START + 3 * DAY
REPLACED, BESIDE, LAST = START + 4 * DAY, START + 4 * DAY + 1, START + 5 * DAY
TIMES = (EARLY, OVERWRITTEN, HIDDEN, ALONE, REPLACED, BESIDE, LAST)
"""All are in the truncated group. ``ALONE`` never gets a successor, and the later ones get two that stay."""
KEPT = {EARLY: 5, ALONE: 5, REPLACED: 3, BESIDE: 5, LAST: 3}


def truncate_and_overwrite(rig, node):
    """Returns the id of the first successor. The successors last an hour, so they end before the truncated group."""
    rig.store.create_database("db", replicas=1, group_duration="7d")
    rig.write(node, "db", dict.fromkeys(TIMES, 5))
    rig.store.truncate_shard_groups(CUT, force=True)
    rig.store.alter_policy("db", "autogen", group_duration="1h")
    node.store.read_consistent()
    rig.write(node, "db", dict.fromkeys((OVERWRITTEN, *range(CUT + 10, CUT + 20), REPLACED, LAST), 3))
    return rig.store.read_consistent().policy("db").group_at(CUT).id


def delete_by_age(rig, _group_id):
    rig.store.alter_policy("db", "autogen", duration=f"{(time.time_ns() - START - DAY) // HOUR}h")
    rig.do("group delete --expired --yes")


def delete_by_size(rig, _group_id):
    rig.wait_for(lambda now: sum(now.node_size(node.id).min_bytes for node in now.nodes()) == 20 * KIB)
    rig.store.alter_policy("db", "autogen", max_size="12KiB")
    rig.do("group delete --expired --yes")


def delete_by_hand(rig, group_id):
    rig.do(f"group delete {group_id} --yes")


def lose_successor(rig, node, delete):
    group_id = truncate_and_overwrite(rig, node)
    delete(rig, group_id)
    assert [group.id for group in rig.store.read_consistent().policy("db").deleted_groups()] == [group_id]
    rig.store.prune_shard_groups(MAX_TIME)


def find_shown_times(store, database="db"):
    """Returns the times of the points that a program with a router of its own reads from the truncated group."""
    with Router(store, print) as router:
        reads = router.shards_between(database, "", START, END)
    ranges = [times for read in reads if read.group.start == START for times in read.ranges(START, END)]
    return [at for at in TIMES for start, end in ranges if start <= at < end]


@pytest.fixture
def open_rig(etcd_cluster, etcd_prefix, tmp_path):
    return lambda kind: kind(etcd_cluster.endpoints, etcd_prefix, tmp_path)


@pytest.mark.parametrize("delete", [delete_by_age, delete_by_size, soak(delete_by_hand)])
def test_reads_queries_and_lists_leave_out_the_time_of_a_deleted_successor(open_rig, delete):
    with open_rig(RowSums) as rig:
        node = rig.start_node()
        lose_successor(rig, node, delete)
        read, query = partial(rig.read_in_each_way, node, "db"), partial(rig.query, node, "db")

        def list_hosts(*span):
            return set(node.list_series("db", *span, only="tag.host")["name"].to_pylist())

        assert read() == [KEPT] * 2
        assert read(*GONE) == [{}] * 2
        assert min(query(CUT, END, find="first")) == ALONE
        assert max(query(START, ALONE, find="last")) == EARLY
        assert query(*GONE, find="first") == query(*GONE, find="last") == {}
        assert list_hosts() == set(map(name_host, KEPT))
        assert list_hosts(*GONE) == set()
        assert find_shown_times(rig.store) == list(KEPT)


def test_a_shard_server_leaves_it_out_also_after_a_restore(open_rig, tmp_path):
    """An entry that a live successor has again counts twice, which is why the truncation needs force."""
    sums = KEPT | dict.fromkeys((REPLACED, LAST), 5 + 3)
    with open_rig(EntrySums) as rig:
        server = rig.start_node()
        lose_successor(rig, server, delete_by_hand)
        assert rig.read_in_each_way(server, "db") == [sums]
        assert rig.read_in_each_way(server, "db", *GONE) == [{}]

        rig.do(f"backup {tmp_path / 'backup'}")
        server.stop()
        rig.restore(tmp_path / "backup")
        server = rig.restart(server)
        assert rig.read_when_available(server, "db") == [sums]


@pytest.mark.parametrize("storage", [ParquetStorage, soak(Storage)])
def test_the_reference_node_leaves_it_out_and_takes_new_points_for_it(open_rig, storage):
    with open_rig(RowSums) as rig:
        node = rig.start_node(storage=storage, routes=make_routes)
        lose_successor(rig, node, delete_by_hand)

        def get(path, start=START, end=END):
            response, body = node.request("GET", f"{path}&db=db&start={start}&end={end}")
            assert response.status == 200, body
            return body.decode()

        def format_lines(numbers):
            return "".join(f"m,host={name_host(at)} n={number} {at}\n" for at, number in sorted(numbers.items()))

        assert get("/read?") == format_lines(KEPT)
        assert get("/read?", *GONE) == ""
        assert json.loads(get("/aggregate?field=n&function=sum")) == [{"sum": sum(KEPT.values())}]
        assert json.loads(get("/aggregate?field=n&function=first", CUT)) == [{"first": 5, "first_time": ALONE}]
        assert json.loads(get("/aggregate?field=n&function=sum", *GONE)) == []
        assert set(json.loads(get("/tag-values?tag=host"))) == set(map(name_host, KEPT))

        rig.write(node, "db", {HIDDEN: 1})
        assert get("/read?") == format_lines(KEPT | {HIDDEN: 1})


@pytest.mark.parametrize(
    ("export", "nodes"),
    [("--format json", "--nodes 1=1"), soak("--format influxdb --dialect 1.x --lossy", "--owner 1")],
    ids=["json", "influxdb"],
)
def test_an_import_with_new_ids_keeps_the_time_left_out(open_rig, export, nodes, tmp_path):
    with open_rig(RowSums) as rig:
        lose_successor(rig, rig.start_node(), delete_by_hand)
        rig.do(f"export {tmp_path / 'export'} {export}")
        rig.do(f"import {tmp_path / 'export'} --db db --as copy {nodes} --yes")
        assert find_shown_times(rig.store, "copy") == list(KEPT)


def test_a_group_that_was_deleted_before_the_truncated_one_hides_nothing_after_an_import(open_rig, tmp_path):
    with open_rig(RowSums) as rig:
        store = rig.store
        store.add_node("db-1:8088")
        store.create_database("db", replicas=1, group_duration="1h")
        store.delete_shard_group(store.create_shard_group("db", "", ALONE).id)
        store.alter_policy("db", "autogen", group_duration="7d")
        store.create_shard_group("db", "", ALONE)
        store.truncate_shard_groups(CUT, force=True)
        rig.do(f"export {tmp_path / 'export'}")
        rig.do(f"import {tmp_path / 'export'} --db db --as copy --nodes 1=1 --yes")
        assert ALONE in find_shown_times(store, "copy")
