"""What the scripts run. A run of the tests that breaks must end, and must not look as if it had passed."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
CRASHING_TESTS = """
import os, pytest

@pytest.mark.parametrize("number", range(8))
def test_one(number):
    if number == 6:
        os._exit(1)
"""


@pytest.mark.parametrize(
    ("tests_do", "code", "verdict"),
    [
        ("exit 0", 0, "everything passed"),
        ("exit 3", 3, "FAILED with exit code 3: .venv/bin/python -m pytest"),
        ("exit 5", 5, "FAILED: no test was selected"),
        ("kill -TERM $PPID", -15, "STOPPED during: .venv/bin/python -m pytest"),
    ],
)
def test_the_last_line_tells_how_the_run_ended(tmp_path, tests_do, code, verdict):
    result = run_script(tmp_path, "test", "tests", tests_do=tests_do)
    assert result.returncode == code
    assert result.stdout.splitlines()[-1].startswith(f"scripts/test: {verdict}")


def run_script(folder, script, *arguments, tests_do=""):
    """Runs a script in a checkout whose programs do nothing, except for pytest, which runs the shell code given."""
    tools = ".venv/bin/ruff", ".venv/bin/mypy", ".venv/bin/lint-imports"
    bodies = dict.fromkeys(("scripts/venv", "scripts/gen-proto", *tools), "")
    for name, body in {**bodies, ".venv/bin/python": tests_do}.items():
        program = folder / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f"#!/bin/sh\n{body}\n")
        program.chmod(0o755)
    (folder / "tests" / "model").mkdir(parents=True)
    for name in ("test", "soak"):
        shutil.copy(ROOT / "scripts" / name, folder / "scripts")
    return subprocess.run([folder / "scripts" / script, *arguments], capture_output=True, text=True, check=False)


ALL_CHECKS = ["ruff", "ruff", "mypy", "lint-imports", "gen-proto"]


@pytest.mark.parametrize(
    ("arguments", "checks", "passed"),
    [
        ("", ALL_CHECKS, "--size=normal"),
        ("--quick", ["ruff", "ruff"], "--size=quick"),
        ("--long -x", [], "--size=long -x"),
        ("-p tests.late --seed 7", ALL_CHECKS, "--size=normal -p tests.late --seed 7"),
        ("--ignore tests/cli", ALL_CHECKS, "--size=normal --ignore tests/cli"),
        ("tests/model", [], "tests/model"),
        ("-k owner", [], "-k owner"),
        ("tests/model::test_it --quick", [], "--size=quick tests/model::test_it"),
    ],
)
def test_what_each_form_runs(tmp_path, arguments, checks, passed):
    result = run_script(tmp_path, "test", *arguments.split())
    *steps, tests = (line.split() for line in result.stdout.splitlines() if line.startswith("== "))
    assert [Path(program).name for _, program, *_ in steps] == checks
    assert tests[tests.index("--dist") + 2 :] == passed.split()


@pytest.mark.parametrize("line", ["test --quick --long", "test tests/nosuch.py", "soak tests --minutes soon"])
def test_wrong_arguments_run_nothing(tmp_path, line):
    result = run_script(tmp_path, *line.split())
    assert (result.returncode, result.stdout) == (2, "")
    assert line.split()[-1] in result.stderr


@pytest.mark.parametrize("line", ["test --help", "soak tests --help"])
def test_help_runs_no_tests(tmp_path, line):
    result = run_script(tmp_path, *line.split())
    assert result.returncode == 0
    assert result.stdout.count("scripts/test --long") == 1
    assert "== " not in result.stdout


def test_soak_draws_new_seeds_until_a_run_fails(tmp_path):
    fails_the_fourth_time = 'echo "$@" >>calls; [ "$(wc -l <calls)" -lt 4 ]'
    result = run_script(tmp_path, "soak", "tests", tests_do=fails_the_fourth_time)
    calls = [line.split()[-3:] for line in (tmp_path / "calls").read_text().splitlines()]
    sizes, options, seeds = zip(*calls, strict=True)
    assert sizes == ("--size=normal", "--size=long") * 2
    assert set(options) == {"--soak"}
    assert len(set(seeds)) == 2
    assert result.returncode == 1
    assert result.stderr.endswith(f"Repeat it with: scripts/test --long --soak {seeds[-1]}\n")


def test_the_workflow_has_a_job_for_each_part_of_ci():
    refused = subprocess.run([ROOT / ".ci/run", "nosuch"], capture_output=True, text=True, check=False)
    assert (refused.returncode, refused.stdout) == (2, "")
    _, _, parts = refused.stderr.partition("The parts are:")
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["run"]["strategy"]["matrix"]["part"] == parts.split()


@pytest.mark.long
def test_a_crash_ends_the_run_and_names_its_test(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "test_crash.py").write_text(CRASHING_TESTS)
    command = [sys.executable, "-m", "pytest", "-n", "1", "--dist", "loadgroup", "test_crash.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED
    assert "crashed while running 'test_crash.py::test_one[6]'" in result.stdout
