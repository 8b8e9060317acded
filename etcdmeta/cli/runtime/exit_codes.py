"""Exit codes, and the error messages that a failed command prints to stderr.

An error message says what happened, which settings were used, and what to do about it. With ``--log-format json`` it is
one JSON object.
"""

from __future__ import annotations

import errno
import json
import traceback
from typing import TYPE_CHECKING, Any

from etcdmeta import errors

if TYPE_CHECKING:
    from etcdmeta.cli.runtime.session import CliSession


UNEXPECTED = 1
USAGE = 2
NOT_FOUND = 3
REFUSED = 4
ETCD_UNAVAILABLE = 5
ACCESS_REFUSED = 6
SCHEMA_TOO_NEW = 7
PARTLY_DONE = 8
OUTCOME_UNKNOWN = 9
DEGRADED = 10
UNAVAILABLE = 11
UNKNOWN = 12
TIMED_OUT = 124
INTERRUPTED = 130

ERROR_EXIT_CODES: tuple[tuple[type[errors.EtcdMetaError], int], ...] = (
    (errors.Defect, UNEXPECTED),
    (errors.StoreClosed, UNEXPECTED),
    (errors.NotFound, NOT_FOUND),
    (errors.NotInitialised, NOT_FOUND),
    (errors.Refused, REFUSED),
    (errors.SchemaTooNew, SCHEMA_TOO_NEW),
    (errors.ClusterProblem, REFUSED),
    (errors.ConflictPersists, REFUSED),
    (errors.Fenced, REFUSED),
    (errors.OperationIdReused, REFUSED),
    (errors.Unavailable, ETCD_UNAVAILABLE),
    (errors.LimitReached, ETCD_UNAVAILABLE),
    (errors.AccessRefused, ACCESS_REFUSED),
    (errors.OutcomeUnknown, OUTCOME_UNKNOWN),
    (errors.NotAcknowledged, PARTLY_DONE),
    (errors.DeletionIncomplete, PARTLY_DONE),
    (errors.WaitTimedOut, TIMED_OUT),
    (errors.InvalidInput, USAGE),
)
"""The first class that matches counts: an error that is both `Refused` and `InvalidInput` exits with 4."""

_CONNECTION_ERRORS = (
    errors.Unavailable,
    errors.LimitReached,
    errors.AccessRefused,
    errors.ClusterProblem,
    errors.OutcomeUnknown,
)
"""Errors whose message lists the connection settings, because one of them may be wrong."""
_PATH_ERRORS = (errno.ENAMETOOLONG, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.EACCES, errno.EROFS)


class PartlyDone(Exception):
    """Some steps of a command were done before ``cause`` stopped it. ``done`` says which, for people."""

    def __init__(self, done: str, cause: BaseException) -> None:
        super().__init__(f"{done}; {cause}")
        self.done = done
        self.cause = cause


def find_exit_code(error: BaseException) -> int:
    """Return the exit code for an error. Errors without a code of their own are defects of etcdmeta."""
    if type(error) is errors.Unavailable and isinstance(error.__cause__, errors.WaitTimedOut):
        return TIMED_OUT  # Scripts rely on this code for every wait, also for one before a commit.
    return next((code for kind, code in ERROR_EXIT_CODES if isinstance(error, kind)), UNEXPECTED)


def find_verdict_exit_code(verdict: str) -> int:
    """Return the exit code for an `etcdmeta.model.health.Health`."""
    return {"ok": 0, "unavailable": UNAVAILABLE, "unknown": UNKNOWN}.get(verdict, DEGRADED)


def report_error(session: CliSession, error: BaseException, *, code: int | None = None) -> int:
    """Print why a command failed, and return its exit code, or ``code`` if it is given."""
    error = _as_input_error(error) or error
    code = find_exit_code(error) if code is None else code
    match error:
        case PartlyDone():
            report_error(session, error.cause, code=PARTLY_DONE)
            session.note(f"{error.done}; run the same command again to do the rest", level="warning")
            return PARTLY_DONE
        case errors.EtcdMetaError():
            value = error.value if isinstance(error.value, str | int | float | None) else str(error.value)
            facts: dict[str, Any] = {"reason": error.reason, "value": value, "rule": error.rule}
            if isinstance(error, errors.OutcomeUnknown):
                facts["operation"] = error.operation_id
            if isinstance(error, _CONNECTION_ERRORS):
                names = "endpoints", "cluster", "user", "cacert", "cert", "token-file"
                facts["tried"] = session.settings.describe(*names)
            _print_error(session, error.message, {**facts, "remedy": error.remedy}, code)
        case KeyboardInterrupt():
            _print_error(session, "interrupted", {"reason": "INTERRUPTED"}, code)
        case OSError(errno=errno.ENOSPC | errno.EDQUOT | errno.EFBIG | errno.EIO):  # the output could not be written
            remedy = "free some space; `etcdmeta history` shows whether the command had changed anything"
            message = f"cannot write {error.filename or 'the output'}: {error.strerror}"
            _print_error(session, message, {"reason": "OUTPUT", "remedy": remedy}, code)
        case MemoryError():
            remedy = "give the process more; `etcdmeta history` shows whether the command had changed anything"
            _print_error(session, "out of memory", {"reason": "MEMORY", "remedy": remedy}, code)
        case _:
            message = f"unexpected error: {type(error).__name__}: {error}".rstrip(": ")
            remedy = "please report this, with the output of `etcdmeta version` and of the same command with -vv"
            _print_error(session, message, {"reason": "DEFECT", "remedy": remedy}, code)
            if session.verbosity >= 2:
                session.stderr.write("".join(traceback.format_exception(error)))
    return code


def _as_input_error(error: BaseException) -> errors.InvalidInput | None:
    """Any argument can have bytes that are no text, and any path can be unusable."""
    match error:
        case UnicodeEncodeError(encoding="utf-8"):  # the text is not shown: it may be a password
            return errors.InvalidInput("an argument or variable is not UTF-8", remedy="check the terminal's encoding")
        case OSError(filename=str(path)) if error.errno in _PATH_ERRORS:
            return errors.InvalidInput(
                f"cannot use {path[:200]}: {error.strerror}", value=path, remedy="check the path"
            )
    return None


def report_usage_error(session: CliSession, message: str, ctx: Any) -> int:
    """Print what is wrong with the command line, and the usage line of the command if typer has a context."""
    facts = {"reason": "USAGE"}
    if ctx is not None:
        facts |= {"usage": ctx.get_usage().removeprefix("Usage: "), "remedy": f"{ctx.command_path} --help"}
    _print_error(session, message, facts, USAGE)
    return USAGE


def _print_error(session: CliSession, message: str, facts: dict[str, Any], code: int) -> None:
    from etcdmeta.model.names import mask_urls

    facts = {name: value for name, value in facts.items() if value is not None}
    if isinstance(facts.get("value"), str):
        facts["value"] = mask_urls(facts["value"])
    message = session.complete_commands(mask_urls(message))  # it may repeat an argument that is misplaced
    if "remedy" in facts:
        facts["remedy"] = session.complete_commands(facts["remedy"])
    # Not from the settings, because the error may be that these are invalid.
    if (session.flags.get("log_format") or session.environ.get("ETCDMETA_LOG_FORMAT")) == "json":
        line = json.dumps({"level": "error", "message": message, **facts, "exitCode": code}, default=str)
    else:
        names = ("usage", "rule", "operation", "tried", "remedy")
        details = [f"  {name + ':':<11}{_indented(str(facts[name]))}" for name in names if name in facts]
        line = session.fit_message("\n".join([f"etcdmeta: {message}", *details]))
    session.stderr.write(line + "\n")
    session.stderr.flush()


def _indented(text: str) -> str:
    return text.strip().replace("\n", "\n" + " " * 13)
