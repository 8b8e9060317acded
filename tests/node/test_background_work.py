"""No long-lived task or thread of a store, an agent or a node ends unseen."""

import asyncio
import threading
from collections import Counter
from itertools import islice
from pathlib import Path
from unittest.mock import patch

import pytest

import etcdmeta
from etcdmeta import supervision
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cache.follower import Follower
from etcdmeta.copies.healing import Healing
from etcdmeta.model.node_problems import list_problems
from etcdmeta.node import Job
from etcdmeta.supervision import LASTING_FAILURES, Supervisor
from etcdmeta.testing.proxy import Proxy
from tests.rigs.frames import find_current_frames
from tests.rigs.nodes import NodeRig, make_points, times
from tests.rigs.times import patient_times
from tests.rigs.waiting import TIMEOUT, wait_until

PACKAGE = Path(etcdmeta.__file__).parent
TIMES = patient_times(problem_look=0.1, first_retry=0.02)
WAITING_IN = {
    # Each call in these threads has a caller who gets its error.
    ("threads.py", "Threads._serve"),
    # If these end, the agent or the node ends with their error, or stops its jobs because it is stopping.
    ("agent/agent.py", "Agent._run_thread"),
    ("agent/agent.py", "Agent.run"),
    ("copies/node_jobs.py", "NodeJobs.run"),
    # The follower learns of the end of a watch, and opens another one.
    ("store/local_cache.py", "LocalCache._watch"),
    # It belongs to one call of gRPC.
    ("consensus/etcd/transport.py", "_open_stream.<locals>.requests"),
}
"""The functions in which a thread or task may begin although it is not under a `Supervisor`."""


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    """A store has no argument ``times``."""
    monkeypatch.setattr(supervision, "_FIRST_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(supervision, "_LONGEST_PAUSE_SECONDS", 0.05)


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path, times=TIMES) as rig:
        rig.unexpected_errors = None
        yield rig


def start_with_everything(rig):
    """Returns two nodes that together have each kind of background work."""
    (endpoint,) = rig.endpoints
    # With a second endpoint, the connection looks for frozen members.
    config = {"endpoints": (endpoint, endpoint.replace("127.0.0.1", "localhost")), "metrics_listen": "127.0.0.1:0"}
    config["database_check"] = lambda: True
    (plain,) = rig.start_nodes(1, config=config)
    (leader,) = rig.start_nodes(1, config=config | {"services": ("all",)}, jobs=[Job("report", "1h", lambda _: None)])
    return plain, leader


def wait_for_leadership(node):
    def leads_all():
        status = node._info.own_status()
        return status.jobs and all(service.leads for service in (*status.services, *status.jobs))

    wait_until(leads_all, node._info.own_status)


def call_on_loop(node, function):
    async def call():
        return function()

    return asyncio.run_coroutine_threadsafe(call(), node._loop).result(TIMEOUT)


def list_codes_of_task(task):
    awaited, codes = task.get_coro(), []
    while (code := getattr(awaited, "cr_code", None)) is not None:
        codes.append(code)
        awaited = awaited.cr_await
    return codes


def list_codes_of_thread(frame):
    return [] if frame is None else [*list_codes_of_thread(frame.f_back), frame.f_code]


def find_unsupervised(stacks):
    """``stacks``: the functions of each thread or task, the outermost first."""
    found = set()
    for codes in stacks:
        own = [code for code in codes if Path(code.co_filename).is_relative_to(PACKAGE)]
        if own and not {Supervisor.run.__code__, Supervisor.run_async.__code__} & set(own):
            found.add((Path(own[0].co_filename).relative_to(PACKAGE).as_posix(), own[0].co_qualname))
    return found - WAITING_IN


def test_each_thread_and_task_of_an_idle_node_is_supervised(rig):
    earlier = set(find_current_frames())
    nodes = start_with_everything(rig)
    wait_for_leadership(nodes[1])
    rig.create_shard(replicas=2, points=1)

    def look():
        frames = [frame for thread, frame in find_current_frames().items() if thread not in earlier]
        stacks = list(map(list_codes_of_thread, frames))
        for node in nodes:
            stacks += call_on_loop(node, lambda: list(map(list_codes_of_task, asyncio.all_tasks())))
        return find_unsupervised(stacks)

    lasting = look()
    wait_until(lambda: not lasting.intersection_update(look()) and not lasting, lambda: lasting)


def check_that_shards_move(rig):
    """That needs the store, the heartbeat and the jobs of both nodes."""
    shard = rig.create_shard(replicas=1, points=3)
    (source,), (target,) = shard.owners, shard.others
    shard.move(source, target)
    shard.move(target, source)
    assert times(target.read(shard.database)) == times(make_points(3))


@pytest.mark.long
def test_all_work_starts_again_and_is_reported_while_it_keeps_failing(rig, monkeypatch):
    calls, run, run_async = Counter(), Supervisor.run, Supervisor.run_async

    def failing_at_first(supervisor, name, work):
        def call():
            calls[supervisor, name] += 1
            if calls[supervisor, name] <= LASTING_FAILURES:
                raise KeyError("s3cret")
            return work()

        return call

    for method in (run, run_async):

        def replacement(self, name, work, *more, method=method, **options):
            return method(self, name, failing_at_first(self, name, work), *more, **options)

        monkeypatch.setattr(Supervisor, method.__name__, replacement)
    monkeypatch.setattr(Supervisor, "note_success", lambda *_: None)  # Otherwise nobody could see some reports.
    monkeypatch.setattr("etcdmeta.agent.node_problems._MAX_DETAIL_LENGTH", 10_000)
    monkeypatch.setattr(supervision, "CALM_SECONDS", 4 * TIMEOUT)
    nodes = start_with_everything(rig)
    wait_for_leadership(nodes[1])
    check_that_shards_move(rig)

    def find_unreported():
        screen = rig.run("node show 1 2 -o json").text
        assert "s3cret" not in screen
        return {name for _, name in list(calls) if f"{name} (KeyError)" not in screen}

    wait_until(lambda: not find_unreported(), find_unreported)
    supervisors = [each for node in nodes for each in (node._supervisor, node.store.internal.supervisor)]
    of_nodes = [(supervisor, name) for supervisor, name in list(calls) if supervisor in supervisors]
    wait_until(lambda: all(calls[work] > LASTING_FAILURES for work in of_nodes), lambda: calls)
    assert len({name for _, name in of_nodes}) > 30
    health = rig.run("health")
    assert (health.code, "background work keeps failing on n1, n2" in health.text) == (10, True)


@pytest.mark.long
def test_each_task_outlasts_an_error_at_the_place_where_it_waits(rig):
    nodes = start_with_everything(rig)

    tasks = set()

    def interrupt_further_tasks():
        supervised = [task for task in asyncio.all_tasks() if Supervisor.run_async.__code__ in list_codes_of_task(task)]
        waiting = [task for task in supervised if task._fut_waiter is not None and not task._fut_waiter.done()]
        sleeping = [task for task in waiting if list_codes_of_task(task)[-1].co_name in ("sleep", "wait")]
        for task in set(sleeping) - tasks:
            task._fut_waiter.set_exception(KeyError("once"))
            tasks.add(task)

    def has_interrupted_many():
        for node in nodes:
            call_on_loop(node, interrupt_further_tasks)
        return len(tasks) >= 40

    wait_until(has_interrupted_many, lambda: len(tasks))
    check_that_shards_move(rig)
    ended = [task.result() for task in tasks if task.done()]
    assert len(ended) <= len(nodes)  # Only the probe /caught-up has an end.


def test_a_job_that_keeps_failing_is_reported_and_spares_the_others(rig):
    def is_reported(snapshot):
        return [problem.detail for problem in list_problems(snapshot, 1)] == ["healing (KeyError)"]

    with patch.object(Healing, "step", side_effect=KeyError("s3cret")):
        rig.start_nodes(2)
        rig.wait_for(is_reported)
        check_that_shards_move(rig)
        assert "Read the error in the log of n1" in rig.do("node show 1")
    rig.wait_for(lambda snapshot: not list_problems(snapshot, 1))


def test_a_store_outlasts_errors_of_its_follower_and_of_a_listener(etcd_store):
    def fail(publication):
        if publication.changes:
            raise KeyError("listener")

    etcd_store.internal.tap(fail)
    receive, errors = Follower.receive, [KeyError("follower")] * 5

    def receive_or_fail(follower, *arguments):
        actions = receive(follower, *arguments)
        if follower is etcd_store._cache._follower and errors:
            raise errors.pop()
        return actions

    with patch.object(Follower, "receive", receive_or_fail), etcd_store.changes(timeout=TIMEOUT) as changes:
        for name in "abc":
            etcd_store.create_database(name, timeout=TIMEOUT)
        assert [change.after.name for change in islice(filter(is_database, changes), 3)] == list("abc")
    assert not errors
    assert "keeping the metadata current" in [work.name for work in etcd_store.internal.supervisor.list_failing()]


def is_database(change):
    return change.kind == "database"


@pytest.mark.long
def test_an_agent_returns_after_it_had_neither_threads_nor_etcd(etcd_cluster, etcd_store, etcd_prefix, tmp_path):
    refused, start = Counter(), threading.Thread.start
    earlier = set(threading.enumerate())

    def refuse(thread):
        if threading.current_thread() in earlier:  # These belong to other stores of the tests.
            return start(thread)
        refused[getattr(thread._target, "__qualname__", "")] += 1
        raise RuntimeError("can't start new thread")

    with Proxy(etcd_cluster.endpoints[0]) as proxy:
        config = AgentConfig(
            endpoints=(proxy.address,),
            sync=False,
            cluster=etcd_prefix,
            data_dir=tmp_path,
            host="db-1:8088",
            listen="127.0.0.1:0",
            ttl=1,
        )
        with Agent(config) as agent:
            with patch.object(threading.Thread, "start", refuse):
                proxy.cut()
                wait_until(lambda: "LocalCache._watch" in refused and agent.fence() is None, lambda: refused)
                proxy.heal()
                wait_until(lambda: refused.total() > 20, lambda: refused)
            renewed = agent._info.heartbeat.key.renewals
            wait_until(lambda: agent.fence() and agent._info.heartbeat.key.renewals > renewed + 2)
            agent.store.create_database("after", timeout=TIMEOUT)
            wait_until(lambda: all(service.leads for service in agent._info.own_status().services))
