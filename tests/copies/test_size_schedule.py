"""When a node commits its sizes, on a simulated clock."""

import pytest

from etcdmeta.copies.size_reporting import MAX_ALLOWANCE, choose_early_pace, compare_sizes
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.model.report_schedule import ReportSchedule

HOUR = 3600


def report_if_due(schedule, now, **change):
    is_due = schedule.is_due(now, choose_early_pace(DEFAULT_TIMES, **change))
    if is_due:
        schedule.note_report(now)
    return is_due


@pytest.mark.parametrize(
    ("actual", "differing", "is_large"),
    [
        ({1: 1000, 2: 1000, 3: 1, 4: 0}, set(), False),
        ({1: 1100, 2: 1000, 3: 1, 4: 0}, {1}, False),
        ({1: 1110, 2: 1000, 3: 1, 4: 0}, {1}, True),
        ({1: 1060, 2: 940, 3: 1, 4: 0}, {1, 2}, True),
        ({1: 1000, 2: 1000, 3: 1, 4: 1}, {4}, True),
        ({1: 1000, 2: 1000, 4: 0}, {3}, True),
        ({1: 1000, 2: 1000, 3: 1, 5: 0}, {4, 5}, False),
    ],
)
def test_which_change_is_large(actual, differing, is_large):
    assert compare_sizes({1: 1000, 2: 1000, 3: 1, 4: 0}, actual) == (differing, is_large)


@pytest.mark.parametrize(
    ("earlier_reports", "is_large", "is_at_rest", "wait"),
    [
        (1, True, False, 5),
        (1, False, True, 5),
        (1, False, False, 300),
        (50, False, True, 300),
        (50, True, False, 5),
        (95, True, False, 300),
        (95, True, True, 5),
    ],
)
def test_how_long_a_change_waits(earlier_reports, is_large, is_at_rest, wait):
    schedule = ReportSchedule(DEFAULT_TIMES.size_period, MAX_ALLOWANCE)
    for number in reversed(range(earlier_reports)):
        assert report_if_due(schedule, -5 * number, is_large=True, is_at_rest=True)
    turns = (now for now in range(HOUR) if report_if_due(schedule, now, is_large=is_large, is_at_rest=is_at_rest))
    assert next(turns) == wait


def simulate(size_at, seconds):
    """The reported size of one shard, by the second of each report."""
    schedule, reported, reports = ReportSchedule(DEFAULT_TIMES.size_period, MAX_ALLOWANCE), {}, {}
    for now in range(seconds):
        size = size_at(now)
        change = compare_sizes(reported, {1: size})
        is_at_rest = size == size_at(now - 2)
        if change.shard_ids and report_if_due(schedule, now, is_large=change.is_large, is_at_rest=is_at_rest):
            reported[1] = reports[now] = size
    return reports


def test_faster_writes_cause_no_more_reports():
    assert simulate(lambda now: now << 10, HOUR).keys() == simulate(lambda now: now << 30, HOUR).keys()


def test_sizes_that_never_stop_jumping_cause_at_most_two_reports_a_period():
    reports = simulate(lambda now: 1000 + now // 7 % 2 * now, 4 * HOUR)
    assert len(reports) <= MAX_ALLOWANCE + 2 * 4 * HOUR / 300


@pytest.mark.parametrize("seconds", [3, 60, 600, HOUR, 4 * HOUR])
def test_after_a_bulk_load_the_size_is_nearly_right_at_once_and_exact_in_the_end(seconds):
    reports = simulate(lambda now: min(now, seconds), seconds + 301)
    assert max(size for now, size in reports.items() if now <= seconds + 5) >= 0.95 * seconds
    assert max(reports.values()) == seconds
