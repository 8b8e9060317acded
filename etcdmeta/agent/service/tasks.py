"""The methods of ``node.proto`` for the database beside this agent: its first floor, its tasks and its damage.

While the database watches its tasks, the agent runs `Copying` for it. So a node in another language copies, catches up,
heals, verifies, and keeps, merges and deletes files by the same code as one in Python.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence

from etcdmeta.agent.service.dispatcher import Call
from etcdmeta.agent.service.node_keys import is_own_process
from etcdmeta.agent.service.remote_doubts import MapDoubts, RemoteDoubts, StartRecording, parse_start
from etcdmeta.agent.service.remote_gate import RemoteDamageGate, RemoteGate
from etcdmeta.agent.service.remote_notes import RemoteNotes
from etcdmeta.agent.service.remote_transfer import OpenTask, RemoteTransfer
from etcdmeta.agent.service.watchcache import WatchCache
from etcdmeta.agent.status import AgentInfo
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS, DEFAULT_MAX_COPIES, DROP_INTERVAL_SECONDS, Copying
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS
from etcdmeta.errors import (
    InvalidInput,
    NodeAlreadyRunning,
    NodeIdentityRefused,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from etcdmeta.replication.drop_confirmation import DropConfirmation
from etcdmeta.replication.gate_file import Floor
from etcdmeta.replication.gate_start import ShardFiles, check_identity, create_floor
from etcdmeta.rpc.pb import node_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.threads import run_in_thread

MAX_COPIES_AT_ONCE = 64
_CHECK_SECONDS = 0.25
_FLOOR_NAME = "the database's floor"
_SHARD_FILES: Mapping[int, ShardFiles] = {pb.CreateFloorRequest.INTACT: "intact", pb.CreateFloorRequest.LOST: "lost"}


class TaskMethods:
    """Implements these methods for one agent. Belongs to its event loop."""

    def __init__(
        self, store: MetaStore, watch_cache: WatchCache, info: AgentInfo, certificates: ServerCertificates | None
    ) -> None:
        self._store = store
        self._watch_cache = watch_cache
        self._info = info
        self._certificates = certificates
        self._transfer: RemoteTransfer | None = None
        """That of the open stream."""
        self._damage_gate: RemoteDamageGate | None = None
        """That of the open stream, if the database can salvage."""
        self._keeper: RemoteDoubts | None = None
        """That of the open stream, if the database knows doubt."""
        self._copying: Copying | None = None
        """That of the latest stream."""
        self._notes: RemoteNotes | None = None
        """None until a database has acted for the node."""

    def follow_doubts(self, call: Call, start: pb.Start) -> MapDoubts:
        node_id = self._identify(call)
        self._keep_notes(node_id)
        return MapDoubts(node_id, start, lambda: self._keeper)

    def note_new_shards(self) -> None:
        """Any thread may call this. See `RemoteNotes`."""
        if self._notes is not None:
            self._notes.note_new_shards()

    def _keep_notes(self, node_id: int) -> RemoteNotes:
        self._notes = self._notes or RemoteNotes(self._store, node_id, self._info.grace_file)
        return self._notes

    async def create_floor(self, call: Call, request: pb.CreateFloorRequest) -> pb.Floor:
        """The gate is recorded only by `watch_tasks`, when the database has stored the floor."""
        node_id, snapshot = self._identify(call), self._store.latest()
        named = snapshot.node_by_host(request.host)
        if named is None or named.id != node_id:
            raise NodeIdentityRefused(
                f"this is the agent of {snapshot.node(node_id).host}, not of {request.host!r}",
                value=request.host,
                rule="a database gets its floor from the agent of its own node",
                remedy="check the agent's address, and pass the value of its --host",
            )
        self._require_no_stream()
        shard_files = _SHARD_FILES.get(request.shard_files)
        floor = await call.commit_in_thread(create_floor, self._store, node_id, _FLOOR_NAME, shard_files)
        return pb.Floor(**floor._asdict())

    async def watch_tasks(self, call: Call, request: pb.WatchTasksRequest) -> None:
        node_id, (at_once, grace) = self._identify(call), _parse_options(request)
        _check_declarations(request)
        verify_every, start = _parse_period(request), parse_start(request)
        floor = Floor(*(getattr(request.floor, name) for name in Floor._fields))
        check_identity(floor, self._store.latest(), node_id, _FLOOR_NAME)
        noting = await run_in_thread(self._keep_notes(node_id).load)
        self._require_no_stream()
        if self._copying is not None and self._copying.is_running:
            raise Unavailable("the tasks of the previous stream are still ending", remedy="try again in a moment")
        outbox = asyncio.Queue[pb.Task]()  # small: `Copying` waits for the result of each task
        loop = asyncio.get_running_loop()

        def send(task: pb.Task) -> None:
            loop.call_soon_threadsafe(outbox.put_nowait, task)

        transfer = RemoteTransfer(
            self._store, node_id, send, can_share=request.can_share, can_measure=request.can_measure
        )
        keeper = None if start is None else RemoteDoubts(self._store, node_id, start, transfer)
        damage_gate = RemoteDamageGate(node_id, noting, keeper) if request.can_salvage else None
        if damage_gate is not None:
            _add_damage(damage_gate, request.damaged)
        copying = Copying(
            self._store,
            node_id,
            transfer,
            gate=damage_gate or RemoteGate(node_id, noting, keeper),
            fence=self._info.fence if keeper is None else lambda: keeper.guard(self._info.fence()),
            at_once=at_once,
            grace=None if grace == math.inf else grace,
            look_every=min(DROP_INTERVAL_SECONDS, max(_CHECK_SECONDS, grace)),
            verify_every=verify_every,
            grace_file=self._info.grace_file,
        )
        drops = DropConfirmation(self._store, node_id, transfer.raise_floor)
        recording = StartRecording(self._store, node_id, start, keeper, self._info.fence)
        self._transfer, self._damage_gate, self._keeper, self._copying = transfer, damage_gate, keeper, copying
        try:
            copying.start()
            await call.write(b"")
            while copying.is_running:
                self._watch_cache.check_open()
                if keeper is not None and keeper.is_outdated():
                    raise Unavailable("the tasks were chosen by outdated metadata", remedy="watch again")
                if (task := await _next_task(outbox)) is not None:
                    await call.write(task.SerializeToString())
        finally:
            self._transfer = self._damage_gate = self._keeper = None
            transfer.is_connected = False
            drops.close()
            recording.close()
            copying.stop(timeout=0)
        raise Unavailable("the agent has stopped copying shards", remedy="watch again; its log has the cause")

    async def report_progress(self, call: Call, request: pb.ReportProgressRequest) -> pb.ReportProgressResponse:
        task = self._open_tasks(call, request.task_id)[request.task_id]
        if (least := min(request.bytes_done, request.bytes_total)) < 0:
            raise InvalidInput(f"invalid number of bytes: {least}", value=least, remedy="leave out what is unknown")
        if task.progress is not None:
            await task.progress.advance(request.rows_done, call.remaining_seconds())
        if task.job is not None:
            await task.job.report(
                request.bytes_done if request.HasField("bytes_done") else None,
                request.bytes_total if request.HasField("bytes_total") else None,
            )
        return pb.ReportProgressResponse()

    async def finish_task(self, call: Call, request: pb.FinishTaskRequest) -> pb.FinishTaskResponse:
        tasks = self._open_tasks(call, request.task_id)
        if request.succeeded and request.error:
            raise InvalidInput("a task that has succeeded cannot have an error", remedy="set only one of the two")
        tasks.pop(request.task_id).result.set_result(request)
        return pb.FinishTaskResponse()

    async def report_damage(self, call: Call, request: pb.ReportDamageRequest) -> pb.ReportDamageResponse:
        node_id = self._identify(call)
        if self._damage_gate is None:
            raise NotFound(
                f"node {node_id} has no open stream of tasks with can_salvage",
                value=node_id,
                rule="the agent knows a node's damage only while that stream is open",
                remedy="call WatchTasks with can_salvage, and list all damaged shards in its request",
            )
        _add_damage(self._damage_gate, request.damaged)
        return pb.ReportDamageResponse()

    def _open_tasks(self, call: Call, task_id: int) -> dict[int, OpenTask]:
        """Raises `NotFound` unless this task is among them."""
        self._identify(call)
        if self._transfer is None or task_id not in self._transfer.open_tasks:
            raise NotFound(
                f"there is no open task {task_id}",
                value=task_id,
                rule="a task ends when it is finished, or with its stream",
                remedy="forget it: work that is still needed comes as a new task",
            )
        return self._transfer.open_tasks

    def _identify(self, call: Call) -> int:
        """The id of the node for which the caller acts."""
        if not is_own_process(call, self._certificates):
            raise PermissionDenied(
                f"{call.client} is not allowed to act for the node of this agent",
                value=call.client,
                rule="the database beside an agent uses the agent's certificate",
                remedy="connect to the agent of your own node, with the files of its --tls-cert and --tls-key",
            )
        if not self._info.node_id:
            raise NodeIdentityRefused(
                "this agent has no node", remedy="start it with --data-dir and --host, and wait until it is ready"
            )
        return self._info.node_id

    def _require_no_stream(self) -> None:
        if self._transfer is not None:
            raise NodeAlreadyRunning(
                f"another process watches the tasks of node {self._info.node_id}",
                value=self._info.node_id,
                rule="one process has the shards of a node",
                remedy="stop it; if it has just ended, try again",
            )


async def _next_task(outbox: asyncio.Queue[pb.Task]) -> pb.Task | None:
    try:
        async with asyncio.timeout(_CHECK_SECONDS):
            return await outbox.get()
    except TimeoutError:
        return None


def _parse_options(request: pb.WatchTasksRequest) -> tuple[int, float]:
    """The number of copies at once, and the grace period."""
    at_once = request.copies_at_once or DEFAULT_MAX_COPIES
    grace = request.grace_seconds if request.HasField("grace_seconds") else DEFAULT_GRACE_SECONDS
    if not request.HasField("floor"):
        raise InvalidInput("WatchTasks without a floor", remedy="pass the stored one; CreateFloor returns the first")
    if at_once > MAX_COPIES_AT_ONCE:
        raise InvalidInput(f"invalid copies_at_once: {at_once}", value=at_once, rule=f"at most {MAX_COPIES_AT_ONCE}")
    if math.isnan(grace) or grace < 0:
        raise InvalidInput(f"invalid grace_seconds: {grace}", value=grace, rule="at least 0; infinity keeps all files")
    return at_once, grace


def _check_declarations(request: pb.WatchTasksRequest) -> None:
    if (request.can_share or request.damaged) and not request.can_salvage:
        field = "can_share" if request.can_share else "damaged"
        raise InvalidInput(
            f"WatchTasks has {field}, but not can_salvage",
            value=field,
            rule="a node that pushes rows or reports damage must be able to remove the damaged parts",
            remedy="do the task Salvage, and set can_salvage",
        )


def _parse_period(request: pb.WatchTasksRequest) -> float | None:
    """The ``verify_every`` of `Copying`."""
    if not request.HasField("verify_every_seconds"):
        return DEFAULT_VERIFY_EVERY_SECONDS
    seconds = request.verify_every_seconds
    if math.isnan(seconds) or seconds <= 0:
        raise InvalidInput(
            f"invalid verify_every_seconds: {seconds}",
            value=seconds,
            rule="greater than 0; infinity verifies only on request",
            remedy="leave it out to verify all shards within a week",
        )
    return None if seconds == math.inf else seconds


def _add_damage(gate: RemoteDamageGate, damaged: Sequence[pb.Damage]) -> None:
    """A missing reason is not refused: the node could then open no stream, and nothing would heal."""
    if any(damage.shard_id == 0 for damage in damaged):
        raise InvalidInput("damage without a shard", value=0, rule="ids count from 1", remedy="set shard_id")
    for damage in damaged:
        gate.report_damage(damage.shard_id, damage.reason)
