"""Screens and the page's summary in a large cluster. The baseline is the same request with 100 shards.

Everything is CPU time and peak memory of a whole process, on which other load has less effect than on wall time.
"""

from __future__ import annotations

import itertools
import json
import os
import pty
import random
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from etcdmeta.embedded import Cluster
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_id_counter, encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.pb import records_pb2 as pb
from etcdmeta.store import MetaStore, new_operation_id
from tests.benchmarks.dataset import FIRST, HOUR, put_all
from tests.benchmarks.many_agents.layout import encode_random_sizes
from tests.benchmarks.measure import Pair, Result, Scale, Spread, format_rounds, ratio

_SMALL, _NODES, DATABASES, _SHARDS_PER_GROUP = 100, 30, 10, 10
_REPLICAS = 3
_TIMEOUT = 300
_MAX_ROUNDS = 3


class Screen(NamedTuple):
    arguments: str
    terminal: bool = False

    def __str__(self) -> str:
        return f"`{self.arguments}` {'on a terminal' if self.terminal else 'into a pipe'}"


_ON_TERMINAL = Screen("shard status", terminal=True)
_INTO_PIPE = Screen("shard status")
_AS_JSON = Screen("shard status -o json")
_OTHER_SCREENS = _AS_JSON, Screen("health"), Screen("shard status --health unavailable"), Screen("node show 7")
_SCATTERED_SCREENS = _ON_TERMINAL, _INTO_PIPE, _AS_JSON, Screen("health"), Screen("node show 7")
_SIZED_SCREENS = (
    _ON_TERMINAL,
    Screen("shard status --sort size", terminal=True),
    _INTO_PIPE,
    _AS_JSON,
    Screen("db list"),
    Screen("node list"),
)
# The peak that wait4 reports includes the memory of the parent.
_COMMAND = """
import atexit, sys
atexit.register(lambda: print(open("/proc/self/status").read(), file=sys.stderr))
from etcdmeta.cli.main import main
sys.exit(main())
"""


class Cost(NamedTuple):
    seconds: float
    megabytes: float


def run_status(scale: Scale) -> Iterator[Result]:
    """``scale.groups`` is the number of shards here. A second cluster has ten times as many."""
    with Cluster(members=1, unsafe_no_fsync=True) as etcd:
        sizes = scale.groups, 10 * scale.groups
        clusters = {shards: LargeCluster(etcd.endpoints[0], shards, down=True) for shards in {_SMALL, *sizes}}
        for shards, screen in itertools.product(sizes, (_ON_TERMINAL, _INTO_PIPE)):
            rounds = range(min(scale.rounds, _MAX_ROUNDS))
            costs = [(clusters[shards].run(screen), clusters[_SMALL].run(screen)) for _ in rounds]
            yield from _report(str(screen), f"with {_SMALL} shards", f"{shards:,} shards, n7 down", costs)


def run(scale: Scale) -> Iterator[Result]:
    shards, rounds, baseline = scale.groups, scale.rounds, f"with {_SMALL} shards"
    with Cluster(members=1, unsafe_no_fsync=True) as etcd:
        for down in (False, True) if shards > _SMALL else (True,):
            clusters = {size: LargeCluster(etcd.endpoints[0], size, down) for size in {_SMALL, shards}}
            small, large = clusters[_SMALL], clusters[shards]
            setting = f"{shards:,} shards" + ", n7 down" * down
            for screen in _OTHER_SCREENS if shards > _SMALL else _OTHER_SCREENS[:1]:  # one for the smoke test
                costs = [(large.run(screen), small.run(screen)) for _ in range(rounds)]
                yield from _report(str(screen), baseline, setting, costs)
            summaries = {size: cluster.ask_agent(rounds) for size, cluster in clusters.items()}
            (first, _), *later = zip(summaries[shards], summaries[_SMALL], strict=True)
            yield Result("first `/api/v1/summary`", setting, Spread.of([first.seconds]), "s")
            yield from _report("`/api/v1/summary` after a commit", baseline, setting, later)
        explain, entries = Screen("shard explain 1"), min(50_000, shards // 2)
        empty = [small.run(explain).seconds for _ in range(rounds)]
        small.fill_ledger(entries)
        pairs = [Pair(small.run(explain).seconds, seconds) for seconds in empty]
        yield ratio("`shard explain` ÷ the same, empty ledger", f"{entries:,} entries", pairs, unit="s")


def run_scattered(scale: Scale) -> Iterator[Result]:
    """The baseline here is the same number of shards, placed in turn."""
    shards, rounds, baseline = scale.groups, min(scale.rounds, _MAX_ROUNDS), "with owners in turn"
    with Cluster(members=1, unsafe_no_fsync=True) as etcd:
        for down in (False, True) if shards > _SMALL else (True,):
            scattered = LargeCluster(etcd.endpoints[0], shards, down, scattered=True)
            in_turn = LargeCluster(etcd.endpoints[0], shards, down)
            setting = f"{shards:,} shards with scattered owners" + ", n7 down" * down
            for screen in _SCATTERED_SCREENS if down and shards > _SMALL else _SCATTERED_SCREENS[:1]:
                costs = [(scattered.run(screen), in_turn.run(screen)) for _ in range(rounds)]
                yield from _report(str(screen), baseline, setting, costs)
        if shards > _SMALL:
            _, *costs = zip(scattered.ask_agent(rounds), in_turn.ask_agent(rounds), strict=True)
            yield from _report("`/api/v1/summary` after a commit", baseline, setting, costs)


def run_sizes(scale: Scale) -> Iterator[Result]:
    """The baseline here is the same cluster, whose nodes report no sizes."""
    shards, rounds, baseline = scale.groups, min(scale.rounds, _MAX_ROUNDS), "without sizes"
    with Cluster(members=1, unsafe_no_fsync=True) as etcd:
        sized = LargeCluster(etcd.endpoints[0], shards, down=True, sizes=True)
        plain = LargeCluster(etcd.endpoints[0], shards, down=True)
        setting = f"{shards:,} shards with sizes, n7 down"
        for screen in _SIZED_SCREENS if shards > _SMALL else _SIZED_SCREENS[:1]:
            costs = [(sized.run(screen), plain.run(screen)) for _ in range(rounds)]
            yield from _report(str(screen), baseline, setting, costs)
        for document in ("summary", "nodes") if shards > _SMALL else ():
            _, *costs = zip(sized.ask_agent(rounds, document), plain.ask_agent(rounds, document), strict=True)
            yield from _report(f"`/api/v1/{document}` after a commit", baseline, setting, costs)


def _report(what: str, baseline: str, setting: str, costs: Sequence[tuple[Cost, Cost]]) -> Iterator[Result]:
    """``costs``: for each round, that of the measured cluster and that of the baseline."""
    pairs = [Pair(ours.seconds, theirs.seconds) for ours, theirs in costs]
    setting = f"{setting}, {format_rounds(len(costs))}"
    yield ratio(f"CPU of {what} ÷ the same {baseline}", setting, pairs, unit="s")
    yield Result(f"{what}, peak memory", setting, Spread.of([ours.megabytes for ours, _ in costs]), "MB")


class LargeCluster:
    """30 nodes and 10 databases, with daily groups of 10 shards that have 3 owners.

    The nodes take turns, as they do in new groups. With ``scattered``, each shard has three random owners instead.
    With ``sizes``, each copy has a random size.
    """

    def __init__(self, endpoint: str, shards: int, down: bool, *, scattered: bool = False, sizes: bool = False) -> None:
        self.endpoint = endpoint
        self.name = f"shards-{shards}" + "-down" * down + "-scattered" * scattered + "-sizes" * sizes
        self._unchanged_shards = itertools.count(11)
        self.flags = ["--endpoints", endpoint, "--cluster", self.name]
        with MetaStore.open([endpoint], cluster=self.name) as store:
            nodes = [store.add_node(f"node-{number}.example.com:8088") for number in range(_NODES)]
            for number in range(DATABASES):
                store.create_database(f"db{number}", replicas=_REPLICAS, group_duration="1d")
            self._policies = [(db.id, db.default_policy.id) for db in store.snapshot().databases()]
        self._node_ids = [node.id for node in nodes]
        self._random = random.Random(1) if scattered else None
        groups = dict(map(self._make_group, range(shards // _SHARDS_PER_GROUP)))
        self._put(groups.items())
        if sizes:
            self._put(encode_random_sizes(map(pb.ShardGroup.FromString, groups.values())))
        self._put((keys.id_counter(kind), encode_id_counter(shards)) for kind in ("group", "shard"))
        self._put((keys.node(n.id), encode_record(n.model_copy(update={"reports_liveness": True}))) for n in nodes)
        reports = [Liveness(node_id=n.id, instance=1, since=FIRST, host=n.host) for n in nodes if not down or n.id != 7]
        self._put((keys.liveness(report.node_id), encode_record(report)) for report in reports)

    def _put(self, records) -> None:
        put_all(self.endpoint, Keyspace(self.name), records)

    def _make_group(self, number: int) -> tuple[bytes, bytes]:
        day, database = divmod(number, DATABASES)
        start = FIRST + day * 24 * HOUR
        group = pb.ShardGroup(id=number + 1, start=start, end=start + 24 * HOUR)
        for shard_id, owners in enumerate(self._place(day + database), number * _SHARDS_PER_GROUP + 1):
            group.shards.add(id=shard_id, owners=[{"node_id": node, "since": start + number} for node in owners])
        return keys.group(*self._policies[database], start, group.id), group.SerializeToString()

    def _place(self, turn: int) -> list[list[int]]:
        """The owners of each shard of a group."""
        if self._random is not None:
            return [self._random.sample(self._node_ids, _REPLICAS) for _ in range(_SHARDS_PER_GROUP)]
        first = turn % _NODES
        in_turn = self._node_ids[first:] + self._node_ids[:first]
        return [in_turn[start : start + _REPLICAS] for start in range(0, _NODES, _REPLICAS)]

    def fill_ledger(self, entries: int) -> None:
        """Adds operations on other groups of the first policy."""

        def make_entry(number: int) -> tuple[bytes, bytes]:
            entry = pb.LedgerEntry(
                operation_id=new_operation_id(),
                command="finish copy",
                fingerprint=bytes(16),
                summary=f"node 3 has finished its copy of shard {number}",
                result=json.dumps({"shard_id": number, "node_id": 3}).encode(),
                actor="agent@node-3.example.com",
                time=time.time_ns(),
                touched=[keys.group(*self._policies[0], FIRST, number).decode()],
                touched_count=1,
            )
            return keys.ledger(entry.operation_id), entry.SerializeToString()

        self._put(map(make_entry, range(1000, 1000 + entries)))

    def run(self, screen: Screen) -> Cost:
        return run_command(self.flags, screen.arguments, screen.terminal)

    def ask_agent(self, commits: int, document: str = "summary") -> list[Cost]:
        """What the first document costs an agent, and the one after each change of an owner."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        with (
            tempfile.TemporaryDirectory() as directory,
            MetaStore.open([self.endpoint], cluster=self.name, timeout=_TIMEOUT) as store,
        ):
            options = f"--host {document}.example.com:8088 --listen 127.0.0.1:0 --metrics {port} --services none -q"
            program = Path(sys.executable).with_name("etcdmeta")
            with subprocess.Popen(
                [program, *self.flags, "agent", "run", "--data-dir", directory, *options.split()]
            ) as agent:
                try:
                    _measure_request(agent, f"http://127.0.0.1:{port}/ready")
                    url = f"http://127.0.0.1:{port}/api/v1/{document}"
                    costs = [_measure_request(agent, url)]
                    for shard in map(store.snapshot().shard, itertools.islice(self._unchanged_shards, commits)):
                        store.set_owner_status(shard.id, shard.owners[0].node_id, "leaving")
                        costs.append(_measure_request(agent, url, store.snapshot().generation))
                    return costs
                finally:
                    agent.kill()


def run_command(flags: list[str], arguments: str, terminal: bool = False) -> Cost:
    reader, writer = pty.openpty() if terminal else os.pipe()
    command = [sys.executable, "-c", _COMMAND, *flags, "--timeout", f"{_TIMEOUT}s", *arguments.split()]
    environment = os.environ | {"COLUMNS": "120", "LINES": "40", "PAGER": ""}
    with subprocess.Popen(command, stdout=writer, stderr=subprocess.PIPE, text=True, env=environment) as process:
        os.close(writer)
        with open(reader, "rb", buffering=0) as output, suppress(OSError):  # a terminal ends with EIO
            while output.read(1 << 20):
                pass
        errors = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
    if (code := os.waitstatus_to_exitcode(status)) not in (0, 10):
        raise RuntimeError(f"{arguments}: exit code {code}: " + errors.partition("Name:")[0])
    return Cost(usage.ru_utime + usage.ru_stime, _peak_megabytes(errors))


def _measure_request(agent: subprocess.Popen, url: str, generation: int = 0) -> Cost:
    """The cost of the first request whose answer has the generation. While the agent rests, it repeats an old one."""
    clock, deadline = (~agent.pid << 3) | 2, time.monotonic() + _TIMEOUT  # Linux's clock_getcpuclockid
    while agent.poll() is None and time.monotonic() < deadline:
        before = time.clock_gettime(clock)
        with suppress(OSError), urllib.request.urlopen(url, timeout=_TIMEOUT) as answer:
            if (json.load(answer).get("generation") or 0) >= generation:
                seconds = time.clock_gettime(clock) - before
                return Cost(seconds, _peak_megabytes(Path(f"/proc/{agent.pid}/status").read_text()))
        time.sleep(0.1)
    raise RuntimeError(f"no current answer from {url}")


def _peak_megabytes(process_status: str) -> float:
    return int(process_status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6
