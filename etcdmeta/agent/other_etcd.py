"""Keeps an agent from splitting its cluster between two etcds, and reports agents that run on another etcd."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from etcdmeta.agent.config import AgentConfig
from etcdmeta.agent.datadir import DataDirectory, NodeIdentity
from etcdmeta.agent.sources import MAX_PEERS_ASKED, MetadataSources, connect_agents, connect_etcd, load_sources
from etcdmeta.agent.status import AgentInfo, live_agent_addresses
from etcdmeta.agent.times import AgentTimes
from etcdmeta.backup.other_etcd import (
    EtcdComparison,
    compare_etcds,
    find_move_refusal,
    has_all_changes,
    select_cluster,
)
from etcdmeta.backup.sources import read_source
from etcdmeta.consensus.base import Strategy
from etcdmeta.errors import EtcdMetaError, InvalidInput
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.entities import Liveness, OtherEtcdReport
from etcdmeta.model.epochs import ClusterState, supersedes
from etcdmeta.model.other_etcd import MOVE_STEPS
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.records.keys import Keyspace, RecordKind
from etcdmeta.rpc.pb import agent_pb2 as pb
from etcdmeta.store import MetaStore
from etcdmeta.store.listeners import Publication
from etcdmeta.threads import run_in_thread

log = logging.getLogger("etcdmeta.agent")


class OtherEtcdCheck:
    """Call `check_move` before the store is opened, so that a refused node can return to its etcd unchanged.

    ``sources``: those with which the agent starts.
    """

    def __init__(
        self,
        config: AgentConfig,
        directory: DataDirectory,
        sources: MetadataSources,
        identity: NodeIdentity,
        times: AgentTimes,
    ) -> None:
        self._config = config
        # Also without credentials, because only the old etcd may want them. No client gets what this reads.
        self._connect = partial(connect_agents, config, tokens=(identity.token,))
        self._directory = directory
        self._sources = sources
        self._cluster_id = identity.cluster_id
        self._times = times
        self._keyspace = Keyspace(config.cluster)
        self._before = load_sources(directory.sources_file) or sources
        self._is_move_unchecked = bool(self._cluster_id and sources.etcd) and {*sources.etcd} != {*self._before.etcd}
        self._repeating = asyncio.Lock()
        self._node_ids: dict[str, int] = {}
        """By address, what the agents on another etcd have last answered. One may stop just after it was found."""
        self._agents = set(self._before.agents)
        """The addresses at which other nodes were live before the start. A node that is down has no address in etcd."""
        self._departed: dict[int, str] = {}
        """The same by node id, for those that have gone down since. The store's thread changes it."""
        self._seen: ClusterState | None = None
        """The last state that the node has seen before its endpoints changed."""

    # --- The agent's own endpoints have changed

    def check_move(self) -> None:
        """Raises `Refused` if the node leaves an etcd that the cluster must not leave. Blocks.

        If the new etcd does not answer, the agent starts as in any outage, and `watch` repeats the check.
        """
        if not self._is_move_unchecked:
            return
        if self._seen is None:
            self._read_cache()
        # The password may be meant only for the new etcd. If the old one demands a user, its agents still answer.
        anonymous = replace(self._config, user=None, password=None, password_file=None)
        old_members = (endpoint for endpoint in self._before.etcd if endpoint not in self._sources.etcd)
        connect: dict[str, Callable[[], Strategy]] = {
            endpoint: partial(connect_etcd, anonymous, [endpoint]) for endpoint in old_members
        }
        connect |= self._connect_agents(sorted(self._agents))
        try:
            with closing(connect_etcd(self._config, self._sources.etcd, self._cluster_id)) as etcd:
                found = compare_etcds(etcd, self._keyspace, connect, timeout=self._times.attempt)
        except EtcdMetaError as error:
            log.debug("cannot compare %s with the etcd that was used before: %s", self._sources, error.message)
            return
        # The join refuses another cluster, with a better explanation.
        if found.own is None or found.own.cluster.cluster_id == self._cluster_id:
            self._judge_move(found)
        self._is_move_unchecked = False

    async def finish_move_check(self) -> None:
        """Repeats `check_move` until the new etcd has answered. Raises what it raises."""
        async with self._repeating:
            while self._is_move_unchecked:
                await asyncio.sleep(self._times.look)
                await run_in_thread(self.check_move)

    def _judge_move(self, found: EtcdComparison) -> None:
        other_ways = (
            f"until then, start this node as before, with {self._before}",
            "to give up the other etcd and its changes instead, stop it",
        )
        others = select_cluster(found.others, self._cluster_id)
        if (refusal := find_move_refusal(others, found.own, str(self._sources), other_ways)) is not None:
            raise refusal
        if found.refusals and not found.has_answer:
            address, error = next(iter(found.refusals.items()))
            log.warning("cannot check whether the cluster still runs on another etcd: %s: %s", address, error.message)
        if self._seen is not None:
            self._log_move(self._seen, found.own)

    def _read_cache(self) -> None:
        with suppress(InvalidInput):  # The store reports a file that it cannot use.
            if (state := read_source(self._directory.cache_file, self._config.cluster).state) is not None:
                self._seen = ClusterState(state.cluster, state.generation)
                self._agents.update(live_agent_addresses(state.snapshot))

    def _log_move(self, seen: ClusterState, stored: ClusterState | None) -> None:
        if not has_all_changes(stored, seen):
            log.warning(
                "this node has moved from %s to %s, which lacks changes up to generation %d, so reads may miss points; "
                "to get the changes back, follow `etcdmeta help recovery`",
                self._before,
                self._sources,
                seen.generation,
            )
        elif stored is not None and stored.cluster.epoch != seen.cluster.epoch:
            log.info(
                "this node has moved from %s to %s, which has all changes it has seen", self._before, self._sources
            )

    # --- Other agents run on another etcd

    async def watch(self, store: MetaStore, info: AgentInfo) -> None:
        """Keeps ``info`` and the liveness record up to date until it is cancelled. Raises what `check_move` raises."""
        await self.finish_move_check()
        elsewhere: dict[str, ClusterState] = {}
        while True:
            with suppress(EtcdMetaError):  # Without its own etcd, the agent keeps what it has found last.
                elsewhere = await self._find_agents_elsewhere(store, info, sorted(elsewhere))
                await self._publish(elsewhere, store.latest(), info)
            problem = _describe(sorted(elsewhere))
            if problem and problem != info.other_etcd:
                log.warning("%s", problem)
            info.other_etcd = problem
            await asyncio.sleep(self._times.other_etcd_pause)

    def note_departures(self, publication: Publication) -> None:
        """Must get each publication of the store."""
        for change in publication.changes:
            has_departed = change.kind == RecordKind.LIVENESS.value and change.action == "removed"
            if has_departed and isinstance(record := change.before, Liveness):
                self._departed[record.node_id] = record.agent_address

    async def _find_agents_elsewhere(
        self, store: MetaStore, info: AgentInfo, last: list[str]
    ) -> dict[str, ClusterState]:
        """Asks only the agents of nodes that are down here. ``last``: those that the previous call found."""
        snapshot = store.latest()
        if not ClusterSize.of(snapshot).is_speaker(info.node_id):
            return {}  # Otherwise all agents would call the same nodes, and all would report them.
        if not _has_absent_agent(snapshot):
            self._agents.clear()
            return {}
        departed = {address for node_id, address in self._departed.copy().items() if _is_absent(snapshot, node_id)}
        absent = (self._agents | departed) - {*live_agent_addresses(snapshot), info.address, ""}
        if not absent or snapshot.cluster is None:
            return {}
        # Those that were found are asked again, so that the report does not change with the sample.
        asked = [address for address in last if address in absent]
        untried = sorted(absent.difference(asked))
        asked += random.sample(untried, min(len(untried), MAX_PEERS_ASKED - len(asked)))
        connect = self._connect_agents(asked)
        found = await run_in_thread(
            partial(compare_etcds, store.strategy, self._keyspace, connect, timeout=self._times.attempt)
        )
        return select_cluster(found.others, snapshot.cluster.cluster_id)

    async def _publish(self, elsewhere: Mapping[str, ClusterState], snapshot: Snapshot, info: AgentInfo) -> None:
        report = None
        if elsewhere and (cluster := snapshot.cluster) is not None:
            # The epochs decide, and not the generations: a late commit here must not lift the protection.
            is_successor = any(supersedes(other.cluster, cluster) for other in elsewhere.values())
            node_ids = await run_in_thread(partial(self._ask_node_ids, list(elsewhere)))
            report = OtherEtcdReport(node_ids=node_ids, is_successor=is_successor)
        if report != info.other_etcd_report:
            info.other_etcd_report = report
            if info.heartbeat is not None:
                info.heartbeat.wake()

    def _ask_node_ids(self, addresses: list[str]) -> tuple[int, ...]:
        """Leaves out the agents that have never answered, and those without a node. Blocks."""
        deadline = time.monotonic() + self._times.attempt
        for address in addresses:
            with suppress(EtcdMetaError), closing(self._connect([address])) as agent:
                status = agent.call("Status", pb.StatusRequest(), deadline=deadline, endpoint=agent.endpoints[0])
                self._node_ids[address] = status.node_id
        node_ids = {self._node_ids.get(address, 0) for address in addresses}
        return tuple(sorted(node_ids - {0}))

    def _connect_agents(self, addresses: Iterable[str]) -> dict[str, Callable[[], Strategy]]:
        return {address: partial(self._connect, [address]) for address in addresses}


def _has_absent_agent(snapshot: Snapshot) -> bool:
    return any(node.reports_liveness and _is_absent(snapshot, node.id) for node in snapshot.nodes())


def _is_absent(snapshot: Snapshot, node_id: int) -> bool:
    node = snapshot.find_node(node_id)
    is_removed = node is not None and node.state == NodeState.REMOVED
    return not is_removed and node_id not in snapshot.tables.liveness


def _describe(addresses: list[str]) -> str:
    if not addresses:
        return ""
    return f"another etcd runs this cluster, too: see {MOVE_STEPS}; it is used by {', '.join(addresses)}"
