"""Runs the campaign with points in simulated time, one seed after the other, until the first finding."""

import argparse
import difflib
import itertools
import math
import secrets
import shlex
import sys
import tempfile
import textwrap
from collections import Counter
from pathlib import Path

from tests.simulation.campaign import DEFAULTS
from tests.simulation.planting import RULES, compile_edits, plant
from tests.simulation.seeds import run_seed
from tests.simulation.themes import BESIDE_CLOCK, BESIDE_RESTORE, CLOCK, LANES, RESTORE, allows_any_size
from tests.simulation.trace import select_story
from tests.simulation.world.stdlib import real_monotonic

_COMMAND = "scripts/simulate"
_DEFAULT_SECONDS = 15
_COLUMNS = 80
_RULES_FOLDER = "tests/simulation/rules/"


def main():
    options = _parse_options()
    if options.plant:
        plant(RULES[options.plant])
    end = real_monotonic() + 60 * options.minutes
    totals = Counter()
    for seed in itertools.count(options.seed):
        print(f"seed {seed}: ", end="", flush=True)  # It comes first, so that an interrupted run can be repeated.
        result = run_seed(seed, options)
        totals.update(result.figures, seeds=1, simulated=result.simulated_seconds, cpu=result.cpu_seconds)
        verdict = "FAILED" if result.finding else "ok"
        print(f"{verdict} after {result.simulated_seconds:.0f} simulated seconds, fingerprint {result.fingerprint}")
        if options.trace:
            _save_trace(options.trace, result)
        if result.finding:
            _print_failure(seed, options, result)
            return 1
        if real_monotonic() >= end:
            break
    _print_totals(totals)
    return 0


class _Parser(argparse.ArgumentParser):
    def error(self, message):
        self.exit(2, textwrap.fill(f"{self.prog}: {message}", _COLUMNS, break_on_hyphens=False) + "\n")


def _parse_options():
    parser = _Parser(prog=_COMMAND, description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=secrets.randbelow(10**9), help="the first seed (default: a new one)")
    add("--minutes", type=_at_least(0.0), default=0, help="real time in which further seeds begin (default: 0)")
    add(
        "--seconds",
        type=_at_least(1),
        default=_DEFAULT_SECONDS,
        help="simulated time with faults, for each seed (default: %(default)s)",
    )
    add("--nodes", type=_at_least(1), help="how many nodes run (default: 1 to 7, by the seed)")
    add("--replicas", choices=("1", "2", "3", *DEFAULTS), help="late: the default, in a database older than most nodes")
    add("--size", type=_at_least(3), help="apply the rules for so many nodes; above 20, a cluster is large")
    add("--only", nargs="*", choices=LANES, metavar="EVENT", help="only these beside the writes, or none: %(choices)s")
    add("--plant", type=_mistake, metavar="MISTAKE", help=f"break a rule on purpose; {_RULES_FOLDER} has the names")
    add("--trace", type=_writable_file, metavar="FILE", help="save the trace of the last seed there")
    options = parser.parse_args()
    if RESTORE in (options.only or ()) and (others := set(options.only).difference((RESTORE, *BESIDE_RESTORE))):
        parser.error(f"{min(others)} cannot run beside {RESTORE}; these can: {' '.join(BESIDE_RESTORE)}")
    if (options.nodes in (1, 2) or options.replicas == "1") and not allows_any_size(options.only or ()):
        parser.error(f"so few nodes or replicas need --only {CLOCK}, with any of these: {' '.join(BESIDE_CLOCK)}")
    if options.nodes and options.replicas not in (None, *DEFAULTS) and options.nodes < int(options.replicas):
        parser.error(f"{options.replicas} replicas need at least as many nodes")
    return options


def _at_least(least):
    def number(text):
        value = type(least)(text)
        if not least <= value < math.inf:
            raise argparse.ArgumentTypeError(f"it needs a number of at least {least:g}, not {text}")
        return value

    if isinstance(least, int):
        number.__name__ = "integer"  # argparse names the function in its error.
    return number


def _mistake(name):
    if name not in RULES:
        similar = ", ".join(difflib.get_close_matches(name, RULES, cutoff=0))
        raise argparse.ArgumentTypeError(f"{_RULES_FOLDER} has no entry {name!r}; the most similar are {similar}")
    if not RULES[name].edits:
        raise argparse.ArgumentTypeError(f"{name} has no mistake to plant. {RULES[name].unchecked}")
    try:
        compile_edits(RULES[name])
    except ValueError as error:  # Its exit code must differ from that of a finding.
        raise argparse.ArgumentTypeError(str(error)) from None
    return name


def _writable_file(text):
    try:
        Path(text).open("a").close()
    except OSError as error:
        raise argparse.ArgumentTypeError(f"cannot write {text}: {error.strerror}") from None
    return Path(text)


def _save_trace(path, result):
    lines = [*result.trace, f"Finding: {result.finding or 'none'}"]
    path.write_text("".join(f"{line}\n" for line in lines))


def _print_failure(seed, options, result):
    path = options.trace or Path(tempfile.mkdtemp(prefix="simulation-"), f"{seed}.log")
    _save_trace(path, result)
    print("\nThe last events, and the lines about the finding's shard or point:", file=sys.stderr)
    for line in select_story(result.trace, result.finding):
        print(textwrap.fill(line, _COLUMNS, subsequent_indent=16 * " ", max_lines=3), file=sys.stderr)
    headline, *details = result.finding.splitlines()
    print("", textwrap.fill(f"Finding: {headline}", _COLUMNS), *details, sep="\n")
    print(f"\nThe whole trace: {path}")
    print(f"Repeat it with:\n  {_format_command(seed, options)}")


def _format_command(seed, options):
    words = [_COMMAND, "--seed", seed]
    if options.seconds != _DEFAULT_SECONDS:
        words += ["--seconds", options.seconds]
    if options.nodes:
        words += ["--nodes", options.nodes]
    if options.replicas:
        words += ["--replicas", options.replicas]
    if options.size:
        words += ["--size", options.size]
    if options.plant:
        words += ["--plant", options.plant]
    if options.only is not None:
        words += ["--only", *options.only]
    return shlex.join(map(str, words))


def _print_totals(totals):
    reads = ("reads", "selections", "counts")
    rows = {
        "seeds": totals["seeds"],
        "those as a large cluster": totals["large clusters"],
        "those with the defaults": totals["defaults"],
        "those without all pushes": totals["without pushes"],
        "simulated seconds": totals["simulated"],
        "faults and other events": totals["events"],
        "writes acknowledged": totals["writes"],
        "writes failed": totals["failed writes"],
        "reads and counts answered": sum(totals[kind] for kind in reads),
        "reads and counts failed": sum(totals[f"refused {kind}"] for kind in reads),
        "lists answered": totals["lists"],
        "first and last values": totals["searches"],
        "deletions acknowledged": totals["deletions"],
        "overwritten keys judged": totals["judged keys"],
        "those with one answer": totals["keys with one answer"],
        "catch-ups": totals["catch-ups"],
        "those that skipped rows": totals["skipping catch-ups"],
        "images that lacked points": totals["images"],
        "those that no count showed": totals["unnoticed images"],
        "those left without a copy": totals["images without a keeper"],
        "losses of a last copy": totals["losses"],
        "restores of etcd": totals["restores"],
        "those that lost no change": totals["complete restores"],
        "pulls after them": totals["pulls after restores"],
        "reads that were excused": totals["excused reads"],
        "files adopted": totals["adopted files"],
        "pushes that checked files": totals["pushes by files"],
        "steps of threads": totals["steps"],
    }
    print(f"\n{'No finding.':<26}{'in all':>14}{'per minute of CPU':>20}")
    for name, value in rows.items():
        print(f"{name:<26}{value:>14,.0f}{value * 60 / totals['cpu']:>20,.0f}")
