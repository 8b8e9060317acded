"""Agents compare their clocks through their liveness records. The tests take the heartbeats' steps, and move time."""

import time
from collections import deque
from itertools import product

import pytest

from etcdmeta.agent.cluster_clock import ClusterClock
from etcdmeta.agent.heartbeat import Heartbeat
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.model.clocks import find_clock_offsets
from etcdmeta.model.cluster_size import MAX_NODES_OF_SMALL_CLUSTER, WITNESSES
from etcdmeta.model.durations import DAY, MINUTE, SECOND
from etcdmeta.model.liveness_reports import MAX_UPDATE_INTERVAL_SECONDS
from etcdmeta.node.asking.versions import Versions
from etcdmeta.services.clock import agreed_time
from etcdmeta.testing.stores import local_store
from tests.agent.test_liveness import NOW
from tests.sizes import each_value_once, soak

STEP = SECOND // 100


class Machine:
    """A node, and its wall clock, which is ahead by ``error``."""

    def __init__(self, cluster, error, *, reports_clock=True):
        self.error = error
        self._cluster = cluster
        self.id = cluster.store.add_node(f"db-{len(cluster.store.latest().tables.nodes)}:1").id
        self.clock = ClusterClock(self, lambda: cluster.time)
        self.versions = Versions(self.clock.version_time)
        self.heartbeat = Heartbeat(
            cluster.store, self.id, host="h:1", version="1", clock=self, monotonic=lambda: cluster.time / SECOND,
            cluster_clock=self.clock if reports_clock else None,
        )  # fmt: skip
        self._on_their_way = deque()
        self.stop_watching = cluster.store.internal.tap(self._send)

    def _send(self, publication):
        self._on_their_way.append((self._cluster.time + self._cluster.delay, publication))
        if not self._cluster.delay:
            self.receive()

    def receive(self):
        while self._on_their_way and self._on_their_way[0][0] <= self._cluster.time:
            _, publication = self._on_their_way.popleft()
            self.heartbeat._on_publication(publication)

    def now(self):
        return NOW + self._cluster.time + self.error

    def error_in_use(self):
        """Of its next version, in whole seconds."""
        return round((self.versions.reserve(1) - NOW - self._cluster.time) / SECOND)


class Cluster:
    def __init__(self, etcd, store):
        self.store, self.time = store, 0
        self._etcd, self._read_revision = etcd, 0
        self.machines = []
        self.delay = 0
        """How long a change takes from etcd to a machine."""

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

    def cut_off(self, *machines):
        """They lose their keys, and return when they are added to ``machines`` again."""
        for machine in machines:
            self.machines.remove(machine)
            self.store.strategy.revoke_lease(machine.heartbeat.key.lease_id, deadline=time.monotonic() + 60)
        self.catch_up()

    def settle(self, after=0, step=STEP):
        """Lets time pass, and gives each heartbeat a few steps. Returns the number of records that they write."""
        self.time += after
        self.catch_up()
        before = self._read_revision
        for _ in range(4):
            for machine in self.machines:
                machine.receive()
                machine.heartbeat._step()
                self.catch_up()
            self.time += step
        return self.store.latest().revision - before

    def catch_up(self):
        """Most steps write nothing, and a consistent read would cost more than they do."""
        if self._etcd.revision != self._read_revision:
            self._read_revision = self.store.internal.read_with_liveness().revision
            # A read can see a snapshot before the machines have got it.
            assert self.store._cache.waiters.wait(self._read_revision, time.monotonic() + 60)

    def run(self, seconds):
        return sum(self.settle(step=SECOND // 4) for _ in range(seconds))

    def questions(self):
        snapshot = self.store.latest()
        return [snapshot.liveness(machine.id).clock_report.question for machine in self.machines]

    def errors_in_use(self):
        return [machine.error_in_use() for machine in self.machines]

    def named(self):
        offsets = find_clock_offsets(self.store.latest())
        return [(each.node_id, round(each.offset / SECOND), each.is_corrected) for each in offsets]


@pytest.fixture
def cluster():
    etcd = LocalCluster(clock=lambda: 0.0)
    with local_store(LocalStrategy(etcd)) as store:
        yield Cluster(etcd, store)


@pytest.mark.parametrize(
    ("layout", "error"),
    each_value_once([(3, 0), (3, 2), (4, 1), (7, 0), (7, 6)], [DAY, -DAY, 3 * SECOND, -3 * SECOND]),
    ids=str,
)
def test_a_clock_that_is_wrong_from_the_start_is_outvoted(cluster, layout, error):
    nodes, wrong = layout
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


def test_a_jump_is_ignored_although_a_witness_once_had_that_time(cluster):
    jumping, _, formerly_wrong = cluster.start(0, 0, DAY)
    cluster.run(2)
    formerly_wrong.error = 0
    cluster.run(2)
    cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND)
    jumping.error = DAY
    assert jumping.error_in_use() == 0


@pytest.mark.parametrize(("before", "after"), [(DAY, 0), (0, DAY)])
def test_before_its_first_answer_a_node_follows_a_jump_unless_a_record_has_matched_its_clock(cluster, before, after):
    """NTP often steps a clock shortly after the machine has started."""
    cluster.start(0, 0)
    unanswered = Machine(cluster, before)
    unanswered.error = after
    assert unanswered.error_in_use() == 0


@pytest.mark.long
def test_the_late_answer_of_one_witness_in_two_does_not_make_a_node_follow_a_jump(cluster):
    _, *jumping = cluster.start(0, 0, 0)
    cluster.run(2)
    cluster.delay = 2 * SECOND
    for machine in jumping:
        machine.error = DAY
    cluster.run(8)
    assert cluster.errors_in_use() == [0, 0, 0]


def test_a_node_follows_the_others_if_they_have_stepped_back_while_it_was_away(cluster):
    *others, away = cluster.start(0, 0, 0)
    cluster.run(2)
    cluster.cut_off(away)
    for other in others:
        other.error = -MINUTE
    cluster.run(8)
    cluster.machines.append(away)
    cluster.run(8)
    assert (cluster.errors_in_use(), cluster.named()) == ([-60] * 3, [(away.id, 60, True)])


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


def test_two_wrong_clocks_can_be_corrected_at_once(cluster):
    """Their readings of the third clock agree with their new time, so only the third node needs new readings."""
    _, *wrong = cluster.start(0, DAY, DAY)
    cluster.run(2)
    for machine in wrong:
        machine.error = 0
    cluster.run(2)
    assert (cluster.errors_in_use(), cluster.named()) == ([0, 0, 0], [])


def test_two_nodes_that_never_agreed_keep_their_clocks(cluster):
    _, ahead = cluster.start(0, DAY)
    assert (cluster.errors_in_use(), cluster.named()) == ([0, 86_400], [(ahead.id, 86_400, False)])
    cluster.start(0)
    assert (cluster.errors_in_use(), cluster.named()) == ([0, 0, 0], [(ahead.id, 86_400, True)])


def test_a_third_node_clears_a_right_clock_that_was_contradicted_after_it_had_been_confirmed(cluster):
    _, replaced = cluster.start(0, 0)
    cluster.stop(replaced)
    (wrong,) = cluster.start(-DAY)
    cluster.settle(MINUTE)
    cluster.start(0)
    cluster.stop(wrong)
    assert cluster.named() == []


def test_a_single_node_follows_a_jump_ahead_and_its_correction_but_never_goes_behind_its_start(cluster):
    (alone,) = cluster.start(0)
    for error, expected in (DAY, 86_400), (0, 0), (-DAY, 0):
        alone.error = error
        assert alone.error_in_use() == expected


def test_nodes_without_a_clock_report_have_no_vote_and_are_not_waited_for(cluster):
    cluster.start(DAY, DAY, reports_clock=False)
    (node,) = cluster.start(0)
    assert node.clock.wait_until_checked(0)
    assert (node.error_in_use(), cluster.named()) == (0, [])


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


@pytest.mark.long
def test_the_readings_of_former_witnesses_do_not_outlast_a_standstill(cluster):
    machines = cluster.start(*[0] * 9)
    lowest, paused = machines[:3], machines[3]
    cluster.cut_off(*lowest)
    for error in DAY, 0:  # makes it ask the new witnesses
        paused.error = error
        cluster.run(2)
    cluster.machines += lowest
    cluster.run(8)
    cluster.time += 8 * SECOND
    paused.clock._monotonic = lambda: cluster.time - 8 * SECOND
    cluster.run(3)
    cluster.cut_off(*lowest)
    assert paused.error_in_use() == 0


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


def test_the_first_record_is_the_question(cluster):
    cluster.start(*[0] * 7)
    late = Machine(cluster, 0)
    cluster.machines.append(late)
    assert cluster.settle() == 1 + WITNESSES
    assert late.clock.wait_until_checked(0)


@pytest.mark.long
def test_late_answers_confirm_nothing_and_postpone_the_next_question(cluster):
    cluster.start(0, 0, 0)
    cluster.delay = 3 * SECOND // 2
    (late,) = cluster.start(0)
    cluster.run(28)
    assert not late.clock.wait_until_checked(0)
    assert cluster.questions()[-1] == 1
    cluster.delay = 0
    cluster.run(3)
    assert late.clock.wait_until_checked(0)


def test_a_clock_that_late_answers_contradict_is_corrected_as_soon_as_etcd_is_quick_again(cluster):
    cluster.start(0, 0, 0)
    cluster.delay = 3 * SECOND // 2
    (wrong,) = cluster.start(DAY)
    cluster.run(2)
    assert wrong.error_in_use() == 86_400
    cluster.delay = 0
    cluster.run(3)
    assert wrong.error_in_use() == 0


@pytest.mark.long
@pytest.mark.parametrize("error", [DAY, SECOND // 5])
def test_a_jump_asks_at_once_although_answers_were_late(cluster, error):
    """The late answers contradict the large jump, which alone would end the pause. They agree with the small one."""
    cluster.start(0, 0, 0)
    cluster.delay = 3 * SECOND // 2
    (jumping,) = cluster.start(0)
    cluster.run(5)
    cluster.delay = 0
    cluster.run(2)
    assert not jumping.clock.wait_until_checked(0)
    jumping.error = error
    cluster.settle()
    assert cluster.named() == ([(jumping.id, 86_400, True)] if error == DAY else [])
    assert jumping.clock.wait_until_checked(0)


@pytest.mark.long
def test_new_witnesses_are_not_asked_by_nodes_whose_clocks_were_found_right(cluster):
    machines = cluster.start(*[0] * 10)
    cluster.run(2)  # or answers to other nodes would still be prompt answers to the first questions
    before = cluster.questions()[WITNESSES:]
    for machine in machines[:WITNESSES]:
        cluster.stop(machine)
    cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND)
    assert cluster.questions() == before


def start_large_cluster(cluster, *last_errors):
    machines = cluster.start(*[0] * 21, *last_errors)
    cluster.run(2)
    return machines


@pytest.mark.long
@pytest.mark.parametrize("error", [DAY, soak(-DAY)])
def test_a_large_cluster_outvotes_a_wrong_clock_and_takes_the_time_for_retention_from_its_witnesses(cluster, error):
    *_, jumping, wrong = start_large_cluster(cluster, error)
    jumping.error = error
    cluster.run(1)
    assert cluster.errors_in_use() == [0] * 22
    assert cluster.named() == [(jumping.id, error // SECOND, True), (wrong.id, error // SECOND, True)]
    cluster.settle(DAY)
    now = NOW + cluster.time
    assert round((agreed_time(cluster.store, now + 20 * DAY, wrong.id) - now) / SECOND) == 60


@pytest.mark.long
@pytest.mark.parametrize(("delay", "expected"), [soak(0, range(15, 18)), (2 * SECOND, range(1, 5))])
def test_a_witness_of_a_large_cluster_joins_its_answers_the_more_the_slower_etcd_is(cluster, delay, expected):
    witness, *_ = start_large_cluster(cluster)
    cluster.delay, revisions = delay, set()
    for _ in range(32):
        newcomer = Machine(cluster, 0)
        newcomer.heartbeat._step()
        newcomer.stop_watching()
        cluster.catch_up()
        cluster.time += SECOND // 4
        witness.receive()
        witness.heartbeat._step()
        cluster.catch_up()
        revisions.add(cluster.store.latest().liveness(witness.id).mod_revision)
    assert len(revisions) in expected


@pytest.mark.long
def test_the_nodes_of_a_large_cluster_return_from_an_outage_with_one_write_each(cluster):
    """Their caches lag, so each sees all keys vanish, and a small cluster, when it is live again."""
    machines = start_large_cluster(cluster, *[0] * 9)
    cluster.delay = 5 * SECOND
    cluster.cut_off(*machines)
    cluster.machines += machines
    cluster.time += 4 * SECOND
    cluster.run(8)
    records = [cluster.store.latest().liveness(machine.id) for machine in machines[MAX_NODES_OF_SMALL_CLUSTER:]]
    assert [record.mod_revision for record in records] == [record.create_revision for record in records]
    assert all(machine.heartbeat.is_live for machine in machines)


@pytest.mark.parametrize(("error", "questions"), [(0, 1), (-2 * SECOND, 2)])
@pytest.mark.long
def test_after_a_late_answer_a_node_of_a_large_cluster_asks_again_only_if_later_records_differ(
    cluster, error, questions
):
    start_large_cluster(cluster)
    cluster.delay = 2 * SECOND
    (late,) = cluster.start(error)
    cluster.run(6)
    cluster.delay = 0
    cluster.store.create_database("reported-by-the-witnesses")
    cluster.run(6)
    cluster.settle(MINUTE)
    cluster.run(7)
    assert (cluster.questions()[-1], late.error_in_use()) == (questions, 0)


@pytest.mark.parametrize("step", [soak(MINUTE), -MINUTE])
@pytest.mark.parametrize(
    ("nodes", "delay_at_start"), [*product([2, 3], [0, 2 * SECOND]), soak(22, 0), (22, 2 * SECOND)]
)
@pytest.mark.long
def test_late_answers_show_that_a_jump_was_right(cluster, nodes, delay_at_start, step):
    """The time server has stepped all clocks. The nodes then ask at the same moment, which makes the answers late."""
    cluster.delay = delay_at_start
    machines = cluster.start(*[0] * nodes)
    cluster.run(8)
    before = cluster.questions()
    cluster.delay = 2 * SECOND
    for machine in machines:
        machine.error = step
    cluster.run(12)
    assert (cluster.errors_in_use(), cluster.named()) == ([step // SECOND] * nodes, [])
    assert cluster.questions() == [number + 1 for number in before]


@pytest.mark.long
@pytest.mark.parametrize("error", [DAY, soak(-DAY), soak(2 * SECOND), -2 * SECOND])
def test_late_answers_do_not_end_a_correction_that_they_agree_with(cluster, error):
    jumping, *_ = cluster.start(0, 0, 0)
    cluster.run(2)
    cluster.delay = 2 * SECOND
    jumping.error = error
    cluster.run(12)
    assert cluster.errors_in_use() == [0, 0, 0]


@pytest.mark.long
@pytest.mark.parametrize("step", [3 * SECOND, -3 * SECOND])
def test_a_step_that_late_answers_cannot_judge_is_followed_as_soon_as_etcd_is_quick_again(cluster, step):
    machines = cluster.start(0, 0, 0)
    cluster.run(2)
    cluster.delay = 3 * SECOND
    for machine in machines:
        machine.error = step
    cluster.run(8)
    cluster.delay = 0
    cluster.run(10)
    assert (cluster.errors_in_use(), cluster.named()) == ([step // SECOND] * 3, [])


@pytest.mark.long
def test_a_node_that_is_left_alone_does_not_return_to_a_time_that_late_answers_have_ruled_out(cluster):
    others = start_large_cluster(cluster)
    cluster.delay = 2 * SECOND
    (corrected,) = cluster.start(DAY)
    cluster.run(6)
    corrected.error = 0
    cluster.run(8)
    cluster.cut_off(*others)
    cluster.run(3)
    assert corrected.error_in_use() == 0


@pytest.mark.long
def test_a_node_of_a_large_cluster_asks_until_its_correction_is_settled(cluster):
    """Its late answers agree with both times. The records that match its clock must not make it keep the other one."""
    start_large_cluster(cluster)
    cluster.delay = 4 * SECOND
    (late,) = cluster.start(-2 * SECOND)
    cluster.run(15)
    late.error = 0
    cluster.run(15)
    assert late.error_in_use() == -2
    cluster.delay = 0
    cluster.store.create_database("reported-by-the-witnesses")
    cluster.run(6)
    cluster.settle(MINUTE)
    cluster.run(7)
    assert (late.error_in_use(), cluster.named()) == (0, [])


@pytest.mark.long
@pytest.mark.parametrize("step", [soak(MINUTE), -MINUTE])
@pytest.mark.parametrize("at_once", [soak(22), 11])
def test_a_large_cluster_follows_a_step_of_all_clocks_within_seconds(cluster, at_once, step):
    """After a step back, the records of the witnesses look as if they were only late. Their clocks are the last."""
    machines = start_large_cluster(cluster, 0)[::-1]
    for group in machines[:at_once], machines[at_once:]:
        for machine in group:
            machine.error = step
        cluster.run(5)
    assert (cluster.errors_in_use(), cluster.named()) == ([step // SECOND] * 22, [])


@pytest.mark.parametrize(("error", "wrong"), [(0, []), (MINUTE, [20]), soak(-MINUTE, [20]), soak(MINUTE, [0, 1, 2])])
@pytest.mark.long
def test_late_records_make_no_node_of_a_large_cluster_ask(cluster, error, wrong):
    machines = start_large_cluster(cluster)
    for index in wrong:
        machines[index].error = error
    cluster.run(8)
    before = cluster.questions()
    cluster.time += round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND
    cluster.delay = 2 * SECOND
    cluster.run(9)
    assert cluster.questions() == before


@pytest.mark.long
def test_a_node_of_a_large_cluster_asks_again_if_no_witness_has_ever_matched_its_clock(cluster):
    start_large_cluster(cluster)
    cluster.delay = 2 * SECOND
    (ahead,) = cluster.start(DAY)
    cluster.run(5)
    cluster.delay = 0
    cluster.run(10)
    assert ahead.error_in_use() == 0


@pytest.mark.long
def test_a_node_asks_only_once_if_late_answers_rule_its_jump_out(cluster):
    *_, jumping = start_large_cluster(cluster)
    before = cluster.questions()[-1]
    cluster.delay = 2 * SECOND
    jumping.error = MINUTE
    cluster.run(15)
    assert (cluster.questions()[-1], jumping.error_in_use()) == (before + 1, 0)


@pytest.mark.long
def test_a_large_cluster_outvotes_a_fast_clock_at_the_second_report_of_its_witnesses(cluster):
    *others, fast = start_large_cluster(cluster)
    fast.error = 3 * SECOND
    fast.clock._monotonic = lambda: cluster.time + 3 * SECOND
    for _ in range(2):
        cluster.settle(round(MAX_UPDATE_INTERVAL_SECONDS) * SECOND)
    cluster.run(7)
    assert (cluster.errors_in_use(), cluster.named()) == ([0] * (len(others) + 1), [(fast.id, 3, True)])


def test_a_clock_that_is_behind_does_not_hold_up_retention(cluster):
    for machine in cluster.start(0, -DAY, 0):
        now = agreed_time(cluster.store, machine.clock.now(), machine.id)
        assert round((now - NOW - cluster.time) / SECOND) == 0


def test_versions_increase_while_the_time_goes_back_a_little():
    times = iter([NOW, NOW, NOW - 7 * SECOND, NOW + SECOND])
    versions = Versions(lambda: next(times))
    assert [versions.reserve(10) - NOW for _ in range(4)] == [0, 10, 20, SECOND]
