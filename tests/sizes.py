"""The three sizes of a test run, as the option ``--size``. Without that option, pytest runs tests of all sizes.

- ``long`` runs the tests that are marked ``long`` or use one of `LONG_FIXTURES`.
- ``normal`` runs all other tests.
- ``quick`` is like ``normal``, without the tests that start a process or an agent. Nobody marks them: a test is left
  out if it uses one of `PROCESS_FIXTURES`, or as soon as it tries to start one. Unless paths are given, it does
  not even import the tests in `NOT_QUICK`.

The option ``--soak`` adds the repetitions to any size: the tests that are marked ``soak``, and all examples of
Hypothesis. `scripts/soak tests` passes it, and CI does not.
"""

import itertools
import math
import multiprocessing.process
import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from etcdmeta.agent.service.server import AgentServer

LONG_FIXTURES = {
    "finished_round",  # the fault campaign
    "own_compose",  # agents in containers
}
PROCESS_FIXTURES = {"etcd_binaries", "docker"}

NOT_QUICK = (
    # Most tests in these folders run agents, nodes or other programs.
    "access",
    *("admin", "agent", "alerts", "benchmarks", "campaign", "consensus", "copies", "damage", "demo", "docker"),
    *("editors", "embedded", "engines", "faults", "foreign", "forking", "hold", "host", "influxdb_server", "leftovers"),
    *("nodetest", "page", "points_campaign", "reference", "simulation", "story", "stress", "year"),
    # These work through large clusters, files or schemas.
    "backup",
    "cli/display/test_plan_screens.py",
    "cli/test_schema.py",
    "importing",
    "influxdb/test_damage.py",
    "placement/test_past_reliefs.py",
    "placement/test_watermarks.py",
    "placement/test_weights.py",
    "services/applying",
)
_NOT_QUICK_PATHS = {Path(__file__).parent / name for name in NOT_QUICK}

ONLY_AT_NIGHT = pytest.StashKey[set[str]]()
"""The collected functions of which CI runs no case, as ``path::name``."""

_LEFT_OUT = "starts a process or an agent"
_is_left_out = False


def examples(number, *, in_ci=math.inf):
    """Returns ``max_examples`` for a Hypothesis test that has this number of examples with ``--soak``.

    ``in_ci``: the most examples without that option.
    """
    percent = settings.default.max_examples
    return number if percent == 100 else max(1, min(in_ci, number * percent // 100))


def soak(*values, **options):
    """Returns a case for ``parametrize`` that runs only with ``--soak``."""
    return pytest.param(*values, marks=pytest.mark.soak, **options)


def each_value_once(*axes):
    """Returns all combinations as cases for ``parametrize``. CI runs just so many that each value is in one of them."""
    diagonal = [tuple(axis[number % len(axis)] for axis in axes) for number in range(max(map(len, axes)))]
    return [case if case in diagonal else soak(*case) for case in itertools.product(*axes)]


def pytest_addoption(parser):
    parser.addoption("--size", choices=("quick", "normal", "long"), help="which tests to run; see tests/sizes.py")
    parser.addoption("--soak", action="store_true", help="also run the repetitions; see tests/sizes.py")


def pytest_configure(config):
    settings.register_profile(
        "etcdmeta",
        max_examples=_percent_of_examples(config),
        derandomize=False,  # otherwise CI=true would override --seed
        # On a busy machine, any example can be slow.
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
    settings.load_profile("etcdmeta")
    if not config.getoption("--soak"):
        # Hypothesis would parse all our modules for constants to try, which costs more than CI's examples themselves.
        providers._get_local_constants = providers.Constants


def _percent_of_examples(config):
    """Hypothesis tries 100 examples by default, so this is also their number for a test that names none."""
    if config.getoption("--soak"):
        return 100
    return 5 if config.getoption("--size") == "quick" else 20


def pytest_ignore_collect(collection_path, config):
    is_whole_quick_run = config.getoption("--size") == "quick" and not config.getoption("file_or_dir")
    return True if is_whole_quick_run and collection_path in _NOT_QUICK_PATHS else None


def pytest_collection_modifyitems(config, items):
    in_ci = {_name_function(item) for item in items if not item.get_closest_marker("soak")}
    config.stash[ONLY_AT_NIGHT] = set(map(_name_function, items)) - in_ci
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)


def _name_function(item):
    file, _, _test = item.nodeid.partition("::")
    return f"{file}::{item.originalname}"


def _is_selected(item):
    if item.get_closest_marker("soak") and not item.config.getoption("--soak"):
        return False
    size = item.config.getoption("--size")
    if size is None:
        return True
    if item.get_closest_marker("long") or LONG_FIXTURES.intersection(item.fixturenames):
        return size == "long"
    if size == "quick":
        return PROCESS_FIXTURES.isdisjoint(item.fixturenames)
    return size == "normal"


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
