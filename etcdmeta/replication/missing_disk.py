"""Notices that a node's folder is no longer on the disk with which the node has started, and that it is again.

The errors of a storage do not show that. In an empty mount point it creates new shards without an error, and on the
disk of another node it finds shards with the right ids.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from etcdmeta.errors import ShardUnavailable
from etcdmeta.model.entities import StorageProblemKind
from etcdmeta.model.storage_reports import ProblemReports

log = logging.getLogger("etcdmeta.replication")

_REMEDY = "mount its disk again; if the disk is there, restart the node"


class MissingDiskCheck:
    """``find_problem`` is `Gate.find_disk_problem`. Without ``reports``, `look` only logs. The methods block."""

    def __init__(self, find_problem: Callable[[], str], reports: ProblemReports | None) -> None:
        self._find_problem = find_problem
        self._reports = reports
        self._problem = ""
        self._absences = 0
        """Changes whenever any thread finds the disk missing."""

    @property
    def is_missing(self) -> bool:
        """The result of the last `look`."""
        return bool(self._problem)

    def require_disk(self) -> None:
        """Raises `ShardUnavailable` if the disk is missing at this moment. Any thread may call this."""
        if problem := self._ask():
            raise ShardUnavailable(f"the node's disk is missing ({problem})", remedy=_REMEDY)

    def begin_use(self) -> int:
        """Like `require_disk`, before work that may take long. Pass the result to `end_use`."""
        absences = self._absences
        self.require_disk()
        return absences

    def end_use(self, absences: int) -> None:
        """Like `require_disk`, but also raises if the disk was seen missing meanwhile, and is back."""
        self.require_disk()
        if self._absences != absences:
            raise ShardUnavailable("the node's disk was missing for a time", remedy="try again")

    def _ask(self) -> str:
        problem = self._find_problem()
        if problem:
            self._absences += 1
        return problem

    def look(self) -> None:
        """Reports a change. The calls must not overlap."""
        problem = self._ask()
        if problem == self._problem:
            return
        if problem:
            log.error("the node's disk is missing (%s), so it serves no shard; %s", problem, _REMEDY)
        else:
            log.warning("the node's disk is back")
        self._report(problem)

    def withdraw(self) -> None:
        """Ends the report, because no further `look` will. Does not block."""
        self._report("")

    def _report(self, problem: str) -> None:
        if self._reports is not None and problem:
            self._reports.report_storage_problem(StorageProblemKind.MISSING, problem)
        elif self._reports is not None and self._problem:
            self._reports.clear_storage_problem(StorageProblemKind.MISSING)
        self._problem = problem
