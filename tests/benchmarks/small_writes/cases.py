"""Small writes. Each case is a function that yields the figures of one round."""

from collections.abc import Callable, Iterator, Sequence

from tests.benchmarks import fleet
from tests.benchmarks.measure import Result, Scale
from tests.benchmarks.overload import FILLING_PART
from tests.benchmarks.small_writes.client import Pace
from tests.benchmarks.small_writes.figures import Figure, make_amount, summarize_rounds
from tests.benchmarks.small_writes.runs import Runs
from tests.benchmarks.small_writes.servers import Setup

MAX_ROUNDS = 3
OPERATIONS_PER_SECOND = 80
"""The scale counts operations. Its full size gives loads of 5 s."""
CONNECTIONS = 128
SCHEDULED_RATE = 200
OVERLOAD_FACTOR = 4


def compare(runs: Runs, title: str, setup: Setup, pace: Pace) -> Iterator[Figure]:
    ours, theirs = runs.of_nodes(setup, pace), runs.of_influxd(pace, setup.has_password)
    setting = f"{title}, {pace}"
    cpu = ours.cpu_milliseconds, theirs and theirs.cpu_milliseconds
    yield Figure("CPU for a request ÷ influxd", setting, "ms", *cpu)
    rates = ours.requests_per_second, theirs and theirs.requests_per_second
    yield Figure("requests a second ÷ influxd", setting, "/s", *rates)
    latencies = ours.median_milliseconds, theirs and theirs.median_milliseconds
    yield Figure("median latency ÷ influxd", setting, "ms", *latencies)
    yield make_amount("failed requests", setting, "", ours.failures)


def one_node(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "one node", Setup(), runs.make_pace(CONNECTIONS))


def three_nodes(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "three nodes with two replicas", Setup(nodes=3), runs.make_pace(CONNECTIONS))


def password(runs: Runs) -> Iterator[Figure]:
    setup = Setup(has_password=True)
    return compare(runs, "the agent's port with a password", setup, runs.make_pace(CONNECTIONS))


def own_route(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "a builder's route", Setup(has_own_route=True), runs.make_pace(CONNECTIONS))


def schedule(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "one node", Setup(), runs.make_pace(fleet.HOSTS, SCHEDULED_RATE))


def one_connection(runs: Runs) -> Iterator[Figure]:
    return compare(runs, "one node", Setup(), runs.make_pace(1))


def burst(runs: Runs) -> Iterator[Figure]:
    """All hosts connect at the same moment, and each sends one report."""
    pace = runs.make_pace(fleet.HOSTS)
    with runs.feed_nodes(Setup()) as feed:
        cost = feed.measure(pace, seconds=0)
    setting = f"one node, a burst on {pace}"
    yield make_amount("failed requests", setting, "", cost.failures)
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
    yield Figure("acknowledged requests ÷ peak", setting, "/s", steady_rate, peak)
    yield Figure("requests that found a free connection ÷ the load", setting, "/s", len(cost.answers) / seconds, load)
    improper = sum(not answer.is_acknowledged and not answer.is_proper_refusal for answer in cost.answers)
    yield make_amount("failures other than 503 with Retry-After", setting, "", improper)


_MAIN_CASES = one_node, three_nodes, one_connection
_VARIANTS = own_route, password, schedule, burst, overload
CASES = {case.__name__: case for case in (*_MAIN_CASES, *_VARIANTS)}


def run(scale: Scale) -> Iterator[Result]:
    return _run_cases(_MAIN_CASES, scale)


def run_variants(scale: Scale) -> Iterator[Result]:
    return _run_cases(_VARIANTS, scale)


def _run_cases(cases: Sequence[Callable[[Runs], Iterator[Figure]]], scale: Scale) -> Iterator[Result]:
    def measure_round() -> list[Figure]:
        runs = Runs(scale.operations / OPERATIONS_PER_SECOND, max_connections=scale.groups)
        return [figure for case in cases for figure in case(runs)]

    return summarize_rounds([measure_round() for _ in range(min(scale.rounds, MAX_ROUNDS))])
