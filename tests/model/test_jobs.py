"""When a builder's job runs next."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from etcdmeta.model.entities import JobReport
from etcdmeta.model.job_nodes import Candidacy
from etcdmeta.model.jobs import JobRuns, after_election, after_end, after_failure, after_resumption, after_success

NOW = 1_795_392_000 * SECOND


def elect(runs, *, from_last_success=False, jitter=0.0, interval=DAY):
    return after_election(runs, NOW, interval=interval, from_last_success=from_last_success, jitter=jitter)


def crash(runs):
    return runs.model_copy(update={"running_since": NOW})


@pytest.mark.parametrize(
    ("found", "from_last_success", "wait"),
    [
        ({}, False, 0),
        ({}, True, 0),
        ({"succeeded_at": NOW - HOUR, "next_run_at": NOW + 23 * HOUR}, False, 0),
        ({"succeeded_at": NOW - HOUR, "next_run_at": NOW + 23 * HOUR}, True, 23 * HOUR),
        ({"succeeded_at": NOW - 2 * DAY}, True, 0),
        ({"succeeded_at": NOW + 365 * DAY}, True, DAY),
        ({"failures": 9, "next_run_at": NOW + MINUTE}, False, MINUTE),
        ({"failures": 9, "next_run_at": NOW + MINUTE, "succeeded_at": NOW - 2 * DAY}, True, MINUTE),
        ({"failures": 2, "next_run_at": NOW + 365 * DAY}, False, 4 * SECOND),
        ({"running_since": NOW - MINUTE}, False, 0),
        ({"running_since": NOW - MINUTE, "unended_runs": 1}, False, MINUTE),
        ({"unended_runs": 2, "next_run_at": NOW + 10 * SECOND}, False, 10 * SECOND),
    ],
)
def test_the_wait_of_a_new_leader(found, from_last_success, wait):
    assert elect(JobRuns(**found), from_last_success=from_last_success).next_run_at == NOW + wait


def test_a_success_in_the_future_is_corrected_once_and_not_at_each_restart():
    corrected = elect(JobRuns(succeeded_at=NOW + 365 * DAY), from_last_success=True)
    later = after_election(corrected, NOW + HOUR, interval=DAY, from_last_success=True, jitter=0)
    assert later.next_run_at == NOW + DAY


@given(st.lists(st.floats(0, 1, exclude_max=True), min_size=40, max_size=40))
def test_each_crash_makes_the_wait_longer_up_to_a_day(jitters):
    runs, waits = JobRuns(), []
    for jitter in jitters:
        runs = elect(crash(runs), jitter=jitter, interval=SECOND)
        waits.append(runs.next_run_at - NOW)
    assert waits[:11] == sorted(set(waits[:11]))
    assert DAY / 2 < waits[-1] <= DAY


def test_jobs_of_one_crashed_process_wait_for_different_times():
    once = elect(crash(JobRuns()))
    assert elect(crash(once), jitter=0.1).next_run_at < elect(crash(once), jitter=0.9).next_run_at


@pytest.mark.parametrize(
    "end", [after_end, lambda runs: after_success(runs, NOW), lambda runs: after_failure(runs, NOW, "no luck")]
)
def test_any_end_of_a_run_resets_the_crashes(end):
    assert elect(crash(end(JobRuns(unended_runs=7, interval=DAY)))).unended_runs == 1


def test_the_pauses_after_failures_grow_up_to_the_interval():
    runs, pauses = JobRuns(interval=10 * SECOND), []
    for _ in range(5):
        runs = after_failure(runs, NOW, "no luck")
        pauses.append((runs.next_run_at - NOW) // SECOND)
    assert pauses == [2, 4, 8, 10, 10]


@pytest.mark.parametrize(("trouble", "wait"), [({}, HOUR), ({"failures": 20}, 0), ({"unended_runs": 5}, 0)])
def test_a_resumption_ends_only_a_wait_after_trouble(trouble, wait):
    assert after_resumption(JobRuns(next_run_at=NOW + HOUR, **trouble), NOW, 1).next_run_at == NOW + wait


@pytest.mark.parametrize(
    ("failures", "others_gave_up_at", "resigns"),
    [
        (2, [0], False),
        (3, [], False),
        (3, [0], True),
        (9, [NOW, 0], True),
        (9, [NOW - HOUR, NOW - SECOND], False),
        (9, [NOW - HOUR, NOW - MINUTE], True),
    ],
)
def test_a_failing_job_moves_at_once_only_to_a_node_that_has_not_tried(
    monkeypatch, failures, others_gave_up_at, resigns
):
    others = [JobReport(name="means", gave_up_at=time) for time in others_gave_up_at]
    monkeypatch.setattr(Candidacy, "_list_successors", lambda _: others)
    candidacy = Candidacy(snapshot=None, name="means", node_id=1, gave_up_at=0, now=NOW)
    assert candidacy.must_give_up(JobRuns(failures=failures, failed_node=1)) == resigns
