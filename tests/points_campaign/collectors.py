"""The collectors: many writers of a few lines, which send at the same moments, so that the nodes join their writes.

Some requests must be refused, and some are abandoned. What must never be stored is in no log, so the checker finds it
as a point that nobody has sent.
"""

import itertools
import random
import re
import threading
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http import HTTPStatus

from etcdmeta.demo.writer import SERIES
from etcdmeta.model.durations import DAY, SECOND
from tests.points_campaign.clients import KeptConnection, Outcome

RETENTION = 30 * DAY
"""Of the database. All points of the other writers are far younger, also by a wrong clock."""
_COLLECTORS_PER_NODE = 12
_INTERVAL = 8 * SECOND // 10
"""Between two reports. Each check reads all points, so the rate must not grow with the speed of the machine."""
_MAX_NEW_POINTS = 3
_AGES = (0,) * 9 + (DAY,)
_ENDINGS = ("\n", "", "\n# a comment")
_BROKEN_LINES = ("no point", "small,host=h0 n=", 'small,host=h0 text="never closed', "small,host=h0\\")
"""Each ends its body. The last two would swallow the beginning of the next body, as a comment would."""


class Collectors:
    """``log``: a `PointLog`. ``findings``: the list of the checker."""

    def __init__(self, nodes, log, findings, seed):
        self._findings = findings
        values = itertools.count()
        self.all = [
            Collector(KeptConnection(node), log, findings, values, random.Random(f"{seed} collector {number}"))
            for number, node in enumerate(_COLLECTORS_PER_NODE * nodes)
        ]

    @property
    def figures(self):
        """Ask only while they are not running."""
        return sum((collector.figures for collector in self.all), Counter())

    @contextmanager
    def running(self):
        """Each has a thread, so that a silent node holds up only its own collectors."""
        stopping = threading.Event()
        with ThreadPoolExecutor(len(self.all)) as threads:
            try:
                for collector in self.all:
                    threads.submit(self._run, collector, stopping)
                yield
            finally:
                stopping.set()

    def find_idle(self, since):
        """Findings. Nodes that refuse all small writes would break no other rule."""
        if any(collector.acknowledged_at >= since for collector in self.all):
            return []
        return ["no write of a collector was acknowledged during the faults"]

    def _run(self, collector, stopping):
        try:
            with closing(collector.connection):
                while True:
                    now = time.time_ns()
                    moment = now - now % _INTERVAL + _INTERVAL
                    if stopping.wait((moment - now) / SECOND):
                        return
                    collector.report(moment)
        except Exception:  # noqa: BLE001 - the round must not go on without this collector
            self._findings.append(f"a collector has failed: {traceback.format_exc()}")


class Collector:
    """One thread at a time may use it. ``moment`` is the time of a report, and the same for all collectors."""

    def __init__(self, connection, log, findings, values, dice):
        self.connection = connection
        self.figures = Counter()
        self.acknowledged_at = 0.0
        self._log, self._findings, self._values, self._dice = log, findings, values, dice

    def report(self, moment):
        weights = {
            self.write_new_keys: 60,
            self.write_shared_key: 12,
            self.contest_a_key: 8,
            self.overwrite_own_line: 4,
            self.write_broken_line: 6,
            self.write_expired_point: 3,
            self.leave_before_the_answer: 5,
            self.leave_within_the_body: 2,
        }
        (send,) = self._dice.choices(list(weights), list(weights.values()))
        send(moment)

    # --- Valid requests

    def write_new_keys(self, _moment):
        self._write_valid(self._make_points())

    def write_shared_key(self, moment):
        """All send the same value. So it must be stored if one is acknowledged, whatever happens to the others."""
        self._write_valid([_make_shared_point(moment, value=1)])

    def contest_a_key(self, moment):
        """Each sends another value. Any of them may stay, but only one."""
        self._write_valid(self._make_points(), may_lose=[f"shared,host=contested n={next(self._values)}i {moment}"])

    def overwrite_own_line(self, _moment):
        """The later line of a request wins, although its value is the smaller one."""
        series, at = self._draw_series(), time.time_ns()
        self._write_valid([f"{series} n=1i {at}"], may_lose=[f"{series} n=2i {at}"])

    def _write_valid(self, points, may_lose=()):
        lines = [*may_lose, *points]
        self._log.allow(lines)
        answer = self.connection.write("\n".join(lines) + self._dice.choice(_ENDINGS))
        if answer.outcome is Outcome.OK:
            self._expect(points)
            self.figures["small writes"] += 1
            self.acknowledged_at = time.time()
        elif _may_be_repeated(answer):
            self._count_failure(answer)
            self.figures["unacknowledged"] += len(points)
        else:
            self._add_finding("is valid", lines, answer)

    # --- Requests that must be refused

    def write_broken_line(self, moment):
        """A partial write that names only the broken line acknowledges the others."""
        points = [*self._make_points(), _make_shared_point(moment, value=1)]
        lines = [*points, self._dice.choice(_BROKEN_LINES)]
        self._log.allow(points)
        answer = self.connection.write("\n".join(lines))
        if (
            answer.status == HTTPStatus.BAD_REQUEST
            and f"partial write: unable to parse line {len(lines)};" in answer.text
        ):
            if "not acknowledged" not in answer.text:
                self._expect(points)
            self.figures["invalid small writes"] += 1
        elif _may_be_repeated(answer):
            self._count_failure(answer)
        else:
            self._add_finding(f"has a mistake in line {len(lines)}", lines, answer)

    def write_expired_point(self, moment):
        """If the answer says that only one point has failed, it acknowledges the others."""
        points = self._make_points()
        lines = [*points, f"{self._draw_series()} n=0i {moment - 2 * RETENTION}"]
        self._dice.shuffle(lines)
        self._log.allow(points)
        answer = self.connection.write("\n".join(lines))
        failed = re.search(rf"\b(\d+) of {len(lines)} points", answer.text)
        if answer.status == HTTPStatus.BAD_REQUEST and failed:
            self.figures["invalid small writes"] += 1
            if failed[1] == "1":
                self._expect(points)
        elif _may_be_repeated(answer):
            self._count_failure(answer)
        else:
            self._add_finding("has one expired point", lines, answer)

    # --- Clients that hang up

    def leave_before_the_answer(self, moment):
        points = [*self._make_points(), _make_shared_point(moment, value=1)]
        self._log.allow(points)
        self.connection.hang_up("\n".join(points), after_seconds=self._dice.choice((0, 0.002, 0.01, 0.05)))
        self.figures["abandoned small writes"] += 1

    def leave_within_the_body(self, _moment):
        """The lines that have arrived are complete, but the request is not. So none may be stored."""
        self.connection.hang_up("\n".join(self._make_points()) + "\n", after_seconds=0.01, missing_bytes=10)
        self.figures["abandoned small writes"] += 1

    # --- Points and answers

    def _make_points(self):
        at, count = time.time_ns() - self._dice.choice(_AGES), self._dice.randint(1, _MAX_NEW_POINTS)
        return [f"{self._draw_series()} n={next(self._values)}i {at + number}" for number in range(count)]

    def _draw_series(self):
        return f"small,host=h{self._dice.randrange(SERIES)}"

    def _expect(self, points):
        self._log.expect(points)
        self.figures["acknowledged"] += len(points)

    def _count_failure(self, answer):
        self.figures["busy small writes" if answer.outcome is Outcome.BUSY else "failed small writes"] += 1

    def _add_finding(self, kind, lines, answer):
        name = f"a small write through {self.connection.name}"
        self._findings.append(f"{name} {kind}, but gets: {answer.text or answer.outcome}; its lines: {lines}")


def _make_shared_point(moment, value):
    return f"shared,host=same n={value}i {moment}"


def _may_be_repeated(answer):
    """During faults, any request can get such an answer, or none."""
    return answer.outcome is not Outcome.OK and answer.status in (None, HTTPStatus.SERVICE_UNAVAILABLE)
