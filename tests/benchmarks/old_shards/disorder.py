"""What late hosts and an old deletion add to the costs of an old shard. The floor is the fleet without them.

All figures are seconds of CPU of all nodes, and nothing is verified in the background.
"""

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from etcdmeta.demo.nodes import ReferenceNode
from tests.benchmarks.ingest.tsbs import INTERVAL
from tests.benchmarks.measure import Pair, Result, Scale, ratio
from tests.benchmarks.old_shards.building import HOUR, OldShard, choose_shard
from tests.benchmarks.old_shards.dead_hosts import delete
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.old_shards.moves import Mover
from tests.benchmarks.old_shards.owners import launch_owners, start_owners
from tests.benchmarks.processes import pid_of

HOURS = 3
_LATE_SHARE_OF_HOURS = 2 / 3
_HOURS_AFTER_DELETION = 2
_FIVE_MINUTES = HOUR // 12 // INTERVAL
"""In intervals of the fleet."""
_MAX_ROUNDS = 5


class Pushes(NamedTuple):
    """Each follows ten more seconds of the fleet, except for the verification ``after_compaction`` of five minutes."""

    verifications: list[float]
    after_compaction: float
    hand_over: float


class Returns(NamedTuple):
    """One owner has missed five minutes, and then the other one ten seconds."""

    first: float
    second: float


def run_late_hosts(scale: Scale) -> Iterator[Result]:
    punctual = choose_shard(scale, HOURS)
    lateness = round(punctual.hours * _LATE_SHARE_OF_HOURS * HOUR)
    # The late points must not fall into the group before.
    late = punctual._replace(start=punctual.start + lateness, lateness=lateness)
    rounds = min(scale.rounds, _MAX_ROUNDS)
    ours, floor = measure_pushes(late, rounds), measure_pushes(punctual, rounds)
    usual = statistics.median(floor.verifications)
    pairs = [Pair(seconds, usual) for seconds in ours.verifications]
    yield ratio("CPU of a verification ÷ without late hosts", str(late), pairs, unit="s")
    yield ratio(
        "the same after five minutes", str(late), [Pair(ours.after_compaction, floor.after_compaction)], unit="s"
    )
    yield ratio("CPU of a hand-over ÷ without late hosts", str(late), [Pair(ours.hand_over, floor.hand_over)], unit="s")


def measure_pushes(shard: OldShard, rounds: int) -> Pushes:
    with start_owners(shard, spares=1) as owners:
        owners.verify()  # The first one decodes all files.
        verifications = []
        for _ in range(rounds):
            owners.write_interval()
            verifications.append(owners.verify())
        for _ in range(_FIVE_MINUTES):
            owners.write_interval()
        wait_until_at_rest(*map(pid_of, owners.nodes))
        after_compaction = owners.verify()
        mover = Mover(owners)
        mover.measure_copy()
        owners.write_interval()
        return Pushes(verifications, after_compaction, mover.hand_over())


def run_old_deletion(scale: Scale) -> Iterator[Result]:
    shard = choose_shard(scale, _HOURS_AFTER_DELETION)
    ours, floor = measure_returns(shard, has_deletion=True), measure_returns(shard, has_deletion=False)
    yield ratio("catching up 5 minutes ÷ without a deletion", str(shard), [Pair(ours.first, floor.first)], unit="s")
    yield ratio("then 10 s at the other owner ÷ without", str(shard), [Pair(ours.second, floor.second)], unit="s")


def measure_returns(shard: OldShard, *, has_deletion: bool) -> Returns:
    """The owners get the points of the ``shard`` after the deletion, and so also those of the deleted host."""
    beginning = shard._replace(hours=INTERVAL / HOUR)
    with launch_owners(beginning) as owners:
        if has_deletion:
            assert delete(owners.nodes[0].host, "DROP SERIES WHERE host = 'host-0001'")
        for _ in range(shard.intervals):
            owners.write_interval()
        owners.settle()
        first = owners.miss_intervals(_FIVE_MINUTES)
        owners.nodes.reverse()  # The last one is the one that goes away.
        return Returns(first, owners.miss_ten_seconds(ReferenceNode.stop))
