"""`CopyTimes`: how long a node's jobs wait. Only etcdmeta's own tests pass other values than the defaults."""

from __future__ import annotations

from dataclasses import dataclass

from etcdmeta.model.durations import SECOND

MAX_RETRY_DELAY_SECONDS = 10.0


@dataclass(frozen=True, kw_only=True)
class CopyTimes:
    """All times are in seconds. A field that ends with ``per_work`` is a multiple of the time that a job has worked."""

    check: float = 0.5
    """How often a job looks at what changes without news from the metadata: the gate, and the clock, which may jump."""

    first_retry: float = 0.5
    """The pause after a first failure. It about doubles with each further one."""

    longest_retry: float = 60.0
    """The longest pause before a shard is copied or salvaged again, which can cost much and fail in the same way."""

    urgent_retry: float = 2.0
    """The longest pause after a mark for slowness, at a shard that refuses writes for lack of serving owners."""

    quiet_per_level: float = 30.0
    """The quiet time in which the pause after such a mark shrinks to a quarter. See `MarkPauses`."""

    link_outage: float = 10.0
    """For how long after its last progress a copy tries to connect again before that counts as a failure."""

    longest_commit_pause: float = MAX_RETRY_DELAY_SECONDS
    """The longest pause before a commit or a step is repeated, so that a job continues soon after etcd has returned."""

    progress: float = 5.0
    """The least time between two reports of the same work's progress, because each report reaches every cache."""

    log_pause: float = 10.0
    """The least time between two lines in the log with the same reason, because shards can begin to wait one by one."""

    stall: float = 300.0
    """How long the work on one shard may show no progress before other shards get their turn. It may hang for ever."""

    finish_verification: float = 10.0
    """How long a verification continues at full speed when other work is more urgent. Cancelled, it counts no rows."""

    yield_per_work: float = 2.0
    """How long a copy or a verification pauses while writes are waiting. It keeps a third of its speed."""

    longest_yield: float = 1.0
    """The longest of these pauses, so that the other node does not give up the connection."""

    raise_start_count: float = 300.0
    """How often a node that stores rows raises its count of starts, and any node renews its `Doubts.since`."""

    clock_margin: float = 3600.0
    """How much further back a node in doubt asks for writes, because clocks differ, and because a write takes time."""

    answer_wait: float = 5.0
    """How long a node in doubt waits to hear which shards another has written, beyond a lease. Then it pulls all."""

    file_search: float = 10.0
    """The least pause between two searches for files that have vanished, and in a `DatabaseNode` for other work."""

    measure: float = 1.0
    """The least time between two looks at the sizes of the node's shards."""

    idle_measure: float = 5.0
    """The same while nothing suggests that they have changed."""

    sizes_at_rest: float = 2.0
    """After this time without a change, a load counts as ended."""

    size_period: float = 300.0
    """The longest time for which a changed size is not reported, in a small cluster. See `ClusterSize`."""

    lasting_growth: float = 3600.0
    """How long a shard of an ended group must stay larger until that is settled, if its engine cannot say."""

    longest_settling: float = 86400.0
    """The same while its engine says that the size is still going to fall. To compact a whole node takes hours."""

    rest_per_work: float = 10.0
    """The rest after a look at all files or all damaged shards, so that looking takes a tenth of the time."""

    @property
    def clock_margin_ns(self) -> int:
        return int(self.clock_margin * SECOND)


DEFAULT_TIMES = CopyTimes()
