"""Copying shards between database nodes. This module is for the developers of a database.

The metadata says which node owns which shard. When a shard is moved, its new owner must copy the shard's files from
another owner. `Copying` follows the metadata and calls the database's own code for that, a `ShardTransfer`::

    class MyTransfer(ShardTransfer):
        async def copy(self, job: CopyJob) -> None:
            async for done, total in self.pull(job.source.host, job.ticket):
                await job.report(done, total)
        ...

    Copying(store, node_id, MyTransfer(), gate=gate, fence=AgentFence(store, node_id, "127.0.0.1:8188")).start()
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from etcdmeta.clock import monotonic
from etcdmeta.copies.agent_fence import AgentFence
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_failure import SourceFailed
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.copies.shard_transfer import CopyJob, CopySource, DropGate, ShardTransfer
from etcdmeta.copies.sharing import ShareJob, ShareResult
from etcdmeta.copies.times import DEFAULT_TIMES, MAX_RETRY_DELAY_SECONDS, CopyTimes
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS, check_period
from etcdmeta.errors import ConfigurationInvalid
from etcdmeta.green_threads import is_event_loop_taken
from etcdmeta.seconds import check_optional_seconds
from etcdmeta.store import Fence, MetaStore
from etcdmeta.store.operations import Clock

__all__ = [
    "DEFAULT_GRACE_SECONDS",
    "DEFAULT_MAX_COPIES",
    "DROP_INTERVAL_SECONDS",
    "MAX_RETRY_DELAY_SECONDS",
    "AgentFence",
    "CopyJob",
    "CopySource",
    "Copying",
    "DropGate",
    "ShardTransfer",
    "ShareJob",
    "ShareResult",
    "SourceFailed",
]

DEFAULT_MAX_COPIES = 2
DEFAULT_GRACE_SECONDS = 24 * 3600.0
DROP_INTERVAL_SECONDS = 60.0


class Copying:
    """Makes the copies that the metadata requests of a node, and deletes the files of shards that it no longer owns.

    It runs from `start` to `stop`, in a thread with an asyncio loop, in which ``transfer`` runs, too.

    - ``gate``: the node's `Gate`. With it, the node also catches up by itself after it has missed writes or has
      reported damage, looks for lost shards, counts its starts, and pulls the shards that are in doubt after a crash.
    - ``at_once``: how many shards are copied at the same time.
    - ``grace``: seconds until the files of a shard are deleted that the node no longer owns. None keeps them until an
      operator deletes them. After a restore, files that the metadata does not explain are kept until they are released.
    - ``grace_file``: where the node saves how much of each grace period has passed, so that a restart does not begin it
      again. By default it is beside the gate's file. Without both, nothing is saved. Without a gate, the shards that
      were deleted for a max size are noted beside this file.
    - ``look_every``: seconds between two checks for such files.
    - ``verify_every``: if the transfer can `ShardTransfer.share`, all shards are verified within so many seconds. None
      turns off all verification in the background.
    - ``fence``: returns the liveness of the node, which its commits must compare. While it returns None, commits wait.
      So if another instance of the node has taken over, this one changes and deletes nothing. If ``store`` is that of
      the node's `Agent`, the default is its fence. Otherwise use `AgentFence`, or commits compare nothing of this kind.
    - ``clock``, ``monotonic``: for tests. ``times``: only for the tests of etcdmeta.

    Nothing about running copies is remembered between runs, because the owners' statuses contain everything:

    - After a crash, the node starts its unfinished copies again.
    - A copy reports its result with the number of its attempt. If there is a newer attempt, the result is ignored.
    - If the node is being emptied, it cancels its copies of shards that it has not served yet.
    - If the source is down and another owner is live, the copy continues from that one, as a new attempt. If the copy
      belongs to an active plan, the plan starts the new attempt, because only one process can keep the plan's limits.
    - Only one task works on a shard at a time: a new attempt waits until the previous one, or a deletion, has ended.
    """

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        transfer: ShardTransfer,
        *,
        at_once: int = DEFAULT_MAX_COPIES,
        grace: float | None = DEFAULT_GRACE_SECONDS,
        look_every: float = DROP_INTERVAL_SECONDS,
        fence: Callable[[], Fence | None] | None = None,
        clock: Clock | None = None,
        monotonic: Callable[[], float] = monotonic,
        gate: DropGate | None = None,
        verify_every: float | None = DEFAULT_VERIFY_EVERY_SECONDS,
        grace_file: str | Path | None = None,
        times: CopyTimes = DEFAULT_TIMES,
    ) -> None:
        _check_gate(store, node_id, gate)
        check_period(verify_every)
        if fence is None and (agent := store.internal.find_agent(node_id)) is not None:
            fence = agent.fence
        context = JobContext(
            store,
            node_id,
            transfer,
            gate=gate,
            fence=fence,
            clock=clock,
            monotonic=monotonic,
            times=times,
            grace_file=None if grace_file is None else Path(grace_file),
        )
        self._jobs = NodeJobs(context, at_once=at_once, grace=grace, look_every=look_every, verify_every=verify_every)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._must_stop = False
        """For a `stop` that comes before the thread has its loop."""
        # A program that uses this class has no loop to share, so this is the one place that makes one.
        name = f"etcdmeta-copying-{node_id}"
        self._thread = threading.Thread(target=self._run_thread, name=name, daemon=True)  # noqa: TID251

    @property
    def is_running(self) -> bool:
        """False before `start`, and when the thread has ended."""
        return self._thread.is_alive()

    def start(self) -> None:
        """Start the thread. Call this once. Raises `ConfigurationInvalid` if green threads have a loop already."""
        if is_event_loop_taken():
            raise ConfigurationInvalid(
                "Copying cannot start: a green thread of this process already runs an event loop",
                rule="all green threads together can run one event loop of asyncio, and each Copying needs its own",
                remedy="start one Copying in each process, or patch with thread=False",
            )
        self._thread.start()

    def stop(self, timeout: float = 10.0) -> None:
        """Interrupt all copies, which the next process starts again. Call this after the node's last write.

        While the gate and the store are open, it records an orderly stop. Otherwise the next start is in doubt.
        """
        check_optional_seconds(timeout)
        self._must_stop = True
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop is closed already
                self._loop.call_soon_threadsafe(self._jobs.stop)
        if self._thread.ident is not None:
            self._thread.join(timeout)

    def _run_thread(self) -> None:
        asyncio.run(self._run_jobs())  # noqa: TID251
        self._jobs.prove_stop()

    async def _run_jobs(self) -> None:
        self._loop = asyncio.get_running_loop()  # noqa: TID251
        if not self._must_stop:
            await self._jobs.run()


def _check_gate(store: MetaStore, node_id: int, gate: DropGate | None) -> None:
    """Raises `ConfigurationInvalid` if the node has a gate, and this is not it."""
    node = store.latest().find_node(node_id) if store.freshness().cluster_id is not None else None
    if gate.node_id != node_id if gate is not None else node is not None and node.uses_gate:
        raise ConfigurationInvalid(
            f"Copying needs the gate of node {node_id}",
            value=node_id,
            rule="without it, the node does not catch up, and can delete points that it has just stored",
            remedy="pass gate=…; if the database has no gate any more, execute "
            f"etcdmeta.commands.replication.SetGateUse(node_id={node_id}, uses_gate=False) once",
        )
