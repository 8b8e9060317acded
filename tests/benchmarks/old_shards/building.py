"""Writes hours of the fleet into one shard, and keeps its files for later runs."""

import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from etcdmeta import MetaStore
from etcdmeta.node.data.batches import join_batches
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.reference.parquet.data_file import COMPACTED, GROUP_BYTES, FileStyle
from etcdmeta.reference.parquet.shard_folder import ShardFolder
from tests.benchmarks import fleet
from tests.benchmarks.ingest.baselines import Baseline
from tests.benchmarks.ingest.client import CLIENTS, WRITE, connect, request
from tests.benchmarks.ingest.nodes import REFERENCE_PROGRAM, Nodes, start_nodes
from tests.benchmarks.ingest.tsbs import INTERVAL, START, Load, iterate_bodies
from tests.benchmarks.measure import FULL, Scale
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.processes import read_cpu_seconds
from tests.docs.pages import ROOT

HOUR = 3600 * 10**9
HOURS = 12
REPORTS_PER_POD = 6 * HOUR // INTERVAL
REPORTS_PER_INTERVAL = round(fleet.HOSTS * (1 - fleet.MISSED_SHARE))
KEPT = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "etcdmeta" / "old-shards"

_RUN_DUCKDB = f"""import sys; sys.path.append({str(ROOT)!r})
from tests.docs.pages import DUCKDB_PAGE, load_program
program = load_program(DUCKDB_PAGE)
program["main"](program["DuckStorage"])"""
PROGRAMS = {"Parquet": REFERENCE_PROGRAM, "DuckDB": ("-c", _RUN_DUCKDB)}


class OldShard(NamedTuple):
    """So many ``hours`` of the fleet, in one of the `PROGRAMS`.

    With ``series``, it has so many of the regular load instead, with one field. For ``lateness``, see `make_reports`.
    """

    storage: str
    hours: float
    start: int = START
    series: int = 0
    lateness: int = 0

    def __str__(self) -> str:
        if self.series:
            return f"{self.storage}, {self.series:,} series with {self.intervals} values each"
        late_hosts = f", with hosts that are {self.lateness / HOUR:g} hours late" if self.lateness else ""
        return f"{self.storage}, {self.hours:g} hours of the fleet{late_hosts}"

    @property
    def intervals(self) -> int:
        return max(1, round(self.hours * HOUR / INTERVAL))

    @property
    def end(self) -> int:
        """No point is later. The missed reports are a matter of chance, so this leaves some room."""
        return self.start + (self.intervals + 2) * INTERVAL

    @property
    def size(self) -> str:
        """For the names of folders."""
        if self.series:
            return f"{self.series}x{self.intervals}"
        return f"{self.hours:g}-late" if self.lateness else f"{self.hours:g}"

    def make_bodies(self) -> Iterator[bytes]:
        if self.series:
            return iterate_bodies(Load(self.series * self.intervals, hosts=self.series, fields=1, start=self.start))
        return islice(make_intervals(self.start, self.lateness), self.intervals)

    @property
    def folder(self) -> Path:
        """Where the files of a node are kept."""
        return KEPT / f"node-{self.storage}-{self.size}"

    def find_baseline_folder(self, kind: type[Baseline]) -> Path:
        return KEPT / f"{kind.PROGRAM}-{self.size}"


class WriteCost(NamedTuple):
    """All of it includes the work in the background. No compaction is forced."""

    cpu_seconds: float
    disk_megabytes: float
    peak_megabytes: float


def choose_shard(scale: Scale, full_hours: float = HOURS, storage: str = "Parquet") -> OldShard:
    """``full_hours``: those of the full scale."""
    return OldShard(storage, full_hours * scale.groups / FULL.groups)


def make_intervals(start: int = START, lateness: int = 0) -> Iterator[bytes]:
    """Yields ten seconds of the fleet at a time, without end."""
    reports = fleet.make_reports(start=start, reports_per_pod=REPORTS_PER_POD, lateness=lateness)
    while True:
        yield b"".join(islice(reports, REPORTS_PER_INTERVAL))


def write_shard(shard: OldShard) -> WriteCost:
    """Writes one copy, and keeps its files in place of any earlier ones."""
    with start_nodes(1, PROGRAMS[shard.storage]) as nodes:
        add_absent_owner(nodes.store, nodes.find_shard().id)
        cpu_seconds = _measure_writing(shard, nodes.address, *nodes.pids)
        cost = WriteCost(cpu_seconds, sum(nodes.count_disk_bytes()) / 1e6, nodes.peak_megabytes)
        _keep_files(nodes, shard.folder)
    return cost


def write_baseline_shard(shard: OldShard, kind: type[Baseline]) -> WriteCost:
    """Like `write_shard`, for another database."""
    with ExitStack() as stack, fill_folder(shard.find_baseline_folder(kind)) as unfinished:
        server = kind(stack)
        server.start()
        cpu_seconds = _measure_writing(shard, server.address, server.pid)
        cost = WriteCost(cpu_seconds, server.count_disk_bytes() / 1e6, server.peak_megabytes)
        server.keep_files(unfinished)
    return cost


def _measure_writing(shard: OldShard, address: str, pid: int) -> float:
    """Returns the CPU seconds until the server is at rest."""
    cpu_before = read_cpu_seconds(pid)
    _write_all(address, shard.make_bodies())
    return wait_until_at_rest(pid) - cpu_before


def place_files(shard: OldShard, folders: Sequence[Path]) -> None:
    """Gives the shard to nodes that are not running. It is written first, if no earlier run has done that."""
    if not shard.folder.exists():
        write_shard(shard)
    for number, folder in enumerate(folders):
        shutil.copytree(shard.folder, folder, dirs_exist_ok=True)
        if number and shard.storage == "Parquet":
            _encode_again(folder, COMPACTED._replace(group_bytes=GROUP_BYTES - 1000 * number))


def place_baseline_files(shard: OldShard, baseline: Baseline) -> None:
    """Like `place_files`, for a server that has not started yet."""
    folder = shard.find_baseline_folder(type(baseline))
    if not folder.exists():
        write_baseline_shard(shard, type(baseline))
    baseline.place_files(folder)


def _encode_again(folder: Path, style: FileStyle) -> None:
    """Real owners compact independently. Equal files would save them the comparison."""
    storage = ParquetStorage(folder)
    (shard_id,) = storage.shards()
    files = ShardFolder(storage.shard_path(shard_id), shard_id)
    for file in files.files:
        files.rewrite(file, join_batches(files.read(file)), style)
    while storage.take_compaction_step(shard_id):  # This makes the indexes again.
        pass


def add_absent_owner(store: MetaStore, shard_id: int) -> int:
    """A node saves digests only if the shard has another owner. That one is down, so that it takes no core."""
    (owner,) = store.read_consistent().shard(shard_id).owners
    absent = store.add_node("absent:8088")
    store.begin_copy(shard_id, owner.node_id, absent.id)
    store.fail_owner(shard_id, absent.id, "it never runs")
    return absent.id


def _write_all(address: str, bodies: Iterator[bytes]) -> None:
    """The bodies are made meanwhile, because together they take gigabytes."""
    lock = threading.Lock()

    def take_body() -> bytes | None:
        with lock:
            return next(bodies, None)

    def run_client(_: int) -> None:
        with connect(address) as connection:
            for body in iter(take_body, None):
                request(connection, WRITE, body)

    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(run_client, range(CLIENTS)))


def _keep_files(nodes: Nodes, folder: Path) -> None:
    """Stops the node."""
    (node,) = nodes.running
    shard_id = nodes.find_shard().id
    node.stop()
    with fill_folder(folder) as unfinished:
        unfinished.mkdir()
        for path in node.shards.iterdir():
            if path.stem == str(shard_id):
                copy = shutil.copytree if path.is_dir() else shutil.copy
                copy(path, unfinished / path.name)


@contextmanager
def fill_folder(folder: Path) -> Iterator[Path]:
    """Yields the path of a folder to make. It replaces ``folder`` only when it is complete."""
    unfinished = folder.with_name(f"{folder.name}.unfinished-{os.getpid()}")
    unfinished.parent.mkdir(parents=True, exist_ok=True)
    try:
        yield unfinished
        shutil.rmtree(folder, ignore_errors=True)
        unfinished.rename(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
