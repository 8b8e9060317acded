"""`FirstContact`: shows that a new process of a node can be reached ("Unreachable nodes" in schemas/README.md)."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from etcdmeta import clock
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.wire.client import PeerClient
from etcdmeta.errors import RecordUnreadable, WaitTimedOut
from etcdmeta.model.probes import awaits_peer, find_probed_nodes, find_probers
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import run_in_thread

_FIRST_PAUSE_SECONDS = 0.1


class FirstContact:
    """Notices when a peer first reaches this node, and probes at once the nodes that await a peer."""

    def __init__(self, store: MetaStore, node_id: int, client: PeerClient, times: DataPlaneTimes) -> None:
        self.awaits_peer = True
        """See `ProbeReport`. Any thread may read this."""
        self._store = store
        self._node_id = node_id
        self._client = client
        self._times = times

    def note_request(self, host: str) -> bool:
        """Returns whether this request of a node is the first contact. ``host``: the address to which it was sent.

        The address of another node proves nothing. If that is on loopback, this node may even have sent the request.
        """
        if not self.awaits_peer:
            return False
        with suppress(RecordUnreadable):
            addressee = self._store.latest().node_by_host(host)
            self.awaits_peer = addressee is not None and addressee.id != self._node_id
        return not self.awaits_peer

    async def wait(self) -> None:
        """Waits a while until the metadata shows the first contacts of this node, and of those that it probes.

        Otherwise a shard group that is created just after a start would leave out healthy nodes for its whole life.
        """
        with suppress(WaitTimedOut):
            await run_in_thread(self._store.wait_for, self._is_settled, self._times.first_contact)

    def _is_settled(self, snapshot: Snapshot) -> bool:
        if find_probers(snapshot, self._node_id) and awaits_peer(snapshot, self._node_id):
            return False
        # A node that has long awaited a peer in vain must not delay the start of all others.
        return all(map(snapshot.unreached_by, self._find_waiting(snapshot).values()))

    def _find_waiting(self, snapshot: Snapshot) -> dict[int, int]:
        """The ids of the probed nodes that await a peer, by the instance of their process."""
        waiting = (other for other in find_probed_nodes(snapshot, self._node_id) if awaits_peer(snapshot, other))
        return {record.instance: record.node_id for record in map(snapshot.liveness, waiting) if record}

    async def run(self) -> None:
        """Runs on the client's event loop, until it is cancelled."""
        call_on_loop = asyncio.get_running_loop().call_soon_threadsafe  # noqa: TID251 - news comes from a thread
        news = asyncio.Event()

        def notice(publication: Publication) -> None:
            if self._find_waiting(publication.snapshot).keys() - known:
                with suppress(RuntimeError):  # the loop has ended
                    call_on_loop(news.set)

        known: frozenset[int] = frozenset()
        end_tap = self._store.internal.tap(notice)
        try:
            async with asyncio.TaskGroup() as tasks:  # One node that is silent must not delay the probes of another.
                while True:
                    await news.wait()
                    news.clear()
                    waiting = self._find_waiting(self._store.latest())
                    for instance in sorted(waiting.keys() - known):
                        tasks.create_task(self._probe(waiting[instance]))
                    known = frozenset(waiting)
        finally:
            end_tap()

    async def _probe(self, node_id: int) -> None:
        """Repeats the probe, because a node is live before it serves. After that, the regular probes are enough."""
        pause, end = _FIRST_PAUSE_SECONDS, clock.monotonic() + 2 * self._times.problem_look
        while (node := self._store.latest().find_node(node_id)) and awaits_peer(self._store.latest(), node_id):
            await self._client.probe(node_id, node.host)
            if clock.monotonic() >= end:
                return
            await asyncio.sleep(pause)
            pause = min(2 * pause, self._times.start_wait)
