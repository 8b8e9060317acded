"""`DirectoryTransfer` adds files to a shard."""

import asyncio

import pytest

from etcdmeta.copies.copying import CopyJob, CopySource
from tests.rigs.transfers import DirectoryTransfer


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read_files(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def job(meta_store):
    """To copy shard 1 from node 1."""

    async def report(_done, _total):
        pass

    meta_store.add_node("db-1:8088")
    meta_store.create_database("metrics")
    group = meta_store.create_shard_group("metrics", "", 0)
    return CopyJob(group.shards[0], group, CopySource(1, "", ""), 1, report)


def test_copy_keeps_what_was_written_before_and_during_it(job, tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    write_files(source, {"1/a": "whole", "1/index/b": "copied"})
    write_files(target, {"1/a": "who", "1/index/before": "kept", ".1.partial/left": "by an earlier attempt"})

    async def write_meanwhile(_job, _done):
        write_files(target, {"1/during": "kept"})

    asyncio.run(DirectoryTransfer(target, lambda _: source, write_meanwhile).copy(job))
    assert read_files(target) == read_files(source) | {"1/index/before": "kept", "1/during": "kept"}
    assert [path.name for path in target.iterdir()] == ["1"]


def test_failed_copy_leaves_the_shard_as_it_is(job, tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    write_files(source, {"1/a": "old"})
    write_files(target, {"1/own": "kept"})

    async def change_source(_job, _done):
        write_files(source, {"1/a": "new"})

    with pytest.raises(OSError, match="changed while"):
        asyncio.run(DirectoryTransfer(target, lambda _: source, change_source).copy(job))
    assert read_files(target / "1") == {"own": "kept"}
