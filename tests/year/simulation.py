"""A year of a growing cluster: `scripts/soak year`. See "The simulated year" in tests/README.md."""

import argparse
import random
import sys
import time
from contextlib import closing
from typing import NamedTuple
from unittest.mock import patch

from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.model.disks import HIGH_WATERMARK
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.model.expiry import count_overdue_groups
from etcdmeta.model.retention import is_expired
from etcdmeta.placement import plan_rebalance, plan_replacement
from etcdmeta.store import committer, ledger_pruning
from tests.year.cluster import DAY, HOUR, MINUTE, START, Machine, SimulatedCluster
from tests.year.watermarks import follow_advice

GB = 10**9
DISK_SIZES = (1, 1, 2, 2, 3, 3)
WEIGHTS = (2, 1, 2, 2, 3, 3)
WRONG_NODE = 1
"""Its weight is twice what its disk can take."""
FIRST_FILL, LAST_FILL = 0.35, 0.55
"""How full all disks together would be with the writes of the first and of the last day."""
MAX_DEVIATION = 0.2
"""Of a node's number of copies from its share."""
RECOVERY_DAYS = 31
"""A node that was relieved, or had no room for a repair, lacks its share until all groups have been replaced."""


class Workload(NamedTuple):
    """``bytes_per_day``: when the year ends."""

    duration: str
    group_duration: str
    bytes_per_day: int = GB

    @property
    def stored_bytes(self):
        """Two copies. The files of a group stay for two more days: one until its record is removed, and one after."""
        days = (Duration.parse(self.duration) + Duration.parse(self.group_duration)) / SECOND / DAY + 2
        return 2 * days * self.bytes_per_day


WORKLOADS = (
    Workload("6h", "3h"),
    Workload("30d", "1d", 10 * GB),
    *[Workload("2d", "1d"), Workload("3d", "1d"), Workload("7d", "1d")] * 6,
)
"""Each midnight, more groups expire than the cap of retention allows."""


def make_cluster(days, databases):
    """The databases have all their groups already, and their writes grow from day to day."""
    workloads = [WORKLOADS[number % len(WORKLOADS)] for number in range(databases)]
    unit = sum(workload.stored_bytes for workload in workloads) / LAST_FILL / sum(DISK_SIZES)
    rates = {}

    def count_bytes(group, now):
        progress = max(0, group.start / SECOND - START) / (days * DAY)
        growth = (FIRST_FILL + (LAST_FILL - FIRST_FILL) * progress) / LAST_FILL
        hot_days = max(0, min(now, group.end) - group.start) / SECOND / DAY
        return int(rates[group.database_id] * growth * hot_days)

    machines = [Machine(int(size * unit), weight) for size, weight in zip(DISK_SIZES, WEIGHTS, strict=True)]
    cluster = SimulatedCluster(machines, count_bytes)
    for number, workload in enumerate(workloads):
        database = cluster.store.create_database(
            f"db{number}", duration=workload.duration, group_duration=workload.group_duration, replicas=2
        )
        rates[database.id] = workload.bytes_per_day
        cluster.write_history(database.name)
    cluster.write_points()
    cluster.report()
    return cluster


def owners_of(cluster):
    return {s.id: {o.node_id for o in s.owners} for group in cluster.store.latest().groups() for s in group.shards}


def rolling_restart(cluster, rng):
    before = owners_of(cluster)
    slow, *_ = nodes = rng.sample(sorted(cluster.up), len(cluster.up))
    cluster.store.execute(StartMaintenance(node_id=slow, duration=Duration(HOUR * SECOND), reason="firmware"))
    for node in nodes:
        cluster.stop(node)
        cluster.run((20 if node == slow else rng.randint(4, 6)) * MINUTE)
        cluster.start(node)
        cluster.run(1)
    moved = [shard for shard, owners in owners_of(cluster).items() if before.get(shard, owners) != owners]
    assert not moved, f"a rolling restart moved the shards {moved}"


def full_disk(cluster, rng, hours=None):
    cluster.full = {rng.choice(sorted(cluster.up))}
    before = owners_of(cluster)
    cluster.run((hours or rng.randint(2, 4)) * HOUR)
    check_shards(cluster, before)  # before anybody has made room
    cluster.full = set()


def dead_node(cluster, rng):
    """Its repair meets a full disk."""
    cluster.stop(rng.choice(sorted(cluster.up - {WRONG_NODE})))
    full_disk(cluster, rng, hours=2)


def replaced_node(cluster, rng):
    """The new machine is like the old one."""
    old = rng.choice(sorted(cluster.up - {WRONG_NODE}))
    new = cluster.add_node(Machine(cluster.disks[old].size, cluster.store.latest().node(old).weight))
    cluster.stop(old)
    cluster.apply(plan_replacement(cluster.store.latest(), old, new))


def other_files(cluster, rng):
    """Logs take a disk so far above the high watermark that shards must move. They are deleted some hours later."""
    disk = cluster.disks[rng.choice(sorted(cluster.up - {WRONG_NODE}))]
    beyond_deletion = (HIGH_WATERMARK + 0.03) * disk.size - disk.used_without_leftovers
    nearly_all_room = 0.99 * disk.size - disk.used
    disk.other_files = int(min(beyond_deletion, nearly_all_room))
    cluster.report()
    follow_advice(cluster)
    cluster.run(6 * HOUR)
    disk.other_files = 0


def outage(cluster, rng):
    cluster.suffer_outage(rng.randint(3, 12) * HOUR)


def check_shards(cluster, only=None):
    for group in cluster.store.latest().groups():
        for shard in group.shards:
            is_ok = [o.status == "active" and o.node_id in cluster.up for o in shard.owners] == [True, True]
            assert is_ok or (only is not None and shard.id not in only), f"not healthy: {shard}"


def check_day(cluster):
    snapshot = cluster.store.latest()
    check_shards(cluster)
    assert not cluster.notes, f"a service asks for an operator: {cluster.notes[0].text}"
    assert not count_overdue_groups(snapshot, cluster.now()), "retention does not keep up"
    assert all(plan.state == "done" for plan in snapshot.plans()), "a plan has not ended"
    for policy in (database.default_policy for database in snapshot.databases()):
        assert policy.group_at(cluster.now() - HOUR * SECOND), "precreation does not keep up"
        for group in policy.deleted_groups():
            assert is_expired(group.end, policy.duration, group.deleted_at), f"deleted too early: {group}"
            assert cluster.now() - group.deleted_at < 3 * DAY * SECOND, f"not removed: {group}"


def check_shares(cluster):
    """Returns the largest deviation. Only the nodes with a right weight count, and they divide what they have."""
    snapshot = cluster.store.latest()
    counts = {node: snapshot.owner_counts().get(node, 0) for node in cluster.up - {WRONG_NODE}}
    per_weight = sum(counts.values()) / sum(snapshot.node(node).weight for node in counts)
    deviation = max(abs(count / (per_weight * snapshot.node(node).weight) - 1) for node, count in counts.items())
    assert deviation <= MAX_DEVIATION, f"the nodes are far from their shares: {counts}"
    return deviation


def describe_disks(cluster):
    each = " ".join(f"{cluster.disks[node].fraction:.0%}" for node in sorted(cluster.up))
    return f"disks at {cluster.disks.fraction(cluster.up):.0%} ({each})"


def schedule(days, rng):
    """At most one event a day."""
    events = dict.fromkeys(range(0, days, 7), rolling_restart)
    faults = [dead_node, replaced_node, *[full_disk, other_files, outage] * max(1, days // 90)]
    return events | dict(zip(rng.sample([d for d in range(days) if d not in events], len(faults)), faults, strict=True))


def simulate(days, databases, seed, report=print):
    """Returns what has happened, and how often. Raises AssertionError at the first finding."""
    rng, month = random.Random(seed), min(30, max(1, days // 6))
    events, sizes, deviations = schedule(days, rng), [], []
    with (
        patch("etcdmeta.copies.catching_up.random", random.Random(seed)),
        patch("etcdmeta.copies.retries.random", random.Random(seed)),
        patch.object(ledger_pruning, "MIN_KEPT_ENTRIES", 10),  # otherwise this minimum would hide the limit of the age
        patch.object(committer, "LEDGER_RETENTION_NS", month * DAY * SECOND),
        closing(make_cluster(days, databases)) as cluster,
    ):
        for day in range(days):
            if day in events:
                cluster.run(rng.randrange(1, 8 * HOUR))
                events[day](cluster, rng)
                cluster.counts[events[day].__name__.replace("_", " ")] += 1
            while rest := (day + 1) * DAY - cluster.seconds:
                cluster.run(min(rest, 3 * HOUR))
                follow_advice(cluster)
            check_day(cluster)
            if {other_files, dead_node}.isdisjoint(map(events.get, range(day - RECOVERY_DAYS, day + 1))):
                deviations.append(check_shares(cluster))
            (entries, records), snapshot = cluster.count_keys(), cluster.store.latest()
            sizes.append((records, sys.getallocatedblocks()))
            if (day + 1) % month == 0 or day + 1 == days:
                before = cluster.now() - (month * DAY + 30 * HOUR) * SECOND
                old = [e for e in cluster.store.history(limit=entries) if e.time < before and not e.lasting]
                assert not old, f"the ledger keeps {len(old)} old entries"
                report(f"day {day + 1}: {records:,} keys, {entries:,} ledger entries, {sizes[-1][1]:,} memory blocks")
                report(f"  {describe_disks(cluster)}")
        cluster.apply(plan_rebalance(cluster.store.latest(), now=cluster.now()))
        deviations.append(check_shares(cluster))
        report(f"largest deviation from a share: {max(deviations):.1%}")
        if days >= 180:  # everything has filled up in the first half
            for name, values in zip(("keys", "memory"), zip(*sizes, strict=True), strict=True):
                early, late = max(values[: days // 2]), max(values[-days // 4 :])
                report(f"peak of {name}: {early:,} in the first half, {late:,} in the last quarter")
                assert late <= 1.1 * early, f"growth of {name}"
        snapshot = cluster.store.latest()
        plans = max((plan.id for plan in snapshot.plans()), default=0)
        return {
            **cluster.counts,
            "repair plans": plans - cluster.counts["plans of the operator"],
            "commits": snapshot.generation,
        }


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak year", description="Simulates a cluster whose disks fill.")
    parser.add_argument("--days", type=int, default=365, help="at least 6")
    parser.add_argument("--databases", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if options.days < 6 or options.databases < 1:
        parser.error("the faults need at least 6 days and 1 database")
    totals = simulate(options.days, options.databases, options.seed, lambda line: print(line, flush=True))
    print(f"healthy, seed {options.seed}, {time.process_time():.0f} s of CPU")
    print(*(f"  {name}: {count:,}" for name, count in sorted(totals.items())), sep="\n")


if __name__ == "__main__":
    main()
