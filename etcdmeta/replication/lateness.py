"""When an owner that has not answered a send is at fault: if it is silent, or far behind.

Being slow is no fault, because all owners may be. So an owner is only compared with a *peer*: the other owner whose
answer has given the same points enough copies. Before that answer, nobody is at fault.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

FAR_BEHIND_FACTOR = 10
_STEADY_PAUSE_SHARE = 0.25
"""A peer stores steadily if it never pauses for this much of the send timeout."""
_PAUSE_MARGIN = 1.5
"""An owner may pause this much longer between two writes than its peer did."""


class Lateness(Enum):
    """Why a write stops waiting for an owner."""

    SILENT = auto()
    """It has stored nothing for the send timeout, whatever it answers."""
    FAR_BEHIND = auto()
    """It stores writes, but needs `FAR_BEHIND_FACTOR` times as long for them as its peers."""


class LateSend(NamedTuple):
    """The facts about a send that a peer has stored, and its owner has not answered. Times are monotonic seconds."""

    queued_at: float
    peer_stored_at: float
    peer_pause: float
    """The longest time in which the peer stored nothing while it had these points."""
    idle_since: float
    """When the owner last showed progress; at the earliest, when the send was queued."""
    excused_seconds: float
    """How long the router itself was held up since the peer's answer."""
    peer_seconds_meanwhile: float
    """The owner has stored other writes of this router while the send waited. Its peers needed so long for those."""
    writes_meanwhile: int
    """How many writes of all routers the owner has reported as stored while the send waited."""


def find_lateness(send: LateSend, now: float, timeout: float) -> Lateness | None:
    """None if the owner is not at fault yet."""
    if now >= find_start_of_silence(send, timeout):
        return Lateness.SILENT
    lag = now - send.peer_stored_at - send.excused_seconds
    if lag < timeout:
        return None
    if lag > FAR_BEHIND_FACTOR * _estimate_seconds_of_a_peer(send):
        return Lateness.FAR_BEHIND
    return None


def find_start_of_silence(send: LateSend, timeout: float) -> float:
    """When the owner will count as silent, unless it stores something before."""
    is_peer_steady = send.peer_pause < timeout * _STEADY_PAUSE_SHARE
    if is_peer_steady:
        # The peer has stored other writes all the time, so the owner had no reason to be idle before its answer.
        return max(send.peer_stored_at, send.idle_since + timeout)
    # The peer has paused, too, so the owner's time begins only with the peer's answer, and may be longer.
    patience = max(timeout, _PAUSE_MARGIN * send.peer_pause)
    patience = min(patience, 2 * timeout)
    return max(send.peer_stored_at, send.idle_since) + patience


def _estimate_seconds_of_a_peer(send: LateSend) -> float:
    """How long a peer would have needed for what the owner has done while the send waited.

    Each estimate misses a part of that work, so the largest one counts.
    """
    for_this_router = send.peer_seconds_meanwhile
    # Of the writes of other routers only the number is known, so each is taken to be like this one.
    for_this_write = send.peer_stored_at - send.queued_at
    for_all_routers = send.writes_meanwhile * for_this_write
    # The owner may be in the middle of a write, which can take as long as one of the peer's did.
    for_unfinished_write = send.peer_pause
    return max(for_this_router, for_all_routers, for_unfinished_write)
