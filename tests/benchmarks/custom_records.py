"""What custom records cost. Two clusters have a reference node each, and one of them has 10,000 records.

Another process commits in both, in turns. The figure is the CPU time of the whole node for each commit.
"""

from __future__ import annotations

import timeit
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import NamedTuple

from pydantic import BaseModel

from etcdmeta import MetaStore, Snapshot
from etcdmeta.commands.custom_record import SetRecord
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.model.durations import HOUR
from tests.benchmarks.dataset import start_of
from tests.benchmarks.measure import Pair, Result, Scale, alternate, ratio
from tests.benchmarks.processes import pid_of, read_cpu_seconds

_RECORDS = 10_000
_BATCH = 50
_TIMEOUT = 60.0

Commit = Callable[[MetaStore, int], object]
_COMMITS: dict[str, Commit] = {
    "a record": lambda store, number: store.set_record("progress", number, database="metrics"),
    "a policy": lambda store, number: store.alter_policy("metrics", "autogen", replicas=1 + number % 2),
    "a new shard group": lambda store, number: store.create_shard_group("metrics", "", at=start_of(1) + number * HOUR),
}


class Limits(BaseModel):
    series: int = 100_000
    plan: str = "standard"


class Side(NamedTuple):
    node: ReferenceNode
    store: MetaStore


def run(scale: Scale) -> Iterator[Result]:
    records = min(_RECORDS, scale.groups)
    setting = f"{records:,} records"
    with Cluster(members=1, unsafe_no_fsync=True) as etcd, reference_nodes(2) as nodes, ExitStack() as stack:
        full = _start(stack, etcd, nodes[0], records)
        empty = _start(stack, etcd, nodes[1], 0)
        for name, commit in _COMMITS.items():
            rounds = [range(n * scale.operations, (n + 1) * scale.operations) for n in range(scale.rounds + 1)]
            _warm_up, *pairs = (_measure_commits(full, empty, commit, numbers) for numbers in rounds)
            yield ratio(f"a node's CPU for {name} ÷ without records", setting, pairs, unit="µs")
        yield from _measure_reads(full.store.snapshot(), setting, scale)


def _start(stack: ExitStack, etcd: Cluster, node: ReferenceNode, records: int) -> Side:
    cluster = f"with{records}"
    store = stack.enter_context(MetaStore.open(etcd.endpoints, cluster=cluster, timeout=_TIMEOUT))
    store.init_cluster()
    store.create_database("metrics", replicas=1, group_duration="1h")
    commands = [SetRecord.of(f"tenant/{number}", Limits(), database="metrics") for number in range(records)]
    for first in range(0, records, _BATCH):
        store.execute_all(commands[first : first + _BATCH])
    store.set_record("default", Limits())
    node.start("--endpoints", ",".join(etcd.endpoints), "--cluster", cluster)
    return Side(node, store)


def _measure_commits(full: Side, empty: Side, commit: Commit, numbers: range) -> Pair:
    """What a node has not applied at the end counts in the next round."""
    pids = pid_of(full.node), pid_of(empty.node)
    before = {pid: read_cpu_seconds(pid) for pid in pids}
    for number in numbers:
        commit(full.store, number)
        commit(empty.store, number)
    return Pair(*((read_cpu_seconds(pid) - before[pid]) / len(numbers) * 1e6 for pid in pids))


def _measure_reads(snapshot: Snapshot, setting: str, scale: Scale) -> Iterator[Result]:
    def timed(read: Callable[[], object]) -> Callable[[], float]:
        return lambda: timeit.timeit(read, number=100) / 100 * 1e6

    database = timed(lambda: snapshot.database("metrics").record)
    for name, read in (
        ("a record of the cluster", lambda: snapshot.record("default")),
        ("a record of a database", lambda: snapshot.record("tenant/7", "metrics")),
        ("its value", lambda: snapshot.record("tenant/7", "metrics").value),
        ("its model", lambda: snapshot.record("tenant/7", "metrics").parse(Limits)),
    ):
        pairs = [alternate(database, timed(read), scale.operations) for _ in range(scale.rounds)]
        yield ratio(f"reading {name} ÷ reading a database", setting, pairs, unit="µs")
