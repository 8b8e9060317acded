"""Releases have stored one line under two keys, and both stay usable. ``scripts/compat`` runs this file."""

import json
from dataclasses import replace
from urllib.parse import urlencode

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import ask_node
from tests.compat.deletions import start
from tests.compat.mixed_nodes import MixedNodes
from tests.compat.versions import SECONDS, V0_4, V0_5

CPU = r"cpu\\,z=1,host=a"
CPU_OF_0_4 = r"cpu\\,host=a,z=1"
DISK = r"disk,dir=C:\\,host=a"
SERIES = {
    CPU_OF_0_4: (r"cpu\,host=a", {"z": "1"}),
    CPU: (r"cpu\,z=1", {"host": "a"}),
    DISK: ("disk", {"dir": r"C:\\", "host": "a"}),
}
"""The measurement and the tags that each key is read as."""
PADDING = "\n" * 40
"""Release 0.5.0 refuses `DISK` in a short request."""


def send(node, path, body=None, **parameters):
    answer = ask_node(node.host, f"{path}?{urlencode({'db': 'keys'} | parameters)}", body, timeout=SECONDS)
    assert answer.is_success, answer
    return answer.text


def write(node, *times):
    send(node, "/write", "".join(f"{series} v=1 {time}\n" for series in (CPU, DISK) for time in times) + PADDING)


def read(node, **parameters):
    """The times of each key."""
    times = {}
    for key, _, time in map(str.split, send(node, "/read", **parameters).splitlines()):
        times.setdefault(key, []).append(int(time))
    return times


def delete(node, key, condition="time >= 0"):
    measurement, tags = SERIES[key]
    conditions = [condition, *(f"{name} = {value!r}" for name, value in tags.items())]
    send(node, "/query", "", q=f"DELETE FROM {json.dumps(measurement)} WHERE {' AND '.join(conditions)}")


def check_reads(node, expected, db="keys"):
    assert read(node, db=db) == expected
    assert json.loads(send(node, "/measurements", db=db)) == sorted(SERIES[key][0] for key in expected)
    for key, times in expected.items():
        measurement, tags = SERIES[key]
        by_tags = {f"tag.{name}": value for name, value in tags.items()}
        assert read(node, db=db, series=key) == {key: times}
        assert read(node, db=db, measurement=measurement, **by_tags) == {key: times}
        assert json.loads(send(node, "/tags", db=db, series=key)) == list(tags)
        for name, value in tags.items():
            assert json.loads(send(node, "/tag-values", db=db, series=key, tag=name)) == [value]


def move_shards(store, shards, source, target):
    for shard in shards:
        store.begin_copy(shard.id, source.id, target.id)
    store.wait_for(lambda now: all(now.shard(shard.id).owner(target.id).serves for shard in shards), SECONDS)
    for shard in shards:
        store.remove_owner(shard.id, source.id)


def test_both_keys_of_a_line_are_read_copied_restored_and_deleted(new, check_out):
    def check_that_backups_bring_nothing_back(node):
        for backup in backups:
            assert "deletion" in cluster.restore(node, backup).text
        check_reads(node, expected)

    with (
        reference_nodes(2, new.directory) as (first, second),
        MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store,
    ):
        cluster = MixedNodes(store, "keys", [first, second])
        start(first, replace(new, path=check_out(V0_4)))
        store.create_database("keys", replicas=1, shards_per_group=3)
        write(first, 1, 2, 3)
        backups = [cluster.back_up(first)]
        # On Python before 3.11.5, this release parses no quoted text, so it cannot name these series.
        send(first, "/query", "", q="DELETE WHERE time = 1")
        assert read(first) == {CPU_OF_0_4: [2, 3], DISK: [2, 3]}

        start(first, replace(new, path=check_out(V0_5)))
        write(first, 4, 5)
        backups.append(cluster.back_up(first))
        for key in SERIES:
            delete(first, key, "time >= 3 AND time <= 4")
        assert read(first) == {CPU_OF_0_4: [2], CPU: [5], DISK: [2, 5]}

        start(first, new)
        send(first, "/write", f"{CPU_OF_0_4} v=1 6\n{CPU} v=1 7\n{DISK} v=1 8")
        expected = {CPU_OF_0_4: [2, 6], CPU: [5, 7], DISK: [2, 5, 8]}
        check_that_backups_bring_nothing_back(first)

        start(second, new)
        move_shards(store, cluster.shards(), first, second)
        check_that_backups_bring_nothing_back(second)

        store.create_database("restored", replicas=1)
        assert cluster.restore(second, cluster.back_up(second), "restored").status == 204
        check_reads(second, expected, db="restored")

        for key in SERIES:
            delete(second, key)
            del expected[key]
            check_that_backups_bring_nothing_back(second)
