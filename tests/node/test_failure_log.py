"""What the log says about failed requests and lasting problems, on a clock that the test moves."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from etcdmeta import errors
from etcdmeta.agent.node_problems import NodeProblems
from etcdmeta.clock import replace_clock
from etcdmeta.dataplane.traffic.failure_log import MAX_NAMED_SERIES, Cause, FailureLog, Operation
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import NodeProblem
from etcdmeta.supervision import Supervisor
from tests.node.test_problem_rules import make_requests, not_acknowledged

AWAY = Cause(errors.Unavailable, "away")


@pytest.fixture
def clock():
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    with replace_clock(clock):
        yield clock


@pytest.fixture
def failures(clock):
    return FailureLog(60, lambda: int(clock.now * SECOND))


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.parametrize(("succeeds", "doubt"), [(True, ""), (False, ", but none has succeeded since")])
def test_a_short_fault_gets_its_cause_at_once_and_then_its_count_and_times(clock, failures, caplog, succeeds, doubt):
    for clock.now in range(4):
        for _ in range(8):
            failures.note_failure(Operation.WRITES, "w", AWAY)
    assert list_warnings(caplog) == ["writes begin to fail (database w): away"]
    if succeeds:
        failures.note_success(Operation.WRITES, "w")
    for clock.now in range(4, 200):
        failures.write_due_lines()
    period = "from 1970-01-01T00:00:00Z to 1970-01-01T00:00:03Z"
    assert list_warnings(caplog)[1:] == [
        f"writes have failed (database w), 32 so far, {period}: away",
        f"writes no longer fail (database w){doubt}: 32 failed {period}",
    ]


@pytest.mark.parametrize("gap", [1, 20, 59, 61])
def test_an_hour_of_failures_among_successes_takes_few_lines(clock, failures, caplog, gap):
    for clock.now in range(3600):
        if clock.now % gap == 0:
            failures.note_failure(Operation.READS, "w", AWAY)
        failures.note_success(Operation.READS, "w")
        failures.write_due_lines()
    assert 55 <= len(list_warnings(caplog)) <= 120


def test_many_databases_share_their_lines_and_a_stop_loses_no_count(failures, caplog):
    for number in range(1000):
        failures.note_failure(Operation.WRITES, f"db{number}", AWAY)
    assert len(list_warnings(caplog)) == MAX_NAMED_SERIES + 1
    failures.close()
    assert f"writes have failed (further databases), {1000 - MAX_NAMED_SERIES} so far" in list_warnings(caplog)[-1]


def test_a_second_cause_is_not_hidden_by_the_first(failures, caplog):
    for cause in (AWAY, Cause(KeyError, "KeyError"), AWAY):
        failures.note_failure(Operation.WRITES, "w", cause)
    failures.close()
    assert list_warnings(caplog)[-1].endswith(": KeyError; away")


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (not_acknowledged(errors.PointsRefused("expired"), errors.Unavailable("away")), "away"),
        (not_acknowledged(errors.NodeBusy("busy")), "busy"),
        (errors.QueryTimedOut("too slow"), "too slow"),
        (KeyError("s3cret"), "KeyError"),
        (errors.PointsRefused("invalid"), None),
        (errors.DatabaseNotFound("typo"), None),
        (errors.PermissionDenied("no"), None),
        (asyncio.CancelledError(), "clients give up waiting"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else None,
)
def test_which_errors_are_logged_and_that_unknown_names_are_not(meta_store, caplog, error, cause):
    make_requests(meta_store, is_live=False).log_error(Operation.WRITES, "a client's text", error)
    assert list_warnings(caplog) == ([f"writes begin to fail: {cause}"] if cause else [])


def test_a_client_may_leave_a_read(meta_store, caplog):
    make_requests(meta_store).log_error(Operation.READS, "", asyncio.CancelledError())
    assert not list_warnings(caplog)


def test_the_error_of_a_deletion_is_not_quoted(meta_store, caplog):
    make_requests(meta_store).log_error(Operation.DELETIONS, "", errors.Unavailable("user=ann"))
    assert list_warnings(caplog) == ["deletions begin to fail: Unavailable"]


def test_the_end_of_a_problem_repeats_its_words(meta_store, caplog):
    problems, found = NodeProblems(Supervisor()), []
    problems.add_source(found.copy)
    for node_ids in [(2,), (2,), (2, 3), (), ()]:
        found[:] = [NodeProblem(kind="unreachable", detail="db:8088", node_ids=node_ids)] if node_ids else []
        problems.make_report(meta_store, 1)
    assert list_warnings(caplog) == [
        "n1 cannot reach n2 at db:8088",
        "this problem has changed: n1 cannot reach n2, n3 at db:8088",
        "this problem has ended: n1 cannot reach n2, n3 at db:8088",
    ]
