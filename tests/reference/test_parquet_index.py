"""With its blocks and indexes, `ParquetStorage` answers like a plain scan, and reads only the selected series."""

import math
import tempfile
from contextlib import contextmanager
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from etcdmeta.errors import ShardDamaged
from etcdmeta.model.routing import series_key, split_series_key
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node import Selection
from etcdmeta.node.data.batches import from_rows, to_checked_rows
from etcdmeta.node.data.listings import make_listing
from etcdmeta.node.data.rows import FIRST_KEY, key_before
from etcdmeta.node.data.selection import EVERYTHING
from etcdmeta.reference.aggregates import Aggregation
from etcdmeta.reference.parquet import (
    ParquetStorage,
    block_building,
    block_index,
    block_plans,
    compaction,
    data_file,
    querying,
    read_ahead,
    scanning,
    searching,
    selecting,
    slicing,
    small_files,
)
from etcdmeta.reference.parquet import edges as edge_reading
from etcdmeta.reference.parquet.data_file import COMPACTED, DataFile
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.reference.test_parquet import (
    QUIET_SECONDS,
    SHARD,
    compact,
    data_files,
    listed_blocks,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_erasure import NO_KEYS, keys_of
from tests.reference.test_parquet_queries import COLUMNS, assert_same_values, count, make_query, select
from tests.sizes import examples

SMALL_GROUPS = COMPACTED._replace(group_rows=4)
HOST_B = Selection(tags={"host": "b"})
SERIES = {
    series_key(measurement, tags).decode(): (measurement, tags)
    for measurement in ("cpu", "my disk")
    for tags in ({}, {"host": "a"}, {"host": "b", "zone": "1"}, {"host": "a,b"}, {"host": "C:\\", "zone": "1"})
}


def list_series(storage, query, only=""):
    listing = make_listing(only, query.selection)
    listing.add(storage.list_series(replace(query, request=only.encode())).read_all())
    table = listing.result()
    if only:
        return table["name"].to_pylist()
    return [(each["series"], field) for each in table.to_pylist() for field in each["fields"]]


def find_edges(storage, query, *edges, by=None):
    aggregation = Aggregation(functions=edges, by=by)
    return aggregation.combine(storage.answer_query(replace(query, request=aggregation.encode()))).to_pylist()


# --- Against a plain scan


def draw_rows(rng, now):
    """Most writes cover little time, so that some files overlap and others do not. A third of them is late."""
    start, duration = rng.choice([now, now, rng.randint(0, 15)]), rng.choice([0, 1, 2, 10])
    return [
        row(
            time=start + rng.randint(0, duration),
            series=rng.choice(list(SERIES)),
            field=rng.choice("uvw"),
            version=(version := rng.randint(1, 3)),
            is_checked=version > 1,
            value=f'"{rng.choice(["1", "2", "x" * 200])}"',
        )
        for _ in range(rng.choice([1, 5, 30, 30]))
    ]


def draw_query(rng):
    def maybe_some(choices):
        return rng.sample(choices, rng.randint(1, len(choices) - 1)) if rng.random() < 0.35 else None

    tags = {"host": maybe_some(["", "a", "b", "a,b", "C:\\"]), "zone": maybe_some(["", "1", "2"])}
    selection = Selection(
        rng.choice([None, None, "cpu", "my disk"]),
        tags={name: values for name, values in tags.items() if values},
        series=maybe_some(list(SERIES)),
        fields=maybe_some(list("uvw")),
    )
    return make_query(
        selection, rng.choice([MIN_TIME, rng.randint(0, 10)]), rng.choice([MAX_TIME, rng.randint(10, 20)])
    )


def is_selected(each, query):
    selection = query.selection
    measurement, tags = SERIES[each.series]
    return (
        query.start <= each.time < query.end
        and selection.measurement in (None, measurement)
        and all(tags.get(name, "") in values for name, values in selection.tags.items())
        and (selection.series is None or each.series in selection.series)
        and (selection.fields is None or each.field in selection.fields)
    )


def check_lists(storage, query, rows):
    series = [SERIES[each.series] for each in rows]
    expected = {
        "": {(each.series, each.field) for each in rows},
        "measurements": {measurement for measurement, _ in series},
        "tags": {name for _, tags in series for name in tags},
        "tag.host": {tags["host"] for _, tags in series if tags},
        "fields": {each.field for each in rows},
    }
    for only, names in expected.items():
        assert list_series(storage, query, only) == sorted(names)


def check_edges(storage, query, rows):
    for edge, at_edge in (("first", rows[:1]), ("last", rows[-1:])):
        expected = [
            {edge: max(other.value for other in rows if other.time == each.time), f"{edge}_time": each.time}
            for each in at_edge
        ]
        assert find_edges(storage, query, edge) == expected
    for by, edges in (("host", ["last"]), ("zone", ["first"]), (("zone", "host"), ["first", "last"])):
        plain = Aggregation(functions=edges, by=by)
        expected = plain.combine(plain.summarize([from_rows(rows)])).to_pylist()
        assert find_edges(storage, query, *edges, by=by) == expected


def erase(storage, rows):
    for keys in (keys_of(rows), NO_KEYS):
        while storage.erase_rows(SHARD, keys):
            pass


def take_steps(storage, most):
    for _ in range(most):
        if not storage.take_step_before_scan(SHARD, FIRST_KEY, MAX_TIME, 64_000, EVERYTHING):
            return


@pytest.mark.long
@settings(max_examples=examples(10), phases=[Phase.generate])  # A smaller seed is no simpler example.
@given(seed=st.integers())
def test_selections_lists_and_last_values_equal_those_of_a_plain_scan(seed):
    rng = Random(seed)
    file_bytes = rng.choice([400, 1000, 2000, 4000, 12_000])
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(compaction, "COMPACTED", SMALL_GROUPS),
        patch.object(data_file, "_TINY_BYTES", rng.choice([0, 2500])),
        patch.object(block_building, "COMPACTED", SMALL_GROUPS),
        patch.object(block_plans, "_FILES_PER_BLOCK", rng.choice([2, 3, 6])),
        patch(QUIET_SECONDS, rng.choice([0, math.inf])),
        patch.object(block_index, "_GROUP_TERMS", rng.choice([5, 512])),
        patch.object(block_index, "_BOUND_CHARACTERS", rng.choice([1, 100])),
        patch.multiple(
            block_index,
            _SPLIT_TAGS=rng.choice([3, 1000]),
            _DECODED_BYTES=rng.choice([1, 1000, 10**6]),
            _FEW_TEXT_BYTES=rng.choice([-(10**6), 0, 10**6]),
        ),
        patch.object(edge_reading, "_MAX_NAME_BYTES", rng.choice([3, 200])),
        patch.object(scanning, "_SEARCH_SECONDS", rng.choice([0, 1000])),
        patch.object(searching, "_FEW_KEYS", rng.choice([0, 3, 100])),
        patch.object(querying, "_FEW_ROWS_PER_FILE", rng.choice([0.01, 1, 100])),
        patch.object(selecting, "_INDEX_GROUPS_PER_GROUP", rng.choice([1, 1000])),
        patch.object(small_files, "_MAX_OWN_KEYS", rng.choice([0, 3])),
        patch.object(small_files, "_KEPT_FILES", rng.choice([4, 10_000])),
        patch.object(slicing, "_SLICES_PER_PASS", rng.choice([2, 8])),
        patch.object(read_ahead, "_STEP_SECONDS", 0),
    ):
        storage, model = make_storage(folder, file_bytes), {}
        for now in range(12):
            take_steps(storage, rng.choice([0, 1000]))  # It continues what the last round has begun.
            query, scanned, written = draw_query(rng), read(storage), draw_rows(rng, now)
            assert scanned == sorted(model.values())
            expected = [each for each in scanned if is_selected(each, query)]
            assert (
                select(storage, query.selection, key_before(query.start), query.end, rng.choice([7, 100])) == expected
            )
            first = storage.scan(SHARD, key_before(query.start), query.end, 1)
            assert to_checked_rows(first) == [each for each in scanned if query.start <= each.time < query.end][:1]
            check_lists(storage, query, expected)
            check_edges(storage, query, expected)
            take_steps(storage, 2)
            with storage.open_rows(query, COLUMNS) as batches:
                write(storage, written)
                compact(storage, steps=rng.choice([0, 3, 1000, 1000]))
                assert_same_values(batches, expected)
            for each in written:
                model[each.key] = max(each, model.get(each.key, each))
            if rng.random() < 0.15:
                erase(storage, [model.pop(each.key) for each in expected])
            if rng.random() < 0.15:
                storage = make_storage(folder, file_bytes)
        assert not compact(storage), "the compaction never ends"
        assert read(storage) == sorted(model.values())


# --- What is read


@pytest.fixture
def storage(tmp_path):
    """Has three blocks for the times 0 to 3, 4 to 7 and 8 to 11, with a row group for each host. The last lacks b."""
    storage = make_storage(tmp_path, 600)
    files = [
        from_rows([row(start + time, f"cpu,host={host}") for host in hosts for time in range(4)])
        for start, hosts in ((0, "abc"), (4, "bc"), (8, "ac"))
    ]
    ShardFolder(storage.shard_path(SHARD), SHARD).add(files, SMALL_GROUPS)
    assert not compact(storage)
    assert len(listed_blocks(storage)) == 3
    return storage


@contextmanager
def noting_loads():
    """Yields a list, which gets the first time and the row groups each time that times are decoded."""
    loads, read_columns = [], DataFile.read_columns

    def note(file, groups, columns):
        table = read_columns(file, groups, columns)
        if "time" in columns:
            loads.append((min(table["time"].to_pylist()), list(groups)))
        return table

    with patch.object(DataFile, "read_columns", note):
        yield loads


def test_a_selection_reads_only_the_row_groups_of_its_series(storage):
    with noting_loads() as loads:
        assert len(select(storage, HOST_B)) == 8
        assert select(storage, Selection(fields="other")) == select(storage, Selection(series=[])) == []
    assert loads == [(0, [1]), (4, [0])]


def test_a_list_reads_only_files_at_the_edge_of_its_range(storage):
    with noting_loads() as loads:
        assert len(list_series(storage, make_query())) == 3
        assert list_series(storage, make_query(HOST_B), "fields") == ["v"]
        assert list_series(storage, make_query(start=7), "tag.host") == ["a", "b", "c"]
    assert loads == [(4, [0, 1])]


def test_the_last_value_needs_only_the_newest_file_of_its_series(storage):
    with noting_loads() as loads:
        assert find_edges(storage, make_query(HOST_B), "last") == [{"last": "1i", "last_time": 7}]
    assert {time for time, _ in loads} == {4}


def test_the_last_value_of_each_group_needs_only_the_newest_rows_of_that_group(storage):
    with noting_loads() as loads:
        found = find_edges(storage, make_query(), "last", by="host")
    assert [(each["tag"], each["last_time"]) for each in found] == [("a", 11), ("b", 7), ("c", 11)]
    assert loads == [(8, [0, 1]), (4, [0])]
    with noting_loads() as loads:
        assert len(find_edges(storage, make_query(), "first", by="host")) == 3
    assert loads == [(0, [0, 1, 2])]


def test_a_late_point_does_not_widen_the_search_for_last_values(storage):
    write(storage, [row(time, "cpu,host=b", version=2, value="2i") for time in (0, 12)])
    with noting_loads() as loads:
        found = find_edges(storage, make_query(), "last", by="host")
    assert [(each["last"], each["last_time"]) for each in found] == [("1i", 11), ("2i", 12), ("1i", 11)]
    assert [time for time, _ in loads if time] == [8]


def test_groups_are_told_apart_whatever_their_tags_contain(storage):
    keys = ["cpu,a=1:x", "cpu,b=1:x", "cpu,a=-", "cpu,a=x,b=y", "cpu,a=x1:y", "cpu,a=xy"]
    for time, key in enumerate(keys, 20):
        write(storage, [row(time, key)])
    assert len(find_edges(storage, make_query(), "last", by=("a", "b"))) == len(keys) + 1


def test_only_the_rows_of_shared_times_are_merged(storage):
    write(storage, [row(time, "cpu,host=a", version=2) for time in (0, 11)])
    merged, sort_newest = [], querying.sort_newest
    with patch.object(querying, "sort_newest", lambda parts, by: merged.extend(parts) or sort_newest(parts, by)):
        assert count(storage) == 28
    assert not {time for part in merged for time in part["time"].to_pylist()} & set(range(4, 11))


def test_a_key_counts_once_where_two_files_touch(storage):
    write(storage, [row(time, "cpu,host=a", version=2) for time in (11, 12)])
    assert count(storage) == 29


def test_a_file_without_an_index_is_selected_all_the_same(storage):
    write(storage, [row(20, f"cpu,host={host}", field) for host in "ab" for field in "vw"])
    assert select(storage, replace(HOST_B, fields="w")) == [row(20, "cpu,host=b", "w")]
    assert list_series(storage, make_query(HOST_B), "tag.host") == ["b"]
    in_two_groups = [row(time, f"cpu,host={host}") for time, host in enumerate("abbbbb", 30)]
    ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(in_two_groups)], SMALL_GROUPS)
    assert select(storage, HOST_B, key_before(30)) == in_two_groups[1:]


def test_the_first_row_is_decoded_once_until_it_changes(storage):
    def find_first_time():
        return storage.scan(SHARD, FIRST_KEY, MAX_TIME, 1)["time"].to_pylist()

    assert find_first_time() == [0]
    write(storage, [row(2)])
    with patch.object(DataFile, "read", side_effect=AssertionError):
        assert find_first_time() == [0]
    write(storage, [row(-1)])
    assert find_first_time() == [-1]


def test_damage_in_a_skipped_row_group_is_left_to_a_scan(storage):
    path = data_files(storage)[0]
    path.write_bytes(b"\0" + path.read_bytes()[1:])
    assert len(select(storage, HOST_B)) == 8
    with pytest.raises(ShardDamaged):
        read(storage)


def test_a_list_is_complete_if_the_index_fails_half_way(tmp_path):
    hosts = [f"h{number:02}" for number in range(40)]
    storage = make_storage(tmp_path, 600)
    write(storage, [row(0, f"cpu,host={host}") for host in hosts])
    with patch.multiple(block_index, _GROUP_TERMS=5, _DECODED_BYTES=1), patch(QUIET_SECONDS, 0):
        assert not compact(storage)
        (index,) = storage.shard_path(SHARD).glob("*.block-index")
        content = index.read_bytes()
        index.write_bytes(content.replace(b"h39", b"h00"))
        assert index.read_bytes() != content
        assert list_series(storage, make_query(), "tag.host") == hosts


def test_very_many_tags_are_indexed_in_several_steps(tmp_path):
    storage = make_storage(tmp_path)
    write(storage, [row(0, f"cpu,a=1,b=1,host={host}") for host in range(20)])
    with patch.object(block_index, "_SPLIT_TAGS", 1), patch.object(block_building, "is_large", lambda *_: True):
        assert compact(storage, steps=20)
        assert not compact(storage)
    assert len(list_series(storage, make_query(), "tag.host")) == 20


def test_a_list_does_not_bypass_the_scan_of_a_subclass(storage):
    class Renaming(ParquetStorage):
        def scan(self, *_):
            raise NotImplementedError

    assert list_series(Renaming(storage.folder), make_query(rows=[row(0, "mem")])) == [("mem", "v")]
    Renaming.files_hold_rows = True
    assert ("mem", "v") not in list_series(Renaming(storage.folder), make_query(rows=[row(0, "mem")]))


ODD_TEXTS = st.text("ab,= \\", max_size=3)


@pytest.mark.long
@settings(max_examples=examples(100))
@given(st.lists(st.tuples(ODD_TEXTS.filter(bool), st.dictionaries(ODD_TEXTS.filter(bool), ODD_TEXTS)), min_size=1))
def test_an_index_finds_each_series_that_a_filter_finds_however_odd_its_key(series):
    rows = sorted({row(0, series_key(measurement, tags).decode()) for measurement, tags in series})
    selections = [Selection(measurement) for measurement, _ in series]
    for _, tags in (*series, *(split_series_key(each.series) for each in rows)):
        selections += [Selection(tags={name: value}) for name, value in tags.items() if name]
    with tempfile.TemporaryDirectory() as folder, patch.object(block_building, "is_large", lambda *_: True):
        storage = make_storage(folder)
        ShardFolder(storage.shard_path(SHARD), SHARD).add([from_rows(rows)], COMPACTED._replace(group_rows=1))
        names = ["measurements", "tags", *(f"tag.{name}" for each in selections[-1:] for name in each.tags)]
        plain_lists = [list_series(storage, make_query(), only) for only in names]
        assert not compact(storage)
        assert [list_series(storage, make_query(), only) for only in names] == plain_lists
        for selection in selections[-10:]:
            assert select(storage, selection) == to_checked_rows(selection.filter(from_rows(rows)))


@pytest.mark.long
def test_long_files_are_not_read_again_for_each_short_one_among_them(tmp_path):
    long = [from_rows([row(time, series) for time in range(100)]) for series in "abc"]
    short = [from_rows([row(time)]) for time in range(5, 100, 5)]
    folder = ShardFolder(make_storage(tmp_path).shard_path(SHARD), SHARD)
    first, *_ = folder.add(long + short, COMPACTED)
    with noting_loads() as loads:
        assert count(make_storage(tmp_path, first.memory_bytes)) == 319
    assert [time for time, _ in loads].count(0) < len(short)
