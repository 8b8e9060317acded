"""Hashes of series, and the shards that they lead to. `tests.influxdb_server` compares the keys with a real server."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

import pytest

from etcdmeta import MetaStore, MissingGroup, Route, point_hash
from etcdmeta.model.durations import HOUR
from etcdmeta.model.routing import SeriesHashes, series_key


class Point(NamedTuple):
    time: int
    measurement: str
    tags: dict[str, str]


@pytest.mark.parametrize(("key", "expected"), [("a", 0xAF63DC4C8601EC8C), ("foobar", 0x85944171F73967E8)])
def test_hash_is_fnv_1a(key: str, expected: int) -> None:
    assert point_hash(key, {}) == expected


def test_key_is_escaped_and_sorted() -> None:
    assert series_key("c p,u=", {"z": "a=b", "empty": "", "a b": "1,2"}) == rb"c\ p\,u=,a\ b=1\,2,z=a\=b"


@pytest.fixture
def store(etcd_store: MetaStore) -> MetaStore:
    for number in range(6):
        etcd_store.add_node(f"db-{number}:8088")
    etcd_store.create_database("metrics", replicas=2, group_duration="1h")
    return etcd_store


def test_route_names_the_group_to_create_and_then_the_owners(store: MetaStore) -> None:
    point = (datetime(1970, 1, 1, 1, tzinfo=UTC), "cpu", {"host": "a"})
    assert store.snapshot().route("metrics", "", *point) == MissingGroup("metrics", "autogen", HOUR)
    group = store.create_shard_group("metrics", "autogen", HOUR)
    shard = group.shards[point_hash(*point[1:]) % 3]
    assert store.snapshot().route("metrics", "", *point) == Route(group, shard, shard.owners)
    store.fail_owner(shard.id, shard.owners[0].node_id, "disk full")
    assert store.snapshot().route("metrics", "", *point).owners == shard.owners[1:]


def test_batch_agrees_with_single_points(store: MetaStore) -> None:
    for hour in (1, 2):
        store.create_shard_group("metrics", "", hour * HOUR)
    store.truncate_shard_groups(2 * HOUR + 5)
    times = [HOUR, 2 * HOUR - 1, 2 * HOUR, 2 * HOUR + 5, 3 * HOUR, 3 * HOUR + 1]
    points = [Point(time, "cpu", {"z": f"{n}", "a": "b"}) for n in range(20) for time in times]
    snapshot = store.snapshot()
    batches = snapshot.route_all("metrics", "", points)
    assert sorted(id(point) for _, batch in batches for point in batch) == sorted(map(id, points))
    assert [(route.at, len(batch)) for route, batch in batches if isinstance(route, MissingGroup)] == [
        (2 * HOUR + 5, 20),
        (3 * HOUR, 40),
    ]
    assert len(batches) == 2 + 6
    for route, batch in batches:
        if isinstance(route, Route):
            assert batch == [point for point in points if snapshot.route("metrics", "", *point) == route]


def test_huge_series_are_routed_but_not_remembered():
    hashes, huge = SeriesHashes(), ("m", "tag", "x" * 5000)
    assert hashes[huge] == point_hash("m", {"tag": "x" * 5000})
    assert hashes["m", "tag", "x"] == point_hash("m", {"tag": "x"})
    assert list(hashes) == [("m", "tag", "x")]
