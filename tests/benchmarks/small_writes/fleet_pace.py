"""What a running cluster costs: the fleet reports at its own pace to two nodes, which both own the shard.

The reports are evenly spread over the time, and over the nodes. Each server gets them in turn, on a new shard.
"""

from collections.abc import Iterator

from tests.benchmarks import fleet
from tests.benchmarks.ingest.tsbs import INTERVAL
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.small_writes.figures import Figure, make_amount, summarize_rounds
from tests.benchmarks.small_writes.runs import Cost, Runs
from tests.benchmarks.small_writes.servers import Setup
from tests.compat.versions import V0_6

ROW = 123
COPIES = 2
RATE = fleet.HOSTS * 10**9 / INTERVAL
MAX_ROUNDS = 5
OPERATIONS_PER_SECOND = 20
"""The scale counts operations. Its full size gives loads of 20 s."""


def fleet_pace(runs: Runs) -> Iterator[Figure]:
    pace, setup = runs.make_pace(fleet.HOSTS, RATE), Setup(nodes=COPIES)
    ours = runs.of_nodes(setup, pace)
    setting = f"two nodes with two replicas, {pace}"
    yield make_amount("failed requests", setting, "", ours.failures, goal=0)
    yield from _compare(setting, ours, V0_6, runs.of_release(V0_6, pace, setup), COPIES, cpu_goal=0.7, latency_goal=1)
    yield from _compare(setting, ours, "influxd", runs.of_influxd(pace, has_password=False), copies=1)


def _compare(
    setting: str,
    ours: Cost,
    baseline: str,
    theirs: Cost | None,
    copies: int,
    *,
    cpu_goal: float | None = None,
    latency_goal: float | None = None,
) -> Iterator[Figure]:
    """``copies``: how many the baseline keeps."""
    cores = _count_cores(ours, COPIES), theirs and _count_cores(theirs, copies)
    yield Figure(f"CPU for each copy ÷ {baseline}", setting, "cores", *cores, cpu_goal)
    written = ours.disk_bytes_per_request / COPIES, theirs and theirs.disk_bytes_per_request / copies
    yield Figure(f"bytes to the disk for each copy of a report ÷ {baseline}", setting, "B", *written)
    medians = ours.median_milliseconds, theirs and theirs.median_milliseconds
    yield Figure(f"median latency ÷ {baseline}", setting, "ms", *medians, latency_goal)
    slowest = ours.p99_milliseconds, theirs and theirs.p99_milliseconds
    yield Figure(f"99th percentile of the latency ÷ {baseline}", setting, "ms", *slowest)


def _count_cores(cost: Cost, copies: int) -> float:
    return RATE * cost.cpu_milliseconds / 1000 / copies


def run(scale: Scale) -> Iterator[Result]:
    seconds = scale.operations / OPERATIONS_PER_SECOND
    rounds = [list(fleet_pace(Runs(seconds))) for _ in range(min(scale.rounds, MAX_ROUNDS))]
    return summarize_rounds(ROW, rounds)
