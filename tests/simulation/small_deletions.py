"""`SmallDeletions`: writes and deletions of a few points in one group. Unlike episodes, any number may overlap."""

import itertools
import time

from etcdmeta.model.durations import HOUR, SECOND
from tests.points_campaign.clients import Outcome
from tests.points_campaign.deletions import Deletion
from tests.points_campaign.questions import Selection
from tests.simulation.listings import Listing

_MEASUREMENT = "gone0"
_FIRST_VALUE = 500_000


class SmallDeletions:
    """Each point has a time of its own, so none overwrites another."""

    def __init__(self, stage, cluster, clients):
        self._stage, self._cluster, self._checker, self._clients = stage, cluster, stage.checker, clients
        self._values = itertools.count(_FIRST_VALUE)
        self._acknowledged = set()

    def write(self, copy, dice):
        start = self._find_start(copy)
        values = itertools.islice(self._values, 2)
        points = [f"{_MEASUREMENT},host=s{value % 2} n={value}i {start + value}" for value in values]
        client = dice.choice(self._clients).with_clock_error(dice.choice((0, 0, 0, 0, -HOUR, HOUR)))
        if self._checker.offer(client, points, timeout=2).outcome is Outcome.OK:
            self._acknowledged.update(points)

    def delete(self, copy, dice):
        checker, client, start = self._checker, dice.choice(self._clients), self._find_start(copy)
        selection = Selection(_MEASUREMENT, hosts=(f"s{dice.randrange(2)}",), start=start, end=start + SECOND)
        began, points = time.monotonic(), selection.filter(self._acknowledged)
        answer = client.delete(Deletion("", selection), timeout=dice.choice((0.5, 2)))
        name = f"a deletion of {selection.parameters} through {client.name}"
        checker.record_answer("deletions", name, answer)
        checker.note(f"{name} since {began:.3f}: {answer.text or answer.outcome}; {' '.join(sorted(points))}")
        # Damage may hide a point whose version is ahead from the deletion's count.
        if answer.outcome is Outcome.OK and not checker.list_injuries_since(began):
            self._acknowledged -= points
            checker.fates.forbid(points)
            if points:
                checker.check_selection(client, selection)
                checker.check_listing(client, Listing(selection))

    def _find_start(self, copy):
        """Each few seconds have other times, or one tombstone that is ahead would refuse all later writes."""
        return self._cluster.find_group(copy.shard_id).start + HOUR + int(time.monotonic() / 6) * SECOND
