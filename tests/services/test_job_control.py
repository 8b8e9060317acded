"""Jobs that remember their runs, move between nodes and obey an operator, on a real etcd."""

import itertools
import queue
import threading
import time

import pytest

from etcdmeta import Agent, AgentConfig, AgentJobRun, Job, MetaStore, admin
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.job import PauseJob, ResumeJob
from etcdmeta.consensus.base import Ambiguous
from etcdmeta.errors import ConfigurationInvalid, Fenced, InvalidInput, NoSpace, Unavailable
from etcdmeta.model.durations import DAY, HOUR, MINUTE
from etcdmeta.model.jobs import JobRuns
from etcdmeta.page.documents import read_job_troubles
from etcdmeta.records import keys
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.report.changes import describe_change
from etcdmeta.services.election import LeaderLock
from etcdmeta.services.job_runs import RunsWriter, read_runs
from etcdmeta.store.ledger import encode_generation
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.services.job_rig import OFTEN, QUICK_TIMES
from tests.services.test_jobs import expire_lease, job_of
from tests.services.test_runner import count_calls
from tests.store.worlds import new_deadline


def fail(run):
    raise ValueError("no luck")


def restart(rig, node, job):
    node.stop(TIMEOUT)
    successor = rig.make_successor(node, jobs=[job])
    successor.start()
    return successor


def wait_for_two_looks(node, monkeypatch):
    """A leader that was going to begin a run has begun it by then."""
    (service,) = node._job_services
    looks = count_calls(monkeypatch, service, "find_wait")
    wait_until(lambda: len(looks) > 2)


# --- List, pause and resume


def test_a_job_is_paused_and_resumed_while_all_nodes_are_down(rig, monkeypatch):
    runs = []
    job = Job("means", OFTEN, runs.append)
    node = rig.start(job)
    rig.wait_for_job(lambda job: job.last_success)
    node.stop(TIMEOUT)
    assert "means no leader none 20ms" in rig.do("job list")

    answer = rig.do("job pause means --reason 'too much memory'")
    assert "paused the job means: too much memory" in answer
    assert "nothing changed" in rig.do("job pause means")
    item = rig.find_job()
    assert (item.state, item.reason, item.unended_runs) == ("paused", "too much memory", 0)

    runs.clear()
    node = restart(rig, node, job)
    rig.wait_for_job(lambda job: job.leader)
    wait_for_two_looks(node, monkeypatch)
    assert not runs
    assert "the job means is paused" in rig.do("agent status")

    node.stop(TIMEOUT)
    assert "resumed the job means" in rig.do("job resume means")
    restart(rig, node, job)
    wait_until(lambda: runs)


@pytest.mark.long
def test_a_pause_stops_a_run_which_is_then_repeated(rig):
    runs = queue.Queue()
    node = rig.start(Job("means", "1d", lambda run: (runs.put(run), run.stopping.wait()), from_last_success=True))
    runs.get(timeout=TIMEOUT)
    admin.prepare_job_pause(rig.store, "means").run()
    rig.wait_for_job(lambda job: not job.running)
    wait_until(lambda: not job_of(node).pass_began)
    admin.prepare_job_resume(rig.store, "means").run()
    assert not runs.get(timeout=TIMEOUT).stopping.is_set()
    assert (rig.find_job().last_success, job_of(node).passes, job_of(node).failures) == (None, 0, 0)


@pytest.mark.long
def test_a_run_that_has_not_noticed_its_signal_is_a_success(rig):
    began, may_end = threading.Event(), threading.Event()

    def work(run):
        began.set()
        may_end.wait(TIMEOUT)
        run.stopping.set()  # as for threads of its own

    node = rig.start(Job("means", "1d", work))
    assert began.wait(TIMEOUT)
    rig.do("job pause means")
    wait_until(lambda: job_of(node).paused)
    assert "still has a run in progress on n1" in rig.do("job list")
    may_end.set()
    rig.wait_for_job(lambda job: job.last_success)


@pytest.mark.long
def test_an_unknown_name_changes_nothing_unless_it_is_forced(rig):
    node = rig.start(Job("means", "1d", print))
    for line, code in (("pause maens means", 3), ("resume maens", 3), ("pause plans --force", 2)):
        assert rig.run(f"job {line}").code == code
    assert "these are known: means" in rig.run("job pause maens").text
    assert "nothing was written" in rig.do("job pause means --dry-run")
    assert not rig.store.read_consistent().tables.jobs
    rig.do("job pause next-release --force")
    with MetaStore.open(f"agent://{node.address}", cluster=rig.name, timeout=TIMEOUT) as through_agent:
        admin.prepare_job_resume(through_agent, "next-release").run()
        assert [job.name for job in admin.list_jobs(through_agent)] == ["means"]


@pytest.mark.long
def test_a_job_that_was_removed_from_the_program_leaves_the_list(rig):
    node = rig.start(Job("means", OFTEN, fail))
    rig.wait_for_job(lambda job: job.state == "failing")
    node = restart(rig, node, Job("other", "1d", print))
    wait_until(lambda: [job.name for job in admin.list_jobs(rig.store)] == ["other"])
    node.stop(TIMEOUT)
    assert not rig.health_warnings()
    rig.change_runs(unended_runs=2)
    assert rig.health_warnings()
    rig.do("job resume means")
    assert not rig.health_warnings()


@pytest.mark.long
def test_a_pause_just_before_the_call_keeps_the_run_from_beginning(rig, monkeypatch):
    runs = []
    node = rig.make_node(jobs=[Job("means", "1d", runs.append)])
    make_run = node._make_run
    monkeypatch.setattr(node, "_make_run", lambda *a: (node.store.execute(PauseJob(name="means")), make_run(*a))[1])
    node.start()
    rig.wait_for_job(lambda job: job.paused_at)
    wait_for_two_looks(node, monkeypatch)
    assert not runs


@pytest.mark.long
def test_an_unreadable_pause_stops_only_its_job_until_it_is_repaired(rig):
    def put_record(value):
        put = Put(rig.store.keyspace.absolute(keys.job("means")), value)
        generation = Put(rig.store.keyspace.absolute(keys.GENERATION), encode_generation(len(value), []))
        rig.store.strategy.transact(Transaction((), (put, generation)), deadline=new_deadline())

    node = rig.start(Job("means", "1d", print))
    rig.wait_for_job(lambda job: job.last_success)
    put_record(b"\xff\xff")
    wait_until(lambda: job_of(node).failing)
    assert "means unknown ?" in rig.do("job list")
    assert rig.run("health").code == 11
    assert rig.health_warnings()[0].startswith("the job means does not run")
    put_record(b"")
    wait_until(lambda: not job_of(node).failing)


def test_watchers_see_a_pause_and_its_end(rig):
    with rig.store.changes(since=rig.store.snapshot(), timeout=TIMEOUT) as changes:
        rig.store.execute(PauseJob(name="means"))
        rig.store.execute(ResumeJob(name="means"))
        lines = list(map(describe_change, itertools.islice(changes, 2)))
    assert lines == ["job means paused", "job means resumed"]


@pytest.mark.long
def test_a_backup_keeps_a_pause(rig, tmp_path):
    node = rig.start(Job("means", "1d", print))
    rig.do("job pause means")
    node.stop(TIMEOUT)
    rig.do(f"backup {tmp_path}/backup")
    rig.restore(tmp_path / "backup")
    assert rig.find_job().state == "paused"


# --- The interval


@pytest.mark.parametrize("from_last_success", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_daily_job_and_restarts(rig, monkeypatch, from_last_success):
    runs = []
    job = Job("means", "1d", runs.append, from_last_success=from_last_success)
    node = rig.start(job)
    first = rig.wait_for_job(lambda job: job.last_success)
    node = restart(rig, node, job)
    wait_for_two_looks(node, monkeypatch)
    assert len(runs) == (1 if from_last_success else 2)
    assert (rig.find_job().next_run == first.last_success + DAY) == from_last_success

    node.stop(TIMEOUT)
    rig.change_runs(succeeded_at=first.last_success - DAY, next_run_at=first.last_success)
    runs.clear()
    restart(rig, node, job)
    wait_until(lambda: runs)


@pytest.mark.long
def test_a_success_is_stored_late_if_etcd_was_away_and_the_lock_was_lost(rig, monkeypatch):
    runs, is_away, write = [], threading.Event(), RunsWriter._write

    def write_unless_away(*arguments):
        if is_away.is_set():
            raise Unavailable("etcd is away")
        write(*arguments)

    monkeypatch.setattr(RunsWriter, "_write", write_unless_away)
    node = rig.start(Job("means", "1d", lambda run: (runs.append(run), is_away.set()), from_last_success=True))
    wait_until(lambda: job_of(node).passes and job_of(node).waits_for_etcd)
    expire_lease(rig)
    is_away.clear()
    assert rig.wait_for_job(lambda job: job.last_success).unended_runs == 0
    wait_until(lambda: job_of(node).leads and not job_of(node).failing)
    assert len(runs) == 1


@pytest.mark.long
def test_a_job_goes_on_while_etcd_is_full(rig, monkeypatch):
    def refuse(*_):
        raise NoSpace("etcd is full")

    monkeypatch.setattr(RunsWriter, "_write", refuse)
    node = rig.start(Job("means", OFTEN, lambda run: None))
    wait_until(lambda: job_of(node).passes > 3)


@pytest.mark.long
def test_neither_a_late_write_nor_a_former_leader_replaces_the_runs(rig, monkeypatch):
    lock, strategy, late = LeaderLock(rig.store, "job/means", ttl=TIMEOUT), rig.store.strategy, []
    assert lock.try_acquire(0)
    writer = RunsWriter(rig.store, "means", lock.fence())

    def hold_back(transaction, **_):
        late.append(transaction)
        raise Ambiguous("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(strategy, "transact", hold_back)
        with pytest.raises(Unavailable):
            writer.save(JobRuns(running_since=1))
    writer.save(JobRuns(succeeded_at=2))
    strategy.transact(*late, deadline=new_deadline())
    lock.release()
    with pytest.raises(Fenced):
        writer.save(JobRuns(succeeded_at=3))
    assert read_runs(rig.store, "means").succeeded_at == 2


@pytest.mark.long
def test_damaged_runs_are_replaced(rig):
    put = Put(rig.store.keyspace.absolute(keys.job_runs("means")), b"\xff\xff")
    rig.store.strategy.transact(Transaction((), (put,)), deadline=new_deadline())
    rig.do("job list")
    rig.start(Job("means", "1d", print))
    rig.wait_for_job(lambda job: job.last_success)


@pytest.mark.long
@pytest.mark.parametrize("outcomes", [[True], [False], [True, False]], ids=["succeeds", "fails", "flaps"])
def test_a_short_interval_fills_neither_the_ledger_nor_etcd(rig, monkeypatch, outcomes):
    monkeypatch.setattr("etcdmeta.services.job_runs.SAVE_PERIOD_SECONDS", 10 * TIMEOUT)
    writes, results = count_calls(monkeypatch, RunsWriter, "_write"), itertools.cycle(outcomes)
    node = rig.start(Job("means", 0.01, lambda run: next(results) or fail(run), from_last_success=True))
    wait_until(lambda: job_of(node).passes + job_of(node).failures > 40)
    assert len(writes) == 3, "the election, the first beginning and the first result"
    assert not [entry for entry in rig.store.history() if "job" in entry.command or "means" in entry.summary]


# --- A leader that resigns


@pytest.mark.long
def test_a_failing_job_goes_round_until_it_finds_a_healthy_node(rig):
    may_fail, tried = threading.Event(), []

    def fail_on_request(run):
        may_fail.wait(TIMEOUT)
        tried.append(run.node)
        fail(run)

    first = rig.start(Job("means", OFTEN, fail_on_request))
    wait_until(lambda: job_of(first).leads)
    second = rig.start(Job("means", OFTEN, fail_on_request))
    healthy = rig.start(Job("means", OFTEN, lambda run: None))
    for node in (first, second):
        node.store.wait_for(lambda now: now.revision >= rig.store.latest().liveness(healthy.node_id).mod_revision)
    may_fail.set()
    job = rig.wait_for_job(lambda job: job.last_success)
    assert (job.leader, job.failures_in_a_row) == (f"n{healthy.node_id}", 0)
    assert tried in ([first] * 3, [first] * 3 + [second])


@pytest.mark.long
def test_a_leader_keeps_a_failing_job_that_no_other_node_can_take(rig):
    runs = []
    (plain,) = rig.start_nodes(1)
    rig.start_nodes(1, jobs=[Job("means", OFTEN, print)], config={"join": (plain.address,), "delegate": True})
    node = rig.start(Job("means", OFTEN, lambda run: (runs.append(run), fail(run))))
    rig.do(f"node start-maintenance {node.node_id}")
    node.store.read_consistent()
    count = len(runs)
    wait_until(lambda: len(runs) > count + 10)
    assert len({run.fence for run in runs}) == 1


@pytest.mark.long
def test_a_leader_does_not_resign_while_etcd_could_elect_nobody(rig, monkeypatch):
    monkeypatch.setattr("etcdmeta.services.jobs.is_etcd_well", lambda store: False)
    runs = []
    job = Job("means", OFTEN, lambda run: (runs.append(run), fail(run)))
    first = rig.start(job)
    wait_until(lambda: runs)
    second = rig.start(job)
    first.store.wait_for(lambda now: now.revision >= rig.store.latest().liveness(second.node_id).mod_revision)
    count = len(runs)
    wait_until(lambda: len(runs) > count + 10)
    assert len({run.fence for run in runs}) == 1


@pytest.mark.long
def test_the_pause_after_failures_passes_to_the_successor_until_a_resumption(rig, monkeypatch):
    rig.change_runs(failures=15, next_run_at=0)
    first = rig.start(Job("means", "1d", fail))
    failing = rig.wait_for_job(lambda job: job.failures_in_a_row == 16 and job.next_run)
    assert failing.next_run > time.time_ns() + 17 * HOUR
    runs = []
    second = rig.start(Job("means", "1d", runs.append))
    wait_until(lambda: job_of(second).failures_in_a_row == 16)
    wait_for_two_looks(second, monkeypatch)
    assert (runs, rig.find_job().next_run, job_of(first).leads) == ([], failing.next_run, False)
    assert "the job means is failing; see `etcdmeta job list`" in rig.do("agent status")
    rig.do("job resume means")
    rig.wait_for_job(lambda job: job.state == "waiting" and job.last_success)


@pytest.mark.long
@pytest.mark.parametrize("command", ["node start-maintenance 1", "node drain 1 --yes"])
def test_a_node_that_is_about_to_stop_hands_its_job_over(rig, command):
    runs = queue.Queue()
    job = Job("means", "1d", lambda run: (runs.put(run), run.stopping.wait()), from_last_success=True)
    first = rig.start(job)
    assert runs.get(timeout=TIMEOUT).node is first
    second = rig.start(job)
    rig.do(command)
    assert runs.get(timeout=TIMEOUT).node is second
    assert rig.find_job().unended_runs == 0

    second.stop(TIMEOUT)
    assert runs.get(timeout=TIMEOUT).node is first, "it is better than none"


@pytest.mark.long
def test_a_run_that_outlasts_an_orderly_stop_is_not_a_crash(rig):
    began, may_end = threading.Event(), threading.Event()
    node = rig.start(Job("means", "1d", lambda run: (began.set(), may_end.wait(2 * TIMEOUT))))
    assert began.wait(TIMEOUT)
    node.end()
    try:
        rig.wait_for_job(lambda job: not job.running)
        expire_lease(rig)
        assert rig.find_job().unended_runs == 0
    finally:
        may_end.set()


# --- health


@pytest.mark.long
def test_health_counts_a_job_that_fails_or_hangs(rig):
    times, is_hanging = patient_times(**QUICK_TIMES, job_patience=0), threading.Event()

    def work(run):
        if is_hanging.is_set():
            run.stopping.wait()
        raise ValueError("see `etcdmeta db drop x`")

    def check_warning(words, codes=(10, 1)):
        wait_until(lambda: any(words in text for text in rig.health_warnings()), rig.health_warnings)
        wait_until(lambda: (rig.run("health").code, rig.run("check").code) == codes, rig.health_warnings)
        assert any(words in trouble.words for trouble in read_job_troubles(node.store)), "the status page"

    node = rig.start(Job("means", OFTEN, work), times=times, config={"services": ("all",)})
    check_warning("on n1: 'ValueError: see `etcdmeta db drop x`'")
    is_hanging.set()
    check_warning("the job means may hang: its run on n1 began at")
    rig.do("job pause means")
    check_warning("the job means has been paused since", (0, 0))
    assert "etcdmeta job resume means" in rig.do("health")


@pytest.mark.long
def test_a_crashing_job_waits_in_a_read_only_cluster_too(rig):
    rig.change_runs(running_since=1, unended_runs=5)
    (plain,) = rig.start_nodes(1)
    rig.store.execute(SetReadOnly(read_only=True))
    restart(rig, plain, Job("means", OFTEN, fail))
    job = rig.wait_for_job(lambda job: job.next_run)
    assert (job.state, job.unended_runs, job.failures_in_a_row) == ("crashing", 6, 0)
    assert job.next_run > time.time_ns() + 10 * MINUTE


# --- A plain agent


def test_a_plain_agent_runs_a_job(rig, tmp_path):
    runs = queue.Queue()

    def work(run):
        run.node.store.set_record("progress", 1, fence=run.fence)
        runs.put(run)

    settings = {"endpoints": rig.endpoints, "cluster": rig.name, "listen": "127.0.0.1:0", "ttl": TIMEOUT}
    config = AgentConfig(host="db-1:8088", data_dir=tmp_path / "plain", timeout=TIMEOUT, services=("none",), **settings)
    with Agent(config, jobs=[Job("means", "1d", work)], times=rig.times) as agent:
        run = runs.get(timeout=TIMEOUT)
        assert (type(run), run.node) == (AgentJobRun, agent)
        rig.wait_for_job(lambda job: job.last_success)
        assert "means waiting n1 24h0m0s" in rig.do("job list")
        assert "means n1" in rig.do("agent status")
    with pytest.raises(ConfigurationInvalid, match="without a node"):
        Agent(AgentConfig(**settings), jobs=[Job("means", "1d", work)])


def test_the_option_is_a_boolean():
    with pytest.raises(InvalidInput, match="from_last_success"):
        Job("means", "1d", print, from_last_success="no")
