"""The load "the fleet": collectors that report irregularly, with values that compress badly.

1,000 hosts report every 10 s, each at its own second, and miss 3 % of their reports. A report has five lines in three
measurements, with 23 values: percentages as floats with all their digits, large counters, and constants. Three of the
lines belong to pods, whose names change now and then. In a variant, the clock of one host in 100 is behind.
"""

from collections.abc import Iterator
from itertools import count, islice
from random import Random

from tests.benchmarks.ingest.tsbs import INTERVAL, START

HOSTS = 1000
LINES_PER_REPORT = 5
VALUES_PER_REPORT = 23
MISSED_SHARE = 0.03
PODS_PER_HOST = 3
REPORTS_PER_POD = 200
"""On average, until a pod with another name replaces it."""
HOSTS_PER_LATE_HOST = 100
_SECOND = 10**9
_GIB = 2**30
_REGIONS = ("us-east", "us-west", "eu-west", "eu-central", "ap-south")
_APPS = ("api", "auth", "billing", "cart", "frontend", "mailer", "search", "worker")


def make_reports(
    seed: int = 1, start: int = START, reports_per_pod: int = REPORTS_PER_POD, lateness: int = 0
) -> Iterator[bytes]:
    """Yields reports without end, in the order of their times. The same seed always gives the same reports.

    The clocks of the late hosts are ``lateness`` nanoseconds behind.
    """
    rng = Random(seed)
    hosts = sorted((_Host(number, rng, reports_per_pod) for number in range(HOSTS)), key=lambda host: host.offset)
    for interval_start in count(start, INTERVAL):
        for host in hosts:
            if rng.random() >= MISSED_SHARE:
                yield host.report(interval_start + host.offset - (lateness if host.is_late else 0))


def make_bodies(reports: int, lines_per_request: int = LINES_PER_REPORT, seed: int = 1) -> list[bytes]:
    """The first reports, as the bodies of requests. A request has only whole reports."""
    reports_per_request = lines_per_request // LINES_PER_REPORT
    waiting = islice(make_reports(seed), reports)
    return [b"".join(islice(waiting, reports_per_request)) for _ in range(0, reports, reports_per_request)]


class _Host:
    def __init__(self, number: int, rng: Random, reports_per_pod: int) -> None:
        self.offset = rng.randrange(0, INTERVAL, _SECOND)
        self.is_late = number % HOSTS_PER_LATE_HOST == 0
        self._reports_per_pod = reports_per_pod
        self._rng = rng
        self._tags = f"host=host-{number:04d},region={rng.choice(_REGIONS)}"
        self._cores = rng.choice((8, 16, 32, 64))
        self._memory = self._cores * 4 * _GIB
        self._usual_percent = rng.uniform(5, 60)
        self._context_switches = rng.getrandbits(38)
        self._page_faults = rng.getrandbits(34)
        self._pods = [_Pod(self._tags, rng) for _ in range(PODS_PER_HOST)]

    def report(self, time: int) -> bytes:
        self._pods = [self._keep_or_replace(pod) for pod in self._pods]
        lines = self._describe_cpu(), self._describe_memory(), *(pod.describe() for pod in self._pods)
        return "".join(f"{line} {time}\n" for line in lines).encode()

    def _keep_or_replace(self, pod: "_Pod") -> "_Pod":
        has_ended = self._rng.random() < 1 / self._reports_per_pod
        return _Pod(self._tags, self._rng) if has_ended else pod

    def _describe_cpu(self) -> str:
        random = self._rng.random
        user, system, iowait = self._usual_percent + 20 * random(), 10 * random(), 2 * random()
        self._context_switches += self._rng.getrandbits(18)
        return (
            f"cpu,{self._tags} usage_user={user},usage_system={system},usage_iowait={iowait},"
            f"usage_idle={100 - user - system - iowait},context_switches={self._context_switches}i,cores={self._cores}i"
        )

    def _describe_memory(self) -> str:
        used_percent = self._usual_percent + 5 * self._rng.random()
        self._page_faults += self._rng.getrandbits(14)
        return (
            f"mem,{self._tags} used_percent={used_percent},used={int(self._memory * used_percent / 100)}i,"
            f"page_faults={self._page_faults}i,total={self._memory}i,swap_total=0i"
        )


class _Pod:
    def __init__(self, host_tags: str, rng: Random) -> None:
        app = rng.choice(_APPS)
        self._rng = rng
        self._series = f"pod,app={app},{host_tags},pod={app}-{rng.getrandbits(40):010x}"
        self._memory_limit = rng.choice((1, 2, 4)) * _GIB
        self._received = rng.getrandbits(36)
        self._sent = rng.getrandbits(36)

    def describe(self) -> str:
        self._received += self._rng.getrandbits(22)
        self._sent += self._rng.getrandbits(22)
        return (
            f"{self._series} cpu_percent={100 * self._rng.random()},rx_bytes={self._received}i,"
            f"tx_bytes={self._sent}i,memory_limit={self._memory_limit}i"
        )
