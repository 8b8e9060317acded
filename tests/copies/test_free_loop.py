"""The jobs of a `DatabaseNode` share its event loop with writes and reads, so they must not hold it up."""

import asyncio
import sys
import time
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import pytest

from etcdmeta import MetaStore, copies, model
from etcdmeta.admin.verification import verify_shards
from etcdmeta.model.durations import DAY
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.records.transaction import DeleteRange, Put, Transaction
from etcdmeta.replication import Gate
from etcdmeta.store.internals import StoreInternals
from tests.rigs.nodes import NOW, Node, NodeRig
from tests.rigs.waiting import TIMEOUT, wait_until

GROUPS, SHARDS_PER_GROUP = 40, 10
SHARDS = GROUPS * SHARDS_PER_GROUP
JOBS_FOLDER, MODEL_FOLDER = (str(Path(package.__file__).parent) for package in (copies, model))
BLOCKING = {
    function.__code__
    for function in (
        MetaStore.read_consistent,
        MetaStore.execute_all,
        StoreInternals.tap,
        Gate.count_start,
        Gate.report_damage,
        Node.fence,
    )
}


class LoopWatch:
    """Follows each callback in which a task of the jobs runs on an event loop.

    ``most_calls``: by function of the jobs or the model, the most calls of it and of builtins in it that one
    callback has made. ``blocking``: the names of the blocking functions that callbacks have called.
    """

    def __init__(self):
        self.most_calls = Counter()
        self.blocking = set()

    def run(self, run_callback, handle):
        task = getattr(handle._callback, "__self__", None)
        code = getattr(task.get_coro(), "cr_code", None) if isinstance(task, asyncio.Task) else None
        if code is None or not code.co_filename.startswith(JOBS_FOLDER):
            return run_callback(handle)
        calls = Counter()

        def note_call(frame, event, _):
            if event == "call" and frame.f_code in BLOCKING:
                self.blocking.add(frame.f_code.co_qualname)
            if event in ("call", "c_call") and frame.f_code.co_filename.startswith((JOBS_FOLDER, MODEL_FOLDER)):
                calls[frame.f_code.co_qualname] += 1

        sys.setprofile(note_call)
        try:
            return run_callback(handle)
        finally:
            sys.setprofile(None)
            for name, count in calls.items():
                self.most_calls[name] = max(self.most_calls[name], count)


@pytest.fixture
def watch(monkeypatch):
    watch, run_callback = LoopWatch(), asyncio.Handle._run
    monkeypatch.setattr(asyncio.Handle, "_run", lambda handle: watch.run(run_callback, handle))
    return watch


def put_shards(rig, database, *owners):
    """Gives all shards of the database these owners. It writes to etcd directly, because commands take too long."""
    records = [(keys.id_counter(kind), encode_id_counter(SHARDS)) for kind in ("group", "shard")]
    for number in reversed(range(GROUPS)):
        group = pb.ShardGroup(id=number + 1, start=NOW + number * DAY, end=NOW + (number + 1) * DAY)
        for index in range(SHARDS_PER_GROUP):
            group.shards.add(id=number * SHARDS_PER_GROUP + index + 1, owners=owners)
        key = keys.group(database.id, database.default_policy.id, group.start, group.id)
        records.append((key, group.SerializeToString()))
    absolute = rig.store.keyspace.absolute
    puts = [Put(absolute(key), value) for key, value in records]
    # The new owners end the running copies. A progress record that stayed would keep its shard from a next one.
    end_of_copies = DeleteRange(*map(absolute, keys.progress_range(database.id)))
    before = rig.store.latest().find_shard(1)
    rig.store.strategy.transact(Transaction((), (end_of_copies, *puts)), deadline=time.monotonic() + TIMEOUT)
    # A cache has to list all records again after such a write, and a consistent read does not wait for that.
    wait_until(lambda: rig.store.latest().find_shard(1) != before)


@pytest.mark.long
@pytest.mark.soak
@patch("etcdmeta.copies.verification_schedule._DISCARDS_AT_ONCE", SHARDS // 5)
@patch("os.fsync", lambda _: None)  # The gate writes a file for each damaged shard.
def test_jobs_neither_block_the_loop_nor_pass_over_all_shards_on_it(etcd_cluster, etcd_prefix, tmp_path, watch):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as rig:
        node, peer = rig.start_nodes(2)
        node.stop()
        node_id, storage = node.node_id, node.storage
        active, other = {"node_id": node_id}, {"node_id": peer.node_id}
        marked = active | {"status": "failed", "catch_up_attempt": 0, "has_served": True, "reason": "missed writes"}
        database = rig.store.create_database("metrics", replicas=2, group_duration="1d")
        for each in (storage, peer.storage):
            each.rows.update({shard_id: {} for shard_id in range(1, SHARDS + 1)})

        put_shards(rig, database, active, other)
        node = rig.make_successor(node, grace=0)
        node.start()
        verify_shards(rig.store, [1], timeout=TIMEOUT)

        put_shards(rig, database, marked, other)
        rig.wait_for(lambda now: any(now.shards_of(node_id, "active")))

        put_shards(rig, database, other)
        wait_until(lambda: len(storage.rows) < SHARDS)

        node.stop()  # The next start has a cache file without the damage.
        put_shards(rig, database, marked | {"damage": "bad checksum", "status": "active"}, other)
        rig.make_successor(node).start()
        rig.wait_for(lambda now: any(not owner.damage for _, _, owner in now.shards_of(node_id)))

        rig.store.drop_database(database.name)
        rig.wait_for(lambda now: now.leftovers(peer.node_id) is not None)

    assert watch.most_calls, "no job was watched"
    assert watch.blocking == set()
    assert {name: count for name, count in watch.most_calls.items() if count >= SHARDS} == {}
