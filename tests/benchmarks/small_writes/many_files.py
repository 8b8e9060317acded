"""What a write of one row costs `ParquetStorage` in a shard with the files of a week, and in one with few files.

The older files are built directly on the disk. Each has one row, but its line in the list claims a full file.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import NamedTuple

from etcdmeta.node import Row
from etcdmeta.node.data.batches import Batch, from_rows
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED, encode_file
from etcdmeta.reference.parquet.file_list import EMPTY_LIST, Block, ListedFile
from etcdmeta.reference.parquet.stored_list import replace_list
from tests.benchmarks.ingest.tsbs import INTERVAL, START
from tests.benchmarks.measure import Pair, Result, Scale, format_rounds, ratio
from tests.benchmarks.processes import read_written_bytes

SHARD = 1
FEW_FILES = 60
MANY_FILES = 6000
FILES_PER_BLOCK = 24
MAX_ROUNDS = 3
WRITES_PER_TURN = 25
"""The shards take as many turns as the scale has operations. At the full size, the long list is replaced twice."""


class Cost(NamedTuple):
    """Of one write, on average."""

    cpu_milliseconds: float
    written_bytes: float


class Shard:
    """Takes one row after the other, and adds up what that costs."""

    def __init__(self, folder: Path, files: int, *, has_blocks: bool) -> None:
        self._storage = ParquetStorage(folder)
        self._times = count(START, INTERVAL)
        self._writes, self._cpu_seconds, self._written_bytes = 0, 0.0, 0
        self._storage.create(SHARD)
        self._build(files, has_blocks=has_blocks)
        self._storage.merge(SHARD, self._make_row())  # The first write opens the shard, and gives it a journal.

    @property
    def cost(self) -> Cost:
        return Cost(1000 * self._cpu_seconds / self._writes, self._written_bytes / self._writes)

    def take_turn(self) -> None:
        batches = [self._make_row() for _ in range(WRITES_PER_TURN)]
        bytes_before, cpu_before = read_written_bytes(os.getpid()).passed, time.process_time()
        for rows in batches:
            self._storage.merge(SHARD, rows)
        self._cpu_seconds += time.process_time() - cpu_before
        self._written_bytes += read_written_bytes(os.getpid()).passed - bytes_before
        self._writes += len(batches)

    def _build(self, file_count: int, *, has_blocks: bool) -> None:
        files = [self._write_full_file(number) for number in range(1, file_count + 1)]
        listed = EMPTY_LIST.add(files)
        for start in range(0, file_count, FILES_PER_BLOCK) if has_blocks else ():
            listed = listed.set_block(Block(tuple(files[start : start + FILES_PER_BLOCK])))
        replace_list(self._storage.shard_path(SHARD), SHARD, listed)

    def _write_full_file(self, number: int) -> ListedFile:
        encoded = encode_file(SHARD, self._make_row(), COMPACTED)
        file = encoded.describe(number)._replace(memory_bytes=ParquetStorage.file_bytes)
        (self._storage.shard_path(SHARD) / file.name).write_bytes(encoded.content)
        return file

    def _make_row(self) -> Batch:
        row_time = next(self._times)
        return from_rows([Row(row_time, "cpu,host=host-0001", "usage", row_time, "42.5")])


class Round(NamedTuple):
    many: Cost
    few: Cost


def measure_round(turns: int, *, has_blocks: bool) -> Round:
    with tempfile.TemporaryDirectory(prefix="etcdmeta-bench-") as folder:
        many = Shard(Path(folder, "many"), MANY_FILES, has_blocks=has_blocks)
        few = Shard(Path(folder, "few"), FEW_FILES, has_blocks=has_blocks)
        for _ in range(turns):
            many.take_turn()
            few.take_turn()
        return Round(many.cost, few.cost)


def run(scale: Scale) -> Iterator[Result]:
    what = f"a write of one row, {MANY_FILES:,} files ÷ {FEW_FILES}"
    for kind, has_blocks in {"in blocks": True, "loose": False}.items():
        rounds = [measure_round(scale.operations, has_blocks=has_blocks) for _ in range(min(scale.rounds, MAX_ROUNDS))]
        setting = f"{kind}, {scale.operations * WRITES_PER_TURN:,} writes, {format_rounds(len(rounds))}"
        cpu = [Pair(each.many.cpu_milliseconds, each.few.cpu_milliseconds) for each in rounds]
        yield ratio(f"CPU of {what}", setting, cpu, unit="ms")
        written = [Pair(each.many.written_bytes, each.few.written_bytes) for each in rounds]
        yield ratio(f"bytes of {what}", setting, written, unit="B")
