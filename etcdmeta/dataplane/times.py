"""`DataPlaneTimes`: how long the parts wait. Only etcdmeta's own tests pass other values than the defaults."""

from __future__ import annotations

from dataclasses import dataclass

from etcdmeta.agent.times import AgentTimes
from etcdmeta.copies.times import CopyTimes
from etcdmeta.replication.sends import DEFAULT_SEND_TIMEOUT_SECONDS


@dataclass(frozen=True, kw_only=True)
class DataPlaneTimes(CopyTimes, AgentTimes):
    """All times are in seconds."""

    # --- The storage

    hang: float = 5.0
    """After this time, a call of the storage hangs."""

    refusal: float = 10.0
    """How long other calls still wait for one that hangs. A refused write marks its owner, but all disks may stall."""

    shortest_yield: float = 0.002
    """How long a background call lets writes go first, however quick the previous one was."""

    disk_probe: float = 10.0
    """The pause between two small files with which a node tests its disk."""

    failing_writes: float = 5.0
    """A storage fails if all its writes have for so long. The first, quick tries of one catch-up span this time."""

    first_trial_pause: float = 30.0
    """How long a storage that fails every write is reported before its first trial. It about doubles with each one."""

    longest_trial_pause: float = 300.0
    """The longest of these pauses. A node that then sees no failure for so long forgets the earlier ones."""

    # --- Other nodes

    send_timeout: float = DEFAULT_SEND_TIMEOUT_SECONDS
    """See `Router`."""

    read_patience: float = 0.5
    """How long a read waits for a page before it asks another owner as well, unless that one is known to be loaded."""

    keep_alive: float = 0.1
    """How often an owner shows that it is working on a selection or a query. It is well below ``read_patience``."""

    page_timeout: float = 15.0
    """An owner that brings no page in this time has failed."""

    slow_owner_memory: float = 10.0
    """After this time, an owner that was slow gets a new chance."""

    # --- Reports

    load_window: float = 30.0
    """The reported load is the mean of this time. It spans several batches of a client that sends every 10 s."""

    # --- The start and the shutdown

    start_wait: float = 1.0
    """How long a request waits for a node that is starting. It is less than the time after which a router marks it."""

    first_contact: float = 5.0
    """How long the start waits until a peer has reached the node. A peer that only probes regularly needs so long."""

    drain: float = 1.0
    """How long running writes, and then copies, may take during the shutdown."""
