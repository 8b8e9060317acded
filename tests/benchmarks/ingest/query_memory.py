"""The peak memory of a node that answers large aggregates and lists, as their asker and as their owner."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path
from random import Random
from typing import NamedTuple

import pyarrow as pa

from tests.benchmarks.ingest.client import DATABASE, WRITE, ask, connect
from tests.benchmarks.ingest.nodes import Nodes, start_nodes
from tests.benchmarks.ingest.tsbs import START
from tests.benchmarks.measure import Result, Scale, Spread

REQUESTS = 4
GROUPS_PER_SCALE = 10
BODY_BYTES = 2_000_000
AGGREGATE = "/aggregate?field=load"
LONG_TAG = "x" * 8000


class Case(NamedTuple):
    title: str
    points: int
    make_line: Callable[[int], str]
    question: str
    """The path, and its first parameters."""
    groups: int


def make_cases(groups: int) -> list[Case]:
    def by_time(number: int) -> str:
        return f"cpu,host=h{number % 1000} load={number % 7} {START + number // 1000 * 10**9}"

    def by_series(number: int) -> str:
        return f"cpu,host=h{number} load={number % 7} {START}"

    def with_long_tag(number: int) -> str:
        return f"cpu,host={LONG_TAG}{number % 5} load={number % 7} {START + number}"

    def with_many_long_tags(number: int) -> str:
        return f"cpu,host={Random(number).randbytes(5000).hex()} load={number % 7} {START}"

    long_tags = groups * 9 // 1000
    most = 2 * groups  # With a million as ``groups``, the answer is close to the limit.
    return [
        Case("intervals of 1,000 hosts", groups, by_time, f"{AGGREGATE}&every=1s&by=host", groups),
        Case("twice as many", most, by_time, f"{AGGREGATE}&every=1s&by=host", most),
        Case("a host in each group", groups, by_series, f"{AGGREGATE}&by=host", groups),
        Case("a tag of 8 KB", groups // 4, with_long_tag, f"{AGGREGATE}&by=host", 5),
        Case("a list of tag values of 10 KB", long_tags, with_many_long_tags, "/tag-values?tag=host", long_tags),
    ]


def run(scale: Scale) -> Iterator[Result]:
    for case in make_cases(scale.groups * GROUPS_PER_SCALE):
        with start_nodes() as nodes:
            megabytes = Spread.of([measure(nodes, case)])
        what = f"peak memory of a node, {REQUESTS} requests at once: {case.title}"
        yield Result(what, f"{case.groups:,} groups, 1 round", megabytes, "MB")


def measure(nodes: Nodes, case: Case) -> float:
    """Half of the requests ask for JSON, and half for Arrow. The peak of the writes does not count."""
    lines_per_body = min(5000, BODY_BYTES // len(case.make_line(0)))
    for start in range(0, case.points, lines_per_body):
        numbers = range(start, min(start + lines_per_body, case.points))
        ask(nodes.address, WRITE, "\n".join(map(case.make_line, numbers)).encode())
    for pid in nodes.pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")

    def count_groups(number: int) -> int:
        form = ("json", "arrow")[number % 2]
        with connect(nodes.running[number % len(nodes.running)].host) as connection:
            connection.request("GET", f"{case.question}&db={DATABASE}&format={form}&timeout=5m")
            answer = connection.getresponse()
            assert answer.status == HTTPStatus.OK, answer.read()
            return answer.read().count(b"\n") if form == "json" else sum(map(len, pa.ipc.open_stream(answer)))

    with ThreadPoolExecutor(REQUESTS) as clients:
        assert set(clients.map(count_groups, range(REQUESTS))) == {case.groups}
    return nodes.peak_megabytes
