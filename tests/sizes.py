"""The three sizes of a test run, as the option ``--size``. Without that option, pytest runs every test in full.

- ``long`` runs the tests that are marked ``long`` or use one of `LONG_FIXTURES`, and Hypothesis with all examples.
- ``normal`` runs all other tests, and Hypothesis with fewer examples.
- ``quick`` is like ``normal``, without the tests that start a process or an agent. Nobody marks them: a test is left
  out if it uses one of `PROCESS_FIXTURES`, or as soon as it tries to start one.
"""

import multiprocessing.process
import os
import subprocess
import sys

import pytest
from hypothesis import HealthCheck, settings

from etcdmeta.agent.service.server import AgentServer

LONG_FIXTURES = {
    "finished_round",  # the fault campaign
    "own_compose",  # agents in containers
}
PROCESS_FIXTURES = {"etcd_binaries", "docker"}

PERCENT_OF_EXAMPLES = {"quick": 10, "normal": 20, "long": 100, None: 100}
"""Hypothesis tries 100 examples by default, so this is also their number for a test that names none."""

_LEFT_OUT = "starts a process or an agent"
_is_left_out = False


def examples(number):
    """Returns ``max_examples`` for a Hypothesis test that has this number of examples in the long run."""
    return max(1, number * settings.default.max_examples // 100)


def pytest_addoption(parser):
    parser.addoption("--size", choices=("quick", "normal", "long"), help="which tests to run; see tests/sizes.py")


def pytest_configure(config):
    settings.register_profile(
        "etcdmeta",
        max_examples=PERCENT_OF_EXAMPLES[config.getoption("--size")],
        derandomize=False,  # otherwise CI=true would override --seed
        # On a busy machine, any example can be slow.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("etcdmeta")


@pytest.hookimpl(trylast=True)  # after Hypothesis has marked its tests
def pytest_collection_modifyitems(config, items):
    size = config.getoption("--size")
    if size is not None:
        config.hook.pytest_deselected(items=[item for item in items if not _belongs_to(size, item)])
        items[:] = [item for item in items if _belongs_to(size, item)]


def _belongs_to(size, item):
    if item.get_closest_marker("long") or LONG_FIXTURES.intersection(item.fixturenames):
        return size == "long"
    if size == "long":
        return item.get_closest_marker("hypothesis") is not None
    if size == "quick":
        return PROCESS_FIXTURES.isdisjoint(item.fixturenames)
    return True


# --- The quick run starts no process, and no agent, which would cost as much.


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    global _is_left_out
    _is_left_out = False
    with pytest.MonkeyPatch.context() as patch:
        if item.config.getoption("--size") == "quick":
            patch.setattr(subprocess.Popen, "__init__", _leave_out)
            patch.setattr(multiprocessing.process.BaseProcess, "start", _leave_out)
            for name in ("fork", "forkpty", "posix_spawn", "posix_spawnp", "system"):
                patch.setattr(os, name, _leave_out)
            patch.setattr(AgentServer, "__init__", _leave_out)
        return (yield)


def _leave_out(*_arguments, **_keywords):
    global _is_left_out
    failure = sys.exception()
    if isinstance(failure, AssertionError | pytest.fail.Exception):
        raise failure  # the test has failed already, and wanted to clean up
    _is_left_out = True
    pytest.skip(_LEFT_OUT)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """The code under test may have caught the exception of `_leave_out`, and fixtures may miss what the test does."""
    report = yield
    if _is_left_out and report.when == "teardown":
        report.outcome, report.longrepr = "passed", None
    elif _is_left_out:
        report.outcome, report.longrepr = "skipped", (str(item.path), 0, f"Skipped: {_LEFT_OUT}")
    return report


def pytest_report_teststatus(report):
    """Counts these tests apart from the skipped ones, which lack a program."""
    if report.skipped and isinstance(report.longrepr, tuple) and report.longrepr[-1].endswith(_LEFT_OUT):
        return "left out", "-", "LEFT OUT"
    return None
