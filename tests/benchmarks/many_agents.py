"""What idling, one commit, a stream of commits and one node's crash cost etcd and each agent, by the number of agents.

The agents are real. Unlike in a deployment, ten share a process, they have no database and no clients, and etcd has one
member, without TLS. etcd's figures come from its metrics.

Each size is measured once. The counts do not depend on the machine's load while no lease is lost. A CPU time is the
difference from the idle cost of as many seconds, so a small one is mostly noise, and can be negative.
"""

from __future__ import annotations

import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from etcdmeta.backup.target import list_running_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore
from tests.benchmarks.agent_groups import TIMEOUT, AgentGroup
from tests.benchmarks.measure import FULL, QUICK, Result, Scale, Spread

_ROW = 60
_AGENTS_PER_PROCESS = 10
_EXTRAPOLATED_AGENTS = 1_000
_LARGE_CLUSTER = 60
"""All agents answer each one that starts with their clocks. For 100 agents, two cores are too few for that."""
_LARGE_CLUSTER_TTL = 30.0
_SERVING_IN_LARGE_CLUSTER = 5
"""With the default TTL, and the services on all of them, so many agents can use up two cores and lose their leases."""


class _Setup(NamedTuple):
    """``window``: for how many seconds the idle cluster and the stream of commits are measured."""

    sizes: tuple[int, ...]
    ttl: float = 10.0
    window: int = 15


class _Scenario(Enum):
    IDLE = "idle, each second"
    COMMIT = "one commit, beyond idle"
    CRASH = "one crash, beyond idle"
    STREAM = "a commit a second, each second beyond idle"


class _Figure(Enum):
    """The name and the unit. A write is one of etcd's revisions, and an event is one changed key for one watcher."""

    WRITES = ("etcd's writes", "")
    REQUESTS = ("requests to etcd", "")
    ETCD_EVENTS = ("events that etcd sends", "")
    ETCD_SENT = ("bytes that etcd sends", "KiB")
    ETCD_CPU = ("etcd's CPU", "ms")
    AGENT_EVENTS = ("events of each agent", "")
    AGENT_CPU = ("CPU of each agent", "ms")

    def __init__(self, label: str, unit: str) -> None:
        self.label = label
        self.unit = unit


_Cost = dict[_Figure, float]


def run(scale: Scale) -> Iterator[Result]:
    setup = _choose_setup(scale)
    costs = {}
    for agents in setup.sizes:
        costs[agents], lost_leases = _measure(agents, setup)
        what = "leases lost, which spoil the other figures"
        yield Result(_ROW, what, f"{agents} agents", Spread.of([lost_leases]), "", goal=0)
        for scenario, cost in costs[agents].items():
            yield from _make_results(scenario, cost, f"{agents} agents")
    if len(setup.sizes) > 1:
        smaller, larger = setup.sizes[-2:]
        for scenario in _Scenario:
            cost = _extrapolate(scenario, smaller, costs[smaller][scenario], larger, costs[larger][scenario])
            yield from _make_results(scenario, cost, f"{_EXTRAPOLATED_AGENTS:,} agents, extrapolated")


def _choose_setup(scale: Scale) -> _Setup:
    if scale.groups >= FULL.groups:
        return _Setup((10, 30, _LARGE_CLUSTER))
    if scale.groups >= QUICK.groups:
        return _Setup((10, 30))
    return _Setup((2,), ttl=1.0, window=1)


def _make_results(scenario: _Scenario, cost: _Cost, setting: str) -> Iterator[Result]:
    for figure, value in cost.items():
        yield Result(_ROW, f"{scenario.value}: {figure.label}", setting, Spread.of([value]), figure.unit)


def _measure(agents: int, setup: _Setup) -> tuple[dict[_Scenario, _Cost], int]:
    """Also returns how often agents have lost their leases, as they do on a machine that is too busy."""
    serving = agents
    if agents >= _LARGE_CLUSTER:
        serving, setup = _SERVING_IN_LARGE_CLUSTER, setup._replace(ttl=_LARGE_CLUSTER_TTL)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        endpoint = stack.enter_context(Cluster(members=1, unsafe_no_fsync=True)).endpoints[0]
        store = stack.enter_context(MetaStore.open([endpoint], timeout=TIMEOUT))
        store.init_cluster()

        def start(numbers: Sequence[int]) -> AgentGroup:
            group = stack.enter_context(AgentGroup(endpoint, folder, numbers, setup.ttl, serving))
            group.read_usage()
            return group

        numbers = range(1, agents)
        offsets = range(0, len(numbers), _AGENTS_PER_PROCESS)
        groups = [start(numbers[offset : offset + _AGENTS_PER_PROCESS]) for offset in offsets]
        victim = start([agents])  # the last to start, so it leads no service
        store.internal.read_with_liveness()  # so that the wait knows the last join
        store.wait_for(_have_all_reported, TIMEOUT)

        meter = _Meter(endpoint, groups)
        idle = meter.measure_idle(setup.window)
        commit = meter.measure(lambda: _commit_and_wait(store))
        crash = meter.measure(lambda: _crash_and_wait(store, victim))
        # The first reports of the stream come late, so it runs for one TTL before it is measured.
        _commit_each_second(store, round(setup.ttl))
        stream = meter.measure(lambda: _commit_each_second(store, setup.window))
        lost_leases = sum(len(record.interruptions) for record in list_running_nodes(store.snapshot()))
    costs = {
        _Scenario.IDLE: idle,
        _Scenario.COMMIT: commit,
        _Scenario.CRASH: crash,
        _Scenario.STREAM: {figure: value / setup.window for figure, value in stream.items()},
    }
    return costs, lost_leases


def _commit(store: MetaStore) -> None:
    store.create_database(f"db{store.snapshot().generation}")


def _commit_and_wait(store: MetaStore) -> None:
    _commit(store)
    store.wait_for(_have_all_reported, TIMEOUT)


def _commit_each_second(store: MetaStore, seconds: int) -> None:
    start_time = time.monotonic()
    for second in range(1, seconds + 1):
        _commit(store)
        time.sleep(max(0.0, start_time + second - time.monotonic()))


def _crash_and_wait(store: MetaStore, victim: AgentGroup) -> None:
    """The lease expires, the service ``downtime`` commits the time, and all agents report that generation."""
    node_id = store.snapshot().nodes()[-1].id
    victim.kill()
    store.wait_for(lambda snapshot: snapshot.node(node_id).down_since and _have_all_reported(snapshot), TIMEOUT)


def _have_all_reported(snapshot: Snapshot) -> bool:
    return all(record.generation == snapshot.generation for record in list_running_nodes(snapshot))


class _Meter:
    """Measures what etcd and the agents of ``groups`` use during an action."""

    def __init__(self, endpoint: str, groups: Sequence[AgentGroup]) -> None:
        self._endpoint = endpoint
        self._groups = groups
        self._idle = dict.fromkeys(_Figure, 0.0)

    def measure_idle(self, seconds: int) -> _Cost:
        """Returns the cost of an idle second, which `measure` subtracts from then on."""
        cost = self.measure(lambda: time.sleep(seconds))
        each_second = {figure: value / seconds for figure, value in cost.items()}
        # Agents poll at random times. The few requests of an action would be lost in that.
        self._idle = {figure: value for figure, value in each_second.items() if figure is not _Figure.REQUESTS}
        return each_second

    def measure(self, action: Callable[[], None]) -> _Cost:
        before = self._read_totals()
        start_time = time.monotonic()
        action()
        seconds = time.monotonic() - start_time
        after = self._read_totals()
        return {figure: after[figure] - before[figure] - idle * seconds for figure, idle in self._idle.items()}

    def _read_totals(self) -> _Cost:
        usages = [group.read_usage() for group in self._groups]
        agents = sum(group.size for group in self._groups)
        etcd = _read_metrics(self._endpoint)
        return {
            _Figure.WRITES: etcd["etcd_debugging_mvcc_current_revision"],
            _Figure.REQUESTS: etcd["grpc_server_msg_received_total"],
            _Figure.ETCD_EVENTS: etcd["etcd_debugging_mvcc_events_total"],
            _Figure.ETCD_SENT: etcd["etcd_network_client_grpc_sent_bytes_total"] / 1024,
            _Figure.ETCD_CPU: etcd["process_cpu_seconds_total"] * 1e3,
            _Figure.AGENT_EVENTS: sum(usage.events for usage in usages) / agents,
            _Figure.AGENT_CPU: sum(usage.cpu_seconds for usage in usages) * 1e3 / agents,
        }


def _read_metrics(endpoint: str) -> dict[str, float]:
    """etcd's metrics, each summed over its labels."""
    with urllib.request.urlopen(f"http://{endpoint}/metrics", timeout=TIMEOUT) as answer:
        text = answer.read().decode()
    totals: defaultdict[str, float] = defaultdict(float)
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            totals[sample.name] += sample.value
    return dict(totals)


def _extrapolate(scenario: _Scenario, smaller: int, smaller_cost: _Cost, larger: int, larger_cost: _Cost) -> _Cost:
    """Continues the counts of the two largest sizes in a straight line. The other figures follow these counts."""
    more_agents = _EXTRAPOLATED_AGENTS / larger
    if scenario is _Scenario.IDLE:
        # An idle agent sends the same requests in a cluster of any size.
        shared = _Figure.REQUESTS, _Figure.ETCD_SENT, _Figure.ETCD_CPU
        return {figure: larger_cost[figure] * more_agents for figure in shared} | {
            _Figure.AGENT_CPU: larger_cost[_Figure.AGENT_CPU]
        }

    def continue_line(figure: _Figure) -> float:
        slope = max(0.0, (larger_cost[figure] - smaller_cost[figure]) / (larger - smaller))
        return larger_cost[figure] + slope * (_EXTRAPOLATED_AGENTS - larger)

    cost = {figure: continue_line(figure) for figure in (_Figure.WRITES, _Figure.AGENT_EVENTS)}
    more_events = cost[_Figure.AGENT_EVENTS] / larger_cost[_Figure.AGENT_EVENTS]
    cost[_Figure.AGENT_CPU] = larger_cost[_Figure.AGENT_CPU] * more_events
    for figure in (_Figure.ETCD_EVENTS, _Figure.ETCD_SENT, _Figure.ETCD_CPU):
        cost[figure] = larger_cost[figure] * more_events * more_agents
    return cost
