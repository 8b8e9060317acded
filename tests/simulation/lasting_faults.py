"""While a client keeps failing under a fault that does not end, `health` must not keep saying OK."""

import itertools
import time
from contextlib import ExitStack
from functools import partial

from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.report.health_check import collect_health
from etcdmeta.report.trouble_kinds import TroubleKind
from tests.points_campaign.stage import Finding
from tests.simulation.clients import Client
from tests.simulation.world.network import CUT, LinkFault

_ETCD_QUOTA_BYTES = 2 << 30
_ENOUGH_IN_A_ROW = 4
"""Successes that show a fault to be harmless, or verdicts that show it to be seen."""
_SECONDS_OF_REQUESTS = 60.0
"""For the few requests that must fail before a node reports it, even if each waits for a timeout."""
_SECONDS_PER_TURN = 0.025


def ask_health(store):
    """Returns the troubles that lower the verdict, except those that rightly outlast their cause.

    A node counts as flapping for a long time after its last restart. Damaged leftover files wait for an operator.
    """
    _, troubles = collect_health(store, are_agents=False, timeout=5, quota=_ETCD_QUOTA_BYTES, any_version=True)
    return [trouble for trouble in troubles if trouble.counts and not _outlasts_its_cause(trouble)]


def _outlasts_its_cause(trouble):
    is_damaged_leftover = trouble.kind is TroubleKind.FILES_KEPT and "damaged" in trouble.words
    return trouble.kind is TroubleKind.FLAPPING or is_damaged_leftover


class LastingFaults:
    def __init__(self, stage, cluster, load):
        self._stage, self._cluster, self._load = stage, cluster, load

    def cause(self, copy, dice):
        """One client asks for one shard again and again. The fault lasts until it is seen, or has proved harmless."""
        cluster = self._cluster
        owners = [cluster.nodes[owner.node_id] for owner in cluster.snapshot.shard(copy.shard_id).owners]
        asker = dice.choice([node for node in self._stage.nodes if node not in owners] or owners)
        name, faults = dice.choice(list(self._list_faults(copy.shard_id, asker, owners).items()))
        requests = {"writes": partial(self._load.write_beside, timeout=0.5), "reads": self._load.read_from}
        kind = dice.choice(list(requests))
        what = f"{kind} of shard {copy.shard_id} through {asker.name}, while {name}"
        self._stage.count("lasting", what)
        with ExitStack() as lasting:
            for fault in faults:
                lasting.enter_context(fault())
            self._watch(partial(requests[kind], copy, dice, Client(asker)), asker, what)

    def _list_faults(self, shard_id, asker, owners):
        etcd, others = self._cluster.etcd, [node for node in owners if node is not asker]
        outward, inward = list(itertools.product([asker], others)), list(itertools.product(others, [asker]))
        return {
            "nothing reaches the owners": [partial(etcd.network.suffering, CUT, outward)],
            "no answer comes back": [partial(etcd.network.suffering, CUT, inward)],
            "connections are reset": [partial(etcd.network.suffering, LinkFault(resets=1), outward)],
            "each storage fails": [partial(node.disk.failing, shard_id, share=1) for node in owners],
            "its cache gets no events": [partial(etcd.holding_events, [asker])],
            "the owners' caches get no events": [partial(etcd.holding_events, owners)],
        }

    def _watch(self, request, asker, what):
        stage, successes, verdicts = self._stage, 0, 0
        turn = _SECONDS_PER_TURN * ClusterSize.of(self._cluster.snapshot).nodes
        patience = _SECONDS_OF_REQUESTS + asker.times.lasting_problem + turn
        unseen_since = time.monotonic()
        while max(successes, verdicts) < _ENOUGH_IN_A_ROW:
            successes = successes + 1 if request() else 0
            verdicts = verdicts + 1 if ask_health(stage.store) else 0
            if successes or verdicts:
                unseen_since = time.monotonic()
            # The other faults can keep a node from reporting, so the time counts from their end.
            if time.monotonic() > max(unseen_since, stage.impatient_from) + patience:
                raise Finding(f"health has said OK for {patience:.0f} s, although {what} kept failing")
            time.sleep(0.5)
        stage.note("the lasting fault is harmless" if successes else "health has shown the lasting fault")
