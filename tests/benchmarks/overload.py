"""Three reference nodes with two replicas get half, once, twice and four times the load that they can take.

That load is the rate of clients that wait for their answers. Then requests arrive by the clock, through all nodes, and
refused ones are not repeated. A rate counts the points whose acknowledgement arrives in the steady part of a step,
when the queues have filled and before they drain. The peak is the highest of all these rates, the first included.

Afterwards an owner is frozen or killed, in an idle cluster and in an overloaded one, until a router has marked it.

There is one round, and the peak and the other rates are from different moments. Any other load on the machine therefore
spoils the ratios. With ``--quick``, each load ends before the queues have filled.
"""

import asyncio
import statistics
import time
from typing import NamedTuple

from etcdmeta import MetaStore
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.embedded import Cluster
from etcdmeta.replication.sends import DEFAULT_SEND_TIMEOUT_SECONDS
from tests.benchmarks.load import START, Answer, Clients, Target
from tests.benchmarks.measure import Result, Spread
from tests.benchmarks.processes import read_megabytes

NODES = 3
MAX_LINES = 1000
WAITING_CLIENTS = 12
FACTORS = (0.5, 1, 2, 4)
OPERATIONS_PER_SECOND = 16
"""The scale counts operations. Its full size gives steps of 25 s."""
FILLING_PART = 0.4
"""Of a step. The rest is steady."""
NORMAL_LATENCY_FACTOR = 2
IDLE_PROBES = 5
SAMPLE_SECONDS = 0.2
POLL_SECONDS = 0.02
MAX_MARK_SECONDS = 30
TIMEOUT = 300


class Step(NamedTuple):
    """What one load has caused. Rates are points per second. Memory is the peak of the largest node, in MB."""

    offered_rate: float
    steady_rate: float
    answers: list[Answer]
    early_memory: float
    """In the first half of the steady part."""
    late_memory: float
    peak_memory: float
    seconds_to_normal: float


def run(scale):
    with Cluster(1, unsafe_no_fsync=True) as etcd, reference_nodes(NODES) as nodes:
        for node in nodes:
            node.start("--endpoints", etcd.endpoints[0], wait=False)
        for node in nodes:
            node.wait_until_ready()
        with MetaStore.open(etcd.endpoints, timeout=TIMEOUT) as store:
            yield from asyncio.run(measure(store, nodes, scale))


async def measure(store, nodes, scale):
    async with Clients(min(MAX_LINES, scale.groups)) as clients:
        bench = Bench(store, nodes, clients, scale.operations / OPERATIONS_PER_SECOND)
        # With two replicas, a group has one shard here. So it takes three databases to give all nodes the same work.
        databases = [f"load{number}" for number in range(NODES)]
        for database in databases:
            bench.create_database(database)
        targets = [Target(node.host, database) for database in databases for node in nodes]
        normal_latency = await bench.find_normal_latency(targets)
        capacity = await bench.find_capacity(targets)
        steps = {factor: await bench.run_step(targets, factor * capacity, normal_latency) for factor in FACTORS}
        results = list(report_steps(steps, capacity, bench.count_marks()))
        for name, signal in {"SIGSTOP": ReferenceNode.pause, "SIGKILL": ReferenceNode.kill}.items():
            for setting, rate in {"idle": 0, "twice the load": 2 * capacity}.items():
                seconds = await bench.time_mark(signal, rate)
                what = f"from {name} until the owner is marked"
                results.append(Result(what, setting, Spread.of([seconds]), "s"))
        return results


class Bench:
    """``step_seconds``: how long each load lasts. It blocks its event loop only while no request is running."""

    def __init__(self, store, nodes, clients, step_seconds):
        self._store, self._nodes, self._clients, self._step_seconds = store, nodes, clients, step_seconds

    def create_database(self, name):
        """Returns its only shard."""
        self._store.create_database(name, replicas=2)
        (shard,) = self._store.create_shard_group(name, "", START).shards
        return shard

    def count_marks(self):
        """Counts lines in the logs. If their words change, this finds none, but `time_mark` then shows that."""
        return sum(node.log.read_text().count("must catch up at") for node in self._nodes)

    # --- Loads

    async def find_normal_latency(self, targets):
        for target in targets:  # the first write creates the files
            await self._clients.write(target)
        return NORMAL_LATENCY_FACTOR * statistics.median([await self._probe(targets) for _ in range(IDLE_PROBES)])

    async def _probe(self, targets):
        """The seconds of the slowest among one write through each node. A refusal counts as endless."""
        answers = [await self._clients.write(target) for target in targets[:: NODES + 1]]
        return max(answer.seconds if answer.is_acknowledged else float("inf") for answer in answers)

    async def find_capacity(self, targets):
        began = time.monotonic()
        answers = await self._clients.write_in_turns(targets, WAITING_CLIENTS, self._step_seconds / 2)
        return self._find_rate(answers, began, time.monotonic())

    async def run_step(self, targets, rate, normal_latency):
        began = time.monotonic()
        steady = began + FILLING_PART * self._step_seconds
        end = began + self._step_seconds
        middle = (steady + end) / 2
        offering = asyncio.create_task(self._clients.offer(targets, rate, self._step_seconds))
        filling_memory, early_memory, late_memory = [await self._watch_memory(until) for until in (steady, middle, end)]
        requests = await offering
        offered_rate = len(requests) * self._clients.lines / (time.monotonic() - began)
        normal_at = await self._wait_until_normal(targets, normal_latency)
        answers = await asyncio.gather(*requests)
        last_answer_at = max(answer.ended_at for answer in answers)
        return Step(
            offered_rate=offered_rate,
            steady_rate=self._find_rate(answers, steady, end),
            answers=answers,
            early_memory=early_memory,
            late_memory=late_memory,
            peak_memory=max(filling_memory, early_memory, late_memory),
            seconds_to_normal=max(normal_at, last_answer_at) - end,
        )

    def _find_rate(self, answers, start, end):
        count = sum(answer.is_acknowledged and start <= answer.ended_at <= end for answer in answers)
        return count * self._clients.lines / (end - start)

    async def _watch_memory(self, until):
        peak = max(map(read_megabytes, self._nodes))
        while (remaining := until - time.monotonic()) > 0:
            await asyncio.sleep(min(remaining, SAMPLE_SECONDS))
            peak = max(peak, *map(read_megabytes, self._nodes))
        return peak

    async def _wait_until_normal(self, targets, normal_latency):
        """Returns when the first normal probe began. It gives up after the length of a step, and returns that time."""
        deadline = time.monotonic() + self._step_seconds
        while (began := time.monotonic()) < deadline and await self._probe(targets) > normal_latency:
            await asyncio.sleep(POLL_SECONDS)
        return began

    # --- A dead owner

    async def time_mark(self, signal, rate):
        """The seconds from the signal until the mark. The clients write through the other nodes."""
        self._restore_nodes()
        database = f"dead{len(self._store.snapshot().databases())}"
        owner_id = self.create_database(database).owners[0].node_id
        (victim,) = (node for node in self._nodes if node.id == owner_id)
        targets = [Target(node.host, database) for node in self._nodes if node is not victim]
        await self._warm_up(targets)
        filling_seconds = FILLING_PART * self._step_seconds if rate else 0
        load = asyncio.create_task(self._load(targets, rate, filling_seconds))
        await asyncio.sleep(filling_seconds)
        earlier_marks = self.count_marks()
        signal(victim)
        signalled_at = time.monotonic()
        marking = asyncio.create_task(self._wait_for_mark(earlier_marks))
        while not marking.done():  # only a write can cause a mark
            await self._clients.write(targets[0])
            await asyncio.wait([marking], timeout=SAMPLE_SECONDS)
        await load
        return await marking - signalled_at

    async def _warm_up(self, targets):
        """A router still takes the previous victim for silent, and may mark it once more. The next write ends that."""
        for _ in range(2):
            for target in targets:
                await self._clients.write(target)
            self._wait_until_all_owners_serve()

    async def _load(self, targets, rate, filling_seconds):
        """It goes on after the signal for as long as the mark should take."""
        if rate:
            seconds = filling_seconds + min(filling_seconds, DEFAULT_SEND_TIMEOUT_SECONDS + 1)
            await asyncio.gather(*await self._clients.offer(targets, rate, seconds))

    async def _wait_for_mark(self, earlier_marks):
        """Returns its time, or the time at which it gave up."""
        deadline = time.monotonic() + MAX_MARK_SECONDS
        while self.count_marks() == earlier_marks and time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
        return time.monotonic()

    def _restore_nodes(self):
        for node in self._nodes:
            node.resume()
            if not node.is_running:
                node.start()
        self._wait_until_all_owners_serve()

    def _wait_until_all_owners_serve(self):
        self._store.read_consistent()
        self._store.wait_for(do_all_owners_serve)


def do_all_owners_serve(snapshot):
    return all(owner.serves for group in snapshot.groups() for shard in group.shards for owner in shard.owners)


def report_steps(steps, capacity, marks):
    def result(what, setting, value, unit, **more):
        return Result(what, setting, Spread.of([value]), unit, **more)

    peak = max(capacity, *(step.steady_rate for step in steps.values()))
    yield result("points per second that the nodes can take", f"{WAITING_CLIENTS} waiting clients", capacity, "")
    for factor, step in steps.items():
        setting = f"{factor} × the load: {step.offered_rate:,.0f} /s"
        is_overload = factor > 1
        rates = {"ours": f"{step.steady_rate:,.0f} /s", "baseline": f"{peak:,.0f} /s"}
        yield result("acknowledged points ÷ peak", setting, step.steady_rate / peak, "×", **rates)
        if latencies := [answer.seconds for answer in step.answers if answer.is_acknowledged]:
            yield result("median latency of acknowledged writes", setting, statistics.median(latencies), "s")
        yield result("peak memory of the largest node", setting, step.peak_memory, "MB")
        if is_overload:
            yield result("from the end of the load until latency is normal", setting, step.seconds_to_normal, "s")
    twice, four_times = steps[2], steps[4]
    yield result("peak memory", "4 × ÷ 2 × the load", four_times.peak_memory / twice.peak_memory, "×")
    growth = four_times.late_memory / four_times.early_memory
    yield result("peak memory", "4 × the load: second ÷ first half of the steady part", growth, "×")
    yield result("marks", "all loads", marks, "")
    failed = [answer for step in steps.values() for answer in step.answers if not answer.is_acknowledged]
    improper = sum(not answer.is_proper_refusal for answer in failed)
    yield result("failures other than 503 with Retry-After", f"all loads; {len(failed):,} failed", improper, "")
