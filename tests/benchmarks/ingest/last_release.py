"""What columns could make slower: a single point, and a storage that takes rows.

The baseline is release c2861b2, whose nodes work on rows. Each version has one node, and the versions take turns.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from etcdmeta.model.names import pluralize
from tests.benchmarks.ingest.client import DATABASE, WRITE, ask, connect, request, write_all
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.runs import Runs
from tests.benchmarks.ingest.tsbs import Load, make_bodies
from tests.benchmarks.measure import Pair, Result, alternate, ratio, seconds
from tests.benchmarks.processes import read_cpu_seconds
from tests.benchmarks.releases import find_release
from tests.compat.versions import REFERENCE_PROGRAM, V0_3

ROW = 42
MAX_ROUNDS = 3
MAX_LATENCY_FACTOR = 2
MAX_SQLITE_POINTS = 10_000
SQLITE_PROGRAM = ("-c", "from etcdmeta.reference import main, storage; main(storage.Storage)")


def report(what: str, setting: str, pairs: Sequence[Pair], unit: str, goal: float | None) -> Result:
    what = f"{what} ÷ {V0_3}"
    if not pairs:
        return Result(ROW, what, setting, None, "×", goal)
    return ratio(ROW, what, f"{setting}, {pluralize(len(pairs), 'round')}", pairs, unit=unit, goal=goal)


def latency(runs: Runs) -> Iterator[Result]:
    with find_release(V0_3) as release:
        for storage, program in {"default storage": REFERENCE_PROGRAM, "SQLite": SQLITE_PROGRAM}.items():
            pairs = compare_latencies(runs, release, program) if release else []
            yield report("latency of a request with one point", storage, pairs, "ms", MAX_LATENCY_FACTOR)


def compare_latencies(runs: Runs, release: Path, program: Sequence[str]) -> list[Pair]:
    rounds, requests = min(runs.scale.rounds, MAX_ROUNDS), runs.scale.operations // 2
    load = Load(rounds * requests, hosts=10)
    bodies = make_bodies(load, lines_per_request=1)

    def time_request(connection: HTTPConnection, waiting: Iterator[bytes]) -> float:
        return 1000 * seconds(partial(request, connection, WRITE, next(waiting)))

    with start_nodes(source=release) as theirs, start_nodes(program=program) as ours:
        with connect(theirs.address) as to_theirs, connect(ours.address) as to_ours, runs.observe(ours.pids):
            time_theirs = partial(time_request, to_theirs, iter(bodies))
            time_ours = partial(time_request, to_ours, iter(bodies))
            pairs = [alternate(time_theirs, time_ours, requests) for _ in range(rounds)]
        assert read_all(ours, load) == read_all(theirs, load)
    return pairs


def sqlite(runs: Runs) -> Iterator[Result]:
    load = Load(min(runs.load.points, MAX_SQLITE_POINTS))
    with find_release(V0_3) as release:
        pairs = compare_row_storages(runs, release, load) if release else {}
    for work in ("write", "read"):
        for clock, goal in {"time": 1, "CPU": None}.items():
            yield report(f"{clock} to {work} a value with SQLite", str(load), pairs.get((work, clock), []), "µs", goal)


def compare_row_storages(runs: Runs, release: Path, load: Load) -> dict[tuple[str, str], list[Pair]]:
    """By the work and the clock. Each round has new nodes."""
    bodies = make_bodies(load)
    works = {"write": lambda nodes: write_all([nodes.address], bodies), "read": lambda nodes: read_all(nodes, load)}

    def measure(nodes: Nodes, work: str) -> dict[str, float]:
        cpu_before = read_cpu_seconds(*nodes.pids)
        elapsed = seconds(partial(works[work], nodes))
        cpu_seconds = read_cpu_seconds(*nodes.pids) - cpu_before
        return {"time": elapsed * 1e6 / load.values, "CPU": cpu_seconds * 1e6 / load.values}

    pairs = defaultdict(list)
    for _ in range(min(runs.scale.rounds, MAX_ROUNDS)):
        with (
            start_nodes(source=release) as theirs,
            start_nodes(program=SQLITE_PROGRAM) as ours,
            runs.observe(ours.pids),
        ):
            for work in works:
                baseline = measure(theirs, work)
                for clock, amount in measure(ours, work).items():
                    pairs[work, clock].append(Pair(amount, baseline[clock]))
    return pairs


def read_all(nodes: Nodes, load: Load) -> bytes:
    lines = ask(nodes.address, f"/read?db={DATABASE}")
    found = lines.count(b"usage_")
    assert found == load.values, f"a read has {found:,} of {load.values:,} values"
    return lines
