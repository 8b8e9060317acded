"""`VersionSearch`: finds the version that a write must exceed, where the answers of its own owners do not show it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from etcdmeta import clock
from etcdmeta.copies.transfer_calls import make_holder_destination
from etcdmeta.dataplane.asking.parallel import run_all
from etcdmeta.errors import EtcdMetaError, ShardUnavailable
from etcdmeta.model.doubts import find_doubt_after_loss, judge_doubt, list_sources
from etcdmeta.model.entities import Shard, ShardGroup
from etcdmeta.model.moves import find_live_shard
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.node.asking.routed_rows import RoutedRows
from etcdmeta.node.asking.versions import ShardStamp
from etcdmeta.node.data.stamps import RULE_UNKNOWN, GreatestVersion, Stamp
from etcdmeta.node.owner.row_gate import TicketUse
from etcdmeta.node.wire.version_peers import VersionPeers
from etcdmeta.replication.tickets import Destination, find_count_revision, make_destination
from etcdmeta.store import MetaStore


class VersionSearch:
    """Belongs to the node's event loop. Its methods raise `ShardUnavailable`, and the errors of the store.

    ``timeout``: the seconds that a node has for its answer, but only until the ``deadline`` of the write.
    """

    def __init__(self, store: MetaStore, peers: VersionPeers, timeout: float) -> None:
        self._store = store
        self._peers = peers
        self._timeout = timeout
        self._listed_for: Snapshot | None = None
        self._truncated: dict[int, list[ShardGroup]] = {}
        """By the id of a group, those of its policy in that snapshot."""
        self._of_truncated: dict[int, tuple[object, int]] = {}
        """By the id of the shard: the truncation for which its greatest version is final, and that version."""

    async def confirm_answers(self, stamped: ShardStamp, deadline: float) -> Mapping[int, GreatestVersion]:
        """Asks the owners again whose answers would cost a second stamp.

        A request that was long on its way seems younger than it is, so its answer may count a concurrent write.
        """
        answers = stamped.answers
        if not (too_high := [stamped.owners[i] for i, answer in answers.items() if answer.version >= stamped.first]):
            return answers
        again, _ = await self._ask_all(too_high, TicketUse.WRITE, deadline, stamped.stamp)
        # An owner may know stamps, and still not this question.
        better = {i: answer for i, answer in again.items() if answer.is_complete and answer is not RULE_UNKNOWN}
        return answers | {i: answer for i, answer in better.items() if answer.version < answers[i].version}

    async def find_in_shard(self, shard_id: int, answers: Mapping[int, GreatestVersion], deadline: float) -> int:
        """Returns the greatest of the answers, by node id. If none is complete, it asks whom a pull would ask."""
        if any(answer.is_complete for answer in answers.values()):
            return max(answer.version for answer in answers.values())
        snapshot = self._store.latest()
        node_ids = sorted(_list_possible_sources(snapshot, shard_id) - answers.keys())
        sources = [make_holder_destination(snapshot, shard_id, node_id) for node_id in node_ids]
        further, problems = await self._ask_all(sources, TicketUse.EXPORT, deadline)
        if problems:
            raise _refuse(shard_id, f"all its serving copies are in doubt, and {problems[0]}")
        return max((answer.version for answer in (*answers.values(), *further.values())), default=0)

    def list_truncated(self, own: ShardGroup, parts: Sequence[RoutedRows]) -> set[int]:
        """Returns the ids of the shards of other groups that may have keys of these rows."""
        snapshot, shard_ids = self._store.latest(), set[int]()
        if snapshot is not self._listed_for:
            self._listed_for, self._truncated = snapshot, {}
        if (groups := self._truncated.get(own.id)) is None:
            is_known = snapshot.find_group(own.id) is not None
            groups = self._truncated[own.id] = list(snapshot.policy_of(own).truncated_groups()) if is_known else []
        for group in groups:
            for part in parts:
                if group.id != own.id and group.effective_end <= part.last_time and part.time < group.end:
                    indexes = part.find_remainders(group.shard_count).unique().to_pylist()
                    shard_ids.update(group.shard_for(index).id for index in indexes)
        return shard_ids

    async def find_in_truncated(self, shard_id: int, deadline: float) -> int:
        """Returns the greatest version that the shard can ever have for the times that were cut off."""
        snapshot = self._store.latest()
        found = find_live_shard(snapshot, shard_id)
        if found is None or _is_dropped(found[1]):
            return 0
        group, shard = found
        truncation = snapshot.position.epoch, group.truncated_at  # A group can be truncated again, at an earlier time.
        if (known := self._of_truncated.get(shard_id)) is not None and known[0] == truncation:
            return known[1]
        owners = [
            make_destination(snapshot, group, shard, owner.node_id, find_count_revision(snapshot, owner.node_id))
            for owner in list_sources(snapshot, shard) or shard.serving_owners()
        ]
        answers, problems = await self._ask_all(owners, TicketUse.WRITE, deadline)
        if not answers:
            problem = problems[0] if problems else "no node serves it"
            raise _refuse(shard_id, f"it took these series until its group was truncated, and {problem}")
        greatest = await self.find_in_shard(shard_id, answers, deadline)
        self._of_truncated[shard_id] = truncation, greatest
        return greatest

    async def _ask_all(
        self, nodes: Sequence[Destination], use: TicketUse, deadline: float, stamp: Stamp | None = None
    ) -> tuple[dict[int, GreatestVersion], list[str]]:
        """Returns the answers by node id, and why the others are missing."""
        answers: dict[int, GreatestVersion] = {}
        problems: list[str] = []

        async def ask(node: Destination) -> None:
            try:
                async with asyncio.timeout(min(self._timeout, deadline - clock.monotonic())):
                    answers[node.node_id] = await self._peers.ask(node, use, stamp)
            except EtcdMetaError as error:
                problems.append(f"node {node.node_id} does not tell it: {error.message}")
            except TimeoutError:
                problems.append(f"node {node.node_id} is silent")

        await run_all(map(ask, nodes))
        return answers, sorted(problems)


def _is_dropped(shard: Shard) -> bool:
    """Whether ``DROP SHARD`` has given up its points, and it has got no owner since."""
    return bool(shard.drop_attempt) and shard.drop_attempt == shard.last_attempt and not shard.owners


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


def _refuse(shard_id: int, why: str) -> ShardUnavailable:
    return ShardUnavailable(
        f"the greatest version of shard {shard_id} is unknown: {why}",
        value=shard_id,
        rule="a write must have a greater version than all earlier ones",
        remedy=f"write the points again; `etcdmeta shard explain {shard_id}` shows what the shard needs",
    )
