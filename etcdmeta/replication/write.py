"""One write of a router, as rounds: rules 1 and 2 of "Live writes" in schemas/README.md.

`Router` and `AsyncRouter` only carry out the sends. A send that is still running when its round ends continues in the
next one, unless the route has changed.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Generic

from etcdmeta import clock, errors
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.replication import Mark
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.auto_replicas import find_max_replicas
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.catch_up import FAR_BEHIND, NO_ANSWER, STORES_NOTHING
from etcdmeta.model.doubts import find_report
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.routing import AnySeries, MissingGroup, Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.timeline import Timeline
from etcdmeta.replication.groups import create_groups, divide_by_time
from etcdmeta.replication.lateness import Lateness
from etcdmeta.replication.marks import commit_marks, describe_failed_send, find_objector
from etcdmeta.replication.parts import Part
from etcdmeta.replication.sends import P, Send, SendMonitor, check_min_copies, check_positive
from etcdmeta.replication.tickets import make_destination, require_trusted
from etcdmeta.store import MetaStore

DEFAULT_WRITE_TIMEOUT_SECONDS = 10.0
MAX_ETCD_CALLS = 100
"""Of one write. That is enough to create or to mark some thousand shards."""
SPARE_ETCD_RULE = "one write must not keep etcd busy"
_MAX_CALL_SECONDS = 30.0
MAX_WAIT_SHARE = 0.7
"""A write is refused at once if it would spend more of its timeout behind other writes."""
_LOOK_SECONDS = 0.1
_LOOK_SECONDS_PER_SEND = 0.002
"""How often a write that waits looks at its sends. With many writes it is rarer, or the looks would fill a core."""
_MIN_ROUND_SECONDS = 0.5
"""So long a round waits for all its answers, so that one commit can have the marks of many shards."""

_FINAL = (errors.InvalidInput, errors.ClusterRestored, errors.AccessRefused, errors.StoreClosed, errors.NodeBusy)
"""Another round would end with the same error."""


class Write(Generic[P]):
    """The state of one call of `Router.write`. Only `update_metadata` blocks.

    Unless it ``is_patient``, it does not try again when all owners have answered, and errors have left too few copies.
    With ``split``, a point may stand for many. Before each routing, that function divides them by shard and by time.
    """

    def __init__(
        self,
        store: MetaStore,
        monitor: SendMonitor,
        database: str,
        policy: str,
        points: Iterable[P],
        min_copies: int | None,
        timeout: float,
        series: Callable[[P], AnySeries] | None = None,
        split: Callable[[Timeline, list[P]], list[P]] | None = None,
        route: Callable[[Snapshot, P], Route | None] | None = None,
        *,
        is_patient: bool = True,
    ) -> None:
        self._is_patient = is_patient
        self.deadline = clock.monotonic() + check_positive("timeout", timeout)
        self._max_wait = timeout * MAX_WAIT_SHARE
        self._min_copies = check_min_copies(min_copies)
        self._store = store
        self._monitor = monitor
        self._database = database
        self._policy = policy
        self._series = series
        self._split = split
        self._find_route = route
        self._parts = [Part(list(points))]
        self._settled: list[Part[P]] = []
        self._total = len(self._parts[0].points)
        self._snapshot = self._before_sends = store.latest()
        self._began_at = store.internal.clock.now()
        """All rounds judge the age of the points by this time, so that none expires after some owners have it."""
        self._sends: list[Send[P]] = []
        """Those that are not abandoned."""
        self._marks: defaultdict[tuple[int, str], dict[Mark, Part[P]]] = defaultdict(dict)
        self._has_read_consistent = False
        self._has_sent = False
        self._idle_rounds = 0
        self._etcd_calls = 0
        self._round_began_at = self._next_look_at = clock.monotonic()

    # --- Rule 1: write to all

    def begin_round(self) -> list[Send[P]]:
        """Route the remaining points by one snapshot. Returns what must be sent, and abandons what is outdated."""
        if clock.monotonic() >= self.deadline:
            return []
        try:
            parts, sends = self._route_open_parts()
            if not self._has_sent:
                self._monitor.require_room({send.to.node_id for send in sends}, self._max_wait)
        except EtcdMetaError as error:
            is_final = isinstance(error, _FINAL) or (isinstance(error, errors.NotFound) and self._has_read_consistent)
            for part in self._open_parts():
                part.route, part.cause, part.is_final, part.sends = None, error, is_final, {}
            self.abandon_sends()
            return []
        self._parts = [part for part in self._parts if part.is_final] + parts
        self._replace_sends(sends)
        self._has_sent |= bool(sends)
        self._round_began_at = self._next_look_at = clock.monotonic()
        return sends

    def _route_open_parts(self) -> tuple[list[Part[P]], list[Send[P]]]:
        """The parts that replace them, and their new sends."""
        self._snapshot = self._store.snapshot()
        require_trusted(self._snapshot)
        parts, sends = list[Part[P]](), list[Send[P]]()
        for earlier in self._open_parts():
            for route, points in self._route(earlier.points):
                if isinstance(route, EtcdMetaError):  # A cache that is behind may have an outdated duration.
                    parts.append(Part(points, None, route, is_final=self._has_read_consistent))
                    continue
                parts.append(part := Part(points, route, earlier.cause, checked=earlier.checked))
                if isinstance(route, Route):
                    part.min_copies = self._min_copies or self._find_default_min_copies(route)
                    sends += self._prepare_sends(part, route, earlier)
        return parts, sends

    def _find_default_min_copies(self, route: Route) -> int:
        return route.shard.min_copies(self._snapshot.policy_of(route.group).replicas)

    def _route(self, points: list[P]) -> Iterable[tuple[Route | MissingGroup | EtcdMetaError, list[P]]]:
        if self._find_route is not None:
            return [(route, [point]) for point in points if (route := self._find_route(self._snapshot, point))]
        timeline = Timeline(self._snapshot.policy(self._database, self._policy), self._began_at)
        if self._split is not None:
            points = self._split(timeline, points)
        try:
            routed = self._snapshot.route_all(self._database, self._policy, points, series=self._series)
        except (TypeError, AttributeError):
            # The types are checked only now, because that costs more than routing.
            if self._series is None:
                _check_types(points)
            else:
                _check_times(points)
            raise
        return divide_by_time(timeline, routed)

    def _prepare_sends(self, part: Part[P], route: Route, earlier: Part[P]) -> Iterator[Send[P]]:
        owners = route.write_set
        if not part.are_enough(owners):
            return
        if not isinstance(earlier.route, Route):
            owners = self._without_absent(part, route, owners)
        witness = earlier.choose_witness(route)
        for owner in owners:
            to = make_destination(self._snapshot, route.group, route.shard, owner.node_id)
            send = earlier.sends.get(owner.node_id)
            if send is None or not send.counts_for(to) or earlier.has_begun_to_serve(owner) or owner == witness:
                send = Send(to, part.points, clock.monotonic())
                yield send
            part.sends[owner.node_id] = send

    def _without_absent(self, part: Part[P], route: Route, owners: tuple[ShardOwner, ...]) -> tuple[ShardOwner, ...]:
        """A first round does not wait for nodes that are known not to answer, if they can be marked instead.

        A lapsed lease does not show that: the node may only have lost its connection to etcd.
        """
        present = tuple(owner for owner in owners if not self._is_absent(owner.node_id, route.shard.id))
        if len(present) == len(owners) or not part.are_enough(present):
            return owners
        return present if self._store.freshness().state is FollowerState.LIVE else owners

    def _is_absent(self, node_id: int, shard_id: int) -> bool:
        if self._snapshot.database_problem(node_id):
            return True
        return self._monitor.is_silent(node_id, shard_id, self._snapshot)

    def _replace_sends(self, new: Sequence[Send[P]]) -> None:
        needed = {send for part in self._open_parts() for send in part.sends.values()}
        self._monitor.abandon(send for send in self._sends if send not in needed)
        self._monitor.add(new)
        self._sends = list(needed)

    def abandon_sends(self) -> None:
        """The write waits for none of them any more."""
        self._monitor.abandon(self._sends)
        self._sends = []

    # --- Waiting for the answers

    def seconds_to_wait(self) -> float:
        """How long to wait for the running sends before asking again. 0 if the round is over."""
        now = clock.monotonic()
        unanswered = [send for send in self._sends if not send.is_answered]
        if not unanswered:
            return 0.0
        for part in self._open_parts():
            part.note_who_is_behind()
        # If this process was held up, answers may be waiting that it has not read.
        self._monitor.excuse(unanswered, now - self._next_look_at)
        if all(map(self._monitor.is_overdue, unanswered)):
            return 0.0
        if self._needs_new_round(now - self._round_began_at):
            return 0.0
        first_silence = min(map(self._monitor.silent_from, unanswered))
        pause = min(self._monitor.waiting_sends * _LOOK_SECONDS_PER_SEND, self._monitor.timeout, first_silence - now)
        self._next_look_at = min(now + max(pause, _LOOK_SECONDS), self.deadline)
        return self._next_look_at - now

    def _needs_new_round(self, round_seconds: float) -> bool:
        if round_seconds < _LOOK_SECONDS:
            return False
        try:
            latest = self._store.latest()
        except EtcdMetaError:
            return True  # the next round reports it
        parts = [part for part in self._open_parts() if not part.is_stored]
        if any(part.is_outdated(latest) for part in parts):
            return True
        return round_seconds >= _MIN_ROUND_SECONDS and not all(map(self._only_waits, parts))

    def _only_waits(self, part: Part[P]) -> bool:
        """Whether all owners that have not stored the points are at work on them."""
        sends = part.sends.values()
        has_failure = any(send.error is not None or self._monitor.is_overdue(send) for send in sends)
        return not has_failure and not all(send.is_stored for send in sends)

    def end_round(self) -> bool:
        """Acknowledge the points that all owners have stored. Returns whether another round must follow."""
        self._marks.clear()
        repeated = self._forget_doubted_sends()
        self._parts = [part for part in self._parts if part.is_final or part in repeated or not self._settle(part)]
        return bool(self._open_parts()) and clock.monotonic() < self.deadline

    def _forget_doubted_sends(self) -> set[Part[P]]:
        """Returns the parts that must be sent again to an owner that has crashed during the write.

        It may have lost the points with its disk, and have pulled from the other owners before they had them.
        """
        before, repeated = self._before_sends, set[Part[P]]()
        with suppress(EtcdMetaError):  # The points of a closed store may be stored all the same.
            self._before_sends = self._store.latest()
        if self._before_sends.tables.starts is not before.tables.starts:
            for part in self._open_parts():
                for node_id in list(part.sends):
                    report = find_report(self._before_sends, node_id)
                    if report is not None and report.asked_revision >= before.revision:
                        del part.sends[node_id]
                        repeated.add(part)
        return repeated

    def _settle(self, part: Part[P]) -> bool:
        """Whether the points are acknowledged. If not, notes the cause and the marks."""
        route = part.route
        if not isinstance(route, Route):
            return False
        stored = [owner for owner in route.write_set if part.is_stored_on(owner)]
        missing = [owner for owner in route.write_set if owner not in stored]
        has_enough = part.are_enough(stored)
        if has_enough and not missing:
            self._settled.append(part)
            return True
        if not part.sends:
            part.cause = self._too_few_owners(part, route)
            part.is_final = self._lacks_owners(part, route)
        elif (refusal := part.find_final_refusal()) is not None:
            part.cause, part.is_final = refusal, True
        elif part.cause is None or clock.monotonic() < self.deadline:  # a round that was cut short explains nothing
            part.cause = part.explain_missing(route, missing, self._monitor)
            part.is_final = not self._is_patient and not has_enough and part.has_all_answers()
            for owner in missing if has_enough else ():
                if why := self._why_mark(part, owner):
                    self._note_mark(part, route, owner, why, [other.node_id for other in stored if other.serves])
        return False

    # --- Rule 2: mark, then start again

    def _why_mark(self, part: Part[P], owner: ShardOwner) -> str:
        """The reason for the owner's record. Empty if the owner is not at fault."""
        send = part.sends.get(owner.node_id)
        if send is None:
            return NO_ANSWER
        if isinstance(send.error, errors.StaleRoute) and send.to not in part.checked:
            return ""
        lateness = self._monitor.find_lateness(send)
        if lateness is Lateness.SILENT:
            self._monitor.on_silence(send, self._snapshot)
            return STORES_NOTHING if send.refusals else NO_ANSWER
        if lateness is Lateness.FAR_BEHIND:
            return FAR_BEHIND
        if send.error is None:
            return ""
        return describe_failed_send(send.error)

    def _note_mark(self, part: Part[P], route: Route, owner: ShardOwner, why: str, stored_on: Sequence[int]) -> None:
        """Chooses the node in whose favour the owner is marked. If there is none, that is the cause of the failure."""
        for node_id in stored_on:
            if (objector := find_objector(self._snapshot, owner, node_id, part.min_copies)) is None:
                self._marks[owner.node_id, why][Mark(route.shard.id, owner.attempt, node_id)] = part
                return
            part.cause = errors.ShardUnavailable(
                f"node {owner.node_id} did not store the points of shard {route.shard.id}, and is not marked, "
                f"because node {objector} reaches it, and does not reach node {node_id}",
                value=route.shard.id,
                rule="a node that is cut off must not take a shard from the others",
                remedy=f"write through another node; `etcdmeta node show {node_id}` shows the problem",
            )

    def update_metadata(self) -> None:
        """Between two rounds: mark owners, create groups, and bring the cache up to date."""
        marked = {part for marks in self._marks.values() for part in marks.values()}
        if self._etcd_calls >= MAX_ETCD_CALLS:
            for part in self._open_parts():
                if part in marked or isinstance(part.route, MissingGroup):
                    part.cause, part.is_final = _too_many_calls(), True
            self._pause_if_unchanged(self._snapshot)
            return
        for (node_id, why), marks in self._marks.items():
            with self._noting_errors(marks.values()):
                commit_marks(self._store, node_id, list(marks), why, self._begin_call)
        # The last answer for a part may have come since the end of the round.
        unstored = (part for part in self._open_parts() if not part.is_stored)
        doubtful = [part for part in unstored if part not in marked and self._may_be_misrouted(part)]
        if doubtful:
            with self._noting_errors(doubtful):
                self._read_consistent()
        self._create_groups()
        if self._has_read_consistent and any(part.route is None for part in doubtful):
            return  # The next round decides about them.
        snapshot = self._snapshot
        with self._noting_errors(self._open_parts()):
            snapshot = self._store.latest()
        self._pause_if_unchanged(snapshot)

    def _may_be_misrouted(self, part: Part[P]) -> bool:
        """Whether a consistent read can tell the write something about this part that it does not know."""
        if isinstance(part.route, MissingGroup):
            return self._needs_more_than_replicas() and not self._has_read_consistent
        if any(to not in part.checked for to in part.find_stale_routes()):
            return True
        return not self._has_read_consistent and not self._only_waits(part)

    def _read_consistent(self) -> None:
        stale_routes = {part: part.find_stale_routes() for part in self._open_parts()}
        self._store.read_consistent(self._begin_call())
        self._has_read_consistent = True
        for part, routes in stale_routes.items():
            part.checked.update(routes)

    def _create_groups(self) -> None:
        gaps = {part: part.route for part in self._open_parts() if isinstance(part.route, MissingGroup)}
        if not gaps or self._may_be_misrouted(first := next(iter(gaps))):
            return
        with self._noting_errors(gaps):
            replicas = find_max_replicas(self._store.latest().policy(self._database, self._policy))
            if self._min_copies is not None and self._min_copies > replicas:
                raise _too_many_copies(self._min_copies, replicas)
            times = (point.time for part in gaps for point in part.points)
            create_groups(self._store, gaps[first], times, self._began_at, self._begin_call)

    def _pause_if_unchanged(self, snapshot: Snapshot) -> None:
        parts = self._open_parts()
        if parts and not any(part.is_outdated(snapshot) for part in parts):
            self._idle_rounds += 1
            delay = backoff_delay(self._idle_rounds, random.random(), first=0.02, maximum=0.5)
            clock.sleep(max(0.0, min(delay, self.deadline - clock.monotonic())))

    def _begin_call(self) -> float:
        """Counts a call of etcd, and returns its timeout.

        That is half of the time that is left: if etcd hangs, another round may still find all owners.
        """
        left = self.deadline - clock.monotonic()
        if left <= 0:
            raise _timed_out()
        if self._etcd_calls >= MAX_ETCD_CALLS:
            raise _too_many_calls()
        self._etcd_calls += 1
        return min(left, max(left / 2, 1.0), _MAX_CALL_SECONDS)

    @contextmanager
    def _noting_errors(self, parts: Iterable[Part[P]]) -> Iterator[None]:
        """The write may end while the block runs. Then its cause is that etcd has not answered."""
        causes = {part: part.cause for part in parts}
        _note_error(causes, errors.Unavailable("etcd did not answer in time", remedy="check it: `etcdmeta health`"))
        try:
            yield
        except EtcdMetaError as error:
            _note_error(causes, error)
        else:
            for part, cause in causes.items():
                part.cause = cause

    # --- The result

    def finish(self) -> None:
        """Raises `NotAcknowledged` if points remain. The last answer may have come while the write waited for etcd."""
        failures = [(part.points, part.cause or _timed_out()) for part in self._parts if not part.is_stored]
        if failures:
            raise errors.NotAcknowledged.from_failures(failures, self._total) from failures[0][1]

    def list_stored(self) -> list[tuple[Route, list[P]]]:
        """The points that `finish` does not name as failures, with the routes by which they were stored."""
        parts = [*self._settled, *(part for part in self._parts if part.is_stored)]
        return [(part.route, part.points) for part in parts if isinstance(part.route, Route)]

    def _open_parts(self) -> list[Part[P]]:
        return [part for part in self._parts if not part.is_final]

    def _needs_more_than_replicas(self) -> bool:
        return (self._min_copies or 0) > find_max_replicas(self._snapshot.policy(self._database, self._policy))

    def _lacks_owners(self, part: Part[P], route: Route) -> bool:
        return self._has_read_consistent and len(route.shard.owners) < part.min_copies

    def _too_few_owners(self, part: Part[P], route: Route) -> EtcdMetaError:
        if self._lacks_owners(part, route) and self._needs_more_than_replicas():
            return _too_many_copies(
                part.min_copies, find_max_replicas(self._snapshot.policy(self._database, self._policy))
            )
        serving = len(route.shard.serving_owners())
        return errors.ShardUnavailable(
            f"shard {route.shard.id} has {serving} serving owner{'s' * (serving != 1)}",
            value=route.shard.id,
            rule=f"this write needs {part.min_copies} (min_copies)",
            remedy=f"`etcdmeta shard explain {route.shard.id}` shows what it needs",
        )


def _too_many_copies(min_copies: float, replicas: int) -> EtcdMetaError:
    return errors.InvalidInput(
        f"min_copies is {min_copies}, but the retention policy has {replicas} replica{'s' * (replicas != 1)} at most",
        value=min_copies,
        rule="a write cannot have more copies than its policy keeps",
        remedy=f"use min_copies={replicas}, or give the policy more replicas",
    )


def _check_types(points: Sequence[P]) -> None:
    """Raises `PointsRefused` for the first point that is not a `Point`."""
    for number, point in enumerate(points, 1):
        at, measurement, tags = (getattr(point, name, None) for name in ("time", "measurement", "tags"))
        texts = (measurement, *tags, *tags.values()) if isinstance(tags, Mapping) else (None,)
        if not (isinstance(at, int) and all(isinstance(text, str) for text in texts)):
            raise errors.PointsRefused(
                f"point {number} cannot be routed: time {at!r}, measurement {measurement!r}, tags {tags!r}",
                value=point,
                rule="time is an integer of nanoseconds since 1970; the measurement and all tags are strings",
                remedy="convert them before the write",
            )


def _check_times(points: Sequence[P]) -> None:
    """Raises `PointsRefused` for the first point that is not a `TimedPoint`."""
    for number, point in enumerate(points, 1):
        at = getattr(point, "time", None)
        if not isinstance(at, int):
            raise errors.PointsRefused(
                f"point {number} cannot be routed: time {at!r}",
                value=point,
                rule="time is an integer of nanoseconds since 1970",
                remedy="convert it before the write",
            )


def _note_error(causes: Mapping[Part[P], EtcdMetaError | None], error: EtcdMetaError) -> None:
    """Adds an error of the store to the cause that each part had before."""
    for part, cause in causes.items():
        part.is_final |= isinstance(error, _FINAL)
        if isinstance(cause, errors.ShardUnavailable) and isinstance(part.route, Route) and not part.is_final:
            message = f"{cause.message}, and the owners cannot be updated: {error.message}"
            part.cause = errors.ShardUnavailable(message, value=cause.value, remedy=error.remedy)
        else:
            part.cause = error


def _too_many_calls() -> EtcdMetaError:
    return errors.Unavailable(
        f"the write has asked etcd {MAX_ETCD_CALLS} times, for new shard groups or to mark owners",
        value=MAX_ETCD_CALLS,
        rule=SPARE_ETCD_RULE,
        remedy="check the precision of the times; if they are right, write the remaining points again",
    )


def _timed_out() -> EtcdMetaError:
    return errors.WaitTimedOut("the time for the write is over", remedy="write the points again")
