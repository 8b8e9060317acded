"""A long name is not multiplied by the number of its tags, fields or rows, neither in memory nor on the disk."""

import subprocess
import sys

import pytest

from tests.docs.pages import ROOT
from tests.sizes import soak


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.parametrize(
    ("case", "memory_megabytes", "disk_megabytes"),
    [
        ("many tags", 30, 3),
        soak("longest key", 50, 6),
        soak("many measurements", 60, 6),
        ("many fields", 30, 2),
        ("long field", 30, 2),
        ("long fields in many rows", 50, 8),
        ("long tags", 70, 30),
        ("repeated name", 30, 0),
        ("deletion", 55, 0),
        ("table", 30, 0),
    ],
)
def test_long_names_take_bounded_memory_and_space(tmp_path, case, memory_megabytes, disk_megabytes):
    command = [sys.executable, "-m", "tests.reference.long_names", case, str(tmp_path)]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-2000:]
    assert int(ended.stdout) <= memory_megabytes * 10**6
    assert sum(file.stat().st_size for file in tmp_path.rglob("*")) <= disk_megabytes * 10**6
