"""What a cluster of a thousand nodes costs etcd and each node.

Real agents start at once in `starts`. The other cases have a few real nodes among hollow ones: see `mixed_cluster` and
`hollow_nodes`. etcd has one member, without TLS. Each case is measured once. Counts do not depend on the machine's load
while no lease is lost, but times and CPU times do.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial

from tests.benchmarks.many_agents import costs
from tests.benchmarks.many_agents.mixed_cluster import MixedCluster, start_mixed_cluster
from tests.benchmarks.many_agents.month import calculate_size
from tests.benchmarks.many_agents.outage import measure_return
from tests.benchmarks.many_agents.readers import measure_readers
from tests.benchmarks.many_agents.settings import Settings, make_result
from tests.benchmarks.many_agents.starts import measure_start
from tests.benchmarks.measure import FULL, QUICK, Result, Scale

_QUICK = Settings(nodes=100, baseline_nodes=30, starting_agents=25, shards=10_000, window=20)
TINY = Settings(
    nodes=12,
    baseline_nodes=9,
    screen_baseline_nodes=9,
    screen_rounds=1,
    starting_agents=2,
    shards=100,
    ttl=1,
    window=2,
    event_delay=0.1,
    patience=20,
    ledger_entries=200,
)

_SEPARATE_CASES: dict[str, Callable[[Settings], Iterator[Result]]] = {
    "start": measure_start,
    "slow-start": partial(measure_start, is_slow=True),
    "readers": measure_readers,
}
_LATER_CASES: dict[str, Callable[[MixedCluster], Iterator[Result]]] = {
    "idle": costs.measure_idle_nodes,
    "commit": costs.count_following_writes,
    "delivery": costs.measure_delivery,
    "month": calculate_size,
    "busy": costs.measure_busy_nodes,
    "return": measure_return,
    "return-auth": partial(measure_return, with_authentication=True),
}
"""They share one cluster, also with the case "costs". "busy" leaves reports of load waiting, which the outage ends."""
CASES = (*_SEPARATE_CASES, "costs", *_LATER_CASES)
_MAIN_CASES = {"idle", "delivery", "month", "busy", "return", "return-auth"}


def run(scale: Scale) -> Iterator[Result]:
    return run_cases(_choose_settings(scale), _MAIN_CASES)


def run_variants(scale: Scale) -> Iterator[Result]:
    return run_cases(_choose_settings(scale), set(CASES) - _MAIN_CASES)


def _choose_settings(scale: Scale) -> Settings:
    if scale.groups >= FULL.groups:
        return Settings()
    return _QUICK if scale.groups >= QUICK.groups else TINY


def run_cases(settings: Settings, names: Collection[str]) -> Iterator[Result]:
    """Runs the named cases, in the order of `CASES`."""
    for name, measure in _SEPARATE_CASES.items():
        if name in names:
            yield from measure(settings)
    if set(names) <= _SEPARATE_CASES.keys():
        return
    if "costs" in names:
        with start_mixed_cluster(settings.baseline_nodes, settings) as cluster:
            baseline = costs.measure_costs(cluster, settings.window / 2)
    with start_mixed_cluster(settings.nodes, settings) as cluster:
        if "costs" in names:
            yield from costs.compare_costs(costs.measure_costs(cluster, settings.window), baseline)
        for name, measure in _LATER_CASES.items():
            if name == "return":
                lost = cluster.meter.read_work().expired_leases
                yield make_result("leases lost, which spoil the other figures", cluster.setting, lost)
            if name in names:
                yield from measure(cluster)
