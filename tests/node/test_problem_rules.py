"""When a node reports a problem and when it stops, on a clock that the test moves."""

import asyncio
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from etcdmeta import errors, supervision
from etcdmeta.clock import replace_clock
from etcdmeta.model.cluster_size import MAX_NODES_OF_SMALL_CLUSTER, WITNESSES
from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import Liveness, NodeProblem, NodeProblemKind
from etcdmeta.model.liveness_reports import Urgency, urgency_of_change
from etcdmeta.model.node_problems import select_reported
from etcdmeta.node.asking import check_threads
from etcdmeta.node.asking.check_threads import CheckThreads
from etcdmeta.node.failing_requests import FailingRowRequests
from etcdmeta.node.issued_versions import IssuedVersions
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.supervision import Supervisor
from tests.model.snapshots import SnapshotBuilder
from tests.rigs.waiting import TIMEOUT, wait_until

WRITES = NodeProblemKind.WRITES_FAIL
AWAY = errors.Unavailable("away")


@pytest.fixture
def clock():
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    with replace_clock(clock):
        yield clock


# --- Requests


def make_requests(store, *, is_live=True, is_hindered=False):
    return FailingRowRequests(
        lambda: store, DEFAULT_TIMES.lasting_problem, is_live=lambda: is_live, is_hindered=lambda: is_hindered
    )


def each(seconds, first, last):
    return range(first, last + 1, seconds)


@pytest.mark.parametrize(
    ("failures", "successes", "reported"),
    [
        pytest.param(each(1, 0, 14), (), (), id="a short fault"),
        pytest.param((0, 20), (), (), id="two failures"),
        pytest.param((0, 1, 2, 25, 26), each(1, 0, 300), (), id="two short faults"),
        pytest.param(each(1, 0, 40), each(1, 41, 300), each(1, 15, 42), id="ends with the fault"),
        pytest.param(each(1, 0, 40), (), each(1, 15, 130), id="the clients give up"),
        pytest.param(each(10, 0, 60), each(1, 0, 300), each(1, 20, 80), id="one client among others"),
        pytest.param(each(70, 0, 210), (), each(1, 140, 300), id="a client that seldom comes"),
        pytest.param(each(40, 0, 300), each(1, 0, 300), (), id="now and then"),
    ],
)
def test_in_which_seconds_writes_keep_failing(meta_store, clock, failures, successes, reported):
    requests, found = make_requests(meta_store), []
    for clock.now in range(320):
        if clock.now in failures:
            requests.note_error(WRITES, "db", AWAY)
        if clock.now in successes:
            requests.note_success(WRITES, "db")
        found += [clock.now for _ in requests.find_problems()]
    assert found == list(reported)


def not_acknowledged(*causes):
    return errors.NotAcknowledged.from_failures([([1], cause) for cause in causes], len(causes))


@pytest.mark.parametrize(
    ("error", "circumstances", "detail"),
    [
        (not_acknowledged(errors.PointsRefused("expired"), AWAY), {}, "away"),
        (KeyError("s3cret"), {}, "KeyError"),
        (errors.ConcurrentDeletion("ahead", value=time.time_ns() + DAY), {}, "ahead"),
        (errors.ConcurrentDeletion("overlaps", value=time.time_ns()), {}, None),
        (not_acknowledged(errors.NodeBusy("busy")), {}, None),
        (errors.PointsRefused("invalid"), {}, None),
        (errors.DatabaseNotFound("typo"), {}, None),
        (errors.QueryTimedOut("too large"), {}, None),
        (errors.QueryTimedOut("waits for n2"), {"is_hindered": True}, "waits for n2"),
        (asyncio.CancelledError(), {}, None),
        (asyncio.CancelledError(), {"is_hindered": True}, "clients give up waiting"),
        (AWAY, {"is_live": False}, None),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else None,
)
def test_which_errors_count(meta_store, clock, error, circumstances, detail):
    requests = make_requests(meta_store, **circumstances)
    for clock.now in range(20):
        requests.note_error(WRITES, "db", error)
    assert [problem.detail for problem in requests.find_problems()] == ([detail] if detail else [])


# --- Background work


def test_work_is_listed_while_it_keeps_failing_and_logged_once(clock, caplog):
    supervisor, pauses, listed = Supervisor(), [], []

    def pause(seconds):
        pauses.append(seconds)
        listed.append(bool(supervisor.list_failing()))
        clock.now += seconds

    supervisor.run("working", Mock(side_effect=[*6 * [KeyError()], SystemExit(), None]), pause)
    assert (pauses, listed) == ([0.5, 1, 2, 4, 8, 10, 10], [False, False, *5 * [True]])
    assert [message.rpartition(" ")[2] for message in caplog.messages] == ["KeyError", "SystemExit"]
    clock.now += supervision.CALM_SECONDS
    assert not supervisor.list_failing()
    assert supervisor.note_failure("working", KeyError()) == 1


# --- Checks of writes


def test_a_database_recovers_although_its_old_checks_never_return(clock):
    released = threading.Event()

    async def scenario():
        threads, hang = CheckThreads(DEFAULT_TIMES), lambda: released.wait(TIMEOUT)
        stuck = [asyncio.create_task(threads.run(1, hang)) for _ in range(check_threads.THREADS_PER_DATABASE)]
        await asyncio.sleep(0)
        await threads.run(2, lambda: None)
        clock.now = DEFAULT_TIMES.hang
        with pytest.raises(errors.Unavailable, match="64 calls for this database have not returned"):
            await threads.run(1, lambda: None)
        clock.now = DEFAULT_TIMES.lasting_problem
        assert [problem.database_ids for problem in threads.find_problems()] == [(1,)]
        await threads.run(1, lambda: None)
        assert not list(threads.find_problems())
        released.set()
        await asyncio.gather(*stuck)

    asyncio.run(scenario())


def test_a_database_gets_threads_although_many_others_hang(monkeypatch, clock):
    monkeypatch.setattr(check_threads, "_MAX_THREADS", 10)
    released, began = threading.Event(), []

    def hang():
        began.append(True)
        released.wait(TIMEOUT)

    async def scenario():
        threads = CheckThreads(DEFAULT_TIMES)
        calls = [asyncio.create_task(threads.run(database, hang)) for database in (1, 2) for _ in range(20)]
        await asyncio.sleep(0)
        await asyncio.gather(*(threads.run(3, lambda: None) for _ in range(20)))
        wait_until(lambda: len(began) == 14, lambda: began)
        released.set()
        await asyncio.gather(*calls)

    asyncio.run(scenario())
    assert len(began) == 40


# --- The file of versions


@pytest.mark.parametrize(
    "content",
    [
        "",
        "[]",
        '{"databases": 1}',
        '{"databases": {"1": null}}',
        '{"databases": {"1": 1e999}}',
        '{"databases": {"1": 1e30}}',
    ],
)
def test_a_damaged_file_of_versions_is_ignored(meta_store, tmp_path, content):
    meta_store.add_node("db-1:8088")
    meta_store.create_database("db")
    (tmp_path / "versions.json").write_text(content)
    assert not list(IssuedVersions(meta_store, tmp_path / "versions.json", time.time_ns).find_problems())


# --- Large clusters

UNREACHABLE = NodeProblem(kind="unreachable", node_ids=(7,))


def make_record(node_id, *problems):
    return Liveness(node_id=node_id, instance=1, since=1, problems=problems)


def count_reports(nodes, find_problem):
    """All nodes notice a problem, and report in turn."""
    builder, reports = SnapshotBuilder(), 0
    for node_id in range(1, nodes + 1):
        builder.put(keys.liveness(node_id), encode_record(make_record(node_id)))
    for node_id in [*range(nodes, 0, -1)] * 2:
        problems = select_reported(builder.build(), node_id, [find_problem(node_id)])
        builder.put(keys.liveness(node_id), encode_record(make_record(node_id, *problems)))
        reports += len(problems)
    return reports // 2


def test_in_a_large_cluster_few_nodes_report_the_same_problem():
    small, large = MAX_NODES_OF_SMALL_CLUSTER, 2 * MAX_NODES_OF_SMALL_CLUSTER
    assert count_reports(small, lambda _: UNREACHABLE) == small
    assert count_reports(large, lambda _: UNREACHABLE) == WITNESSES
    assert count_reports(large, lambda node_id: UNREACHABLE.model_copy(update={"node_ids": (node_id,)})) == large
    later_on_n1 = lambda node_id: NodeProblem(kind="versions-ahead", until=1 + (node_id == 1))  # noqa: E731
    assert count_reports(large, later_on_n1) == WITNESSES + 1


def test_a_report_waits_for_its_turn():
    one, other = (NodeProblem(kind="writes-fail", detail=detail, fails_clients=True) for detail in "ab")
    assert urgency_of_change(make_record(1), make_record(1, one)) is Urgency.SOON
    assert urgency_of_change(make_record(1, one), make_record(1)) is Urgency.SOON
    assert urgency_of_change(make_record(1, one), make_record(1, other)) is Urgency.ROUTINE
