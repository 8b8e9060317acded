"""Each function on Arrow batches agrees with plain Python on rows, whatever the dictionaries look like."""

import hashlib
import itertools
import struct
import zlib
from operator import attrgetter

import pyarrow as pa
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from etcdmeta import errors
from etcdmeta.model.routing import reads_back, series_key
from etcdmeta.model.timeline import Timeline
from etcdmeta.node import DataPoint, KeyedPoint, Row
from etcdmeta.node.asking.pieces import read_pieces
from etcdmeta.node.asking.routed_rows import join_parts, split_parts
from etcdmeta.node.data import batches, row_arrow
from etcdmeta.node.data.batches import from_rows, replace_column, to_rows
from etcdmeta.node.data.column_digests import RangeMatcher, describe_page, hash_columns
from etcdmeta.node.data.pages import PageBudget
from etcdmeta.node.data.points import open_points
from etcdmeta.node.data.rows import FIRST_KEY, find_misplaced
from etcdmeta.node.data.series_memo import SeriesMemo
from tests.rigs.nodes import HOUR, NOW
from tests.sizes import examples

ALL_ROWS = [
    Row(*row) for row in itertools.product((-1, 0, 1), ("b", "\uffff", "🌡"), ("", "a"), (1, 2), ("", "9", "10"))
]
ROWS = st.lists(st.sampled_from(ALL_ROWS), max_size=20)


def newest(rows):
    return list({row.key: row for row in sorted(rows)}.values())


def untidy(rows):
    """A slice, whose dictionaries have unused and repeated entries."""
    rows = [Row(9, "z", "z", 9, "z"), *rows]
    batch = from_rows(rows)
    for name in ("series", "field"):
        names = pa.array([getattr(row, name) for row in rows])
        batch = replace_column(batch, name, pa.DictionaryArray.from_arrays(pa.array(range(len(rows)), "int32"), names))
    return batch[1:]


@settings(max_examples=examples(100))
@given(ROWS | ROWS.map(newest), ROWS.map(newest), st.sampled_from(ALL_ROWS), st.integers(0, 2))
def test_keys_compare_as_those_of_rows(rows, ordered, bound, end):
    batch, keys = untidy(rows), [row.key for row in ordered]
    assert to_rows(batches.keep_newest(batches.join_batches([batch, untidy(ordered)]))) == newest(rows + ordered)
    assert batches.count_until(untidy(ordered), bound.key) == sum(key <= bound.key for key in keys)
    for after in (FIRST_KEY, bound.key):
        assert (batches.find_misplaced_time(batch, after, end) is None) == (find_misplaced(rows, after, end) is None)
    matches = [keys.index(row.key) if row.key in keys else None for row in rows]
    assert batches.match_keys(batch, untidy(ordered)).to_pylist() == matches


def test_the_digest_of_columns_is_that_of_the_wire():
    rows = [Row(-5, "ü", "a", -1, ""), Row(6, "m", "a", 8, "xy"), Row(6, "ü", "b", 9, "z")]
    content = struct.pack("<7q6i", 3, -5, 6, 6, -1, 8, 9, 0, 1, 0, 0, 0, 1)
    content += struct.pack("<2i3s2i2s3i3s", 2, 1, "üm".encode(), 1, 1, b"ab", 0, 2, 1, b"xyz")
    assert hash_columns(untidy(rows)) == hash_columns(from_rows(rows)) == hashlib.sha256(content).hexdigest()


@settings(max_examples=examples(100))
@given(ROWS.map(newest), st.lists(st.sampled_from(ALL_ROWS), max_size=2), st.integers(0, 20), st.integers(1, 7))
def test_exactly_the_ranges_with_the_same_rows_are_equal(theirs, added, removed, page_rows):
    ours = newest([*theirs[:removed], *theirs[removed + 1 :], *added])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.node.data.column_digests.RANGE_ROWS", 3)
        comparison = describe_page(FIRST_KEY, from_rows(theirs), 8, as_columns=True)
    matcher = RangeMatcher(comparison)
    while not matcher.is_done:
        matcher.add(untidy([row for row in ours if row.key > matcher.after][:page_rows]))

    def within(index, rows):
        return [row for row in rows if comparison.start_of(index) < row.key <= comparison.end_of(index)]

    assert matcher.equal == {at for at in range(len(comparison.digests)) if within(at, ours) == within(at, theirs)}


# --- The wire

BATCH = from_rows(ALL_ROWS[:1])


def seal(stream):
    return stream + zlib.crc32(stream).to_bytes(4)


def encode(*parts, **options):
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, parts[0].schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        for part in parts:
            writer.write_batch(part)
    return seal(sink.getvalue().to_pybytes())


def with_series(index, name):
    series = pa.DictionaryArray.from_arrays(pa.array([index], "int32"), pa.array([name], "string"), safe=False)
    return replace_column(BATCH, "series", series)


BROKEN = {
    "empty": lambda: b"",
    "JSON": lambda: seal(b"[]"),
    "changed": lambda: encode(with_series(0, "abcd")).replace(b"abcd", b"abce"),
    "cut off": lambda: seal(encode(BATCH)[:-30]),
    "compressed": lambda: encode(BATCH, compression="zstd"),
    "two batches": lambda: encode(BATCH, BATCH),
    "other columns": lambda: encode(BATCH.drop_columns("checked")),
    "null": lambda: encode(replace_column(BATCH, "time", pa.nulls(1, "int64"))),
    "null name": lambda: encode(with_series(0, None)),
    "empty series": lambda: encode(with_series(0, "")),
    "index without a name": lambda: encode(with_series(1, "m")),
    "not UTF-8": lambda: encode(replace_column(BATCH, "value", pa.array([b"\xff"]).view("string"))),
    "huge as rows": lambda: encode(with_series(0, "m" * 100_000).take([0] * 6000)),
}


@pytest.mark.parametrize("fault", BROKEN)
def test_a_broken_batch_is_refused(fault):
    assert row_arrow.decode_batch(encode(BATCH)) == BATCH
    with pytest.raises(errors.PointsRefused):
        row_arrow.decode_batch(BROKEN[fault]())


def test_a_part_of_a_batch_is_sent_without_the_names_of_the_rest():
    assert b"other" not in row_arrow.encode_batch(from_rows([*ALL_ROWS[:1], Row(1, "other", "other", 1, "")])[:1])


# --- Routing


def test_rows_go_to_the_shards_of_their_points_also_after_the_groups_have_changed(meta_store):
    for number in range(3):
        meta_store.add_node(f"db-{number}:8088")
    meta_store.create_database("metrics", replicas=1)
    meta_store.create_shard_group("metrics", "", NOW)
    points = [DataPoint(NOW + (at * 37 % 99 - 40) * 5 * HOUR, "m", {"n": str(at)}, {"v": "1"}) for at in range(99)]
    (piece,) = read_pieces(open_points(points))
    piece.number_versions(0)
    parts = piece.take_batch(Timeline(meta_store.snapshot().policy("metrics"), NOW), PageBudget.AS_COLUMNS)

    meta_store.truncate_shard_groups(NOW + 50 * HOUR, force=True)
    meta_store.add_node("db-3:8088")
    for point in points:
        meta_store.create_shard_group("metrics", "", point.time)
    snapshot = meta_store.snapshot()
    parts = split_parts(Timeline(snapshot.policy("metrics"), NOW), parts)
    routed = snapshot.route_all("metrics", "", parts, series=attrgetter("series_hash"))
    assert {route.shard.id: sorted(join_parts(each)["time"].to_pylist()) for route, each in routed} == {
        route.shard.id: sorted(point.time for point in each)
        for route, each in snapshot.route_all("metrics", "", points)
    }


def test_the_rows_of_one_group_are_divided_where_the_duration_ends(meta_store):
    meta_store.add_node("db-1:8088")
    meta_store.create_database("metrics", duration="30d")
    start = meta_store.create_shard_group("metrics", "", NOW).start
    (piece,) = read_pieces(open_points([DataPoint(start + at, "m", {}, {"v": "1"}) for at in (5, 4, 6, 3)]))
    piece.number_versions(0)
    timeline = Timeline(meta_store.snapshot().policy("metrics"), start + 5 + 30 * 24 * HOUR)
    parts = piece.take_batch(timeline, PageBudget.AS_COLUMNS)
    assert [(part.time - start, len(part.rows)) for part in parts] == [(3, 2), (5, 2)]


NAME = st.text("a\\,= ", min_size=1, max_size=3)


@pytest.mark.long
@settings(max_examples=examples(200))
@given(NAME, st.dictionaries(NAME, NAME, max_size=3))
def test_any_names_that_read_back_give_a_key_that_is_accepted(measurement, tags):
    """test_selections.py has the points that are refused."""
    assume(reads_back(measurement, tags))
    (piece,) = read_pieces(open_points([DataPoint(NOW, measurement, tags, {"v": "1"})]))
    piece.number_versions(0)
    (row,) = to_rows(join_parts(piece.take_batch(None, PageBudget.AS_ROWS)))
    assert row.series.encode() == series_key(measurement, tags)
    assert list(read_pieces(open_points([KeyedPoint(NOW, row.series, {"v": "1"})])))


@given(ROWS, st.integers(0, 6), st.integers(1, 400))
def test_each_page_of_a_split_is_the_first_page_of_the_rest(rows, limit, page_bytes):
    budget, rest, expected = PageBudget.AS_ROWS, rows, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("etcdmeta.node.data.pages.PAGE_BYTES", page_bytes)
        while count := budget.count_first_page(from_rows(rest), limit):
            expected.append(rest[:count])
            rest = rest[count:]
        pages = itertools.islice(budget.split(from_rows(rows), limit), len(rows) + 1)
        assert list(map(to_rows, pages)) == expected


def test_a_full_memo_stays_bounded_and_learns_new_series(monkeypatch):
    monkeypatch.setattr("etcdmeta.node.data.series_memo._MAX_BYTES", 1000)
    memo = SeriesMemo(int)
    assert memo.map(pa.array(map(str, range(200))), pa.int64()).to_pylist() == list(range(200))
    assert len(memo) < 10
    assert "0" not in memo
