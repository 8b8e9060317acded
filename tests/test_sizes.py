"""Which tests each size runs, and with which random numbers. The tests are those of a small project."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[1]
TESTS = """
import contextlib, multiprocessing, os, subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from etcdmeta.testing.stores import serve_agent
from tests.sizes import examples

def record(name, value=None):
    with Path("ran").open("a") as file:
        print(f'["{name}", "{value}"]', file=file)

@pytest.fixture
def finished_round(): pass

@pytest.fixture
def docker(): pass

def test_pure(rng): record("pure", rng.random())

@pytest.mark.long
def test_marked(): record("marked")

@pytest.mark.soak
def test_repetition(): record("repetition")

def test_campaign(finished_round): record("campaign")

def test_containers(docker): record("containers")

def test_process():
    subprocess.run(["true"])
    record("process")

def test_shell():
    os.system("true")
    record("shell")

def test_spawn():
    multiprocessing.get_context("spawn").Process(target=int).start()
    record("spawn")

def test_process_behind_a_handler():
    with contextlib.suppress(BaseException):
        done = subprocess.run(["true"])
    assert done
    record("handler")

def test_agent(meta_store):
    with serve_agent(meta_store):
        record("agent")

@settings(max_examples=examples(50))
@given(st.integers())
def test_property(number): record("property", number)
"""
PROCESSES = {"containers", "process", "shell", "spawn", "handler", "agent"}


def run_pytest(folder, tests, *options):
    (folder / "test_project.py").write_text(tests)
    plugins = ["-p", "tests.conftest", "-o", f"pythonpath={ROOT}", "-o", "markers=long\nsoak"]
    command = [sys.executable, "-m", "pytest", "-q", *plugins, *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)


def run_project(folder, *options):
    """Returns the values that each test has recorded."""
    (folder / "ran").write_text("")
    done = run_pytest(folder, TESTS, *options)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipped" not in done.stdout
    values = {}
    for name, value in map(json.loads, (folder / "ran").read_text().splitlines()):
        values.setdefault(name, []).append(value)
    return values


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "names", "examples"),
    [
        ("--size=quick", {"pure", "property"}, 2),
        ("--size=normal", {"pure", "property", *PROCESSES}, 10),
        ("--size=long", {"marked", "campaign"}, 0),
        pytest.param(
            "--size=normal --soak", {"pure", "property", "repetition", *PROCESSES}, 50, marks=pytest.mark.soak
        ),
    ],
)
def test_each_size_has_its_tests(tmp_path, options, names, examples):
    values = run_project(tmp_path, *options.split())
    assert values.keys() == names
    assert len(values.get("property", ())) == examples


@pytest.mark.soak
def test_without_a_size_all_sizes_run_with_fixed_seeds(tmp_path):
    first, second, other = run_project(tmp_path), run_project(tmp_path), run_project(tmp_path, "--seed=2")
    assert first.keys() == {"pure", "property", "marked", "campaign", *PROCESSES}
    assert len(first["property"]) == 10
    assert first == second
    assert first["pure"] != other["pure"]
    assert first["property"] != other["property"]


def test_a_failure_counts_although_its_cleanup_starts_a_process(tmp_path):
    test = "import os\ndef test_it():\n    try: assert 0, 'real failure'\n    finally: os.system('true')"
    done = run_pytest(tmp_path, test, "--size=quick")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "AssertionError: real failure" in done.stdout
