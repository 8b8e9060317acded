"""`NodeTimes`: how long a node's parts wait. Only etcdmeta's own tests pass other values than the defaults."""

from __future__ import annotations

import random
from dataclasses import dataclass

from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.replication.write import DEFAULT_WRITE_TIMEOUT_SECONDS


@dataclass(frozen=True, kw_only=True)
class NodeTimes(DataPlaneTimes):
    """All times are in seconds."""

    # --- The storage

    slice: float = 0.1
    """How long a call of a comparison should keep writes waiting. See `RangeSlices`."""

    comparison: float = 8.0
    """For a whole comparison. The asker gets no answer before it has ended, and gives up after 15 s of silence."""

    erasure_stall: float = 30.0
    """How long a deletion, a copy or a verification waits for an erasure that makes no progress."""

    quiet_window: float = 30.0
    """How long a window of a shard must have had no write before its digest is saved, and how often a node looks."""

    compaction_after_copy: float = 20.0
    """How long a node does not compact a shard in the background after a copy has sent one of its files.

    The next try of an interrupted copy recognises only the files that both nodes have left as they are.
    """

    # --- Other nodes

    settle: float = DEFAULT_WRITE_TIMEOUT_SECONDS + 1.0
    """A write may wait at a busy owner until its timeout. Only after this time, a row is known not to be on its way.

    The row of a write with a longer timeout may be reported as a difference. The only harm is that it is sent twice.
    """

    longest_busy_pause: float = 5.0
    """See `choose_busy_pause`."""

    def choose_busy_pause(self, refusals: int) -> float:
        """How long a copy or a verification waits after so many answers in a row that the other node is busy."""
        return backoff_delay(refusals, random.random(), first=0.2, maximum=self.longest_busy_pause)


DEFAULT_TIMES = NodeTimes()
