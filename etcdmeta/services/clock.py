"""`agreed_time`: the current time for services that delete data, which does not depend on a single clock.

The time is the smaller of this process's time and the median of the times of the other live nodes plus one minute. So
a single clock that is a year ahead has no effect. One that is behind delays deletions only where no majority corrects
it (`etcdmeta.agent.cluster_clock`). Nodes report their clocks every five minutes; in a large cluster only the witnesses
do. So the median is a little too early: data may be kept some minutes longer, but never shorter.

If there are no other live nodes, this process's clock is used. It must be within 30 days of the newest commit.
"""

from __future__ import annotations

from etcdmeta.errors import TooStale
from etcdmeta.model.clocks import limit_by_peer_clocks, peer_clocks
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import DAY
from etcdmeta.model.times import format_time
from etcdmeta.store import MetaStore

MAX_LEDGER_DISTANCE = 30 * DAY


def agreed_time(store: MetaStore, own: int, node_id: int) -> int:
    """The current time in nanoseconds since 1970.

    ``own`` is the time according to this process's clock, and ``node_id`` its node, 0 for none. Raises `TooStale` if
    the clock may be wrong, and `Unavailable`.
    """
    snapshot = store.latest()
    peers = peer_clocks(snapshot, node_id)
    if peers:
        return limit_by_peer_clocks(own, peers)
    if ClusterSize.of(snapshot).needs_peer_clock:
        raise TooStale(
            "no other node confirms the clock of this machine: the nodes that report the time have just gone down",
            value=own,
            rule="in a large cluster, deleting data needs the time of another node",
            remedy="try again in a few seconds, when other nodes have taken their places",
        )
    newest = store.history(limit=1, since=1)  # `since` leaves out entries without a time: void or unreadable ones
    return check_clock_by_ledger(own, newest[-1].time if newest else None)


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
