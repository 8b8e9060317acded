"""A real `DatabaseNode` with the reference storage. It has its own module, so that plain agents do not load Arrow."""

from __future__ import annotations

import time
from dataclasses import replace

from etcdmeta.agent import AgentConfig
from etcdmeta.model.entities import NodeLoad
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.node.times import DEFAULT_TIMES
from etcdmeta.reference.parquet import ParquetStorage
from tests.benchmarks.dataset import FIRST, HOUR
from tests.benchmarks.many_agents.layout import own_database
from tests.benchmarks.many_agents.real_agents import RealAgents, Speedup

_SERIES = 100
_PAUSE_BETWEEN_WRITES = 0.2


class RealNode(RealAgents):
    """It verifies nothing in the background, because hollow owners would not answer."""

    def _make_agent(self, config: AgentConfig, speedup: Speedup) -> DatabaseNode:
        times = replace(
            DEFAULT_TIMES,
            raise_start_count=DEFAULT_TIMES.raise_start_count / speedup.start_counts,
            size_period=DEFAULT_TIMES.size_period / speedup.size_reports,
        )
        return DatabaseNode(config, ParquetStorage(config.data_dir / "shards"), verify_every=None, times=times)

    def write_points(self, seconds: float) -> NodeLoad:
        """Writes steadily, and returns the load that the node reports for that."""
        (node,) = self._agents
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            moment = FIRST + time.monotonic_ns() % HOUR
            points = [DataPoint(moment, "cpu", {"host": f"h{host}"}, {"usage": "1"}) for host in range(_SERIES)]
            node.write(own_database(node.node_id), points)
            time.sleep(_PAUSE_BETWEEN_WRITES)
        return node._measure_load()
