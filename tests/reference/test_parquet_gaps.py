"""The gaps in the times of a Parquet file: that they have no row, and that they stay known."""

from itertools import pairwise
from unittest.mock import patch

import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.model.durations import HOUR, MINUTE, SECOND
from etcdmeta.model.times import MAX_TIME, MIN_TIME
from etcdmeta.node.data.batches import to_rows
from etcdmeta.node.data.whole_files import remove_name
from etcdmeta.reference.parquet import data_file
from etcdmeta.reference.parquet.compaction import is_large
from etcdmeta.reference.parquet.gaps import are_gaps, find_gaps, parse_gaps
from etcdmeta.reference.parquet.list_format import FORMAT_WITH_BLOCKS
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.reference.old_lists import write_old_list
from tests.reference.test_parquet import SHARD, listed_files, make_storage, no_fsync, read, row, write  # noqa: F401 - a fixture
from tests.reference.test_parquet_erasure import erase, keys_of

TIMES = st.integers(MIN_TIME, MAX_TIME) | st.integers(-HOUR, HOUR) | st.integers(-9, 9).map(lambda n: n * MINUTE)


@given(st.lists(TIMES, min_size=1, max_size=33))
def test_no_row_is_in_a_gap_and_each_long_gap_is_found(times):
    first, last = min(times), max(times)
    text = find_gaps(pa.array(times, pa.int64()), first, last)
    assert are_gaps(text)
    gaps = parse_gaps(text, first)
    assert all(first < start < end <= last for start, end in gaps)
    assert not any(start <= time < end for time in times for start, end in gaps)
    for earlier, later in pairwise(sorted(times)):
        if later - earlier >= MINUTE + 2 * SECOND:
            assert any(start <= earlier + SECOND and end > later - SECOND for start, end in gaps)


def test_the_pauses_between_rare_reports_are_no_gaps_but_that_after_a_late_point_is():
    times = [-HOUR, *range(0, 10 * HOUR, 5 * MINUTE)]
    assert find_gaps(pa.array(times, pa.int64()), times[0], times[-1]) == "1-3600"


def test_merges_do_not_take_earlier_late_rows_along(tmp_path):
    """Each write has a minute of twenty hosts, and one late point. Whatever a merge rewrites must be decoded again."""
    storage, rows, rewritten = make_storage(tmp_path, file_bytes=4000), [], []
    for minute in range(60):
        before = set(listed_files(storage))
        written = [row(minute * MINUTE, f"cpu,host={host}") for host in range(20)] + [
            row((minute - 120) * MINUTE, "late")
        ]
        write(storage, written)
        rows += written
        folder = ShardFolder(storage.shard_path(SHARD), SHARD)
        new_rows = (each for file in set(folder.files) - before for part in folder.read(file) for each in to_rows(part))
        rewritten += [each.time for each in new_rows if each.series == "late"]
    assert read(storage) == sorted(rows)
    assert len(rewritten) <= 3 * 60  # Each is written, is taken out of a full file, and is merged with other late ones.
    large = [file for file in listed_files(storage) if is_large(file, storage.file_bytes)]
    assert len(large) > 5
    stretched = [file for file in large if file.first_time < 0 <= file.last_time]
    assert len(stretched) <= 1  # No row is late before the first large file exists.


def list_known_gaps(storage):
    return list(map(list, storage.list_whole_file_gaps(SHARD).values()))


def test_gaps_outlast_a_restart_a_copy_and_an_erasure_but_not_an_older_list(tmp_path):
    storage, target = make_storage(tmp_path / "source"), make_storage(tmp_path / "target")
    write(storage, [row(0), row(HOUR), row(2 * HOUR)])
    write(storage, [row(2 * HOUR + 1), row(2 * HOUR + MINUTE)])
    expected = [[(SECOND, HOUR), (HOUR + SECOND, 2 * HOUR)]]
    assert list_known_gaps(make_storage(storage.folder)) == expected
    for file in storage.list_whole_files(SHARD).files:
        target.adopt_whole_file(SHARD, remove_name(file), storage.read_whole_file(SHARD, file))
    assert list_known_gaps(target) == expected

    erase(storage, keys_of([row(HOUR)]))
    assert list_known_gaps(make_storage(storage.folder)) == [[(SECOND, 2 * HOUR)]]
    write_old_list(ShardFolder(storage.shard_path(SHARD), SHARD), FORMAT_WITH_BLOCKS)
    assert list_known_gaps(make_storage(storage.folder)) == []


def test_unreadable_gaps_are_damage_and_are_not_adopted(tmp_path):
    """The checksums are right, so only a faulty program can have written them."""
    source, target = make_storage(tmp_path / "source"), make_storage(tmp_path / "target")
    with patch.object(data_file, "find_gaps", return_value="1-x"):
        write(source, [row(0)])
    (file,) = source.list_whole_files(SHARD).files
    with pytest.raises(PointsRefused):
        target.adopt_whole_file(SHARD, remove_name(file), source.read_whole_file(SHARD, file))
    with pytest.raises(ShardDamaged, match="an invalid line"):
        read(make_storage(source.folder))
