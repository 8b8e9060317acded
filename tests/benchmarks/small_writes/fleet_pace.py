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

COPIES = 2
RATE = fleet.HOSTS * 10**9 / INTERVAL
MAX_ROUNDS = 3
OPERATIONS_PER_SECOND = 20
"""The scale counts operations. Its full size gives loads of 20 s."""


def fleet_pace(runs: Runs) -> Iterator[Figure]:
    pace = runs.make_pace(fleet.HOSTS, RATE)
    ours, theirs = runs.of_nodes(Setup(nodes=COPIES), pace), runs.of_influxd(pace, has_password=False)
    setting = f"two nodes with two replicas, {pace}"
    yield make_amount("failed requests", setting, "", ours.failures)
    cores = _count_cores(ours, COPIES), theirs and _count_cores(theirs, copies=1)
    yield Figure("CPU for each copy ÷ influxd", setting, "cores", *cores)
    written = ours.disk_bytes_per_request / COPIES, theirs and theirs.disk_bytes_per_request
    yield Figure("bytes to the disk for each copy of a report ÷ influxd", setting, "B", *written)
    medians = ours.median_milliseconds, theirs and theirs.median_milliseconds
    yield Figure("median latency ÷ influxd", setting, "ms", *medians)
    slowest = ours.p99_milliseconds, theirs and theirs.p99_milliseconds
    yield Figure("99th percentile of the latency ÷ influxd", setting, "ms", *slowest)


def _count_cores(cost: Cost, copies: int) -> float:
    return RATE * cost.cpu_milliseconds / 1000 / copies


def run(scale: Scale) -> Iterator[Result]:
    seconds = scale.operations / OPERATIONS_PER_SECOND
    rounds = [list(fleet_pace(Runs(seconds))) for _ in range(min(scale.rounds, MAX_ROUNDS))]
    return summarize_rounds(rounds)
