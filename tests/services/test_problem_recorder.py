"""The service ``downtime`` records when lasting problems begin and end, in few entries."""

from unittest.mock import Mock

import pytest

from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.problem import RecordProblem
from etcdmeta.errors import InvalidInput, OutcomeUnknown, Unavailable
from etcdmeta.model.durations import DAY, MINUTE, SECOND
from etcdmeta.model.entities import (
    ClockReport,
    DiskUsage,
    JobReport,
    Liveness,
    Node,
    NodeLoad,
    NodeProblem,
    NodeProblemKind,
    StorageProblem,
    StorageProblemKind,
)
from etcdmeta.model.jobs import JobRuns
from etcdmeta.model.times import format_time
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_job_runs, encode_record
from etcdmeta.records.transaction import Delete, Put
from etcdmeta.services.downtime import DowntimeService
from etcdmeta.store import touched_keys
from etcdmeta.store.ledger import encode_generation
from tests.services.support import NOW, WrongClock
from tests.store.worlds import etcd_world, new_deadline

FULL = {"storage_problems": (StorageProblem(kind="full", detail="no space"),)}


def at(seconds):
    return format_time(NOW + seconds * SECOND)


class Night:
    """Nodes whose reports the test writes, and a leader whose passes it makes, by a clock that it moves."""

    def __init__(self, world, new_context):
        self.world, self.store = world, world.open(clock=WrongClock())
        self.store.init_cluster()
        self._new_context = new_context
        self.seconds = 0
        self.elect()

    def elect(self):
        self._new_context.release()
        self._service, self._context = DowntimeService(), self._new_context(self.store, "downtime")

    def add_nodes(self, count):
        nodes = [Node(id=number, host=f"n{number}:1", reports_liveness=True) for number in range(1, count + 1)]
        self._put({keys.node(node.id): node for node in nodes}, Put(keys.GENERATION, encode_generation(1, [])))
        self.report(*range(1, count + 1))

    def report(self, *node_ids, since=1, **fields):
        self._put({keys.liveness(each): Liveness(node_id=each, instance=1, since=since, **fields) for each in node_ids})

    def lose(self, *node_ids):
        self._commit(*(Delete(self.world.keyspace.absolute(keys.liveness(each))) for each in node_ids))

    def store_runs(self, **fields):
        self.world.commit(Put(keys.job_runs("means"), encode_job_runs(JobRuns(**fields))))

    def _commit(self, *writes):
        revision = self.world.commit(*writes).header.revision
        self.store.wait_for(lambda snapshot: snapshot.revision >= revision)

    def _put(self, records, *more):
        puts = [Put(key, encode_record(record)) for key, record in records.items()]
        for start in range(0, len(puts), 100):
            self._commit(*puts[start : start + 100], *more)

    def look(self, after=5):
        self.seconds += after
        self._context.clock.by = self.seconds * SECOND
        return self._service.run(self._context)

    def entries(self, *subject):
        touching = touched_keys(self.store.latest(), *subject) if subject else ()
        return self.store.history(limit=None, commands=[RecordProblem.NAME], touching=touching)

    def story(self, *subject):
        return [entry.summary for entry in self.entries(*subject)]


@pytest.fixture
def night(etcd_cluster, etcd_prefix, new_context):
    world = etcd_world(etcd_cluster, etcd_prefix)
    night = Night(world, new_context)
    night.add_nodes(3)
    yield night
    new_context.release()
    world.close()


def reporting(kind, **fields):
    return {"problems": (NodeProblem(kind=kind, **fields),)}


@pytest.mark.parametrize(
    ("report", "words", "cause"),
    [
        (FULL, "disk full on n2", "; no space"),
        (reporting("writes-fail", detail="KeyError"), "writes fail on n2", "; KeyError"),
        (
            reporting("unreachable", node_ids=(3,), detail="n3:1 (refused)"),
            "n3 unreachable from n2",
            "; n3:1 (refused)",
        ),
        (reporting("of-tomorrow", detail="a\nb"), "of-tomorrow on n2", "; a b"),
        ({"disk": DiskUsage(used_bytes=95, free_bytes=5)}, "disk above the high watermark on n2", ""),
        ({"load": NodeLoad(refused_fraction=0.5)}, "writes refused under load on n2", ""),
        ({"clock_report": ClockReport(offset=-5 * MINUTE, is_corrected=True)}, "clock skew on n2", "; 5 min behind"),
        ({"jobs": (JobReport(name="means", overdue_since=2 * NOW),)}, "a run of the job means is overdue on n2", ""),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_problem_has_one_entry_for_its_beginning_and_one_for_its_end(night, report, words, cause):
    night.report(2, **report)
    assert night.look() == f"problem began: {words}, at {at(5)}{cause}"
    assert night.look() == ""
    night.report(2, jobs=(JobReport(name="means"),))
    night.look(after=115)
    night.look()
    assert night.story()[1:] == [f"problem ended: {words}, from {at(5)} to {at(125)} (2 min){cause}"]
    assert (night.story("node", 2), night.story("node", 1)) == (night.story(), [])


def test_each_kind_that_a_node_reports_has_words(night):
    storage = tuple(StorageProblem(kind=kind) for kind in StorageProblemKind)
    night.report(2, storage_problems=storage, problems=[NodeProblem(kind=k, node_ids=(1,)) for k in NodeProblemKind])
    night.look()
    assert len(night.entries()) == len(StorageProblemKind) + len(NodeProblemKind)
    assert not [entry for entry in night.entries() if f"began: {entry.result['kind']} on" in entry.summary]


def test_the_beginning_is_the_one_that_the_node_reports(night):
    night.report(2, **reporting("work-fails", since=NOW - MINUTE))
    assert night.look() == f"problem began: background work fails on n2, at {at(-60)}"


def test_a_database_that_keeps_failing_does_not_hide_another(night):
    a, b, _ = (night.store.create_database(name).id for name in "abc")
    for database_ids in ([a], [a, b], [a]):
        night.report(1, **reporting("reads-fail", database_ids=database_ids, since=NOW, detail="KeyError"))
        night.look()
        night.elect()
    assert night.story("database", "a") == [f"problem began: reads fail on n1 (database a), at {at(0)}; KeyError"]
    assert night.story("database", "b") == [
        f"problem began: reads fail on n1 (database b), at {at(10)}",
        f"problem ended: reads fail on n1 (database b), from {at(10)} to {at(15)} (5 s)",
    ]
    assert night.story("database", "c") == []


def test_a_failing_job_is_one_problem_on_all_its_nodes(night):
    night.report(1, 2, jobs=(JobReport(name="means"),))
    for failures, node_id in [(1, 1), (4, 2)]:
        night.store_runs(failures=failures, failed_node=node_id, error="ValueError: the password is hunter2")
        night.look()
    night.store_runs(unended_runs=2, unended_node=1)
    night.look()
    assert [summary.partition(";")[0] for summary in night.story()] == [
        f"problem began: the job means fails on n1, at {at(5)}",
        f"problem began: runs of the job means end with the death of n1, at {at(15)}",
        f"problem ended: the job means fails on n1, n2, from {at(5)} to {at(15)} (10 s)",
    ]
    assert "hunter2" not in repr(night.entries())


def test_the_failures_of_a_job_end_when_no_node_has_it_any_more(night):
    night.store_runs(failures=3, failed_node=1)
    night.report(1, jobs=(JobReport(name="means"),))
    night.look()
    night.lose(1)
    night.look()
    assert len(night.story()) == 1
    night.report(1, jobs=(JobReport(name="another"),))
    assert "problem ended: the job means fails" in night.look()
    assert night.look() == ""


def test_shards_without_an_owner_that_serves(night):
    night.store.create_database("w", replicas=3)
    night.store.create_shard_group("w", "autogen", NOW)
    night.lose(1, 2)
    night.look()
    assert night.story() == []
    night.lose(3)
    night.look()
    night.report(2)
    night.look()
    words = "shards unavailable on n3 (database w)"
    assert night.story("node", 3) == [
        f"problem began: {words}, at {at(10)}",
        f"problem ended: {words}, from {at(10)} to {at(15)} (5 s)",
    ]


def test_a_lost_shard_does_not_hide_an_outage_on_other_nodes(night):
    night.store.create_database("w", replicas=1)
    night.store.create_shard_group("w", "autogen", NOW)
    night.lose(1)
    night.look()
    night.lose(2)
    night.look(after=3600)
    night.report(2)
    assert f"ended: shards unavailable on n2 (database w), from {at(3605)} to {at(3610)}" in night.look()
    assert len(night.story("node", 1)) == 1


@pytest.mark.parametrize(
    ("report", "dying"),
    [(FULL, 2), (reporting("unreachable", node_ids=(3,)), 2), (reporting("unreachable", node_ids=(3,)), 3)],
)
def test_a_problem_does_not_end_by_the_death_or_the_restart_of_a_node(night, report, dying):
    night.report(2, **report)
    night.look()
    night.report(2)
    night.lose(dying)
    night.look()
    night.report(dying, since=NOW + 10 * SECOND)
    night.look(after=25)
    assert len(night.story()) == 1, "the node may not have found the problem again yet"
    night.look()
    assert f"from {at(5)} to {at(40)}" in night.story()[1]


def test_the_next_leader_ends_what_the_last_one_began(night):
    night.report(1, 2, 3, **FULL)
    night.look()
    night.report(3)
    night.look()
    night.report(1)
    night.elect()
    assert night.look() == f"problem ended: disk full on n1, from {at(5)} to {at(15)} (10 s); no space"
    night.elect()
    assert night.look() == ""


def test_a_commit_whose_answer_is_lost_is_recorded_once(night, monkeypatch):
    execute_all = night.store.execute_all

    def lose_answer(*arguments, **options):
        execute_all(*arguments, **options)
        raise OutcomeUnknown("no answer", operation_id=options["operation_id"])

    night.report(2, **FULL)
    with monkeypatch.context() as patched:
        patched.setattr(night.store, "execute_all", lose_answer)
        with pytest.raises(OutcomeUnknown):
            night.look()
    night.look()
    assert len(night.story()) == 1


def test_a_commit_that_has_failed_while_the_clocks_were_ahead_blocks_no_later_one(night, monkeypatch):
    night.report(2, **FULL)
    with monkeypatch.context() as ahead:
        ahead.setattr(night.store.internal.clock, "now", lambda: NOW + 365 * DAY)
        ahead.setattr(night.store, "execute_all", Mock(side_effect=Unavailable("etcd is away")))
        with pytest.raises(Unavailable):
            night.look()
    night.look()
    night.look()
    assert len(night.story("node", 2)) == 1


def test_what_happens_in_a_read_only_cluster_is_recorded_afterwards(night):
    night.store.execute(SetReadOnly(read_only=True))
    night.report(2, **FULL)
    night.look()
    night.report(2)
    night.look()
    night.store.execute(SetReadOnly(read_only=False))
    night.look(after=600)
    assert night.story() == [f"problem ended: disk full on n2, from {at(5)} to {at(10)} (5 s); no space"]


def flap(night, times, seconds):
    for _ in range(times):
        night.report(2, **FULL)
        night.look(seconds)
        night.report(2)
        night.look(seconds)


@pytest.mark.parametrize("seconds", [5, 540])
def test_a_flapping_problem_gets_six_entries(night, seconds):
    flap(night, 20, seconds)
    night.report(3, **FULL)
    assert "began: disk full on n3" in night.look(), "other nodes need not wait"
    night.look(after=600)
    kinds = [summary.partition(":")[0].removeprefix("problem ") for summary in night.story("node", 2)]
    assert kinds == ["began", "ended", "began", "ended", "keeps returning", "ended"]
    assert f"18 times from {at(5 * seconds)} to {at(40 * seconds)}" in night.story()[-1]
    flap(night, 1, seconds)
    assert len(night.story("node", 2)) == 8, "after the pause, it is a new problem"


def test_the_next_leader_knows_that_a_problem_flaps(night):
    flap(night, 3, 5)
    night.elect()
    flap(night, 3, 5)
    assert len(night.story()) == 5


@pytest.mark.long
def test_a_thousand_nodes_share_their_entries(night):
    night.add_nodes(1000)
    for first in range(1, 1001, 200):  # The nodes of a large cluster report in turns.
        night.report(*range(first, first + 200), **FULL)
        night.look()
    night.look(after=170)
    assert len(night.story()) == 5
    night.elect()
    night.report(*range(1, 1001))
    night.look()
    assert len(night.story()) == 10
    assert [summary.partition(":")[0] for summary in night.story("node", 777)] == ["problem began", "problem ended"]


@pytest.mark.long
@pytest.mark.soak
def test_many_nodes_that_fail_one_after_the_other_cause_few_entries(night):
    night.add_nodes(1000)
    for node_id in range(1, 121):  # ten minutes
        night.report(node_id, **FULL)
        night.look()
    night.look(after=170)
    assert len(night.story()) <= 5
    assert sum(len(entry.result["node_ids"]) for entry in night.entries()) == 120


def test_the_largest_entry_fits_the_ledger(night):
    large = [2**64 - number for number in range(1, 201)]
    names = [f"{number}{'🙂' * 63}" for number in range(3)]
    database_ids = [night.store.create_database(name).id for name in names]
    fields = {"node_ids": large, "other_node_ids": large[:20], "database_ids": [*database_ids, *large[:17]]}
    command = RecordProblem(kind="k" * 40, job="j" * 40, since=1, until=2**62, cause="🙂" * 75, **fields)
    key = night.world.keyspace.absolute(keys.ledger(night.store.execute(command).operation_id))
    (stored,) = night.store.strategy.read(key, deadline=new_deadline()).kvs
    assert len(stored.value) <= 8192
    for more in ({"node_ids": [*large, 1]}, {"cause": "🙂" * 76}, {"cause": "\x1b[2J"}, {"since": -1}):
        with pytest.raises(InvalidInput):
            night.store.execute(RecordProblem(**command.model_dump() | more))
