"""The sizes and the times of a run."""

from __future__ import annotations

from dataclasses import dataclass

from tests.benchmarks.measure import Result, Spread

TIMEOUT = 180.0


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The defaults are those of a full run. Times are in seconds."""

    nodes: int = 1_000
    baseline_nodes: int = 100
    """The cluster with which the costs of an agent are compared."""
    screen_baseline_nodes: int = 30
    screen_rounds: int = 7
    starting_agents: int = 100
    shards: int = 100_000
    ttl: float = 10.0
    window: float = 60.0
    """The longest measurement. The others take a fraction of it."""
    event_delay: float = 3.0
    """In the slow start."""
    patience: float = 400.0
    """How long to wait for etcd to fall silent, or for the nodes to return."""
    ledger_entries: int = 52_000
    """More than the ledger keeps in any case."""

    @property
    def silence(self) -> float:
        """A node delays a report by half a TTL, so a longer time without a write means that none is waiting."""
        return 0.7 * self.ttl


def make_result(what: str, setting: str, value: float, unit: str = "") -> Result:
    return Result(what, setting, Spread.of([value]), unit)
