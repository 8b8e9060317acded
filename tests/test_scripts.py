"""A run of the tests that breaks must end, and must not look as if it had passed."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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
        ("kill -TERM $PPID", -15, "STOPPED during: .venv/bin/python -m pytest"),
    ],
)
def test_the_last_line_tells_how_the_run_ended(tmp_path, tests_do, code, verdict):
    checks = "scripts/venv", "scripts/gen-proto", ".venv/bin/ruff", ".venv/bin/mypy", ".venv/bin/lint-imports"
    for name, body in {**dict.fromkeys(checks, ""), ".venv/bin/python": tests_do}.items():
        program = tmp_path / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f"#!/bin/sh\n{body}\n")
        program.chmod(0o755)
    script = shutil.copy(ROOT / "scripts" / "test", tmp_path / "scripts")
    result = subprocess.run([script, "tests"], capture_output=True, text=True, check=False)
    assert result.returncode == code
    assert result.stdout.splitlines()[-1].startswith(f"scripts/test: {verdict}")


def test_a_crash_ends_the_run_and_names_its_test(tmp_path):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "test_crash.py").write_text(CRASHING_TESTS)
    command = [sys.executable, "-m", "pytest", "-n", "1", "--dist", "loadgroup", "test_crash.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED
    assert "crashed while running 'test_crash.py::test_one[6]'" in result.stdout
