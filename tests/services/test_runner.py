"""`ServiceRunner`: one process runs a service, failures are retried, and the status is correct."""

from __future__ import annotations

import itertools
import threading

import pytest

from etcdmeta.agent.config import DEFAULT_SERVICES, SERVICE_CLASSES, parse_services, select_services
from etcdmeta.commands.database import CreateDatabase
from etcdmeta.errors import ConfigurationInvalid, Fenced, Unavailable
from etcdmeta.services import runner as runner_module
from etcdmeta.services import vacancies
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.services.runner import ServiceRunner, ServiceStatus
from etcdmeta.store import MetaStore
from tests.services.support import TIMEOUT, local_and_etcd, read_leader, report_clock
from tests.store.worlds import World, wait_until


class CountingService(ClusterService):
    """A service that creates a database in each pass. Its name contains the name of the process."""

    name = "counting"

    def __init__(self, process_name: str, passes: threading.Semaphore, interval: float = 0.05) -> None:
        self.process_name, self.interval, self.passes = process_name, interval, passes
        self.errors: list[BaseException] = []

    def run(self, context: PassContext) -> str:
        if self.errors:
            raise self.errors.pop()
        context.store.execute(
            CreateDatabase(name=f"{self.process_name}-{context.store.latest().generation}"),
            fence=context.require_fence(),
        )
        self.passes.release()
        return "created a database"


class NotingService(CountingService):
    def run(self, context: PassContext) -> str:
        context.notes.append(ServiceNote("look", 3))
        return super().run(context)


def make_runner(store: MetaStore, services: list[ClusterService], holder: str = "", node_id: int = 0) -> ServiceRunner:
    """A runner that reacts as with a short time to live, but whose leases do not expire on a busy machine."""
    runner = ServiceRunner(store, services, ttl=TIMEOUT / 2, holder=holder, node_id=node_id)
    runner._ttl = 0.2
    return runner


@local_and_etcd
def test_one_process_runs_a_service_and_another_takes_over(world: World) -> None:
    store = world.open()
    store.init_cluster()
    passes = threading.Semaphore(0)
    runners = {
        process_name: make_runner(world.open(), [CountingService(process_name, passes)], holder=process_name)
        for process_name in "abc"
    }
    left = set(runners)
    try:
        for runner in runners.values():
            runner.start()
        while left:
            wait_until(lambda: any(runners[name].status()[0].passes for name in left), "a new leader has made a pass")
            leader = read_leader(store, "counting")
            assert leader is not None
            others = left - {leader.name}
            assert not any(status.leads for name in others for status in runners[name].status())
            left.remove(leader.name)
            runners[leader.name].stop(TIMEOUT)
    finally:
        for runner in runners.values():
            runner.stop(TIMEOUT)
    assert read_leader(store, "counting") is None
    creators = [database.name[0] for database in store.read_consistent().databases()]
    periods = [name for name, _ in itertools.groupby(creators)]
    assert sorted(periods) == ["a", "b", "c"], "each process was the leader once"


def test_failed_pass_is_reported_and_retried(local: World) -> None:
    store = local.open()
    store.init_cluster()
    service = CountingService("a", threading.Semaphore(0))
    service.errors = [Unavailable("etcd is away"), Fenced("lost")]
    runner = make_runner(store, [service])
    runner.start()
    try:
        assert service.passes.acquire(timeout=TIMEOUT)
        assert service.passes.acquire(timeout=TIMEOUT)
    finally:
        runner.stop(TIMEOUT)
    (status,) = runner.status()
    assert (status.leads, status.did, status.last_error) == (False, "created a database", None)
    assert status.passes >= 1
    assert (status.failures, status.problem) == (1, "etcd is away")
    assert 0 < status.problem_at <= status.did_at <= status.pass_ended


@pytest.mark.parametrize("interval", [0.0, 3600.0], ids=["failure of an endless pass", "note"])
def test_a_trouble_that_is_over_is_not_reported(local: World, interval: float) -> None:
    over = threading.Event()

    class TroubledService(CountingService):
        def run(self, context: PassContext) -> str:
            if not over.is_set() and interval:
                context.notes.append(ServiceNote("look", 1, over.is_set))
            elif not over.is_set():
                raise Unavailable("etcd is away")
            elif not interval:
                context.stopping.wait()
            return ""

    store = local.open()
    store.init_cluster()
    runner = make_runner(store, [TroubledService("a", threading.Semaphore(0), interval)])
    runner.start()
    try:
        wait_until(lambda: any(s.notes or s.last_error for s in runner.status()), "the trouble is reported")
        over.set()
        wait_until(lambda: not any(s.notes or s.last_error for s in runner.status()), "it is not reported any more")
    finally:
        runner.stop(TIMEOUT)


def test_other_processes_know_the_leader(local: World) -> None:
    store = local.open()
    store.init_cluster()
    passes = threading.Semaphore(0)
    runners = [
        make_runner(local.open(), [NotingService(process_name, passes)], holder=process_name) for process_name in "ab"
    ]
    try:
        for runner in runners:
            runner.start()
        for _ in range(3):
            assert passes.acquire(timeout=TIMEOUT)
        wait_until(lambda: known_statuses(runners), "both processes know the leader")
        statuses = known_statuses(runners)
    finally:
        for runner in runners:
            runner.stop(TIMEOUT)
    (leading,) = [status for status in statuses if status.leads]
    (other,) = [status for status in statuses if not status.leads]
    assert leading.leader == other.leader
    assert leading.since == other.since > 0
    assert leading.notes == (ServiceNote("look", 3),)
    assert leading.passes > 0
    assert (other.passes, other.notes, other.pass_began) == (0, (), 0)


def test_without_a_leader_the_time_is_that_of_the_loss(local: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise Unavailable("etcd is away")

    store = local.open()
    store.init_cluster()
    runner = ServiceRunner(store, [CountingService("a", threading.Semaphore(0), 3600)], holder="a", ttl=1)
    runner.start()
    try:
        wait_until(lambda: runner.status()[0].passes, "it leads")
        elected = runner.status()[0].since
        monkeypatch.setattr(store.strategy, "grant_lease", fail)
        monkeypatch.setattr(store.strategy, "keep_alive", lambda *_, **__: 0)
        wait_until(lambda: not runner.status()[0].leader, "the lease has expired")
        assert runner.status()[0].since > elected
    finally:
        runner.stop(TIMEOUT)


def idle_services():
    services = [CountingService("a", threading.Semaphore(0), 3600) for _ in range(6)]
    for number, service in enumerate(services):
        service.name, service.run = f"idle-{number}", lambda context: ""
    return services


def count_calls(monkeypatch, target, method):
    calls, original = [], getattr(target, method)
    monkeypatch.setattr(target, method, lambda *a, **k: (calls.append(a), original(*a, **k))[1])
    return calls


def test_one_read_finds_all_leaders(local, monkeypatch):
    store, other = local.open(), local.open()
    store.init_cluster()
    leader, follower = make_runner(store, idle_services(), "a"), make_runner(other, idle_services(), "b")
    reads, polls = (
        count_calls(monkeypatch, other.strategy, "read"),
        count_calls(monkeypatch, follower, "_check_leaders"),
    )
    try:
        leader.start()
        wait_until(lambda: all(status.leads for status in leader.status()), "one process leads")
        follower.start()
        wait_until(lambda: len(polls) > 2, "the other one has asked several times")
    finally:
        follower.stop(TIMEOUT)
        leader.stop(TIMEOUT)
    assert {status.leader for status in follower.status()} == {"a"}
    assert len([key for (key,) in reads if b"lead/" in key]) == len(polls)


def test_only_the_first_wave_competes_until_its_time_is_over(local, monkeypatch):
    store = local.open()
    store.init_cluster()
    node_ids = [7, 3, 9, 1, 2]
    for node_id in node_ids:
        report_clock(local, node_id, 0)
    snapshot = store.wait_for(lambda snapshot: len(snapshot.tables.liveness) == 5 and snapshot, TIMEOUT)
    assert [vacancies.find_wave(snapshot, node_id) for node_id in node_ids] == [0, 1, 1, 1, 2]
    monkeypatch.setattr(vacancies, "_MIN_WAVE_SECONDS", 3600)
    grants, polls = (
        count_calls(monkeypatch, store.strategy, "grant_lease"),
        count_calls(monkeypatch, runner_module, "read_leaders"),
    )
    first, *later = runners = [make_runner(store, idle_services(), node_id=node_id) for node_id in node_ids]
    try:
        for runner in later:
            runner.start()
        wait_until(lambda: len(polls) > 2 * len(later), "the later waves have found the vacancies")
        assert not grants
        first.start()
        wait_until(lambda: all(status.leads for status in first.status()), "the first wave leads")
        assert len(grants) == 6
        monkeypatch.setattr(vacancies, "_MIN_WAVE_SECONDS", 0.01)
        first.stop(TIMEOUT)
        wait_until(lambda: sum(s.leads for runner in later for s in runner.status()) == 6, "later waves take over")
    finally:
        for runner in runners:
            runner.stop(TIMEOUT)


def known_statuses(runners: list[ServiceRunner]) -> list[ServiceStatus]:
    """The status in each process. Empty until all of them know the leader and its notes."""
    found = [status for runner in runners for status in runner.status()]
    return found if all(status.leader for status in found) and any(status.notes for status in found) else []


def test_service_names() -> None:
    assert (
        parse_services("all")
        == DEFAULT_SERVICES
        == ("plans", "precreation", "retention", "stuck", "ledger", "downtime", "tiering", "replicas")
    )
    assert parse_services("none") == ()
    assert parse_services("repair, plans,plans") == ("repair", "plans")
    with pytest.raises(ConfigurationInvalid, match="no service 'plan'"):
        select_services(["plan"])
    made: list[ClusterService] = [kind() for kind in SERVICE_CLASSES.values()]
    assert [service.name for service in made] == list(SERVICE_CLASSES)
