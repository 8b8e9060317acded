"""Frees the space of leftover files before their grace period ends."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress

from etcdmeta.admin.operator import Operator
from etcdmeta.admin.prepared import PreparedChange
from etcdmeta.commands.base import Command
from etcdmeta.commands.database import DropDatabase
from etcdmeta.commands.group import DeleteShardGroup
from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.commands.hold import ReleaseFiles
from etcdmeta.commands.leftovers import DeleteLeftovers, DiscardShardFiles
from etcdmeta.commands.node import get_unremoved_node
from etcdmeta.commands.plan import FinishPlan
from etcdmeta.commands.policy import DropPolicy
from etcdmeta.commands.shard import CancelCopy, RemoveOwner
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.errors import Refused, WaitTimedOut
from etcdmeta.model.cluster_size import ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.model.leftover_files_rules import (
    Origin,
    find_last_copies,
    find_leftovers,
    find_listed_leftovers,
    find_released,
)
from etcdmeta.model.names import name_nodes, pluralize
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.start_counts import can_push
from etcdmeta.report.hold_notices import describe_kept_files
from etcdmeta.report.holders import find_unpulled_files
from etcdmeta.report.leftover_files import LeftoverItem, make_leftover_items
from etcdmeta.report.leftover_notices import find_stuck_files, keeps_last_copies, name_shards
from etcdmeta.report.parse import check_shard_id
from etcdmeta.store import MetaStore
from etcdmeta.store.ledger import HistoryEntry
from etcdmeta.store.reading import require_cluster

PATIENCE_SECONDS = 5.0
"""How long to wait for the nodes to list the files of a recent drop. A node without such files never answers."""
_RECENT_SECONDS = 120
"""After this time, each node has looked at its files, however busy it is."""
_CAUSES = (DropDatabase, DropPolicy, DeleteShardGroup, ExpireShardGroups, RemoveOwner, CancelCopy, ReleaseFiles)
_ORIGINS = {Origin.DROPPED: "dropped", Origin.DELETED: "in deleted groups", Origin.MOVED: "moved away"}

_Chosen = Mapping[int, Mapping[int, Origin]]
"""By node id and shard id."""


def leftover_files(store: MetaStore) -> dict[int, list[LeftoverItem] | None]:
    """By node id, its files of shards that it no longer owns. None if it has never listed any."""
    snapshot = require_cluster(store, store.snapshot())
    return {node.id: make_leftover_items(snapshot, node.id) for node in snapshot.nodes()}


def prepare_file_deletion(
    store: MetaStore,
    *nodes: int | str,
    shards: Collection[int] | None = None,
    discard: bool = False,
    timeout: float | None = None,
) -> PreparedChange:
    """Prepare to end the grace period of leftover files: by default of all nodes, and all shards.

    The nodes still hand over the files of shards that exist, unless ``discard`` gives up what the owners lack. Directly
    after a drop, this waits up to 5 s for the lists of the nodes. The warnings name the nodes that it cannot reach.
    Raises `InvalidInput`, `NodeNotFound`, and `Refused` if one of the given nodes owns one of the given shards.
    """
    for shard_id in shards or ():
        check_shard_id(shard_id)
    operator = Operator(store, timeout)
    snapshot = require_cluster(store, store.read_consistent(timeout))
    named = [get_unremoved_node(snapshot, snapshot.node(node).id).id for node in nodes]
    node_ids = list(dict.fromkeys(named)) or [node.id for node in snapshot.nodes()]
    _require_unowned(snapshot, named, shards or ())
    late = _wait_for_lists(operator, node_ids)
    snapshot = store.latest()
    chosen, epoch = _choose(snapshot, node_ids, shards), snapshot.position.epoch
    commands: list[Command] = []
    # A holder that is down cannot list its files, and the owners would await them for ever.
    for node_id in dict.fromkeys(named) if discard and shards else ():
        unpulled = find_unpulled_files(snapshot, node_id).intersection(shards or ())
        for shard_id in sorted(unpulled.difference(chosen.get(node_id, ()))):
            commands.append(DiscardShardFiles(shard_id=shard_id, node_id=node_id, epoch=epoch))
            chosen.setdefault(node_id, {})[shard_id] = Origin.MOVED
    commands += [
        DeleteLeftovers(node_id=node_id, epoch=epoch, shard_ids=tuple(sorted(files)), discard=discard)
        for node_id, files in chosen.items()
    ]
    warnings = [*_describe_unreached(snapshot, node_ids, late), *(() if discard else _describe_stuck(snapshot, chosen))]
    if unlisted := set(shards or ()).difference(*chosen.values()):
        # This is not an error, because a shard that never got a point has no files.
        warnings.append(f"no leftover files of {name_shards(unlisted)} are listed; see `etcdmeta cluster files`")
    question = _describe_extent(snapshot, chosen, discard) if chosen else ""
    is_partial = any(snapshot.is_live(node_id) is False for node_id in node_ids)
    return PreparedChange(store, commands, question, warnings, is_partial=is_partial)


def _require_unowned(snapshot: Snapshot, node_ids: Sequence[int], shard_ids: Collection[int]) -> None:
    for node_id in node_ids:
        if owned := set(shard_ids).difference(find_leftovers(snapshot, node_id, shard_ids)):
            raise Refused(
                f"node {node_id} owns {name_shards(owned)}",
                value=min(owned),
                rule="only the files of shards that a node no longer owns can be deleted",
                remedy=f"`etcdmeta shard explain {min(owned)}` shows the owners",
            )


def _choose(
    snapshot: Snapshot, node_ids: Sequence[int], shards: Collection[int] | None
) -> dict[int, dict[int, Origin]]:
    wanted, chosen = None if shards is None else set(shards), {}
    for node_id in node_ids:
        listed = find_listed_leftovers(snapshot, node_id)
        if files := {i: origin for i, origin in listed.items() if wanted is None or i in wanted}:
            chosen[node_id] = files
    return chosen


# --- Waiting for the nodes


def _wait_for_lists(operator: Operator, node_ids: Sequence[int]) -> list[int]:
    """Returns the nodes that have not reacted to a recent change which may have left files on them."""
    store, names = operator.store, [command.NAME for command in (*_CAUSES, FinishPlan)]
    since = time.time_ns() - int((_RECENT_SECONDS + _find_turn_seconds(store.latest())) * SECOND)
    causes = store.history(limit=1, commands=names, since=since, timeout=operator.seconds_left())
    if not causes:
        return []
    (cause,) = causes

    def find_late(snapshot: Snapshot) -> list[int]:
        return [node_id for node_id in node_ids if _is_late(snapshot, node_id, cause)]

    left = operator.seconds_left()
    # Half of the caller's time remains for the change itself.
    patience = min(PATIENCE_SECONDS, math.inf if left is None else left / 2)
    if patience > 0:
        with suppress(WaitTimedOut):
            store.wait_for(lambda snapshot: not find_late(snapshot), timeout=patience)
    return find_late(store.latest())


def _find_turn_seconds(snapshot: Snapshot) -> float:
    """How long a node may wait for its turn to list dropped shards."""
    size = ClusterSize.of(snapshot)
    return size.report_period(DEFAULT_TIMES.progress) if size.delays_reports else 0.0


def _is_late(snapshot: Snapshot, node_id: int, cause: HistoryEntry) -> bool:
    record = snapshot.leftovers(node_id)
    if snapshot.is_live(node_id) is False:
        return False
    if record is not None and record.mod_revision >= cause.revision:
        return False
    if cause.command != FinishPlan.NAME:
        return bool(cause.result.get("node_id", node_id) == node_id)
    # The node may have listed the last shard before the plan has ended.
    plan = snapshot.find_plan(cause.result.get("plan_id", 0))
    moved = {move.shard_id for move in (snapshot.plan_moves(plan.id) if plan else ()) if move.from_node == node_id}
    return bool(find_leftovers(snapshot, node_id, moved - (record.shard_ids if record else set())))


# --- What the operator is told


def _describe_unreached(snapshot: Snapshot, node_ids: Sequence[int], late: Collection[int]) -> Iterator[str]:
    if down := [node_id for node_id in node_ids if snapshot.is_live(node_id) is False]:
        yield f"down: {name_nodes(down)}; files that are not listed yet need this command again after the return"
    if late and (turn := _find_turn_seconds(snapshot)):
        yield (
            f"no new files are listed by {name_nodes(late)} since the last change: there may be none, but after a "
            f"drop the nodes take turns for up to {turn:.0f} s; you can repeat this command"
        )
    elif late:
        yield (
            f"no new files are listed by {name_nodes(late)} since the last change: there are none, or the database "
            "is busy, does not run, or does not use Copying; you can repeat this command"
        )


def _describe_stuck(snapshot: Snapshot, chosen: _Chosen) -> Iterator[str]:
    for node_id, files in chosen.items():
        for problem, shard_ids in find_stuck_files(snapshot, node_id).items():
            if stuck := files.keys() & shard_ids:
                yield (
                    f"the files of {name_shards(stuck)} stay on n{node_id} while they cannot be handed over: "
                    f"{problem}; --discard gives up what the owners lack"
                )


def _describe_extent(snapshot: Snapshot, chosen: _Chosen, discard: bool) -> str:
    origins = {shard_id: origin for files in chosen.values() for shard_id, origin in files.items()}
    counts = {text: sum(origin is kind for origin in origins.values()) for kind, text in _ORIGINS.items()}
    kinds = ", ".join(f"{pluralize(count, 'shard')} {text}" for text, count in counts.items() if count)
    text = f"this deletes the files of {describe_kept_files(chosen)} now ({kinds})"
    handed_over, unchecked = _split_moved(snapshot, chosen, discard)
    if handed_over:
        text += f"; the owners first get the points that they lack of {name_shards(handed_over)}"
    if unchecked:
        text += f"; without a hand-over, points that the owners lack of {name_shards(unchecked)} are lost"
    return text


def _split_moved(snapshot: Snapshot, chosen: _Chosen, discard: bool) -> tuple[set[int], set[int]]:
    """The shards that still exist: those whose files stay until the owners have their points, and the others."""
    handed_over, unchecked = set(), set()
    for node_id, files in chosen.items():
        record = snapshot.leftovers(node_id)
        moved = {shard_id for shard_id, origin in files.items() if origin is Origin.MOVED}
        given_up = find_released(snapshot, node_id).union(record.discarded if record else ())
        shared = set() if discard or not keeps_last_copies(snapshot, node_id) else moved - given_up
        if shared and not can_push(snapshot, node_id):
            shared &= find_last_copies(snapshot, node_id)
        handed_over |= shared
        unchecked |= moved - shared
    return handed_over, unchecked
