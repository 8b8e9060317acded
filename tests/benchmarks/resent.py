"""What points that are sent again cost `ParquetStorage`: space, and the work that frees it.

Run it with ``python -m tests.benchmarks.resent MILLIONS_OF_VALUES [SERIES [CASE...]]``.
"""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import mean
from unittest.mock import patch

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.model.durations import SECOND
from etcdmeta.node.data.batches import ROW_SCHEMA, Batch, drop_unused_names
from etcdmeta.reference.parquet import ParquetStorage

SHARD = 1
WRITTEN_ROWS = 5000
WRITES_PER_ROUND = 40
"""After so many, the storage compacts until it has nothing left to do."""
STEADY_REPEATS = 6
Filter = Callable[[pa.Array, float, int], pa.Array]
CASES: dict[str, Filter] = {
    "all": lambda numbers, _, __: numbers,
    "middle": lambda numbers, progress, _: numbers if 0.35 <= progress < 0.65 else numbers[:0],
    "series": lambda numbers, _, series: numbers.filter(pc.less(remainder(numbers, series), 0.15 * series)),
    "scattered": lambda numbers, _, __: numbers.filter(pc.less(draw(numbers, seed=1), 0.15)),
}
"""Each chooses the rows that are sent again."""


def remainder(numbers: pa.Array, divisor: int) -> pa.Array:
    return pc.subtract(numbers, pc.multiply(pc.divide(numbers, divisor), divisor))


def draw(numbers: pa.Array, seed: int) -> pa.Array:
    return pc.random(len(numbers), initializer=numbers[0].as_py() * 10 + seed)


def make_writes(values: int, series: int, version: int, choose: Filter = CASES["all"]) -> Iterator[Batch]:
    keys = pa.array([f"cpu,host=host-{number:06},region=r{number % 9}" for number in range(series)])
    for start in range(0, values, WRITTEN_ROWS):
        numbers = choose(pa.arange(start, start + WRITTEN_ROWS), start / values, series)
        if not numbers:
            continue
        columns = {
            "time": pc.multiply(pc.divide(numbers, series), 10 * SECOND),
            "series": pa.DictionaryArray.from_arrays(remainder(numbers, series).cast(pa.int32()), keys),
            "field": pa.repeat("load", len(numbers)).dictionary_encode(),
            "version": pa.repeat(version * values + start, len(numbers)),
            "value": pc.round(pc.multiply(draw(numbers, seed=2), 100), 6).cast(pa.string()),
            "checked": pa.repeat(pa.scalar(value=True), len(numbers)),
        }
        yield drop_unused_names(pa.record_batch(columns).select(ROW_SCHEMA.names).cast(ROW_SCHEMA))


def read_io() -> tuple[int, int]:
    counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counts["rchar"]), int(counts["wchar"])


def compact(storage: ParquetStorage, *, is_quiet: bool) -> float:
    """Returns the seconds of the longest step."""
    longest, has_more = 0.0, True
    with patch("etcdmeta.reference.parquet.open_shard._QUIET_SECONDS", 0 if is_quiet else 1e9):
        while has_more:
            began = time.process_time()
            has_more = storage.take_compaction_step(SHARD)
            longest = max(longest, time.process_time() - began)
    return longest


def measure(storage: ParquetStorage) -> int:
    return storage.shard_bytes(SHARD) or 0


def run(name: str, storage: ParquetStorage, writes: Iterator[Batch], unit: int | None) -> int:
    """Prints sizes as multiples of ``unit``, or else of the final size, which it returns."""
    (first_read, first_written), began = read_io(), time.process_time()
    sizes, writing, longest = [], 0.0, 0.0
    for number, rows in enumerate(writes, start=1):
        write_began = time.process_time()
        storage.merge(SHARD, rows)
        writing += time.process_time() - write_began
        sizes.append(measure(storage))
        if number % WRITES_PER_ROUND == 0:
            longest = max(longest, compact(storage, is_quiet=False))
    (_, busy_written), paused = read_io(), time.process_time()
    longest = max(longest, compact(storage, is_quiet=True))
    (read, written), ended, size = read_io(), time.process_time(), measure(storage)
    unit = unit or size
    print(
        f"{name:10} {size / 2**20:6.1f} MiB = {size / unit:.2f}, mean {mean(sizes) / unit:.2f}, "
        f"peak {max(sizes) / unit:.2f} | read {(read - first_read) / unit:.1f}, "
        f"written {(written - first_written) / unit:.1f} ({(written - busy_written) / unit:.1f} in the pause) | "
        f"CPU {ended - began:.1f} s ({writing:.1f} in writes, {ended - paused:.1f} in the pause), step {longest:.2f} s",
        flush=True,
    )
    return size


def main(millions: str, series_count: str = "1000", *cases: str) -> None:
    values, series = round(float(millions) * 1e6), int(series_count)
    with tempfile.TemporaryDirectory() as folder:
        once = ParquetStorage(Path(folder, "once"))
        once.folder.mkdir(exist_ok=True)
        once.create(SHARD)
        unit = run("once", once, make_writes(values, series, 0), None)
        for case in cases or [*CASES, "steady"]:
            storage = ParquetStorage(shutil.copytree(once.folder, Path(folder, case)))
            versions = range(1, 1 + (STEADY_REPEATS if case == "steady" else 1))
            choose = CASES.get(case, CASES["all"])
            run(case, storage, (rows for each in versions for rows in make_writes(values, series, each, choose)), unit)
            storage.drop(SHARD)


if __name__ == "__main__":
    main(*sys.argv[1:])
