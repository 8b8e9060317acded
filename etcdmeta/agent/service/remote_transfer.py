"""`RemoteTransfer`: lets `Copying` run in the agent while another process has the files."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import Future, wait
from typing import NamedTuple

from etcdmeta.copies.copying import CopyJob, ShardTransfer
from etcdmeta.copies.sharing import OnProgress, ShareJob, ShareResult
from etcdmeta.errors import Refused, StoreClosed
from etcdmeta.model.size_record import ShardSize
from etcdmeta.replication.drop_confirmation import NO_SHARD
from etcdmeta.replication.tickets import Destination, Ticket, require_trusted
from etcdmeta.rpc.pb import node_pb2 as pb
from etcdmeta.store import MetaStore

_MAX_ERROR_LENGTH = 500
_CHECK_SECONDS = 0.25


class ShareProgress:
    """Passes the progress of a share from the loop of the agent to that of `Copying`, in which it is made."""

    def __init__(self, report: OnProgress) -> None:
        self._report = report
        self._loop = asyncio.get_running_loop()
        self._rows_done = 0
        self._pause: Future[None] | None = None

    async def advance(self, rows_done: int, timeout: float) -> None:
        """Returns when the database may go on, or after ``timeout`` seconds. A repeated call adds no rows."""
        if rows_done > self._rows_done:
            more_rows, self._rows_done = rows_done - self._rows_done, rows_done
            self._pause = asyncio.run_coroutine_threadsafe(self._pass_on(more_rows), self._loop)
        if self._pause is not None:
            await asyncio.wait([asyncio.wrap_future(self._pause)], timeout=timeout)

    async def _pass_on(self, rows: int) -> None:
        await self._report(rows)


class OpenTask(NamedTuple):
    """A task that the database has not finished. ``job``: if it is a copy. ``progress``: if it is a share."""

    result: Future[pb.FinishTaskRequest]
    job: CopyJob | None
    progress: ShareProgress | None = None


class RemoteTransfer(ShardTransfer):
    """Turns each call into a task of ``node.proto``, and waits for its result. ``send`` must not block."""

    def __init__(
        self,
        store: MetaStore,
        node_id: int,
        send: Callable[[pb.Task], object],
        *,
        can_share: bool = False,
        can_measure: bool = False,
    ) -> None:
        self.open_tasks: dict[int, OpenTask] = {}
        """By id. Any thread may take one out, and set its result."""
        self.is_connected = True
        self._store = store
        self._node_id = node_id
        self._send = send
        self._can_share = can_share
        self._can_measure = can_measure

    @property
    def can_share(self) -> bool:
        """Whether the database has declared the task."""
        return self._can_share

    @property
    def can_measure_shards(self) -> bool:
        """Whether the database has declared the task."""
        return self._can_measure

    async def copy(self, job: CopyJob) -> None:
        source, ticket = job.source, str(job.ticket)
        copy = pb.Task.Copy(shard_id=job.shard.id, source_id=source.node_id, source_host=source.host, ticket=ticket)
        await self._run(pb.Task(copy=copy), job)

    async def drop(self, shard_id: int) -> None:
        await self._run(self._make_drop(shard_id))

    def raise_floor(self) -> None:
        """For `DropConfirmation`. Blocks until the task or its stream has ended."""
        self._run_in_this_thread(self._make_drop(NO_SHARD))

    def list_written(self, since: int) -> set[int]:
        """For `RemoteDoubts`. Blocks until the task or its stream has ended."""
        return set(self._run_in_this_thread(pb.Task(list_written=pb.Task.ListWritten(since=since))).shard_ids)

    async def shards(self) -> Collection[int]:
        return list((await self._run(pb.Task(list_shards=pb.Task.ListShards()))).shard_ids)

    async def measure_shards(self) -> Mapping[int, int | ShardSize | None]:
        result = await self._run(pb.Task(measure_shards=pb.Task.MeasureShards()))
        shard_ids, sizes = result.shard_ids, result.shard_bytes
        if len(sizes) != len(shard_ids):
            raise Refused(f"the database reports {len(sizes)} shard_bytes for {len(shard_ids)} shard_ids")
        settled: Sequence[bool | None] = result.is_size_settled or [None] * len(sizes)
        if len(settled) != len(shard_ids):
            raise Refused(f"the database reports {len(settled)} is_size_settled for {len(shard_ids)} shard_ids")
        answers = zip(shard_ids, sizes, settled, strict=True)
        return {shard_id: None if size < 0 else ShardSize(size, is_settled) for shard_id, size, is_settled in answers}

    async def salvage(self, shard_id: int) -> None:
        await self._run(pb.Task(salvage=pb.Task.Salvage(shard_id=shard_id, ticket=self._make_own_ticket(shard_id))))

    async def share(self, job: ShareJob) -> ShareResult:
        share = pb.Task.Share(
            shard_id=job.shard_id,
            compare_with=_encode_owners(job.compare_with),
            send_to=_encode_owners(job.send_to),
            is_requested=job.is_requested,
        )
        differences = (await self._run(pb.Task(share=share), progress=ShareProgress(job.report))).differences
        if strangers := {found.node_id for found in differences} - {owner.node_id for owner in job.compare_with}:
            raise Refused(f"the database reports a difference for node {min(strangers)}, which is not in compare_with")
        return ShareResult(
            sent={found.node_id: found.sent_rows for found in differences if found.sent_rows},
            withheld={found.node_id: found.withheld_rows for found in differences if found.withheld_rows},
        )

    def _make_drop(self, shard_id: int) -> pb.Task:
        return pb.Task(drop=pb.Task.Drop(shard_id=shard_id, ticket=self._make_own_ticket(shard_id)))

    def _make_own_ticket(self, shard_id: int) -> str:
        """With its revision, the gate raises its floor to a map that is as new as the decision to remove data."""
        snapshot = self._store.latest()
        cluster = require_trusted(snapshot)
        return str(Ticket(cluster.cluster_id, cluster.epoch, self._node_id, shard_id, 0, snapshot.revision))

    def _open(self, task: pb.Task, job: CopyJob | None = None, progress: ShareProgress | None = None) -> OpenTask:
        task.id = secrets.randbits(52) + 1  # random, so that a late result fits no task of another stream or agent
        opened = self.open_tasks[task.id] = OpenTask(Future(), job, progress)
        if self.is_connected:
            self._send(task)
        return opened

    def _run_in_this_thread(self, task: pb.Task) -> pb.FinishTaskRequest:
        result = self._open(task).result
        while not wait([result], _CHECK_SECONDS).done:
            if not self.is_connected:
                raise StoreClosed("the stream of tasks has ended")
        return _check(result.result())

    async def _run(
        self, task: pb.Task, job: CopyJob | None = None, progress: ShareProgress | None = None
    ) -> pb.FinishTaskRequest:
        finished = asyncio.wrap_future(self._open(task, job, progress).result)
        try:
            result = await asyncio.shield(finished)
        except asyncio.CancelledError:
            if self.is_connected:  # the shard stays busy until the database has stopped working on it
                self._send(pb.Task(id=task.id, cancel=pb.Task.Cancel()))
                await asyncio.shield(finished)
            raise
        return _check(result)


def _check(result: pb.FinishTaskRequest) -> pb.FinishTaskRequest:
    if not result.succeeded:
        why = repr(result.error[:_MAX_ERROR_LENGTH]) if result.error else "a failure without a reason"
        raise Refused(f"the database reports {why}")
    return result


def _encode_owners(owners: Iterable[Destination]) -> list[pb.Task.Share.Owner]:
    return [pb.Task.Share.Owner(node_id=owner.node_id, host=owner.host, ticket=str(owner.ticket)) for owner in owners]
