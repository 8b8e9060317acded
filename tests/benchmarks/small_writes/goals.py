"""The goals for small writes. Each case is a function that yields the figures of one round."""

from collections.abc import Generator, Iterator

from tests.benchmarks import fleet
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.overload import FILLING_PART
from tests.benchmarks.small_writes.client import Pace
from tests.benchmarks.small_writes.figures import Figure, make_amount, summarize_rounds
from tests.benchmarks.small_writes.runs import Cost, Runs
from tests.benchmarks.small_writes.servers import Setup
from tests.compat.versions import V0_4

ROW = 72
MAX_ROUNDS = 3
OPERATIONS_PER_SECOND = 80
"""The scale counts operations. Its full size gives loads of 5 s."""
CONNECTIONS = 128
SCHEDULED_RATE = 200
OVERLOAD_FACTOR = 4


def compare(runs: Runs, title: str, setup: Setup, pace: Pace, goal: float) -> Generator[Figure, None, Cost]:
    """Returns the cost of the nodes."""
    ours, theirs = runs.of_nodes(setup, pace), runs.of_influxd(pace, setup.has_password)
    setting = f"{title}, {pace}"
    cpu = ours.cpu_milliseconds, theirs and theirs.cpu_milliseconds
    yield Figure("CPU for a request ÷ influxd", setting, "ms", *cpu, goal)
    rates = ours.requests_per_second, theirs and theirs.requests_per_second
    yield Figure("requests a second ÷ influxd", setting, "/s", *rates, at_least=True)
    latencies = ours.median_milliseconds, theirs and theirs.median_milliseconds
    yield Figure("median latency ÷ influxd", setting, "ms", *latencies)
    yield make_amount("failed requests", setting, "", ours.failures, goal=0)
    return ours


def one_node(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "one node", Setup(), runs.make_pace(CONNECTIONS), goal=4)


def three_nodes(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "three nodes with two replicas", Setup(nodes=3), runs.make_pace(CONNECTIONS), goal=10)


def password(runs: Runs) -> Iterator[Figure]:
    setup = Setup(has_password=True)
    return compare(runs, "the agent's port with a password", setup, runs.make_pace(CONNECTIONS), goal=8)


def own_route(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "a builder's route", Setup(has_own_route=True), runs.make_pace(CONNECTIONS), goal=6)


def schedule(runs: Runs) -> Iterator[Figure]:
    pace = runs.make_pace(fleet.HOSTS, SCHEDULED_RATE)
    ours = yield from compare(runs, "one node", Setup(), pace, goal=10)
    yield make_amount("median latency", f"one node, {pace}", "ms", ours.median_milliseconds, goal=50)


def one_connection(runs: Runs) -> Iterator[Figure]:
    pace = runs.make_pace(1)
    ours = yield from compare(runs, "one node", Setup(), pace, goal=15)
    theirs = runs.of_release(V0_4, pace, Setup())
    latencies = ours.median_milliseconds, theirs and theirs.median_milliseconds
    yield Figure(f"median latency ÷ {V0_4}", f"one node, {pace}", "ms", *latencies, goal=1)


def burst(runs: Runs) -> Iterator[Figure]:
    """All hosts connect at the same moment, and each sends one report."""
    pace = runs.make_pace(fleet.HOSTS)
    with runs.feed_nodes(Setup()) as feed:
        cost = feed.measure(pace, seconds=0)
    setting = f"one node, a burst on {pace}"
    yield make_amount("failed requests", setting, "", cost.failures, goal=0)
    yield make_amount("longest latency", setting, "s", max(answer.seconds for answer in cost.answers))


def overload(runs: Runs) -> Iterator[Figure]:
    """As in `tests.benchmarks.overload`, the load is the rate of clients that wait. Then four fleets send."""
    seconds = 5 * runs.seconds
    with runs.feed_nodes(Setup()) as feed:
        load = feed.measure(runs.make_pace(CONNECTIONS), runs.seconds).requests_per_second
        cost = feed.measure(runs.make_pace(OVERLOAD_FACTOR * fleet.HOSTS, OVERLOAD_FACTOR * load), seconds)
    start, end = cost.began_at + FILLING_PART * seconds, cost.began_at + seconds
    steady_rate = sum(start <= answer.ended_at <= end for answer in cost.acknowledged) / (end - start)
    setting = f"one node, {OVERLOAD_FACTOR} × the load"
    peak = max(load, steady_rate)
    yield Figure("acknowledged requests ÷ peak", setting, "/s", steady_rate, peak, goal=0.8, at_least=True)
    yield Figure("requests that found a free connection ÷ the load", setting, "/s", len(cost.answers) / seconds, load)
    improper = sum(not answer.is_acknowledged and not answer.is_proper_refusal for answer in cost.answers)
    yield make_amount("failures other than 503 with Retry-After", setting, "", improper, goal=0)


CASES = {
    case.__name__: case
    for case in (one_node, three_nodes, own_route, password, schedule, one_connection, burst, overload)
}


def measure_round(scale: Scale) -> list[Figure]:
    runs = Runs(scale.operations / OPERATIONS_PER_SECOND, max_connections=scale.groups)
    return [figure for case in CASES.values() for figure in case(runs)]


def run(scale: Scale) -> Iterator[Result]:
    rounds = [measure_round(scale) for _ in range(min(scale.rounds, MAX_ROUNDS))]
    return summarize_rounds(ROW, rounds)
