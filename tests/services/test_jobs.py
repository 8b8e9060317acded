"""A builder's jobs, on whole nodes and a real etcd."""

import asyncio
import json
import math
import queue
import threading
from datetime import timedelta

import pytest

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.config import SERVICE_CLASSES
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.hold import HoldCluster, ReleaseCluster
from etcdmeta.errors import (
    ConfigurationInvalid,
    Fenced,
    InvalidDuration,
    InvalidInput,
    InvalidName,
    NodeRemoved,
    ShardUnavailable,
    StoreClosed,
    Unavailable,
)
from etcdmeta.model.durations import MINUTE, SECOND, Duration
from etcdmeta.node import DatabaseNode, DataPoint, Job
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.records import keys
from etcdmeta.records.transaction import Delete, Transaction
from tests.rigs.lazy_functions import forgets_await
from tests.rigs.memory_storage import MemoryStorage
from tests.rigs.nodes import NOW
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.services.job_rig import OFTEN
from tests.services.test_runner import count_calls
from tests.store.worlds import new_deadline


def start(rig, function, interval=OFTEN, **options):
    (node,) = rig.start_nodes(1, jobs=[Job("means", interval, function)], **options)
    return node


def job_of(node):
    (job,) = node._info.own_status().jobs
    return job


def read_locks(rig):
    prefix = rig.store.keyspace.absolute(keys.leader("job/"))
    return rig.store.strategy.read(prefix, range_end=keys.prefix_end(prefix), deadline=new_deadline()).kvs


def expire_lease(rig):
    rig.store.strategy.revoke_lease(read_locks(rig)[0].lease, deadline=new_deadline())


def write(run, database, value):
    run.node.write(database, [DataPoint(NOW, "cpu", {}, {"mean": value}, run.version)], timeout=TIMEOUT)


def generator(run):
    yield


# --- Who runs a job


def test_one_node_runs_a_job_and_another_takes_over(rig):
    runs = []

    async def work(run):
        await asyncio.sleep(0)
        runs.append(run)
        return "two \x1b[2J\ud800 means\nand more"

    rig.start_nodes(1)  # It would be the first to compete, but does not have the job.
    first = start(rig, work)
    wait_until(lambda: job_of(first).passes)
    second = start(rig, work)
    wait_until(lambda: job_of(second).leader)
    screen = rig.do("agent status")
    assert f"means n{first.node_id}" in screen.partition("JOB")[2]
    assert r"two \x1b[2J\ud800 means" in screen
    assert "warning" not in screen
    items = json.loads(rig.do("agent status -o json"))["items"]
    assert [[job["leads"] for job in item["jobs"]] for item in items] == [[], [True], [False]]
    assert not any(item["services"] for item in items)
    assert {run.node for run in runs} == {first}

    first.stop()
    wait_until(lambda: runs[-1].node is second)
    second.stop()
    versions = [run.version for run in runs]
    assert versions == sorted(set(versions))
    assert not read_locks(rig)


@pytest.mark.long
def test_a_run_can_use_its_node_from_the_start_to_the_shutdown(rig, monkeypatch):
    began, found = threading.Event(), []

    def work(run):
        database = rig.create_database(1)
        write(run, database, "1")
        began.set()
        run.stopping.wait()
        found.extend(row.value for row in run.node.read(database))
        run.node.store.set_record("progress", 1, fence=run.fence)

    async def start_serving(node, *arguments):
        assert node._info.services is None, "no election begins before the node serves"
        await original(node, *arguments)

    original = DatabaseNode._start_serving
    monkeypatch.setattr(DatabaseNode, "_start_serving", start_serving)
    node = start(rig, work, "1d")
    assert began.wait(TIMEOUT)
    node.stop(TIMEOUT)
    assert (found, rig.store.read_consistent().record("progress").value) == (["1"], 1)


@pytest.mark.long
def test_a_node_that_delegates_says_that_it_cannot_run_a_job(rig, caplog):
    runs = []
    (plain,) = rig.start_nodes(1)
    delegating = start(rig, runs.append, config={"join": (plain.address,), "delegate": True})
    assert "no node runs the job means: n2 cannot, because it delegates" in rig.do("agent status")
    assert "must run the jobs means" in caplog.text
    able = start(rig, runs.append)
    wait_until(lambda: runs and job_of(delegating).leader)
    assert "warning" not in rig.do("agent status")
    assert {run.node for run in runs} == {able}


@pytest.mark.long
def test_jobs_wait_while_held_or_not_live_and_go_on_while_read_only(rig, monkeypatch):
    node = start(rig, lambda run: run.node.store.set_record("progress", run.now // 1000, fence=run.fence))
    wait_until(lambda: job_of(node).passes)
    assert not job_of(node).did, "a record that the function returns is not shown"
    epoch = rig.store.snapshot().cluster.epoch
    rig.store.execute(HoldCluster(epoch=epoch))
    wait_until(lambda: not read_locks(rig))
    assert "n1 cannot, because the cluster is held" in rig.do("agent status")
    rig.store.execute(ReleaseCluster(epoch=epoch))
    rig.store.execute(SetReadOnly(read_only=True))
    wait_until(lambda: job_of(node).failures_in_a_row and job_of(node).problem.startswith("ReadOnly"))
    monkeypatch.setattr(node, "fence", lambda: None)
    wait_until(lambda: not read_locks(rig))


@pytest.mark.long
def test_a_removed_node_gives_up_its_job(rig):
    runs = []
    removed = start(rig, runs.append)
    wait_until(lambda: runs)
    other = start(rig, runs.append)
    rig.do(f"node remove {removed.node_id} --force --reason test --yes")
    wait_until(lambda: runs[-1].node is other and not removed.health.is_ready)
    with pytest.raises(NodeRemoved):
        removed.stop(TIMEOUT)


@pytest.mark.long
def test_idle_requests_do_not_grow_with_the_jobs(rig, monkeypatch):
    jobs = [Job(f"job-{number}", "1d", lambda run: None) for number in range(20)]
    (leader,) = rig.start_nodes(1, jobs=jobs)
    wait_until(lambda: sum(job.passes for job in leader._info.own_status().jobs) == len(jobs))
    (lease_id,) = {lock.lease for lock in read_locks(rig)}
    (other,) = rig.start_nodes(1, jobs=jobs)
    polls = count_calls(monkeypatch, other._info.services, "_check_leaders")
    own_reads, other_reads = (count_calls(monkeypatch, node.store.strategy, "read") for node in (leader, other))
    renewals = count_calls(monkeypatch, leader.store.strategy, "keep_alive")
    wait_until(lambda: (lease_id,) in renewals)
    polls_before = len(polls)
    wait_until(lambda: len(polls) > polls_before + 2)
    assert renewals.count((lease_id,)) < len(jobs) / 2
    assert not [key for (key,) in own_reads if b"lead/" in key]
    assert len([key for (key,) in other_reads if b"lead/" in key]) <= len(polls) + 1


# --- A leader that is late


@pytest.mark.long
def test_a_paused_run_replaces_neither_progress_nor_points(rig):
    runs, resume = queue.Queue(), threading.Event()
    first = start(rig, lambda run: (runs.put(run), resume.wait(TIMEOUT)), "1d")
    late, database = runs.get(timeout=TIMEOUT), rig.create_database(1)
    start(rig, runs.put, "1d")
    expire_lease(rig)
    newer = runs.get(timeout=TIMEOUT)
    write(newer, database, "1")
    write(late, database, "2")
    with pytest.raises(Fenced):
        first.store.set_record("progress", 2, fence=late.fence)
    resume.set()
    assert [row.value for row in first.read(database)] == ["1"]


@pytest.mark.long
def test_a_node_that_is_paused_before_it_has_its_version_does_not_run(rig, monkeypatch):
    runs, paused, resume = [], threading.Event(), threading.Event()
    first = rig.make_node(jobs=[Job("means", "1d", runs.append)])
    monkeypatch.setattr(first._clock, "version_time", lambda: (paused.set(), resume.wait(TIMEOUT), first.now())[-1])
    first.start()
    assert paused.wait(TIMEOUT)
    second = start(rig, runs.append, "1d")
    expire_lease(rig)
    wait_until(lambda: runs)
    resume.set()
    wait_until(lambda: not job_of(first).leads)
    assert [run.node for run in runs] == [second]


@pytest.mark.long
def test_versions_grow_after_a_hand_over_from_a_clock_that_is_ahead(rig, monkeypatch):
    runs = []
    first = rig.make_node(jobs=[Job("means", OFTEN, runs.append)])
    monkeypatch.setattr(first._clock, "version_time", lambda: first.now() + 19 * SECOND // 10)
    first.start()
    wait_until(lambda: runs)
    second = start(rig, runs.append, "1d", times=patient_times(job_takeover=DEFAULT_TIMES.job_takeover))
    first.stop()
    wait_until(lambda: runs[-1].node is second)
    assert runs[-1].version > runs[-2].version


@pytest.mark.long
def test_a_long_run_is_reported_and_learns_that_it_has_lost_the_job(rig):
    runs = []
    times = patient_times(job_takeover=0, job_patience=0)
    node = start(rig, lambda run: (runs.append(run), run.stopping.wait()), times=times)
    wait_until(lambda: runs and job_of(node).overdue)
    screen = rig.do("agent status")
    assert "a run of the job means on n1 began at" in screen
    assert screen.endswith("overdue")
    expire_lease(rig)
    wait_until(lambda: len(runs) == 2)
    assert [run.stopping.is_set() for run in runs] == [True, False]
    assert runs[0].fence != runs[1].fence


@pytest.mark.long
def test_a_job_that_loses_its_lock_has_not_failed_and_the_others_keep_theirs(rig):
    runs = []

    def work(run):
        runs.append(run)
        if len(runs) == 1:
            wait_until(lambda: len(read_locks(rig)) == 2)
            runs.append(read_locks(rig)[1].create_revision)
            deletion = Transaction((), (Delete(rig.store.keyspace.absolute(run.fence.key)),))
            rig.store.strategy.transact(deletion, deadline=new_deadline())
        run.node.store.set_record("progress", len(runs), fence=run.fence)

    (node,) = rig.start_nodes(1, jobs=[Job("means", "1d", work), Job("other", "1d", lambda run: None)])
    rig.wait_for(lambda snapshot: snapshot.find_record("progress"))
    _, revision_of_other, _ = runs
    assert read_locks(rig)[1].create_revision == revision_of_other
    assert [job.failures for job in node._info.own_status().jobs] == [0, 0]


# --- Failures


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.long
def test_any_exception_ends_only_its_run_and_counts(rig, caplog):
    kinds = [SystemExit, asyncio.CancelledError, StoreClosed, Fenced, Unavailable, ShardUnavailable, Unprintable]
    errors = [kind("no luck") for kind in (*kinds, ValueError, ValueError)]
    count, mended = len(errors) + 1, threading.Event()

    def work(run):
        if not job_of(run.node).failures:
            return generator(run)
        if errors:
            raise errors.pop(0)
        return mended.wait(TIMEOUT)

    node = start(rig, work)
    wait_until(lambda: job_of(node).failures == count)
    warning = f"means has failed {count} times in a row, last on n1, whose log has the traceback: ValueError: no luck"
    assert warning in rig.do("agent status")
    assert [record.exc_info[0] for record in caplog.records if record.exc_info] == [TypeError, *kinds, ValueError]
    mended.set()
    wait_until(lambda: job_of(node).passes)
    assert "warning" not in rig.do("agent status")


@pytest.mark.long
def test_a_run_that_leaves_a_coroutine_unawaited_fails(rig):
    node = start(rig, forgets_await)
    wait_until(lambda: job_of(node).failures or job_of(node).passes)
    assert job_of(node).failures


@pytest.mark.long
def test_a_failure_that_etcd_explains_does_not_count(rig, monkeypatch):
    def fail(*_, **__):
        raise Unavailable("etcd is away")

    def work(run):
        monkeypatch.setattr(run.node.store.strategy, "status", fail)
        fail()

    node = start(rig, work)
    wait_until(lambda: job_of(node).failures > 2)
    assert job_of(node).failures_in_a_row == 0
    assert "the job means waits for etcd on n1" in rig.do("agent status")


# --- Arguments


def test_forms_of_the_interval():
    assert {Job("a", form, print).interval for form in (60, "1m", timedelta(minutes=1), Duration(MINUTE))} == {60.0}


def test_invalid_jobs_are_refused(tmp_path):
    assert Job("tiering", 1, print).name == "tiering", "a program may have had this job before the service came"
    for name in (
        *SERVICE_CLASSES.keys() - {"tiering", "replicas"},
        "Plans",
        "",
        "a/b",
        "a b",
        "a\n",
        "-a",
        "a" * 41,
        None,
    ):
        with pytest.raises(InvalidName):
            Job(name, 1, print)
    for interval in (0, -1, math.nan, math.inf, MINUTE, True, None, "60", "INF", "soon", timedelta(0)):
        with pytest.raises(InvalidDuration):
            Job("a", interval, print)
    for function in (None, lambda: None, lambda run, more: None, generator):
        with pytest.raises(InvalidInput, match="the function of the job a"):
            Job("a", 1, function)
    job = Job("a", 1, print)
    config = AgentConfig(data_dir=tmp_path / "agent", host="127.0.0.1:1", endpoints=("127.0.0.1:1",))
    for jobs in (job, [print], [job, job]):
        with pytest.raises(ConfigurationInvalid, match="jobs"):
            DatabaseNode(config, MemoryStorage(tmp_path / "shards"), jobs=jobs)
