"""`ClockQuestions`: when a node asks the witnesses for their clocks.

A question and its answers are six writes that every cache receives. If nodes asked again because etcd is slow, they
would make it slower, and all their answers would be late. So a node that gets no prompt answer stays quiet for long,
unless even the late answers show that its clock is wrong.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from etcdmeta.model.clock_vote import Reading
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import MINUTE, SECOND
from etcdmeta.model.entities import Liveness

MAX_ROUND_TRIP = SECOND


class _Pauses(NamedTuple):
    """The time from a question without prompt answers to the next one. It doubles with each of them."""

    first: int
    longest: int


_WITH_WRONG_CLOCK = _Pauses(first=SECOND, longest=MINUTE)
_ON_SLOW_ETCD = _Pauses(first=30 * SECOND, longest=5 * MINUTE)


@dataclass(slots=True)
class _Question:
    number: int
    asked_at: int
    revision: int = 0
    """0 until the cache shows the question."""
    awaited: set[int] = field(default_factory=set)
    """The witnesses of that revision that have not answered yet."""
    answers: dict[int, Reading] = field(default_factory=dict)
    has_late_answer: bool = False


class Asker(NamedTuple):
    """What the time of a question depends on. ``own``, ``origin``: of the machine's clock, and of the time in use."""

    node_id: int
    size: ClusterSize
    witnesses: Collection[int]
    own: int
    origin: int
    was_confirmed: bool


class ClockQuestions:
    """The questions of one node. Times are nanoseconds of the monotonic clock. Not thread-safe."""

    def __init__(self) -> None:
        self.due_at: int | None = None
        """When to ask next. None if no question is needed."""
        self.has_jumped = False
        """Since the last question."""
        self._last = _Question(0, 0)
        self._repetitions = 0
        self._needed_since: int | None = None
        self._earliest: int | None = None
        """The time from which `due_at` is the node's next turn."""

    @property
    def number(self) -> int:
        """Of the last question. 0 before the first."""
        return self._last.number

    @property
    def answers(self) -> Mapping[int, Reading]:
        """To the last question, by witness. A late one is too wide to confirm a time, but it can rule one out."""
        return self._last.answers

    def ask(self, now: int) -> None:
        """The next liveness record will have a new question."""
        is_repetition = self._needed_since is not None and not self.has_jumped
        self._repetitions = self._repetitions + 1 if is_repetition else 0
        self._last = _Question(self._last.number + 1, now)
        self.has_jumped = False
        self._needed_since = now
        self.due_at = self._earliest = None

    def note_jump(self) -> None:
        """The next question does not wait. Earlier answers do not tell whether the jump was right."""
        self.has_jumped = True
        self._last.answers.clear()

    def note_delivery(self, revision: int, witnesses: Collection[int]) -> None:
        """The cache shows the last question."""
        self._last.revision, self._last.awaited = revision, set(witnesses)

    def take_answer(self, record: Liveness, now: int) -> Reading | None:
        """The reading from a witness's record, if that is a prompt answer to the last question."""
        question = self._last
        assert record.clock_report is not None
        is_answer = 0 < question.revision <= record.clock_report.answered_revision < record.mod_revision
        if not is_answer:
            return None
        reading = Reading(record.clock - now, record.clock - question.asked_at)
        question.answers.setdefault(record.node_id, reading)
        is_prompt = now - question.asked_at <= MAX_ROUND_TRIP
        if record.node_id in question.awaited and not is_prompt:
            question.has_late_answer = True
        question.awaited.discard(record.node_id)
        return reading if is_prompt else None

    def cancel(self) -> None:
        """No question is needed, not even because of a jump."""
        self.has_jumped = False
        self.due_at = self._earliest = self._needed_since = None

    def schedule(self, asker: Asker, now: int) -> None:
        """A question is needed. Sets `due_at`."""
        if self._needed_since is None:
            self._needed_since = now
        if self.has_jumped:
            self.due_at = self._needed_since
            return
        pauses = self._choose_pauses(asker)
        earliest = max(self._needed_since, self._last.asked_at + self._find_pause(pauses, asker.size))
        if earliest == self._earliest:
            return  # Nodes that come and go must not move the turn.
        is_routine = asker.was_confirmed or pauses is _ON_SLOW_ETCD
        turn = asker.size.time_until_liveness_turn(asker.node_id, earliest + asker.origin, is_soon=not is_routine)
        self._earliest = earliest
        self.due_at = earliest + turn

    def _choose_pauses(self, asker: Asker) -> _Pauses | None:
        """None if the witnesses have answered the last question promptly."""
        question = self._last
        is_open = not question.revision or not question.awaited.isdisjoint(asker.witnesses)
        if not question.number or not (is_open or question.has_late_answer):
            return None
        if asker.origin != asker.own and not is_open and not asker.size.avoids_clock_questions:
            return _WITH_WRONG_CLOCK  # The answers were too late to choose between the two times.
        agreeing = sum(answer.confirms(asker.own) for answer in question.answers.values())
        return _WITH_WRONG_CLOCK if 2 * agreeing < len(question.answers) else _ON_SLOW_ETCD

    def _find_pause(self, pauses: _Pauses | None, size: ClusterSize) -> int:
        if pauses is None:
            return 0
        pause = min(pauses.first << self._repetitions, pauses.longest)
        return max(pause, size.question_pause) if pauses is _ON_SLOW_ETCD else pause
