"""`agreed_time`: the current time for services that delete data, which does not depend on a single clock.

The time is the smaller of this process's clock and the median of the clocks of the other live nodes plus one minute. So
a single clock that is a year ahead has no effect, and one that is behind only delays deletions. Nodes report their
clocks every five minutes, or in a large cluster at their next turn after that. So the median is a little too early:
data may be kept some minutes longer, but never shorter.

If there are no other live nodes, this process's clock is used. It must be within 30 days of the newest commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low

from etcdmeta.errors import TooStale
from etcdmeta.model.durations import DAY, MINUTE
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.store import MetaStore

MAX_AHEAD_OF_PEERS = MINUTE
MAX_LEDGER_DISTANCE = 30 * DAY


def agreed_time(store: MetaStore, own: int, node_id: int) -> int:
    """The current time in nanoseconds since 1970.

    ``own`` is the time according to this process's clock, and ``node_id`` its node, 0 for none. Raises `TooStale` if
    the clock may be wrong, and `Unavailable`.
    """
    peers = peer_clocks(store.latest(), node_id)
    if peers:
        return limit_by_peer_clocks(own, peers)
    newest = store.history(limit=1, since=1)  # `since` leaves out entries without a time: void or unreadable ones
    return check_clock_by_ledger(own, newest[-1].time if newest else None)


def peer_clocks(snapshot: Snapshot, node_id: int) -> list[int]:
    """The last reported clock of each live node, except the node ``node_id``."""
    reports = (snapshot.liveness(node.id) for node in snapshot.nodes() if node.id != node_id)
    return [liveness.clock for liveness in reports if liveness is not None and liveness.clock]


def limit_by_peer_clocks(own: int, peers: Sequence[int]) -> int:
    """The smaller of the own clock and the median of the others plus one minute."""
    return min(own, median_low(peers) + MAX_AHEAD_OF_PEERS)


def check_clock_by_ledger(own: int, newest: int | None) -> int:
    """Return the own clock if it is within 30 days of the ``newest`` commit, or if there is none. Raises `TooStale`."""
    if newest is not None and abs(own - newest) > MAX_LEDGER_DISTANCE:
        raise TooStale(
            f"the clock of this machine may be wrong: it says {format_time(own)}, but the newest commit was at "
            f"{format_time(newest)}",
            value=own,
            rule="if no other node is live, services that delete data need a clock within 30 days of the newest commit",
            remedy="correct the clock; if it is right, commit any change, and the service continues",
        )
    return own
