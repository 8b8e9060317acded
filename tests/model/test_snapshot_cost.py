"""The cost of look-ups and changes.

Finding a shard group by time or a shard by id needs no scan and decodes at most one record. After a change, the new
snapshot shares everything else with the previous one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.records.codec import RecordDecoder
from tests.model.snapshots import SnapshotBuilder, apply_events, make_group

SPAN = 10
GROUPS = 300


class CountingDecoder:
    """Counts the decoded records by their class."""

    def __init__(self) -> None:
        self.decoded: Counter[type] = Counter()

    def __getattr__(self, name: str) -> Any:
        method = getattr(RecordDecoder(), name)

        def counted(*arguments: Any) -> Any:
            if name == "record":
                self.decoded[arguments[0]] += 1
            return method(*arguments)

        return counted


class NoScan:
    """A table that allows look-ups, but fails when it is scanned."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def get(self, key: Any, default: Any = None) -> Any:
        return self._table.get(key, default)

    def find(self, time: int) -> Any:
        return self._table.find(time)

    def __getitem__(self, key: Any) -> Any:
        return self._table[key]

    def __contains__(self, key: Any) -> bool:
        return key in self._table

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[Any]:
        raise AssertionError("the table was scanned")


@pytest.fixture
def builder() -> SnapshotBuilder:
    builder = SnapshotBuilder()
    for d in (1, 2):
        builder.database(d, f"db{d}", default=1)
        builder.policy(d, 1, "autogen")
        builder.policy(d, 2, "other")
    for number in range(GROUPS):
        builder.group(make_group(number + 1, number * SPAN, (number + 1) * SPAN, 1, 2))
    return builder


@pytest.fixture
def decoder() -> CountingDecoder:
    return CountingDecoder()


@pytest.fixture
def snapshot(builder: SnapshotBuilder, decoder: CountingDecoder) -> Snapshot:
    """It counts, and will not be scanned."""
    loaded = builder.build()
    tables = loaded.tables.copy()
    tables.groups = NoScan(tables.groups)  # type: ignore[assignment]
    tables.shards = NoScan(tables.shards)  # type: ignore[assignment]
    database = tables.databases[1].copy()
    policy = database.policies[1].copy()
    policy.serving = NoScan(policy.serving)  # type: ignore[assignment]
    database.policies = {**database.policies, 1: policy}
    tables.databases = tables.databases.set(1, database)
    return Snapshot(tables, loaded.revision, decoder)


def test_loading_decodes_nothing(builder: SnapshotBuilder, decoder: CountingDecoder, snapshot: Snapshot) -> None:
    assert decoder.decoded == {}


def test_scan_is_detected(snapshot: Snapshot) -> None:
    with pytest.raises((AssertionError, AttributeError)):
        list(snapshot.policy("db1").groups())
    with pytest.raises((AssertionError, AttributeError)):
        list(snapshot.shards_of(1))


def test_group_at_decodes_one_group(decoder: CountingDecoder, snapshot: Snapshot) -> None:
    policy = snapshot.policy("db1")
    decoder.decoded.clear()
    assert policy.group_id_at(1234) == 124
    assert decoder.decoded == {}, "the index has the id"
    found = policy.group_at(1234)
    assert found is not None
    assert found.id == 124
    assert decoder.decoded == {ShardGroup: 1}
    assert policy.group_at(1239) is found, "an unchanged record is decoded once"
    assert policy.group_at(GROUPS * SPAN) is None
    assert decoder.decoded == {ShardGroup: 1}


def test_shard_decodes_one_group(decoder: CountingDecoder, snapshot: Snapshot) -> None:
    shard = snapshot.shard(1240)
    assert shard.id == 1240
    assert decoder.decoded == {ShardGroup: 1}
    assert snapshot.shard(1240) is shard
    assert snapshot.group_of_shard(1240) is snapshot.group(124)
    assert decoder.decoded == {ShardGroup: 1}


def test_shards_of_decodes_only_matching_groups(builder: SnapshotBuilder, decoder: CountingDecoder) -> None:
    builder.group(make_group(1000, 10**6, 10**6 + 1, 7))
    loaded = builder.build()
    snapshot = Snapshot(loaded.tables, loaded.revision, decoder)
    assert [g.id for g, _, _ in snapshot.shards_of(7)] == [1000]
    assert decoder.decoded[ShardGroup] == 1


def test_groups_between_decodes_only_matching_groups(builder: SnapshotBuilder, decoder: CountingDecoder) -> None:
    loaded = builder.build()
    snapshot = Snapshot(loaded.tables, loaded.revision, decoder)
    assert [g.id for g in snapshot.policy("db1").groups_between(1235, 1250)] == [124, 125, 126]
    assert decoder.decoded[ShardGroup] == 3


# --- What two snapshots share


def test_changed_group_shares_everything_else(builder: SnapshotBuilder) -> None:
    before = builder.build()
    key = keys.group(1, 1, 0, 1)
    now, _ = apply_events(before, builder.put(key, make_group(1, 0, SPAN, 1, 3)))
    old, new = before.tables, now.tables
    assert new.groups[1] is not old.groups[1]
    assert [i for i in range(2, GROUPS + 1) if new.groups[i] is not old.groups[i]] == []
    assert new.databases is old.databases, "the time span of the group is the same, so the indexes are, too"
    assert new.shards is old.shards
    names = ("database_names", "user_names", "host_names", "identity_names")
    for table in (*names, "nodes", "users", "liveness", "progress", "others"):
        assert getattr(new, table) is getattr(old, table)
    assert before.group(1).shards[0].owner(3) is None, "the previous snapshot is unchanged"
    assert now.group(1).shards[0].owner(3) is not None


def test_new_group_changes_only_its_policy(builder: SnapshotBuilder) -> None:
    before = builder.build()
    record = make_group(5000, GROUPS * SPAN, (GROUPS + 1) * SPAN, 1)
    now, _ = apply_events(before, builder.put(keys.group(1, 1, record.start, 5000), record))
    old, new = before.tables, now.tables
    assert new.databases[2] is old.databases[2]
    assert new.databases[1].policies[2] is old.databases[1].policies[2]
    assert new.databases[1].policies[1] is not old.databases[1].policies[1]
    assert new.databases[1].names is old.databases[1].names
    assert new.databases[1].policies[1].deleted is old.databases[1].policies[1].deleted
    assert before.policy("db1").group_at(record.start) is None


def test_other_change_shares_all_groups(builder: SnapshotBuilder) -> None:
    before = builder.build()
    now, _ = apply_events(before, builder.put(keys.liveness(1), b""))
    assert now.tables.groups is before.tables.groups
    assert now.tables.databases is before.tables.databases


def test_decoded_records_are_shared_until_they_change(builder: SnapshotBuilder) -> None:
    before = builder.build()
    first, second = before.group(1), before.group(2)
    now, _ = apply_events(before, builder.put(keys.group(1, 1, 0, 1), make_group(1, 0, SPAN, 9)))
    assert now.group(2) is second
    assert now.group(1) is not first
    assert now.group(1).shards[0].owners[0].node_id == 9
    assert before.group(1).shards[0].owners[0].node_id == 1, "each snapshot has its own record"


def test_groups_of_one_policy_stay_decoded_side_by_side(decoder: CountingDecoder, snapshot: Snapshot) -> None:
    for group_id in (1, 2, 1, 2):
        assert snapshot.group(group_id).id == group_id
    assert decoder.decoded[ShardGroup] == 2
