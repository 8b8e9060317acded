"""The programs in ``programs`` embed etcdmeta. Each runs in a Python of its own, because it changes the process."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).with_name("programs")
TIMEOUT = 120


@pytest.fixture
def run_program(etcd_cluster, etcd_prefix, tmp_path):
    """Runs a program with etcd's address, a cluster's name and further arguments. Returns the lines that it prints."""

    def run(name, *arguments):
        command = [sys.executable, PROGRAMS / f"{name}.py", etcd_cluster.endpoints[0], etcd_prefix, *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stdout + done.stderr
        return done.stdout.splitlines()

    return run
