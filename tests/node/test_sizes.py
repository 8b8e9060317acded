"""How a node measures its storage."""

import asyncio
import re
from contextlib import closing
from types import SimpleNamespace

import pytest

from etcdmeta.agent.disk_space import measure_file
from etcdmeta.dataplane.storage import sizes as sizes_module
from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.size_record import ShardSize
from etcdmeta.node import Row, Selection
from etcdmeta.node.data.batches import from_rows
from etcdmeta.node.storage.shards import LocalShards
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.storage import Storage
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW, NodeRig, make_points
from tests.rigs.times import patient_times, quick_size_times, without_patience
from tests.rigs.waiting import TIMEOUT

ROW = from_rows([Row(1, "cpu", "load", 1, "1")])


class MeasuredStorage(MemoryStorage):
    def shard_bytes(self, shard_id):
        self.before.get("shard_bytes", lambda _: None)(shard_id)
        return len(self.rows[shard_id])


def run(storage, scenario, **options):
    """Nothing may count as damage, or as a failure of the storage."""
    troubles = []

    def note(*details):
        troubles.append(details)

    async def main():
        with closing(LocalShards(storage, note, on_failure=note, **{"times": patient_times()} | options)) as shards:
            await shards.merge(1, ROW)
            await asyncio.wait_for(scenario(shards), TIMEOUT)

    asyncio.run(main())
    assert not troubles


def count_bytes(node, shard_id):
    folder = node.storage.folder
    statuses = [file.stat() for file in [*folder.glob(f"{shard_id}.sqlite"), *folder.glob(f"{shard_id}/*")]]
    return sum(max(status.st_size, 512 * status.st_blocks) for status in statuses)


@pytest.mark.parametrize(("length", "blocks", "expected"), [(1000, 8, 4096), (1000, 0, 1000), (90_000, 1, 90_000)])
def test_a_file_counts_with_its_blocks_unless_the_file_system_reports_too_few(length, blocks, expected):
    assert measure_file(SimpleNamespace(st_size=length, st_blocks=blocks)) == expected


def test_the_reference_storages_report_their_files_through_a_shards_life(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, page_rows=2000, times=quick_size_times()) as rig:
        nodes = [rig.start_nodes(1, storage=storage, grace=0)[0] for storage in (Storage, ParquetStorage)]
        shard = rig.create_shard(replicas=2, points=1)

        def is_exact(snapshot):
            return all(snapshot.copy_size(shard.id, node.node_id) == count_bytes(node, shard.id) > 0 for node in nodes)

        rig.wait_for(is_exact)
        nodes[0].write(shard.database, make_points(1000), timeout=TIMEOUT)
        rig.wait_for(is_exact)
        nodes[0].delete(shard.database, NOW, NOW + 900, selection=Selection(measurement="cpu"))
        rig.wait_for(is_exact)
        rig.store.drop_database(shard.database)
        rig.wait_for(lambda snapshot: not snapshot.tables.sizes)

        report = next(entry for entry in rig.store.history() if entry.command == "report sizes")
        assert "sizes" not in rig.do("history")
        for options in ("--command 'report sizes'", "--command ''", f"--operation {report.operation_id}"):
            assert "report sizes" in rig.do(f"history -o json {options}")


@pytest.mark.parametrize(
    "member",
    [
        1 << 20,
        property(lambda _: 5),
        lambda _: 5,
        lambda _, _id: -1,
        lambda _, _id: True,
        lambda _, _id: b"the shard",
        lambda _, _id: 1 / 0,
    ],
)
def test_another_use_of_the_name_only_makes_the_size_unknown(tmp_path, member):
    async def scenario(shards):
        assert await shards.measure(1) is None
        assert await shards.sizes.measure_all() == {1: None}

    run(type("Older", (MemoryStorage,), {"shard_bytes": member})(tmp_path), scenario)


@pytest.mark.parametrize(("answer", "logged"), [(1500.0, ["1500.0"]), (-1, ["-1"]), (b"secret", ["bytes"]), (None, [])])
def test_an_answer_that_is_no_size_is_logged_once(tmp_path, caplog, answer, logged):
    async def scenario(shards):
        assert [await shards.measure(1), await shards.measure(1)] == [None, None]

    run(type("Wrong", (MemoryStorage,), {"shard_bytes": lambda *_: answer})(tmp_path), scenario)
    assert re.findall(r"shard_bytes\(\) has returned (\S+),", caplog.text) == logged


def test_a_measurement_that_hangs_delays_no_write(tmp_path):
    storage, times = MeasuredStorage(tmp_path), patient_times(check=0.01)

    async def scenario(shards):
        with storage.hold("shard_bytes") as reached:
            with without_patience(times):
                assert await shards.measure(1) is None
            await asyncio.to_thread(reached.wait, TIMEOUT)
            await shards.merge(1, ROW)
            assert await shards.measure(1) is None

    run(storage, scenario, times=times)


def test_changed_shards_are_measured_at_once_and_the_others_in_turn(tmp_path, monkeypatch):
    storage, asked = MeasuredStorage(tmp_path), []
    storage.rows = {shard_id: {} for shard_id in range(1, 1001)}

    async def scenario(shards):
        await shards.merge(4, ROW)
        assert len(await shards.sizes.measure_all()) == 1000
        storage.before["shard_bytes"] = asked.append
        await shards.merge(2, ROW)
        await shards.drop(3)
        storage.rows[4].clear()
        sizes = await shards.sizes.measure_all()
        assert (sizes[2].bytes, 3 in sizes, sizes[4].bytes) == (1, False, 1)
        assert len(asked) < 100
        while (await shards.sizes.measure_all())[4].bytes:
            pass
        seconds[0] += 600
        await shards.sizes.measure_all()
        seconds[0] += 600
        asked.clear()
        await shards.sizes.measure_all()
        assert len(asked) == 999

    seconds = [0]
    monkeypatch.setattr(sizes_module, "clock", SimpleNamespace(monotonic=lambda: seconds[0]))
    run(storage, scenario)


@pytest.mark.parametrize(
    ("answers", "expected", "is_logged"),
    [
        ([True, True], True, False),
        ([True, False], False, False),
        ([False, True], False, False),
        ([None], None, False),
        (["yes"], False, True),
        ([], False, True),
    ],
    ids=["settled", "a write came first", "a compaction has followed", "cannot say", "no bool", "it fails"],
)
def test_a_size_is_settled_if_the_storage_says_so_before_and_after_it(tmp_path, caplog, answers, expected, is_logged):
    async def scenario(shards):
        assert await shards.sizes.measure_all() == {1: ShardSize(1, expected)}

    waiting = list(answers)
    run(type("Saying", (MeasuredStorage,), {"is_size_settled": lambda *_: waiting.pop(0)})(tmp_path), scenario)
    assert ("is_size_settled() has failed" in caplog.text) == is_logged


def test_a_missing_disk_does_not_look_empty(tmp_path):
    problems = []

    def require_disk():
        if problems:
            raise problems.pop()

    async def scenario(shards):
        problems.append(ShardUnavailable("the disk is missing"))
        with pytest.raises(ShardUnavailable):
            await shards.sizes.measure_all()
        assert await shards.sizes.measure_all() == {1: ShardSize(1, is_settled=None)}

    run(MeasuredStorage(tmp_path), scenario, require_disk=require_disk)
