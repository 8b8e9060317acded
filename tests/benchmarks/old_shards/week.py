"""A shard with a whole week of the fleet, on two owners. It is built from the shard of 12 hours, without any write."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.fleet import LINES_PER_REPORT
from tests.benchmarks.ingest.client import WRITE, connect, request, wait_until_idle
from tests.benchmarks.ingest.readers import NodeReader
from tests.benchmarks.ingest.tsbs import START
from tests.benchmarks.measure import Result, Scale, Spread, format_rounds, seconds
from tests.benchmarks.old_shards import hasty_node
from tests.benchmarks.old_shards.building import HOUR, choose_shard
from tests.benchmarks.old_shards.dashboard import Server, ask_all
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.moves import copy_to_second_owner
from tests.benchmarks.old_shards.owners import Owners, launch_owners
from tests.benchmarks.old_shards.questions import LAST_MINUTES, LAST_VALUES, PANEL, Moment, Question
from tests.benchmarks.old_shards.repeating import repeat_shard
from tests.benchmarks.processes import pid_of, read_cpu_seconds, read_peak_megabytes

WEEK_HOURS = 167.5
"""The last half hour of the shard group is left for the writes of the benchmark."""
_MONDAY = START - 4 * 24 * HOUR
"""The start of the shard group."""
_WRITTEN_INTERVALS = 3


def run(scale: Scale) -> Iterator[Result]:
    """The first owner saves the digests as a `hasty_node`, and the second one copies them with the files.

    Both start again as ordinary nodes before the writes and the questions.
    """
    week = choose_shard(scale, WEEK_HOURS)._replace(start=_MONDAY)
    repeat_shard(choose_shard(scale), week)
    with launch_owners(week, count=1, spares=1) as owners:
        first, _ = owners.nodes
        first.stop()
        owners.launch(first, program=hasty_node.PROGRAM)
        yield from copy_to_second_owner(owners)
        owners.settle()
        yield from _measure(owners, scale.rounds)


def _measure(owners: Owners, rounds: int) -> Iterator[Result]:
    """CPU is that of both owners."""

    def report(what: str, values: Sequence[float], unit: str) -> Result:
        return Result(what, f"{owners.shard}, {format_rounds(len(values))}", Spread.of(values), unit)

    first, _ = owners.nodes
    files = list((first.shards / str(owners.shard_id)).iterdir())
    yield report(f"bytes on disk, in {len(files):,} files", [sum(path.stat().st_size for path in files) / 1e6], "MB")
    starts = [_start_again(owners, node) for node in owners.nodes]
    yield report("a start, until the node is live", [start.seconds for start in starts], "s")
    yield report("its CPU", [start.cpu_seconds for start in starts], "s")
    wait_until_at_rest(*map(pid_of, owners.nodes))

    latencies, cpu_milliseconds = _write_small_requests(owners)
    yield report("a small write to both owners, one at a time", latencies, "ms")
    yield report("its CPU", [cpu_milliseconds], "ms")
    for what, hours, question in (
        (f"{PANEL.title}, over 12 hours", 12, PANEL),
        (f"{PANEL.title}, over the week", WEEK_HOURS, PANEL),
        (LAST_MINUTES.title, WEEK_HOURS, LAST_MINUTES),
        (LAST_VALUES.title, WEEK_HOURS, LAST_VALUES),
    ):
        costs = [_ask(owners, question, hours, host) for host in range(rounds)]
        yield report(f"CPU of {what}", costs, "ms")
    yield report("peak memory of a node since its start", list(map(read_peak_megabytes, owners.nodes)), "MB")
    for what, end in (("a stop", ReferenceNode.stop), ("a kill", ReferenceNode.kill)):
        wait_until_at_rest(*map(pid_of, owners.nodes))
        yield report(f"CPU of catching up 10 s after {what}", [owners.miss_ten_seconds(end)], "s")


class _Start(NamedTuple):
    seconds: float
    cpu_seconds: float


def _start_again(owners: Owners, node: ReferenceNode) -> _Start:
    node.stop()
    return _Start(seconds(partial(owners.launch, node)), read_cpu_seconds(pid_of(node)))


def _write_small_requests(owners: Owners) -> tuple[list[float], float]:
    """Returns the milliseconds of each request, and those of CPU for one."""
    lines = b"".join(owners.take_interval() for _ in range(_WRITTEN_INTERVALS)).splitlines(keepends=True)
    reports = [b"".join(lines[first : first + LINES_PER_REPORT]) for first in range(0, len(lines), LINES_PER_REPORT)]
    pids = list(map(pid_of, owners.nodes))
    cpu_before = read_cpu_seconds(*pids)
    with connect(owners.nodes[0].host) as connection:
        latencies = [1000 * seconds(partial(request, connection, WRITE, report)) for report in reports]
    return latencies, 1000 * (wait_until_idle(*pids) - cpu_before) / len(reports)


def _ask(owners: Owners, question: Question, hours: float, host: int) -> float:
    """Returns the milliseconds of the first owner. The second one must have the same answer."""
    moment = Moment(owners.next_time - round(hours * HOUR), owners.next_time, host)
    pids = list(map(pid_of, owners.nodes))
    servers = {node.host: Server(NodeReader(node.host), pids) for node in owners.nodes}
    return ask_all(servers, partial(question.ask, moment=moment))[owners.nodes[0].host]
