"""The size of a shard in `ParquetStorage`: what counts, how overwritten rows leave it, and what that costs."""

import math
import os
import random
import shutil
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from etcdmeta.reference.parquet import block_plans, compaction, open_shard
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.reference.test_parquet import (
    QUIET_SECONDS,
    SHARD,
    compact,
    contents,
    data_files,
    listed_blocks,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_whole_files import list_files, send
from tests.sizes import soak

FILE_BYTES = 200_000
HOSTS = 10
WRITTEN_ROWS = 100
TINY, ONE_BLOCK, BLOCKS = 15, 180, 600
"""The times of a shard. The rows of 45 times fill a file, and four files a block."""


@pytest.fixture(autouse=True)
def _small_blocks_and_no_pause(monkeypatch):
    monkeypatch.setattr(block_plans, "_FILES_PER_BLOCK", 4)
    monkeypatch.setattr(QUIET_SECONDS, math.inf)


def make_rows(times, version=1, hosts=range(HOSTS)):
    """The values do not compress, so that whole blocks of the disk matter little."""
    values = random.Random(version)
    return [
        row(time, f"cpu,host={host}", version=version, value=values.randbytes(120).hex(), is_checked=False)
        for time in times
        for host in hosts
    ]


def send_in_parts(storage, rows):
    for start in range(0, len(rows), WRITTEN_ROWS):
        write(storage, rows[start : start + WRITTEN_ROWS])


def pause(storage):
    """Returns the sizes that were called settled on the way."""
    settled, has_more = [], True
    with patch(QUIET_SECONDS, 0):
        for _ in range(2000):
            settled += [storage.shard_bytes(SHARD)] * storage.is_size_settled(SHARD)
            if not has_more:
                return settled
            has_more = storage.take_compaction_step(SHARD)
    pytest.fail("the work never ends")


def make_shard(folder, rows):
    storage = make_storage(folder, FILE_BYTES)
    send_in_parts(storage, rows)
    pause(storage)
    return storage


def restart(storage):
    return make_storage(storage.folder, FILE_BYTES)


@contextmanager
def counting_bytes():
    """Counts those of the files that are opened, and of those that are added."""
    opened, written, open_file, commit = set(), [], ShardFolder.open_file, ShardFolder._commit
    counts = SimpleNamespace()

    def note_commit(folder, changed, added=(), replaced=()):
        written.extend(added)
        commit(folder, changed, added, replaced)

    with (
        patch.object(ShardFolder, "open_file", lambda *given: opened.add(given[1]) or open_file(*given)),
        patch.object(ShardFolder, "_commit", note_commit),
    ):
        yield counts
    counts.read, counts.written = (sum(file.disk_bytes for file in files) for files in (opened, written))


RESENDS = {
    "all": lambda rows, _: rows,
    "the middle": lambda rows, _: rows[len(rows) * 35 // 100 : len(rows) * 65 // 100],
    "some series": lambda rows, _: [each for each in rows if each.series[-1] in "37"],
    "scattered": lambda rows, rng: sorted(rng.sample(rows, len(rows) * 15 // 100)),
}
USUAL_CASES = [
    (TINY, "all", "written"),
    (TINY, "the middle", "adopted"),
    (ONE_BLOCK, "all", "adopted"),
    (ONE_BLOCK, "scattered", "restarted"),
    (BLOCKS, "some series", "written"),
    (BLOCKS, "the middle", "restarted"),
]
CASES = [
    pytest.param(times, resend, way, marks=() if (times, resend, way) in USUAL_CASES else pytest.mark.soak)
    for times in (TINY, ONE_BLOCK, BLOCKS)
    for resend in RESENDS
    for way in ("written", "adopted", "restarted")
]


@pytest.mark.long
@pytest.mark.parametrize(("times", "resend", "way"), CASES)
def test_a_pause_frees_overwritten_rows_and_the_size_is_not_settled_before(tmp_path, rng, times, resend, way):
    rows = make_rows(range(times))
    storage = make_shard(tmp_path / "shards", rows)
    once, again = storage.shard_bytes(SHARD), RESENDS[resend](make_rows(range(times), version=2), rng)
    if way == "adopted":
        source = make_shard(tmp_path / "source", again)
        send(source, storage, list_files(source))
    else:
        for start in range(0, len(again), WRITTEN_ROWS):
            write(storage, again[start : start + WRITTEN_ROWS])
            assert not storage.is_size_settled(SHARD)
    if way == "restarted":
        storage = restart(storage)
    with counting_bytes() as work:
        settled_sizes = pause(storage)
    assert storage.is_size_settled(SHARD)
    assert max(settled_sizes) <= 1.1 * once
    assert work.written <= 3 * once
    assert read(storage) == sorted({each.key: each for each in rows + again}.values())


LOADS = {
    "appends": [(range(BLOCKS), range(HOSTS))],
    "one time": [([0], range(4000)), ([0], range(4000, 5000))],
    "series by series": [(range(BLOCKS), [host]) for host in range(HOSTS)],
}
"""The times and hosts of the rows between two pauses."""


@pytest.mark.long
@pytest.mark.parametrize("load", ["appends", "one time", soak("series by series")])
def test_a_shard_comes_to_rest_and_neither_a_restart_nor_a_few_late_rows_wake_it(tmp_path, load):
    for number, (times, hosts) in enumerate(LOADS[load]):
        storage = restart(make_shard(tmp_path, make_rows(times, 10 + number, hosts)))
    size = storage.shard_bytes(SHARD)
    with counting_bytes() as work:
        assert pause(storage) == [size, size]
    assert (work.read, work.written) == (0, 0)
    costs = []
    for version in range(2, 9):
        with counting_bytes() as work:
            write(storage, make_rows([0], version, hosts=[version]))
            assert not storage.is_size_settled(SHARD)
            assert pause(storage)
        costs.append(work.read + work.written)
    if load == "series by series":  # It leaves small blocks whose merge is all but due, and one late row tips that.
        costs.remove(max(costs))
    assert sum(costs) < size / 20


@pytest.mark.long
def test_appends_are_read_only_to_be_merged(tmp_path):
    storage = make_storage(tmp_path, FILE_BYTES)
    with patch("etcdmeta.reference.parquet.overwritten.take_sample") as take_sample:
        for start in range(0, BLOCKS, 50):
            send_in_parts(storage, make_rows(range(start, start + 50)))
            assert not compact(storage)
        pause(storage)
    take_sample.assert_not_called()


STEADY = {
    "small files": (range(TINY), range(HOSTS)),
    "a long range": (range(ONE_BLOCK), range(HOSTS)),
    "one time": ([0], range(ONE_BLOCK * HOSTS)),
}


@pytest.mark.long
@pytest.mark.parametrize("pattern", ["small files", soak("a long range"), "one time"])
def test_steady_overwrites_take_bounded_space_and_work(tmp_path, rng, pattern):
    times, hosts = STEADY[pattern]
    storage = make_shard(tmp_path, make_rows(times, 0, hosts))
    once, rounds = storage.shard_bytes(SHARD), 4
    with counting_bytes() as work:
        for version in range(1, rounds + 1):
            rows = make_rows(times, version, hosts)
            rng.shuffle(rows)
            for start in range(0, len(rows), 300):
                write(storage, rows[start : start + 300])
                assert not compact(storage)
                assert storage.shard_bytes(SHARD) <= 1.8 * once
    assert work.written <= 6 * rounds * once
    assert read(storage) == sorted(rows)


@pytest.mark.long
@pytest.mark.parametrize("pattern", [soak("small files"), soak("a long range"), "one time"])
@pytest.mark.parametrize("is_shuffled", [soak(False), True])
def test_writes_alone_bound_the_space_of_a_node_that_has_no_time_to_compact(tmp_path, rng, pattern, is_shuffled):
    times, hosts = STEADY[pattern]
    storage = make_shard(tmp_path, make_rows(times, 0, hosts))
    once, rounds = storage.shard_bytes(SHARD), 10
    with counting_bytes() as work:
        for version in range(1, rounds + 1):
            rows = make_rows(times, version, hosts)
            sent = rng.sample(rows, len(rows)) if is_shuffled else rows
            for start in range(0, len(rows), 300):
                write(storage, sent[start : start + 300])
                assert storage.shard_bytes(SHARD) <= max(4 * once, 2 * FILE_BYTES)
    assert work.written <= 6 * rounds * once
    assert read(storage) == sorted(rows)


def test_a_shard_that_never_has_a_pause_settles_every_ten_minutes(tmp_path, monkeypatch):
    now = 0
    monkeypatch.setattr(QUIET_SECONDS, 25)
    monkeypatch.setattr(open_shard, "monotonic", lambda: now)
    storage, settled_at = make_storage(tmp_path), []
    for now in range(0, 1300, 20):
        write(storage, [row(now)])
        assert not compact(storage)
        settled_at += [now] * storage.is_size_settled(SHARD)
    assert settled_at == [560, 1120]


def test_a_few_long_values_count_by_their_size(tmp_path, rng):
    long_rows = [row(0, f"log,n={number}", value=rng.randbytes(2000).hex()) for number in range(4)]
    storage = make_storage(tmp_path, 1_000_000)
    write(storage, [*long_rows, *(row(time, is_checked=False) for time in range(12_000))])
    pause(storage)
    once = storage.shard_bytes(SHARD)
    write(storage, [each._replace(version=2, checksum=None) for each in long_rows])
    pause(storage)
    assert storage.shard_bytes(SHARD) <= 1.1 * once


def test_without_room_the_size_stays_unsettled_and_nothing_is_read_twice(tmp_path, monkeypatch):
    storage = make_shard(tmp_path, make_rows(range(60)))
    once = storage.shard_bytes(SHARD)
    write(storage, make_rows(range(10), version=2))
    with monkeypatch.context() as patched:
        patched.setattr(compaction, "read_space", lambda _: SimpleNamespace(free_bytes=1000))
        assert not pause(storage)
        with counting_bytes() as work:
            assert not pause(storage)
        assert (work.read, restart(storage).is_size_settled(SHARD)) == (0, False)
    assert pause(storage)[-1] <= 1.1 * once


def test_a_damaged_finding_only_costs_another_examination(tmp_path):
    storage = make_storage(tmp_path, FILE_BYTES)
    write(storage, make_rows([0], hosts=range(600)))
    pause(storage)
    write(storage, make_rows([0], hosts=range(600, 700)))
    pause(storage)
    path = storage.shard_path(SHARD) / "files.overwritten"
    path.write_bytes(b"1" + path.read_bytes()[1:])
    storage = restart(storage)
    assert not storage.is_size_settled(SHARD)
    pause(storage)
    assert restart(storage).is_size_settled(SHARD)


def test_only_the_list_and_the_files_that_it_names_count(tmp_path):
    storage = make_shard(tmp_path, make_rows(range(30)))
    folder, size = storage.shard_path(SHARD), storage.shard_bytes(SHARD)
    assert listed_blocks(storage)
    assert size == sum(max(path.stat().st_blocks * 512, path.stat().st_size) for path in folder.iterdir())
    (file, *_) = data_files(storage)
    foreign = ["notes.txt", "00000001-0123abcd.parquet", f"{file.name}.old", f"{file.name}.new", "more/x.parquet"]
    for name in [*foreign, "../7.tmp/next-block/1.new", "../7.damaged/7-1/files.list"]:
        os.makedirs(os.path.normpath((folder / name).parent), exist_ok=True)
        shutil.copy(file, folder / name)
    storage, before = type(storage)(tmp_path), contents(tmp_path)
    assert (storage.shard_bytes(SHARD), storage.is_size_settled(SHARD)) == (size, True)
    assert (contents(tmp_path), storage._open_shards) == (before, {})

    (folder / "files.list").write_bytes(b"damaged")
    assert (storage.shard_bytes(SHARD), storage.is_size_settled(SHARD)) == (None, False)
    assert (storage.shard_bytes(SHARD + 1), storage.is_size_settled(SHARD + 1)) == (0, None)
