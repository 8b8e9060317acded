"""`Reachability`: finds the live nodes that this one cannot reach ("Unreachable nodes" in schemas/README.md).

It keeps probing a few nodes, so a fault needs no traffic to be found. It also probes those that have left a request
unanswered, until they answer. The number of probes in a round is limited, however many nodes the cluster has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

from etcdmeta import clock
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.wire.client import PeerClient
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.probes import SAMPLE_SIZE, choose_named, choose_sample, find_probed_nodes, is_widespread
from etcdmeta.store import MetaStore


class _Findings(NamedTuple):
    """The result of a round.

    - ``obstacles``: by the id of each node that it has missed, the address, and why the probe has failed.
    - ``sample``: the nodes that show how much of the cluster this one reaches. Empty while it misses none.
    - ``reached_ids``: see `ProbeReport`.
    """

    obstacles: Mapping[int, str] = MappingProxyType({})
    sample: Collection[int] = ()
    reached_ids: tuple[int, ...] = ()


class Reachability:
    """Its facts come from its own probes, and from the other requests of ``client``."""

    def __init__(self, store: MetaStore, node_id: int, client: PeerClient, times: DataPlaneTimes) -> None:
        self._store = store
        self._node_id = node_id
        self._client = client
        self._times = times
        self._findings = _Findings()

    def find_problems(self) -> Iterator[NodeProblem]:
        """Any thread may call this."""
        obstacles, sample, _ = self._findings
        if missed := obstacles.keys() & self._find_unanswered(self._times.lasting_problem):
            snapshot = self._store.latest()
            misses_many = is_widespread(snapshot, obstacles, sample)
            node_ids = choose_named(snapshot, self._node_id, missed, is_widespread=misses_many)
            yield NodeProblem(
                kind=NodeProblemKind.UNREACHABLE,
                detail=", ".join(obstacles[node_id] for node_id in node_ids),
                node_ids=node_ids,
                is_widespread=misses_many,
            )

    @property
    def reached_ids(self) -> tuple[int, ...]:
        """See `ProbeReport`. Any thread may read this."""
        return self._findings.reached_ids

    async def run(self) -> None:
        """Runs on the client's event loop, until it is cancelled."""
        while True:
            await asyncio.sleep(self._times.problem_look)
            self._forget_nodes_that_are_down()
            self._findings = await self._probe_round(self._findings)

    async def _probe_round(self, last: _Findings) -> _Findings:
        snapshot = self._store.latest()
        regular = {other for other in find_probed_nodes(snapshot, self._node_id) if snapshot.is_live(other)}
        unanswered = self._find_unanswered(self._times.problem_look)
        still_missed = set(last.obstacles).intersection(last.sample, self._find_unanswered(0))
        probed = {*regular, *still_missed, *sorted(unanswered)[:SAMPLE_SIZE]}
        obstacles = await self._probe_all(probed)

        sample = last.sample if obstacles else ()
        if obstacles.keys() - last.obstacles.keys():
            # This may be a partition. Nothing is reported before the node knows on which side most of the others are.
            sample = choose_sample(self._store.latest(), self._node_id)
            obstacles |= await self._probe_all(sample - probed)
        reached_ids = sorted(other for other in regular if other not in obstacles and snapshot.unreached_by(other))
        return _Findings(obstacles, sample, tuple(reached_ids))

    def _forget_nodes_that_are_down(self) -> None:
        snapshot, unanswered = self._store.latest(), self._client.unanswered_since
        for node_id in [node_id for node_id in unanswered if snapshot.is_live(node_id) is False]:
            del unanswered[node_id]

    def _find_unanswered(self, seconds: float) -> list[int]:
        snapshot, limit = self._store.latest(), clock.monotonic() - seconds
        waiting = [node_id for node_id, since in self._client.unanswered_since.copy().items() if since <= limit]
        return [node_id for node_id in waiting if snapshot.is_live(node_id) is not False]

    async def _probe_all(self, node_ids: Collection[int]) -> dict[int, str]:
        """Returns the obstacles."""
        ordered = sorted(node_ids)
        obstacles = await asyncio.gather(*map(self._probe, ordered))
        return {node_id: why for node_id, why in zip(ordered, obstacles, strict=True) if why}

    async def _probe(self, node_id: int) -> str:
        node = self._store.latest().find_node(node_id)
        obstacle = "" if node is None else await self._client.probe(node_id, node.host)
        return f"{node.host} ({obstacle})" if node is not None and obstacle else ""
