"""`NodeTimes`: how long a node's parts wait. Only etcdmeta's own tests pass other values than the defaults."""

from __future__ import annotations

import random
from dataclasses import dataclass

from etcdmeta.agent.times import AgentTimes
from etcdmeta.copies.times import CopyTimes
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.replication.sends import DEFAULT_SEND_TIMEOUT_SECONDS
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS


@dataclass(frozen=True, kw_only=True)
class NodeTimes(CopyTimes, AgentTimes):
    """All times are in seconds."""

    # --- The storage

    hang: float = 5.0
    """After this time, a call of the storage hangs."""

    refusal: float = 10.0
    """How long other calls still wait for one that hangs. A refused write marks its owner, but all disks may stall."""

    shortest_yield: float = 0.002
    """How long a background call lets writes go first, however quick the previous one was."""

    slice: float = 0.1
    """How long a call of a comparison should keep writes waiting. See `RangeSlices`."""

    comparison: float = 8.0
    """For a whole comparison. The asker gets no answer before it has ended, and gives up after 15 s of silence."""

    erasure_stall: float = 30.0
    """How long a deletion, a copy or a verification waits for an erasure that makes no progress."""

    quiet_window: float = 30.0
    """How long a window of a shard must have had no write before its digest is saved, and how often a node looks."""

    # --- Other nodes

    send_timeout: float = DEFAULT_SEND_TIMEOUT_SECONDS
    """See `Router`."""

    settle: float = DEFAULT_WRITE_TIMEOUT_SECONDS + 1.0
    """A write may wait at a busy owner until its timeout. Only after this time, a row is known not to be on its way.

    The row of a write with a longer timeout may be reported as a difference. The only harm is that it is sent twice.
    """

    longest_busy_pause: float = 5.0
    """See `choose_busy_pause`."""

    read_patience: float = 0.5
    """How long a read waits for a page before it asks another owner as well, unless that one is known to be loaded."""

    keep_alive: float = 0.1
    """How often an owner shows that it is working on a selection or a query. It is well below ``read_patience``."""

    page_timeout: float = 15.0
    """An owner that brings no page in this time has failed."""

    slow_owner_memory: float = 10.0
    """After this time, an owner that was slow gets a new chance."""

    load_window: float = 30.0
    """The reported load is the mean of this time. It spans several batches of a client that sends every 10 s."""

    # --- The start and the shutdown

    start_wait: float = 1.0
    """How long a request waits for a node that is starting. It is less than the time after which a router marks it."""

    drain: float = 1.0
    """How long running writes, and then copies, may take during the shutdown."""

    def choose_busy_pause(self, refusals: int) -> float:
        """How long a copy or a verification waits after so many answers in a row that the other node is busy."""
        return backoff_delay(refusals, random.random(), first=0.2, maximum=self.longest_busy_pause)


DEFAULT_TIMES = NodeTimes()
