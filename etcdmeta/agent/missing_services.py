"""`MissingServices`: notices that no agent runs the services without which data piles up, or a policy's rule fails.

Only the leaders' keys show that, because an agent needs no node to run services. The screens cannot read those keys
through an agent or with the role of a reader, so a node looks for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from etcdmeta.agent.times import AgentTimes
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.services.election import read_leaders
from etcdmeta.services.plans import PlanService
from etcdmeta.services.tiering import TieringService
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

NEEDED_SERVICES = ("retention", "ledger")
"""Without the others, a command or a write does their work, or an operator only lacks a hint."""


class _Look(NamedTuple):
    """The result of one read of the leaders. ``vacant``: the needed services without a leader."""

    vacant: Sequence[str] = ()
    tiering_obstacle: str = ""


class MissingServices:
    """For a node that is connected to etcd. ``names``: the needed services that its own agent does not run."""

    def __init__(self, store: MetaStore, node_id: int, names: Collection[str], times: AgentTimes) -> None:
        self._store = store
        self._node_id = node_id
        self._names = names
        self._times = times
        self._missing: list[str] = []
        self._tiering_obstacle = ""

    def find_problems(self) -> Iterator[NodeProblem]:
        if missing := self._missing:
            yield NodeProblem(kind=NodeProblemKind.NO_SERVICES, detail=", ".join(missing))
        if obstacle := self._tiering_obstacle:
            yield NodeProblem(kind=NodeProblemKind.NO_TIERING, detail=obstacle)

    async def run(self) -> None:
        """Runs until it is cancelled. One look without a leader may only have met an election."""
        before = _Look()
        while True:
            look = await run_in_thread(self._look)
            self._missing = [name for name in look.vacant if name in before.vacant]
            self._tiering_obstacle = look.tiering_obstacle if before.tiering_obstacle else ""
            before = look
            await asyncio.sleep(self._times.lasting_problem)

    def _look(self) -> _Look:
        try:
            snapshot = self._store.latest()
            if not ClusterSize.of(snapshot).is_speaker(self._node_id):
                return _Look()
            leaders = read_leaders(self._store, self._times.attempt)
        except EtcdMetaError:  # While etcd is away, no agent could lead.
            return _Look()
        return _Look(
            vacant=[name for name in self._names if name not in leaders],
            tiering_obstacle=_find_tiering_obstacle(snapshot, leaders),
        )


def _find_tiering_obstacle(snapshot: Snapshot, leaders: Collection[str]) -> str:
    """Returns why nobody would move an old shard. Empty if somebody would, or no policy needs that."""
    vacant = [name for name in (TieringService.name, PlanService.name) if name not in leaders]
    return f"no agent runs the service {vacant[0]}" if vacant and any(snapshot.policies_with_tiering()) else ""
