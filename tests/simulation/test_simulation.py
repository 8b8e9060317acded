"""The simulation repeats its runs, and finds planted mistakes. `.ci/run` runs it on the unchanged nodes."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.simulation.campaign import LANES
from tests.sizes import soak

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
PLANTED = [
    ("unsynced-folders", "crash", "a power failure could lose"),
    ("own-clock", "clock", "versions of node . are wrong"),
    ("no-checksums", "damage read", "nobody sent|acknowledged point|wrong groups"),
    ("lost-is-empty", "damage read", "acknowledged point|wrong groups"),
    ("no-mark", "pause", "an acknowledged point is missing"),
    ("old-tokens", "lag loss delay full-disk racing-writes", "takes a write that misses the new copy"),
    ("no-tombstones", "delete pause", "deleted points|wrong groups|lacks the deletion"),
    ("early-turn", "slow-disk", "without a turn|overlap"),
    ("unerased-list", "delete no-erasure", "a list .* deleted or unselected names"),
    ("short-search", "read", "a search .* lacks"),
    ("no-overlap", "truncate", "a search .* lacks"),
    ("write-in-scan", "late-writes", "has a wrong digest|has a digest in memory"),
    ("kept-on-disk", "late-writes", "has a digest after a"),
    ("erased-digest", "delete", "has a digest in memory"),
    ("older-release", "crash late-writes", "has a wrong digest"),
    ("older-digests", "crash late-writes", "has a wrong digest"),
]
PLANTED_IN_CI = {"unsynced-folders", "no-mark", "short-search", "kept-on-disk"}
"""One each for the checks of the disks, the writes, the reads and the digests. The test of a failure has a fifth."""


@pytest.fixture
def run(tmp_path):
    def run(command):
        environment = os.environ | {"TMPDIR": str(tmp_path)}
        words = shlex.split(command)
        return subprocess.run(words, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    return run


def find_fingerprint(result):
    """Returns that of the last seed."""
    return re.findall(r"fingerprint ([0-9a-f]{8})", result.stdout)[-1]


def read_finding(result):
    assert result.returncode == 1, result.stdout + result.stderr
    return " ".join(result.stdout.partition("Finding:")[2].split())


@pytest.mark.soak
def test_the_same_seed_gives_the_same_run_event_for_event(run, seed, tmp_path):
    """In CI, the next test compares the fingerprints of two runs."""
    seconds = LANES["crash"] + 5  # It outlasts the longest wait for a crash.
    traces = tmp_path / "first", tmp_path / "the second"
    command = f"scripts/simulate --seed {seed} --nodes 3 --seconds {seconds} --only {' '.join(LANES)}"
    first, second = (run(f"{command} --trace '{trace}'") for trace in traces)
    assert first.returncode == 0, first.stdout + first.stderr
    first_lines, second_lines = (trace.read_text().splitlines() for trace in traces)
    assert any("crash: " in line for line in first_lines)
    assert first_lines == second_lines
    assert find_fingerprint(first) == find_fingerprint(second)


def test_a_failure_prints_its_story_and_the_command_that_repeats_it(run):
    # Only some seeds change a value within so short a time, so the command must name a later one than the first.
    failed = run("scripts/simulate --seed 0 --minutes 3 --seconds 2 --nodes 3 --plant no-checksums --only damage")
    assert "seed 0: ok" in failed.stdout
    (value,) = re.findall(r"n=\d+i", read_finding(failed))
    assert "has a changed value" in failed.stderr
    (trace,) = re.findall("The whole trace: (.*)", failed.stdout)
    assert "node 1 joined the cluster" in Path(trace).read_text()

    (command,) = re.findall("Repeat it with:\n(.*)", failed.stdout)
    repeated = run(command)
    assert value in read_finding(repeated)
    assert find_fingerprint(repeated) == find_fingerprint(failed)


@pytest.mark.parametrize(
    ("mistake", "events", "finding"),
    [case if case[0] in PLANTED_IN_CI else soak(*case) for case in PLANTED],
    ids=[mistake for mistake, *_ in PLANTED],
)
def test_a_planted_mistake_is_found(run, mistake, events, finding):
    """It has only the events that matter, to save time."""
    result = run(f"scripts/simulate --seed 1 --minutes 3 --nodes 3 --plant {mistake} --only {events}")
    assert re.search(finding, read_finding(result))
