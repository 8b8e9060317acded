"""Writes reach all owners, in batches, and stay inside the gate."""

import asyncio
from functools import partial

import pytest

from etcdmeta import errors
from etcdmeta.shard_server import Entry
from tests.rigs.nodes import NOW
from tests.rigs.times import without_patience
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import REFUSED
from tests.shard_server.rig import SERIES, expect_refusal, fail, hanging, query, stored, write


def test_any_bytes_reach_both_owners_and_come_back_through_each_server(rig, shard):
    # Some look like an error, a sign of life or the end on the wire. The last needs several pages.
    data = [b"E{}", b"[]", b"", bytes(8), bytes(range(256)) * 9000]
    for server in rig.nodes:
        write(server, shard, *data, first=1)
    assert [stored(server, shard) for server in (*shard.owners, *shard.others)] == [[b"first", *data]] * 2 + [None]
    for server in rig.nodes:
        assert query(server, shard) == b"".join([b"first", *data])
        assert query(server, shard, b"E{") == b"E{}"
        assert query(server, shard, start=NOW + 2, end=NOW + 3) == b"[]"
        assert query(server, shard, b"nothing") == b""


@pytest.mark.long
def test_each_of_many_writes_at_once_is_found_at_once(rig, shard):
    def work(number):
        server, data = rig.nodes[number % 3], b"<%d>" % number
        write(server, shard, data, first=number)
        assert query(server, shard, data) == data

    list(rig.background.map(work, range(60)))


@pytest.mark.long
def test_bad_input_stores_nothing_and_marks_nobody(rig, shard):
    good = Entry(NOW + 1, SERIES, b"good")
    cases = [
        (good._replace(data="text"), errors.PointsRefused, "index 1; its data"),
        (good._replace(series="\ud800"), errors.PointsRefused, "index 1; its series"),
        (good._replace(series=""), errors.PointsRefused, "index 1; its series"),
        (good._replace(time=True), errors.PointsRefused, "index 1; its time"),
        (good._replace(time=2**63), errors.PointsRefused, "index 1; its time"),
        (tuple(good), errors.PointsRefused, "index 1; it must be an Entry"),
        (good._replace(data=bytes(10_000_000)), errors.PointsRefused, "index 1; .* at most 10,000,000 bytes"),
        (good._replace(data=REFUSED), errors.NotAcknowledged, "the engine refuses"),
    ]
    for server in rig.nodes:
        for entry, kind, words in cases:
            with pytest.raises(kind, match=words):
                asyncio.run(server.write(shard.database, "", [good, entry]))
        for request in ("text", bytes(1_000_001)):
            with pytest.raises(errors.InvalidQuery):
                query(server, shard, request)
    assert [stored(owner, shard) for owner in shard.owners] == [[b"first"]] * 2
    assert set(shard.statuses().values()) == {"active"}


@pytest.mark.long
def test_a_large_write_is_cut_and_names_the_entries_that_have_failed(shard, monkeypatch):
    monkeypatch.setattr("etcdmeta.shard_server.entries.BATCH_ENTRIES", 3)
    data = [b"a", b"b", b"c", b"d", REFUSED, b"f", b"g"]
    with pytest.raises(errors.NotAcknowledged, match="3 of 7") as failure:
        write(shard.others[0], shard, *data, first=1)
    assert [entry.data for entry in failure.value.points] == data[3:6]
    assert not failure.value.is_retryable
    assert [stored(owner, shard) for owner in shard.owners] == [[b"first", b"a", b"b", b"c", b"g"]] * 2


@pytest.mark.long
def test_a_large_write_ends_at_a_fault_of_the_owners(shard, monkeypatch):
    def fail_at_second_batch(engine):
        engine.before["store"] = lambda: fail() if 2 in engine.batches else None

    monkeypatch.setattr("etcdmeta.shard_server.entries.BATCH_ENTRIES", 2)
    for owner in shard.owners:
        fail_at_second_batch(owner.storage)
    with pytest.raises(errors.NotAcknowledged, match="4 of 6") as failure:
        write(shard.others[0], shard, b"a", b"b", b"c", b"d", b"e", b"f", first=1, timeout=5)
    (_, cause), (_, cause_of_unsent) = failure.value.failures
    assert cause_of_unsent is cause
    assert [entry.data for entry in failure.value.points] == [b"c", b"d", b"e", b"f"]


@pytest.mark.long
def test_a_write_can_demand_two_copies(shard):
    kept, stopped = shard.owners
    stopped.stop()
    with pytest.raises(errors.NotAcknowledged):
        write(kept, shard, b"second", min_copies=2, timeout=0.5)
    write(kept, shard, b"second")


@pytest.mark.long
def test_waiting_writes_share_a_call_and_a_refused_one_harms_no_other(rig):
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    with hanging(server, "store") as is_hanging:
        writes = [rig.background.submit(write, server, shard, b"first")]
        assert is_hanging.wait(TIMEOUT)
        data = [b"a", b"b", b"c", b"d", b"e", b"f", REFUSED]
        writes += [rig.background.submit(write, server, shard, each, first=1) for each in data]
        merges = server._serving.owner._merges
        wait_until(lambda: shard.id in merges._open and len(merges._open[shard.id].writes) == len(data))
    assert [bool(each.exception(TIMEOUT)) for each in writes] == [False] * 7 + [True]
    assert sum(server.storage.batches) == 7
    assert len(server.storage.batches) <= 4


@pytest.mark.long
def test_a_full_queue_holds_writes_back_without_a_mark(rig, shard, monkeypatch):
    monkeypatch.setattr("etcdmeta.dataplane.write_queue.MAX_WAITING_BYTES", 1)
    (first, second), (other,) = shard.owners, shard.others
    with hanging(first, "store") as is_first_hanging, hanging(second, "store") as is_second_hanging:
        waiting = rig.background.submit(write, other, shard, b"second", first=1)
        assert is_first_hanging.wait(TIMEOUT)
        assert is_second_hanging.wait(TIMEOUT)
        expect_refusal(partial(write, other, shard, b"refused"), "too busy")
    waiting.result(TIMEOUT)
    assert stored(first, shard) == [b"first", b"second"]
    assert set(shard.statuses().values()) == {"active"}


@pytest.mark.long
def test_a_cancelled_write_stays_in_the_gate_even_while_it_hangs(rig):
    async def cancel_write():
        writing = asyncio.create_task(server.write(shard.database, "", [Entry(NOW, SERIES, b"late")], timeout=TIMEOUT))
        assert await asyncio.to_thread(is_hanging.wait, TIMEOUT)
        writing.cancel()
        await asyncio.wait([writing])

    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    with hanging(server, "store") as is_hanging:
        asyncio.run(cancel_write())
        with without_patience(server._times):
            rig.wait_for(lambda now: "store() has not returned" in str(now.liveness(server.node_id)))
        assert server._gate.count_writes() == {shard.id: 1}
    wait_until(lambda: not server._gate.count_writes() and not server.storage_problems)


@pytest.mark.long
@pytest.mark.parametrize(
    ("method", "mistake", "words"),
    [
        ("store", lambda *_: asyncio.sleep(0), r"store\(\) of shard \d+: TypeError"),
        ("store", lambda *_: (each for each in ()), r"store\(\) of shard \d+: TypeError"),
        ("size", lambda _: None, r"size\(\) returns None after create"),
        ("size", lambda _: False, r"size\(\) has returned False"),
    ],
)
def test_a_mistake_in_the_engine_acknowledges_nothing(rig, method, mistake, words):
    rig.unexpected_errors = None
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    setattr(server.storage, method, mistake)
    server.storage.create = lambda shard_id: server.storage.file(shard_id).touch()
    expect_refusal(partial(write, server, shard, b"first"), words)
