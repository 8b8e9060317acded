"""`RemoteTransfer`: lets `Copying` run in the agent while another process has the files."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from typing import NamedTuple

from etcdmeta.errors import Refused
from etcdmeta.replication.tickets import Ticket, require_trusted
from etcdmeta.rpc.pb import node_pb2 as pb
from etcdmeta.services.copying import CopyJob, ShardTransfer
from etcdmeta.store import MetaStore

_MAX_ERROR_LENGTH = 500


@dataclass
class RemoteGate:
    """Stands for the gate in the database's process, which checks the ticket of each deletion."""

    node_id: int

    def drop(self, shard_id: int) -> AbstractAsyncContextManager[int]:
        return nullcontext(shard_id)


class OpenTask(NamedTuple):
    """A task that the database has not finished. ``job``: if it is a copy."""

    result: Future[pb.FinishTaskRequest]
    job: CopyJob | None


class RemoteTransfer(ShardTransfer):
    """Turns each call into a task of ``node.proto``, and waits for its result. ``send`` must not block."""

    def __init__(self, store: MetaStore, node_id: int, send: Callable[[pb.Task], object]) -> None:
        self.open_tasks: dict[int, OpenTask] = {}
        """By id. Any thread may take one out, and set its result."""
        self.is_connected = True
        self._store = store
        self._node_id = node_id
        self._send = send

    async def copy(self, job: CopyJob) -> None:
        source, ticket = job.source, str(job.ticket)
        copy = pb.Task.Copy(shard_id=job.shard.id, source_id=source.node_id, source_host=source.host, ticket=ticket)
        await self._run(pb.Task(copy=copy), job)

    async def drop(self, shard_id: int) -> None:
        snapshot = self._store.latest()
        cluster = require_trusted(snapshot)
        # With this revision, the gate raises its floor to a map that is as new as the decision to delete.
        ticket = Ticket(cluster.cluster_id, cluster.epoch, self._node_id, shard_id, 0, snapshot.revision)
        await self._run(pb.Task(drop=pb.Task.Drop(shard_id=shard_id, ticket=str(ticket))))

    async def shards(self) -> Collection[int]:
        return list((await self._run(pb.Task(list_shards=pb.Task.ListShards()))).shard_ids)

    async def _run(self, task: pb.Task, job: CopyJob | None = None) -> pb.FinishTaskRequest:
        task.id = secrets.randbits(52) + 1  # random, so that a late result fits no task of another stream or agent
        opened = self.open_tasks[task.id] = OpenTask(Future(), job)
        finished = asyncio.wrap_future(opened.result)
        if self.is_connected:
            self._send(task)
        try:
            result = await asyncio.shield(finished)
        except asyncio.CancelledError:
            if self.is_connected:  # the shard stays busy until the database has stopped working on it
                self._send(pb.Task(id=task.id, cancel=pb.Task.Cancel()))
                await asyncio.shield(finished)
            raise
        if not result.succeeded:
            why = repr(result.error[:_MAX_ERROR_LENGTH]) if result.error else "a failure without a reason"
            raise Refused(f"the database reports {why}")
        return result
