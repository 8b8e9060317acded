"""The peak memory of three nodes while series come and go, and a client selects and lists them.

The lists can delay writes until an owner is marked. That owner catches up, which is then a part of the load.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import cycle
from random import Random
from threading import Event

from tests.benchmarks.ingest.client import TIMEOUT, write_all
from tests.benchmarks.ingest.nodes import GROUP_DURATION, Nodes, count_many_groups, list_marks, start_nodes
from tests.benchmarks.ingest.readers import NodeReader, parse_lines
from tests.benchmarks.ingest.side_by_side import check_same_rows
from tests.benchmarks.ingest.tsbs import INTERVAL, LINES_PER_REQUEST, START
from tests.benchmarks.measure import Result, Scale, Spread

SERIES_PER_SCALE = 20
REPORTS_PER_POD = 2
HOSTS = 1000
APPS = 8
STEPS = 20
"""The pods are written in so many parts. The client expects those of the finished parts in its answers."""
_SCATTER = 0x9E3779B97F
"""This factor is odd, so the products of different numbers differ in their last 40 bits."""


@dataclass(frozen=True)
class Pods:
    """Numbered series. As many as a request has lines report together, and then the next ones replace them."""

    count: int
    groups: int

    def spell_name(self, pod: int) -> str:
        return f"app{pod % APPS}-{pod * _SCATTER % 2**40:010x}"

    def make_bodies(self, pods: range) -> list[bytes]:
        bodies = []
        for first in range(0, len(pods), LINES_PER_REQUEST):
            living = pods[first : first + LINES_PER_REQUEST]
            for report in range(REPORTS_PER_POD):
                lines = [self._spell_line(pod, report) for pod in living]
                bodies.append("".join(lines).encode())
        return bodies

    def _spell_line(self, pod: int, report: int) -> str:
        group = pod * self.groups // self.count
        earlier_reports = pod // LINES_PER_REQUEST * REPORTS_PER_POD + report
        time = START + group * GROUP_DURATION + earlier_reports * INTERVAL
        tags = f"app=app{pod % APPS},host=host-{pod % HOSTS},pod={self.spell_name(pod)},region=eu-central"
        return f"pod,{tags} rx_bytes={pod + report}i {time}\n"


class Dashboard:
    """Asks the nodes in turn, for the whole time, and checks the answers against the pods that are acknowledged."""

    def __init__(self, nodes: Nodes, pods: Pods) -> None:
        self.acknowledged = 0
        self.refreshes = 0
        self._pods = pods
        self._readers = cycle(map(NodeReader, nodes.addresses))
        self._rng = Random(1)

    def refresh_until(self, stop: Event) -> None:
        while not stop.is_set():
            self.refresh()

    def refresh(self) -> None:
        pod = self._rng.randrange(self.acknowledged)
        self._read_pod(pod)
        self._list_pods_of_host(pod % HOSTS)
        assert self._list("/measurements", {}) == ["pod"]
        assert self._list("/tags", {}) == ["app", "host", "pod", "region"]
        assert self._list("/fields", {}) == ["rx_bytes"]
        assert self._list("/tag-values", {"tag": "region"}) == ["eu-central"]
        next(self._readers)  # Otherwise each of the six questions would always go to the same of the three nodes.
        self.refreshes += 1

    def list_all_pods(self) -> None:
        expected = sorted(map(self._pods.spell_name, range(self.acknowledged)))
        check_same_rows(self._list("/tag-values", {"tag": "pod"}), expected, "the listed and the written pods")

    def _read_pod(self, pod: int) -> None:
        written = parse_lines(b"".join(self._pods.make_bodies(range(pod, pod + 1))))
        answer = next(self._readers).get("/read", {"tag.pod": self._pods.spell_name(pod)}, parse_lines)
        check_same_rows(answer.rows, written, f"the read and the written values of pod {pod}")

    def _list_pods_of_host(self, host: int) -> None:
        required = set(map(self._pods.spell_name, range(host, self.acknowledged, HOSTS)))
        allowed = set(map(self._pods.spell_name, range(host, self._pods.count, HOSTS)))
        listed = set(self._list("/tag-values", {"tag": "pod", "tag.host": f"host-{host}"}))
        assert required <= listed <= allowed, f"host {host} lacks {required - listed}, and has {listed - allowed}"

    def _list(self, path: str, parameters: dict[str, str]) -> list[str]:
        return next(self._readers).get(path, {**parameters, "timeout": f"{TIMEOUT}s"}).rows


def run_one_shard(scale: Scale) -> Iterator[Result]:
    return measure(Pods(scale.groups * SERIES_PER_SCALE, groups=1), "one shard")


def run_many_shards(scale: Scale) -> Iterator[Result]:
    groups = count_many_groups(scale)
    return measure(Pods(scale.groups * SERIES_PER_SCALE, groups), f"{groups} shards")


def measure(pods: Pods, place: str) -> Iterator[Result]:
    setting = f"{pods.count:,} series in {place}, 1 round"
    with start_nodes(3, allows_marks=True) as nodes:

        def report_peak(when: str) -> Result:
            megabytes = Spread.of([nodes.peak_megabytes])
            return Result(f"peak memory of a node, {when}", setting, megabytes, "MB")

        dashboard = Dashboard(nodes, pods)
        _write_while_reading(nodes, pods, dashboard)
        yield Result("refreshes of a dashboard during the writes", setting, Spread.of([dashboard.refreshes]), "")
        dashboard.refresh()  # Only now do the nodes have all series.
        yield report_peak("while series come and go")
        dashboard.list_all_pods()
        yield report_peak("after a list with a name for each series")
        yield Result("marks of owners", setting, Spread.of([len(list_marks(nodes.store))]), "")


def _write_while_reading(nodes: Nodes, pods: Pods, dashboard: Dashboard) -> None:
    def write(step: int) -> None:
        end = pods.count * (step + 1) // STEPS
        write_all(nodes.addresses, pods.make_bodies(range(dashboard.acknowledged, end)))
        dashboard.acknowledged = end

    write(0)
    stop = Event()
    with ThreadPoolExecutor(1) as client:
        reading = client.submit(dashboard.refresh_until, stop)
        try:
            for step in range(1, STEPS):
                write(step)
        finally:
            stop.set()
        reading.result()
