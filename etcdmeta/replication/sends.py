"""The sends of a router, and what it has seen of each owner's progress. `lateness` judges the owners by that."""

from __future__ import annotations

import math
import random
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from etcdmeta import clock
from etcdmeta.errors import InvalidInput, NodeBusy
from etcdmeta.model.backoff import backoff_delay
from etcdmeta.model.routing import TimedPoint
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.replication.backlog import Backlog, Entry
from etcdmeta.replication.lateness import Lateness, LateSend, find_lateness, find_start_of_silence
from etcdmeta.replication.tickets import Destination
from etcdmeta.seconds import is_number

P = TypeVar("P", bound=TimedPoint)

DEFAULT_SEND_TIMEOUT_SECONDS = 2.0
DEFAULT_SENDS_PER_NODE = 8
SILENCE_SECONDS = 10.0
"""How long a node counts as silent without another try."""
MAX_SENDS_PER_NODE = 10_000
"""With so many unanswered sends to a node, new writes are refused."""


class Progress(NamedTuple):
    """What a router knows of the writes that one node has stored.

    ``peer_seconds``: how long its peers needed for those of this router. ``reported``: how many it has reported.
    """

    at: float = -math.inf
    peer_seconds: float = 0.0
    reported: int = 0


@dataclass(slots=True, eq=False)
class Send(Generic[P]):
    """The points of one shard on their way to one owner. Times are those of `clock.monotonic`."""

    to: Destination
    points: list[P]
    queued_at: float
    started_at: float = math.inf
    """Of the latest call of the database's ``send``."""
    stored_at: float = math.inf
    behind_since: float = math.inf
    """When enough other owners had stored the points."""
    longest_pause: float = 0.0
    """The longest time in which the owner has stored nothing while this send was running."""
    peer_pause: float = 0.0
    """The ``longest_pause`` of the other owner that has made this one fall behind."""
    error: BaseException | None = None
    refusals: int = 0
    """How often the owner has answered that it is busy. That is not the final answer."""
    is_abandoned: bool = False
    excused_seconds: float = 0.0
    """How long the router itself was held up since ``behind_since``."""
    excused_until: float = -math.inf
    """The owner counts as idle only from this time on, because the router itself was held up."""
    progress_when_queued: Progress = field(default_factory=Progress)

    @property
    def is_stored(self) -> bool:
        return self.stored_at < math.inf

    @property
    def is_answered(self) -> bool:
        return self.is_stored or self.error is not None

    def counts_for(self, to: Destination) -> bool:
        """Whether this send of an earlier round makes one to this destination unnecessary."""
        has_same_token = self.to.ticket._replace(revision=0) == to.ticket._replace(revision=0)
        is_on_its_way = not self.is_answered and self.to.host == to.host
        return has_same_token and (self.is_stored or is_on_its_way)

    def pause_after_refusal(self) -> float:
        return backoff_delay(self.refusals, random.uniform(0.5, 1), first=0.05, maximum=0.5)


class _Silence(NamedTuple):
    """``shard_id``: of the send at which the node was silent. ``snapshot``: by which that was routed."""

    until: float
    shard_id: int
    snapshot: Snapshot

    def has_copied_since(self, node_id: int, shard_id: int, now: Snapshot) -> bool:
        before, shard = self.snapshot.find_shard(shard_id), now.find_shard(shard_id)
        owner = None if shard is None else shard.owner(node_id)
        return owner is not None and owner.attempt > (0 if before is None else before.last_attempt)


@dataclass(slots=True)
class _Node:
    backlog: Backlog
    waiting: dict[Send[Any], Entry] = field(default_factory=dict)
    """The sends that have no answer, and are not abandoned."""
    calls: dict[Send[Any], Progress] = field(default_factory=dict)
    """The running calls, each with the latest progress that has brought it closer to its turn."""
    progress: Progress = field(default_factory=Progress)
    last_report: int | None = None
    silence: _Silence | None = None

    def advance(self, progress: Progress) -> None:
        for send in self.calls:
            send.longest_pause = max(send.longest_pause, progress.at - max(send.started_at, self.progress.at))
        self.progress = progress
        self.silence = None


class SendMonitor:
    """What all writes of a router know about the answers of nodes. Any thread may use it."""

    def __init__(self, timeout: float, *, refuses_writes: bool = True) -> None:
        self._refuses_writes = refuses_writes
        self.timeout = check_positive("send_timeout", timeout)
        self.waiting_sends = 0
        self._lock = threading.Lock()
        self._nodes: defaultdict[int, _Node] = defaultdict(lambda: _Node(Backlog(max_writes=MAX_SENDS_PER_NODE)))

    # --- The life of a send

    def require_room(self, node_ids: Iterable[int], max_wait: float) -> None:
        """Raises `NodeBusy` if a new send to one of the nodes would wait for longer."""
        if not self._refuses_writes:
            return
        with self._lock:
            for node_id in node_ids:
                self._nodes[node_id].backlog.require_room(node_id, max_wait)

    def add(self, sends: Iterable[Send[P]]) -> None:
        with self._lock:
            for send in sends:
                node = self._nodes[send.to.node_id]
                node.waiting[send] = node.backlog.add()
                self.waiting_sends += 1
                send.progress_when_queued = node.progress

    def abandon(self, sends: Iterable[Send[P]]) -> None:
        with self._lock:
            for send in sends:
                send.is_abandoned = True
                self._stop_waiting(send)

    @contextmanager
    def calling(self, send: Send[P]) -> Iterator[None]:
        """Follows one call of the database's ``send``, and takes its exception as the answer."""
        with self._lock:
            node = self._nodes[send.to.node_id]
            send.started_at = clock.monotonic()
            node.calls[send] = node.progress
        try:
            yield
        except NodeBusy:
            send.refusals += 1
        except Exception as error:  # noqa: BLE001 - the database's code may raise anything
            send.error = error
        except BaseException as error:  # a cancellation, which the database's code may also raise by itself
            send.error = error
            raise
        finally:
            with self._lock:
                del node.calls[send]
                if send.is_answered:
                    self._stop_waiting(send)

    def _stop_waiting(self, send: Send[P]) -> None:
        node = self._nodes[send.to.node_id]
        if (entry := node.waiting.pop(send, None)) is not None:
            node.backlog.remove(entry, is_finished=send.is_stored)
            self.waiting_sends -= 1

    def on_return(self, send: Send[P], result: object) -> None:
        """Records the result of a call.

        Only None counts as stored. A result may be a coroutine that never ran, or an answer that nobody checked.
        """
        if result is not None:
            send.error = SendMisused(type(result).__name__)
            return
        with self._lock:
            node, now = self._nodes[send.to.node_id], clock.monotonic()
            send.stored_at = now
            peer_seconds = min(send.behind_since, now) - send.queued_at
            node.advance(node.progress._replace(at=now, peer_seconds=node.progress.peer_seconds + peer_seconds))
            for other in node.calls:
                # A call that is overtaken by much later ones is lost, or its shard hangs.
                if send.started_at < other.started_at + self.timeout:
                    node.calls[other] = node.progress

    def on_report(self, to: Destination, stored: int) -> None:
        """See `Router.note_progress`."""
        with self._lock:
            node = self._nodes[to.node_id]
            if stored != node.last_report:
                # The count begins again when the node restarts.
                more = 1 if node.last_report is None else max(1, stored - node.last_report)
                node.advance(node.progress._replace(at=clock.monotonic(), reported=node.progress.reported + more))
            node.last_report = stored
            for send in node.calls:
                if send.to is to:
                    node.calls[send] = node.progress

    # --- Who is at fault

    def excuse(self, sends: Iterable[Send[P]], seconds: float) -> None:
        """Leaves the last ``seconds`` out of the lateness of owners, if the router itself was held up for long.

        Short ones do, or a router that is always a little late would never mark an owner.
        """
        if seconds < self.timeout / 2:
            return
        now = clock.monotonic()
        for send in sends:
            lag = max(0.0, now - send.behind_since)
            send.excused_seconds += min(seconds, lag)
            blamed_since = max(send.behind_since, self._idle_since(send))
            send.excused_until = min(now, blamed_since + seconds)

    def find_lateness(self, send: Send[P]) -> Lateness | None:
        """Returns how late a send is. None if it has an answer, or if its owner is not at fault."""
        late = self._describe_if_late(send)
        return None if late is None else find_lateness(late, clock.monotonic(), self.timeout)

    def is_overdue(self, send: Send[P]) -> bool:
        """Whether the send has no answer, and its owner is silent or far behind."""
        return self.find_lateness(send) is not None

    def silent_from(self, send: Send[P]) -> float:
        """When the owner will count as silent, unless it stores something before. Infinite if the send is not late."""
        late = self._describe_if_late(send)
        return math.inf if late is None else find_start_of_silence(late, self.timeout)

    def is_owner_busy(self, send: Send[P]) -> bool:
        """Whether the owner has said so, or has lately stored other writes while this one was waiting."""
        lately = max(send.queued_at, clock.monotonic() - 2 * self.timeout)
        return send.refusals > 0 or self._find_progress(send).at > lately

    def _idle_since(self, send: Send[P]) -> float:
        return max(send.queued_at, self._find_progress(send).at, send.excused_until)

    def _describe_if_late(self, send: Send[P]) -> LateSend | None:
        is_behind = send.behind_since < math.inf
        if send.is_answered or not is_behind:
            return None
        before, progress = send.progress_when_queued, self._find_progress(send)
        return LateSend(
            queued_at=send.queued_at,
            peer_stored_at=send.behind_since,
            peer_pause=send.peer_pause,
            idle_since=self._idle_since(send),
            excused_seconds=send.excused_seconds,
            peer_seconds_meanwhile=progress.peer_seconds - before.peer_seconds,
            writes_meanwhile=progress.reported - before.reported,
        )

    def _find_progress(self, send: Send[P]) -> Progress:
        with self._lock:
            node = self._nodes[send.to.node_id]
            return node.calls.get(send, node.progress)

    # --- Nodes that have fallen silent

    def on_silence(self, send: Send[P], snapshot: Snapshot) -> None:
        """Records that a send met silence. If the node has answered no other, the next writes do not wait for it."""
        with self._lock:
            node, now = self._nodes[send.to.node_id], clock.monotonic()
            if node.progress.at + self.timeout <= now:
                node.silence = _Silence(now + SILENCE_SECONDS, send.to.ticket.shard_id, snapshot)

    def is_silent(self, node_id: int, shard_id: int, snapshot: Snapshot) -> bool:
        """Whether the node has just been silent, and has not begun to copy that shard or this one since."""
        with self._lock:
            node = self._nodes[node_id]
            if node.silence is not None and node.silence.until < clock.monotonic():
                node.silence = None
            silence = node.silence
        if silence is None:
            return False
        return not any(silence.has_copied_since(node_id, each, snapshot) for each in (silence.shard_id, shard_id))


class SendMisused(Exception):
    """The database's ``send`` returned a value. The argument is the name of its type."""


def check_min_copies(min_copies: int | None) -> int | None:
    """None stands for `Shard.min_copies`. Raises `InvalidInput`."""
    if min_copies is not None:
        check_positive("min_copies", min_copies)
    return min_copies


def check_positive(name: str, value: float) -> float:
    """Raises `InvalidInput`."""
    if not is_number(value) or not 0 < value < math.inf:
        raise InvalidInput(
            f"invalid value for {name}: {value!r}",
            value=value,
            rule="a finite number above 0",
            remedy=f"for example {name}=2",
        )
    return value
