"""One node half works for good. The others must carry the cluster, without endless commits, and may not be stopped."""

import itertools
import time
from contextlib import contextmanager
from functools import partial

from etcdmeta.admin import ok_to_stop
from etcdmeta.commands.problem import find_recorded_problem
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.health import ShardStatusBuilder
from etcdmeta.model.shard_statuses import evaluate_statuses
from tests.simulation.clients import Client
from tests.simulation.probes import require
from tests.simulation.world.network import CUT
from tests.simulation.world.threads import spawn

_SECONDS_TO_SETTLE = 45.0
"""Besides the node's own times: for a probe that gets no answer, a sample, and the catch-ups that had begun."""
_SECONDS_PER_TURN = 0.025
_SECONDS_AT_REST = 20.0
_SECONDS_OF_WRITE = 11.0
_SECONDS_TO_MARK = 4.0
_REPORTED = _BLOCKED, _CUT_OFF = "has its port blocked", "is cut off from the others"
"""The faults that the other nodes notice by their probes."""
_ROUTINE_COMMANDS = ("report sizes", "report verified", "raise start count", "report doubts")
"""A healthy cluster commits these, too."""


class HalfWorkingNode:
    """Its demands hold only if nothing else goes wrong, so its theme has no other lane."""

    def __init__(self, stage, cluster, load):
        self._stage, self._cluster, self._load = stage, cluster, load

    def cause(self, dice):
        stage, node = self._stage, dice.choice(self._stage.nodes)
        others = [other for other in stage.nodes if other is not node]
        name, fault = dice.choice(list(self._list_faults(node, others).items()))
        # The steady writer may name one copy. Then the faulty node can mark the others until a third one reports it.
        with self._load.avoiding(node):
            time.sleep(_SECONDS_OF_WRITE)
            stage.count("half-working", f"{node.name} {name}")
            with fault():
                turn = _SECONDS_PER_TURN * ClusterSize.of(self._cluster.snapshot).nodes
                end = time.monotonic() + _SECONDS_TO_SETTLE + node.times.lasting_problem + turn
                with self._protecting(others):
                    # A write through another node marks the faulty one, which then cannot take that shard any more.
                    while name in _REPORTED and not self._list_safe_shards(node) and time.monotonic() < end:
                        time.sleep(0.5)
                    self._keep_asking(node, others, end, dice)
                    generation = self._cluster.snapshot.generation
                    self._keep_asking(
                        node, others, time.monotonic() + _SECONDS_AT_REST + node.times.longest_retry, dice
                    )
                self._require_rest(node, generation)
                self._stop_an_allowed_node(node, others, dice)

    def _list_faults(self, node, others):
        network = self._cluster.etcd.network
        outward, inward = list(itertools.product([node], others)), list(itertools.product(others, [node]))
        return {
            _BLOCKED: partial(network.blocking, inward),
            "cannot open connections": partial(network.blocking, outward),
            _CUT_OFF: partial(network.suffering, CUT, outward + inward),
            "has a read-only disk": partial(_with_read_only_disk, node),
        }

    @contextmanager
    def _protecting(self, healthy):
        def check(before, after):
            serving = {owner.node_id for owner in after.serving_owners()}
            for copy in self._cluster.list_copies(after.id, before.serving_owners()):
                is_taken = copy.node in healthy and copy.node.id not in serving
                require(not is_taken, f"the faulty node takes {copy} out of service")

        self._cluster.shard_observers.append(check)
        yield
        self._cluster.shard_observers.remove(check)

    def _list_safe_shards(self, faulty):
        """Those that the node owns and cannot take: they have three copies, or a third node has reported it.

        A router decides by its own cache, so that must have the report.
        """
        reporters = set(faulty.snapshot.unreached_by(faulty.id))
        return [
            shard
            for _, shard, _ in self._cluster.snapshot.shards_of(faulty.id)
            if len(shard.owners) > 2 or reporters.difference(owner.node_id for owner in shard.owners)
        ]

    def _keep_asking(self, faulty, others, end, dice):
        while True:
            self._ask_through_faulty(faulty, dice)
            self._ask_for_each_shard(others, dice)
            time.sleep(5)
            if time.monotonic() >= end:
                return

    def _ask_through_faulty(self, node, dice):
        """These requests may fail. The checker judges those that succeed."""

        def ask(shard):
            list(self._load.find_failed_requests(node.copy(shard.id), Client(node), dice))

        for request in [spawn("request", ask, shard) for shard in self._list_safe_shards(node)]:
            request.join(_SECONDS_TO_MARK)

    def _ask_for_each_shard(self, askers, dice):
        for shard in self._cluster.list_shards():
            asker = dice.choice(askers)
            for failure in self._load.find_failed_requests(asker.copy(shard.id), Client(asker), dice):
                require(False, f"{failure}, although one node is at fault")

    def _require_rest(self, faulty, since_generation):
        recent = [each for each in self._stage.store.history(limit=100) if each.generation > since_generation]
        # A node reports once for each shard that it cannot verify. With silent peers, the turn of a shard comes late.
        findings = self._stage.store.history(commands=["report finding"], limit=1000)
        problems = sorted(
            (each for each in findings if "cannot verify" in each.summary), key=lambda each: -each.generation
        )
        expected = list({(each.result["reported_by"], each.shard_id): each for each in problems}.values())  # the oldest
        expected += [each for each in recent if _records_failing_requests(each, faulty)]
        commits = [each.summary for each in recent if each.command not in _ROUTINE_COMMANDS and each not in expected]
        require(not commits, f"the commits do not come to rest: {'; '.join(commits[:3])}")

    def _stop_an_allowed_node(self, faulty, others, dice):
        stage = self._stage
        answers = {node: ok_to_stop(stage.store, node.id, timeout=30) for node in stage.nodes}
        stage.note(f"the operator hears: {' / '.join(map(str, answers.values()))}")
        require(answers[faulty].ok, f"the faulty node may not be stopped: {answers[faulty]}")
        stopped = dice.choice([node for node in others if answers[node].ok] or [faulty])
        stage.note(f"{stopped.name} is stopped")
        with self._load.avoiding(stopped):
            stopped.stop()
            stage.store.wait_for(lambda now: not now.is_live(stopped.id))
            snapshot = stage.store.latest()
            statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, time.time_ns()))
            unserved = [status.shard_id for status in statuses if not status.ready]
            require(not unserved, f"ok-to-stop has allowed {stopped.name}, and the shards {unserved} are unavailable")
            self._ask_for_each_shard([node for node in others if node is not stopped], dice)
        stopped.disk.recover()  # A node does not start on a disk that refuses writes.
        stopped.start()
        stopped.wait_until_ready()


def _records_failing_requests(entry, node):
    problem = find_recorded_problem(entry.command, entry.result)
    return problem and problem.kind in ("reads-fail", "writes-fail") and problem.node_ids == (node.id,)


@contextmanager
def _with_read_only_disk(node):
    node.disk.is_read_only = True
    yield
    node.disk.recover()
