"""`AgentTimes`: how long an agent waits. Only etcdmeta's own tests pass other values than the defaults."""

from __future__ import annotations

from dataclasses import dataclass

from etcdmeta.model.clock_vote import TOLERANCE
from etcdmeta.model.durations import SECOND


@dataclass(frozen=True, kw_only=True)
class AgentTimes:
    """All times are in seconds."""

    attempt: float = 5.0
    """The timeout of one attempt to reach etcd or another agent."""

    longest_retry_pause: float = 5.0
    """The longest pause before the next attempt."""

    look: float = 1.0
    """The time between two looks at the disk, and the longest pause between two checks of the database."""

    first_look: float = 1.0
    """How long the start waits for each of them, so that the first liveness record has their results."""

    disk_hang: float = 10.0
    """While a look at the disk takes longer, its usage is unknown."""

    other_etcd_pause: float = 10.0
    """The time between two checks whether the nodes that are down run on another etcd."""

    lasting_problem: float = 15.0
    """A node reports a problem that has lasted for so long. By then, a node that has died usually counts as down."""

    problem_look: float = 5.0
    """The longest time between two looks for problems, and the pause between two probes of an unreachable node."""

    late_marks: float = 10.0
    """How long after a node's return a router may still mark it for a write that it missed: the timeout of a write."""

    catch_up_stall: float = 300.0
    """How long ``/caught-up`` waits while none of the node's copies makes progress."""

    job_takeover: float = 2 * TOLERANCE / SECOND
    """The time from an election to the first run. Two clocks that both agree with the cluster's can differ by this."""

    job_patience: float = 60.0
    """A run is overdue when it has lasted longer than this, and longer than its interval."""


DEFAULT_TIMES = AgentTimes()
