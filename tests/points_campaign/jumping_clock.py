"""The lane ``clock``: the wall clock of one node jumps and returns, while all nodes overwrite each other's points."""

import itertools
import math
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from etcdmeta.demo.writer import SERIES
from etcdmeta.model.durations import DAY, HOUR, MINUTE, SECOND
from tests.rigs.wall_clock import set_clock_error

_SMALL_ERROR = 4 * SECOND // 5
"""The other nodes do not correct this one."""
_WAVES = 3
_ERRORS = (DAY, -DAY, 3 * HOUR, -3 * HOUR)


class Key(NamedTuple):
    series: str
    time: int

    @property
    def earlier(self):
        """It has the greater value, which would win if the versions were equal."""
        return f"{self.series} n=2i {self.time}"

    @property
    def later(self):
        return f"{self.series} n=1i {self.time}"


class Overwrites:
    """Each wave overwrites the keys of the wave before, and writes a new key for each pair of clients."""

    def __init__(self, clients, log, dice):
        self._clients, self._log, self._dice = clients, log, dice
        self._waiting = {client: [] for client in clients}
        """The keys whose earlier value is acknowledged, by the client that will overwrite them."""

    def send_wave(self, moment):
        """Returns the later values that were acknowledged. ``moment`` becomes a tag, so that a finding shows it."""
        due, self._waiting = self._waiting, {client: [] for client in self._clients}
        new = {first: {second: self._make_key(first, second, moment) for second in due} for first in due}

        def send(client):
            points = [key.later for key in due[client]] + [key.earlier for key in new[client].values()]
            return self._log.send(client, points)

        with ThreadPoolExecutor(len(due)) as threads:
            acknowledged = list(itertools.compress(due, threads.map(send, due)))
        for first in acknowledged:
            for second, key in new[first].items():
                self._waiting[second].append(key)
        return [key.later for client in acknowledged for key in due[client]]

    def _make_key(self, first, second, moment):
        first, second = (client.name.replace(" ", "-") for client in (first, second))
        tags = f"first={first},host=h{self._dice.randrange(SERIES)},second={second},written={moment}"
        return Key(f"overwritten,{tags}", time.time_ns())


class JumpingClock:
    """``clients``: those of the nodes, and then a router. That one is left out, because it brings its own versions.

    ``log``: a `PointLog`. It gets only the later values, so the checker expects those in all copies and reads.
    """

    def __init__(self, stage, clients, log):
        self._stage, self._log = stage, log
        *self._clients, _ = clients
        self._errors = itertools.cycle(_ERRORS)

    def cause(self, dice):
        stage, node, error = self._stage, dice.choice(self._stage.nodes), next(self._errors)
        overwrites = Overwrites(self._clients, self._log, dice)
        # Only a running node can report its clock.
        with stage.holding(node):
            if stage.stopping.is_set():
                return
            overwrites.send_wave("before-the-jump")
            stage.count("jumping clock", f"node {node.id}, by {error // MINUTE:+} min")
            stage.find_last_lead = lambda: math.inf  # A shard keeps the time of a clock that was ahead.
            with stage.availability.fault("wrong clock"):
                try:
                    self._overwrite_with_error(overwrites, "during-the-step", node, _SMALL_ERROR)
                    self._overwrite_with_error(overwrites, "during-the-jump", node, error)
                    self._wait_for_report(node, error)
                finally:
                    set_clock_error(node.folder, 0)
            self._overwrite_with_error(overwrites, "after-the-jump", node, 0)
            self._wait_for_report(node, 0)

    def _overwrite_with_error(self, overwrites, moment, node, error):
        set_clock_error(node.folder, error)
        for _ in range(_WAVES):
            later = overwrites.send_wave(moment)
            self._log.expect(later)
            self._stage.counts["overwrites that must win"] += len(later)

    def _wait_for_report(self, node, error):
        """The screens take the offset from there. A node that still reports one must not meet the next jump."""

        def is_reported():
            record = self._stage.store.read_consistent().liveness(node.id)
            return record is not None and abs(record.clock_report.offset - error) < MINUTE

        self._stage.wait_until(is_reported, f"node {node.id} does not report a clock offset of {error // MINUTE} min")
