"""Runs single cases of the topics `ingest` and `ingest_variants`, for profiling."""

import argparse
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from tests.benchmarks.ingest.cases import CASES
from tests.benchmarks.ingest.runs import POINTS_PER_GROUP, Runs
from tests.benchmarks.measure import FULL
from tests.benchmarks.processes import attach
from tests.benchmarks.report import as_line


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.ingest", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES)
    parser.add_argument("--points", type=int, default=200_000, metavar="N", help="default: %(default)s")
    parser.add_argument("--alone", action="store_true", help="start neither influxd nor VictoriaMetrics")
    parser.add_argument("--attach", metavar="COMMAND", help="runs for each node's {pid}; SIGINT ends it after the work")
    options = parser.parse_args()
    if options.points < POINTS_PER_GROUP:
        parser.error(f"--points must be at least {POINTS_PER_GROUP}")
    scale = replace(FULL, groups=options.points // POINTS_PER_GROUP, rounds=1)
    observe = partial(attach, options.attach) if options.attach else nullcontext
    runs = Runs(scale, alone=options.alone, observe=observe)
    for name in options.cases:
        for result in CASES[name](runs):
            print(as_line(result), flush=True)


if __name__ == "__main__":
    main()
