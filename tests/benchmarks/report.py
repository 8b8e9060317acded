"""Formats the results as a Markdown table and as JSON."""

from __future__ import annotations

import os
import platform
import subprocess
from collections.abc import Sequence
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path

from etcdmeta.embedded.binaries import find_binaries
from tests.benchmarks.measure import Result, Scale, format_rounds

_NOT_MEASURED = "not measured"
_HEAD = ("what", "where", "measured (min–max of rounds)", "etcdmeta", "baseline")


def machine() -> dict[str, str]:
    """Describes the machine and the versions of the software."""
    return {
        "cores": str(os.cpu_count()),
        "cpu": _cpu(),
        "system": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "etcd": _etcd(),
        **{name: version(name) for name in ("grpcio", "protobuf", "pyarrow", "pydantic", "rpds-py")},
    }


def _cpu() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _etcd() -> str:
    program = str(find_binaries().etcd)
    output = subprocess.run([program, "--version"], check=True, capture_output=True, text=True, timeout=10).stdout
    return output.splitlines()[0].partition(":")[2].strip()


def as_json(results: Sequence[Result], scale: Scale) -> dict[str, object]:
    return {
        "machine": machine(),
        "scale": asdict(scale),
        "results": [asdict(result) for result in results],
    }


def as_markdown(results: Sequence[Result], scale: Scale) -> str:
    about = machine()
    line = f"{about.pop('cores')} cores, {about.pop('cpu')}, {about.pop('system')}"
    versions = ", ".join(f"{name} {number}" for name, number in about.items())
    rows = [_HEAD, tuple("---" for _ in _HEAD), *map(_row, results)]
    table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
    rounds = f"Medians of {format_rounds(scale.rounds)}, unless a row has its own number"
    return f"{table}\n\n{rounds}. {line}; {versions}.\n"


def as_line(result: Result) -> str:
    """For the progress of a run."""
    measured = _NOT_MEASURED if result.measured is None else _number(result.measured.median, result.unit)
    details = {"etcdmeta": result.ours, "baseline": result.baseline}
    parts = [measured, *(f"{name} {text}" for name, text in details.items() if text)]
    return f"{result.what} [{result.setting}]: {'; '.join(parts)}"


def _row(result: Result) -> tuple[str, ...]:
    return result.what, result.setting, _measured(result), result.ours, result.baseline


def _measured(result: Result) -> str:
    spread = result.measured
    if spread is None:
        return _NOT_MEASURED
    return f"{_number(spread.median, result.unit)} ({_number(spread.low)}–{_number(spread.high)})"


def _number(value: float, unit: str = "") -> str:
    text = f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
    text = text.rstrip("0").rstrip(".") if "." in text else text
    return f"{text}{unit}" if unit in {"", "×"} else f"{text} {unit}"
