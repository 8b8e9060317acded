"""Runs single cases of the topics `small_writes`, `small_writes_variants` and `fleet_pace`, for profiling."""

import argparse
import shlex
from contextlib import nullcontext
from functools import partial

from tests.benchmarks.processes import attach
from tests.benchmarks.report import as_line
from tests.benchmarks.small_writes import cases
from tests.benchmarks.small_writes.figures import summarize
from tests.benchmarks.small_writes.fleet_pace import fleet_pace
from tests.benchmarks.small_writes.runs import Runs

CASES = cases.CASES | {"fleet_pace": fleet_pace}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.small_writes", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES)
    parser.add_argument("--seconds", type=float, default=3, metavar="N", help="of a load (default: %(default)s)")
    parser.add_argument("--alone", action="store_true", help="do not start influxd")
    parser.add_argument(
        "--python",
        type=shlex.split,
        default=(),
        metavar="ARGUMENTS",
        help="come before -m and the node's module, as in --python='-m cProfile -o /tmp/node.prof'",
    )
    parser.add_argument("--attach", metavar="COMMAND", help="runs for each node's {pid}; SIGINT ends it after the work")
    options = parser.parse_args()
    if options.seconds <= 0:
        parser.error("--seconds must be more than 0")
    observe = partial(attach, options.attach) if options.attach else nullcontext
    runs = Runs(options.seconds, alone=options.alone, python_arguments=options.python, observe=observe)
    for name in options.cases:
        for figure in CASES[name](runs):
            print(as_line(summarize([figure])), flush=True)


if __name__ == "__main__":
    main()
