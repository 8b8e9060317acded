"""`Reachability`: finds the live nodes that this one cannot reach.

It asks only nodes that have left a request unanswered, so its cost follows the requests, and not the number of nodes.
It keeps asking until they answer, so its report needs no traffic to stay or to end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from etcdmeta import clock
from etcdmeta.model.entities import NodeProblem, NodeProblemKind
from etcdmeta.model.node_problems import choose_ids
from etcdmeta.node.times import NodeTimes
from etcdmeta.node.wire.client import NodeClient
from etcdmeta.store import MetaStore


class Reachability:
    """Its facts come from the requests of ``client``."""

    def __init__(self, store: MetaStore, client: NodeClient, times: NodeTimes) -> None:
        self._store = store
        self._client = client
        self._times = times
        self._obstacles: dict[int, str] = {}
        """By node id: its address, and why the latest probe has failed."""

    def find_problems(self) -> Iterator[NodeProblem]:
        """Any thread may call this."""
        obstacles = self._obstacles
        if node_ids := choose_ids(obstacles.keys() & self._find_unanswered(self._times.lasting_problem)):
            detail = ", ".join(obstacles[node_id] for node_id in node_ids)
            yield NodeProblem(kind=NodeProblemKind.UNREACHABLE, detail=detail, node_ids=node_ids)

    async def run(self) -> None:
        """Runs on the client's event loop, until it is cancelled."""
        pause = self._times.problem_look
        while True:
            await asyncio.sleep(pause)
            self._forget_nodes_that_are_down()
            node_ids = choose_ids(self._find_unanswered(pause))
            obstacles = await asyncio.gather(*map(self._probe, node_ids))
            self._obstacles = {node_id: why for node_id, why in zip(node_ids, obstacles, strict=True) if why}

    def _forget_nodes_that_are_down(self) -> None:
        snapshot, unanswered = self._store.latest(), self._client.unanswered_since
        for node_id in [node_id for node_id in unanswered if snapshot.is_live(node_id) is False]:
            del unanswered[node_id]

    def _find_unanswered(self, seconds: float) -> list[int]:
        snapshot, limit = self._store.latest(), clock.monotonic() - seconds
        waiting = [node_id for node_id, since in self._client.unanswered_since.copy().items() if since <= limit]
        return [node_id for node_id in waiting if snapshot.is_live(node_id) is not False]

    async def _probe(self, node_id: int) -> str:
        node = self._store.latest().find_node(node_id)
        obstacle = "" if node is None else await self._client.probe(node_id, node.host)
        return f"{node.host} ({obstacle})" if node is not None and obstacle else ""
