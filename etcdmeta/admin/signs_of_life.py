"""Finds out whether nodes that count as live still run. A killed one counts as live until its lease expires.

A node runs if its agent has done something since the question, which shows in one of two ways:

- At once: the agent answers at its address, and says that it holds the node's liveness key.
- After two leases: etcd still has that key, so the agent has renewed it. A new value of the key shows that sooner.

Whatever else happens at the address proves nothing. It may be on the loopback of another machine or behind a firewall,
and a refusal does not say whose it is. So the address only saves time, and never decides the answer.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from etcdmeta.admin.file_checks import PATIENCE_SECONDS, RETRY_SECONDS
from etcdmeta.admin.operator import ASK_SECONDS, AgentTls
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.entities import Liveness
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records import keys
from etcdmeta.store import MetaStore

EXPIRY_SECONDS = 3.0
"""Time that etcd may need to delete the key of an expired lease, as in the heartbeat's wait for a predecessor."""


@dataclass
class _Question:
    """``record``: the node's liveness when it was first asked. The times are those of ``time.monotonic()``."""

    record: Liveness
    answered_at: float = math.inf
    next_call: float = -math.inf
    raft_term: int | None = None
    lease_end: float = math.inf
    """Without a renewal, and as long as etcd keeps its leader."""
    key_end: float = math.inf
    """By then etcd has deleted the key of that lease."""


class SignsOfLife:
    """The questions of one caller. ``seconds_left`` gives the rest of its timeout."""

    def __init__(self, store: MetaStore, tls: AgentTls, seconds_left: Callable[[], float]) -> None:
        self._store = store
        self._tls = tls
        self._seconds_left = seconds_left
        self._questions: dict[int, _Question] = {}
        self._patience_end = math.inf

    def forget(self) -> None:
        """Each node is asked anew by the next `find_silent`."""
        self._questions.clear()
        self._patience_end = math.inf

    def find_awaited(self) -> list[int]:
        """Those of the silent nodes for which it is still worth waiting."""
        return sorted(self._select_open()) if time.monotonic() < self._patience_end else []

    def find_silent(self, snapshot: Snapshot, node_ids: Collection[int]) -> set[int]:
        """Those of the nodes that have shown no sign of life yet. A node without a lease cannot be asked.

        Raises `Unavailable`.
        """
        now = time.monotonic()
        self._patience_end = min(self._patience_end, now + PATIENCE_SECONDS)
        if any(now - each.answered_at > PATIENCE_SECONDS for each in self._questions.values()):
            self._questions = self._select_open()  # all together, or their answers might never be fresh at one time
        self._questions = {
            record.node_id: self._questions.get(record.node_id) or _Question(record)
            for record in map(snapshot.liveness, node_ids)
            if record is not None and record.lease_seconds
        }
        for node_id, question in self._select_open().items():
            record = snapshot.liveness(node_id)
            if record is not None and record.mod_revision > question.record.mod_revision:
                question.answered_at = now
        if questions := self._select_open():
            self._look_at_leases(questions)
        if questions := self._select_open():
            self._call_agents(snapshot, questions)
        return set(self._select_open())

    def _select_open(self) -> dict[int, _Question]:
        return {node_id: each for node_id, each in self._questions.items() if math.isinf(each.answered_at)}

    def _choose_timeout(self) -> float:
        """The last look of a caller whose time is up must not fail for that reason."""
        return max(1.0, min(ASK_SECONDS, self._seconds_left()))

    def _look_at_leases(self, questions: Mapping[int, _Question]) -> None:
        """One linearizable read serves all nodes."""
        absolute, before = self._store.keyspace.absolute, time.monotonic()
        start, end = map(absolute, keys.LIVENESS_RANGE)
        found = self._store.strategy.read(
            start, range_end=end, keys_only=True, deadline=before + self._choose_timeout()
        )
        revisions, after = {kv.key: kv.mod_revision for kv in found.kvs}, time.monotonic()
        for node_id, question in questions.items():
            if question.raft_term != found.raft_term:  # a new leader starts all leases again
                question.raft_term = found.raft_term
                question.lease_end, question.key_end = after + question.record.lease_seconds, math.inf
            elif before >= question.lease_end:  # counted from an answer, because a frozen etcd deletes nothing
                # An election just before the question has extended the lease by etcd's election timeout.
                question.key_end = min(question.key_end, after + max(EXPIRY_SECONDS, question.record.lease_seconds))
            # A newer value may report a problem, so it counts only when the caller's snapshot has it.
            is_unchanged = revisions.get(absolute(keys.liveness(node_id))) == question.record.mod_revision
            if is_unchanged and before >= question.key_end:
                question.answered_at = after

    def _call_agents(self, snapshot: Snapshot, questions: Mapping[int, _Question]) -> None:
        """Calls only as many as fit into one timeout. The others have their turn the next time."""
        from etcdmeta.store.agent_status import MAX_CONCURRENT_CALLS, read_agent_statuses

        now = time.monotonic()
        due = [each for each in questions.values() if each.record.agent_address and each.next_call <= now]
        due = sorted(due, key=lambda each: each.next_call)[:MAX_CONCURRENT_CALLS]
        answers = read_agent_statuses(
            list({each.record.agent_address for each in due}),
            timeout=self._choose_timeout(),
            tokens=self._store.internal.tokens,
            **self._tls._asdict(),
        )
        cluster_id = None if snapshot.cluster is None else snapshot.cluster.cluster_id
        for question in due:
            record, status = question.record, answers[question.record.agent_address]
            holder = cluster_id, record.node_id, record.create_revision
            if isinstance(status, EtcdMetaError) or (status.cluster_id, status.node_id, status.live_revision) != holder:
                question.next_call = time.monotonic() + RETRY_SECONDS
            else:
                question.answered_at = time.monotonic()
