"""Waits until the owners of shards have pulled from their holders after a loss, and says why they have not."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from enum import IntEnum
from typing import NamedTuple

from etcdmeta.model.catch_up import find_catch_up_obstacle
from etcdmeta.model.damage import GIVES_NO_ROWS
from etcdmeta.model.doubts import find_doubt_after_loss, find_report, list_awaited_nodes
from etcdmeta.model.entities import Shard, ShardOwner
from etcdmeta.model.files_after_restore_rules import is_kept
from etcdmeta.model.health import is_copy_advancing
from etcdmeta.model.holders import is_unknown_holder, list_holders
from etcdmeta.model.leftover_files_rules import find_released
from etcdmeta.model.moves import describe_down, find_live_shard
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.model.states import OwnerStatus
from etcdmeta.quoting import quote_text
from etcdmeta.report.holders import describe_absent_holder

PATIENCE_SECONDS = 60.0
"""How long steps that fail, or have not begun, are awaited while no other one ends."""


class _Outlook(IntEnum):
    NEEDS_OPERATOR = 0
    MAY_END = 1
    RUNS = 2


class _Step(NamedTuple):
    """Something that must happen before the owners of a shard have all points."""

    shard_id: int
    outlook: _Outlook
    text: str


class PullWait:
    """One object serves all waits of a repair, so that a pull that keeps failing is awaited only once.

    ``only_by_pull``: the shards that nothing else merges, so that a node which cannot pull is a problem.
    """

    def __init__(self, shard_ids: Collection[int], only_by_pull: Collection[int] = ()) -> None:
        self._shard_ids = sorted(shard_ids)
        self._only_by_pull = frozenset(only_by_pull)
        self._first_seen: dict[int, float] = {}
        """By the number of steps. A retry may fail in another way, which is no progress."""

    def describe_awaited(self, snapshot: Snapshot) -> str:
        """Empty if more time would not help."""
        steps = [step for step in self._list_steps(snapshot) if step.outlook is not _Outlook.NEEDS_OPERATOR]
        if not steps:
            return ""
        now, is_running = time.monotonic(), any(step.outlook is _Outlook.RUNS for step in steps)
        if not is_running and now - self._first_seen.setdefault(len(steps), now) >= PATIENCE_SECONDS:
            return ""
        first, others = min(steps, key=lambda step: step.outlook), len({step.shard_id for step in steps}) - 1
        return f"shard {first.shard_id}: {first.text}" + (f" (and {pluralize(others, 'more shard')})" if others else "")

    def find_problems(self, snapshot: Snapshot) -> dict[int, str]:
        """By shard id, why its owners may still lack points that another node has."""
        texts: dict[int, list[str]] = {}
        for step in self._list_steps(snapshot):
            texts.setdefault(step.shard_id, []).append(step.text)
        return {shard_id: "; ".join(each) for shard_id, each in texts.items()}

    def _list_steps(self, snapshot: Snapshot) -> Iterator[_Step]:
        listed = _find_wanted_leftovers(snapshot)
        for _, shard in filter(None, (find_live_shard(snapshot, shard_id) for shard_id in self._shard_ids)):
            needs_pull = shard.id in self._only_by_pull
            found = [each for owner in shard.serving_owners() for each in _judge(snapshot, shard, owner, needs_pull)]
            for node_id, shard_ids in listed.items():
                if shard.id in shard_ids and is_unknown_holder(shard, node_id):
                    found += _judge_unknown_holder(snapshot, node_id, needs_pull)
            yield from (_Step(shard.id, *each) for each in found)


def _find_wanted_leftovers(snapshot: Snapshot) -> dict[int, Collection[int]]:
    """By node id, the shards of its leftover files that nobody has given up."""
    records = filter(None, (snapshot.leftovers(node.id) for node in snapshot.nodes()))
    return {r.node_id: r.shard_ids.difference(r.discarded, find_released(snapshot, r.node_id)) for r in records}


def _judge(snapshot: Snapshot, shard: Shard, owner: ShardOwner, needs_pull: bool) -> Iterator[tuple[_Outlook, str]]:
    """What a serving owner still lacks."""
    node, capabilities = f"node {owner.node_id}", snapshot.capabilities(owner.node_id)
    holders, report = list_holders(snapshot, shard, owner), find_report(snapshot, owner.node_id)
    if not (owner.damage or (holders and (report or needs_pull))):
        return
    if not capabilities.is_up:
        yield _Outlook.NEEDS_OPERATOR, f"{describe_down(snapshot, owner.node_id)}, and must be started"
    elif owner.damage and owner.healing_problem:
        yield _Outlook.MAY_END, f"the damaged parts are not removed yet (n{owner.node_id}: {owner.healing_problem})"
    elif owner.damage:
        yield _Outlook.RUNS if owner.damage_accepted else _Outlook.NEEDS_OPERATOR, f"the copy on {node} is damaged"
    elif report is None:
        # A former owner that can push does so at once for an owner that cannot pull.
        will_push = any(shard.owner(i) is None and snapshot.is_live(i) and can_push(snapshot, i) for i in holders)
        text = f"{node} cannot pull, and must be upgraded to get the points of {name_nodes(holders)}"
        yield _Outlook.MAY_END if will_push else _Outlook.NEEDS_OPERATOR, text
    elif doubt := find_doubt_after_loss(snapshot, shard, owner):
        if doubt.sources:
            text = f"{node} must pull from {name_nodes(doubt.sources)}"
            obstacle = _find_obstacle(snapshot, owner.node_id, report.problem)
            yield (_Outlook.MAY_END, f"{text}, but {obstacle}") if obstacle else (_Outlook.RUNS, text)
        if awaited := list_awaited_nodes(snapshot):
            yield _Outlook.NEEDS_OPERATOR, f"the files of {name_nodes(awaited)} are not reported since the restore"
            return
        for holder_id in doubt.absent:
            yield _judge_absence(snapshot, shard, holder_id), describe_absent_holder(snapshot, shard, holder_id)


def _find_obstacle(snapshot: Snapshot, node_id: int, pull_problem: str) -> str:
    if pull_problem:
        return f"a pull fails: {quote_text(pull_problem)}"
    if impairment := snapshot.capabilities(node_id).impairment:
        return f"it must be mended ({impairment.summary})"
    is_read_only = snapshot.cluster is not None and snapshot.cluster.read_only
    return "the cluster is read-only" if is_read_only or snapshot.has_unaccepted_restore else ""


def _judge_absence(snapshot: Snapshot, shard: Shard, holder_id: int) -> _Outlook:
    """An owner that is damaged, or does not support pulls, can be asked as soon as it has an intact copy."""
    owner, capabilities = shard.owner(holder_id), snapshot.capabilities(holder_id)
    if not (capabilities.serves_reads and capabilities.is_reachable):
        return _Outlook.NEEDS_OPERATOR
    if owner is None:
        return _Outlook.MAY_END if _will_push_intact_rows(snapshot, shard, holder_id) else _Outlook.NEEDS_OPERATOR
    if is_copy_advancing(snapshot, shard, owner, time.time_ns()):
        return _Outlook.RUNS
    is_stuck = owner.status == OwnerStatus.FAILED and find_catch_up_obstacle(snapshot, shard, owner)
    return _Outlook.NEEDS_OPERATOR if is_stuck and not owner.healing_problem else _Outlook.MAY_END


def _will_push_intact_rows(snapshot: Snapshot, shard: Shard, holder_id: int) -> bool:
    record = snapshot.leftovers(holder_id)
    problems = [batch.problem for batch in record.batches if shard.id in batch.shards] if record else []
    gives_nothing = any(problem.startswith(GIVES_NO_ROWS) for problem in problems)
    will_push = can_push(snapshot, holder_id) and not is_kept(snapshot, holder_id, shard.id)
    return holder_id in shard.damaged_holders and will_push and not gives_nothing


def _judge_unknown_holder(snapshot: Snapshot, node_id: int, needs_pull: bool) -> Iterator[tuple[_Outlook, str]]:
    """Such a node adds itself to the holders, unless it runs 0.7.0."""
    text = f"node {node_id} has leftover files from which no owner has pulled"
    if snapshot.is_live(node_id) is False:
        yield _Outlook.NEEDS_OPERATOR, f"{text}; it is down, and must be started"
    elif find_report(snapshot, node_id) is not None:
        yield _Outlook.MAY_END, text
    elif needs_pull:
        yield _Outlook.NEEDS_OPERATOR, f"{text}; it does not support pulls, and must be upgraded"
