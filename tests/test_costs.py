"""A run prints its dearest files. The project here makes up the time that its tests and their processes use."""

import os
import subprocess
import sys

import pytest

CONFTEST = """
import resource, types, pytest

used = {resource.RUSAGE_SELF: 1, resource.RUSAGE_CHILDREN: 0}
resource.getrusage = lambda who: types.SimpleNamespace(ru_utime=used[who], ru_stime=0)

@pytest.fixture(scope="session")
def use():
    def add(own=0, children=0):
        used[resource.RUSAGE_SELF] += own
        used[resource.RUSAGE_CHILDREN] += children
    yield add
    add(children=2)
"""
OVERHEAD = ["2.0 s  (shared by all tests: etcd, imports of forked programs)", "1.0 s  (importing and collecting)"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "heading", "lines"),
    [
        ("-p xdist -n 1", "the dearest files, of 30 s of CPU", ["20.0 s  test_b.py", "7.0 s  test_a.py"]),
        ("test_a.py", "the dearest tests, of 10 s of CPU", ["4.0 s  test_two", "3.0 s  test_one"]),
    ],
)
def test_the_dearest_come_first(tmp_path, options, heading, lines):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_a.py").write_text("def test_one(use): use(3)\ndef test_two(use): use(4)")
    (tmp_path / "test_b.py").write_text("def test_process(use): use(children=20)")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.costs", *options.split()]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=120)
    _, _, table = output.partition(heading)
    assert [line.strip() for line in table.splitlines()[1:-1]] == lines + OVERHEAD, output
