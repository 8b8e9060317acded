"""`SmallDeletions`: writes and deletions of a few points in one group. Unlike episodes, any number may overlap."""

import itertools
import time

from etcdmeta.model.durations import HOUR, SECOND
from tests.points_campaign.clients import Outcome
from tests.points_campaign.deletions import Deletion
from tests.points_campaign.questions import Selection
from tests.simulation.listings import Listing

WRITE_SECONDS = 2
_FIRST_VALUE = 500_000


class SmallDeletions:
    """Each point has a time of its own, so none overwrites another. It lies before those of the earlier points."""

    def __init__(self, stage, cluster, clients):
        self._stage, self._cluster, self._checker, self._clients = stage, cluster, stage.checker, clients
        self._values = itertools.count(_FIRST_VALUE)
        self._own_slots = itertools.count(-1, -1)
        self._acknowledged = set()

    def write(self, copy, dice):
        self.write_into(self._find_shared_selection(copy), dice, dice.choice((0, 0, 0, 0, -HOUR, HOUR)))

    def delete(self, copy, dice):
        selection = self._find_shared_selection(copy)._replace(hosts=(f"s{dice.randrange(2)}",))
        options = {"timeout": dice.choice((0.5, 2)), "min_copies": dice.choice((self._checker.min_copies, None, 2))}
        self.delete_selected(selection, dice, dry_run=dice.random() < 0.2, **options)

    def write_into(self, selection, dice, clock_error=0, client=None):
        values = itertools.islice(self._values, 2)
        points = [f"{selection.measurement},host=s{value % 2} n={value}i {selection.end - value}" for value in values]
        client = (client or dice.choice(self._clients)).with_clock_error(clock_error)
        if self._checker.offer(client, points, timeout=WRITE_SECONDS).outcome is Outcome.OK:
            self._acknowledged.update(points)

    def delete_selected(self, selection, dice, dry_run=False, **options):
        checker, client = self._checker, dice.choice(self._clients)
        began, points = time.monotonic(), set() if dry_run else selection.filter(self._acknowledged)
        options.setdefault("min_copies", checker.min_copies)
        answer = client.delete(Deletion("", selection), dry_run=dry_run, **options)
        name = f"a {'dry run' if dry_run else 'deletion'} of {selection.parameters} through {client.name}"
        checker.record_answer("deletions", name, answer)
        checker.note(f"{name} since {began:.3f}: {answer.text or answer.outcome}; {' '.join(sorted(points))}")
        # Damage may hide a point whose version is ahead from the deletion's count.
        groups = [injury.group for injury in checker.list_injuries_since(began)]
        if answer.outcome is Outcome.OK and not any(group.start <= selection.start < group.end for group in groups):
            self._acknowledged -= points
            checker.fates.forbid(points)
            if points:
                checker.check_selection(client, selection)
                for each in dice.sample(self._clients, min(2, len(self._clients))):
                    checker.check_listing(each, Listing(selection))

    def make_own_selection(self, copy):
        return self._select(copy, next(self._own_slots))

    def _find_shared_selection(self, copy):
        """It changes every few seconds, or one tombstone that is ahead would refuse all later writes."""
        return self._select(copy, int(time.monotonic() / 6))

    def _select(self, copy, slot):
        start = self._cluster.find_group(copy.shard_id).start + HOUR + slot * SECOND
        return Selection(f"gone0.{slot}", start=start, end=start + SECOND)
