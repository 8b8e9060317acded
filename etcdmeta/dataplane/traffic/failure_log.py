"""`FailureLog`: logs from when to when the requests of clients have failed, how many, and why."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.model.names import quote_name
from etcdmeta.report.text import format_time_to_second

log = logging.getLogger("etcdmeta.node")

MAX_NAMED_SERIES = 10
"""How many series name their database. Further databases share one, so that they do not flood the log."""
_FIRST_COUNT_AFTER = 1 / 12
"""The time until the first count is logged, as a fraction of the longest interval."""


class Operation(StrEnum):
    """A kind of request, as the log names it."""

    WRITES = "writes"
    READS = "reads"
    QUERIES = "queries"
    DELETIONS = "deletions"
    OTHER = "other requests"


class Cause(NamedTuple):
    """Why a request has failed. ``text`` has no secrets."""

    error_class: type[BaseException]
    text: str


class _Subject(NamedTuple):
    """The kind of request and the database of one series of failures.

    ``database`` is "" if it is unknown. With ``is_rest``, this stands for all that have no series of their own.
    """

    operation: Operation
    database: str = ""
    is_rest: bool = False

    def name_database(self) -> str:
        if self.is_rest:
            return " (further databases)"
        return f" (database {quote_name(self.database)})" if self.database else ""


@dataclass(slots=True)
class _Series:
    """Failures that follow each other. The fields that end in ``_at`` are monotonic, and the others times of day.

    ``causes``: the latest text of each class of errors since the last line.
    """

    began_at: float
    last_failed_at: float
    logged_at: float
    first_time: int
    last_time: int
    count: int = 1
    has_success_since: bool = False
    causes: dict[type[BaseException], str] = field(default_factory=dict)

    def describe_period(self) -> str:
        return f"from {format_time_to_second(self.first_time)} to {format_time_to_second(self.last_time)}"


class FailureLog:
    """Logs the first failure at once, then the count at growing intervals, and the end. Any thread may use it.

    ``pause``: the longest interval, in seconds. A series ends after so long without a failure.
    ``read_time`` returns nanoseconds since 1970.
    """

    def __init__(self, pause: float, read_time: Callable[[], int]) -> None:
        self._pause = pause
        self._read_time = read_time
        self._lock = threading.Lock()
        self._series: dict[_Subject, _Series] = {}

    def note_success(self, operation: Operation, database: str) -> None:
        # This takes no lock, because the garbage collector can end a read in any thread.
        if self._series and (series := self._series.get(_Subject(operation, database))) is not None:
            series.has_success_since = True

    def note_failure(self, operation: Operation, database: str, cause: Cause) -> None:
        """Counts a failure, and logs it if it begins a series.

        ``database`` must exist, or be "". Otherwise clients could put any text into the log.
        """
        with self._lock:
            now, time = clock.monotonic(), self._read_time()
            self._write_due_lines(now)
            subject = self._choose_subject(operation, database)
            series = self._series.get(subject)
            if series is None:
                self._series[subject] = _Series(
                    began_at=now, last_failed_at=now, logged_at=now, first_time=time, last_time=time
                )
                log.warning("%s begin to fail%s: %s", operation, subject.name_database(), cause.text)
                return
            series.count += 1
            series.last_failed_at = now
            series.last_time = time
            series.has_success_since = False
            series.causes[cause.error_class] = cause.text

    def write_due_lines(self) -> None:
        """Logs the counts and the ends that are due. Call this regularly."""
        with self._lock:
            self._write_due_lines(clock.monotonic())

    def close(self) -> None:
        """Logs the counts of the series that have not ended, because the node stops."""
        with self._lock:
            for subject, series in self._series.items():
                _log_count(subject, series)
            self._series.clear()

    def _choose_subject(self, operation: Operation, database: str) -> _Subject:
        subject = _Subject(operation, database)
        if subject in self._series or len(self._series) < MAX_NAMED_SERIES or not database:
            return subject
        return _Subject(operation, is_rest=True)

    def _write_due_lines(self, now: float) -> None:
        for subject, series in list(self._series.items()):
            if series.causes and now - series.logged_at >= self._choose_interval(series):
                _log_count(subject, series)
                series.logged_at = now
                series.causes.clear()
            if now - series.last_failed_at >= self._pause:
                _log_end(subject, series)
                del self._series[subject]

    def _choose_interval(self, series: _Series) -> float:
        """Returns the seconds between the last line of a series and its next one.

        It doubles, so that a short fault gets its count soon, and a long one gets few lines.
        """
        age = series.logged_at - series.began_at
        return min(max(age, _FIRST_COUNT_AFTER * self._pause), self._pause)


def _log_count(subject: _Subject, series: _Series) -> None:
    causes = f": {'; '.join(series.causes.values())}" if series.causes else ""
    where, period = subject.name_database(), series.describe_period()
    log.warning("%s have failed%s, %d so far, %s%s", subject.operation, where, series.count, period, causes)


def _log_end(subject: _Subject, series: _Series) -> None:
    where, period = subject.name_database(), series.describe_period()
    # The clients may only have given up. Successes are known only for a named database.
    doubt = ", but none has succeeded since" if subject.database and not series.has_success_since else ""
    log.warning("%s no longer fail%s%s: %d failed %s", subject.operation, where, doubt, series.count, period)
