"""Prints the files whose tests have used the most CPU time, so that whoever adds tests sees what they cost.

A process counts for the test in which it ends. Containers do not count, because they are no children of pytest.
"""

import resource
from collections import Counter

import pytest

SHOWN = 15
COLLECTING = "(importing and collecting)"
SHARED = "(shared by all tests: etcd, imports of forked programs)"


def pytest_configure(config):
    config.pluginmanager.register(Costs())


def measure_cpu_seconds():
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class Costs:
    """A worker measures, and attaches the seconds to its reports. The process that prints adds them up."""

    def __init__(self):
        self.counted_seconds = 0.0
        self.unreported = Counter()
        self.is_ending = False
        self.totals = Counter()

    def charge(self, name):
        seconds = measure_cpu_seconds()
        self.unreported[name] += seconds - self.counted_seconds
        self.counted_seconds = seconds

    def pytest_collection_finish(self):
        self.charge(COLLECTING)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_teardown(self, nextitem):
        self.is_ending = nextitem is None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        self.charge(SHARED if self.is_ending else item.nodeid)
        report.cpu_seconds = dict(self.unreported)
        self.unreported.clear()
        return report

    def pytest_runtest_logreport(self, report):
        self.totals.update(getattr(report, "cpu_seconds", {}))  # The report of a crash has none.

    def pytest_terminal_summary(self, terminalreporter):
        if not self.totals:
            return
        files = Counter()
        for name, seconds in self.totals.items():
            file, _, _test = name.partition("::")
            files[file] += seconds
        is_one_file = len(files.keys() - {COLLECTING, SHARED}) == 1
        kind, costs = ("tests", self.totals) if is_one_file else ("files", files)
        terminalreporter.section(f"the dearest {kind}, of {costs.total():.0f} s of CPU")
        for name, seconds in costs.most_common(SHOWN):
            _file, _, test = name.partition("::")
            terminalreporter.line(f"{seconds:6.1f} s  {test or name}")
