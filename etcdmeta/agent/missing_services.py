"""`MissingServices`: notices that no agent runs the services without which data piles up.

Only the leaders' keys show that, because an agent needs no node to run services. The screens cannot read those keys
through an agent or with the role of a reader, so a node looks for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator

from etcdmeta.agent.times import AgentTimes
from etcdmeta.errors import EtcdMetaError
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.services.election import read_leaders
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

NEEDED_SERVICES = ("retention", "ledger")
"""Without the others, a command or a write does their work, or an operator only lacks a hint."""


class MissingServices:
    """For a node that is connected to etcd. ``names``: the needed services that its own agent does not run."""

    def __init__(self, store: MetaStore, node_id: int, names: Collection[str], times: AgentTimes) -> None:
        self._store = store
        self._node_id = node_id
        self._names = names
        self._times = times
        self._missing: list[str] = []

    def find_problems(self) -> Iterator[NodeProblem]:
        if missing := self._missing:
            yield NodeProblem(kind=NodeProblemKind.NO_SERVICES, detail=", ".join(missing))

    async def run(self) -> None:
        """Runs until it is cancelled. One look without a leader may only have met an election."""
        before: list[str] = []
        while True:
            vacant = await run_in_thread(self._find_vacant)
            self._missing = [name for name in vacant if name in before]
            before = vacant
            await asyncio.sleep(self._times.lasting_problem)

    def _find_vacant(self) -> list[str]:
        try:
            if not ClusterSize.of(self._store.latest()).is_speaker(self._node_id):
                return []
            leaders = read_leaders(self._store, self._times.attempt)
        except EtcdMetaError:  # While etcd is away, no agent could lead.
            return []
        return [name for name in self._names if name not in leaders]
