"""`VersionSearch`: finds the version that a write must exceed, where the answers of its own owners do not show it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence

from etcdmeta.copies.transfer_calls import make_holder_destination
from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.errors import EtcdMetaError, ShardUnavailable
from etcdmeta.model.doubts import find_doubt_after_loss, judge_doubt, list_sources
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.node.data.stamps import GreatestVersion
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.wire.version_peers import VersionPeers
from etcdmeta.replication.tickets import Destination, find_count_revision, make_destination
from etcdmeta.store import MetaStore


class VersionSearch:
    """Belongs to the node's event loop. Its methods raise `ShardUnavailable`, and the errors of the store.

    ``timeout``: the seconds that a node has for its answer.
    """

    def __init__(self, store: MetaStore, peers: VersionPeers, timeout: float) -> None:
        self._store = store
        self._peers = peers
        self._timeout = timeout
        self._of_truncated: dict[tuple[int, int], int] = {}
        """By the epoch and the id of the shard. These are final."""

    async def find_in_shard(self, shard_id: int, answers: Mapping[int, GreatestVersion]) -> int:
        """Returns the greatest of the answers, by node id. If none is complete, it asks whom a pull would ask."""
        found = list(answers.values())
        if not any(answer.is_complete for answer in found):
            snapshot = self._store.latest()
            others = sorted(_list_possible_sources(snapshot, shard_id) - answers.keys())
            destinations = (make_holder_destination(snapshot, shard_id, node_id) for node_id in others)
            try:
                found += await run_all(self._ask(destination, TicketUse.EXPORT) for destination in destinations)
            except EtcdMetaError as error:
                raise _refuse(shard_id, f"all its serving copies are in doubt, and {error.message}") from error
        return max((answer.version for answer in found), default=0)

    async def find_in_truncated(self, group: ShardGroup, parts: Sequence[RoutedRows]) -> int:
        """Returns the greatest version of the other groups' shards that may have keys of these rows, or 0."""
        snapshot = self._store.latest()
        if not (shards := dict(_list_truncated_shards(snapshot, group, parts))):
            return 0
        return max(await run_all(self._find_final(snapshot, other, shard_id) for shard_id, other in shards.items()))

    async def _find_final(self, snapshot: Snapshot, group: ShardGroup, shard_id: int) -> int:
        key = snapshot.position.epoch, shard_id
        if key not in self._of_truncated:
            answers = await self._ask_until_complete(snapshot, group, snapshot.shard(shard_id))
            self._of_truncated[key] = await self.find_in_shard(shard_id, answers)
        return self._of_truncated[key]

    async def _ask_until_complete(
        self, snapshot: Snapshot, group: ShardGroup, shard: Shard
    ) -> dict[int, GreatestVersion]:
        """Returns the answers of serving owners, of which there is at least one."""
        answers: dict[int, GreatestVersion] = {}
        problem = "no node serves it"
        for owner in dict.fromkeys((*list_sources(snapshot, shard), *shard.serving_owners())):
            revision = find_count_revision(snapshot, owner.node_id)
            destination = make_destination(snapshot, group, shard, owner.node_id, revision)
            try:
                answer = answers[owner.node_id] = await self._ask(destination, TicketUse.WRITE)
            except EtcdMetaError as error:
                problem = error.message
            else:
                if answer.is_complete:
                    break
        if not answers:
            raise _refuse(shard.id, f"it took these series until its group was truncated, and {problem}")
        return answers

    async def _ask(self, node: Destination, use: TicketUse) -> GreatestVersion:
        try:
            async with asyncio.timeout(self._timeout):
                return await self._peers.ask(node, use)
        except EtcdMetaError as error:
            raise ShardUnavailable(f"node {node.node_id} does not tell it: {error.message}") from error
        except TimeoutError:
            raise ShardUnavailable(f"node {node.node_id} is silent") from None


def _list_possible_sources(snapshot: Snapshot, shard_id: int) -> set[int]:
    """The ids of the nodes from which a copy in doubt would pull. It waits for absent ones only if a read does."""
    if (found := find_live_shard(snapshot, shard_id)) is None:
        return set()
    _, shard = found
    node_ids: set[int] = set()
    for owner in shard.serving_owners():
        after_crash = judge_doubt(snapshot, shard, owner.node_id, pulled=())
        for doubt in filter(None, (after_crash, find_doubt_after_loss(snapshot, shard, owner))):
            if doubt.is_binding and doubt.absent:
                raise _refuse(shard_id, f"etcd was restored, and the shard waits for {name_nodes(doubt.absent)}")
            node_ids.update(doubt.sources)
    return node_ids


def _list_truncated_shards(
    snapshot: Snapshot, own: ShardGroup, parts: Sequence[RoutedRows]
) -> Iterator[tuple[int, ShardGroup]]:
    """Yields the id of each shard, with its group."""
    if snapshot.find_group(own.id) is None:
        return
    for group in snapshot.policy_of(own).truncated_groups():
        for part in parts:
            if group.id != own.id and group.effective_end <= part.last_time and part.time < group.end:
                for remainder in part.find_remainders(group.shard_count).unique().to_pylist():
                    yield group.shard_for(remainder).id, group


def _refuse(shard_id: int, why: str) -> ShardUnavailable:
    return ShardUnavailable(
        f"the greatest version of shard {shard_id} is unknown: {why}",
        value=shard_id,
        rule="a write must have a greater version than all earlier ones",
        remedy=f"write the points again; `etcdmeta shard explain {shard_id}` shows what the shard needs",
    )
