"""Finds out whether a cluster also runs on another etcd, and decides whether it may leave that one.

A cluster that two etcds can change creates shard groups in both, and the points in those of one etcd are lost. So a
cluster leaves an etcd that still answers only if that etcd is read-only, and the new one has all its changes.

Only a linearizable read counts as evidence, never an agent's cache. So an etcd that is gone prevents no recovery.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from etcdmeta.cache.metadata import load_snapshot
from etcdmeta.consensus.base import DelegatingStrategy, Strategy
from etcdmeta.errors import AccessRefused, EtcdMetaError, Refused
from etcdmeta.model.epochs import Ancestry, ClusterState, compare_states
from etcdmeta.model.other_etcd import MOVE_STEPS
from etcdmeta.records import keys
from etcdmeta.records.keys import Keyspace
from etcdmeta.records.transaction import Header, KeyValue
from etcdmeta.rpc.pb import agent_pb2
from etcdmeta.store.agent_status import MAX_CONCURRENT_CALLS
from etcdmeta.threads import Threads

log = logging.getLogger("etcdmeta.backup")

_ID_OF_DELEGATING_AGENT = Header(revision=0).cluster_id
"""Such an agent does not know etcd's id, and answers with this one."""


class EtcdContent(NamedTuple):
    """What one etcd has. ``etcd_id``: etcd's own cluster id; 0 if unknown. ``state``: None without a cluster."""

    etcd_id: int
    state: ClusterState | None

    def is_same_etcd(self, other: EtcdContent) -> bool:
        """The ids alone do not tell, because etcd derives them from its flags."""
        if self.etcd_id and other.etcd_id and self.etcd_id != other.etcd_id:
            return False
        if self.state is None or other.state is None:
            return self.state is other.state
        return self.state.cluster.epoch == other.state.cluster.epoch


class EtcdComparison(NamedTuple):
    """``own``: what the caller's etcd has. ``others``: the cluster in other etcds, by the address that has shown it.

    ``has_answer``: whether any address has led to an etcd, the caller's or another one.
    ``refusals``: the errors of the addresses that have refused the caller, so that their etcd is unknown.
    """

    own: ClusterState | None
    others: Mapping[str, ClusterState]
    has_answer: bool
    refusals: Mapping[str, AccessRefused]


def compare_etcds(
    strategy: Strategy, keyspace: Keyspace, connect: Mapping[str, Callable[[], Strategy]], *, timeout: float
) -> EtcdComparison:
    """Reads the cluster from the caller's etcd, and at other addresses: those of agents, or of members of an etcd.

    ``connect``: how to reach each address. ``timeout``: seconds for the caller's etcd, and again for all addresses.
    Raises the errors of `Strategy.read`, but only for the caller's etcd.
    """
    before = _read_content(strategy, keyspace, time.monotonic() + timeout)
    deadline = time.monotonic() + timeout
    refusals: dict[str, AccessRefused] = {}

    def ask(address: str) -> EtcdContent | None:
        try:
            with closing(connect[address]()) as other:
                return _read_content(other, keyspace, deadline, other.endpoints[0])
        except EtcdMetaError as error:
            log.debug("cannot read the cluster at %s: %s", address, error.message)
            if isinstance(error, AccessRefused):
                refusals[address] = error
            return None

    with Threads("agents", MAX_CONCURRENT_CALLS) as threads:
        answers = dict(zip(connect, threads.map(ask, connect), strict=True))
    # A restore of the caller's own etcd between two reads must not look like another etcd.
    after = _read_content(strategy, keyspace, time.monotonic() + timeout)
    others = {
        address: answer.state
        for address, answer in answers.items()
        if answer and answer.state and not answer.is_same_etcd(before) and not answer.is_same_etcd(after)
    }
    return EtcdComparison(
        after.state, others, has_answer=any(answers.values()), refusals=dict(sorted(refusals.items()))
    )


def _read_content(strategy: Strategy, keyspace: Keyspace, deadline: float, endpoint: str | None = None) -> EtcdContent:
    """The generation is read last, so it is the final one if the record says read-only."""
    etcd_id, records = 0, list[KeyValue]()
    for key in (keys.CLUSTER, keys.GENERATION):
        # As a range, because an agent answers a read of only the generation from its cache.
        start, end = keyspace.absolute(key), keyspace.absolute(key + b"\0")
        if isinstance(strategy, DelegatingStrategy):  # its `read` leaves out etcd's id
            request = agent_pb2.ReadRequest(cluster=keyspace.cluster, key=start, range_end=end)
            result = strategy.call("Read", request, deadline=deadline, endpoint=endpoint)
        else:
            result = strategy.read(start, range_end=end, deadline=deadline, endpoint=endpoint)
        etcd_id = 0 if result.header.cluster_id == _ID_OF_DELEGATING_AGENT else result.header.cluster_id
        records += [KeyValue(key, kv.value, kv.create_revision, kv.mod_revision, kv.version) for kv in result.kvs]
    snapshot = load_snapshot(records)
    if snapshot.cluster is None or snapshot.generation_record is None:
        return EtcdContent(etcd_id, None)
    return EtcdContent(etcd_id, ClusterState(snapshot.cluster, snapshot.generation))


def select_cluster(others: Mapping[str, ClusterState], cluster_id: int) -> dict[str, ClusterState]:
    """Leaves out the clusters that only have the same name."""
    return {address: state for address, state in others.items() if state.cluster.cluster_id == cluster_id}


def has_all_changes(state: ClusterState | None, other: ClusterState) -> bool:
    """``state``: None for an etcd without a cluster."""
    return state is not None and compare_states(state, other) in {Ancestry.SAME, Ancestry.DESCENDANT}


def find_move_refusal(
    others: Mapping[str, ClusterState], state: ClusterState | None, name: str, other_ways: Sequence[str]
) -> Refused | None:
    """Why the cluster must not leave these other etcds for ``state``. None if it may.

    ``name``: what has ``state``, such as "the backup". ``other_ways``: remedies other than the steps of a move.
    """
    for address, other in others.items():
        if other.cluster.announced_restore is not None:
            continue  # That etcd has lost data, and its nodes take no points. To leave it is a recovery.
        if not other.cluster.read_only:
            problem = "accepts changes"
        elif not has_all_changes(state, other):
            problem = f"has changes that {name} lacks"
        else:
            continue
        return Refused(
            f"the cluster still runs on another etcd, which {problem} (generation {other.generation}, at {address})",
            value=address,
            rule="a cluster on two etcds loses points, so the old one must be read-only before it is backed up",
            remedy="; ".join([f"follow {MOVE_STEPS}", *other_ways]),
        )
    return None
