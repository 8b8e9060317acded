"""Planned restarts: whether nodes can be stopped, and the period in which they may be down."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from etcdmeta.admin.file_checks import FileChecks
from etcdmeta.admin.operator import AgentTls
from etcdmeta.admin.signs_of_life import SignsOfLife
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.node_maintenance import EndMaintenance, StartMaintenance
from etcdmeta.errors import InvalidInput, Unavailable, WaitTimedOut
from etcdmeta.model.entities import Node
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.report.etcd_alarms import read_alarms
from etcdmeta.report.stop_check import FileFindings, StopCheck, check_stop, describe_absence
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store import MetaStore
from etcdmeta.store.arguments import AnyDuration, to_duration
from etcdmeta.store.preparation import before_commit
from etcdmeta.store.reading import require_cluster, watch_snapshots

DEFAULT_PERIOD = "1h"
_READ_SECONDS = 5.0

OnWait = Callable[[str], None]
"""Is told what is missing, whenever that changes."""


def ok_to_stop(
    store: MetaStore,
    *nodes: int | str,
    min_copies: int | None = None,
    wait: bool = False,
    timeout: float | None = None,
    on_wait: OnWait | None = None,
    tls: AgentTls | None = None,
) -> StopCheck:
    """Whether each shard of these nodes keeps ``min_copies`` complete serving copies if they all stop now.

    By default, that is as many as a write of the shard needs: `Shard.min_copies`.

    It asks etcd, so an old cache never says yes, and neither does a full etcd. Before a yes, the other owners check
    their files. One that cannot do that is named in ``unchecked_nodes``, and its agent must show that it still runs:
    at once if this process reaches its port, with ``tls`` if needed, and otherwise by outliving two leases. An owner
    that stays silent for a minute, or until ``timeout``, does not count. One without an agent does. The call reserves
    nothing.

    With ``wait`` it returns only a yes, and waits for that without a limit unless there is a ``timeout``.
    Raises `NodeNotFound`, `InvalidInput`, `Unavailable`, `WaitTimedOut`.
    """
    if min_copies is not None and min_copies < 1:
        raise InvalidInput(f"invalid number of copies: {min_copies}", value=min_copies, rule="it is at least 1")

    inquiry = _StopInquiry(store, nodes, min_copies, timeout, tls or AgentTls())
    return inquiry.wait_for_yes(on_wait) if wait else inquiry.answer_once()


class _StopInquiry:
    """One call of `ok_to_stop`."""

    def __init__(
        self, store: MetaStore, nodes: Sequence[int | str], min_copies: int | None, timeout: float | None, tls: AgentTls
    ) -> None:
        check_optional_seconds(timeout)
        self._store = store
        self._nodes = nodes
        self._min_copies = min_copies
        self._timeout = timeout
        self._deadline = math.inf if timeout is None else time.monotonic() + timeout
        self._checks = FileChecks(store, lambda: None if timeout is None else _left(self._deadline))
        self._signs = SignsOfLife(store, tls, lambda: _left(self._deadline))

    def answer_once(self) -> StopCheck:
        read_deadline = self._store.internal.deadline(self._timeout)
        snapshot = _read(self._store, self._timeout)
        alarms = read_alarms(self._store, _left(read_deadline))
        verdict = self._judge(snapshot, alarms)
        # These snapshots are newer than the consistent one, and the nodes' answers arrive with them.
        newer = watch_snapshots(self._store, lambda: _left(self._deadline))
        while verdict.awaited_ids and (newest := next(newer, None)) is not None:
            verdict = self._judge(newest, alarms)
        return verdict.answer

    def wait_for_yes(self, on_wait: OnWait | None) -> StopCheck:
        answers: deque[StopCheck] = deque(maxlen=1)

        def find_missing(snapshot: Snapshot) -> str:
            alarms = read_alarms(self._store, min(_READ_SECONDS, _left(self._deadline)))
            verdict = self._judge(snapshot, alarms)
            answers.append(verdict.answer)
            if verdict.awaited_ids:
                return f"n{verdict.awaited_ids[0]} has not answered yet"
            return "" if verdict.answer else str(verdict.answer)

        wait_until_nothing_is_missing(self._store, find_missing, self._timeout, on_wait)
        return answers.pop()

    def _judge(self, snapshot: Snapshot, alarms: Collection[str]) -> _Verdict:
        files: FileFindings | None = None

        def check_files(partner_ids: set[int]) -> FileFindings:
            nonlocal files
            files = self._checks.collect(snapshot, partner_ids)
            silent = self._signs.find_silent(snapshot, files.unasked)
            unasked = {node_id: reason for node_id, reason in files.unasked.items() if node_id not in silent}
            return FileFindings(files.silent | silent, files.problems, unasked)

        node_ids, now = find_node_ids(snapshot, self._nodes), time.time_ns()
        answer = check_stop(
            snapshot, node_ids, now, min_copies=self._min_copies, alarms=alarms, check_files=check_files
        )
        if files is None:
            self._checks.forget()  # the metadata says no, and much can happen to the files until that changes
            self._signs.forget()
            return _Verdict(answer, awaited_ids=[])
        is_proven = answer.ok and not answer.unchecked_nodes
        awaited_ids = [] if is_proven else self._checks.find_awaited(files.silent)
        return _Verdict(answer, awaited_ids if answer.ok else awaited_ids + self._signs.find_awaited())


class _Verdict(NamedTuple):
    """``awaited_ids``: the nodes that have not answered yet, and may improve the answer."""

    answer: StopCheck
    awaited_ids: list[int]


def start_maintenance(
    store: MetaStore,
    *nodes: int | str,
    duration: AnyDuration = DEFAULT_PERIOD,
    reason: str = "",
    timeout: float | None = None,
) -> list[Node]:
    """For ``duration`` from now, nothing is repaired away from these nodes, and their absence raises no alert.

    Raises `NodeNotFound`, `InvalidDuration`.
    """
    length, deadline = to_duration(duration), store.internal.deadline(timeout)
    with before_commit():
        node_ids = find_node_ids(_read(store, timeout), nodes)
    for node_id in node_ids:
        store.execute(StartMaintenance(node_id=node_id, duration=length, reason=reason), timeout=_left(deadline))
    return [store.latest().node(node_id) for node_id in node_ids]


def end_maintenance(
    store: MetaStore,
    *nodes: int | str,
    wait: bool = False,
    timeout: float | None = None,
    on_wait: OnWait | None = None,
) -> list[Node]:
    """End the maintenance periods of these nodes; with ``wait``, only when they are live and have caught up.

    Raises `NodeNotFound`, and `WaitTimedOut`, after which the periods continue.
    """
    deadline = store.internal.deadline(timeout)
    snapshot = wait_until_back(store, *nodes, timeout=timeout, on_wait=on_wait) if wait else _read(store, timeout)
    node_ids = find_node_ids(snapshot, nodes)
    for node_id in node_ids:
        store.execute(EndMaintenance(node_id=node_id), timeout=None if timeout is None else _left(deadline))
    return [store.latest().node(node_id) for node_id in node_ids]


def wait_until_back(
    store: MetaStore, *nodes: int | str, timeout: float | None = None, on_wait: OnWait | None = None
) -> Snapshot:
    """Wait until these nodes are not down, and have caught up. Raises `NodeNotFound`, `WaitTimedOut`."""

    def find_missing(snapshot: Snapshot) -> str:
        absences = (describe_absence(snapshot, node_id, time.time_ns()) for node_id in find_node_ids(snapshot, nodes))
        return "; ".join(filter(None, absences))

    return wait_until_nothing_is_missing(store, find_missing, timeout, on_wait)


def find_node_ids(snapshot: Snapshot, nodes: Sequence[int | str]) -> list[int]:
    """The ids of nodes that are given by id or host, each once. Raises `NodeNotFound`, `InvalidInput`."""
    if not nodes:
        raise InvalidInput("no node is given", rule="at least one is needed", remedy="give ids or hosts")
    return sorted({get_unremoved_node(snapshot, snapshot.node(node).id).id for node in nodes})


def _read(store: MetaStore, timeout: float | None) -> Snapshot:
    return require_cluster(store, store.internal.read_with_liveness(timeout))


def _left(deadline: float) -> float:
    return max(0.0, deadline - time.monotonic())


def _time_the_tries(store: MetaStore, deadline: float) -> Iterator[object]:
    """Yields when it is time to look again. A store that is still starting has no snapshots to wait for."""
    while not _has_data(store, min(_READ_SECONDS, _left(deadline))):
        yield None
        if not _left(deadline):
            return
    yield from watch_snapshots(store, lambda: _left(deadline))


def _has_data(store: MetaStore, seconds: float) -> bool:
    """Waits for the first data for at most ``seconds``."""
    if math.isinf(store.freshness().age):
        try:
            store.wait_live(seconds)
        except Unavailable:
            return False
    return True


def wait_until_nothing_is_missing(
    store: MetaStore, find_missing: Callable[[Snapshot], str], timeout: float | None, on_wait: OnWait | None
) -> Snapshot:
    """The first consistent snapshot in which nothing is missing. Outlasts an outage: etcd may be restarting, too."""
    deadline, missing = math.inf if timeout is None else time.monotonic() + timeout, ""
    for _ in _time_the_tries(store, deadline):
        before = missing
        try:
            snapshot = _read(store, min(_READ_SECONDS, _left(deadline)))
            missing = find_missing(snapshot)
        except (Unavailable, WaitTimedOut) as error:
            if _left(deadline) or not missing:  # otherwise this read only had too little time
                missing = f"no current metadata: {error.message}"
        else:
            if not missing:
                return snapshot
        if on_wait is not None and missing != before:
            on_wait(missing)
    raise WaitTimedOut(f"the wait has timed out: {missing}", remedy="remove the cause, or use a longer timeout")
