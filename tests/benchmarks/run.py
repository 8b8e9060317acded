"""Measures the figures of tests/benchmarks/README.md but the week, in about an hour, or the topics that you name."""

from __future__ import annotations

import argparse
import json
import sys
import time
import traceback
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.measure import FULL, QUICK, Result, Scale
from tests.benchmarks.report import as_json, as_line, as_markdown
from tests.benchmarks.topics import MAIN_RUN, TOPICS


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the exit code. A topic that fails does not take the results of the others with it."""
    options = _parse(arguments)
    scale = _choose_scale(options)
    names = options.only or list(MAIN_RUN)
    if not options.only and not Influxd.is_installed():
        _tell("influxd is not installed, so the nodes are measured alone. To compare them: apt-get install influxdb")
    results: list[Result] = []
    failed = []
    began = time.monotonic()
    for number, name in enumerate(names, 1):
        _tell(f"== {name}: topic {number} of {len(names)}, after {_format_minutes_since(began)}")
        try:
            for result in TOPICS[name](scale):
                results.append(result)
                _tell(as_line(result))
        except Exception:  # noqa: BLE001 - It is shown, and decides the exit code.
            traceback.print_exc()
            failed.append(name)
    _tell(f"== ended after {_format_minutes_since(began)}")
    print(as_markdown(results, scale), end="")
    if options.json:
        options.json.write_text(json.dumps(as_json(results, scale), indent=2, ensure_ascii=False) + "\n")
    if failed:
        _tell(f"These topics have failed, and lack results: {', '.join(failed)}")
    return 1 if failed else 0


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use a tenth of the sizes, and fewer rounds")
    parser.add_argument(
        "--only",
        action="append",
        choices=TOPICS,
        metavar="TOPIC",
        help=f"run only this topic; can be given several times. The main run has {', '.join(MAIN_RUN)}. "
        f"The others are {', '.join(name for name in TOPICS if name not in MAIN_RUN)}",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results as JSON")
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"number of rounds; slow topics have fewer (default: {FULL.rounds}, or {QUICK.rounds} with --quick)",
    )
    parser.add_argument(
        "--size",
        type=int,
        metavar="N",
        help="number of shard groups or shards. Points, series, bytes and hours change in proportion "
        f"(default: {FULL.groups}, or {QUICK.groups} with --quick)",
    )
    options = parser.parse_args(arguments)
    for flag, number in {"--rounds": options.rounds, "--size": options.size}.items():
        if number is not None and number < 1:
            parser.error(f"{flag} must be at least 1, not {number}")
    if options.json and not options.json.parent.is_dir():
        parser.error(f"--json: there is no folder {options.json.parent}")
    return options


def _choose_scale(options: argparse.Namespace) -> Scale:
    scale = QUICK if options.quick else FULL
    return replace(scale, rounds=options.rounds or scale.rounds, groups=options.size or scale.groups)


def _format_minutes_since(began: float) -> str:
    return f"{(time.monotonic() - began) / 60:.1f} min"


def _tell(progress: str) -> None:
    print(progress, file=sys.stderr)
