"""`BaseNode`: the order in which the parts of a node start and stop, whatever its engine stores."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

from etcdmeta import clock
from etcdmeta.agent.agent import Agent
from etcdmeta.agent.config import AgentConfig, parse_host_port
from etcdmeta.agent.disk_monitor import WatchedDisk
from etcdmeta.agent.http.auth import PortRules
from etcdmeta.agent.http.client_certificates import check_own_certificate
from etcdmeta.agent.jobs import Job
from etcdmeta.agent.tls import ServerCertificates
from etcdmeta.copies.context import JobContext, SearchedShards
from etcdmeta.copies.copying import DEFAULT_MAX_COPIES, DROP_INTERVAL_SECONDS
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.copies.shard_transfer import ShardTransfer
from etcdmeta.copies.start_count import STOP_TIMEOUT_SECONDS
from etcdmeta.dataplane.loop_calls import LoopCalls, make_stopping_error
from etcdmeta.dataplane.storage.calls import StorageCalls
from etcdmeta.dataplane.storage.full_disk import FullDiskCheck
from etcdmeta.dataplane.storage.hangs import LONG_CALL_SECONDS, Call
from etcdmeta.dataplane.storage.turns import Purpose
from etcdmeta.dataplane.storage.unwritable_disk import UnwritableDiskCheck, takes_small_file
from etcdmeta.dataplane.times import DataPlaneTimes
from etcdmeta.dataplane.traffic.failing_requests import FailingRequests
from etcdmeta.dataplane.traffic.load_meter import LoadMeter
from etcdmeta.dataplane.wire.client import PeerClient
from etcdmeta.dataplane.wire.first_contact import FirstContact
from etcdmeta.dataplane.wire.port import Admit, NodePort
from etcdmeta.dataplane.wire.reachability import Reachability
from etcdmeta.errors import ConfigurationInvalid, ShardUnavailable, Unavailable, WaitTimedOut
from etcdmeta.model.entities import NodeLoad, ProbeReport
from etcdmeta.page import page_routes
from etcdmeta.replication import Gate
from etcdmeta.replication.gate_start import ShardFiles
from etcdmeta.threads import run_in_thread

_STORAGE_DRAIN_SECONDS = 0.5
"""How long the shutdown waits for calls of the storage, after the writes and copies have ended."""
_MIN_DROP_INTERVAL_SECONDS = 0.1


class EngineParts(NamedTuple):
    """What a kind of node builds on its gate. ``client`` is for the probes, and `JobContext` describes the next two.

    ``start_serving`` is called when the jobs run. It starts the router and any further work in the background, and
    returns what requests need.
    """

    client: PeerClient
    transfer: ShardTransfer
    searched_shards: SearchedShards | None
    storage_calls: StorageCalls
    start_serving: Callable[[LoopCalls], Awaitable[Any]]


class BaseNode(Agent):
    """An `Agent` with a storage, a port, a gate, probes, jobs and a router. The agent ends last.

    A kind of node implements `_open_storage`, `_make_port`, `_open_gate` and `_make_parts`. It adds to ``_parts`` what
    must end with the node. This is neither an `abc.ABC` nor generic, because either could break a subclass of
    `DatabaseNode`.

    ``folder`` has the shards, and gets the gate's file. `DatabaseNode` describes the other arguments.
    """

    _times: DataPlaneTimes

    def __init__(
        self,
        config: AgentConfig,
        folder: Path,
        grace: float,
        times: DataPlaneTimes,
        shard_files: ShardFiles | None = None,
        jobs: Iterable[Job] = (),
    ) -> None:
        _check_arguments(config, grace)
        super().__init__(config, routes=page_routes, jobs=jobs, times=times)
        self._storage_folder = folder
        self._gate_file = folder / "gate"
        self._shard_files = shard_files
        self._disk = self._disk or WatchedDisk(folder, has_all_shards=False)
        self._grace = grace
        self._verify_every: float | None = None
        self._parts = AsyncExitStack()
        """What has been started. It ends in the opposite order."""
        self._gate: Gate | None = None
        self._node_jobs: NodeJobs | None = None
        self._full_disk = FullDiskCheck(folder, self)
        self._unwritable_disk = UnwritableDiskCheck(folder, self)
        self._reachability: Reachability | None = None
        self._first_contact: FirstContact | None = None
        self._load_meter = LoadMeter(times.load_window)
        self._serving: Any = None
        self._is_stopping = False
        self._has_started = asyncio.Event()

    async def __aenter__(self) -> Self:
        try:
            await run_in_thread(self.start)
        except asyncio.CancelledError:
            self.end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await run_in_thread(self.stop)

    # --- What a kind of node adds

    @abstractmethod
    def _open_storage(self) -> Any:
        """Makes the object that calls the engine. It has ``close`` and ``join``, like `StorageCalls`."""

    @abstractmethod
    def _make_port(self, certificates: ServerCertificates | None, admit: Admit) -> NodePort[Any]:
        """Makes the port. Its handlers get their parts from `_wait_until_serving`."""

    @abstractmethod
    def _open_gate(self, path: Path) -> Gate:
        """Opens the gate, with ``_shard_files``. It runs in a thread."""

    @abstractmethod
    async def _make_parts(self, gate: Gate, storage: Any, certificates: ServerCertificates | None) -> EngineParts:
        """Makes the parts that need the gate. The node has joined, or has the metadata from its cache file."""

    # --- For requests

    def _require_serving(self) -> Any:
        serving = self._serving  # read once, because the shutdown clears it in another thread
        if serving is not None:
            return serving
        if self._is_stopping:
            raise make_stopping_error(self._failure)
        raise Unavailable("the node has not started yet", remedy="wait until it is ready, or use another node")

    async def _wait_until_serving(self) -> Any:
        """Waits a moment for the gate, because other nodes write to this one as soon as it is live."""
        if self._serving is None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._has_started.wait(), self._times.start_wait)
        return self._require_serving()

    # --- The start

    async def _start(self) -> None:
        self._disk_watch.check_room = self._look_at_disk
        storage = self._open_storage()
        self._parts.push_async_callback(self._close_storage, storage)
        self._parts.push_async_callback(self._prove_stop)
        # The port comes first, so that a node which nobody could reach does not join the cluster.
        certificates = await self._open_port()
        await super()._start()
        await self._wait_until_seen_as_live()
        await self._start_serving(storage, certificates)
        if self._first_contact is not None and self.fence() is not None:
            await self._first_contact.wait()

    async def _wait_until_seen_as_live(self) -> None:
        """Waits until the node's own cache shows that it is live.

        Until then it would take itself for down, and begin no catch-up. A cache file can still have the previous lease.
        """
        if (fence := self.fence()) is not None:  # otherwise it starts without etcd
            with suppress(WaitTimedOut):
                await run_in_thread(self.store.wait_for, lambda snapshot: snapshot.revision >= fence.create_revision)

    async def _open_port(self) -> ServerCertificates | None:
        """Returns the certificates, if the nodes use mutual TLS."""
        config, certificates = self.config, None
        host, port = parse_host_port(config.host)
        if config.listens_on_all_addresses:
            host, _ = parse_host_port(config.listen)
        if config.has_mutual_tls:
            certificates = self._load_certificates()
            check_own_certificate(certificates.mutual_tls(), config.host, config.rules)
        # As long as the requests between nodes need no proof, they offer all points anyway, also with --insecure.
        rules = PortRules("admins", certificates is None, self._find_certificate_holders())
        server = self._make_port(certificates, self._make_authenticator(rules).admit)
        server.on_peer = self._note_peer
        await server.start(host, port)
        self._parts.push_async_callback(server.stop)
        return certificates

    def _note_peer(self, host: str) -> None:
        if self._first_contact is not None and self._first_contact.note_request(host):
            self._wake_heartbeat()

    async def _start_serving(self, storage: Any, certificates: ServerCertificates | None) -> None:
        assert self._gate_file is not None
        gate = self._gate = await run_in_thread(self._open_gate, self._gate_file)
        engine = await self._make_parts(gate, storage, certificates)
        reachability = self._reachability = Reachability(self.store, self.node_id, engine.client, self._times)
        self._problems.add_source(reachability.find_problems)
        self._run_in_background("probing other nodes", reachability.run)
        self._first_contact = FirstContact(self.store, self.node_id, engine.client, self._times)
        self._run_in_background("probing new nodes", self._first_contact.run)
        self._run_in_background("probing the disk", partial(self._probe_disk, engine.storage_calls))
        self._run_in_background("watching the storage's writes", partial(self._watch_writes, engine.storage_calls))
        await self._start_jobs(gate, engine.transfer, engine.searched_shards)
        calls = LoopCalls()
        serving = await engine.start_serving(calls)
        self._parts.push_async_callback(calls.close, self._times.drain)
        self._serving = serving
        self._has_started.set()

    def _run_in_background(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Keeps work running until all that was started after it has ended."""
        self._parts.callback(self._keep_running(name, work).cancel)

    async def _start_jobs(self, gate: Gate, transfer: ShardTransfer, shards: SearchedShards | None) -> None:
        context = JobContext(
            self.store, self.node_id, transfer, gate=gate, fence=self.fence, times=self._times, searched_shards=shards
        )
        jobs = self._node_jobs = NodeJobs(
            context,
            at_once=DEFAULT_MAX_COPIES,
            grace=self._grace,
            look_every=min(DROP_INTERVAL_SECONDS, max(_MIN_DROP_INTERVAL_SECONDS, self._grace)),
            verify_every=self._verify_every,
        )
        running = asyncio.ensure_future(jobs.run())

        async def stop_jobs() -> None:
            jobs.stop()
            await asyncio.wait([running], timeout=self._times.drain)

        self._parts.push_async_callback(stop_jobs)
        if self.fence() is not None:  # Until etcd has this start, an image from before it passes for the present disk.
            with suppress(TimeoutError):
                await asyncio.wait_for(jobs.wait_for_start(), self._times.start_wait / 2)

    def _start_services(self) -> None:
        """With jobs, the elections begin only when the node can read and write."""
        start = super()._start_services

        async def start_when_serving() -> None:
            await self._has_started.wait()
            if not self._is_stopping:
                start()

        if self._own_jobs:
            self._create_task(start_when_serving())
        else:
            start()

    # --- What the node reports

    def _watch_requests(self, kind: type[FailingRequests]) -> FailingRequests:
        """Makes the object that must learn how each request has ended. The node reports what it finds."""
        failing = kind(
            lambda: self.store,
            self._times.lasting_problem,
            is_live=lambda: self._serving is not None and self.fence() is not None,
            is_hindered=self._problems.can_requests_hang,
            read_time=self.now,
        )
        self._parts.callback(failing.log.close)
        self._problems.add_source(failing.find_problems)
        return failing

    def _measure_load(self) -> NodeLoad:
        return self._load_meter.measure()

    def _report_probes(self) -> ProbeReport:
        """The results of probes. The port is open before the node is live, so even the first record has a report."""
        return ProbeReport(
            reached_node_ids=() if self._reachability is None else self._reachability.reached_ids,
            awaits_peer=self._first_contact is None or self._first_contact.awaits_peer,
        )

    def _note_storage_failure(self) -> None:
        self._full_disk.note_failure()
        self._unwritable_disk.note_failure()

    async def _probe_disk(self, calls: StorageCalls) -> None:
        """Writes a small file regularly, because an idle node would not notice that its disk refuses writes, or hangs.

        As a call of the storage, the probe is reported if it hangs, and is refused while the node's disk is missing.
        """
        probe = partial(takes_small_file, self._storage_folder)
        while True:
            began = clock.monotonic()
            await asyncio.sleep(self._times.disk_probe)
            # Under load, an fsync can wait long for the data of others. The writes themselves then show a hang.
            extra_seconds = LONG_CALL_SECONDS if calls.failing_writes.stored_at > began else 0.0
            with suppress(ShardUnavailable):
                if not await calls.run(Call("fsync", None, Purpose.READ, extra_seconds), probe):
                    self._note_storage_failure()

    async def _watch_writes(self, calls: StorageCalls) -> None:
        while True:
            await asyncio.sleep(self._times.look)
            calls.failing_writes.look(self.storage_problems)

    def _look_at_disk(self) -> None:
        if not self._find_disk_problem():  # otherwise it would measure, and write to, another disk
            self._unwritable_disk.look()
            self._full_disk.look()

    def _find_disk_problem(self) -> str:
        """Returns why the disk is no longer the node's own. Until the gate is open, there is no known problem."""
        return "" if self._gate is None else self._gate.find_disk_problem()

    # --- The shutdown

    async def _shut_down(self) -> None:
        # The agent ends last, because running writes need its store, and its lease keeps the node live for them.
        self.health.is_ready = False
        self._is_stopping = True
        try:
            if self._own_jobs:  # They end first, so that a run can still store its result.
                await self._stop_services()
            await self._parts.aclose()
        finally:
            self._serving = None
            await super()._shut_down()

    async def _prove_stop(self) -> None:
        """The port has closed, so the node confirms no more writes."""
        if self._node_jobs is not None:
            await self._run_with_timeout("recording the stop", self._node_jobs.prove_stop, STOP_TIMEOUT_SECONDS)

    async def _close_storage(self, storage: Any) -> None:
        storage.close()
        wait = partial(self._close_gate_when_idle, storage)
        await self._run_with_timeout("a call of the storage", wait, _STORAGE_DRAIN_SECONDS)

    def _close_gate_when_idle(self, storage: Any) -> None:
        """Blocks, so that the gate's file stays locked while a call of the storage hangs.

        Otherwise the next node in this folder could acknowledge points that a late ``drop`` of this one deletes.
        """
        storage.join()
        if self._gate is not None:
            self._gate.close()


def _check_arguments(config: AgentConfig, grace: float) -> None:
    if config.data_dir is None:
        raise ConfigurationInvalid(
            "a database node needs a data directory",
            rule="its agent keeps the identity of the node there",
            remedy="pass data_dir and host to AgentConfig",
        )
    config.check_node_port()
    if not grace >= 0:
        raise ConfigurationInvalid(
            f"invalid grace: {grace} s",
            value=grace,
            rule="it is at least 0",
            remedy="leave it out to keep the files of moved shards for a day",
        )
