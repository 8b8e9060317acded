"""Which owner is at fault for a send without an answer, on a simulated clock. The send timeout is 2 s."""

from contextlib import ExitStack

import pytest

from etcdmeta import errors
from etcdmeta.replication import Destination, Ticket
from etcdmeta.replication.sends import Send, SendMonitor


class Owner:
    """One node, as a router sees it."""

    def __init__(self, clock):
        self.clock = clock
        self.monitor = SendMonitor(2.0)
        self._calls = {}

    def send(self, *, peers_need=None):
        send = Send(Destination(1, "db-1:8088", Ticket(1, 1, 1, 1, 0, 0)), [], self.clock.now)
        if peers_need is not None:
            send.behind_since, send.peer_pause = self.clock.now + peers_need, peers_need
        self.monitor.add([send])
        self._calls[send] = ExitStack()
        self._calls[send].enter_context(self.monitor.calling(send))
        return send

    def store(self, send):
        with self._calls.pop(send):
            self.monitor.on_return(send, None)

    def refuse(self, send):
        with self._calls.pop(send):
            raise errors.NodeBusy("busy")

    def is_overdue_at(self, seconds, send):
        self.clock.now = seconds
        return self.monitor.is_overdue(send)


def test_nobody_is_overdue_while_no_peer_has_stored_the_points(simulated_clock):
    owner = Owner(simulated_clock)
    assert not owner.is_overdue_at(1000, owner.send())


@pytest.mark.parametrize("is_refused", [False, True])
def test_owner_that_stores_nothing_is_overdue_one_timeout_after_its_peers(simulated_clock, is_refused):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=1)
    if is_refused:
        owner.refuse(send)
    assert not owner.is_overdue_at(2.9, send)
    assert owner.is_overdue_at(3, send)


@pytest.mark.parametrize(("peers_queue", "overdue_at"), [(0.5, 2), (1.5, 2), (3, 3)])
def test_dead_owner_gains_no_time_from_the_queue_of_a_steady_peer(simulated_clock, peers_queue, overdue_at):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=peers_queue)
    send.peer_pause = 0.25
    assert not owner.is_overdue_at(overdue_at - 0.1, send)
    assert owner.is_overdue_at(overdue_at, send)


@pytest.mark.parametrize(
    ("owner_needs", "peers_need", "is_marked"),
    [(0.26, 0.25, False), (0.5, 0.1, False), (1.9, 1.0, False), (0.25, 0.005, True), (1.5, 0.1, True)],
)
@pytest.mark.parametrize("queue_is_of", ["this router", "other routers"])
def test_long_queue_is_a_fault_only_if_the_owner_is_far_slower(
    simulated_clock, queue_is_of, owner_needs, peers_need, is_marked
):
    owner = Owner(simulated_clock)
    ahead = [owner.send(peers_need=peers_need) for _ in range(30 if queue_is_of == "this router" else 0)]
    send = owner.send(peers_need=peers_need)
    owner.monitor.on_report(send.to, 0)
    verdicts = []
    for stored in range(1, 31):
        verdicts.append(owner.is_overdue_at(stored * owner_needs, send))
        if ahead:
            owner.store(ahead.pop())
        else:
            owner.monitor.on_report(send.to, stored)
    assert any(verdicts) == is_marked


def test_reports_of_the_same_count_are_no_progress(simulated_clock):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=1)
    for owner.clock.now in (0, 1, 2, 3):
        owner.monitor.on_report(send.to, 50)
    assert owner.is_overdue_at(3, send)


def test_send_that_later_ones_keep_overtaking_becomes_overdue(simulated_clock):
    owner = Owner(simulated_clock)
    lost = owner.send(peers_need=0.5)
    for _ in range(9):
        later = owner.send()
        owner.monitor.on_report(later.to, int(owner.clock.now * 10))
        owner.clock.now += 0.5
        owner.store(later)
    assert owner.monitor.is_overdue(lost)


def test_first_report_is_progress(simulated_clock):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=0.5)
    owner.clock.now = 1.5
    owner.monitor.on_report(send.to, 50)
    assert not owner.is_overdue_at(3.4, send)


@pytest.mark.parametrize(("peers_pause", "overdue_after"), [(1, 2), (2.5, 3.75), (6, 4)])
def test_owner_may_pause_about_as_long_as_its_peer_did(simulated_clock, peers_pause, overdue_after):
    peer, owner = Owner(simulated_clock), Owner(simulated_clock)
    earlier, same = peer.send(), peer.send()
    send = owner.send(peers_need=peers_pause)
    peer.clock.now = peers_pause
    peer.store(earlier)
    peer.store(same)
    send.peer_pause = same.longest_pause
    assert not owner.is_overdue_at(peers_pause + overdue_after - 0.01, send)
    assert owner.is_overdue_at(peers_pause + overdue_after, send)


def test_router_that_is_always_a_little_late_still_marks(simulated_clock):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=0)
    for _ in range(4):
        owner.clock.now += 0.5
        owner.monitor.excuse([send], 0.4)
    assert owner.monitor.is_overdue(send)


def test_pause_of_the_router_does_not_count_against_the_owner(simulated_clock):
    owner = Owner(simulated_clock)
    send = owner.send(peers_need=0)
    owner.clock.now = 10.5
    owner.monitor.excuse([send], 10)
    assert not owner.is_overdue_at(11.9, send)
    assert owner.is_overdue_at(12, send)
