"""`ParquetStorage` gives its files to another storage, which then has the same rows and blocks."""

import shutil
from contextlib import suppress
from itertools import count

import pytest

from etcdmeta.errors import PointsRefused, ShardDamaged
from etcdmeta.node.data.rows import FIRST_KEY
from etcdmeta.node.data.whole_files import remove_name
from etcdmeta.reference.parquet import ParquetStorage
from tests.damage.faults import inflict
from tests.reference.test_parquet import (
    SHARD,
    compact,
    contents,
    listed_blocks,
    make_storage,
    no_fsync,  # noqa: F401 - a fixture
    read,
    row,
    write,
)
from tests.reference.test_parquet_blocks import (
    FILE_BYTES,
    HOSTS,
    ONE_HOST,
    ROWS,
    _never_quiet,  # noqa: F401 - a fixture
    compacted_folder,  # noqa: F401 - a fixture
    of_one_host,
    storage,  # noqa: F401 - a fixture
)
from tests.reference.test_parquet_erasure import erase, keys_of
from tests.reference.test_parquet_faults import FILE_FAULTS, assert_no_garbage, no_space, recover
from tests.reference.test_parquet_queries import select


@pytest.fixture
def source(request):
    return request.getfixturevalue("storage")


@pytest.fixture
def target(tmp_path):
    return make_storage(tmp_path / "target", FILE_BYTES)


def list_files(owner):
    return list(owner.list_whole_files(SHARD).files)


def send(source, target, files):
    for file in files:
        target.adopt_whole_file(SHARD, remove_name(file), source.read_whole_file(SHARD, file))


def describe_blocks(owner):
    """Names begin with a number, which each node chooses itself."""
    return {(tuple(file.name[8:] for file in block.files), block.index[8:]) for block in listed_blocks(owner)}


def test_the_target_has_the_same_files_and_nothing_left_to_compact(source, target):
    write(source, [row(-1, is_checked=False)])
    send(source, target, list_files(source))
    assert recover(target) == [row(-1, is_checked=False), *ROWS]
    assert set(map(remove_name, list_files(target))) == set(map(remove_name, list_files(source)))
    assert describe_blocks(target) == describe_blocks(source)
    assert not target.take_compaction_step(SHARD)
    assert sum(target.check_whole_file(SHARD, file) for file in list_files(target)) == len(ROWS) + 1
    assert_no_garbage(target)


def test_a_file_is_added_to_the_rows_that_were_written_meanwhile(source, target):
    newer, older = ROWS[0]._replace(version=2), ROWS[1]._replace(version=0, value="9i")
    written = [row(*each[:5]) for each in (newer, older)]
    for file in list_files(source):
        write(target, written)
        send(source, target, [file])
    assert read(target, FIRST_KEY, 1) == [written[0], *ROWS[1:HOSTS]]
    assert select(target, ONE_HOST) == of_one_host(ROWS)


@pytest.mark.parametrize("left_out", [0, 10])
def test_a_block_that_arrives_with_a_gap_gets_no_foreign_index(source, target, left_out):
    """That index would send a selection to the wrong files."""
    largest = max(listed_blocks(source), key=lambda block: len(block.files))
    late = [file for file in list_files(source) if file.name == largest.files[left_out].name]
    send(source, target, [*(file for file in list_files(source) if file not in late), *late])
    assert select(target, ONE_HOST) == of_one_host(ROWS)
    assert recover(target) == ROWS


def test_a_damaged_index_does_not_travel(source, target):
    for path in source.shard_path(SHARD).glob("*.block-index"):
        path.write_bytes(b"x" + path.read_bytes()[1:])
    send(source, target, list_files(source))
    assert {block.index for block in listed_blocks(target)} == {""}
    assert not compact(target)
    assert select(target, ONE_HOST) == of_one_host(ROWS)


def test_a_large_index_does_not_travel(source, target, monkeypatch):
    monkeypatch.setattr("etcdmeta.reference.parquet.whole_files._MAX_INDEX_BYTES", 100)
    send(source, target, list_files(source))
    assert {block.index for block in listed_blocks(target)} == {""}


@pytest.mark.parametrize("fault", FILE_FAULTS)
def test_a_damaged_file_is_neither_passed_nor_read(source, fault, rng):
    file = list_files(source)[-1]
    inflict(fault, source.shard_path(SHARD) / file.name, rng)
    for method in (source.check_whole_file, source.read_whole_file):
        with pytest.raises(ShardDamaged, match=file.name):
            method(SHARD, file)


def test_a_listed_file_can_be_read_whatever_list_the_storage_remembers(source):
    file = list_files(source)[-1]
    assert ParquetStorage(source.folder).read_whole_file(SHARD, file) == source.read_whole_file(SHARD, file)


def test_a_replaced_file_is_no_damage(source):
    files = list_files(source)
    erase(source, keys_of(ROWS))
    assert {(source.check_whole_file(SHARD, each), source.read_whole_file(SHARD, each)) for each in files} == {
        (None, None)
    }


def test_changed_contents_and_those_of_another_shard_are_refused(source, target):
    file = list_files(source)[-1]
    content = source.read_whole_file(SHARD, file)
    rows_start = content.index(b"\n") + 1
    target.create(SHARD + 1)
    before = contents(target.folder)
    places = (0, rows_start, rows_start + file.size - 20, len(content) - 20)
    changed = [content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :] for place in places]
    for each in (*changed, b"", content[:-1], content[: rows_start + 5], b"[]\n"):
        with pytest.raises(PointsRefused):
            target.adopt_whole_file(SHARD, remove_name(file), each)
    with pytest.raises(PointsRefused):
        target.adopt_whole_file(SHARD + 1, remove_name(file), content)
    assert contents(target.folder) == before


def test_an_adoption_on_a_full_disk_can_be_repeated(source, target, tmp_path):
    *earlier, last = list_files(source)
    send(source, target, earlier)
    for failing in count():
        again = make_storage(shutil.copytree(target.folder, tmp_path / str(failing)), FILE_BYTES)
        with suppress(OSError), no_space(failing.__eq__):
            send(source, again, [last])
            break
        send(source, again, [last])
        assert select(again, ONE_HOST) == of_one_host(ROWS)
        assert_no_garbage(again)
    assert failing > 3
    assert recover(again) == ROWS


@pytest.mark.parametrize("method", ["merge", "scan"])
def test_a_subclass_that_may_change_rows_offers_no_files(source, method):
    subclass = type("Subclass", (ParquetStorage,), {method: lambda *_: None})
    assert subclass(source.folder).list_whole_files(SHARD) is None
