"""`ClientChecker`: judges the answers that simulated clients get, by what they have written."""

import time

from etcdmeta.model.times import MAX_TIME, MIN_TIME
from tests.points_campaign.answers import READ_TIMEOUT_SECONDS, AnswerChecker
from tests.points_campaign.clients import Outcome
from tests.points_campaign.questions import parse_point
from tests.simulation.listings import draw_listing, split_by_group
from tests.simulation.world.scheduler import scheduler
from tests.simulation.world.threads import spawn


class ClientChecker(AnswerChecker):
    """It is also the `PointLog` of all lanes. ``min_copies``: for the writes that name none."""

    def __init__(self, trace, min_copies):
        super().__init__()
        self.min_copies = min_copies
        self.findings = scheduler.findings
        self._trace = trace
        self._acknowledged, self._sent = set(), set()

    def list_acknowledged(self):
        return set(self._acknowledged)

    def list_sent(self):
        return self._sent

    # --- See `PointLog`

    def send(self, client, points):
        return self.offer(client, points).outcome is Outcome.OK

    def offer(self, client, points, **options):
        self._sent.update(points)
        began, known = scheduler.now, client.node.is_ready and client.node.snapshot
        min_copies = options.pop("min_copies", self.min_copies)
        # Leaving the argument out tests its default, too.
        answer = client.write("\n".join(points), **options, **({"min_copies": min_copies} if min_copies else {}))
        self.figures["writes" if answer.outcome is Outcome.OK else "failed writes"] += 1
        values = " ".join(f"n={parse_point(point).number}i" for point in points)
        name = f"write through {client.name} with min_copies={min_copies}"
        self.note(f"{name} since {began:.3f}: {answer.text or answer.outcome}; {values}")
        if answer.outcome is Outcome.OK:
            self._check_round(points, known, min_copies)
            if not client.brings_versions:
                self._check_versions(points, began)
        return answer

    def _check_round(self, points, known, min_copies):
        """For an acknowledged write. ``known``: the coordinator's snapshot before it."""

    def _check_versions(self, points, began):
        """For an acknowledged write with automatic versions."""

    def expect(self, points):
        self._acknowledged.update(points)

    def note(self, text):
        self._trace.note("client", text)

    # --- Lists, and first and last values

    def check_changed_series(self, client, selection, dice):
        """The lane does not wait, because its own next step must also come right after the change."""
        # Each group gets its own list, because a series that is gone from one of them mostly remains in another.
        for part in split_by_group(selection, self._sent):
            spawn("list", self.check_listing, client, draw_listing(part, dice))
        at_all_times = selection._replace(start=MIN_TIME, end=MAX_TIME)
        spawn("search", self.check_edge, client, at_all_times, dice.choice(("first", "last", "last")))

    def check_listing(self, client, listing):
        began, expected = time.monotonic(), self.list_acknowledged()
        name = f"a list of the {listing.only or 'series'} of {listing.selection.parameters} through {client.name}"
        answer = client.list_series(listing, READ_TIMEOUT_SECONDS)
        self.record_answer("lists", name, answer)
        if answer.outcome is not Outcome.OK:
            return answer
        names = answer.text.splitlines()
        if names != sorted(set(names)):
            self.findings.append(f"{name} is not sorted, or repeats a name: {names}")
        if lacking := listing.find_required(self._find_required(expected, began)).difference(names):
            self.findings.append(f"{name} lacks {len(lacking):,} acknowledged names, such as: {min(lacking)}")
        if others := set(names) - listing.find_allowed(self._find_allowed(began)):
            self.findings.append(f"{name} has {len(others):,} deleted or unselected names, such as: {min(others)}")
        return answer

    def check_edge(self, client, selection, edge):
        """``edge``: "first" or "last". The answer has all rows that the search has met."""
        began, expected = time.monotonic(), selection.filter(self.list_acknowledged())
        name = f"a search for the {edge} value of {selection.parameters} through {client.name}"
        answer = client.find(selection, edge, READ_TIMEOUT_SECONDS)
        self.record_answer("searches", name, answer)
        if answer.outcome is Outcome.OK:
            lines = answer.text.splitlines()
            decisive = _narrow_to_edge(selection, edge, lines).filter(expected)
            self._judge_selected(name, selection, lines, decisive, began)
        return answer


def _narrow_to_edge(selection, edge, found):
    """Returns the selection of the points that would beat the found ones, or tie with the best of them."""
    times = [parse_point(line).time for line in found]
    if not times:
        return selection
    if edge == "first":
        return selection._replace(end=min(times) + 1)
    return selection._replace(start=max(times))
