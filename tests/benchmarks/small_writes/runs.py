"""Sends the fleet's reports to a server, one in each request, and measures what that costs."""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from http import HTTPStatus
from itertools import islice
from typing import NamedTuple

from tests.benchmarks import fleet
from tests.benchmarks.ingest.baselines import Influxd
from tests.benchmarks.ingest.client import wait_until_idle
from tests.benchmarks.load import ANSWER_TIMEOUT, Answer
from tests.benchmarks.processes import read_cpu_seconds, read_written_bytes
from tests.benchmarks.small_writes.client import Pace, send
from tests.benchmarks.small_writes.servers import Server, Setup, serve_with_influxd, serve_with_nodes
from tests.store.worlds import wait_until

MAX_RATE = 10_000
"""So many requests are prepared for each second of a load without a rate. A faster server ends its load early."""
WARM_UP_REQUESTS = 2


class Cost(NamedTuple):
    """Of one load. The CPU time and the bytes are those of all the server's processes, until they are idle again."""

    answers: Sequence[Answer]
    cpu_seconds: float
    disk_bytes: int

    @property
    def acknowledged(self) -> list[Answer]:
        return [answer for answer in self.answers if answer.is_acknowledged]

    @property
    def failures(self) -> int:
        return len(self.answers) - len(self.acknowledged)

    @property
    def began_at(self) -> float:
        return min(answer.sent_at for answer in self.answers)

    @property
    def cpu_milliseconds(self) -> float:
        """For each acknowledged request, so that cheap refusals do not flatter a server."""
        return 1000 * self.cpu_seconds / len(self.acknowledged)

    @property
    def disk_bytes_per_request(self) -> float:
        return self.disk_bytes / len(self.acknowledged)

    @property
    def requests_per_second(self) -> float:
        return len(self.acknowledged) / (max(answer.ended_at for answer in self.answers) - self.began_at)

    @property
    def median_milliseconds(self) -> float:
        """Of the acknowledged requests."""
        return 1000 * statistics.median(answer.seconds for answer in self.acknowledged)

    @property
    def p99_milliseconds(self) -> float:
        """The latency that 99 % of the acknowledged requests do not exceed."""
        latencies = sorted(answer.seconds for answer in self.acknowledged)
        return 1000 * latencies[math.ceil(0.99 * len(latencies)) - 1]


class Reports:
    """The fleet's reports. Each is made once, however many servers get it."""

    def __init__(self) -> None:
        self._made: list[bytes] = []
        self._source = fleet.make_reports()

    def take(self, start: int, count: int) -> list[bytes]:
        self._made += islice(self._source, max(0, start + count - len(self._made)))
        return self._made[start : start + count]


class Feed:
    """Sends each report at most once to one server, and checks after each load that it has the acknowledged ones."""

    def __init__(self, server: Server, reports: Reports, observe: Callable = nullcontext) -> None:
        self._server = server
        self._reports = reports
        self._observe = observe
        self._next_report = self._sent = self._acknowledged = fleet.HOSTS
        self._warm_up(reports.take(0, fleet.HOSTS))

    def _warm_up(self, reports: list[bytes]) -> None:
        """A server pays only once for a new series and for a login. That must not count in a load of some seconds."""
        target = self._server.target
        size = len(reports) // WARM_UP_REQUESTS  # A builder's route takes at most 1 MB.
        requests = target.prepare(b"".join(reports[start : start + size]) for start in range(0, len(reports), size))

        def has_logged_in() -> bool:
            """A node may not know its new user yet."""
            statuses = {answer.status for answer in send(target, requests, Pace(1), ANSWER_TIMEOUT)}
            assert statuses <= {HTTPStatus.NO_CONTENT, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}, statuses
            return statuses == {HTTPStatus.NO_CONTENT}

        wait_until(has_logged_in, f"{target.addresses[0]} accepts the login", ANSWER_TIMEOUT)

    def measure(self, pace: Pace, seconds: float) -> Cost:
        target, pids = self._server.target, self._server.pids
        count = round(pace.rate * seconds) if pace.rate else pace.connections + round(MAX_RATE * seconds)
        requests = target.prepare(self._reports.take(self._next_report, count))
        with self._observe(pids):
            cpu_before, bytes_before = read_cpu_seconds(*pids), read_written_bytes(*pids).to_disk
            answers = send(target, requests, pace, seconds)
            cpu_seconds = wait_until_idle(*pids) - cpu_before
            cost = Cost(answers, cpu_seconds, read_written_bytes(*pids).to_disk - bytes_before)
        assert cost.acknowledged, f"no request was acknowledged; the first answer: {answers[0]}"
        self._next_report += count if pace.rate else len(answers)
        self._sent += len(answers)
        self._acknowledged += len(cost.acknowledged)
        self._check_stored()
        return cost

    def _check_stored(self) -> None:
        """A request that has failed may be stored, too."""
        least, most = self._acknowledged * fleet.VALUES_PER_REPORT, self._sent * fleet.VALUES_PER_REPORT
        for stored in self._server.count_values():
            assert least <= stored <= most, f"{stored:,} values are stored, {least:,} acknowledged, and {most:,} sent"


class Runs:
    """One round. influxd gets each load at most once, however many cases need that run.

    ``seconds``: how long a load lasts. ``max_connections`` limits every load. ``alone``: start no baseline.
    ``observe`` gets the process ids of the nodes, and surrounds their work.
    """

    def __init__(
        self,
        seconds: float,
        max_connections: float = math.inf,
        *,
        alone: bool = False,
        python_arguments: Sequence[str] = (),
        observe: Callable[[Sequence[int]], AbstractContextManager] = nullcontext,
    ) -> None:
        self.seconds = seconds
        self.alone = alone
        self._max_connections = max_connections
        self._python_arguments = python_arguments
        self._observe = observe
        self._reports = Reports()
        self._costs_of_influxd: dict[tuple[Pace, bool], Cost] = {}

    def make_pace(self, connections: int, rate: float | None = None) -> Pace:
        return Pace(min(connections, self._max_connections), rate)

    @contextmanager
    def feed_nodes(self, setup: Setup) -> Iterator[Feed]:
        with serve_with_nodes(setup, self._python_arguments) as server:
            yield Feed(server, self._reports, self._observe)

    def of_nodes(self, setup: Setup, pace: Pace) -> Cost:
        with self.feed_nodes(setup) as feed:
            return feed.measure(pace, self.seconds)

    def of_influxd(self, pace: Pace, has_password: bool) -> Cost | None:
        """None if it is not installed, or not wanted."""
        if self.alone or not Influxd.is_installed():
            return None
        if (pace, has_password) not in self._costs_of_influxd:
            with serve_with_influxd(has_password) as server:
                self._costs_of_influxd[pace, has_password] = Feed(server, self._reports).measure(pace, self.seconds)
        return self._costs_of_influxd[pace, has_password]
