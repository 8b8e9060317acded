"""Agents compare their clocks through their liveness records. The tests take the heartbeats' steps, and move time."""

import pytest

from etcdmeta.agent.cluster_clock import WITNESSES, ClusterClock
from etcdmeta.agent.heartbeat import MAX_UPDATE_INTERVAL_SECONDS, Heartbeat
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.model.clocks import find_clock_offsets
from etcdmeta.model.durations import DAY, MINUTE, SECOND
from etcdmeta.node.asking.versions import Versions
from etcdmeta.services.clock import agreed_time
from etcdmeta.testing.stores import local_store
from tests.agent.test_liveness import NOW

STEP = SECOND // 100


class Machine:
    """A node, and its wall clock, which is ahead by ``error``."""

    def __init__(self, cluster, error, *, is_older=False):
        self.error = error
        self._cluster = cluster
        self.id = cluster.store.add_node(f"db-{len(cluster.store.latest().tables.nodes)}:1").id
        self.clock = ClusterClock(self, lambda: cluster.time)
        self.versions = Versions(self.clock.version_time)
        self.heartbeat = Heartbeat(
            cluster.store, self.id, host="h:1", version="1", clock=self, monotonic=lambda: cluster.time / SECOND,
            cluster_clock=None if is_older else self.clock,
        )  # fmt: skip
        self.stop_watching = cluster.store.internal.tap(self.heartbeat._on_publication)

    def now(self):
        return NOW + self._cluster.time + self.error

    def error_in_use(self):
        """Of its next version, in whole seconds."""
        return round((self.versions.reserve(1) - NOW - self._cluster.time) / SECOND)


class Cluster:
    def __init__(self, store):
        self.store, self.time = store, 0
        self.machines = []

    def start(self, *errors, **options):
        started = [Machine(self, error, **options) for error in errors]
        self.machines += started
        self.settle()
        return started

    def stop(self, machine):
        self.machines.remove(machine)
        machine.stop_watching()
        machine.heartbeat.key.release()
        self.settle()

    def settle(self, after=0, step=STEP):
        """Lets time pass, and gives each heartbeat a few steps. Returns the number of records that they write."""
        self.time += after
        before = self.store.internal.read_with_liveness().revision
        for _ in range(4):
            for machine in self.machines:
                machine.heartbeat._step()
                self.store.internal.read_with_liveness()
            self.time += step
        return self.store.latest().revision - before

    def errors_in_use(self):
        return [machine.error_in_use() for machine in self.machines]

    def named(self):
        offsets = find_clock_offsets(self.store.latest())
        return [(each.node_id, round(each.offset / SECOND), each.is_corrected) for each in offsets]


@pytest.fixture
def cluster():
    with local_store(LocalStrategy(LocalCluster(clock=lambda: 0.0))) as store:
        yield Cluster(store)


@pytest.mark.parametrize("error", [DAY, -DAY, 3 * SECOND, -3 * SECOND])
@pytest.mark.parametrize(("nodes", "wrong"), [(3, 0), (3, 2), (4, 1), (7, 0), (7, 6)])
def test_a_clock_that_is_wrong_from_the_start_is_outvoted(cluster, nodes, wrong, error):
    machines = cluster.start(*(error if number == wrong else 0 for number in range(nodes)))
    assert cluster.errors_in_use() == [0] * nodes
    assert cluster.named() == [(machines[wrong].id, error // SECOND, True)]
    machines[wrong].error = 0
    cluster.settle()
    assert (cluster.errors_in_use(), cluster.named()) == ([0] * nodes, [])


@pytest.mark.parametrize("error", [DAY, -DAY])
@pytest.mark.parametrize("nodes", [2, 3])
def test_a_jump_is_ignored_before_anybody_is_asked(cluster, nodes, error):
    wrong, *_ = cluster.start(*[0] * nodes)
    wrong.error = error
    assert wrong.clock.now() == NOW + cluster.time
    cluster.settle()
    assert (cluster.errors_in_use(), cluster.named()) == ([0] * nodes, [(wrong.id, error // SECOND, True)])


def test_the_correction_stays_while_the_others_are_away(cluster):
    wrong, *others = cluster.start(DAY, 0, 0)
    for other in others:
        cluster.stop(other)
        assert wrong.error_in_use() == 0


def test_all_clocks_can_be_corrected_one_after_the_other(cluster):
    machines = cluster.start(DAY, DAY, DAY)
    for machine, expected in zip(machines, (DAY, 0, 0), strict=True):
        machine.error = 0
        cluster.settle(2 * SECOND)
        assert cluster.errors_in_use() == [expected // SECOND] * 3
    assert cluster.named() == []


def test_two_nodes_that_never_agreed_keep_their_clocks(cluster):
    _, ahead = cluster.start(0, DAY)
    assert (cluster.errors_in_use(), cluster.named()) == ([0, 86_400], [(ahead.id, 86_400, False)])
    cluster.start(0)
    assert (cluster.errors_in_use(), cluster.named()) == ([0, 0, 0], [(ahead.id, 86_400, True)])


def test_a_single_node_follows_a_jump_ahead_and_its_correction_but_never_goes_behind_its_start(cluster):
    (alone,) = cluster.start(0)
    for error, expected in (DAY, 86_400), (0, 0), (-DAY, 0):
        alone.error = error
        assert alone.error_in_use() == expected


def test_older_agents_have_no_vote_and_are_not_waited_for(cluster):
    cluster.start(DAY, DAY, is_older=True)
    (newer,) = cluster.start(0)
    assert newer.clock.wait_until_checked(0)
    assert (newer.error_in_use(), cluster.named()) == (0, [])


def test_the_start_waits_for_the_answers(cluster):
    cluster.start(0, 0)
    late = Machine(cluster, DAY)
    assert not late.clock.wait_until_checked(0)
    cluster.machines.append(late)
    cluster.settle()
    assert late.clock.wait_until_checked(0)


def test_late_records_outvote_no_right_clock(cluster):
    """To a node whose watch lags, the clocks of all others seem to be behind."""
    lagging, *_ = cluster.start(0, 0, 0)
    lagging.stop_watching()
    held = []
    cluster.store.internal.tap(held.append)
    for _ in range(3):
        cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND)
        cluster.time += MINUTE
        while held:
            lagging.heartbeat._on_publication(held.pop(0))
            assert lagging.error_in_use() == 0
    assert cluster.named() == []


def test_a_clock_that_runs_too_fast_is_outvoted(cluster):
    """Its monotonic clock is as fast, so it sees no jump: all other clocks seem to fall behind."""
    fast, *others = cluster.start(0, 0, 0)
    for other in others:
        other.error = -3 * SECOND
        other.clock._monotonic = lambda: cluster.time - 3 * SECOND
    cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND)
    assert (cluster.errors_in_use(), cluster.named()) == ([-3] * 3, [(fast.id, 3, True)])


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_clock_that_is_set_right_after_its_machine_stood_still_is_not_outvoted(cluster, nodes):
    """A virtual machine was paused, and its monotonic clock with it. NTP then steps the wall clock."""
    paused, *_ = cluster.start(*[0] * nodes)
    cluster.time += 8 * SECOND
    paused.clock._monotonic = lambda: cluster.time - 8 * SECOND
    cluster.settle()
    assert (cluster.errors_in_use(), cluster.named()) == ([0] * nodes, [])


@pytest.mark.parametrize("errors", [(0, 0, 0), (0, DAY, 0), (0, DAY)])
def test_an_idle_cluster_writes_only_its_routine_reports(cluster, errors):
    cluster.start(*errors)
    cluster.settle(10 * SECOND)
    assert cluster.settle(MINUTE) == 0
    assert cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND) == len(errors)


def test_only_the_witnesses_answer(cluster):
    cluster.start(*[0] * 9)
    records = map(cluster.store.latest().liveness, sorted(cluster.store.latest().tables.liveness))
    assert [bool(record.clock_report.answered_revision) for record in records] == [True] * WITNESSES + [False] * 4


def test_a_clock_that_is_behind_does_not_hold_up_retention(cluster):
    for machine in cluster.start(0, -DAY, 0):
        now = agreed_time(cluster.store, machine.clock.now(), machine.id)
        assert round((now - NOW - cluster.time) / SECOND) == 0


def test_versions_increase_while_the_time_goes_back_a_little():
    times = iter([NOW, NOW, NOW - 7 * SECOND, NOW + SECOND])
    versions = Versions(lambda: next(times))
    assert [versions.reserve(10) - NOW for _ in range(4)] == [0, 10, 20, SECOND]
