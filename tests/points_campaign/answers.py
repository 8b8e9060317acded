"""Judges the answers to reads, selections and counts, for this campaign and for the simulation."""

import json
import time
from abc import ABC, abstractmethod
from collections import Counter
from http import HTTPStatus

from tests.points_campaign.availability import Availability
from tests.points_campaign.clients import Outcome
from tests.points_campaign.fates import Fates
from tests.points_campaign.questions import find_wrong_groups, parse_point

READ_TIMEOUT_SECONDS = 10.0


class AnswerChecker(ABC):
    """Points are lines. A finding stays, even if a later copy fills the hole."""

    def __init__(self, availability=None):
        self.availability = availability or Availability()
        self.findings = []
        self.figures = Counter()
        self.injuries = []
        self.fates = Fates()

    @abstractmethod
    def list_acknowledged(self):
        """Returns a set that later writes do not change."""

    @abstractmethod
    def list_sent(self):
        """Call it after reading the points, because the writers continue."""

    def find_unanswered(self):
        """Call it when the faults end. Nodes that refuse everything would break no other rule."""
        return [
            f"no {kind} were answered during the faults" for kind in ("selections", "counts") if not self.figures[kind]
        ]

    def find_idle_deletions(self):
        """Like `find_unanswered`, for a round with the lane ``delete``."""
        if not self.fates.list_deleted(before=time.monotonic()):
            return ["no deletion of a point was acknowledged"]
        if not self.figures["points on deleted keys"]:
            return ["no write to a deleted key was acknowledged"]
        return []

    def check_read(self, client, dice=None, timeout=READ_TIMEOUT_SECONDS):
        """Reads all points through a client, or with ``dice`` those of some time range. The read may be refused."""
        began, expected, span = time.monotonic(), self.list_acknowledged(), None
        if dice is not None and expected:
            span = start, end = sorted(dice.choices([_time_of(point) for point in expected], k=2))
            expected = {point for point in expected if start <= _time_of(point) < end}
        asked_at = time.time()
        answer = client.read(span, timeout)
        self.availability.record(client, answer, asked_at, is_write=False)
        self.figures["reads" if answer.outcome is Outcome.OK else "refused reads"] += 1
        if answer.outcome is Outcome.OK:
            name = f"a read of {span or 'all times'} through {client.name}"
            self.judge_read(name, answer.text.splitlines(), expected, began)
        return answer

    def check_selection(self, client, selection, timeout=READ_TIMEOUT_SECONDS):
        began, expected = time.monotonic(), selection.filter(self.list_acknowledged())
        name = f"a read of {selection.parameters} through {client.name}"
        answer = client.select(selection, timeout)
        self.record_answer("selections", name, answer)
        if answer.outcome is Outcome.OK:
            self._judge_selected(name, selection, answer.text.splitlines(), expected, began)
        return answer

    def check_count(self, client, count, timeout=READ_TIMEOUT_SECONDS):
        began, expected = time.monotonic(), self.list_acknowledged()
        name = f"a count of {count.parameters} through {client.name}"
        answer = client.count(count, timeout)
        self.record_answer("counts", name, answer)
        if answer.outcome is Outcome.OK:
            bounds = count.find_bounds(self._find_required(expected, began), self._find_allowed(began))
            self.figures["counted points"] += sum(each.min_count for each in bounds.values())
            exact = [each for each in bounds.values() if each.min_count == each.max_count]
            self.figures["exactly counted points"] += sum(each.min_count for each in exact)
            if wrong := list(find_wrong_groups(json.loads(answer.text), bounds)):
                self.findings.append(f"{name} has {len(wrong):,} wrong groups, such as: {min(wrong)}")
        return answer

    def check_changed_series(self, client, selection, dice):  # noqa: B027 - only the simulation has further checks
        """A lane calls it right after it has deleted the selected points, or has truncated their group."""

    def record_answer(self, kind, name, answer):
        self.figures[kind if answer.outcome is Outcome.OK else f"refused {kind}"] += 1
        if answer.status not in (None, HTTPStatus.SERVICE_UNAVAILABLE):
            self.findings.append(f"{name} is valid, but gets a refusal that no client would retry: {answer.text}")

    def judge_read(self, name, lines, expected, began):
        """``expected``: what was acknowledged at ``began``, when the read began."""
        found, sent = set(lines), self.list_sent()
        self._check_sent(found - sent, name)
        keys = Counter(parse_point(line).key for line in lines if line in sent)
        if repeated := [key for key, count in keys.items() if count > 1]:
            self.findings.append(f"{name} has {len(repeated):,} keys more than once, such as: {min(repeated)}")
        if returned := found & self._find_forbidden(began):
            self.findings.append(f"{name} has {len(returned):,} deleted points, such as: {min(returned)}")
        lacking = expected - found - self.fates.list_released()
        excused = self._find_excused(lacking, began)
        self.figures["excused reads"] += bool(excused)
        if lacking := lacking - excused:
            self.findings.append(f"{name} lacks {len(lacking):,} acknowledged points, such as: {min(lacking)}")

    def _judge_selected(self, name, selection, lines, expected, began):
        self.judge_read(name, lines, expected, began)
        valid = self.list_sent().intersection(lines)
        if others := valid - selection.filter(valid):
            self.findings.append(f"{name} has {len(others):,} points that are not selected, such as: {min(others)}")

    def _find_required(self, expected, began):
        return expected - self.fates.list_released() - self._find_excused(expected, began)

    def _find_allowed(self, began):
        return self.list_sent() - self._find_forbidden(began)

    def _find_forbidden(self, began):
        deleted = self.fates.list_deleted(before=began)
        return deleted - self._find_excused(deleted, began)

    def _find_excused(self, points, began):
        return set().union(*(injury.find_excused(points) for injury in self.list_injuries_since(began)))

    def list_injuries_since(self, moment):
        return [injury for injury in self.injuries if injury.ended_at >= moment]

    def _check_sent(self, invented, where):
        """No point is sent twice, so a wrong value is a point that nobody has sent, too."""
        if invented:
            self.figures["wrong"] += len(invented)
            self.findings.append(f"{where} has {len(invented):,} points that nobody sent, such as: {min(invented)!r}")


def _time_of(point):
    return int(point.rpartition(" ")[2])
