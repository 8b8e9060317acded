"""A query is complete, or it fails."""

import asyncio

import pytest

from etcdmeta import clock, errors
from etcdmeta.shard_server import Entry
from tests.rigs.nodes import HOUR, NOW
from tests.rigs.times import without_patience
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.engine import FileEngine
from tests.shard_server.rig import SERIES, fail, hanging, make_times, query, write


def test_a_query_turns_to_the_next_owner_and_fails_only_without_one(rig, shard):
    first, second = shard.owners
    first.storage.before["answer"] = fail
    assert [query(server, shard) for server in rig.nodes] == [b"first"] * 3
    second.storage.before["answer"] = fail
    for server in rig.nodes:
        with pytest.raises(errors.ShardUnavailable, match=r"(node \d: the storage failed.*){2}"):
            query(server, shard)


@pytest.mark.long
def test_an_engine_may_refuse_a_request_and_must_answer_with_bytes(rig, shard):
    def answer(_shard_id, _start, _end, request):
        if request == b"invalid":
            raise errors.InvalidQuery("the request makes no sense")
        return {b"None": None, b"text": "text"}[request]

    for owner in shard.owners:
        owner.storage.answer = answer
    for server in rig.nodes:
        with pytest.raises(errors.InvalidQuery, match="makes no sense"):
            query(server, shard, b"invalid")
        for request in (b"None", b"text"):
            with pytest.raises(errors.ShardUnavailable, match="not bytes"):
                query(server, shard, request)


@pytest.mark.long
def test_a_query_ends_at_its_timeout(shard):
    first, second = shard.owners
    with hanging(first, "answer"), hanging(second, "answer"), pytest.raises(errors.QueryTimedOut):
        query(shard.others[0], shard, timeout=0.3)


@pytest.mark.long
def test_each_shard_with_entries_gives_one_answer_and_no_query_creates_a_shard(rig):
    servers = rig.start_servers(3)
    shard = rig.create_shard(replicas=1)
    later = NOW + 24 * 7 * HOUR
    entries = [Entry(later, SERIES, b"later"), Entry(NOW, SERIES, b"earlier")]
    asyncio.run(servers[0].write(shard.database, "", entries, timeout=TIMEOUT))
    for server in servers:
        assert asyncio.run(server.query(shard.database, "", NOW, later + 1, b"")) == [b"earlier", b"later"]
        assert asyncio.run(server.query(shard.database, "", NOW, later + 1, b"lat")) == [b"", b"later"]
    assert sum(len(server.storage.shards()) for server in servers) == 2


@pytest.mark.long
def test_an_entry_that_is_sent_again_after_a_truncation_is_in_two_answers(rig, shard):
    write(shard.others[0], shard, b"twice", first=10)
    rig.store.truncate_shard_groups(NOW + 5, force=True)
    shard.others[0].store.read_consistent()
    write(shard.others[0], shard, b"twice", first=10)
    assert query(shard.others[0], shard) == b"firsttwicetwice"


@pytest.mark.long
def test_a_truncation_needs_force_while_a_shard_server_is_a_node(rig):
    with_rows, server = rig.make_node(config={"tls": rig.tls}, routes=lambda _: ()), rig.make_server()
    with_rows.start()
    database = rig.create_shard(replicas=1).database
    assert with_rows.store.truncate_shard_groups(NOW + 9, database=database)[0].changed

    server.start()
    rig.store.read_consistent()
    with pytest.raises(errors.Refused, match=f"truncate: n{server.node_id} may then return an entry twice"):
        rig.store.truncate_shard_groups(NOW + 5, database=database)

    with_rows.stop()
    assert rig.store.read_consistent().node(with_rows.node_id).has_rows, "it is known while the node is down"
    rig.make_successor(with_rows, storage=FileEngine).start()
    assert not rig.store.read_consistent().node(with_rows.node_id).has_rows


@pytest.mark.long
def test_a_slow_answer_delays_no_write_and_another_owner_is_asked_as_well(rig, shard):
    owner = shard.owners[0]
    with hanging(owner, "answer") as is_hanging:
        asking = rig.background.submit(query, owner, shard, b"first")
        assert is_hanging.wait(TIMEOUT)
        write(owner, shard, b"second", first=1, min_copies=2)
        with without_patience(owner._times):
            assert asking.result(TIMEOUT) == b"first"


@pytest.mark.long
def test_an_only_owner_may_take_longer_than_the_asker_waits_for_a_sign_of_life(rig):
    servers = rig.start_servers(2, times=make_times(page_timeout=5))
    shard = rig.create_shard(replicas=1)
    (owner,), (other,) = shard.owners, shard.others
    write(owner, shard, b"first")
    with hanging(owner, "answer"), without_patience(servers[0]._times), pytest.raises(errors.QueryTimedOut):
        query(other, shard, timeout=6)


@pytest.mark.long
def test_a_shard_is_not_dropped_under_an_answer_that_was_given_up(rig):
    (server,) = rig.start_servers(1)
    shard = rig.create_shard(replicas=1)
    write(server, shard, b"first")
    with hanging(server, "answer") as is_hanging:
        while not is_hanging.is_set():
            with pytest.raises(errors.QueryTimedOut):
                query(server, shard, timeout=0.3)
        rig.store.drop_database(shard.database)
        server.store.read_consistent()
        # The gate's timeout stays long, because the node's own deletion waits there too, and would log an error.
        drop = server._gate.drop(shard.id)
        drop._deadline = lambda: clock.monotonic() + 0.2
        with pytest.raises(errors.WaitTimedOut), drop:
            pass
    wait_until(lambda: not server.storage.shards())


@pytest.mark.long
def test_answers_have_a_limit(rig, shard, monkeypatch):
    monkeypatch.setattr("etcdmeta.dataplane.query_limits.MAX_ANSWER_BYTES", len(b"first"))
    assert [query(server, shard) for server in rig.nodes] == [b"first"] * 3
    write(shard.others[0], shard, b"!", first=1)
    for server in rig.nodes:
        with pytest.raises(errors.InvalidQuery, match="at most 5 bytes"):
            query(server, shard)
