"""`ClusterClock`: the time of an agent. It is that of the machine, unless the clocks of other nodes contradict it.

The rules are in "Wrong clocks" in schemas/README.md. A clock in a liveness record says little by itself, because the
record may have been on its way for any time. So a node asks through its own record, a few *witnesses* answer through
theirs, and only a prompt answer gives a reading. Later records merely show whether that reading still holds. While it
does, nobody asks, so an idle cluster writes nothing for this.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from itertools import islice
from operator import attrgetter
from statistics import median_low
from typing import NamedTuple

from etcdmeta.agent.clock_questions import Asker, ClockQuestions
from etcdmeta.model.clock_vote import TOLERANCE, Reading, choose_origin, find_majority
from etcdmeta.model.cluster_size import WITNESSES, ClusterSize
from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.entities import ClockReport, Liveness
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store.listeners import Publication
from etcdmeta.store.operations import Clock, SystemClock

log = logging.getLogger("etcdmeta.agent")

MAX_DRIFT = SECOND // 2
"""A reading is in doubt while the witness's newest record is further from it than this."""
MIN_JUMP = SECOND // 10
_MAX_SAMPLE_TIME = MIN_JUMP // 10
_PATIENCE_WITH_LATE_RECORDS = 4 * MINUTE
"""In a large cluster. It is a little less than the time between two reports of an idle witness."""


def _monotonic_ns() -> int:
    """On Linux it also counts while the machine is suspended, which would otherwise look like a jump of its clock."""
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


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
        """Whether the present readings have a majority."""
        self._was_own_confirmed = False
        """Whether the last majority was for the machine's clock, and that has not jumped or been contradicted since."""
        self._was_compared = False
        """Whether a witness has ever answered, or shown the machine's time. Until then, no time is better than that."""

        self._size = ClusterSize(())
        self._has_snapshot = self._is_live = self._is_witness = False
        self._witnesses: list[int] = []
        """Without this node."""
        self._readings: dict[int, Reading] = {}
        self._in_doubt: set[int] = set()
        self._matching: set[int] = set()
        """The witnesses of which a record has shown the machine's time, since that has last jumped."""
        self._behind_since: dict[int, int] = {}
        """Since when, by the monotonic clock, all records of a witness have been behind its reading."""
        self._unheard_since_jump: set[int] = set()
        """The witnesses that have not judged the last jump. Their readings still count. But the jump may have been
        right, if the monotonic clock had stood still."""
        self._questions = ClockQuestions()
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
            has_majority = self._is_confirmed or self._was_own_confirmed
            return len(self._witnesses) < 2 or has_majority or not self._lacks_readings()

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
            self._was_own_confirmed, self._matching = False, set()
            # If the monotonic clock has stood still, no record of a former witness would show that.
            self._in_doubt.update(self._readings.keys() - self._witnesses)
            self._questions.note_jump()
            if not self._witnesses:
                self._origin = self._own
            elif not self._was_compared:
                self._trust_machine()
            self._decide(sample.monotonic)
            self._wake()
        return sample

    def _trust_machine(self) -> None:
        self._origin = self._trusted_origin = self._own
        self._set_offset(0)

    # --- For the heartbeat

    def attach(self, node_id: int, instance: int, wake: Callable[[], None]) -> None:
        """``wake`` is called under a lock when `make_report` has news."""
        with self._lock:
            self._node_id, self._instance, self._wake = node_id, instance, wake

    @property
    def is_witness(self) -> bool:
        return self._is_witness

    def ask_with_first_record(self) -> None:
        """Call this before each attempt to create the liveness key. A question in that record costs no write."""
        with self._lock:
            now = self._look().monotonic
            if not self._was_own_confirmed:
                self._questions.cancel()
                self._questions.ask(now)

    def make_report(self) -> ClockReport:
        """For the next liveness record, whose clock must be read after this call."""
        with self._lock:
            now = self._look().monotonic
            if self._questions.due_at is not None and now >= self._questions.due_at:
                self._questions.ask(now)
                self._schedule_question(now)
            return ClockReport(
                question=self._questions.number,
                answered_revision=self._answered_revision,
                offset=self._offset,
                is_corrected=self._origin != self._own,
            )

    def seconds_until_question(self) -> float:
        """When `make_report` must be called again."""
        with self._lock:
            due_at = self._questions.due_at
            return math.inf if due_at is None else (due_at - self._monotonic()) / SECOND

    def observe(self, publication: Publication) -> None:
        """Takes the questions and answers from a new snapshot. Runs in the store's thread."""
        snapshot = publication.snapshot
        node_ids = publication.find_liveness_changes() if self._has_snapshot else snapshot.tables.live_node_ids
        self._has_snapshot = True
        if not node_ids:
            return
        records = [record for node_id in node_ids if (record := snapshot.liveness(node_id)) is not None]
        with self._lock:
            now = self._look().monotonic
            before = self._summarise_for_heartbeat()
            self._note_live_nodes(snapshot)
            for record in sorted(records, key=attrgetter("mod_revision")):
                self._note_question(record)
                if record.node_id in self._witnesses and record.clock:
                    self._note_clock(record, now)
            self._decide(now)
            if before != self._summarise_for_heartbeat():
                self._wake()

    def _summarise_for_heartbeat(self) -> object:
        return self._answered_revision, self._offset, self._questions.due_at, self._is_witness

    def _note_live_nodes(self, snapshot: Snapshot) -> None:
        self._size = ClusterSize.of(snapshot)
        records = map(snapshot.liveness, snapshot.tables.live_node_ids)
        able = (record.node_id for record in records if record is not None and record.clock_report is not None)
        chosen = list(islice(able, WITNESSES))
        others = [node_id for node_id in chosen if node_id != self._node_id]
        own_record = snapshot.liveness(self._node_id)
        self._is_live = own_record is not None and own_record.instance == self._instance
        self._is_witness, self._witnesses = self._node_id in chosen, others
        if not self._is_patient():
            self._in_doubt.update(self._behind_since)

    def _note_question(self, record: Liveness) -> None:
        if record.clock_report is None:
            return
        question = _QuestionId(record.instance, record.clock_report.question)
        if not question.number or self._seen_questions.get(record.node_id) == question:
            return
        self._seen_questions[record.node_id] = question
        if question == (self._instance, self._questions.number):
            self._questions.note_delivery(record.mod_revision, self._witnesses)
        elif self._is_witness and record.node_id != self._node_id:
            self._answered_revision = record.mod_revision

    def _note_clock(self, record: Liveness, now: int) -> None:
        witness, earliest = record.node_id, record.clock - now
        behind_since = self._behind_since.pop(witness, now)
        answer = self._questions.take_answer(record, now)
        if answer is not None:
            self._readings.setdefault(witness, answer)
        if answer is not None or self._has_ruled_out_own(witness):
            self._unheard_since_jump.discard(witness)
        if abs(earliest - self._own) <= MAX_DRIFT:
            self._matching.add(witness)
        if witness in self._matching or witness in self._questions.answers:
            self._was_compared = True
        expected = self._find_expected(witness)
        if expected is not None and expected.low - MAX_DRIFT <= earliest <= expected.high + MAX_DRIFT:
            self._in_doubt.discard(witness)
        elif answer is not None:
            self._readings[witness] = answer
            self._in_doubt.discard(witness)
        elif expected is not None and self._seems_late(earliest, expected) and self._is_patient():
            # If the record is only late, it is late for all nodes. A drift would last.
            self._behind_since[witness] = behind_since
            if now - behind_since >= _PATIENCE_WITH_LATE_RECORDS:
                self._in_doubt.add(witness)
        else:
            self._in_doubt.add(witness)

    def _has_ruled_out_own(self, witness: int) -> bool:
        answer = self._questions.answers.get(witness)
        return answer is not None and not answer.confirms(self._own)

    def _seems_late(self, earliest: int, expected: Reading) -> bool:
        """Not if a witness that was ahead of this machine may have gone back to its time."""
        was_ahead = expected.low > self._own + TOLERANCE
        if was_ahead and earliest <= self._own + MAX_DRIFT:
            return False
        return earliest < expected.low

    def _is_patient(self) -> bool:
        """A cache that lacks the node's own key may be catching up after an outage, and then shows few live nodes."""
        return self._size.avoids_clock_questions or not self._is_live

    def _find_expected(self, witness: int) -> Reading | None:
        """What a witness's records should show. While they do, nobody asks it.

        A node whose clock was found right expects a new witness to agree. In a large cluster, a record that has agreed
        is reason enough, because after a slow start all nodes would otherwise ask again.
        """
        if witness in self._readings:
            return self._readings[witness]
        if self._offset:  # Only answers end a contradiction or a correction.
            return None
        has_agreed = witness in self._matching and self._size.avoids_clock_questions
        return Reading(self._own, self._own) if self._was_own_confirmed or has_agreed else None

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
            self._was_own_confirmed = self._origin == self._own
        elif self._was_jump_right():
            self._trust_machine()
        self._set_offset(self._find_offset(readings))
        if self._offset:
            self._was_own_confirmed = False
        self._schedule_question(now)
        self._lock.notify_all()

    def _was_jump_right(self) -> bool:
        """Whether most witnesses have ruled out the time in use, but not the machine's. Late answers count."""
        answers = (answer for node_id, answer in self._questions.answers.items() if node_id in self._witnesses)
        for_jump = sum(answer.confirms(self._own) and not answer.confirms(self._origin) for answer in answers)
        return 2 * for_jump > len(self._witnesses)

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

    def _schedule_question(self, now: int) -> None:
        if not (self._is_live and self._needs_readings()):
            self._questions.cancel()
            return
        asker = Asker(
            node_id=self._node_id,
            size=self._size,
            witnesses=self._witnesses,
            own=self._own,
            origin=self._origin,
            was_confirmed=self._was_own_confirmed,
        )
        self._questions.schedule(asker, now)

    def _needs_readings(self) -> bool:
        if self._is_witness and self._questions.has_jumped:
            return True  # The record with the question shows the other nodes that their readings are outdated.
        is_unsure = self._lacks_readings() or not self._unheard_since_jump.isdisjoint(self._witnesses)
        expected = (self._find_expected(witness) for witness in self._witnesses if witness not in self._in_doubt)
        agreeing = sum(reading.confirms(self._own) for reading in expected if reading is not None)
        return is_unsure and 2 * agreeing < len(self._witnesses)
