"""`MetaStore.prune_ledger`: which entries are deleted and which are kept."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from etcdmeta import MetaStore, new_operation_id
from etcdmeta.commands.plan import FinishPlan
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.commands.shard import RemoveOwner
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.model.times import format_time
from etcdmeta.placement import plan_decommission
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import ledger_pruning, touched_keys
from etcdmeta.store.ledger import PruneResult
from tests.sizes import soak

DAY = 86_400_000_000_000


class ManualClock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.time = 1_795_000_000_000_000_000

    def now(self) -> int:
        """Nanoseconds since 1970."""
        return self.time


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def store(clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[MetaStore]:
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 5)
    with MetaStore(LocalStrategy(LocalCluster()), cluster="prod", clock=clock) as opened:
        opened.wait_live(10)
        opened.init_cluster()
        opened.create_database("metrics", replicas=1)
        yield opened


def create_queries(store: MetaStore, count: int, prefix: str) -> None:
    for number in range(count):
        store.create_continuous_query("metrics", f"{prefix}{number}", "select 1")


def test_old_entries_are_deleted_except_for_the_newest(store: MetaStore, clock: ManualClock) -> None:
    create_queries(store, 150, "old")
    clock.time += 31 * DAY
    create_queries(store, 10, "young")
    assert store.prune_ledger().forgotten == 152
    summaries = [entry.summary for entry in store.history(limit=None)]
    assert len(summaries) == 11
    assert "raised the ledger floor" in summaries[-1]
    assert store.prune_ledger() == PruneResult()


def test_newest_entries_are_kept_however_old(store: MetaStore, clock: ManualClock) -> None:
    create_queries(store, 20, "old")
    clock.time += 400 * DAY
    store.prune_ledger()
    assert len(store.history(limit=None)) == 5 + 1


def test_lasting_entries_are_kept(store: MetaStore, clock: ManualClock) -> None:
    store.set_read_only(True)
    store.set_read_only(False)
    create_queries(store, 20, "old")
    clock.time += 400 * DAY
    store.prune_ledger()
    assert [entry.command for entry in store.history(limit=None)][:2] == ["set read-only", "set read-only"]


@pytest.mark.long
@pytest.mark.parametrize(
    "garbage", [b"\xff\xff\xff", soak(b"2\x04nope"), b"2\x02[]", b"2\xa0\x8d\x06" + b"[" * 100_000]
)
def test_unreadable_entries_are_kept_and_listed(store: MetaStore, clock: ManualClock, garbage: bytes) -> None:
    """The values are not protobuf, not JSON, not a JSON object, and too deeply nested."""
    unreadable = [f"ledger/{number}-\x1b[31m" for number in range(12)]
    create_queries(store, 10, "old")
    for key in unreadable:
        write = Put(store.keyspace.absolute(key.encode()), garbage)
        store.strategy.transact(Transaction((), (write,)), deadline=store.internal.deadline(5))
    create_queries(store, 10, "later")
    clock.time += 31 * DAY
    create_queries(store, 10, "young")
    result = store.prune_ledger()
    assert result.forgotten == 22
    assert result.unreadable_count == 12
    assert result.unreadable == tuple(f"/etcdmeta/prod/ledger/{number}-\\x1b[31m" for number in range(10))
    left = store.history(limit=None)
    assert [entry.operation_id for entry in left[:12]] == [key.removeprefix("ledger/") for key in unreadable]
    assert store.prune_ledger() == PruneResult(0, result.unreadable, 12)


def test_ledger_floor_is_raised_before_entries_are_deleted(store: MetaStore, clock: ManualClock) -> None:
    create_queries(store, 20, "old")
    newest = store.history(limit=6)[0].revision
    clock.time += 31 * DAY
    store.prune_ledger()
    cluster = store.snapshot().cluster
    assert cluster is not None
    assert store.history(limit=None)[0].revision >= cluster.ledger_floor > newest


def test_recent_operation_can_still_be_repeated(store: MetaStore, clock: ManualClock) -> None:
    create_queries(store, 20, "old")
    clock.time += 31 * DAY
    operation_id = new_operation_id()
    command = CreateContinuousQuery(database="metrics", name="q", query="select 1")
    first = store.execute(command, operation_id=operation_id)
    create_queries(store, 20, "young")
    store.prune_ledger()
    assert store.execute(command, operation_id=operation_id) == first


def test_newest_lasting_entries_are_kept(store: MetaStore, clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_pruning, "MAX_LASTING_ENTRIES", 2)
    for read_only in (True, False, True, False):
        store.set_read_only(read_only)
    lasting = [entry.operation_id for entry in store.history(commands=("set read-only",))]
    create_queries(store, 20, "old")
    clock.time += 400 * DAY
    store.prune_ledger()
    assert [entry.operation_id for entry in store.history(commands=("set read-only",))] == lasting[2:]


def test_history_of_drops_is_kept(store: MetaStore, clock: ManualClock) -> None:
    store.create_policy("metrics", "week", duration="7d", replicas=1)
    node = store.add_node("a:1")
    group = store.create_shard_group("metrics", "week", clock.time)
    store.delete_shard_group(group.id)
    store.drop_policy("metrics", "week")
    store.create_database("scratch")
    store.drop_database("scratch")
    store.create_user("bob", "secret words")
    store.drop_user("bob")
    store.remove_node(node.id)
    create_queries(store, 20, "old")
    clock.time += 400 * DAY
    store.prune_ledger()
    assert [entry.summary for entry in store.history(limit=None)][:-6] == [
        f"marked shard group {group.id} as deleted: {format_time(group.start)} to {format_time(group.end)}",
        "dropped policy 'week' of database 'metrics' with all its contents",
        "dropped database 'scratch' with all its contents",
        "dropped user 'bob'",
        f"removed node {node.id} (a:1)",
    ]
    (dropped,) = store.history(touching=touched_keys(store.snapshot(), "database", "scratch"))
    assert dropped.command == "drop database"


@pytest.mark.parametrize(
    ("counts", "most", "share"),
    [
        ([], 10, 10),
        ([10], 10, 10),
        ([11], 10, 10),
        ([2, 3, 5], 10, 10),
        ([2, 3, 6], 10, 5),
        ([100, 2, 100], 10, 4),
        ([100, 100, 100], 10, 3),
    ],
)
def test_limit_for_lasting_entries_of_each_command(counts: list[int], most: int, share: int) -> None:
    assert ledger_pruning._limit_per_command(counts, most) == share
    assert sum(min(count, share) for count in counts) <= most


def test_frequent_command_does_not_displace_others(
    store: MetaStore, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger_pruning, "MAX_LASTING_ENTRIES", 6)
    store.set_read_only(True)
    store.set_read_only(False)
    for number in range(20):
        store.create_database(f"scratch{number}")
        store.drop_database(f"scratch{number}")
    create_queries(store, 20, "later")
    clock.time += 400 * DAY
    store.prune_ledger()
    assert [(entry.command, entry.summary) for entry in store.history(limit=None)][:-6] == [
        ("set read-only", "the cluster is read-only"),
        ("set read-only", "the cluster accepts writes"),
        *(("drop database", f"dropped database 'scratch{number}' with all its contents") for number in range(16, 20)),
    ]


def test_removal_of_the_last_owner_is_lasting() -> None:
    assert RemoveOwner(shard_id=1, node_id=1, allow_last=True).lasting
    assert not RemoveOwner(shard_id=1, node_id=1).lasting


def test_history_of_last_owners_and_plans_survives_pruning_and_compaction(
    clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who removed the last owner of a shard, in any way, and how plans ended."""
    monkeypatch.setattr(ledger_pruning, "MIN_KEPT_ENTRIES", 5)
    cluster = LocalCluster()
    with MetaStore(LocalStrategy(cluster), cluster="prod", clock=clock) as store:
        store.wait_live(10)
        for host in ("a:1", "b:1", "c:1"):
            store.add_node(host)
        store.create_database("metrics", replicas=1, duration="inf")
        shards = [store.create_shard_group("metrics", "autogen", day * 7 * DAY).shards[0] for day in range(3)]
        first, second, third = [(shard.id, shard.owners[0].node_id) for shard in shards]
        store.remove_owner(*first, force=True, allow_last=True, reason="the disk is gone")
        other = next(node.id for node in store.snapshot().nodes() if node.id != second[1])
        store.begin_copy(second[0], second[1], other)
        store.remove_owner(*second, force=True, allow_last=True, reason="this one, too")
        store.cancel_copy(second[0], other)
        plan = store.propose(plan_decommission(store.snapshot(), [third[1]]), reason="old machine")
        store.start_plan(plan.id)
        store.abort_plan(plan.id, "after all not")
        store.execute(FinishPlan(plan_id=plan.id))
        create_queries(store, 20, "later")
        clock.time += 400 * DAY
        assert store.prune_ledger().forgotten > 0
        cluster.compact(store.read_consistent().revision)

        def history_of(noun: str, number: int) -> list[str]:
            return [entry.summary for entry in store.history(touching=touched_keys(store.snapshot(), noun, number))]

        (removed,) = history_of("shard", first[0])
        assert "the disk is gone" in removed
        assert [event.summary for event in store.owner_history(first[0])] == [removed]
        last = history_of("shard", second[0])
        assert len(last) == 2
        assert last[1] == f"shard {second[0]} was removed from node {other} (it was copying)"
        assert not store.snapshot().shard(second[0]).owners
        states = [text.rpartition(" is ")[2].partition(";")[0] for text in history_of("plan", plan.id)]
        assert states[1:] == ["running", "aborting", "aborted"]
        assert store.snapshot().plan(plan.id).state == "aborted"
        assert "create shard group" not in [entry.command for entry in store.history(limit=None)]
