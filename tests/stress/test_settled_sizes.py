"""Retention by size deletes only for data that is there, whatever else makes the files of a shard grow.

The reports never decide what is right. The *true size* of a group is that of its distinct points, written once.
"""

import itertools
from collections import Counter, defaultdict
from contextlib import nullcontext
from functools import partial

import pytest

from etcdmeta.model.durations import HOUR
from tests.rigs.waiting import wait_until
from tests.sizes import soak
from tests.stress.mixed_load import (
    DATABASE,
    ParquetNodes,
    Retention,
    SettlingClock,
    SilentServers,
    TellingServers,
    make_value,
    report_roomy_disks,
    secured_etcd,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

NODES = 3
MAX_POINTS = 600
"""The max size is the true size of so many points."""
BATCH_POINTS = (70, 110)
"""The least and the most points that a backfill brings to one group."""
HISTORY_HOURS = 2000


class Story:
    """Each step ends when retention has seen its sizes, and then checks what it has deleted."""

    def __init__(self, rig, replicas, rng, clock, retention):
        self.rig, self.rng, self.clock, self.retention = rig, rng, clock, retention
        self.running = [rig.start_node() for _ in range(NODES)]
        self.points = defaultdict(list)
        """The acknowledged times, by the start of their group. Those of deleted groups stay."""
        self.true_sizes = {}
        self.steps = []
        self._numbers = itertools.count()
        present = rig.store.internal.clock.now() // HOUR * HOUR
        # If the engine cannot say, even repeated entries of the present count at once.
        self._newest = present if rig.can_say else present - HOUR
        self.max_size = rig.measure_once_written(range(present, present + MAX_POINTS))
        layout = {"replicas": replicas, "shards_per_group": 1, "group_duration": "1h"}
        rig.store.create_database(DATABASE, max_size=f"{self.max_size}B", **layout)

    def play_round(self, fill, most_steps=None):
        """Mixes a backfill to this multiple of the max size with the other steps. Then the sizes settle."""
        steps = [self.resend, self.stop_a_node, self.move, self.add_foreign_files, self.compact_a_node, self.wait]
        steps = self.rng.sample(steps, most_steps or len(steps))
        steps += [self.resend, partial(self.backfill_between_passes if fill > 2 else self.backfill, fill)]
        self.rng.shuffle(steps)
        for step in steps:
            self.take(step)
        self.check_points()
        self.take(self.settle)
        self.check_that_it_fits()

    def take(self, step):
        self.steps.append(getattr(step, "func", step).__name__)
        step()
        self.wait_for_reports()
        self.retention.wait_for_pass()
        self.check_deletions()

    # --- The steps

    def resend(self):
        """Sends most of the history again, in some cases beside a compaction."""
        groups = self.list_reachable_groups()
        with self.rig.compacting(self.running if self.rng.random() < 0.3 else []):
            for group in self.rng.sample(groups, len(groups) - len(groups) // 4):
                self.write(self.points[group.start])

    def backfill(self, fill):
        with self.retention.paused():  # It would refuse the points that it deletes next.
            self.write_new_points(fill)

    def backfill_between_passes(self, fill):
        """Retention first sees the backfill when all of it has settled."""
        with self.retention.paused():
            self.write_new_points(fill)
            self.settle()

    def stop_a_node(self):
        """It misses old and new points. With two replicas, it then catches up."""
        groups = self.list_reachable_groups()
        node = self.rng.choice(self.find_owners(self.rng.choice(groups)))
        self.running.remove(node)
        node.stop()
        self.resend()
        for group in self.list_reachable_groups()[-3:]:
            self.add_points(group.start, 2)
        self.wait_for_reports()
        self.retention.wait_for_pass()
        self.running.append(self.rig.restart_node(node))
        self.wait_until_all_serve()

    def move(self):
        groups = self.list_reachable_groups()
        for group in self.rng.sample(groups, min(3, len(groups))):
            owners, shard_id = self.find_owners(group), group.shards[0].id
            source = self.rng.choice(owners)
            target = self.rng.choice([node for node in self.running if node not in owners])
            self.rig.store.begin_copy(shard_id, source.node_id, target.node_id)
            self.write(self.points[group.start][::2])
            self.wait_until_all_serve()
            self.rig.store.remove_owner(shard_id, source.node_id)

    def add_foreign_files(self):
        for group in self.rng.sample(self.list_reachable_groups(), 2):
            for node in self.find_owners(group):
                file = self.rig.name_foreign_file(node, group.shards[0].id, f"backup-{next(self._numbers)}.tar")
                file.write_bytes(self.rng.randbytes(self.max_size // 3))

    def compact_a_node(self):
        self.compact([self.rng.choice(self.running)])

    def wait(self):
        """Almost as much time passes as growth may wait. The real timeout of the test is shorter than the rest."""
        self.clock.advance(23 * 3600 if self.rig.can_say else 45 * 60)

    def settle(self):
        """All nodes compact. Only an engine that cannot say needs time to pass as well."""
        self.wait_for_reports()
        self.compact(self.running)
        self.wait_for_reports()

        def have_settled():
            if not self.rig.can_say:
                self.clock.advance(3600)
            return all(copy.settled_bytes == copy.bytes for *_, copy in self.list_copies() if copy)

        wait_until(have_settled, partial(self.describe, "the sizes do not settle"))

    # --- Their parts

    def write(self, times):
        self.rig.write(self.pick_node(), times)

    def pick_node(self):
        node = self.rng.choice(self.running)
        node.store.read_consistent()
        return node

    def add_points(self, start, count):
        times = [start + next(self._numbers) for _ in range(count)]
        self.write(times)
        self.points[start] += times
        self.true_sizes[start] = self.rig.measure_once_written(self.points[start])

    def write_new_points(self, fill):
        """Writes to new and old groups, until the live ones have this multiple of the max size."""
        if not self.points:
            self.add_points(self._newest - HISTORY_HOURS * HOUR, BATCH_POINTS[0])
        self.add_points(self._newest, 15)
        starts = [group.start for group in self.list_groups()]
        while (lack := fill - self.add_up_from(starts[0]) / self.max_size) > 0.02:
            # Mostly in the older part, so that later backfills still find free hours.
            start = starts[0] + self.rng.randrange((self._newest - starts[0]) // HOUR // 2) * HOUR
            if self.rng.random() < 0.3:
                start = min(starts, key=self.true_sizes.get)
            if len(self.points.get(start, ())) <= BATCH_POINTS[1]:  # A group counts with at most half the max size.
                self.add_points(start, min(self.rng.randint(*BATCH_POINTS), round(lack * MAX_POINTS)))

    def compact(self, nodes):
        def has_ended():
            copies = [(node, shard_id) for node, shard_id, _ in self.list_copies() if node in nodes]
            return all(node.storage.is_size_settled(shard_id) is not False for node, shard_id in copies)

        with self.rig.compacting(nodes):
            wait_until(has_ended, partial(self.describe, "the compaction does not end"))

    def wait_until_all_serve(self):
        def all_serve():
            return all(owner.serves for group in self.list_groups() for owner in group.shards[0].owners)

        wait_until(all_serve, partial(self.describe, "an owner does not serve"))

    def wait_for_reports(self):
        def are_current():
            copies = self.list_copies()
            return all(copy and copy.bytes == self.rig.measure_copy(node, shard_id) for node, shard_id, copy in copies)

        wait_until(are_current, partial(self.describe, "the reports differ from the files"))

    # --- The cluster

    def read_policy(self):
        return self.rig.store.read_consistent().policy(DATABASE)

    def list_groups(self):
        return sorted(self.read_policy().groups(), key=lambda group: group.start)

    def find_owners(self, group):
        node_ids = {owner.node_id for owner in group.shards[0].serving_owners()}
        return [node for node in self.running if node.node_id in node_ids]

    def list_reachable_groups(self):
        """Returns those with a running owner that retention must keep, so that no step meets a rightful deletion."""
        return [group for group in self.list_groups() if self.find_owners(group) and self.must_stay(group.start)]

    def list_copies(self):
        """Returns the node, the shard and the report of each serving copy on a running node."""
        policy = self.read_policy()
        copies = ((node, group.shards[0].id) for group in policy.groups() for node in self.find_owners(group))
        return [(node, shard_id, policy.snapshot.reported_copy(shard_id, node.node_id)) for node, shard_id in copies]

    def describe(self, problem):
        copies = [
            (shard_id, copy, self.rig.measure_copy(node, shard_id)) for node, shard_id, copy in self.list_copies()
        ]
        return f"{problem}, after {self.steps}; max size {self.max_size}; shards, reports and files: {copies}"

    # --- The checks

    def add_up_from(self, start):
        return sum(size for other, size in self.true_sizes.items() if other >= start)

    def must_stay(self, start):
        """Whether this group and all newer ones fit. Points are only added, so they have then always fitted."""
        return self.add_up_from(start) * (1 + self.rig.tolerance) <= self.max_size

    def check_deletions(self):
        live = [group.start for group in self.list_groups()]
        lost = sum(len(times) for start, times in self.points.items() if start not in live and self.must_stay(start))
        due = sum(len(times) for start, times in self.points.items() if self.must_stay(start))
        assert not lost, self.describe(f"{lost} of the {due} points that fit are deleted")
        assert live == sorted(self.points)[-len(live) :], self.describe("an older group has stayed")

    def check_points(self):
        with self.retention.paused():
            starts = [group.start for group in self.list_groups()]
            found = self.rig.read(self.pick_node(), starts[0])
        expected = Counter(make_value(at) for start in starts for at in self.points[start])
        assert ((expected - found).total(), (found - expected).total()) == (0, 0), self.describe("the points differ")

    def check_that_it_fits(self):
        """It may take a further report until the disks confirm the sizes."""

        def measure_fill():
            return self.add_up_from(self.list_groups()[0].start) / self.max_size

        wait_until(
            lambda: measure_fill() <= 1 + self.rig.tolerance,
            lambda: self.describe(f"the policy keeps {measure_fill():.2f} times its max size"),
        )
        self.check_deletions()
        self.check_points()
        print(f"{measure_fill():.2f} times the max size stay")


SHORT = [(2.4, 1)]
LONG = [(1.3, None), (3, None), (1.6, None), (1.1, None), (2.2, None)]
"""The arguments of `Story.play_round` for each round after the first."""


@pytest.mark.parametrize(
    ("kind", "replicas", "is_secured", "rounds"),
    [
        (ParquetNodes, 2, False, SHORT),
        (SilentServers, 2, False, SHORT),
        (TellingServers, 1, True, SHORT),
        *(
            soak(kind, replicas, replicas == 2, LONG)
            for kind in (ParquetNodes, SilentServers, TellingServers)
            for replicas in (1, 2)
        ),
    ],
    ids=lambda value: "short" if value is SHORT else "long" if value is LONG else None,
)
def test_no_group_is_deleted_while_the_settled_data_fits(
    kind, replicas, is_secured, rounds, rng, etcd_cluster, etcd_binaries, etcd_prefix, tmp_path, monkeypatch
):
    """In the first round the policy stays within its max size. ``is_secured``: etcd requires TLS and a password."""
    report_roomy_disks(monkeypatch)
    clock, retention = SettlingClock(monkeypatch), Retention(monkeypatch)
    etcd = secured_etcd(etcd_binaries, tmp_path / "etcd") if is_secured else nullcontext((etcd_cluster.endpoints, {}))
    with etcd as (endpoints, login), kind(endpoints, etcd_prefix, tmp_path, login) as rig:
        story = Story(rig, replicas, rng, clock, retention)
        story.take(partial(story.backfill, 0.7))
        story.take(story.settle)
        story.play_round(0.82)
        assert not list(story.read_policy().deleted_groups())
        for fill, most_steps in rounds:
            story.play_round(fill, most_steps)
        assert list(story.read_policy().deleted_groups())
