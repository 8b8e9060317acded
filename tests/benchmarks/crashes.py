"""What copies in doubt cost: the shards that are read after a crash, the time until old ones serve, and a write's CPU.

Three nodes each own all shards. Each is a process that runs this module, and takes requests on stdin. The reference
node has no front for HTTP here, which would only dilute the added CPU.
"""

import asyncio
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from unittest.mock import patch

from etcdmeta import AgentConfig
from etcdmeta.copies.transfer_calls import pull_shard
from etcdmeta.model.doubts import find_report
from etcdmeta.model.durations import DAY
from etcdmeta.node import DatabaseNode, DataPoint
from etcdmeta.reference.parquet import ParquetStorage
from etcdmeta.replication.gate import Gate
from etcdmeta.replication.write import Write
from etcdmeta.shard_server import Entry, ShardServer
from tests.benchmarks.ingest.client import wait_until_idle
from tests.benchmarks.ingest.nodes import count_many_groups, list_marks
from tests.benchmarks.measure import Result, Spread, format_rounds
from tests.benchmarks.old_shards.idling import wait_until_at_rest
from tests.benchmarks.processes import read_cpu_seconds
from tests.benchmarks.shard_server import TIMEOUT, start_cluster
from tests.docs.pages import load_log_engine
from tests.rigs.times import patient_times

NODES = 3
WEEK = 7 * DAY
START = 1_578_268_800 * 10**9
"""It is so long ago that no service creates further shard groups."""
POINTS_OF_OLD_SHARD = 10
DATA_FILES = ("*/*.parquet", "*.db")
CHECKS = ((Gate, "_check_doubt"), (Write, "_forget_doubted_sends"))
"""What each write runs because of doubts, at each owner and at its router."""
FIGURES = {
    "shards that are pulled": "",
    "shards whose data files are read": "",
    "time from being live until the old shards serve": "s",
}


def run(scale):
    for kind in PROGRAMS:
        with start_cluster(program=(__name__, kind)) as (store, make_node):
            cluster = Crashes(store, [make_node() for _ in range(NODES)], count_many_groups(scale))
            setting = f"{kind}, {len(cluster.old_ids)} old shards and 1 new, {format_rounds(scale.rounds)}"
            read = [cluster.restart_in_order() for _ in range(scale.rounds)]
            yield Result("shards whose data files are read after an orderly restart", setting, Spread.of(read), "")
            for victims, name in ((cluster.nodes[:1], "one node"), (cluster.nodes, "all nodes")):
                rounds = [cluster.crash(victims) for _ in range(scale.rounds)]
                for (what, unit), values in zip(FIGURES.items(), zip(*rounds, strict=True), strict=True):
                    yield Result(f"{what} after kill -9 of {name}", setting, Spread.of(values), unit)
            shares = Spread.of([cluster.measure_checks(scale.operations) for _ in range(scale.rounds)])
            yield Result("share of the checks for doubts in the CPU of a write of one point", setting, shares, "%")
            assert not list_marks(store)


class Crashes:
    """The old shards seem to have had their last write a day ago."""

    def __init__(self, store, nodes, old_shards):
        self.nodes, self._store, self._week = nodes, store, old_shards
        start_all(nodes)
        store.wait_for(lambda now: all(now.is_live(node.id) for node in nodes))
        store.create_database("d", replicas=NODES, shards_per_group=1)
        for week in range(old_shards):
            nodes[0].ask("write", [week, POINTS_OF_OLD_SHARD, 1])
        self.old_ids = {shard.id for group in store.read_consistent().groups() for shard in group.shards}
        wait_until_at_rest(*self._list_pids())
        for node in nodes:
            node.stop()
            for note in (node.folder / "shards" / "gate.written").iterdir():
                note.write_text(str(int(note.read_text()) - DAY))
        start_all(nodes)

    def measure_checks(self, writes):
        """Returns their share of a write's CPU in percent. Runs with and without them differ by less than the noise."""

        def read_seconds():
            return sum(node.ask("read_check_seconds", None) for node in self.nodes), read_cpu_seconds(
                *self._list_pids()
            )

        checks_before, all_before = read_seconds()
        self.nodes[0].ask("write", [self._week, 1, writes])
        checks_after, all_after = read_seconds()
        return 100 * (checks_after - checks_before) / (all_after - all_before)

    def restart_in_order(self):
        """Returns the number of shards that are read."""
        self.nodes[0].ask("write", [self._week, 1, 10])
        self.nodes[0].stop()
        self._forget_reads()
        self.nodes[0].start()
        return len(self._list_read_shards())

    def crash(self, victims):
        """Returns the `FIGURES`, with the seconds of the slowest victim."""
        self.nodes[0].ask("write", [self._week, 1, 10])
        before = self._store.read_consistent()
        for node in victims:
            node.kill()
        self._forget_reads()
        with ThreadPoolExecutor(len(victims)) as threads:
            waits = [threads.submit(self._time_return, node.id, before) for node in victims]
            start_all(victims)
            seconds = max(wait.result() for wait in waits)
        self._store.wait_for(lambda now: not any(find_report(now, node.id).has_doubts for node in victims))
        read_ids = self._list_read_shards()
        assert read_ids - self.old_ids, "the new shard seems unread, so the file system keeps no times of access"
        pulled_ids = {shard_id for node in victims for shard_id in node.ask("list_pulled", None)}
        return len(pulled_ids), len(read_ids), seconds

    def _forget_reads(self):
        for file in self._list_data_files():
            with suppress(FileNotFoundError):  # A running node may compact it.
                os.utime(file, ns=(0, file.stat().st_mtime_ns))

    def _list_read_shards(self):
        """By any node, until all are idle."""
        wait_until_idle(*self._list_pids())
        read_ids = set()
        for file in self._list_data_files():
            with suppress(FileNotFoundError):
                if file.stat().st_atime_ns:
                    read_ids.add(shard_of(file))
        return read_ids

    def _time_return(self, node_id, before):
        """It ends when etcd shows that no old shard is in doubt, which is a little after the node serves them."""

        def is_live_again(now):
            return now.is_live(node_id) and now.liveness(node_id).instance != before.liveness(node_id).instance

        def serves_old_shards(now):
            report = find_report(now, node_id)
            is_of_this_start = report is not None and report.asked_revision >= before.revision
            return is_of_this_start and not report.has_all_shards and self.old_ids.isdisjoint(report.shards)

        self._store.wait_for(is_live_again, TIMEOUT)
        began = time.monotonic()
        self._store.wait_for(serves_old_shards, TIMEOUT)
        return time.monotonic() - began

    def _list_pids(self):
        return [node.pid for node in self.nodes]

    def _list_data_files(self):
        return [file for node in self.nodes for name in DATA_FILES for file in (node.folder / "shards").glob(name)]


def shard_of(file):
    return int(file.parent.name if file.parent.name.isdecimal() else file.name.partition(".")[0])


def start_all(nodes):
    with ThreadPoolExecutor(len(nodes)) as threads:
        list(threads.map(lambda node: node.start(), nodes))


class Program:
    """Runs in the node's process. Its methods are the requests."""

    def __init__(self, write, pulls):
        self._write, self._pulls = write, pulls
        self._numbers = count(time.time_ns() % DAY)
        self._check_seconds = []
        for owner, name in CHECKS:
            setattr(owner, name, self._time(getattr(owner, name)))

    async def write(self, load):
        week, points, writes = load
        for _ in range(writes):
            await self._write([START + week * WEEK + next(self._numbers) for _ in range(points)])

    async def list_pulled(self, _nothing):
        return [call.args[2] for call in self._pulls.call_args_list]

    async def read_check_seconds(self, _nothing):
        return sum(self._check_seconds)

    def _time(self, function):
        def timed(*arguments):
            began = time.thread_time()
            result = function(*arguments)
            self._check_seconds.append(time.thread_time() - began)
            return result

        return timed


def make_reference_node(config, folder):
    node = DatabaseNode(config, ParquetStorage(folder), verify_every=None, times=patient_times())
    return node, lambda times: node.write_async("d", [DataPoint(at, "cpu", {}, {"load": "1"}) for at in times])


def make_shard_server(config, folder):
    server = ShardServer(config, load_log_engine()(folder), times=patient_times())
    return server, lambda times: server.write("d", "", [Entry(at, "web", b"a line") for at in times])


PROGRAMS = {"reference node": make_reference_node, "ShardServer": make_shard_server}


async def serve(kind, folder, host, endpoint):
    config = AgentConfig(host=host, data_dir=Path(folder, "agent"), listen="127.0.0.1:0", endpoints=(endpoint,))
    node, write = PROGRAMS[kind](config, Path(folder, "shards"))
    program = Program(write, patch("etcdmeta.copies.pulling.pull_shard", wraps=pull_shard).start())
    async with node:
        print(node.node_id, flush=True)
        for method, argument in map(json.loads, sys.stdin):  # Nothing else runs on this event loop.
            print(json.dumps(await getattr(program, method)(argument)), flush=True)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
