"""`CatchUpProbe`: finds out when a node that has started serves its shards again, for ``/caught-up``."""

from __future__ import annotations

import asyncio
import logging
import math
import time

from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.times import AgentTimes
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.catch_up import CatchUpBacklog, find_backlog
from etcdmeta.model.names import pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.threads import run_in_thread
from etcdmeta.throttle import Throttle

log = logging.getLogger("etcdmeta.agent")

NOT_READY = "the agent is starting or stopping"


class CatchUpProbe:
    """Waits once for the node to be live and to catch up. ``waiting_for`` says what is missing, and then stays empty.

    It never turns back, because the nodes that miss writes under load would otherwise all lose their clients at once.
    It does not wait for a copy that needs another node or an operator, because that node may start only after this one.
    That is a copy without a live and intact source, on a storage with a problem, in a cluster that refuses changes, or
    in a database without the gate. It is also one that keeps failing, and each one while none makes progress.
    """

    def __init__(self, info: AgentInfo, times: AgentTimes) -> None:
        self.waiting_for = NOT_READY
        self._info = info
        self._times = times
        self._live_since = math.inf
        self._backlog = CatchUpBacklog(awaited=frozenset(), blocked={}, activity=frozenset())
        self._advanced_at = time.monotonic()

    async def run(self) -> None:
        """Waits until the node has caught up. Call it when the agent is ready."""
        throttle = Throttle(shortest=self._times.look, longest=self._times.longest_retry_pause)
        while True:
            throttle.begin_work()
            self.waiting_for = await run_in_thread(self._look)
            if not self.waiting_for:
                break
            await asyncio.sleep(throttle.end_work())
        self._log_rest()

    def _look(self) -> str:
        """Returns what the probe still waits for, or an empty text.

        The cache may lack a mark, so only etcd can say that nothing is missing.
        """
        store = self._info.store
        assert store is not None  # the agent is ready
        try:
            if missing := self._find_missing(store.latest()):
                return missing
            return self._find_missing(store.internal.read_with_liveness(self._times.attempt))
        except EtcdMetaError as error:
            return f"no current metadata: {error.message}"

    def _find_missing(self, snapshot: Snapshot) -> str:
        node_id, now = self._info.node_id, time.monotonic()
        if not node_id:
            return ""  # the agent runs without a node
        # After a crash, the snapshot shows the lease of the previous process. Only the fence proves this one's.
        if self._info.fence() is None or not snapshot.is_live(node_id):
            self._live_since = math.inf
            return f"n{node_id} is not live yet"
        self._live_since = min(self._live_since, now)

        backlog = find_backlog(snapshot, node_id)
        if backlog != self._backlog:
            self._backlog, self._advanced_at = backlog, now
        is_stalled = now - max(self._advanced_at, self._live_since) > self._times.catch_up_stall
        if backlog.awaited and not is_stalled:
            return f"n{node_id} is catching up at {pluralize(len(backlog.awaited), 'shard')}"
        if now < self._live_since + self._times.late_marks and any(snapshot.shards_of(node_id)):
            return f"n{node_id} has just returned, and other nodes may still report writes that it has missed"
        return ""

    def _log_rest(self) -> None:
        rest = {**self._backlog.blocked, "it makes no progress": self._backlog.awaited}
        for reason, shard_ids in rest.items():
            if shard_ids:
                log.warning(
                    "/caught-up no longer waits, although node %d has not caught up at %s, such as %d, because %s",
                    self._info.node_id,
                    pluralize(len(shard_ids), "shard"),
                    min(shard_ids),
                    reason,
                )
