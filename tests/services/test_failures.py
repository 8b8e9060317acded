"""Which failures count against a service, and that failures and notes end with their cause."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from etcdmeta import errors
from etcdmeta.cache.state import FollowerState
from etcdmeta.errors import EtcdMetaError, Unavailable
from etcdmeta.services import runner as runner_module
from etcdmeta.services.base import ClusterService, PassContext, ServiceNote
from etcdmeta.services.runner import ServiceRunner, ServiceStatus
from etcdmeta.store import MetaStore
from tests.services.support import TIMEOUT
from tests.services.test_runner import make_runner
from tests.store.worlds import World, wait_until

Step = Callable[[PassContext], object]


class ScriptedService(ClusterService):
    """Each pass waits until the test gives it a step."""

    name = "scripted"
    interval = 3600.0

    def __init__(self, store: MetaStore, node_id: int) -> None:
        self.runner: ServiceRunner = make_runner(store, [self], node_id=node_id)
        self._steps: queue.Queue[Step] = queue.Queue()

    def run(self, context: PassContext) -> str:
        self._steps.get(timeout=TIMEOUT)(context)
        return ""

    def interrupt(self) -> None:
        self._steps.put(succeed)

    def status(self) -> ServiceStatus:
        return self.runner.status()[0]

    def after(self, step: Step) -> ServiceStatus:
        """The status after a pass with this step."""
        before = self.status()
        self._steps.put(step)
        wait_until(lambda: _count_passes(self.status()) > _count_passes(before), "the pass has ended")
        return self.status()


def _count_passes(status: ServiceStatus) -> int:
    return status.passes + status.failures


def succeed(context: PassContext) -> None:
    return


def fail_with(error: Exception) -> Step:
    def step(context: PassContext) -> None:
        raise error

    return step


def be_away(*_: object, **__: object) -> None:
    raise Unavailable("etcd is away")


@contextmanager
def run_scripted_service(store: MetaStore, node_id: int = 1) -> Iterator[ScriptedService]:
    service = ScriptedService(store, node_id)
    service.runner.start()
    try:
        yield service
    finally:
        service.runner.stop(TIMEOUT)


@pytest.fixture
def store(local: World, monkeypatch: pytest.MonkeyPatch) -> MetaStore:
    monkeypatch.setattr(runner_module, "MAX_RETRY_DELAY_SECONDS", 0.01)
    opened = local.open()
    opened.init_cluster()
    return opened


@pytest.fixture
def service(store: MetaStore) -> Iterator[ScriptedService]:
    with run_scripted_service(store) as running:
        yield running


@pytest.mark.parametrize(
    "error", [errors.PermissionDenied("no role"), errors.TooStale("wrong clock"), errors.NodesRequired("no node")]
)
def test_failures_are_counted_until_a_pass_succeeds(service: ScriptedService, error: EtcdMetaError) -> None:
    """The interval is an hour, so this also shows that the next try does not wait for it."""
    for count in (1, 2, 3):
        status = service.after(fail_with(error))
        assert (status.failures_in_a_row, status.waits_for_etcd, status.problem) == (count, False, error.message)
    status = service.after(succeed)
    assert (status.failures_in_a_row, status.last_error, status.failures) == (0, None, 3)


def test_a_process_without_a_node_gives_way_once_and_then_keeps_counting(store: MetaStore) -> None:
    """If nobody takes the service over, the alert about its failures needs their number."""
    with run_scripted_service(store, node_id=0) as service:
        fail = fail_with(errors.Refused("no"))
        assert [service.after(fail).failures_in_a_row for _ in range(8)] == [1, 2, 0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize(
    ("error", "waits_for_etcd"),
    [
        (Unavailable("away"), True),
        (errors.NoSpace("full"), True),
        (errors.OutcomeUnknown("no answer", operation_id="x"), True),
        (errors.WaitTimedOut("no watch"), True),
        (errors.ReadOnly("read-only"), False),
        (errors.ClusterRestored("restored"), False),
        (errors.ClusterDestroyed("destroyed"), False),
    ],
)
def test_a_trouble_of_the_cluster_does_not_count(
    service: ScriptedService, error: EtcdMetaError, waits_for_etcd: bool
) -> None:
    status = service.after(fail_with(error))
    assert (status.failures_in_a_row, status.waits_for_etcd, status.last_error) == (0, waits_for_etcd, error)
    assert not service.after(succeed).waits_for_etcd


@pytest.mark.parametrize(("alarms", "counts"), [((), [0, 1, 2]), (("CORRUPT",), [0, 0, 0])])
def test_repeated_timeouts_count_while_etcd_is_well(
    store: MetaStore,
    service: ScriptedService,
    monkeypatch: pytest.MonkeyPatch,
    alarms: tuple[str, ...],
    counts: list[int],
) -> None:
    read_status = store.strategy.status
    monkeypatch.setattr(store.strategy, "status", lambda *a, **k: replace(read_status(*a, **k), alarms=alarms))
    assert [service.after(fail_with(Unavailable("too slow"))).failures_in_a_row for _ in counts] == counts


def test_only_the_leader_has_failures_and_notes(
    store: MetaStore, service: ScriptedService, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This process is cut off from etcd, so it does not learn that another one has taken over."""
    is_due = iter([True])
    service.after(lambda context: context.notes.append(ServiceNote("look", 1, lambda: next(is_due, False))))
    status = service.after(fail_with(errors.NodesRequired("no node")))
    assert (len(status.notes), status.failures_in_a_row) == (1, 1)
    monkeypatch.setattr(store.strategy, "read", be_away)
    monkeypatch.setattr(service.runner._workers[0].lock, "fence", lambda: None)
    status = service.status()
    assert (status.leads, status.notes, status.failures_in_a_row) == (False, (), 0)


def test_a_note_ends_with_its_cause_although_passes_fail(service: ScriptedService) -> None:
    is_over = threading.Event()
    assert service.after(lambda context: context.notes.append(ServiceNote("look", 1, is_over.is_set))).notes
    is_over.set()
    assert service.after(fail_with(errors.NodesRequired("no node"))).notes == ()


def test_the_next_try_follows_the_return_of_etcd(
    store: MetaStore, service: ScriptedService, monkeypatch: pytest.MonkeyPatch
) -> None:
    live = store.freshness()
    states = iter([FollowerState.STALE] * 2)
    monkeypatch.setattr(runner_module, "backoff_delay", lambda *_, **__: 3600.0)
    monkeypatch.setattr(store, "freshness", lambda: replace(live, state=next(states, FollowerState.LIVE)))
    assert service.after(fail_with(Unavailable("away"))).waits_for_etcd
    assert not service.after(succeed).waits_for_etcd


def test_a_defect_is_the_problem_of_the_service(service: ScriptedService) -> None:
    service.after(fail_with(Unavailable("away")))
    service._steps.put(fail_with(KeyError("s3cret")))
    wait_until(lambda: not service.status().leads, "the service has ended")
    status = service.status()
    assert status.problem == "it ended with an unexpected KeyError, and starts again; see the log"
    assert not status.waits_for_etcd
