"""Random histories of a policy with all its rules, in which no group is ever cut, changed or overlapped."""

import random
from collections import Counter
from itertools import pairwise

import pytest

from etcdmeta.commands.group import CreateShardGroup
from etcdmeta.commands.group_maintenance import ExpireShardGroups, PrecreateShardGroups, PruneShardGroups
from etcdmeta.commands.max_size import ExpireBySize
from etcdmeta.commands.policy import AlterPolicy
from etcdmeta.model.durations import DAY, HOUR, MINUTE, WEEK, Duration
from etcdmeta.model.timeline import Timeline
from tests.commands.test_shard_size import SIZE, make_cluster, report
from tests.sizes import soak

SETTINGS = {
    "shard_size": [0, SIZE, SIZE, 50 * SIZE],
    "max_size": [0, 4 * SIZE, 10 * SIZE],
    "group_duration": [Duration(length) for length in (90 * MINUTE, 3 * HOUR, DAY, 100 * HOUR, WEEK)],
    "duration": [Duration(length) for length in (0, WEEK, 2 * WEEK)],
    "shards_per_group": [1, 3],
}


class History:
    """Commands are prepared at once, but a third of them commit later, as those of a client with a stale snapshot."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.cluster = make_cluster(group_duration=self.random.choice(SETTINGS["group_duration"]))
        self.ranges, self.pending, self.counts = {}, [], Counter()

    def choose_distance(self):
        return self.random.randrange(self.random.choice([HOUR, HOUR, 6 * HOUR, 2 * DAY, 10 * DAY]))

    def step(self):
        cluster, choice, now = self.cluster, self.random.choice, self.cluster.now
        policy = cluster.snapshot.policy("metrics")
        match choice(["wait", "write", "write", "write", "report", "precreate", "retention", "alter", "race"]):
            case "wait":
                cluster.now += self.choose_distance()
            case "write":
                time = now + choice([-1, 0, 1]) * self.choose_distance()
                if Timeline(policy, now).find_refusal(time) is None:
                    for distance in (0, self.random.randrange(2 * HOUR))[: choice([1, 2])]:
                        self.begin(CreateShardGroup(database="metrics", at=time + distance))
            case "report" if groups := list(policy.groups()):
                for group in (choice(groups), policy.group_at(now) or choice(groups)):
                    report(cluster, group, choice([0, SIZE // 100, SIZE, 3 * SIZE]))
            case "precreate":
                self.begin(PrecreateShardGroups(until=now + choice([30 * MINUTE, 2 * DAY])))
            case "retention":
                self.begin(ExpireShardGroups(now=now, most=100))
                self.begin(ExpireBySize(now=now, database="metrics", policy="autogen", force=True))
                self.begin(PruneShardGroups(deleted_before=now - HOUR))
            case "alter":
                name = choice(list(SETTINGS))
                self.begin(AlterPolicy(database="metrics", name="autogen", **{name: choice(SETTINGS[name])}))
            case "race" if self.pending:
                self.commit(*self.pending.pop(self.random.randrange(len(self.pending))))

    def begin(self, command):
        cluster = self.cluster
        if (transaction := cluster.prepare(command)).changed:
            begun = command.NAME, transaction, cluster.snapshot.policy("metrics"), cluster.now
            if self.random.random() < 1 / 3:
                self.pending = [*self.pending[-2:], begun]
            else:
                self.commit(*begun)

    def commit(self, name, transaction, seen, now):
        """``seen``, ``now``: the policy and the time with which the transaction was prepared."""
        self.counts[name if self.cluster.commit(transaction) else "lost race"] += 1
        policy = self.cluster.snapshot.policy("metrics")
        for group in policy.groups(include_deleted=True):
            if group.id not in self.ranges and seen.record.has_short_groups and group.end > now:
                before = next(seen.spans_until(group.start), None)
                hours = 2 * -((before.start - before.end) // HOUR) if before else 1
                assert group.end - group.start <= hours * HOUR
            assert self.ranges.setdefault(group.id, (group.start, group.end)) == (group.start, group.end)
            assert group.truncated_at is None
        assert all(earlier.end <= later.start for earlier, later in pairwise(policy.groups()))


@pytest.mark.parametrize("seeds", [range(4), soak(range(4, 200))], ids=["few", "many"])
def test_no_rule_changes_a_group_or_lets_two_overlap_and_each_at_most_doubles_the_one_before(seeds):
    counts = Counter()
    for seed in seeds:
        print(f"seed {seed}")
        history = History(seed)
        for _ in range(200):
            history.step()
        counts += history.counts
    commands = CreateShardGroup, PrecreateShardGroups, ExpireShardGroups, ExpireBySize, PruneShardGroups, AlterPolicy
    assert counts.keys() == {"lost race", *(command.NAME for command in commands)}
