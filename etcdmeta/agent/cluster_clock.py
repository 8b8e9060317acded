"""`ClusterClock`: the time of an agent. It is that of the machine, unless the clocks of other nodes contradict it.

The rules are in "Wrong clocks" in schemas/README.md. A clock in a liveness record says little by itself, because the
record may have been on its way for any time. So a node asks through its own record, a few *witnesses* answer through
theirs, and only a prompt answer counts. Later records merely show whether that reading still holds. While it does,
nobody asks, so an idle cluster writes nothing for this.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from statistics import median_low
from typing import NamedTuple

from etcdmeta.model.clock_vote import Reading, choose_origin, find_majority
from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.entities import ClockReport, Liveness
from etcdmeta.model.liveness_reports import agents_take_turns, time_until_turn
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.records.keys import RecordKind
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock, SystemClock

log = logging.getLogger("etcdmeta.agent")

WITNESSES = 5
"""Only the live nodes with the lowest ids answer, so that a question costs the same in any cluster."""
MAX_ROUND_TRIP = SECOND
MAX_DRIFT = SECOND // 2
"""A reading is in doubt while the witness's newest record is further from it than this."""
MIN_JUMP = SECOND // 10
_MAX_SAMPLE_TIME = MIN_JUMP // 10
_FIRST_PAUSE, _LONGEST_PAUSE = SECOND, MINUTE
"""Between two questions that bring too few readings."""


def _monotonic_ns() -> int:
    """On Linux it also counts while the machine is suspended, which would otherwise look like a jump of its clock."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


@dataclass(slots=True)
class _Question:
    """``asked_at`` is by the monotonic clock. ``revision`` is 0 until the cache shows the question."""

    number: int
    asked_at: int
    revision: int = 0


class _QuestionId(NamedTuple):
    instance: int
    number: int


class _Sample(NamedTuple):
    """The machine's clock and the monotonic clock at the same moment."""

    time: int
    monotonic: int

    @property
    def origin(self) -> int:
        return self.time - self.monotonic


class ClusterClock:
    """Thread-safe. Times are in nanoseconds, and origins are explained in `etcdmeta.model.clock_vote`."""

    def __init__(self, machine: Clock | None = None, monotonic: Callable[[], int] = _monotonic_ns) -> None:
        self._machine = machine or SystemClock()
        self._monotonic = monotonic
        self._lock = threading.Condition()
        self._node_id = self._instance = 0
        self._wake: Callable[[], None] = lambda: None

        self._own = self._sample().origin
        """The origin of the machine's clock since its last jump."""
        self._origin = self._own
        """Of the time in use."""
        self._trusted_origin = self._own
        """Of the time that other nodes have confirmed last, or of the time at the start."""
        self._offset = 0
        self._is_confirmed = False

        self._live_node_ids: list[int] | None = None
        """None before the first snapshot."""
        self._is_live = self._is_witness = False
        self._witnesses: list[int] = []
        """Without this node."""
        self._readings: dict[int, Reading] = {}
        self._in_doubt: set[int] = set()
        self._unheard_since_jump: set[int] = set()
        """Their readings still count. But the jump may have been right, if the monotonic clock had stood still."""
        self._question = _Question(0, 0)
        self._pause = 0
        self._ask_at: int | None = None
        """When the next question is due, by the monotonic clock. None if none is needed."""
        self._seen_questions: dict[int, _QuestionId] = {}
        self._answered_revision = 0

    # --- The time

    def now(self) -> int:
        """Nanoseconds since 1970."""
        with self._lock:
            sample = self._look()
            return sample.time if self._origin == self._own else sample.monotonic + self._origin

    def version_time(self) -> int:
        """Like `now`, but a node that is alone does not follow its clock back behind the time that it has trusted."""
        with self._lock:
            now = self.now()
            if self._witnesses or self._own >= self._trusted_origin:
                return now
            return max(now, self._monotonic() + self._trusted_origin)

    def wait_until_checked(self, timeout: float) -> bool:
        """Waits for the witnesses, if there are enough of them to outvote this node. Returns False on a timeout."""

        def is_checked() -> bool:
            return len(self._witnesses) < 2 or self._is_confirmed or not self._lacks_readings()

        with self._lock:
            return self._lock.wait_for(is_checked, timeout)

    def _sample(self) -> _Sample:
        while True:
            before, now, after = self._monotonic(), self._machine.now(), self._monotonic()
            if after - before <= _MAX_SAMPLE_TIME:  # otherwise a pause of this thread would look like a jump
                return _Sample(now, after)

    def _look(self) -> _Sample:
        """Reads the machine's clock, and decides again if it has jumped."""
        sample = self._sample()
        if abs(sample.origin - self._own) > MIN_JUMP:
            self._own = sample.origin
            self._unheard_since_jump = set(self._witnesses)
            self._forget_pause()
            if not self._witnesses:
                self._origin = self._own
            self._decide(sample.monotonic)
            self._wake()
        return sample

    # --- For the heartbeat

    def attach(self, node_id: int, instance: int, wake: Callable[[], None]) -> None:
        """``wake`` is called under a lock when `make_report` has news."""
        with self._lock:
            self._node_id, self._instance, self._wake = node_id, instance, wake

    def make_report(self) -> ClockReport:
        """For the next liveness record, whose clock must be read after this call."""
        with self._lock:
            now = self._look().monotonic
            if self._ask_at is not None and now >= self._ask_at:
                self._question = _Question(self._question.number + 1, now)
                self._pause = min(max(2 * self._pause, _FIRST_PAUSE), _LONGEST_PAUSE)
                self._ask_at = self._choose_time_to_ask(now)
            return ClockReport(
                question=self._question.number,
                answered_revision=self._answered_revision,
                offset=self._offset,
                is_corrected=self._origin != self._own,
            )

    def seconds_until_question(self) -> float:
        """When `make_report` must be called again."""
        with self._lock:
            return math.inf if self._ask_at is None else (self._ask_at - self._monotonic()) / SECOND

    def observe(self, publication: Publication) -> None:
        """Takes the questions and answers from a new snapshot. Runs in the store's thread."""
        snapshot = publication.snapshot
        node_ids = [int(change.ref[1][0]) for change in publication.changes if change.ref[0] is RecordKind.LIVENESS]
        if self._live_node_ids is None:
            node_ids = list(snapshot.tables.liveness)
        if not node_ids:
            return
        records = [record for node_id in node_ids if (record := snapshot.liveness(node_id)) is not None]
        with self._lock:
            now = self._look().monotonic
            before = self._answered_revision, self._offset, self._ask_at
            self._note_live_nodes(snapshot)
            for record in sorted(records, key=attrgetter("mod_revision")):
                self._note_question(record)
                if record.node_id in self._witnesses:
                    self._note_clock(record, now)
            self._decide(now)
            if before != (self._answered_revision, self._offset, self._ask_at):
                self._wake()

    def _note_live_nodes(self, snapshot: Snapshot) -> None:
        self._live_node_ids = sorted(snapshot.tables.liveness)
        records = map(snapshot.liveness, self._live_node_ids)
        able = (record.node_id for record in records if record is not None and record.clock_report is not None)
        chosen = list(islice(able, WITNESSES))
        others = [node_id for node_id in chosen if node_id != self._node_id]
        if others != self._witnesses:
            self._forget_pause()
        own_record = snapshot.liveness(self._node_id)
        self._is_live = own_record is not None and own_record.instance == self._instance
        self._is_witness, self._witnesses = self._node_id in chosen, others

    def _note_question(self, record: Liveness) -> None:
        if record.clock_report is None:
            return
        question = _QuestionId(record.instance, record.clock_report.question)
        if not question.number or self._seen_questions.get(record.node_id) == question:
            return
        self._seen_questions[record.node_id] = question
        if question == (self._instance, self._question.number):
            self._question.revision = record.mod_revision
        elif self._is_witness and record.node_id != self._node_id:
            self._answered_revision = record.mod_revision

    def _note_clock(self, record: Liveness, now: int) -> None:
        assert record.clock_report is not None
        question, known = self._question, self._readings.get(record.node_id)
        self._unheard_since_jump.discard(record.node_id)
        earliest = record.clock - now
        is_answer = 0 < question.revision <= record.clock_report.answered_revision < record.mod_revision
        if known is not None and known.low - MAX_DRIFT <= earliest <= known.high + MAX_DRIFT:
            self._in_doubt.discard(record.node_id)
        elif is_answer and now - question.asked_at <= MAX_ROUND_TRIP:
            self._readings[record.node_id] = Reading(earliest, record.clock - question.asked_at)
            self._in_doubt.discard(record.node_id)
        else:
            self._in_doubt.add(record.node_id)

    # --- The decision

    def _valid_readings(self) -> list[Reading]:
        trusted = (node_id for node_id in self._witnesses if node_id not in self._in_doubt)
        return [self._readings[node_id] for node_id in trusted if node_id in self._readings]

    def _lacks_readings(self) -> bool:
        return len(self._valid_readings()) < len(self._witnesses)

    def _decide(self, now: int) -> None:
        readings = self._valid_readings()
        # A node that is left alone keeps its correction: its clock is still the one that was found wrong.
        expects_more = self._lacks_readings() or not self._witnesses
        self._origin = choose_origin(self._own, self._origin, readings, expects_more=expects_more)
        self._is_confirmed = find_majority(self._own, readings) is not None
        if self._is_confirmed:
            self._trusted_origin = self._origin
        self._set_offset(self._find_offset(readings))
        self._schedule_question(readings, now)
        self._lock.notify_all()

    def _find_offset(self, readings: list[Reading]) -> int:
        if self._origin != self._own:
            return self._own - self._origin
        if self._is_confirmed or not self._witnesses:
            return 0
        if self._lacks_readings():
            return self._offset
        return self._own - median_low(reading.middle for reading in readings)

    def _set_offset(self, offset: int) -> None:
        if offset and not self._offset:
            log.warning("the clock of node %d differs from other nodes by %+.1f s", self._node_id, offset / SECOND)
        if self._offset and not offset:
            log.info("no other node contradicts the clock of node %d any more", self._node_id)
        self._offset = offset

    # --- When to ask

    def _schedule_question(self, readings: list[Reading], now: int) -> None:
        confirming = sum(reading.confirms(self._own) for reading in readings)
        is_unsure = self._lacks_readings() or not self._unheard_since_jump.isdisjoint(self._witnesses)
        needs_readings = is_unsure and 2 * confirming < len(self._witnesses)
        if not (needs_readings and self._is_live):
            self._forget_pause()
        elif self._ask_at is None:
            self._ask_at = self._choose_time_to_ask(now)

    def _choose_time_to_ask(self, now: int) -> int:
        """A slow etcd puts the readings of all nodes in doubt at once. Their questions must not slow it further."""
        earliest, live = now + self._pause, self._live_node_ids or []
        is_urgent = not self._readings or self._origin != self._own
        if is_urgent or not agents_take_turns(live):
            return earliest
        return earliest + time_until_turn(live, self._node_id, earliest + self._origin)

    def _forget_pause(self) -> None:
        self._pause, self._ask_at = 0, None
