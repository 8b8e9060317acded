"""Gives each load to each server at most once, however many cases need that run."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import lru_cache
from typing import NamedTuple

from tests.benchmarks.ingest.baselines import Baseline
from tests.benchmarks.ingest.client import Cost
from tests.benchmarks.ingest.nodes import start_nodes
from tests.benchmarks.ingest.tsbs import Load, make_bodies
from tests.benchmarks.measure import Scale

POINTS_PER_GROUP = 20
"""The scale counts groups. Its full size gives 2,000,000 points."""


class Transfers(NamedTuple):
    """Writing a shard, copying it to a second node, and verifying the two copies."""

    writing: Cost
    copy_seconds: float
    verification_seconds: float
    megabytes: float


class Runs:
    """``alone``: start no baseline. ``observe`` gets the process ids of the nodes, and surrounds their work."""

    def __init__(
        self,
        scale: Scale,
        *,
        alone: bool = False,
        observe: Callable[[Sequence[int]], AbstractContextManager] = nullcontext,
    ) -> None:
        self.scale = scale
        self.load = Load(scale.groups * POINTS_PER_GROUP)
        self.observe = observe
        self._alone = alone
        self._costs: dict[tuple[Load, int | type[Baseline]], Cost] = {}
        # The bodies of a full load take 700 MB.
        self._bodies = lru_cache(maxsize=1)(make_bodies)

    def of_nodes(self, load: Load, count: int = 1) -> Cost:
        if (load, count) not in self._costs:
            bodies = self._bodies(load)
            with start_nodes(count) as nodes:
                with self.observe(nodes.pids):
                    self._costs[load, count] = nodes.measure(load.values, bodies)
                nodes.check_values(load, bodies)
        return self._costs[load, count]

    def of_baseline(self, load: Load, baseline: type[Baseline]) -> Cost | None:
        """None if the program is not installed, or not wanted."""
        if self._alone or not baseline.is_installed():
            return None
        if (load, baseline) not in self._costs:
            with ExitStack() as stack:
                self._costs[load, baseline] = baseline(stack).measure(load.values, self._bodies(load))
        return self._costs[load, baseline]

    def of_transfers(self, load: Load) -> Transfers:
        """Its writing also serves later calls of `of_nodes`."""
        bodies = self._bodies(load)
        with start_nodes() as nodes:
            writing = self._costs[load, 1] = nodes.measure(load.values, bodies)
            nodes.add_node()
            with self.observe(nodes.pids):
                transfers = Transfers(writing, nodes.time_copy(), nodes.time_verification(), nodes.peak_megabytes)
            nodes.check_values(load, bodies)
        return transfers
