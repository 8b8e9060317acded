"""Hashes of series, and the shards that they lead to. `tests.influxdb_server` compares the keys with a real server."""

from __future__ import annotations

import enum
import json
from datetime import UTC, datetime
from importlib import resources
from operator import attrgetter
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from etcdmeta import MetaStore, MissingGroup, Route, errors, point_hash, series_key
from etcdmeta.model.durations import HOUR
from etcdmeta.model.routing import SeriesHashes, is_series_key, to_series_hash, to_series_hashes
from tests.model.plain_hash import plain_hash, plain_key
from tests.sizes import examples


class Point(NamedTuple):
    time: int
    measurement: str
    tags: dict[str, str]


@pytest.mark.parametrize(("key", "expected"), [("a", 0xAF63DC4C8601EC8C), ("foobar", 0x85944171F73967E8)])
def test_hash_is_fnv_1a(key: str, expected: int) -> None:
    assert point_hash(key, {}) == plain_hash(key.encode()) == expected


def test_plain_implementation_has_the_vectors_of_the_manual() -> None:
    page = (resources.files("etcdmeta") / "docs" / "languages.md").read_text()
    vectors = [json.loads(line) for line in page.splitlines() if line.startswith('["')]
    assert vectors
    for measurement, tags, key, hashed, _ in vectors:
        assert plain_key(measurement, tags) == key.encode()
        assert plain_hash(key.encode()) == int(hashed, 16)


def test_key_is_escaped_and_sorted() -> None:
    assert series_key("c p,u=", {"z": "a=b", "empty": "", "a b": "1,2"}) == rb"c\ p\,u=,a\ b=1\,2,z=a\=b"


# The characters sort differently with escapes than without, and as bytes than as code points. The surrogates stand
# for bytes that are not UTF-8, as those of ``surrogateescape`` do.
TEXTS = st.text(st.sampled_from(list("ab0-, =\\\0\n{%ä\ue000😀\udc80\udcff")), max_size=4)
TAGS = st.dictionaries(TEXTS, TEXTS, max_size=5)


@settings(max_examples=examples(150))
@given(TEXTS, TAGS)
@example("", {})
@example("m", {"a b": "1", "a0": "2", "a": "3", "a-": "4"})
@example("m", {"\udcff": "1", "😀": "2", "\ue000": "\0"})
def test_key_and_hash_equal_the_plain_implementation(measurement: str, tags: dict[str, str]) -> None:
    key = plain_key(measurement, tags)
    expected = plain_hash(key)
    hashes = SeriesHashes()
    for ordered in (tags, dict(reversed(tags.items())), tags):
        assert series_key(measurement, ordered) == key
        assert point_hash(measurement, ordered) == hashes.find(measurement, ordered) == expected
        assert SeriesHashes().find_all([Point(0, measurement, ordered)] * 2) == [expected] * 2
    if key:
        text = key.decode(errors="surrogateescape")
        for given_series in ([key], [text], [expected], [key, text, expected]):
            assert list(to_series_hashes(given_series)) == [expected] * len(given_series)


def test_member_of_an_enum_counts_as_its_text() -> None:
    names = enum.Enum("Name", {"CPU": "cpu", "HOST": "hostname of an enum"}, type=str)
    assert series_key(names.CPU, {names.HOST: names.CPU}) == rb"cpu,hostname\ of\ an\ enum=cpu"


@pytest.mark.parametrize("tags", [{"\ud800": "a"}, {"a": "\ud800"}])
def test_surrogate_that_is_no_byte_is_refused(tags: dict[str, str]) -> None:
    with pytest.raises(errors.InvalidName):
        point_hash("m", tags)


@settings(max_examples=examples(200))
@given(TEXTS.filter(bool), TAGS)
def test_keys_are_recognised(measurement: str, tags: dict[str, str]) -> None:
    tags = {f"{key}.": f"{value}." for key, value in tags.items()}  # no name may end with a backslash
    assert is_series_key(plain_key(f"{measurement}.", tags).decode(errors="surrogateescape"))


@pytest.mark.parametrize(
    "text", ["", ",a=1", "m,b=1,a=2", "m,a=1,a=2", "m,a=", "m,a", "m,", "m n", "m,a=1 2", "m,a=1=2", r"m,a\ b=1,a0=2"]
)
def test_other_spellings_are_not_keys(text: str) -> None:
    assert not is_series_key(text)


@pytest.mark.parametrize("series", [None, b"", "", -1, 2**64, True, 1.0, bytearray(b"m"), ("m", {})])
def test_invalid_series_is_refused(series: object) -> None:
    for neighbour in (series, b"m", "m", 2**64 - 1):
        with pytest.raises(errors.PointsRefused, match="its hash, as an int"):
            list(to_series_hashes([neighbour, series]))
    assert to_series_hash(0) == 0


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
    store.truncate_shard_groups(2 * HOUR + 5, force=True)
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


@pytest.mark.long
@pytest.mark.parametrize("attribute", ["key", "text", "hash"])
def test_point_that_brings_its_series_gets_the_same_route(store: MetaStore, attribute: str) -> None:
    store.create_shard_group("metrics", "", HOUR)
    snapshot = store.snapshot()
    tagged = [Point(time, "c pu", {"z": f"{n}", "a": "ü"}) for n in range(20) for time in (HOUR + n, 2 * HOUR + n)]
    points = [
        SimpleNamespace(time=point.time, key=key, text=key.decode(), hash=plain_hash(key))
        for point in tagged
        for key in [plain_key(point.measurement, point.tags)]
    ]
    series = attrgetter(attribute)
    routed = snapshot.route_all("metrics", "", iter(points), series=series)
    assert list_times(routed) == list_times(snapshot.route_all("metrics", "", tagged))
    assert len(routed) == 3 + 1
    for point, original in zip(points, tagged, strict=True):
        route = snapshot.route("metrics", "", point.time, series=series(point))
        assert route == snapshot.route("metrics", "", *original)
    assert snapshot.route("metrics", "", HOUR, series=0).shard == routed[0][0].shard


def list_times(routed):
    return [(route, [point.time for point in points]) for route, points in routed]


def test_attributes_of_a_point_are_never_taken_for_its_series(store: MetaStore) -> None:
    store.create_shard_group("metrics", "", HOUR)
    tagged = [Point(HOUR + n, "cpu", {"host": f"{n}"}) for n in range(20)]
    others = {"key": b"x", "hash": 1, "series": "x", "series_key": b"x", "series_hash": 1}
    points = [SimpleNamespace(**point._asdict(), **others) for point in tagged]
    route_all = store.snapshot().route_all
    assert list_times(route_all("metrics", "", points)) == list_times(route_all("metrics", "", tagged))


def test_arguments_that_do_not_name_one_series_are_refused(store: MetaStore) -> None:
    snapshot = store.snapshot()
    for arguments in ({}, {"measurement": "m"}, {"tags": {}}, {"measurement": "m", "tags": {}, "series": "m"}):
        with pytest.raises(errors.InvalidInput, match="either a measurement and tags, or a series"):
            snapshot.route("metrics", "", HOUR, **arguments)
    with pytest.raises(errors.InvalidInput, match="it is a function"):
        snapshot.route_all("metrics", "", [], series="key")


# --- The table of hashes


def route_hosts(hashes: SeriesHashes, hosts: range) -> int:
    """Returns how many of them were known."""
    known = 0
    for host in hosts:
        known += ("m", "host", str(host)) in hashes.entries
        assert hashes.find("m", {"host": str(host)}) == plain_hash(b"m,host=%d" % host)
    return known


def test_full_table_still_knows_a_part_of_the_series_that_report_in_turn() -> None:
    hashes = SeriesHashes(limit=10)
    assert [route_hosts(hashes, range(20)) for _ in range(4)] == [0, 10, 10, 10]
    assert len(hashes.entries) == 10


def test_full_table_learns_series_that_replace_the_old_ones() -> None:
    hashes = SeriesHashes(limit=10)
    route_hosts(hashes, range(10))
    known = [route_hosts(hashes, range(100, 110)) for _ in range(12)]
    assert known[-2:] == [10, 10]


@pytest.mark.parametrize("value", [None, 0, 1, b"a"])
def test_full_table_refuses_the_same_tags_as_an_empty_one(value: object) -> None:
    for hashes in (SeriesHashes(), SeriesHashes(limit=0)):
        with pytest.raises(TypeError):
            hashes.find("m", {"tag": value})


def test_huge_series_are_routed_but_not_remembered():
    hashes = SeriesHashes()
    assert hashes.find("m", {"tag": "x" * 5000}) == point_hash("m", {"tag": "x" * 5000})
    assert hashes.find("m", {"tag": "x"}) == point_hash("m", {"tag": "x"})
    assert list(hashes.entries) == [("m", "tag", "x")]


def test_a_stop_iteration_from_series_is_not_taken_for_the_end_of_the_points() -> None:
    with MetaStore.open("local://", timeout=60) as store:
        store.add_node("db-1:8088")
        store.create_database("metrics")
        with pytest.raises(StopIteration):
            store.snapshot().route_all("metrics", "", [Point(0, "cpu", {})], series=lambda _: next(iter(())))
