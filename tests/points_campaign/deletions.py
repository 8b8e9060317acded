"""The lane ``delete``: points in the shards of the other load are written, deleted, and written again."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from tests.points_campaign.clients import Outcome
from tests.points_campaign.fates import Conditions, KeyHistory, keys_of
from tests.points_campaign.questions import Count, Selection, parse_point
from tests.points_campaign.remains import FIRST_VALUE

_AGES = (2 * DAY, DAY, 0)
"""Those of the steady writers."""
_TIMES_PER_AGE = 3
_DELETIONS_PER_EPISODE = 3
_CLOCK_ERROR = HOUR
"""It outlasts a round. A node would pass a deletion that is only seconds ahead, with the versions of all its writes."""
_RETRY_SECONDS = 1.0


class Deletion(NamedTuple):
    statement: str
    selection: Selection


class Keys:
    """Those of one episode. One name is the prefix of another, and the times of an age are 1 ns apart.

    ``unused_time``: nobody else writes just after it, or whole days before.
    """

    def __init__(self, number, unused_time):
        self.number = number
        self.measurements = f"gone{number}", f"gone{number}x"
        self.hosts = f"d{number}", f"d{number}x", f"d{number}y"
        self._starts = [unused_time - age for age in _AGES]
        self._times = [start + offset for start in self._starts for offset in range(_TIMES_PER_AGE)]
        self._times.append(time.time_ns())  # After a truncation, only this one is in the hot group.

    def make_points(self, values, dice):
        """For two thirds of the keys, so that some deleted keys stay empty."""
        keys = list(itertools.product(self.measurements, self.hosts, self._times))
        chosen = dice.sample(keys, 2 * len(keys) // 3)
        return {f"{measurement},host={host} n={next(values)}i {at}" for measurement, host, at in chosen}

    def draw_deletion(self, dice):
        measurement, host = dice.choice(self.measurements), dice.choice(self.hosts)
        start, end = sorted(dice.sample(self._times, 2))
        first = dice.choice(self._starts)
        of_host, in_range = f"host = '{host}'", f"time >= {start} AND time < {end}"
        bounded = {
            f"DELETE WHERE {of_host} AND time >= {start}": Selection(hosts=(host,), start=start),
            f"DELETE FROM {measurement} WHERE {in_range}": Selection(measurement, start=start, end=end),
            f"DELETE FROM {measurement} WHERE {of_host} AND {in_range}": Selection(
                measurement, hosts=(host,), start=start, end=end
            ),
            f"DELETE WHERE time > {first} AND time <= {first + 1}": Selection(start=first + 1, end=first + 2),
        }
        unbounded = {
            f"DROP SERIES WHERE {of_host}": Selection(hosts=(host,)),
            f"DROP MEASUREMENT {measurement}": Selection(measurement),
        }
        # The unbounded ones also mark a stopped owner of the cold shards, whose catch-up can hide a faulty healing.
        choices = unbounded if dice.random() < 0.2 else bounded
        return Deletion(*dice.choice(list(choices.items())))


class Deletions:
    """``clients``: those of the nodes, and then the threaded router. ``log``: a `PointLog`."""

    def __init__(self, stage, clients, log):
        self._stage, self._clients, self._log = stage, clients, log
        self._numbers = itertools.count(1)
        self._values = itertools.count(FIRST_VALUE)
        self._before_the_round = time.time_ns() - 10 * MINUTE

    def cause(self, dice):
        """Each episode has new keys, because one request without an answer leaves its keys uncertain for good."""
        number = next(self._numbers)
        keys = Keys(number, self._before_the_round + number * SECOND // 100)
        Episode(self._stage, self._clients, self._log, keys, self._values, dice).play()


class Episode:
    """A few writes and deletions of the same keys. The other readers check its points until the end of the round."""

    def __init__(self, stage, clients, log, keys, values, dice):
        self._stage, self._log, self._keys, self._values, self._dice = stage, log, keys, values, dice
        *self._nodes, self._router = clients
        self._checker = stage.checker
        self._history = KeyHistory(self._checker.fates, log)
        self._began = time.monotonic()
        self._has_wrong_router = keys.number % 3 == 1
        self._clock_errors = itertools.cycle((_CLOCK_ERROR, -_CLOCK_ERROR, 0) if self._has_wrong_router else (0,))
        self._deleted_keys = set()

    def play(self):
        self._write()
        for _ in range(_DELETIONS_PER_EPISODE):
            if self._stage.stopping.wait(self._dice.uniform(0, 3)):
                return
            deletion = self._keys.draw_deletion(self._dice)
            self._repeat_until_acknowledged(deletion)
            self._checker.check_changed_series(self._dice.choice(self._nodes), deletion.selection, self._dice)
            # The first of the two comes right after the acknowledgement.
            for step in self._dice.sample((self._check, self._write), 2):
                step()

    def _write(self):
        points = self._begin_write()
        self._end_write(points, *self._send_points(points))

    def _repeat_until_acknowledged(self, deletion):
        """The time is limited only after the last fault, because a deletion needs etcd and all its shards at once."""
        stage = self._stage
        while not self._try_to_delete(deletion):
            if stage.stopping.wait(_RETRY_SECONDS):
                failure = f"{deletion.statement} is not acknowledged"
                stage.wait_until(partial(self._delete, deletion), failure, _RETRY_SECONDS)
                return

    def _try_to_delete(self, deletion):
        if self._dice.random() < 0.8:
            return self._delete(deletion)
        points = self._begin_write()
        with ThreadPoolExecutor(1) as threads:
            writing = threads.submit(self._send_points, points)
            is_acknowledged = self._delete(deletion)
        self._end_write(points, *writing.result(), racing=deletion.selection.filter(points))
        return is_acknowledged

    def _delete(self, deletion):
        client = self._dice.choice(self._nodes)
        name = f"{deletion.statement} through {client.name}"
        self._history.begin_deletion(deletion.selection)
        began = time.time_ns()
        answer = client.delete(deletion)
        deleted = self._history.end_deletion(deletion.selection, answer.outcome, self._find_conditions())
        self._deleted_keys |= keys_of(deleted)
        self._checker.record_answer("deletions", name, answer)
        self._trace(name, began, answer, deleted)
        return answer.outcome is Outcome.OK

    def _begin_write(self):
        points = self._keys.make_points(self._values, self._dice)
        self._history.begin_write(points)
        return points

    def _send_points(self, points):
        """Returns the outcome, and whether the client has brought the versions."""
        client = self._dice.choice([*self._nodes, self._router])
        if error := next(self._clock_errors):
            client = self._router.with_clock_error(error)
        name = f"a write to {self._keys.measurements[0]} through {client.name}"
        began = time.time_ns()
        answer = self._log.offer(client, points)
        self._checker.record_answer("writes among deletions", name, answer)
        self._trace(name, began, answer, points)
        return answer.outcome, client not in self._nodes

    def _end_write(self, points, outcome, has_own_versions, racing=frozenset()):
        conditions = self._find_conditions()
        certain = self._history.end_write(points, outcome, conditions, racing, has_own_versions=has_own_versions)
        self._checker.figures["points on deleted keys"] += len(keys_of(certain) & self._deleted_keys)

    def _check(self):
        client, selection = self._dice.choice(self._nodes), Selection(hosts=self._keys.hosts, field="n")
        if self._dice.random() < 0.5:
            self._checker.check_selection(client, selection)
        else:
            self._checker.check_count(client, Count(selection))

    def _find_conditions(self):
        injuries = self._checker.list_injuries_since(self._began)
        return Conditions(
            are_clocks_right=self._stage.find_last_lead() < self._began and not self._has_wrong_router,
            are_copies_complete=not any(injury.may_lack_rows for injury in injuries),
        )

    def _trace(self, name, began, answer, points):
        """A search for the value in a finding then shows its write and its deletion."""
        values = " ".join(sorted(f"n={parse_point(point).number}i" for point in points))
        request = f"episode {self._keys.hosts[0]}: {name}, begun at {began}"
        self._log.note(f"{request}: {answer.outcome} {answer.text.strip()!r}; values [{values}]")
