"""A year without an operator: `scripts/soak year`. See "The simulated year" in tests/README.md."""

import argparse
import random
import sys
import time
from contextlib import closing
from unittest.mock import patch

from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.model.durations import SECOND, Duration
from etcdmeta.model.expiry import count_overdue_groups
from etcdmeta.model.retention import is_expired
from etcdmeta.store import committer, ledger
from tests.year.cluster import DAY, HOUR, MINUTE, SimulatedCluster

NODES = 6
DURATIONS = (("6h", "3h"), *[("2d", "1d"), ("3d", "1d"), ("7d", "1d")] * 6, ("30d", "1d"))
"""Of policies, and of their groups. Each midnight, more groups expire than the cap of retention allows."""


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
    cluster.stop(rng.choice(sorted(cluster.up)))
    full_disk(cluster, rng, hours=2)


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


def schedule(days, rng):
    """At most one event a day."""
    events = dict.fromkeys(range(0, days, 7), rolling_restart)
    faults = [dead_node, *[full_disk, outage] * max(1, days // 90)]
    return events | dict(zip(rng.sample([d for d in range(days) if d not in events], len(faults)), faults, strict=True))


def simulate(days, databases, seed, report=print):
    """Returns what has happened, and how often. Raises AssertionError at the first finding."""
    rng, month = random.Random(seed), min(30, max(1, days // 6))
    events, sizes = schedule(days, rng), []
    with (
        patch("etcdmeta.services.catching_up.random", random.Random(seed)),
        patch.object(ledger, "MIN_KEPT_ENTRIES", 10),  # otherwise this minimum would hide the limit of the age
        patch.object(committer, "LEDGER_RETENTION_NS", month * DAY * SECOND),
        closing(SimulatedCluster(NODES)) as cluster,
    ):
        for number in range(databases):
            keep, group = DURATIONS[number % len(DURATIONS)]
            cluster.store.create_database(f"db{number}", duration=keep, group_duration=group, replicas=2)
        cluster.write_points()
        for day in range(days):
            if day in events:
                cluster.run(rng.randrange(1, 8 * HOUR))
                events[day](cluster, rng)
                cluster.counts[events[day].__name__.replace("_", " ")] += 1
            cluster.run((day + 1) * DAY - cluster.seconds)
            check_day(cluster)
            (entries, records), snapshot = cluster.count_keys(), cluster.store.latest()
            plans = max((plan.id for plan in snapshot.plans()), default=0)
            sizes.append((records, sys.getallocatedblocks()))
            if (day + 1) % month == 0 or day + 1 == days:
                before = cluster.now() - (month * DAY + 30 * HOUR) * SECOND
                old = [e for e in cluster.store.history(limit=entries) if e.time < before and not e.lasting]
                assert not old, f"the ledger keeps {len(old)} old entries"
                report(f"day {day + 1}: {records:,} keys, {entries:,} ledger entries, {sizes[-1][1]:,} memory blocks")
        if days >= 180:  # everything has filled up in the first half
            for name, values in zip(("keys", "memory"), zip(*sizes, strict=True), strict=True):
                early, late = max(values[: days // 2]), max(values[-days // 4 :])
                report(f"peak of {name}: {early:,} in the first half, {late:,} in the last quarter")
                assert late <= 1.1 * early, f"growth of {name}"
        return {**cluster.counts, "repair plans": plans, "commits": snapshot.generation}


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak year", description="Simulates a cluster without an operator.")
    parser.add_argument("--days", type=int, default=365, help="at least 4")
    parser.add_argument("--databases", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if options.days < 4 or options.databases < 1:
        parser.error("the faults need at least 4 days and 1 database")
    totals = simulate(options.days, options.databases, options.seed, lambda line: print(line, flush=True))
    print(f"healthy, seed {options.seed}, {time.process_time():.0f} s of CPU")
    print(*(f"  {name}: {count:,}" for name, count in sorted(totals.items())), sep="\n")


if __name__ == "__main__":
    main()
