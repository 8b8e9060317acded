"""What a `ShardServer` adds to the manual's log store: CPU time for writes and queries, and the costs of a copy.

Each node is a process that runs this module. It takes requests on stdin, and has no front for HTTP.
"""

import asyncio
import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from etcdmeta import AgentConfig, MetaStore
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.shard_server import Entry, ShardServer
from tests.benchmarks.measure import Pair, Result, Spread, format_amount, format_rounds, ratio
from tests.benchmarks.processes import read_cpu_seconds
from tests.docs.pages import ROOT, load_log_engine

START = 1_795_392_000 * 10**9
LINE_BYTES = 200
BYTES_PER_GROUP = 10_000
"""The full scale has 1 GB."""
REPLICAS = 2
QUERIED_ENTRIES = 1000
BARE_SHARD = 1
TIMEOUT = 1800


class Load(NamedTuple):
    """``writers`` run at the same time. Together they make ``writes`` of so many ``entries``."""

    entries: int
    writers: int
    writes: int


def run_copy(scale):
    """One node has the shard. Both start anew before the copy, so that no memory is left from the writes."""
    with start_cluster() as (store, make_node):
        source, target = make_node(), make_node()
        source.start()
        store.create_database("logs", replicas=1)
        (shard,) = store.create_shard_group("logs", "", START).shards
        file = source.folder / "shards" / f"{shard.id}.db"
        while not file.exists() or file.stat().st_size < scale.groups * BYTES_PER_GROUP:
            source.ask("write", Load(entries=min(scale.groups, 10_000), writers=1, writes=5))
        source.stop()
        nodes = {"source": source.start(), "target": target.start()}
        before = {role: node.reset_peak() for role, node in nodes.items()}
        began = time.monotonic()
        store.begin_copy(shard.id, source.id, target.id)
        store.wait_for(lambda now: now.shard(shard.id).owner(target.id).status != "copying")
        seconds = time.monotonic() - began
        assert store.snapshot().shard(shard.id).owner(target.id).serves
        peaks = {role: node.read_megabytes("VmHWM") for role, node in nodes.items()}
        assert source.ask("count", shard.id) == target.ask("count", shard.id)
        bare_seconds = source.ask("copy_bare", shard.id)
        setting = f"{file.stat().st_size / 1e6:,.0f} MB, 1 round"
    what = "the time of a copy ÷ `export` and `merge` of bare engines in one thread"
    yield ratio(what, setting, [Pair(seconds, bare_seconds)], unit="s")
    for role in nodes:
        added = Spread.of([peaks[role] - before[role]])
        ours, baseline = format_amount(peaks[role], "MB"), format_amount(before[role], "MB")
        yield Result(f"memory that a copy adds at its {role}", setting, added, "MB", ours, baseline)


def run_requests(scale):
    """The baseline is one call of a bare engine for each query, and for each write and replica.

    Neither side counts making entries.
    """
    loads = [Load(1, 1, scale.operations), Load(1, 64, 8 * scale.operations), Load(1000, 1, scale.operations // 4)]
    with start_cluster() as (store, make_node):
        nodes = [make_node().start() for _ in range(3)]
        store.create_database("logs", replicas=REPLICAS)
        (shard,) = store.create_shard_group("logs", "", START).shards
        (coordinator,) = (node for node in nodes if shard.owner(node.id) is None)
        pids = [node.pid for node in nodes]

        def measure(method, load):
            coordinator.ask("prepare", load)
            before = read_cpu_seconds(*pids)
            coordinator.ask(method, load)
            return (read_cpu_seconds(*pids) - before) / load.writes * 1000

        def measure_queries(method):
            before = read_cpu_seconds(*pids)
            coordinator.ask(method, scale.operations)
            return (read_cpu_seconds(*pids) - before) / scale.operations * 1000

        coordinator.ask("store_for_queries", QUERIED_ENTRIES)
        measure_queries("query")
        pairs = [Pair(measure_queries("query"), measure_queries("query_bare")) for _ in range(scale.rounds)]
        setting = f"{QUERIED_ENTRIES:,} entries in an answer, {format_rounds(scale.rounds)}"
        yield ratio("CPU time of three servers for a query ÷ of a bare engine", setting, pairs, unit="ms")
        for load in loads:
            measure("write", load)
            pairs = [Pair(measure("write", load), measure("write_bare", load)) for _ in range(scale.rounds)]
            setting = f"{load.entries:,} in a write, {load.writers} at a time, {format_rounds(scale.rounds)}"
            what = "CPU time of three servers for a write of entries ÷ of two bare engines"
            yield ratio(what, setting, pairs, unit="ms")
        assert all(owner.serves and not owner.attempt for owner in store.read_consistent().shard(shard.id).owners)


@contextmanager
def start_cluster(program=(__name__,)):
    """Yields a store, and a function that makes a `NodeProcess`. ``program``: a module, and its first arguments."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="etcdmeta-bench-")))
        etcd = stack.enter_context(Cluster(1, unsafe_no_fsync=True))
        store = stack.enter_context(MetaStore.open(etcd.endpoints, timeout=TIMEOUT))

        def make_node():
            lease = PortLease("127.0.0.1", 1)
            stack.callback(lease.release)
            node = NodeProcess(program, folder / str(lease.ports[0]), f"127.0.0.1:{lease.ports[0]}", etcd.endpoints[0])
            stack.callback(node.stop)
            return node

        yield store, make_node


class NodeProcess:
    def __init__(self, program, folder, host, endpoint):
        self.folder = folder
        self._command = [sys.executable, "-m", *program, folder, host, endpoint]
        self._process = None

    def start(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = subprocess.Popen(self._command, cwd=ROOT, text=True, **pipes)
        self.pid, self.id = self._process.pid, int(self._process.stdout.readline())
        return self

    def stop(self):
        if self._process is not None and self._process.poll() is None:
            self._process.communicate(timeout=TIMEOUT)

    def kill(self):
        self._process.kill()
        self._process.communicate()

    def ask(self, method, argument):
        print(json.dumps([method, argument]), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def reset_peak(self):
        """Returns the resident memory."""
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")
        return self.read_megabytes("VmRSS")

    def read_megabytes(self, name):
        return int(re.search(rf"{name}:\s*(\d+) kB", Path(f"/proc/{self.pid}/status").read_text())[1]) * 1024 / 1e6


class Program:
    """Runs in the node's process. Its methods are the requests."""

    def __init__(self, server, engine):
        self._server, self._engine = server, engine
        self._bare_engines = [type(engine)(engine.folder.with_name(f"bare-{number}")) for number in range(REPLICAS)]
        for bare in self._bare_engines:
            bare.create(BARE_SHARD)
        self._times = count(START)
        self._prepared = []
        self._answer = b""

    async def prepare(self, load):
        def make_entry():
            return Entry(next(self._times), "web", os.urandom(LINE_BYTES // 2).hex().encode())

        load = Load(*load)
        self._prepared = [[make_entry() for _ in range(load.entries)] for _ in range(load.writes)]

    async def write(self, load):
        async def write_some():
            for entries in writes:
                await self._server.write("logs", "", entries, timeout=TIMEOUT)

        if not self._prepared:
            await self.prepare(load)
        writes, self._prepared = iter(self._prepared), []
        await asyncio.gather(*(write_some() for _ in range(Load(*load).writers)))

    async def write_bare(self, _load):
        writes, self._prepared = self._prepared, []
        for engine in self._bare_engines:
            for entries in writes:
                engine.store(BARE_SHARD, entries)

    async def store_for_queries(self, entries):
        """Call it before any other write, so that the entries have the first times."""
        await self.prepare(Load(entries, writers=1, writes=1))
        (stored,), self._prepared = self._prepared, []
        await self._server.write("logs", "", stored, timeout=TIMEOUT)
        self._bare_engines[0].store(BARE_SHARD, stored)
        self._answer = self._ask_bare_engine()
        assert len(json.loads(self._answer)) == entries

    async def query(self, repetitions):
        for _ in range(repetitions):
            answers = await self._server.query("logs", "", START, START + QUERIED_ENTRIES, b"")
            assert answers == [self._answer]

    async def query_bare(self, repetitions):
        for _ in range(repetitions):
            assert self._ask_bare_engine() == self._answer

    def _ask_bare_engine(self):
        return self._bare_engines[0].answer(BARE_SHARD, START, START + QUERIED_ENTRIES, b"")

    async def copy_bare(self, shard_id):
        """Returns the seconds."""
        began = time.monotonic()
        for part in self._engine.export(shard_id):
            self._bare_engines[0].merge(BARE_SHARD, part)
        return time.monotonic() - began

    async def count(self, shard_id):
        return sum(len(json.loads(part)) for part in self._engine.export(shard_id))


async def serve(folder, host, endpoint):
    config = AgentConfig(host=host, data_dir=Path(folder, "agent"), listen="127.0.0.1:0", endpoints=(endpoint,), ttl=60)
    engine = load_log_engine()(Path(folder, "shards"))
    async with ShardServer(config, engine) as server:
        program = Program(server, engine)
        print(server.node_id, flush=True)
        for method, argument in map(json.loads, sys.stdin):  # Nothing else runs on this event loop.
            print(json.dumps(await getattr(program, method)(argument)), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
