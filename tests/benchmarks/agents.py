"""Agents: many watchers of one agent, many nodes that join at once, and Fetch. The baseline is etcd without an agent.

The agent, its watchers and the writer are separate processes. On a machine with two cores they share the CPU. The watch
on etcd that they are compared with runs at the same time, under the same load.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import secrets
import statistics
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import grpc

from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.embedded import Cluster
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Transaction
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.rpc.pb import agent_pb2_grpc
from etcdmeta.rpc.position import encode_position
from etcdmeta.store import MetaStore, new_operation_id
from etcdmeta.testing.stores import serve_agent
from tests.benchmarks.commands import StatusToggle
from tests.benchmarks.dataset import make_cluster, open_store
from tests.benchmarks.measure import Pair, Result, Scale, Spread, alternate, ratio, seconds
from tests.benchmarks.raw import RawCommand, RawMember

_NAME = "agent"
_RATE = 50
"""Changes per second."""
_CHANNELS = 50
_TIMEOUT = 120.0
_METHOD = "/etcdmeta.agent.v1.Metadata/Watch"
_UNLIMITED = (("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1))


def run(scale: Scale) -> Iterator[Result]:
    yield from _measure_watch(scale)
    yield from _measure_join(scale)
    yield from _measure_fetch(scale)


# --- Watch with 500 streams


def _measure_watch(scale: Scale) -> Iterator[Result]:
    streams = min(500, max(5, scale.groups // 20))
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoint = cluster.endpoints[0]
        keyspace = make_cluster([endpoint], _NAME, min(1_000, scale.groups))
        store, strategy = open_store([endpoint], _NAME)
        with store:
            StatusToggle(store, 1).run()
            recorded = strategy.transaction
        pairs: dict[str, list[Pair]] = {"p50": [], "p99": []}
        with (
            _child_process(_run_agent, [endpoint]) as agent,
            _child_process(_run_watchers, agent.recv(), streams) as watchers,
            _child_process(_run_writer, endpoint, recorded, keyspace) as writer,
        ):
            idle = _ask(agent, "memory")
            before = _count_watchers(endpoint)
            _ask(watchers, "open")
            held = _ask(agent, "memory")
            after = _count_watchers(endpoint)
            for count in (scale.operations // 4, *[scale.operations] * min(3, scale.rounds)):
                with closing(_DirectWatch(endpoint, keyspace)) as direct:
                    sent = _ask(writer, count)
                    direct_latencies = direct.until(sent)
                latencies = _ask(watchers, sent)
                pairs["p50"].append(_make_pair(latencies, direct_latencies, 50))
                pairs["p99"].append(_make_pair(latencies, direct_latencies, 99))
    setting = f"{streams} streams, {_RATE} changes/s"
    for name, measured in pairs.items():
        what = f"change → in every `Watch` stream of one agent, {name} ÷ direct etcd watch"
        yield ratio(what, setting, measured[1:], unit="ms")
    per_stream = (held - idle) / streams
    yield Result("memory of the agent per stream", setting, Spread.of([per_stream / 1024]), "KiB")
    yield Result("watchers that the streams add on etcd", setting, Spread.of([after - before]), "")


def _make_pair(ours: list[float], baseline: list[float], percentile: int) -> Pair:
    def of(values: list[float]) -> float:
        ordered = sorted(values)
        return 1e3 * ordered[min(len(ordered) - 1, len(ordered) * percentile // 100)]

    return Pair(of(ours), of(baseline))


def _count_watchers(endpoint: str) -> int:
    """Reads the number of watchers from etcd's metrics."""
    address = endpoint if endpoint.startswith("http") else f"http://{endpoint}"
    with urllib.request.urlopen(f"{address}/metrics", timeout=_TIMEOUT) as answer:
        lines = answer.read().decode().splitlines()
    return int(next(float(line.split()[1]) for line in lines if line.startswith("etcd_debugging_mvcc_watcher_total ")))


class _DirectWatch:
    """A watch on etcd without an agent, for comparison."""

    def __init__(self, endpoint: str, keyspace: Keyspace) -> None:
        self._member = RawMember(endpoint)
        self._watch = self._member.watch(*keyspace.state_range)
        self._seen: dict[int, float] = {}
        self._arrived = threading.Condition()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        try:
            for answer in self._watch:
                moment = time.perf_counter()
                with self._arrived:
                    for event in answer.events:
                        self._seen.setdefault(event.kv.mod_revision, moment)
                    self._arrived.notify()
        except grpc.RpcError as error:  # `close` cancels the watch
            if "CANCELLED" not in str(error):
                raise

    def until(self, sent: dict[int, float]) -> list[float]:
        with self._arrived:
            if not self._arrived.wait_for(lambda: sent.keys() <= self._seen.keys(), _TIMEOUT):
                raise RuntimeError("the watch on etcd missed changes")
            return [self._seen[revision] - moment for revision, moment in sent.items()]

    def close(self) -> None:
        self._watch.close()
        self._reader.join(_TIMEOUT)
        self._member.close()


def _run_agent(pipe: Connection, endpoints: list[str]) -> None:
    """Runs an agent. Sends its address, and then its resident memory in bytes for each request."""
    with MetaStore.open(endpoints, cluster=_NAME, timeout=30.0) as store, serve_agent(store) as serving:
        pipe.send(serving.address)
        while pipe.recv() is not None:
            pipe.send(_resident_memory())


def _resident_memory() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096


def _run_watchers(pipe: Connection, address: str, streams: int) -> None:
    asyncio.run(_watch_all(pipe, address, streams))


async def _watch_all(pipe: Connection, address: str, streams: int) -> None:
    channels = [grpc.aio.insecure_channel(address, _UNLIMITED) for _ in range(min(_CHANNELS, streams))]
    seen: list[dict[int, float]] = [{} for _ in range(streams)]
    opened = asyncio.Semaphore(0)

    async def watch(number: int) -> None:
        method = channels[number % len(channels)].unary_stream(
            _METHOD,
            request_serializer=pb.WatchRequest.SerializeToString,
            response_deserializer=pb.WatchResponse.FromString,
        )
        async for message in method(pb.WatchRequest(cluster=_NAME)):
            moment = time.perf_counter()
            if message.opened:
                opened.release()
            for revision in message.revisions:
                if revision.revision in seen[number]:
                    raise RuntimeError("a stream received a change twice")
                seen[number][revision.revision] = moment

    loop = asyncio.get_running_loop()
    tasks: list[asyncio.Task[None]] = []
    while (question := await loop.run_in_executor(None, pipe.recv)) is not None:
        if question == "open":
            tasks = [asyncio.create_task(watch(number)) for number in range(streams)]
            for _ in range(streams):
                await asyncio.wait_for(opened.acquire(), _TIMEOUT)
            pipe.send(len(tasks))
            continue
        deadline = time.monotonic() + _TIMEOUT
        while not all(question.keys() <= stream.keys() for stream in seen):
            if time.monotonic() > deadline or any(task.done() for task in tasks):
                raise RuntimeError("not every stream received every change")
            await asyncio.sleep(0.05)
        pipe.send([stream[revision] - moment for stream in seen for revision, moment in question.items()])
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for channel in channels:
        await channel.close()


def _run_writer(pipe: Connection, endpoint: str, recorded: Transaction, keyspace: Keyspace) -> None:
    """Makes as many changes as requested, one every 20 ms. Returns the time at which each revision was sent."""
    member = RawMember(endpoint)
    command = RawCommand(recorded, keyspace, keyspace)
    command.begin(member)
    while (count := pipe.recv()) is not None:
        sent: dict[int, float] = {}
        start_time = time.perf_counter()
        for number in range(count):
            request = command.prepare()
            time.sleep(max(0.0, start_time + number / _RATE - time.perf_counter()))
            moment = time.perf_counter()
            sent[command.send(member, request)] = moment
        pipe.send(sent)
    member.close()


@contextmanager
def _child_process(target: Callable[..., None], *arguments: object) -> Iterator[Connection]:
    """Runs a process that receives requests through a pipe, and ends when it receives None."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=target, args=(child_pipe, *arguments), daemon=True)
    process.start()
    child_pipe.close()
    try:
        yield pipe
        pipe.send(None)
        process.join(_TIMEOUT)
    finally:
        process.terminate()
        process.join(_TIMEOUT)


def _ask(pipe: Connection, question: object) -> Any:
    pipe.send(question)
    if not pipe.poll(_TIMEOUT):
        raise RuntimeError("a process of the benchmark does not answer")
    return pipe.recv()


# --- Join


def _measure_join(scale: Scale) -> Iterator[Result]:
    nodes = 50 if scale.groups >= 10_000 else 5
    pairs = []
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoint = cluster.endpoints[0]
        for number in range(min(3, scale.rounds) + 1):
            name = f"join{number}"
            store, strategy = open_store([endpoint], name)
            with store:
                store.init_cluster()
                store.add_node("first:1")
                recorded = strategy.transaction
                with serve_agent(store) as serving:
                    ours = _join_at_once(serving.address, name, nodes)
            baseline = _send_at_once(endpoint, recorded, Keyspace(name), nodes)
            pairs.append(Pair(1e3 * ours, 1e3 * baseline))
    what = f"{nodes} nodes that join at the same moment through one agent ÷ {nodes} raw transactions"
    yield ratio(what, "1 member", pairs[1:], unit="ms")


def _join_at_once(address: str, cluster: str, nodes: int) -> float:
    with grpc.insecure_channel(address, _UNLIMITED) as channel:
        stub = agent_pb2_grpc.MetadataStub(channel)  # type: ignore[no-untyped-call]
        stub.Status(pb.StatusRequest(), timeout=_TIMEOUT)
        gate = threading.Barrier(nodes + 1)

        def join(number: int) -> tuple[int, int]:
            request = pb.JoinRequest(
                cluster=cluster,
                host=f"node-{number}:1",
                secret=secrets.token_bytes(32),
                operation_id=new_operation_id(),
            )
            gate.wait()
            answer = stub.Join(request, timeout=_TIMEOUT)
            return answer.node_id, answer.cluster_id

        with ThreadPoolExecutor(nodes) as pool:
            answers = [pool.submit(join, number) for number in range(nodes)]
            gate.wait()
            duration = seconds(lambda: [answer.result() for answer in answers])
    joined = [answer.result() for answer in answers]
    if len({node for node, _ in joined}) != nodes or len({each for _, each in joined}) != 1:
        raise RuntimeError("ids were not unique, or there was more than one cluster")
    return duration


def _send_at_once(endpoint: str, recorded: Transaction, keyspace: Keyspace, count: int) -> float:
    """Sends as many transactions of the same kind at once. Each of them compares only the cluster record."""
    members = [RawMember(endpoint) for _ in range(count)]
    requests = []
    for member in members:
        command = RawCommand(recorded, keyspace, keyspace)
        command.begin(member)
        request = command.prepare()
        for compare in [c for c in request.compare if c.target == rpc.Compare.CREATE]:
            request.compare.remove(compare)
        requests.append(request)
    gate = threading.Barrier(count + 1)

    def send(member: RawMember, request: Any) -> None:
        gate.wait()
        member.txn(request, timeout=_TIMEOUT)

    with ThreadPoolExecutor(count) as pool:
        answers = [pool.submit(send, *arguments) for arguments in zip(members, requests, strict=True)]
        gate.wait()
        duration = seconds(lambda: [answer.result() for answer in answers])
    for member in members:
        member.close()
    return duration


# --- Fetch


def _measure_fetch(scale: Scale) -> Iterator[Result]:
    with Cluster(members=1, unsafe_no_fsync=True) as cluster:
        endpoint = cluster.endpoints[0]
        keyspace = make_cluster([endpoint], _NAME, scale.groups)
        with (
            closing(RawMember(endpoint)) as member,
            _child_process(_run_agent, [endpoint]) as agent,
            grpc.insecure_channel(agent.recv(), _UNLIMITED) as channel,
        ):
            stub = agent_pb2_grpc.MetadataStub(channel)  # type: ignore[no-untyped-call]
            expected = member.read_all(*keyspace.state_range, page=10_000)

            def fetch() -> float:
                got = 0

                def fetch_all() -> None:
                    nonlocal got
                    for piece in stub.Fetch(pb.FetchRequest(cluster=_NAME), timeout=_TIMEOUT):
                        got += len(piece.records)

                duration = seconds(fetch_all)
                if got != expected:
                    raise RuntimeError(f"received {got} records instead of {expected}")
                return 1e3 * duration

            def read() -> float:
                return 1e3 * seconds(lambda: member.read_all(*keyspace.state_range, page=10_000))

            pairs = [alternate(read, fetch, 1) for _ in range(scale.rounds + 1)]
            what = "Fetch of a complete snapshot ÷ raw list of the same records"
            yield ratio(what, f"{scale.groups:,} groups, pages of 10,000", pairs[1:], unit="ms")
            yield from _measure_wake_up(scale, endpoint, keyspace, stub)


def _measure_wake_up(scale: Scale, endpoint: str, keyspace: Keyspace, stub: Any) -> Iterator[Result]:
    store, strategy = open_store([endpoint], _NAME)
    with store:
        StatusToggle(store, 1).run()
        recorded = strategy.transaction
        position = encode_position(store.snapshot().position)  # the agent's own may still be before this commit
    rounds = []
    with closing(RawMember(endpoint)) as member:
        command = RawCommand(recorded, keyspace, keyspace)
        command.begin(member)
        for _ in range(min(3, scale.rounds) + 1):
            ours, baseline = [], []
            with closing(_DirectWatch(endpoint, keyspace)) as direct:
                for _ in range(max(4, scale.operations // 4)):
                    request = pb.FetchRequest(cluster=_NAME, position=position, wait=True)
                    answer = stub.Fetch(request, timeout=_TIMEOUT)
                    time.sleep(0.005)  # until the request waits at the agent
                    change = command.prepare()
                    moment = time.perf_counter()
                    revision = command.send(member, change)
                    first = next(iter(answer))
                    ours.append(time.perf_counter() - moment)
                    if revision not in {each.revision for each in first.revisions}:
                        raise RuntimeError("Fetch returned without the change")
                    position = first.position
                    baseline += direct.until({revision: moment})
            rounds.append(Pair(1e3 * statistics.median(ours), 1e3 * statistics.median(baseline)))
    what = "time until a waiting Fetch returns a change ÷ raw watch event"
    yield ratio(what, "1 member", rounds[1:], unit="ms")
