"""The simulation repeats its runs, and finds planted mistakes. `.ci/run` runs it on the unchanged nodes."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.simulation.planting import RULES
from tests.simulation.themes import LANES, MIXABLE

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
PLANTED = [
    ("unsynced-folders", "crash", "a power failure could lose"),
    ("no-min-copies", "burst", "min_copies"),
    ("mark-any-attempt", "gate-races", "a write of another attempt"),
    ("short-search", "read truncate", "a search .* lacks"),
    ("adopted-digest", "file-races", "a window that has a digest"),
    ("outdated-note", "file-races", "counts as complete"),
    ("unchecked-bytes", "file-races", "pass although"),
    ("unreported-failures", "lasting", "health has said OK"),
    ("catch-up-while-unreachable", "half-working", "do not come to rest"),
    ("mark-for-cut-off", "half-working", "the faulty node takes"),
    ("default-one-copy", "gate-races", "min_copies"),
    ("majority-without-marked", "gate-races", "min_copies"),
    ("majority-with-first-copy", "errors", "a router refuses"),
]
REPLICAS = {"default-one-copy": "default", "majority-without-marked": "default", "majority-with-first-copy": "late"}
"""The other mistakes get two, which is cheapest, and leaves a node for moves."""
RARE = {"mark-for-cut-off"}
"""Only about one seed in 250 has their situation, so they need the options above."""
FIRST_SEEDS = {
    # In an earlier seed, another check finds this mistake first: its repeated marks make a write fail.
    "catch-up-while-unreachable": 7,
    # The first six seeds pass with this mistake, and would only cost time.
    "unreported-failures": 12,
    # Only a node that is cut off shows this one.
    "mark-for-cut-off": 22,
}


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
    command = f"scripts/simulate --seed {seed} --nodes 3 --seconds {seconds} --only {' '.join(MIXABLE)}"
    first, second = (run(f"{command} --trace '{trace}'") for trace in traces)
    assert first.returncode == 0, first.stdout + first.stderr
    first_lines, second_lines = (trace.read_text().splitlines() for trace in traces)
    assert any("crash: " in line for line in first_lines)
    assert first_lines == second_lines
    assert find_fingerprint(first) == find_fingerprint(second)


def test_a_failure_prints_its_story_and_the_command_that_repeats_it(run):
    # Only some seeds change a value within so short a time, so the command must name a later one than the first.
    options = "--seconds 2 --nodes 3 --replicas 2 --plant no-checksums --only damage"
    failed = run(f"scripts/simulate --seed 8 --minutes 3 {options}")
    assert "seed 8: ok" in failed.stdout
    (value,) = re.findall(r"n=\d+i", read_finding(failed))
    assert "has a changed value" in failed.stderr
    (trace,) = re.findall("The whole trace: (.*)", failed.stdout)
    assert "node 1 joined the cluster" in Path(trace).read_text()

    (command,) = re.findall("Repeat it with:\n(.*)", failed.stdout)
    repeated = run(command)
    assert value in read_finding(repeated)
    assert find_fingerprint(repeated) == find_fingerprint(failed)


def test_pulls_alone_make_a_loss_good(run):
    """The seeds of CI end before the turn of this theme."""
    result = run("scripts/simulate --seed 2 --seconds 2 --nodes 3 --replicas 2 --only last-copy")
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search("without all pushes +1 .*losses of a last copy +[1-9]", result.stdout, re.DOTALL)


def test_reads_are_complete_after_a_restore(run):
    """The seeds of CI end before the turn of this theme, too."""
    result = run("scripts/simulate --seed 305 --seconds 2 --nodes 3 --replicas 2 --only restore")
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search("restores of etcd +[1-9]", result.stdout)


@pytest.mark.soak
@pytest.mark.parametrize(("mistake", "events", "finding"), PLANTED)
def test_a_planted_mistake_is_found(run, mistake, events, finding):
    """It has only the events that matter, to save time."""
    options = f"--seed {FIRST_SEEDS.get(mistake, 1)} --replicas {REPLICAS.get(mistake, 2)}"
    result = run(f"scripts/simulate {options} --minutes 3 --nodes 3 --plant {mistake} --only {events}")
    assert re.search(finding, read_finding(result))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mistake", [name for name, rule in RULES.items() if not rule.unchecked and name not in RARE])
def test_each_broken_rule_is_found(run, mistake):
    """An error of Python would only show that the edit no longer fits."""
    only = RULES[mistake].only and f"--only {RULES[mistake].only}"
    result = run(f"scripts/simulate --seed 1 --minutes 12 --plant {mistake} {RULES[mistake].options} {only}")
    assert not re.search("(Name|Attribute|Type)Error", read_finding(result))
