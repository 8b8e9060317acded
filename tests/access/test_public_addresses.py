"""Addresses beyond loopback. The other files choose `PUBLIC_SETUPS` when they run in the namespace."""

from pathlib import Path

import pytest

from tests.access.namespace import run_pytest_inside

FILES = ("public_starts.py", "test_table.py", "test_admins.py")


@pytest.mark.long
@pytest.mark.timeout(900)  # Each of the tests inside has the usual limit.
def test_the_rules_hold_beyond_loopback(tmp_path, pytestconfig):
    files = [str(Path(__file__).with_name(name)) for name in FILES]
    options = [f"--basetemp={tmp_path / 'inside'}", "-p", "no:cacheprovider", "--show-capture=no"]
    options += ["--soak"] * pytestconfig.getoption("--soak")
    done = run_pytest_inside(*files, *options, "--verbose", "--tb=short")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "[public-mutual-tls] PASSED" in done.stdout
