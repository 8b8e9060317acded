"""What idling, an event and a commit cost an agent, a node and etcd in a `MixedCluster`."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import cycle
from typing import NamedTuple

from etcdmeta.commands.damage import RaiseStartCount
from etcdmeta.consensus.etcd.messages import rpc
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Put
from tests.benchmarks.dataset import DATABASE, FIRST, HOUR
from tests.benchmarks.many_agents.children import Child, call_all
from tests.benchmarks.many_agents.etcd_meter import EtcdWork
from tests.benchmarks.many_agents.mixed_cluster import MixedCluster
from tests.benchmarks.many_agents.rates import find_commits
from tests.benchmarks.many_agents.real_agents import Usage
from tests.benchmarks.many_agents.settings import TIMEOUT, make_result
from tests.benchmarks.measure import Pair, Result, ratio
from tests.benchmarks.raw import RawMember

_LIVENESS_EVENTS_PER_SECOND = 10
_COMMITS_PER_SECOND = 4
"""About what a thousand busy nodes commit."""
_BARE = Keyspace("nothing")
"""No node follows it. Its name is as long as "default"."""


class Work(NamedTuple):
    """What was used during one action."""

    agent: Usage
    node: Usage
    fast_node: Usage
    etcd: EtcdWork


class Costs(NamedTuple):
    """Of an agent or a node. The idle ones are for one second, and include the share of a rare list."""

    idle_cpu_ms: float
    idle_bytes: float
    liveness_event_ms: float
    commit_ms: float


class ClusterCosts(NamedTuple):
    nodes: int
    agent: Costs
    node: Costs


def measure_work(cluster: MixedCluster, action: Callable[[], object]) -> Work:
    measured = [cluster.agent, cluster.node, cluster.fast_node]
    etcd_before, before = cluster.meter.read_work(), call_all(measured, "read_usage")
    action()
    after = call_all(measured, "read_usage")
    return Work(*map(Usage.since, after, before), etcd=cluster.meter.read_work() - etcd_before)


def _repeat(action: Callable[[], object], per_second: float, count: int) -> list:
    began, results = time.monotonic(), []
    for number in range(1, count + 1):
        results.append(action())
        time.sleep(max(0.0, began + number / per_second - time.monotonic()))
    return results


def _commit(cluster: MixedCluster, node_ids: Iterator[int]) -> int:
    """Commits what a busy node commits most often. Returns the revision."""
    return cluster.store.execute(RaiseStartCount(node_id=next(node_ids), count=time.monotonic_ns())).revision


# --- The costs of an agent and of a node


def measure_costs(cluster: MixedCluster, idle_seconds: float) -> ClusterCosts:
    seconds, node_ids = cluster.settings.window / 6, cycle(cluster.hollow_ids)
    events, commits = (math.ceil(seconds * rate) for rate in (_LIVENESS_EVENTS_PER_SECOND, _COMMITS_PER_SECOND))
    idle = measure_work(cluster, partial(time.sleep, idle_seconds))
    with closing(RawMember(cluster.endpoint)) as member:
        rewrite = partial(_rewrite_liveness, cluster, member, node_ids)
        with_events = measure_work(cluster, partial(_repeat, rewrite, _LIVENESS_EVENTS_PER_SECOND, events))
    commit = partial(_commit, cluster, node_ids)
    with_commits = measure_work(cluster, partial(_repeat, commit, _COMMITS_PER_SECOND, commits))

    # Idle, the two nodes differ only in their lists. An agent has the same cache, and so the same lists.
    only_lists = idle.fast_node.since(idle.node)
    list_cpu_seconds = max(0.0, only_lists.cpu_seconds) / cluster.speedup.lists
    list_bytes = max(0.0, only_lists.received_bytes) / cluster.speedup.lists

    def find_costs(quiet: Usage, during_events: Usage, during_commits: Usage) -> Costs:
        def beyond_idle_ms(usage: Usage) -> float:
            return 1e3 * (usage.cpu_seconds - quiet.cpu_seconds * usage.seconds / quiet.seconds)

        return Costs(
            idle_cpu_ms=1e3 * (quiet.cpu_seconds + list_cpu_seconds) / quiet.seconds,
            idle_bytes=(quiet.received_bytes + list_bytes) / quiet.seconds,
            liveness_event_ms=beyond_idle_ms(during_events) / events,
            commit_ms=beyond_idle_ms(during_commits) / commits,
        )

    agent = find_costs(idle.agent, with_events.agent, with_commits.agent)
    return ClusterCosts(cluster.nodes, agent, find_costs(idle.node, with_events.node, with_commits.node))


def _rewrite_liveness(cluster: MixedCluster, member: RawMember, node_ids: Iterator[int]) -> None:
    """A routine report of a hollow node."""
    record = cluster.store.latest().liveness(next(node_ids)).model_copy(update={"clock": time.time_ns()})
    key = cluster.store.keyspace.absolute(keys.liveness(record.node_id))
    put = rpc.PutRequest(key=key, value=encode_record(record), ignore_lease=True)
    member.txn(rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]), timeout=TIMEOUT)


def compare_costs(large: ClusterCosts, small: ClusterCosts) -> Iterator[Result]:
    setting = f"{large.nodes:,} nodes ÷ {small.nodes:,}"
    for who, ours, baseline in (("an agent", large.agent, small.agent), ("a node", large.node, small.node)):
        figures = (
            (f"CPU of {who} for a liveness event", Pair(ours.liveness_event_ms, baseline.liveness_event_ms), "ms"),
            (f"CPU of {who} for a commit", Pair(ours.commit_ms, baseline.commit_ms), "ms"),
            (f"CPU of {who} in an idle second", Pair(ours.idle_cpu_ms, baseline.idle_cpu_ms), "ms"),
            (f"bytes from etcd to {who} in an idle second", Pair(ours.idle_bytes, baseline.idle_bytes), "B"),
        )
        for what, pair, unit in figures:
            yield ratio(what, setting, [pair], unit=unit)


def report_load(state: str, setting: str, work: Work) -> Iterator[Result]:
    """``state``: that of the cluster's nodes. The measured agent has no database, so it is idle in any case."""
    etcd = work.etcd
    written = work.agent.written_bytes / work.agent.seconds * 60 / 1024
    yield make_result(f"{state} nodes: an agent writes to its disk in a minute", setting, written, "KiB")
    for what, total, unit in (
        ("etcd's writes", etcd.writes, ""),
        ("requests to etcd", etcd.requests, ""),
        ("events that etcd sends", etcd.events, ""),
        ("bytes that etcd sends", etcd.sent_bytes / 1024, "KiB"),
        ("etcd's CPU", etcd.cpu_seconds * 1e3, "ms"),
        ("CPU of an agent", work.agent.cpu_seconds * 1e3, "ms"),
        ("CPU of a node", work.node.cpu_seconds * 1e3, "ms"),
    ):
        yield make_result(f"{state} nodes, each second: {what}", setting, total / etcd.seconds, unit)


def measure_idle_nodes(cluster: MixedCluster) -> Iterator[Result]:
    work = measure_work(cluster, partial(time.sleep, cluster.settings.window))
    yield from report_load("idle", cluster.setting, work)


def measure_busy_nodes(cluster: MixedCluster) -> Iterator[Result]:
    yield make_result("reads of a node in a second", cluster.setting, sum(read.per_second for read in cluster.reads))
    for command, rate in cluster.busy_node.commits.items():
        yield make_result(f"`{command}` of a busy node in an hour", cluster.setting, rate.per_second * 3600)
    work = measure_work(cluster, partial(cluster.be_busy, cluster.settings.window))
    yield from report_load("busy", cluster.setting, work)


# --- What follows a commit


def count_following_writes(cluster: MixedCluster) -> Iterator[Result]:
    """A hollow node has no jobs that could answer with commits, so those of the real node count for each of them."""
    start = FIRST - HOUR
    for what, commit in (
        ("one commit", partial(cluster.store.create_database, "another")),
        ("a new shard group", partial(cluster.store.create_shard_group, DATABASE, "", start)),
    ):
        cluster.meter.wait_for_silence(cluster.settings)
        began, before = time.monotonic(), cluster.meter.read_work()
        commit()
        cluster.meter.wait_for_silence(cluster.settings)
        writes = (cluster.meter.read_work() - before).writes
        writes += len(find_commits(cluster.node.call("read_calls", began))) * len(cluster.hollow_ids)
        yield make_result(f"etcd's writes for {what} and all that follows", cluster.setting, writes)


def measure_delivery(cluster: MixedCluster) -> Iterator[Result]:
    """The time from the start of a commit until every hollow node has it, and the caches of the agent and the node.

    The baseline puts the same keys and values where only a second watch of each hollow node sees them, so that nothing
    follows from them. It runs first, because the answers to a commit can go on for long.
    """
    count, node_ids = math.ceil(cluster.settings.window / 6 * _COMMITS_PER_SECOND), cycle(cluster.hollow_ids)
    _commit(cluster, node_ids)
    request, source = rpc.TxnRequest(), cluster.store.keyspace
    for write in cluster.recorder.transaction.writes:
        assert isinstance(write, Put)
        request.success.add(
            request_put=rpc.PutRequest(key=_BARE.absolute(source.relative(write.key)), value=write.value)
        )
    call_all(cluster.hollow, "open_bare_watches", _BARE)
    call_all([cluster.agent, cluster.node], "note_arrivals")
    cluster.meter.wait_for_silence(cluster.settings)

    call_all(cluster.hollow, "note_arrivals", True)
    with closing(RawMember(cluster.endpoint)) as member:
        bare = _time_delivery(lambda: member.txn(request, timeout=TIMEOUT).header.revision, count, cluster.hollow)
    ours = _time_delivery(partial(_commit, cluster, node_ids), count, [*cluster.hollow, cluster.agent, cluster.node])
    call_all(cluster.hollow, "note_arrivals", False)
    what = "a commit reaches all watchers ÷ the same with bare watches"
    yield ratio(what, cluster.setting, [Pair(ours, bare)], unit="ms")


def _time_delivery(send: Callable[[], int], count: int, watchers: Sequence[Child]) -> float:
    """The median, in milliseconds."""
    sent_at, revisions = zip(*_repeat(lambda: (time.monotonic(), send()), _COMMITS_PER_SECOND, count), strict=True)
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        arrivals = [max(times) for times in zip(*call_all(watchers, "find_arrivals", revisions), strict=True)]
        if math.inf not in arrivals:
            return 1e3 * statistics.median(end - start for start, end in zip(sent_at, arrivals, strict=True))
        time.sleep(0.5)
    raise RuntimeError("not every watcher has received every commit")
