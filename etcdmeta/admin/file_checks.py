"""Asks nodes to check their files, and collects their answers."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

from etcdmeta.commands.file_check import RequestFileCheck
from etcdmeta.errors import OutcomeUnknown, PermissionDenied, ReadOnly, Unavailable
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.report.stop_check import FileFindings
from etcdmeta.store import MetaStore

PATIENCE_SECONDS = 60.0
"""How long an answer is awaited, and for how long it counts."""
RETRY_SECONDS = 5.0
"""The pause before a node is asked again that could not look at its files."""

_CANNOT_CHECK = "the database cannot push its rows, or has not opted in"


@dataclass
class _Request:
    """The times are those of ``time.monotonic()``."""

    number: int
    sent_at: float
    answered_at: float | None = None


class FileChecks:
    """The requests of one caller. ``seconds_left`` gives the timeout of a commit."""

    def __init__(self, store: MetaStore, seconds_left: Callable[[], float | None]) -> None:
        self._store = store
        self._seconds_left = seconds_left
        self._requests: dict[int, _Request] = {}
        self._refusal = ""
        """Why this caller cannot ask any node."""

    def forget(self) -> None:
        """Each node is asked anew by the next `collect`."""
        self._requests.clear()
        self._refusal = ""

    def find_awaited(self, silent_ids: Collection[int]) -> list[int]:
        """Those of the silent nodes for which it is still worth waiting."""
        now = time.monotonic()
        return sorted(node_id for node_id in silent_ids if now - self._requests[node_id].sent_at < PATIENCE_SECONDS)

    def collect(self, snapshot: Snapshot, node_ids: Collection[int]) -> FileFindings:
        """What these nodes have answered in the snapshot. Asks those whose answer is missing or outdated.

        Raises `Unavailable`.
        """
        findings = FileFindings(silent=set(), problems={}, unasked={})
        for node_id in sorted(node_ids):
            self._collect_one(snapshot, node_id, findings)
        return findings

    def _collect_one(self, snapshot: Snapshot, node_id: int, findings: FileFindings) -> None:
        record = snapshot.verification(node_id)
        check = None if record is None else record.current_file_check
        if check is None or not can_push(snapshot, node_id):
            findings.unasked[node_id] = _CANNOT_CHECK
            return
        request = self._requests.get(node_id)
        if request is None or _is_outdated(request, has_problem=bool(check.problem)):
            request = self._ask(node_id)
        if request is None:
            findings.unasked[node_id] = self._refusal
        elif check.answered < request.number:
            findings.silent.add(node_id)
        else:
            request.answered_at = request.answered_at or time.monotonic()
            if check.problem:
                findings.problems[node_id] = check.problem

    def _ask(self, node_id: int) -> _Request | None:
        """None if this caller cannot ask."""
        if self._refusal:
            return None
        try:
            outcome = self._store.execute(RequestFileCheck(node_id=node_id), timeout=self._seconds_left())
        except PermissionDenied:
            self._refusal = "asking needs the permission to write to the cluster"
        except ReadOnly:
            self._refusal = "the cluster is read-only"
        except OutcomeUnknown as error:  # the request changes nothing that the caller would have to look up
            raise Unavailable(f"cannot ask node {node_id} to check its files", remedy="try again") from error
        else:
            self._requests[node_id] = _Request(outcome.result["request"], time.monotonic())
            return self._requests[node_id]
        return None


def _is_outdated(request: _Request, *, has_problem: bool) -> bool:
    if request.answered_at is None:
        return False
    return time.monotonic() - request.answered_at > (RETRY_SECONDS if has_problem else PATIENCE_SECONDS)
