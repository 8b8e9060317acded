"""Follows etcd's member list, so that a client outlives the members that it was given (F20, schemas/README.md).

etcd's own client replaces its endpoints with the advertised URLs. That cuts it off if it cannot reach them, as behind a
tunnel or a mapped port. Here an advertised URL is only a candidate until the member has answered there.

`MemberTracker` decides which endpoints to use. `MemberSync` runs it regularly for a connection.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc

from etcdmeta.consensus.channels import Endpoint, parse_endpoints, reachable_url
from etcdmeta.consensus.etcd.choice import Content
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.consensus.etcd.transport import EtcdTransport
from etcdmeta.consensus.interrupts import uninterrupted
from etcdmeta.consensus.transport import SMALL_CALL_TIMEOUT
from etcdmeta.errors import EtcdMetaError, StoreClosed, Unavailable

log = logging.getLogger("etcdmeta.members")

SYNC_INTERVAL_SECONDS = 5.0
"""etcd does not notify clients of new members, so they must ask."""


@dataclass(frozen=True, slots=True)
class MemberList:
    """The answer of the member ``member_id``. ``advertised``: the client addresses of all members, by their ids."""

    cluster_id: int
    member_id: int
    advertised: Mapping[int, Sequence[Endpoint]]


def decode_member_list(response: Any) -> MemberList:
    """Leaves out URLs that other machines cannot use, such as Unix sockets and ``0.0.0.0``."""
    advertised = {
        member.ID: [parse_endpoints(url)[0] for url in member.clientURLs if reachable_url(url)]
        for member in response.members
    }
    return MemberList(response.header.cluster_id, response.header.member_id, advertised)


_Ask = Callable[[Endpoint], MemberList | None]


class MemberTracker:
    """Chooses the endpoints of a connection. Not thread-safe.

    ``given``: the user's endpoints. ``saved``, ``cluster_id``: what an earlier process has learnt. Saved endpoints are
    used only after they have answered for that etcd cluster, and only if no given one answers for another.
    A stray etcd gives no answer, because the transport refuses it.
    """

    def __init__(self, given: Sequence[Endpoint], saved: Sequence[Endpoint] = (), cluster_id: int = 0) -> None:
        self.endpoints = self._given = tuple(given)
        """Never empty."""
        self.cluster_id = cluster_id
        """etcd's cluster id; 0 while it is unknown."""
        self._requires_tls = any(endpoint.tls for endpoint in given)
        self.saved = [endpoint for endpoint in saved if endpoint.tls or not self._requires_tls]
        self._last_answers: dict[Endpoint, MemberList] = {}
        self._settled: deque[Endpoint] = deque()
        """All known endpoints, if the last update has reached every member through them. Otherwise empty."""

    def update(self, ask: _Ask) -> bool:
        """Asks all known endpoints and all new members. ``ask`` returns None if there is no answer.

        Returns False if no member has answered. Then the endpoints stay as they are.

        Each member knows the whole list. So while all are reached, one is asked in turn, until an answer changes.
        """
        if self._settled and self._is_next_answer_unchanged(ask):
            return True
        self._settled.clear()
        return self._ask_all(ask)

    def _is_next_answer_unchanged(self, ask: _Ask) -> bool:
        self._settled.rotate()
        endpoint = self._settled[0]
        return ask(endpoint) == self._last_answers[endpoint]

    def _ask_all(self, ask: _Ask) -> bool:
        # Given endpoints are asked even after their member has left, because a name may be moved to its successor.
        known = dict.fromkeys((*self._given, *self.endpoints, *self.saved))
        answers = {endpoint: answer for endpoint in known if (answer := ask(endpoint))}
        self._last_answers |= answers
        current = self._choose_list(answers)
        if current is None:
            return False
        reached = {endpoint: answers[endpoint].member_id for endpoint in answers if self._is_member(endpoint, current)}
        if not reached:  # the member that answered is just being removed
            return False
        reached = self._reach_new_members(ask, current, known, reached)
        self.endpoints = tuple(each for each in {**known, **reached} if each in reached or self._stays(each, current))
        self.cluster_id, self.saved = current.cluster_id, []
        if self._is_settled(current, known, reached):
            self._settled = deque(reached)
        return True

    def _reach_new_members(
        self, ask: _Ask, current: MemberList, known: Collection[Endpoint], reached: Mapping[Endpoint, int]
    ) -> dict[Endpoint, int]:
        """Returns ``reached`` with the advertised addresses at which further members answer."""
        found = dict(reached)
        for member_id, endpoint in self._candidates(current, reached):
            if member_id not in found.values() and endpoint not in known and (answer := ask(endpoint)):
                self._last_answers[endpoint] = answer
                if self._is_member(endpoint, current):
                    found[endpoint] = answer.member_id
        return found

    def _is_settled(self, current: MemberList, known: Collection[Endpoint], reached: Mapping[Endpoint, int]) -> bool:
        is_every_endpoint_reached = set(known) <= reached.keys()
        is_every_member_reached = current.advertised.keys() <= set(reached.values())
        do_all_agree = all(self._last_answers[endpoint].advertised == current.advertised for endpoint in reached)
        return is_every_endpoint_reached and is_every_member_reached and do_all_agree

    def _choose_list(self, answers: Mapping[Endpoint, MemberList]) -> MemberList | None:
        """The list to follow. Only an endpoint in use can report a new cluster id, as after a restore of etcd."""
        in_use = [answer for endpoint, answer in answers.items() if endpoint in self.endpoints]
        if len({answer.cluster_id for answer in in_use}) > 1:  # The transport has just chosen another etcd.
            return None
        same_cluster = (answer for answer in answers.values() if answer.cluster_id == self.cluster_id)
        return in_use[0] if in_use else next(same_cluster, None)

    def _candidates(self, current: MemberList, reached: Mapping[Endpoint, int]) -> Iterator[tuple[int, Endpoint]]:
        """The advertised addresses that may be contacted, with the ids of their members.

        A loopback address means this machine only if a member is already reached at the loopback port that it
        advertises. Ids cannot prove it: etcd derives them from its flags, so clusters with default flags share them.
        """
        is_local = any(
            endpoint.is_loopback and advertised.is_loopback and endpoint.port == advertised.port
            for endpoint, member_id in reached.items()
            for advertised in current.advertised[member_id]
        )
        for member_id, endpoints in current.advertised.items():
            for endpoint in endpoints:
                if (endpoint.tls or not self._requires_tls) and (is_local or not endpoint.is_loopback):
                    yield member_id, endpoint

    def _is_member(self, endpoint: Endpoint, current: MemberList) -> bool:
        """Whether the endpoint's latest answer came from a member in the list."""
        last = self._last_answers.get(endpoint)
        return last is not None and last.cluster_id == current.cluster_id and last.member_id in current.advertised

    def _stays(self, endpoint: Endpoint, current: MemberList) -> bool:
        """Whether to keep an endpoint at which no member answers now. A member that is down is still a member."""
        is_advertised = any(endpoint in endpoints for endpoints in current.advertised.values())
        if endpoint not in self._given:
            return is_advertised and self._is_member(endpoint, current)
        if endpoint in self._last_answers:
            return self._is_member(endpoint, current)
        # It has never answered, so it may be another address of any member, unless all given ones are out of date.
        return is_advertised or any(self._is_member(other, current) for other in self._given)


class MemberSync:
    """A thread that updates the endpoints of a transport, at once and then regularly, until the transport is closed.

    ``on_change``: called in that thread with etcd's cluster id and the URLs in use, when they are new.
    """

    def __init__(
        self, transport: EtcdTransport, tracker: MemberTracker, on_change: Callable[[int, tuple[str, ...]], None] | None
    ) -> None:
        self._transport = transport
        self._tracker = tracker
        self._on_change = on_change
        self._failing: set[Endpoint] = set()
        self._thread = threading.Thread(target=self._run, name="etcdmeta-members", daemon=True)

    @uninterrupted
    def start(self) -> None:
        if saved := self._tracker.saved:
            for endpoint in saved:
                self._transport.add_address(str(endpoint), endpoint)
            self._transport.guard.recall(self._tracker.cluster_id, [str(endpoint) for endpoint in saved])
        self._thread.start()

    def join(self) -> None:
        """Waits for the thread. To be called after the transport was closed."""
        self._thread.join(SMALL_CALL_TIMEOUT)

    def _run(self) -> None:
        with suppress(StoreClosed):
            self._transport.supervisor.run("following etcd's member list", self._follow, self._transport.pause)

    def _follow(self) -> None:
        tracker, reported = self._tracker, None
        while True:
            before = tracker.endpoints
            is_current = tracker.update(self._ask)
            self._transport.use_endpoints([str(endpoint) for endpoint in tracker.endpoints])
            if tracker.endpoints != before:
                log.info("etcd's members are now at %s", ", ".join(self._transport.endpoints))
            found = tracker.cluster_id, tuple(endpoint.url for endpoint in tracker.endpoints)
            if is_current and found != reported and self._on_change is not None:
                self._on_change(*found)
                reported = found
            self._transport.pause(SYNC_INTERVAL_SECONDS)

    def _ask(self, endpoint: Endpoint) -> MemberList | None:
        """Raises `StoreClosed`. A learner refuses the call, so it is not used until it is promoted."""
        transport, name = self._transport, str(endpoint)
        transport.add_address(name, endpoint)
        deadline = time.monotonic() + max(SMALL_CALL_TIMEOUT, transport.least_timeout())
        try:
            # Not `call`, which would make this member the one that gets the next transaction.
            answer = decode_member_list(transport.start_call(name, "member_list", rpc.MemberListRequest(), deadline))
        except grpc.RpcError as error:
            self._record_failure(endpoint, transport.explain_failure(error, name, repeatable=True))
        except EtcdMetaError as error:
            self._record_failure(endpoint, error)
        else:
            self._failing.discard(endpoint)
            return answer if self._may_follow(name, answer) else None
        return None

    def _may_follow(self, endpoint: str, answer: MemberList) -> bool:
        if not answer.cluster_id:  # etcd's gRPC proxy lists only itself, without any id
            return False
        if self._tracker.cluster_id in (0, answer.cluster_id) or endpoint not in self._transport.endpoints:
            return True
        # A stray that answers during an outage would replace the endpoints at which our etcd returns.
        return self._transport.guard.look_for_cluster(endpoint) is Content.OURS

    def _record_failure(self, endpoint: Endpoint, error: Exception) -> None:
        self._transport.check_usable()
        if isinstance(error, Unavailable):
            self._transport.picker.mark_failed(str(endpoint), time.monotonic())
        level = logging.DEBUG if endpoint in self._failing else logging.INFO
        log.log(level, "cannot read etcd's member list at %s: %s", endpoint, str(error))
        self._failing.add(endpoint)
