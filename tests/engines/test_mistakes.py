"""`EngineTests` passes correct engines, and finds each planted mistake at its rule."""

import os
import re
import signal
from unittest import SkipTest

import pytest

from etcdmeta.errors import ShardDamaged
from etcdmeta.testing import EngineTests
from tests.engines.append_engine import AppendEngine, AppendTests, encode
from tests.engines.mistakes import MISTAKES, TakesEachCutForACrash
from tests.rigs.memory_folder import folder_in_memory
from tests.sizes import soak


@pytest.fixture
def tmp_path():
    """The engines sync thousands of times. No test cuts the power, so a disk would only add waits."""
    with folder_in_memory("etcdmeta-engines-") as folder:
        yield folder


@pytest.mark.long
@pytest.mark.soak
class TestAppendEngine(AppendTests):
    """In CI, the manual's log store passes each of these tests, in tests/docs/test_engine_tests.py."""


class Planted(AppendTests):
    """All tests of this file use classes of this file, so that they share one launcher."""

    def __init__(self, engine_class=AppendEngine):
        self.engine_class = engine_class


FIRST_OF_EACH_RULE = {mistake.test: mistake for mistake in reversed(MISTAKES)}.values()


@pytest.mark.long
@pytest.mark.parametrize(
    "mistake",
    [mistake if mistake in FIRST_OF_EACH_RULE else soak(mistake) for mistake in MISTAKES],
    ids=lambda mistake: mistake.engine_class.__name__,
)
def test_a_planted_mistake_is_found(mistake, tmp_path):
    with pytest.raises(pytest.fail.Exception) as failure:
        getattr(Planted(mistake.engine_class), mistake.test)(tmp_path)
    report = " ".join(str(failure.value).split())
    assert re.search(r"Rule: .+ Found: .+ In a cluster: .+", report)
    assert re.search(mistake.words, report), str(failure.value)


@pytest.mark.long
def test_a_salvage_that_is_never_called_does_not_count_as_tested(tmp_path):
    with pytest.raises(SkipTest, match="nothing to salvage"):
        Planted(TakesEachCutForACrash).test_a_salvage_leaves_a_shard_that_works(tmp_path)


def test_each_rule_has_a_planted_mistake():
    assert {mistake.test for mistake in MISTAKES} == {name for name in vars(EngineTests) if name.startswith("test_")}


# --- What is unusual, but correct


class KeepsTheGreaterData(AppendEngine):
    def load(self, shard_id):
        return list({(entry.time, entry.series): entry for entry in super().load(shard_id)}.values())


class ExportsEachEntryAlone(AppendEngine):
    def export(self, shard_id):
        return map(encode, self.load(shard_id))


class SalvagesByMovingAside(AppendEngine):
    def salvage(self, shard_id):
        self.log(shard_id).rename(self.folder / f"{shard_id}.aside{os.urandom(4).hex()}")


class DiesOfACutInItsMemoryMap(AppendEngine):
    is_mapped = False

    def read_end(self, shard_id):
        try:
            end = super().read_end(shard_id)
        except ShardDamaged:
            if self.is_mapped:
                os.kill(os.getpid(), signal.SIGBUS)
            raise
        self.is_mapped = True
        return end


class ChecksItsFilesInSize(AppendEngine):
    def size(self, shard_id):
        return self.read_end(shard_id) if self.log(shard_id).exists() else None


class FailsAtAShortWrite(AppendEngine):
    """LMDB does that."""

    def append(self, shard_id, lines):
        end = self.read_end(shard_id)
        if os.pwrite(os.open(self.log(shard_id), os.O_WRONLY), lines, end) < len(lines):
            raise OSError("short write")
        self.write_end(shard_id, end + len(lines))


class HasAForkedHelper(AppendEngine):
    def __init__(self, folder):
        super().__init__(folder)
        if os.fork() == 0:
            signal.pause()


@pytest.mark.long
@pytest.mark.parametrize(
    ("engine_class", "test"),
    [
        (KeepsTheGreaterData, "test_entries_may_come_twice_and_in_any_order"),
        (ExportsEachEntryAlone, "test_an_export_is_complete_and_may_be_merged_twice"),
        (FailsAtAShortWrite, "test_an_interrupted_merge_can_be_repeated"),
        (HasAForkedHelper, "test_an_interrupted_merge_can_be_repeated"),
        (SalvagesByMovingAside, "test_a_salvage_leaves_a_shard_that_works"),
        (DiesOfACutInItsMemoryMap, "test_a_cut_file_is_noticed"),
        (ChecksItsFilesInSize, "test_a_salvage_leaves_a_shard_that_works"),
    ],
)
def test_another_correct_design_passes(engine_class, test, tmp_path):
    getattr(Planted(engine_class), test)(tmp_path)
