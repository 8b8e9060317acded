"""A policy's shard size, max size, node selector and moves by age, beside 0.6.0. ``scripts/compat`` runs this."""

import re
import time
from dataclasses import replace
from itertools import pairwise

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent.disk_space import measure_file
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.shard_files import find_shard_paths
from etcdmeta.demo.writer import ask_node
from etcdmeta.model.durations import DAY, HOUR, SECOND, Duration
from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.retention import group_window
from tests.compat.mixed_nodes import MixedNodes, make_lines
from tests.compat.sized_node import LEAST_LENGTH, SIZED_PROGRAM
from tests.compat.versions import REFERENCE_PROGRAM, SECONDS, V0_6
from tests.store.worlds import wait_until

WEEK = 7 * DAY
SHORT_GROUPS = 3
NO_ROLLOVER = "shards can exceed the shard size of their policy"
MAX_SIZE_IGNORED = "policies can exceed their max size"


@pytest.mark.parametrize("release", [V0_6])
def test_nodes_pass_through_short_groups_beside_a_release(old, new):
    """Each step builds on the groups and the points of the earlier ones."""
    with (
        reference_nodes(3, new.directory) as nodes,
        MetaStore.open(new.endpoints, cluster=new.cluster, timeout=SECONDS) as store,
    ):
        steps = Steps(old, new, store, nodes)
        steps.start_with_the_release_as_leader()
        steps.set_a_move_by_age()
        steps.move_an_old_group_of_the_release()
        steps.set_the_size()
        steps.set_a_max_size()
        steps.exceed_the_max_size()
        steps.let_todays_node_lead()
        steps.check_the_deletion_for_size()
        steps.fill_the_whole_window()
        steps.pass_through_short_groups()
        steps.fill_a_long_group_of_the_release()
        steps.write_past_weeks()
        steps.check_groups_and_points()
        steps.mend_a_group_that_ignores_a_node_selector()


def choose_group_duration(now):
    """Returns about a week, such that the window of the present began two to four days ago, on any day of the week.

    Windows count from the year 1, so each further second moves this one by more than a day.
    """
    durations = map(Duration, range(WEEK, WEEK + HOUR, SECOND))
    return next(each for each in durations if 2 * DAY < now - group_window(now, each)[0] < 4 * DAY)


class Steps:
    """``older`` runs the release. With three nodes and two replicas, each node must read some shards from others."""

    def __init__(self, old, new, store, nodes):
        self.old, self.new, self.store, self.nodes = old, new, store, nodes
        self.older, self.newer, self.leader = nodes
        self.cluster = MixedNodes(store, "mixed", nodes)
        self.group_duration = choose_group_duration(time.time_ns())
        self.window_start, self.window_end = group_window(time.time_ns(), self.group_duration)
        self.written = {node: [] for node in nodes}
        """The times of the points of the present that each node has acknowledged."""
        now = time.time_ns()
        self.limited_times = range(now - 4 * HOUR, now - HOUR, HOUR)
        """The times of the points in the database with a max size. Each has a group of its own."""

    def start(self, services):
        """``services``: the option's value for each node to start."""
        for node, names in services.items():
            version, program = (self.old, REFERENCE_PROGRAM) if node is self.older else (self.new, SIZED_PROGRAM)
            options = "--endpoints", version.endpoints[0], "--cluster", version.cluster, "--ttl", "60"
            version.start_node(node, *options, "--services", names, program=program)
        for node in services:
            node.wait_until_ready()
        self.store.wait_for(lambda snapshot: all(snapshot.is_live(node.id) for node in services), SECONDS)

    def policy(self):
        return self.store.read_consistent().policy("mixed")

    def truncation_of(self, group):
        return self.store.read_consistent().group(group.id).truncated_at

    def health(self):
        return self.new.run("health --any-version", check=False)[0].out

    def write_the_present(self, nodes):
        for node in nodes:
            now = time.time_ns()
            times = range(now, now + 20)  # Each has another series, so they spread over the shards of a group.
            self.cluster.write(node, make_lines(times, "present"))
            self.written[node] += times

    def write_until(self, condition, what):
        def write_and_check():
            self.write_the_present(self.nodes)
            return condition()

        wait_until(write_and_check, what, SECONDS, max_pause=0.1)

    def write_past_the_truncation(self, group):
        """Returns the time at which the service has truncated the group."""
        self.write_until(lambda: self.truncation_of(group), f"group {group.id} is truncated")
        at = self.truncation_of(group)
        self.write_until(lambda: all(times[-1] >= at for times in self.written.values()), "the successor has points")
        return at

    def check_point(self, node, at, note):
        """Unlike a read of all times, this one must find the groups by their ranges."""
        answer = ask_node(node.host, f"/read?db=mixed&start={at}&end={at + 1}", timeout=SECONDS)
        assert (answer.status, answer.text.splitlines()) == (200, [make_lines([at], note)[at]])

    def start_with_the_release_as_leader(self):
        self.start({self.older: "all", self.newer: "tiering"})
        self.store.create_database("mixed", replicas=1, group_duration=self.group_duration)

    def set_a_move_by_age(self):
        """On a database of its own. Only today's node matches."""
        self.store.label_node(self.newer.id, {"price": "low"})
        self.store.create_database("ageing", replicas=1)
        alter = "rp alter ageing.autogen --move-after 7d --move-to price=low"
        client = replace(self.new, endpoints=(f"agent://{self.older.agent}",))
        (refused,) = client.run(alter, check=False)
        assert refused.code != 0
        assert re.search(r"caller (is )?newer than the agent", refused.err)
        policy = self.store.read_consistent().policy("ageing")
        assert (policy.move_after, policy.move_to) == (0, {})

        (altered,) = self.new.run(alter)
        assert f"n{self.older.id} runs an earlier release, which has no service tiering" in altered.err
        self.old.run("rp alter ageing.autogen --shards-per-group 2")
        policy = self.store.read_consistent().policy("ageing")
        assert (policy.shards_per_group, policy.move_after, policy.move_to) == (2, WEEK, {"price": "low"})

    def move_an_old_group_of_the_release(self):
        """The release creates the group on both nodes. Today's node starts the plan, and only the release runs it."""
        ageing = MixedNodes(self.store, "ageing", [self.older, self.newer])
        ageing.write(self.older, make_lines(range(20), "ageing"))
        self.store.wait_for(lambda snapshot: any(plan.has_ended for plan in snapshot.plans()), SECONDS)
        snapshot = self.store.read_consistent()
        (plan,) = snapshot.plans()
        (move,) = snapshot.plan_moves(plan.id)
        assert (plan.kind, plan.state) == (PlanKind.TIERING, PlanState.DONE)
        assert (move.from_node, move.to_node) == (self.older.id, self.newer.id)
        assert {owner.node_id for shard in ageing.shards() for owner in shard.owners} == {self.newer.id}
        ageing.check_reads()

        lines = "plan list", f"plan show {plan.id}"
        for result in self.old.run(*lines):
            assert [(item["kind"], item["state"]) for item in result.json["items"]] == [("tiering", "done")]
        for result in replace(self.old, output="table").run(*lines):
            assert re.search(r"tiering.* done", result.out)
            assert result.err == ""

    def set_the_size(self):
        client = replace(self.new, endpoints=(f"agent://{self.older.agent}",))
        (refused,) = client.run("rp alter mixed.autogen --shard-size 1GiB", check=False)
        assert refused.code != 0
        assert re.search(r"caller (is )?newer than the agent", refused.err)
        assert self.policy().shard_size == 0

        (altered,) = self.new.run("rp alter mixed.autogen --shard-size 1GiB")
        assert f"n{self.older.id} runs an earlier release, which ignores the shard size" in altered.err
        self.old.run("rp alter mixed.autogen --replicas 2 --duration 52w --yes")
        policy = self.policy()
        assert (policy.replicas, policy.duration, policy.shard_size) == (2, 52 * WEEK, 2**30)

    def set_a_max_size(self):
        """On a second database, so that the first one keeps its points."""
        self.store.create_database("limited", replicas=2, group_duration="1h")
        client = replace(self.new, endpoints=(f"agent://{self.older.agent}",))
        (refused,) = client.run("rp alter limited.autogen --max-size 1GiB --yes", check=False)
        assert refused.code != 0
        assert re.search(r"caller (is )?newer than the agent", refused.err)
        assert self.store.read_consistent().policy("limited").max_size == 0

        (altered,) = self.new.run("rp alter limited.autogen --max-size 1GiB --yes")
        assert self.describe_late_node() in altered.err
        self.old.run("rp alter limited.autogen --duration 52w --yes")
        policy = self.store.read_consistent().policy("limited")
        assert (policy.duration, policy.max_size) == (52 * WEEK, 2**30)

    def describe_late_node(self):
        return f"a max size frees the space on n{self.older.id} only days later"

    def exceed_the_max_size(self):
        """Both nodes own the only shard of each of three groups. The max size has room for two and a half."""
        MixedNodes(self.store, "limited", self.nodes).write(self.newer, make_lines(self.limited_times, "limited"))
        groups = self.store.read_consistent().policy("limited").groups()
        files = (file for group in groups for file in self.newer.shards.glob(f"{group.shards[0].id}/*"))
        size = sum(measure_file(file.stat()) for file in files)
        self.store.alter_policy("limited", "autogen", max_size=size * 5 // 6)
        problem = f"{MAX_SIZE_IGNORED}: an earlier release leads the service retention"
        wait_until(lambda: problem in self.health(), "health names the leader of retention", SECONDS, max_pause=0.2)
        assert "max-size-ignored" in self.new.run("node list")[0].out

    def let_todays_node_lead(self):
        self.write_the_present([self.older, self.newer])
        problem = f"{NO_ROLLOVER}: an earlier release leads the service precreation"
        wait_until(lambda: problem in self.health(), "health names the leader", SECONDS, max_pause=0.2)
        self.older.stop()
        self.start({self.older: "none", self.leader: "all"})
        wait_until(lambda: NO_ROLLOVER not in self.health(), "the problem ends", SECONDS, max_pause=0.2)

    def check_the_deletion_for_size(self):
        """Today's node deletes its files at once. The release waits for its grace period, and reads what is left."""
        self.store.wait_for(lambda snapshot: any(snapshot.policy("limited").deleted_groups()), SECONDS)
        (deleted,) = self.store.read_consistent().policy("limited").deleted_groups()
        (shard,) = deleted.shards
        wait_until(lambda: shard.id not in find_shard_paths(self.newer.shards), "the files are deleted", SECONDS)

        def has_release_noticed(snapshot):
            leftovers = snapshot.leftovers(self.older.id)
            return leftovers is not None and shard.id in leftovers.shard_ids

        self.store.wait_for(has_release_noticed, SECONDS)
        assert shard.id in find_shard_paths(self.older.shards)
        wait_until(lambda: MAX_SIZE_IGNORED not in self.health(), "the problem ends", SECONDS, max_pause=0.2)
        assert self.describe_late_node() in self.health()

        (listed,) = self.old.run("group list limited.autogen --all")
        assert [group["deletedAt"] is not None for group in listed.json["items"]] == [True, False, False]
        limited = MixedNodes(self.store, "limited", self.nodes)
        limited.expect(make_lines(self.limited_times[1:], "limited"))
        limited.check_reads()

    def fill_the_whole_window(self):
        """The group keeps its points of the time after the truncation, and some of them get a newer value elsewhere."""
        now = time.time_ns()
        ahead = range(now, now + 2 * SECONDS * SECOND, LEAST_LENGTH // len(self.nodes))
        self.cluster.write(self.newer, make_lines(ahead, "ahead"))
        (first,) = self.policy().groups()
        assert (first.start, first.effective_end) == (self.window_start, self.window_end)

        self.store.alter_policy("mixed", "autogen", shard_size="1KiB", shards_per_group=len(self.nodes))
        at = self.write_past_the_truncation(first)
        in_successor = [each for each in ahead if each >= at][: len(self.nodes)]
        for node, each in zip(self.nodes, in_successor, strict=True):
            self.cluster.write(node, make_lines([each], "overwritten"))
            assert self.policy().group_at(each).start == at
        for node in self.nodes:
            self.check_point(node, in_successor[0], "overwritten")
            self.check_point(node, ahead[-1], "ahead")

    def pass_through_short_groups(self):
        def is_short_and_shared(group):
            return (
                group.end - group.start < 10 * LEAST_LENGTH
                and any(shard.owner(self.older.id) for shard in group.shards)
                and any(group.start <= each < group.effective_end for each in self.written[self.older])
            )

        self.write_until(
            lambda: sum(map(is_short_and_shared, self.policy().groups())) >= SHORT_GROUPS,
            "the release owns and has written to several short groups",
        )

    def fill_a_long_group_of_the_release(self):
        """For a point ahead of the precreated groups, the release creates one for all the rest of the window."""
        self.cluster.write(self.older, make_lines([time.time_ns() + HOUR], "next hour"))
        *_, rest = (group for group in self.policy().groups() if group.end == self.window_end)
        assert rest.start > self.window_start
        at = self.write_past_the_truncation(rest)
        assert self.policy().group_at(at).end < at + HOUR

    def write_past_weeks(self):
        """Each week reaches into one more window, and needs a single group for that. No write is repeated."""
        for weeks_ago, node in enumerate((self.newer, self.older)):
            last = time.time_ns() - weeks_ago * WEEK
            lines = make_lines(range(last, last - WEEK, -HOUR), "hourly")
            answer = ask_node(node.host, "/write?db=mixed", "\n".join(lines.values()), timeout=SECONDS)
            assert answer.status == 204, answer
            self.cluster.expect(lines)
            lengths = [group.end - group.start for group in self.policy().groups() if group.start < self.window_start]
            assert lengths == [self.group_duration] * (weeks_ago + 1)

    def check_groups_and_points(self):
        for earlier, later in pairwise(self.policy().groups()):
            assert earlier.effective_end <= later.start
        self.cluster.check_reads()

    def mend_a_group_that_ignores_a_node_selector(self):
        """The release creates the group on all nodes, and only today's two match."""
        for node in (self.newer, self.leader):
            self.store.label_node(node.id, {"disk": "ssd"})
        self.store.create_database("selecting", replicas=1)
        client = replace(self.new, endpoints=(f"agent://{self.older.agent}",))
        (refused,) = client.run("rp alter selecting.autogen --nodes disk=ssd", check=False)
        assert refused.code != 0
        assert re.search(r"caller (is )?newer than the agent", refused.err)
        assert self.store.read_consistent().policy("selecting").node_selector == {}

        notices = self.store.alter_policy("selecting", "autogen", node_selector="disk=ssd").notices
        assert f"n{self.older.id} runs an earlier release, which ignores node selectors" in " ".join(notices)
        self.old.run("rp alter selecting.autogen --shards-per-group 3")
        policy = self.store.read_consistent().policy("selecting")
        assert (policy.shards_per_group, policy.node_selector) == (3, {"disk": "ssd"})

        selecting = MixedNodes(self.store, "selecting", self.nodes)
        selecting.write(self.older, make_lines(range(20), "selecting"))
        status = "shard status --db selecting"
        before, _, after = self.new.run(status, "plan rebalance --apply --yes", status)
        summaries = [result.json["summary"] for result in (before, after)]
        assert [(summary["verdict"], summary["misplaced"]) for summary in summaries] == [("ok", 1), ("ok", 0)]
        selecting.check_reads()
