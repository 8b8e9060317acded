"""One write of a router, as rounds: rules 1 and 2 of "Live writes" in schemas/README.md.

`Router` and `AsyncRouter` only carry out the sends of each round.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Generic

from etcdmeta import errors
from etcdmeta.cache.state import FollowerState
from etcdmeta.commands.replication import Mark
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.entities import ShardOwner
from etcdmeta.model.retention import group_window, is_expired
from etcdmeta.model.routing import MissingGroup, Route
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.replication.marks import commit_marks, format_reason
from etcdmeta.replication.sends import P, Send, SendMisused, SendMonitor, check_positive
from etcdmeta.replication.tickets import Destination, make_destination, require_trusted
from etcdmeta.store import MetaStore

DEFAULT_WRITE_TIMEOUT_SECONDS = 10.0
_MAX_CALL_SECONDS = 30.0

_FINAL = (errors.InvalidInput, errors.ClusterRestored, errors.AccessRefused, errors.StoreClosed)
"""Another round would end with the same error."""


@dataclass(slots=True, eq=False)
class _Part(Generic[P]):
    """Points that are not acknowledged yet and have the same route, None if it is unknown."""

    points: list[P]
    route: Route | MissingGroup | None = None
    cause: EtcdMetaError | None = None
    is_final: bool = False
    sends: dict[int, Send[P]] = field(default_factory=dict)
    """By node: those of this round, and earlier ones that stored the points under the same token."""
    checked: set[Destination] = field(default_factory=set)
    """Owners that called the route outdated before a consistent read. If they do so again, they are wrong."""


class Write(Generic[P]):
    """The state of one call of `Router.write`. Only `update_metadata` blocks."""

    def __init__(
        self,
        store: MetaStore,
        monitor: SendMonitor,
        database: str,
        policy: str,
        points: Iterable[P],
        min_copies: int,
        timeout: float,
    ) -> None:
        self.deadline = time.monotonic() + check_positive("timeout", timeout)
        self._min_copies = check_positive("min_copies", min_copies)
        self._store = store
        self._monitor = monitor
        self._database = database
        self._policy = policy
        self._parts = [_Part(list(points))]
        self._total = len(self._parts[0].points)
        self._snapshot = store.latest()
        self._marks: defaultdict[tuple[int, str], dict[Mark, _Part[P]]] = defaultdict(dict)
        self._has_read_consistent = False
        self._idle_rounds = 0

    # --- Rule 1: write to all

    def begin_round(self) -> list[Send[P]]:
        """Route the remaining points by one snapshot. Returns what must be sent."""
        sends: list[Send[P]] = []
        if time.monotonic() >= self.deadline:
            return sends
        parts = [part for part in self._parts if part.is_final]
        try:
            self._snapshot = snapshot = self._store.snapshot()
            require_trusted(snapshot)
            for earlier in self._open_parts():
                for route, points in self._route(earlier.points):
                    parts.append(part := _Part(points, route, earlier.cause, checked=earlier.checked))
                    if isinstance(route, Route):
                        sends += self._prepare_sends(part, route, earlier)
        except EtcdMetaError as error:
            is_final = isinstance(error, _FINAL) or (isinstance(error, errors.NotFound) and self._has_read_consistent)
            for part in self._open_parts():
                part.route, part.cause, part.is_final = None, error, is_final
            return []
        self._parts = parts
        return sends

    def _route(self, points: list[P]) -> list[tuple[Route | MissingGroup, list[P]]]:
        try:
            return self._snapshot.route_all(self._database, self._policy, points)
        except (TypeError, AttributeError):
            _check_types(points)  # only now, because it costs more than routing
            raise

    def _prepare_sends(self, part: _Part[P], route: Route, earlier: _Part[P]) -> Iterator[Send[P]]:
        owners, now = route.write_set, time.monotonic()
        if not self._are_enough(owners):
            return
        if not isinstance(earlier.route, Route):
            owners = self._without_absent(route, owners)
        for owner in owners:
            to = make_destination(self._snapshot, route.group, route.shard, owner.node_id)
            send = earlier.sends.get(owner.node_id)
            if not (send and send.is_stored and send.to.ticket._replace(revision=0) == to.ticket._replace(revision=0)):
                send = Send(to, part.points, now)
                yield send
            part.sends[owner.node_id] = send

    def _without_absent(self, route: Route, owners: tuple[ShardOwner, ...]) -> tuple[ShardOwner, ...]:
        """A first round does not wait for nodes that are known to be away, if they can be marked instead."""
        present = tuple(
            owner
            for owner in owners
            if self._snapshot.is_live(owner.node_id) is not False and not self._monitor.is_silent(route.shard.id, owner)
        )
        if len(present) == len(owners) or not self._are_enough(present):
            return owners
        return present if self._store.freshness().state is FollowerState.LIVE else owners

    def _are_enough(self, owners: Iterable[ShardOwner]) -> bool:
        return sum(owner.serves for owner in owners) >= self._min_copies

    def end_round(self) -> bool:
        """Acknowledge the points that all owners have stored. Returns whether another round must follow."""
        self._marks.clear()
        self._parts = [part for part in self._parts if part.is_final or not self._settle(part)]
        return bool(self._open_parts()) and time.monotonic() < self.deadline

    def _settle(self, part: _Part[P]) -> bool:
        """Whether the points are acknowledged. If not, notes the cause and the marks."""
        route = part.route
        if not isinstance(route, Route):
            return False
        stored, missing = list[ShardOwner](), list[ShardOwner]()
        for owner in route.write_set:
            send = part.sends.get(owner.node_id)
            (stored if send is not None and send.is_stored else missing).append(owner)
        has_enough = self._are_enough(stored)
        if has_enough and not missing:
            return True
        if not part.sends:
            part.cause = self._too_few_owners(route)
            part.is_final = self._has_read_consistent and len(route.shard.owners) < self._min_copies
        elif (refusal := _find_final_refusal(part.sends.values())) is not None:
            part.cause, part.is_final = refusal, True
        elif part.cause is None or time.monotonic() < self.deadline:  # a round that was cut short explains nothing
            part.cause = _not_stored(route, missing[0], part.sends.get(missing[0].node_id))
            for owner in missing if has_enough else ():
                if why := self._why_mark(part, owner):
                    stored_on = next(other.node_id for other in stored if other.serves)
                    self._marks[owner.node_id, why][Mark(route.shard.id, owner.attempt, stored_on)] = part
        return False

    # --- Rule 2: mark, then start again

    def _why_mark(self, part: _Part[P], owner: ShardOwner) -> str:
        """Empty if the owner is not at fault. It has only the type of an error, whose text may contain secrets."""
        send = part.sends.get(owner.node_id)
        if send is None:
            return "no answer"
        if isinstance(send.error, errors.StaleRoute) and send.to not in part.checked:
            return ""
        if self._monitor.expiry(send) <= time.monotonic():
            self._monitor.on_timeout(owner.node_id, self._snapshot)
        if send.error is None:
            return "no answer"
        return "cannot store" if isinstance(send.error, errors.ShardUnavailable) else type(send.error).__name__

    def update_metadata(self) -> None:
        """Between two rounds: mark owners, create groups, and bring the cache up to date."""
        marked = {part for marks in self._marks.values() for part in marks.values()}
        for (node_id, why), marks in self._marks.items():
            with self._noting_errors(marks.values()):
                commit_marks(self._store, node_id, list(marks), f"missed writes ({why})", self._call_timeout)
        others = []
        for part in self._open_parts():
            if isinstance(part.route, MissingGroup):
                with self._noting_errors([part]):
                    create_group(self._store, self._snapshot, part.route, self._call_timeout)
            elif part not in marked:
                others.append(part)
        if others:
            with self._noting_errors(others):
                self._read_consistent(others)
        snapshot = self._snapshot
        with self._noting_errors(self._open_parts()):
            snapshot = self._store.latest()
        self._pause_if_unchanged(snapshot)

    def _read_consistent(self, parts: Sequence[_Part[P]]) -> None:
        self._store.read_consistent(self._call_timeout())
        self._has_read_consistent = True
        for part in parts:
            part.checked.update(send.to for send in part.sends.values() if isinstance(send.error, errors.StaleRoute))

    def _pause_if_unchanged(self, snapshot: Snapshot) -> None:
        if snapshot.generation == self._snapshot.generation and self._open_parts():
            self._idle_rounds += 1
            delay = backoff_delay(self._idle_rounds, random.random(), first=0.02, maximum=0.5)
            time.sleep(max(0.0, min(delay, self.deadline - time.monotonic())))

    def _call_timeout(self) -> float:
        """Half of the time that is left: if etcd hangs, another round may still find all owners."""
        left = self.deadline - time.monotonic()
        if left <= 0:
            raise _timed_out()
        return min(left, max(left / 2, 1.0), _MAX_CALL_SECONDS)

    @contextmanager
    def _noting_errors(self, parts: Iterable[_Part[P]]) -> Iterator[None]:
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
        """Raises `NotAcknowledged` if points remain."""
        failures = [(part.points, part.cause or _timed_out()) for part in self._parts]
        if failures:
            raise errors.NotAcknowledged.from_failures(failures, self._total) from failures[0][1]

    def _open_parts(self) -> list[_Part[P]]:
        return [part for part in self._parts if not part.is_final]

    def _too_few_owners(self, route: Route) -> EtcdMetaError:
        serving = len(route.shard.serving_owners())
        return errors.ShardUnavailable(
            f"shard {route.shard.id} has {serving} serving owner{'s' * (serving != 1)}",
            value=route.shard.id,
            rule=f"this write needs {self._min_copies} (min_copies)",
            remedy=f"`etcdmeta shard explain {route.shard.id}` shows what it needs",
        )


def create_group(store: MetaStore, snapshot: Snapshot, missing: MissingGroup, timeout: Callable[[], float]) -> None:
    """Create the group that points lack in the snapshot. Raises `PointsRefused`, and the errors of the store."""
    if _is_expired(snapshot, missing) and _is_expired(store.read_consistent(timeout()), missing):
        policy = snapshot.policy(missing.database, missing.policy).name
        raise errors.PointsRefused(
            f"points beyond retention policy {policy!r}, such as that of {format_time(missing.at)}",
            value=missing.at,
            rule="retention would delete them at once",
            remedy="check the precision of the times, or use a policy that keeps data for longer",
        )
    store.create_shard_group(missing.database, missing.policy, missing.at, timeout=timeout())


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


def _is_expired(snapshot: Snapshot, missing: MissingGroup) -> bool:
    policy = snapshot.policy(missing.database, missing.policy)
    return is_expired(group_window(missing.at, policy.group_duration)[1], policy.duration, time.time_ns())


def _note_error(causes: Mapping[_Part[P], EtcdMetaError | None], error: EtcdMetaError) -> None:
    """Adds an error of the store to the cause that each part had before."""
    for part, cause in causes.items():
        part.is_final |= isinstance(error, _FINAL)
        if isinstance(cause, errors.ShardUnavailable) and isinstance(part.route, Route) and not part.is_final:
            message = f"{cause.message}, and the owners cannot be updated: {error.message}"
            part.cause = errors.ShardUnavailable(message, value=cause.value, remedy=error.remedy)
        else:
            part.cause = error


def _find_final_refusal(sends: Iterable[Send[P]]) -> EtcdMetaError | None:
    """An answer for which no owner is marked, and which another round would not change."""
    for send in sends:
        if isinstance(send.error, errors.PointsRefused | errors.ClusterRestored):
            return send.error
        if isinstance(send.error, SendMisused):
            return errors.ConfigurationInvalid(
                f"the router's send returned a value of the type {send.error}",
                value=str(send.error),
                rule="it returns None when the points are stored, and raises an exception otherwise",
                remedy="check the owner's answer inside send; for `async def`, use AsyncRouter",
            )
    return None


def _not_stored(route: Route, owner: ShardOwner, send: Send[P] | None) -> EtcdMetaError:
    why = "no answer" if send is None or send.error is None else format_reason(send.error)
    return errors.ShardUnavailable(
        f"node {owner.node_id} did not store the points of shard {route.shard.id} ({why})",
        value=route.shard.id,
        remedy=f"write them again; `etcdmeta shard explain {route.shard.id}` shows the owners",
    )


def _timed_out() -> EtcdMetaError:
    return errors.WaitTimedOut("the time for the write is over", remedy="write the points again")
