"""Shards move and catch up, only by a whole export. Their sizes are reported, and their files go."""

import asyncio
import threading
from contextlib import contextmanager
from functools import partial

import pytest
from aiohttp import ClientTimeout

from etcdmeta.commands.group_maintenance import PruneShardGroups
from etcdmeta.dataplane.storage.hangs import Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.times import MAX_TIME
from etcdmeta.shard_server.wire import EntryPeers
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine
from tests.shard_server.rig import fail, hanging, make_times, query, stored, write


def begin_copy(rig, shard):
    """Returns the source and the target."""
    source, (target,) = shard.owners[0], shard.others
    rig.store.begin_copy(shard.id, source.node_id, target.node_id)
    return source, target


def wait_for_failure(rig, shard, target):
    rig.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    owner = shard.record().owner(target.node_id)
    assert owner.status == "failed"
    return owner


def test_an_owner_that_missed_a_write_catches_up(rig, shard):
    kept, stopped = shard.owners
    stopped.stop()
    write(kept, shard, b"second", first=1)
    assert shard.statuses()[stopped.node_id] == "failed"
    returned = rig.make_successor(stopped)
    returned.start()
    shard.wait_until_all_serve()
    kept.stop()
    assert query(returned, shard) == b"firstsecond"


@pytest.mark.long
def test_a_copy_keeps_the_writes_that_arrive_meanwhile_and_the_old_files_go(rig, shard):
    write(shard.others[0], shard, b"second", first=1)
    with hanging(shard.others[0], "merge", after=1) as is_hanging:
        source, target = begin_copy(rig, shard)
        assert is_hanging.wait(TIMEOUT)
        writing = rig.background.submit(write, source, shard, b"third", first=2, min_copies=2)
        wait_until(target._gate.count_writes)
    writing.result(TIMEOUT)
    shard.wait_until_all_serve()
    assert stored(target, shard) == [b"first", b"second", b"third"]
    rig.store.remove_owner(shard.id, source.node_id)
    wait_until(lambda: not source.storage.shards())


class EndlessExport(FileEngine):
    """``closed_in``: the names of the threads that have ended an export."""

    def __init__(self, folder):
        super().__init__(folder)
        self.parts, self.closed_in = 0, []

    def export(self, _shard_id):
        self.open_exports += 1
        try:
            while True:
                self.parts += 1
                yield b"1 " + b"00" * 500_000 + b"\n"
        finally:
            self.open_exports -= 1
            self.closed_in.append(threading.current_thread().name)


@contextmanager
def export_to_frozen_receiver(rig, **times):
    """Yields the shard and its source."""
    (source,) = rig.start_servers(1, engine=EndlessExport, times=make_times(**times))
    shard = rig.create_shard(replicas=1)
    write(source, shard, b"first")
    (target,) = rig.start_servers(1)
    target.storage._append = lambda *_: None
    with hanging(target, "merge") as is_hanging:
        rig.store.begin_copy(shard.id, source.node_id, target.node_id)
        assert is_hanging.wait(TIMEOUT)
        yield shard, source
        target.stop(TIMEOUT)


@pytest.mark.long
def test_an_export_waits_for_its_receiver_but_not_for_ever(rig):
    with export_to_frozen_receiver(rig, stall=3) as (_, source):
        wait_until(lambda: source.storage.closed_in == ["etcdmeta-storage"])
        assert source.storage.parts < 100  # The buffers of the connection hold a few.


@pytest.mark.long
def test_an_export_is_closed_before_a_drop(rig):
    def has_paused():
        counts.append(source.storage.parts)
        return counts[-20:] == counts[-1:] * 20

    counts = []
    with export_to_frozen_receiver(rig) as (shard, source):
        wait_until(has_paused)
        rig.store.drop_database(shard.database)
        wait_until(lambda: not source.storage.shards())
        assert source.storage.closed_in == ["etcdmeta-storage"]


@pytest.mark.long
def test_an_export_that_ends_while_its_shard_hangs_is_closed_with_the_next_write(rig):
    with export_to_frozen_receiver(rig) as (shard, source):
        stuck = source._serving.owner._calls._hangs.stuck
        stuck[shard.id] = Call("store", shard.id, Purpose.WRITE)
    wait_until(lambda: all(export.is_abandoned for export in source._engine._exports.copy()))
    stuck.clear()
    write(source, shard, b"second")
    assert source.storage.closed_in == ["etcdmeta-storage"]


@pytest.mark.long
def test_an_export_is_closed_when_its_server_stops(rig):
    with export_to_frozen_receiver(rig) as (shard, source):
        with hanging(source, "store") as is_hanging:
            rig.background.submit(write, source, shard, b"second")
            assert is_hanging.wait(TIMEOUT)
            source.stop(TIMEOUT)
            assert not source.storage.closed_in
        wait_until(lambda: source.storage.closed_in == ["etcdmeta-background"])


@pytest.mark.long
@pytest.mark.parametrize(
    ("last_step", "words"),
    [(fail, "OSError"), (lambda: None, "not bytes"), (partial(bytes, 101), "a part of 101 bytes")],
)
def test_an_export_that_fails_half_way_is_no_copy(rig, shard, monkeypatch, last_step, words):
    def export(_shard_id):
        yield b"1 00\n"
        yield last_step()

    monkeypatch.setattr("etcdmeta.shard_server.checked_engine.MAX_PART_BYTES", 100)
    shard.owners[0].storage.export = export
    source, target = begin_copy(rig, shard)
    owner = wait_for_failure(rig, shard, target)
    assert words in owner.reason
    assert owner.faulty_source == source.node_id


@pytest.mark.long
@pytest.mark.parametrize("fault", ["stalls", "is cut"])
def test_an_export_that_never_ends_is_no_copy(rig, fault, monkeypatch):
    (source,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(source, shard, b"first", b"second")
    (target,) = rig.start_servers(1)
    if fault == "stalls":
        monkeypatch.setattr("etcdmeta.dataplane.wire.client._SILENCE", ClientTimeout(sock_read=2))
    with hanging(source, "export", after=1):
        rig.store.begin_copy(shard.id, source.node_id, target.node_id)
        if fault == "is cut":
            wait_until(lambda: stored(target, shard) == [b"first"])
            source.stop(TIMEOUT)
        assert "no complete answer" in wait_for_failure(rig, shard, target).reason


@pytest.mark.long
def test_a_merge_that_has_not_run_is_no_copy(rig, shard):
    shard.others[0].storage.merge = lambda *_: asyncio.sleep(0)
    _, target = begin_copy(rig, shard)
    assert not wait_for_failure(rig, shard, target).faulty_source


@pytest.mark.long
def test_sizes_are_reported_and_expired_files_go(rig):
    quick = dict.fromkeys(("measure", "idle_measure", "sizes_at_rest", "size_period"), 0.03)
    (server,) = rig.start_servers(1, times=make_times(**quick))
    shard = rig.create_shard(replicas=1)
    for number in range(2):
        write(server, shard, bytes(1000), first=number)
        rig.wait_for(lambda now: now.copy_size(shard.id, server.node_id) == server.storage.size(shard.id))
    rig.store.delete_shard_group(rig.store.latest().group_of_shard(shard.id).id)
    rig.store.execute(PruneShardGroups(deleted_before=MAX_TIME))  # These are the two steps of retention.
    wait_until(lambda: not server.storage.shards())


@pytest.mark.long
@pytest.mark.parametrize("fault", ["cut", "bad entry"])
def test_a_longer_export_is_progress_only_if_its_connection_was_cut(rig, monkeypatch, fault):
    """Each try gets one part more than the last one, as it would from live writes."""
    (source,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(source, shard, b"first")
    (target,) = rig.start_servers(1)
    export, tries = EntryPeers.export, []

    async def fail_later_each_time(peers, destination):
        tries.append(destination)
        async for part in export(peers, destination):
            for _ in tries:
                yield part
        if len(tries) < 7:
            raise ShardUnavailable(fault) from (ConnectionResetError() if fault == "cut" else None)

    monkeypatch.setattr(EntryPeers, "export", fail_later_each_time)
    rig.store.begin_copy(shard.id, source.node_id, target.node_id)
    rig.wait_for(lambda now: now.shard(shard.id).owner(target.node_id).status != "copying")
    assert (shard.statuses()[target.node_id], len(tries)) == (("active", 7) if fault == "cut" else ("failed", 1))
