"""`Overwrites`: clients write, delete and read a few keys through all nodes. The nodes choose the versions."""

import itertools
import time

from etcdmeta.errors import ConcurrentDeletion, PointsRefused
from tests.points_campaign.clients import Outcome
from tests.points_campaign.deletions import Deletion
from tests.points_campaign.questions import Selection, parse_point
from tests.simulation.key_log import KeyLog
from tests.simulation.probes import require

_MEASUREMENT = "gone0"
_KEYS = 3
_FIRST_VALUE = 999_999
"""The values fall, because the greater one would win between equal versions."""
_TIMEOUT_SECONDS = 2


class Overwrites:
    """Any number of requests may overlap. Each concerns some ``keys``, which are `KeyLog` objects by host and time."""

    def __init__(self, checker):
        self._checker = checker
        self._hosts = (f"k{number}" for number in itertools.count(1))
        self._values = itertools.count(_FIRST_VALUE, -1)

    def make_keys(self, at):
        return {(next(self._hosts), at + offset): KeyLog() for offset in range(_KEYS)}

    def write(self, client, keys):
        points = {f"{_MEASUREMENT},host={host} n={next(self._values)}i {at}": log for (host, at), log in keys.items()}
        if not client.node.is_ready:
            return
        checker, began, causes = self._checker, time.monotonic(), []
        changes = {log: log.begin(point, began) for point, log in points.items()}
        checker.fates.release(points)
        answer = checker.offer(client, list(points), timeout=_TIMEOUT_SECONDS, on_failure=causes.append)
        checker.record_answer("overwrites", f"a write through {client.name}", answer)
        if answer.outcome is Outcome.OK:
            checker.note_replaceable(points)
            self._end(changes, began)
        if any(isinstance(cause, ConcurrentDeletion | PointsRefused) for cause in causes):
            may_refuse = any(log.has_deletion_since(began) or self._is_excused(log, began) for log in changes)
            require(may_refuse, f"an earlier deletion refuses a write through {client.name}: {min(points)}")

    def delete(self, client, keys):
        if not client.node.is_ready:
            return
        checker, began, selection = self._checker, time.monotonic(), _select(keys)
        changes = {log: log.begin(None, began) for log in keys.values()}
        answer = client.delete(Deletion("", selection), timeout=_TIMEOUT_SECONDS, min_copies=checker.min_copies)
        name = f"a deletion of the keys {' '.join(selection.hosts)} through {client.name}"
        checker.record_answer("deletions", name, answer)
        checker.note(f"{name} since {began:.3f}: {answer.text or answer.outcome}")
        if answer.outcome is Outcome.OK:
            self._end(changes, began)

    def read(self, client, keys):
        checker, began = self._checker, time.monotonic()
        answer = checker.check_selection(client, _select(keys))
        if answer.outcome is not Outcome.OK:
            return
        found = {parse_point(line).host: line for line in answer.text.splitlines()}
        for (host, _), log in keys.items():
            allowed = log.find_allowed(began, lost=checker.given_up)
            if self._is_excused(log, began):
                checker.figures["excused reads"] += found.get(host) not in allowed
                continue
            checker.figures.update({"judged keys": 1, "keys with one answer": int(len(allowed) == 1)})
            has = f"a read of the key {host} through {client.name} since {began:.3f} has {_name(found.get(host))}"
            require(found.get(host) in allowed, f"{has}, but must have {' or '.join(sorted(map(_name, allowed)))}")

    def _end(self, changes, began):
        for log, change in changes.items():
            change.ended, change.is_excused = time.monotonic(), self._is_excused(log, began)

    def _is_excused(self, log, began):
        points = log.list_points()
        return any(injury.find_excused(points) for injury in self._checker.list_injuries_since(began))


def _select(keys):
    hosts, times = zip(*keys, strict=True)
    return Selection(_MEASUREMENT, hosts=hosts, start=min(times), end=max(times) + 1)


def _name(point):
    return "no value" if point is None else f"n={parse_point(point).number}i"
