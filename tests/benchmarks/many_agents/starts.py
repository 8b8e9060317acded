"""Real agents with the default settings start at the same moment, each in its own process, and join a new cluster."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.config import DEFAULT_SERVICES
from etcdmeta.embedded import Cluster
from etcdmeta.store import MetaStore
from tests.benchmarks.many_agents.children import Child, call_all
from tests.benchmarks.many_agents.etcd_meter import EtcdMeter
from tests.benchmarks.many_agents.layout import reserve_hosts
from tests.benchmarks.many_agents.real_agents import RealAgents, Speedup
from tests.benchmarks.many_agents.settings import TIMEOUT, Settings, make_result
from tests.benchmarks.measure import Result

_SECONDS_TO_REPEAT = 1.3
"""For each node. A little later than a question with a late answer is repeated in a large cluster."""


def measure_start(settings: Settings, *, is_slow: bool = False) -> Iterator[Result]:
    """``is_slow``: every event of a watch arrives late, and so does every question and answer about the clocks.

    The count goes on after the start, because a lost lease and a repeated question show only later.
    """
    count, delay = settings.starting_agents, settings.event_delay if is_slow else 0.0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        endpoints = stack.enter_context(Cluster(members=1, unsafe_no_fsync=True)).endpoints
        meter = EtcdMeter(endpoints[0])
        with MetaStore.open(endpoints, timeout=TIMEOUT) as store:
            store.init_cluster()
        agents = []
        for number, host in enumerate(stack.enter_context(reserve_hosts(count))):
            config = AgentConfig(
                data_dir=folder / str(number),
                host=host,
                listen="127.0.0.1:0",
                endpoints=endpoints,
                services=DEFAULT_SERVICES,
                ttl=settings.ttl,
            )
            agents.append(stack.enter_context(Child(RealAgents, [config], Speedup(), delay)))
        call_all(agents, "count_live")  # all have imported their modules

        before = meter.read_work()
        released_at = time.monotonic() + settings.ttl / 20
        call_all(agents, "start", released_at)
        seconds = time.monotonic() - released_at
        time.sleep(max(0.75 * settings.window, _SECONDS_TO_REPEAT * count))
        work = meter.read_work() - before
        not_live = count - sum(call_all(agents, "count_live"))

    setting = f"{count} real agents" + f", events {delay:g} s late" * is_slow
    yield make_result("start at once: leases lost", setting, max(work.expired_leases, not_live))
    yield make_result("start at once: etcd's writes for each node", setting, work.writes / count)
    yield make_result("start at once: until all are ready", setting, seconds, "s")
