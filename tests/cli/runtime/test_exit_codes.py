"""Exit codes, error messages and questions."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator

import pytest

from etcdmeta import errors
from etcdmeta.cli.runtime import exit_codes
from etcdmeta.cli.runtime.session import CliSession, Declined, confirm
from etcdmeta.store.preparation import before_commit

CODES = {
    "DatabaseNotFound": 3, "PolicyNotFound": 3, "GroupNotFound": 3, "ShardNotFound": 3, "OwnerNotFound": 3,
    "NodeNotFound": 3, "QueryNotFound": 3, "SubscriptionNotFound": 3, "UserNotFound": 3, "NotInitialised": 3,
    "DatabaseExists": 4, "PolicyExists": 4, "QueryExists": 4, "SubscriptionExists": 4, "UserExists": 4,
    "NodeExists": 4, "OwnerExists": 4, "NodesRequired": 4, "ReplicationFactorTooLow": 4, "DurationTooLow": 4,
    "IncompatibleDurations": 4, "TransitionRefused": 4, "StaleAttempt": 4,
    "ServiceWouldEnd": 4, "NodeUnavailable": 4, "NodeOwnsShards": 4, "CommandTooLarge": 4, "RecordUnreadable": 4,
    "ReadOnly": 4, "PrefixNotEmpty": 4, "ClusterDestroyed": 4, "ClusterRestored": 4, "ConflictPersists": 4,
    "Fenced": 4, "OperationIdReused": 4, "NodeIdentityRefused": 4, "NodeRemoved": 4, "NodeAlreadyRunning": 4,
    "WrongCluster": 4, "UnsupportedVersion": 4, "AlreadyExists": 4, "Refused": 4, "ClusterProblem": 4, "NotFound": 3,
    "InvalidName": 2, "InvalidDuration": 2, "InvalidTime": 2, "InvalidAddress": 2, "RecordTooLarge": 2,
    "InvalidQuery": 2,
    "ConfigurationInvalid": 2, "InvalidInput": 2, "UnreadableRequest": 2, "UnknownCommand": 2, "MessageTooLarge": 2,
    "DeadlineInvalid": 2,
    "OperationIdInvalid": 2,
    "Unavailable": 5, "NotEtcd": 5, "NoSpace": 5, "TooStale": 5, "AgentBehind": 5, "LimitReached": 5,
    "TooManyStreams": 5, "TooManyRequests": 5,
    "AccessRefused": 6, "Unauthenticated": 6, "PermissionDenied": 6,
    "CopyCancelled": 4, "HistoryCompacted": 4, "MoveBlocked": 4, "PlanConflict": 4, "PlanNotFound": 3,
    "PlanDoesNotFit": 4,
    "ImportConflict": 4, "ImportNotFound": 3, "OldAgentsRunning": 4,
    "ClusterHeld": 4, "LeaseHeld": 4, "RecordNotFound": 3, "RecordChanged": 4, "TooManyRecords": 4,
    "JobNotFound": 3,
    "DropNotSeen": 4,
    "PointsRefused": 2, "StaleRoute": 4, "GateFileLost": 4, "ShardUnavailable": 5, "NotAcknowledged": 8,
    "ShardDamaged": 5,
    "NodeBusy": 5, "QueriesUnsupported": 4, "QueryTimedOut": 124,
    "DeletionUnsupported": 4, "ConcurrentDeletion": 4, "DeletionIncomplete": 8,
    "SchemaTooNew": 7, "OutcomeUnknown": 9, "WaitTimedOut": 124,
    "StoreClosed": 1, "ForkedProcess": 1, "Defect": 1,
}  # fmt: skip


def subclasses_of(kind: type[errors.EtcdMetaError]) -> Iterator[type[errors.EtcdMetaError]]:
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__:
            yield child
            yield from subclasses_of(child)


def make_error(kind: type[errors.EtcdMetaError]) -> errors.EtcdMetaError:
    if issubclass(kind, errors.OutcomeUnknown):
        return kind("unknown outcome", operation_id="0190-id")
    return kind("message", value=7, rule="rule", remedy="remedy")


def test_exit_code_of_every_error() -> None:
    found = {kind.__name__: exit_codes.find_exit_code(make_error(kind)) for kind in subclasses_of(errors.EtcdMetaError)}
    assert found == CODES


def make_session(environ: dict[str, str], **flags: object) -> CliSession:
    make_error = CliSession(environ, io.StringIO(), io.StringIO(), io.StringIO())
    make_error.flags.update(flags)
    return make_error


def stderr_of(make_session: CliSession) -> str:
    assert isinstance(make_session.stderr, io.StringIO)
    return make_session.stderr.getvalue()


def test_connection_error_lists_settings_and_sources(environ: dict[str, str]) -> None:
    session = make_session(environ | {"ETCDCTL_ENDPOINTS": "a:1,b:1"})
    assert exit_codes.report_error(session, errors.Unavailable("no answer", remedy="start it")) == 5
    assert stderr_of(session).splitlines() == [
        "etcdmeta: no answer",
        "  tried:     endpoints a:1,b:1 (ETCDCTL_ENDPOINTS), cluster default (default)",
        "  remedy:    start it",
    ]


def test_unknown_outcome_names_the_operation(environ: dict[str, str]) -> None:
    session = make_session(environ)
    assert exit_codes.report_error(session, errors.OutcomeUnknown("no answer", operation_id="0190-id")) == 9
    assert "  operation: 0190-id\n" in stderr_of(session)


def test_error_as_json(environ: dict[str, str]) -> None:
    session = make_session(environ, log_format="json")
    exit_codes.report_error(session, errors.DatabaseNotFound("database 'x' is not there", value="x", remedy="look"))
    assert json.loads(stderr_of(session)) == {
        "level": "error",
        "message": "database 'x' is not there",
        "reason": "DATABASE_NOT_FOUND",
        "value": "x",
        "remedy": "look",
        "exitCode": 3,
    }


def test_partly_done(environ: dict[str, str]) -> None:
    session = make_session(environ)
    assert exit_codes.report_error(session, exit_codes.PartlyDone("2 of 3 were done", errors.Unavailable("gone"))) == 8
    assert "gone" in stderr_of(session)
    assert "2 of 3 were done" in stderr_of(session)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("answer", ["y\n", "Y\n", "yes\n", " YES \n"])
def test_confirm_accepts_yes(environ: dict[str, str], answer: str) -> None:
    session = CliSession(environ, Terminal(answer), io.StringIO(), Terminal())
    confirm(session, "this drops all")
    assert stderr_of(session) == "this drops all.\nContinue? [y/N] "


@pytest.mark.parametrize("answer", ["\n", "n\n", "no\n", "", "yesterday\n"])
def test_confirm_declines_other_answers(environ: dict[str, str], answer: str) -> None:
    session = CliSession(environ, Terminal(answer), io.StringIO(), Terminal())
    with pytest.raises(Declined):
        confirm(session, "this drops all")


def test_confirm_needs_a_terminal(environ: dict[str, str]) -> None:
    session = make_session(environ)
    with pytest.raises(errors.InvalidInput, match="add --yes"):
        confirm(session, "this drops all")
    session.flags["yes"] = True
    confirm(session, "this drops all")
    assert stderr_of(session) == ""


def test_a_read_that_times_out_before_a_commit_exits_as_a_wait() -> None:
    with pytest.raises(errors.Unavailable, match="nothing was changed") as caught, before_commit():
        raise errors.WaitTimedOut("the cache is late")
    assert exit_codes.find_exit_code(caught.value) == 124
