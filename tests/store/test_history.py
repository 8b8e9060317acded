"""`MetaStore.history` and `MetaStore.follow_history`."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from etcdmeta import MetaStore, errors
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.store import HistoryEntry, history, touched_keys
from etcdmeta.store.ledger import TouchedKey
from tests.store.conftest import runs_on
from tests.store.test_earlier_snapshots import fill_store
from tests.store.worlds import TIMEOUT, World


class HistoryReader:
    """Collects the entries of `follow_history` in a thread."""

    def __init__(self, entries: Iterator[HistoryEntry]) -> None:
        self.seen: list[HistoryEntry] = []
        self._entries = entries
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        for entry in self._entries:
            with self._changed:
                self.seen.append(entry)
                self._changed.notify_all()

    def until(self, summary: str) -> list[HistoryEntry]:
        """Wait for an entry with this text in its summary. Returns all entries so far."""
        with self._changed:
            assert self._changed.wait_for(lambda: any(summary in entry.summary for entry in self.seen), 2 * TIMEOUT)
            return list(self.seen)

    def join(self) -> None:
        self._thread.join(2 * TIMEOUT)
        assert not self._thread.is_alive()


def commands(entries: list[HistoryEntry]) -> list[str]:
    return [entry.command for entry in entries]


@runs_on("local")
def test_filters(world: World) -> None:
    store = world.open(actor="ann")
    other = world.open(actor="bob")
    shard_id = fill_store(store)
    other.create_database("logs")
    everything = store.history()
    assert commands(store.history(actors={"bob"})) == ["create database"]
    assert commands(store.history(commands=("create",))) == [
        name for name in commands(everything) if name.startswith("create")
    ]
    assert store.history(since=everything[3].time, until=everything[5].time, limit=None)
    assert all(entry.time <= everything[2].time for entry in store.history(until=everything[2].time))
    assert store.history(limit=2) == everything[-2:]
    assert store.history(limit=0) == []
    (one,) = store.history(operation_id=everything[4].operation_id)
    assert one == everything[4]

    def history_of(noun: str, name: str | int | tuple[str, str]) -> list[str]:
        return commands(store.history(touching=touched_keys(store.snapshot(), noun, name)))

    group_id = store.snapshot().group_of_shard(shard_id).id
    shard_commands = ["create shard group", "begin copy", "finish copy"]
    assert history_of("shard", shard_id) == history_of("group", group_id) == shard_commands
    assert history_of("database", "metrics") == ["create database", *shard_commands]
    assert history_of("policy", ("metrics", "autogen")) == ["create database", *shard_commands]
    assert history_of("policy", ("metrics", "")) == ["create database", *shard_commands]
    assert history_of("node", 1) == history_of("node", 2) == ["add node", "begin copy", "finish copy"]
    assert history_of("user", "ann") == ["create user", "drop user"]
    assert history_of("plan", 7) == []
    with pytest.raises(errors.InvalidInput, match="weather"):
        history_of("weather", 1)


def test_history_filters_by_actor(local: World) -> None:
    local.open(actor="ann").init_cluster()
    local.open(actor="bob").create_database("logs")
    (entry,) = local.open().history(actors={"bob"})
    assert entry.actor == "bob"


def test_only_the_requested_entries_are_decoded(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    store = local.open()
    fill_store(store)
    decoded = []
    real = history.decode_entry
    monkeypatch.setattr(history, "decode_entry", lambda kv: decoded.append(kv) or real(kv))
    assert len(store.history(limit=2)) == 2
    assert len(decoded) <= 3


def test_deleted_range_touches_the_keys_in_it() -> None:
    database = TouchedKey("state/db/0000000000000001")
    assert database.matches(["state/db/0000000000000001/*"])
    assert database.matches(["state/db/0000000000000001/rp/0000000000000002/*"])
    assert TouchedKey("state/db/0000000000000001/rp/0000000000000002").matches(["state/db/0000000000000001/*"])
    assert not database.matches(["state/db/0000000000000010/info", "state/node/0000000000000001"])
    assert not TouchedKey("state/name/db/=a").matches(["state/name/db/=ab"])


@runs_on("agent")
def test_follow_history_reports_each_commit_once_in_order(world: World) -> None:
    store, writer = world.open(), world.open()
    writer.init_cluster()
    first = HistoryReader(store.follow_history(after=writer.snapshot().revision))
    again = HistoryReader(store.follow_history(after=0, commands=("create",)))
    try:
        shard_id = fill_store(writer)
        writer.create_database("end")
        seen = first.until("'end'")
        assert commands(seen) == commands(writer.history())[1:]
        assert [entry.generation for entry in seen] == [entry.generation for entry in writer.history()][1:]
        assert [entry.operation_id for entry in again.until("'end'")] == [
            entry.operation_id for entry in writer.history(commands=("create",))
        ]
        assert writer.snapshot().shard(shard_id)
    finally:
        store.close()
        first.join()
        again.join()


def test_follow_history_ends_after_the_timeout(local: World) -> None:
    store = local.open()
    store.init_cluster()
    assert list(store.follow_history(timeout=0.01)) == []
    assert commands(list(store.follow_history(after=0, timeout=0.01))) == ["init cluster"]


def test_follow_history_reports_all_commands_of_a_batch(local: World) -> None:
    store = local.open()
    store.init_cluster()
    store.create_database("metrics")
    reader = HistoryReader(store.follow_history())
    try:
        with store.batch() as batch:
            for name in "abc":
                batch.execute(CreateContinuousQuery(database="metrics", name=name, query="select 1"))
        store.create_database("end")
        assert commands(reader.until("'end'")) == [*["create continuous query"] * 3, "create database"]
    finally:
        store.close()
        reader.join()


def test_follow_history_reads_the_ledger_if_it_falls_behind(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "_MAX_PENDING", 2)
    store = local.open()
    store.init_cluster()
    store.create_database("metrics")
    entries = store.follow_history(timeout=0.01)
    pulled = store.follow_history(after=store.snapshot().revision, timeout=TIMEOUT)
    assert list(entries) == []
    got = threading.Event()
    seen: list[str] = []

    def read() -> None:
        for entry in pulled:
            seen.append(entry.summary)
            got.wait(TIMEOUT)
            if "'end'" in entry.summary:
                return

    reader = threading.Thread(target=read)
    reader.start()
    for number in range(20):
        store.create_database(f"db{number}")
    store.create_database("end")
    got.set()
    reader.join(2 * TIMEOUT)
    assert not reader.is_alive()
    expected = [entry.summary for entry in store.history(limit=None)][-len(seen) :]
    assert seen == expected
    assert len(seen) >= 20


def test_follow_history_continues_after_a_restore() -> None:
    cluster = LocalCluster()
    with MetaStore(LocalStrategy(cluster), cluster="prod", actor="ann") as store:
        store.wait_live(30)
        store.init_cluster()
        store.create_database("kept")
        reader = HistoryReader(store.follow_history())
        backup = cluster.save()
        store.create_database("lost")
        reader.until("'lost'")
        cluster.restore(backup)
        store.wait_for(lambda snapshot: snapshot.find_database("lost") is None, timeout=30)
        store.accept_restore()
        store.create_database("end")
        seen = commands(reader.until("'end'"))
        assert seen == ["create database", "accept restore", "create database"]
        store.close()
        reader.join()
