"""A cluster of a few real nodes and many hollow ones."""

from __future__ import annotations

import math
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from etcdmeta.agent import AgentConfig
from etcdmeta.agent.cluster_clock import WITNESSES
from etcdmeta.agent.config import DEFAULT_SERVICES
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.model.entities import NodeLoad
from etcdmeta.records import keys
from etcdmeta.store import MetaStore
from tests.benchmarks.many_agents.children import Child, call_all
from tests.benchmarks.many_agents.etcd_meter import EtcdMeter
from tests.benchmarks.many_agents.hollow_nodes import HollowNodes
from tests.benchmarks.many_agents.layout import fill_cluster, reserve_hosts
from tests.benchmarks.many_agents.rates import CommitRate, find_commit_rates, find_read_rates
from tests.benchmarks.many_agents.real_agents import RealAgents, Speedup
from tests.benchmarks.many_agents.real_nodes import RealNode
from tests.benchmarks.many_agents.settings import TIMEOUT, Settings
from tests.benchmarks.raw import Recorder

AGENT_ID, NODE_ID, FAST_NODE_ID = range(WITNESSES + 1, WITNESSES + 4)
REAL_NODES = FAST_NODE_ID
PASSWORD = "benchmark"
"""Of etcd's user root. The nodes have it from their start, but etcd asks for it only in the last case."""
_HOLLOW_NODES_PER_PROCESS = 250


class BusyNode(NamedTuple):
    """What a node does while it is written to."""

    load: NodeLoad
    commits: dict[str, CommitRate]


@contextmanager
def start_mixed_cluster(nodes: int, settings: Settings) -> Iterator[MixedCluster]:
    with ExitStack() as stack:
        yield MixedCluster(stack, nodes, settings)


def _choose_speedup(nodes: int, settings: Settings) -> Speedup:
    """A period must fit into the window several times, also if it grows with the nodes.

    It must stay well above the second for which a job rests, or the rate would come out too low.
    """
    haste = Settings.window / max(settings.window, 6)
    return Speedup(lists=max(nodes, 100), start_counts=60 * haste, size_reports=max(nodes, 30) * haste)


class MixedCluster:
    """The real ones have the lowest ids, and all of them run the default services:

    - ``witnesses``: five agents in one process. They start first, so they also lead all services.
    - ``agent`` and ``node``: an agent and a `DatabaseNode`, whose costs are measured. They have the default settings,
      but never list the liveness records: one such list would be in some measurements, and not in others.
    - ``fast_node``: a `DatabaseNode` that does its rare work ``speedup`` times as often. It shows the rate and the cost
      of work whose period is longer than the run.
    """

    def __init__(self, stack: ExitStack, nodes: int, settings: Settings) -> None:
        self.nodes = nodes
        self.settings = settings
        self.setting = f"{nodes:,} nodes, 1 round"
        self.speedup = _choose_speedup(nodes, settings)
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.etcd = stack.enter_context(Cluster(members=1, unsafe_no_fsync=True))
        (self.endpoint,) = self.etcd.endpoints
        self.meter = EtcdMeter(self.endpoint)
        self._config = AgentConfig(
            endpoints=(self.endpoint,),
            listen="127.0.0.1:0",
            services=DEFAULT_SERVICES,
            ttl=settings.ttl,
            user="root",
            password=PASSWORD,
        )
        self._hosts = self._choose_hosts()
        fill_cluster(self.endpoint, "default", list(self._hosts.values()), settings.shards, (NODE_ID, FAST_NODE_ID))
        self.recorder = Recorder([self.endpoint])
        self.store = stack.enter_context(MetaStore(self.recorder, timeout=TIMEOUT))
        self._start_nodes()
        self.meter.wait_for_silence(settings)
        self._copy_reads()

    def _choose_hosts(self) -> dict[int, str]:
        hosts = dict(enumerate(self._stack.enter_context(reserve_hosts(self.nodes)), 1))
        lease = PortLease("127.0.0.1", 2)
        self._stack.callback(lease.release)
        hosts[NODE_ID], hosts[FAST_NODE_ID] = (f"127.0.0.1:{port}" for port in lease.ports)
        return hosts

    def _start_nodes(self) -> None:
        self.hollow_ids = range(REAL_NODES + 1, self.nodes + 1)
        processes = math.ceil(len(self.hollow_ids) / _HOLLOW_NODES_PER_PROCESS)
        shares = ({i: self._hosts[i] for i in self.hollow_ids[first::processes]} for first in range(processes))
        self.hollow = [self._stack.enter_context(Child(HollowNodes, self._config, share)) for share in shares]
        self.witnesses = self._prepare(RealAgents, range(1, WITNESSES + 1), Speedup())
        self.agent = self._prepare(RealAgents, [AGENT_ID], Speedup(lists=0))
        self.node = self._prepare(RealNode, [NODE_ID], Speedup(lists=0))
        self.fast_node = self._prepare(RealNode, [FAST_NODE_ID], self.speedup)
        self.real = [self.witnesses, self.agent, self.node, self.fast_node]

        # The hollow nodes come first. Otherwise the leaders would record each of them as down.
        call_all(self.hollow, "start")
        self.witnesses.call("start")
        self._wait_for_leaders()
        call_all([self.agent, self.node, self.fast_node], "start")
        call_all(self.hollow, "open_watches")

    def _prepare(self, kind: type[RealAgents], node_ids: Sequence[int], speedup: Speedup) -> Child:
        configs = [
            replace(self._config, data_dir=self._folder / str(i), host=self._hosts[i], metrics_listen="127.0.0.1:0")
            for i in node_ids
        ]
        return self._stack.enter_context(Child(kind, configs, speedup))

    def _wait_for_leaders(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        for service in DEFAULT_SERVICES:
            while not self.recorder.read(self.store.keyspace.absolute(keys.leader(service)), deadline=deadline).kvs:
                time.sleep(0.1)

    def _copy_reads(self) -> None:
        """From an idle node, which reads more than a busy one: its cache asks whether the silence is real."""
        began, seconds = time.monotonic(), self.settings.window / 4
        time.sleep(seconds)
        plain, fast = call_all([self.node, self.fast_node], "read_calls", began)
        self.reads = find_read_rates(plain, fast, seconds, self.speedup)
        call_all(self.hollow, "set_reads", self.reads)

    @cached_property
    def busy_node(self) -> BusyNode:
        """The first use writes to the fast node until it has repeated each of its commits."""
        began = time.monotonic()
        while time.monotonic() < began + self.settings.patience:
            load = self.fast_node.call("write_points", self.settings.window / 12)
            if rates := find_commit_rates(self.fast_node.call("read_calls", began), self.speedup):
                return BusyNode(load, rates)
        raise RuntimeError("a busy node does not make the commits that the hollow nodes know")

    def be_busy(self, seconds: float) -> None:
        """The real node is written to, and the hollow ones act as if they were."""
        rates = {command: rate.per_second for command, rate in self.busy_node.commits.items()}
        self.node.send("write_points", seconds)
        call_all(self.hollow, "be_busy", seconds, self.busy_node.load, rates)
        self.node.receive()

    def count_live(self) -> int:
        return sum(call_all([*self.real, *self.hollow], "count_live"))
