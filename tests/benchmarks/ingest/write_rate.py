"""What fast selections cost the writes: three nodes against those of a release that has no index of series."""

import statistics
from collections.abc import Iterator
from pathlib import Path

from tests.benchmarks.ingest.client import Cost
from tests.benchmarks.ingest.goals import CPU, DISK, RATE
from tests.benchmarks.ingest.loads import PreparedLoad, prepare_fleet, prepare_regular
from tests.benchmarks.ingest.nodes import start_nodes
from tests.benchmarks.ingest.side_by_side import ROW
from tests.benchmarks.measure import Pair, Result, Scale, format_amount, format_rounds, ratio
from tests.benchmarks.releases import find_release
from tests.compat.versions import ROOT

RELEASE = "a45ab2f2"
MAX_ROUNDS = 3
GOALS = {RATE: 0.9, CPU: None, DISK: None}


def run_regular(scale: Scale) -> Iterator[Result]:
    return compare(prepare_regular(scale), min(scale.rounds, MAX_ROUNDS))


def run_fleet(scale: Scale) -> Iterator[Result]:
    return compare(prepare_fleet(scale), min(scale.rounds, MAX_ROUNDS))


def compare(load: PreparedLoad, rounds: int) -> Iterator[Result]:
    ours, theirs = [], []
    with find_release(RELEASE) as release:
        for _ in range(rounds):
            ours.append(_write(load, ROOT))
            if release:
                theirs.append(_write(load, release))
    setting = f"{load.title}, {format_rounds(rounds)}"
    for quantity, goal in GOALS.items():
        what = f"{quantity.name}, three nodes ÷ those of {RELEASE}"
        if theirs:
            pairs = [Pair(quantity.of(new), quantity.of(old)) for new, old in zip(ours, theirs, strict=True)]
            yield ratio(ROW, what, setting, pairs, unit=quantity.unit, goal=goal, at_least=quantity.is_more_better)
        else:
            amount = format_amount(statistics.median(map(quantity.of, ours)), quantity.unit)
            yield Result(ROW, what, setting, None, "×", goal, at_least=quantity.is_more_better, ours=amount)


def _write(load: PreparedLoad, source: Path) -> Cost:
    with start_nodes(3, source) as nodes:
        cost = nodes.measure(load.values, load.bodies)
        nodes.check_stored(load.values)
    return cost
