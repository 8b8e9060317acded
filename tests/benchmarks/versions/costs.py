"""What the rule for automatic versions costs with right clocks. The baseline is a cluster that sends no stamps.

Both clusters have three nodes, which all coordinate. They work at the same time, so a busy machine slows both alike.
"""

import json
import random
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import NamedTuple

from tests.benchmarks.ingest.client import ask, connect, request
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.tsbs import START
from tests.benchmarks.measure import Pair, Result, Scale, Spread, format_rounds, ratio
from tests.benchmarks.processes import read_cpu_seconds
from tests.benchmarks.versions.node import COUNTS_PATH, WITHOUT_RULE

PROGRAM = ("-m", "tests.benchmarks.versions.node")
_SMALL, _LARGE = 5, 5000
"""The lines of a write. Each has five values."""


class Case(NamedTuple):
    """``clients``: for each, the lines of its writes."""

    name: str
    clients: Sequence[int]
    replicas: int = 3


CASES = (
    Case("small writes, 3 clients", [_SMALL] * 3),
    Case("small writes, 24 clients", [_SMALL] * 24),
    Case("small writes, 24 clients, one replica", [_SMALL] * 24, replicas=1),
    Case("large writes, 6 clients", [_LARGE] * 6),
    Case("large beside small writes, 12 clients", [_LARGE] * 3 + [_SMALL] * 9),
)


def run(scale: Scale) -> Iterator[Result]:
    with start_nodes(3, PROGRAM) as ours, start_nodes(3, (*PROGRAM, WITHOUT_RULE)) as baseline:
        yield from compare(ours, baseline, scale)


def compare(ours: Nodes, baseline: Nodes, scale: Scale) -> Iterator[Result]:
    times, clusters = count(START), (ours, baseline)
    for number, case in enumerate(CASES):
        database, pairs = f"case{number}", []
        for cluster in clusters:
            cluster.store.create_database(database, replicas=case.replicas)
            cluster.store.create_shard_group(database, "", START)
        counted_before = _count_rows(ours)
        for _ in range(scale.rounds):
            loads = [_make_bodies(lines, scale, times) for lines in case.clients]
            before = [read_cpu_seconds(*cluster.pids) for cluster in clusters]
            _write(clusters, database, loads)
            spent = (read_cpu_seconds(*cluster.pids) - start for cluster, start in zip(clusters, before, strict=True))
            pairs.append(Pair(*spent))
        rows, setting = _count_rows(ours) - counted_before, f"{case.name}, {format_rounds(scale.rounds)}"
        yield ratio("CPU ÷ the same without stamps", setting, pairs, unit="s")
        yield Result("values that are sent twice", setting, Spread.of([100 * rows["again"] / rows["sent"]]), "%")


def _make_bodies(lines: int, scale: Scale, times: Iterator[int]) -> list[bytes]:
    def make_line(host: int) -> str:
        return f"cpu,host=h{host % 100} {','.join(f'{field}={random.random():.4f}' for field in 'abcde')} {next(times)}"

    writes = max(1, scale.operations // (4 if lines == _SMALL else 20))
    return ["\n".join(map(make_line, range(lines))).encode() for _ in range(writes)]


def _write(clusters: Sequence[Nodes], database: str, loads: Sequence[list[bytes]]) -> None:
    def run_client(address: str, bodies: list[bytes]) -> None:
        with connect(address) as connection:
            for body in bodies:
                request(connection, f"/write?db={database}", body)

    with ThreadPoolExecutor(len(clusters) * len(loads)) as threads:
        clients = [
            threads.submit(run_client, cluster.addresses[number % len(cluster.addresses)], bodies)
            for number, bodies in enumerate(loads)
            for cluster in clusters
        ]
    for client in clients:
        client.result()


def _count_rows(cluster: Nodes) -> Counter[str]:
    return sum((Counter(json.loads(ask(address, COUNTS_PATH))) for address in cluster.addresses), Counter())
