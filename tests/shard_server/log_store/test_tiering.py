"""Under writes, the old shards of the manual's log store move to the cheap nodes, also if their mover is killed."""

import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from etcdmeta.model.plans import PlanKind, PlanState
from etcdmeta.model.states import OwnerStatus
from etcdmeta.services.election import read_leaders
from etcdmeta.services.tiering import TieringService
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.shard_server.log_store.clients import START, WEEK, Clients, tolerating_outages
from tests.shard_server.log_store.cluster import LogStore

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

OLD_WEEKS = 3
"""Each has one shard, and gets a plan of its own: one before the kill, one during it, and one after it."""
END_OF_OLD_WEEKS = START + OLD_WEEKS * WEEK
END_OF_TIME = 2**62
GRACE_SECONDS = 1
OVERDUE = "is overdue"


@pytest.fixture
def cluster(etcd_cluster_factory, tmp_path):
    services = {"tiering": partial(TieringService, interval=0.3, delay=0, max_shards=1)}
    with LogStore(etcd_cluster_factory, tmp_path, services=services, grace=GRACE_SECONDS) as cluster:
        yield cluster


@pytest.mark.soak
@pytest.mark.parametrize("disk_of_leader", ["ssd", "hdd"])
def test_old_shards_move_to_the_cheap_nodes_although_the_leader_is_killed(cluster, disk_of_leader):
    """On a fast node, the leader is also a source of the moves. On a cheap one, it is a target."""
    cluster.start(nodes=4, replicas=2)
    steps = Steps(cluster, disk_of_leader)
    steps.fill_the_fast_nodes()
    with steps.clients.running(), steps.reader.running():
        steps.set_a_rule_that_no_node_matches()
        steps.correct_the_rule_and_hold_the_second_plan()
        steps.kill_the_leader()
        steps.end_the_hold()
        steps.restart_the_node_after_the_takeover()
        steps.wait_until_the_old_shards_have_moved()
        steps.wait_until_the_fast_nodes_have_freed_their_space()
    steps.check_plans_and_health()
    steps.check_each_node_and_copy()
    steps.check_the_cheap_nodes_alone()
    print(f"{len(steps.clients.acknowledged)} acknowledged entries, {steps.reader.reads} reads of all of them")


def require_each_once(node, rows, required):
    repeated = [row for row, count in Counter(rows).items() if count > 1]
    assert not repeated, f"{node} returns {len(repeated)} rows more than once, such as {repeated[0]}"
    missing = required.difference(rows)
    assert not missing, f"a read through {node} lacks {len(missing)} acknowledged rows, such as {min(missing)}"


class Reader:
    """Reads everything through each node in turn. A read must fail, or have each acknowledged row once."""

    def __init__(self, nodes, clients):
        self.reads = 0
        self._nodes, self._clients = nodes, clients
        self._is_ending = threading.Event()
        self._running = None

    @contextmanager
    def running(self):
        with ThreadPoolExecutor() as threads:
            self._running = threads.submit(self._run)
            try:
                yield
            finally:
                self._is_ending.set()
        self._running.result()

    def _run(self):
        for node in itertools.cycle(self._nodes):
            if self._is_ending.wait(0.7):
                return
            required = self._clients.acknowledged.copy()
            with tolerating_outages():
                require_each_once(node, node.list_answers(START, END_OF_TIME), required)
                self.reads += 1

    def wait_for_more(self):
        """Waits for a read that has begun after this call. The next one to end may have begun before."""
        goal = self.reads + 2
        wait_until(lambda: self._running.result() if self._running.done() else self.reads >= goal)


class Steps:
    """Each step builds on the earlier ones. Each write has an entry for the present, and one for each old shard."""

    def __init__(self, cluster, disk_of_leader):
        self.cluster, self.store = cluster, cluster.store
        self.clients = Clients(cluster, pause=0.3)
        self.reader = Reader(cluster.nodes, self.clients)
        self.nodes_by_agent = {self.name_agent(node): node for node in cluster.nodes}
        wait_until(self.read_lock)
        leader = self.find_holder(self.read_lock())
        others = [node for node in cluster.nodes if node is not leader]
        with_leader, without_leader = {leader, others[0]}, set(others[1:])
        self.fast = with_leader if disk_of_leader == "ssd" else without_leader
        self.cheap = set(cluster.nodes) - self.fast
        self.old_shards, self.present_shard = [], None
        self.held_shard, self.killed = None, None

    def name_agent(self, node):
        """Returns the name that the node has as a leader, until its restart."""
        liveness = self.store.wait_for(lambda snapshot: snapshot.liveness(node.id), TIMEOUT)
        return f"agent {liveness.agent_address}"

    def read_lock(self):
        """Returns the record of the leader of the service, or None."""
        return read_leaders(self.store, TIMEOUT).get("tiering")

    def find_holder(self, lock):
        return self.nodes_by_agent[lock.name]

    def plans(self):
        return sorted(self.store.read_consistent().plans(), key=lambda plan: plan.id)

    def owners(self, shard_id):
        return set(self.cluster.owners(shard_id))

    def health(self):
        return " ".join(self.cluster.run("health").text.split())

    def describe(self):
        return "\n".join(self.cluster.run(line).text for line in ("shard status", "plan list", "health"))

    def wait_for_writes_and_reads(self):
        self.clients.wait_for_writes(10)
        self.reader.wait_for_more()

    def fill_the_fast_nodes(self):
        """The old groups come before the rule, because with it they would begin on the cheap nodes."""
        for node in self.cluster.nodes:
            self.store.label_node(node.id, {"disk": "ssd" if node in self.fast else "hdd"})
        self.cluster.do("rp alter logs.autogen --nodes disk=ssd")
        for week in range(OLD_WEEKS):
            self.clients.add_week(week)
        self.clients.add_week((time.time_ns() - START) // WEEK)
        shards = self.clients.sort_by_shard()
        *self.old_shards, self.present_shard = sorted(shards, key=lambda shard_id: min(shards[shard_id]))
        assert len(self.old_shards) == OLD_WEEKS
        for shard_id in shards:
            assert self.owners(shard_id) == self.fast
            assert all(list_files(node, shard_id) for node in self.fast)

    def set_a_rule_that_no_node_matches(self):
        """This shows the warning that must be gone in the end."""
        self.cluster.do("rp alter logs.autogen --move-after 7d --move-to disk=tape")
        assert OVERDUE in self.health()

    def correct_the_rule_and_hold_the_second_plan(self):
        """The first copy of a shard must come from a fast node, so its plan cannot end while these are held."""
        self.held_shard = self.old_shards[1]
        for node in self.fast:
            node.shards.with_name(f"hold-{self.held_shard}").touch()
        self.cluster.do("rp alter logs.autogen --move-to disk=hdd")
        wait_until(lambda: any(self.cluster.folder.glob("*/held-*")), self.describe)
        self.wait_for_writes_and_reads()

    def kill_the_leader(self):
        assert OwnerStatus.COPYING in {owner.status for owner in self.list_new_owners()}
        lock = self.read_lock()
        self.killed = self.find_holder(lock)
        self.killed.kill()

        # A lock outlasts its process by seconds, so this proves that the process has died as the leader.
        assert self.read_lock() == lock
        first, *_, last = self.plans()
        assert (first.state, last.state) == (PlanState.DONE, PlanState.RUNNING)
        assert not any(owner.serves for owner in self.list_new_owners())

    def list_new_owners(self):
        """Returns the cheap nodes among the owners of the held shard."""
        shard = self.store.read_consistent().shard(self.held_shard)
        return [owner for node in self.cheap if (owner := shard.owner(node.id))]

    def end_the_hold(self):
        for pattern in ("*/hold-*", "*/held-*"):  # In this order, because an export can still rename a request.
            for file in self.cluster.folder.glob(pattern):
                file.unlink(missing_ok=True)

    def restart_the_node_after_the_takeover(self):
        """The node misses writes meanwhile."""

        def has_successor():
            lock = self.read_lock()
            return lock is not None and self.find_holder(lock) is not self.killed

        self.wait_for_writes_and_reads()
        wait_until(has_successor, self.describe)
        self.killed.start()

    def wait_until_the_old_shards_have_moved(self):
        def have_moved():
            have_arrived = all(self.owners(shard_id) == self.cheap for shard_id in self.old_shards)
            return have_arrived and all(plan.has_ended for plan in self.plans())

        wait_until(have_moved, self.describe)

    def wait_until_the_fast_nodes_have_freed_their_space(self):
        def list_old_files():
            return [file for node in self.fast for shard_id in self.old_shards for file in list_files(node, shard_id)]

        wait_until(lambda: not list_old_files(), lambda: f"these files stay: {list_old_files()}")
        self.wait_for_writes_and_reads()

    def check_plans_and_health(self):
        plans = self.plans()
        assert len(plans) >= OLD_WEEKS
        assert {(plan.kind, plan.state) for plan in plans} == {(PlanKind.TIERING, PlanState.DONE)}
        wait_until(lambda: self.cluster.run("health").code == 0, self.describe)
        assert OVERDUE not in self.health()

    def check_each_node_and_copy(self):
        self.clients.require_healed()
        assert self.owners(self.present_shard) == self.fast
        for shard_id in self.old_shards:
            assert self.owners(shard_id) == self.cheap
        for node in self.cluster.nodes:
            require_each_once(node, node.list_answers(START, END_OF_TIME), self.clients.acknowledged)

    def check_the_cheap_nodes_alone(self):
        for node in self.fast:
            node.kill()
        old_rows = {row for row in self.clients.acknowledged if row[0] < END_OF_OLD_WEEKS}
        for node in self.cheap:
            require_each_once(node, node.list_answers(START, END_OF_OLD_WEEKS), old_rows)


def list_files(node, shard_id):
    return list(node.shards.glob(f"{shard_id}.*"))
