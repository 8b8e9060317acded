"""What to do about a node that is down or flapping."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence

from etcdmeta.model.doubts import list_awaited_nodes
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import FLAPPING_COUNT, FLAPPING_WINDOW, Node
from etcdmeta.model.health import Health, ShardStatus, count_kinds, format_seconds
from etcdmeta.model.names import pluralize
from etcdmeta.model.node_preferences import TierLookup
from etcdmeta.model.other_etcd import MOVE_STEPS, find_etcd_split
from etcdmeta.model.shard_statuses import evaluate_node_shards
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.times import format_time
from etcdmeta.quoting import quote_text
from etcdmeta.report.advice import MAX_NODES_IN_COMMAND, Advice, find_target_nodes, show_nodes
from etcdmeta.report.data_loss_advice import force_best_copy
from etcdmeta.report.holders import find_unpulled_files


def rank_down_nodes(statuses: Iterable[ShardStatus], down_node_ids: Iterable[int]) -> list[int]:
    """All these nodes, which are down or impaired. Each makes most shards available that the earlier ones do not.

    Among equals, the node that helps more unhealthy shards comes first, and then the given order counts.
    """
    helped, added, kinds = Counter[int](), Counter[int](), defaultdict[int, list[tuple[list[int], int]]](list)
    for status, number in count_kinds(statuses):
        if status.health is not Health.OK:
            helpers = [owner.node_id for owner in status.owners if _serves_on_return(status, owner.node_id)]
            for node_id in helpers:
                helped[node_id] += number
                if not status.ready:
                    added[node_id] += number
                    kinds[node_id].append((helpers, number))
    left, ranked = sorted(down_node_ids, key=lambda node_id: -helped[node_id]), list[int]()
    while left:
        ranked.append(best := max(left, key=added.__getitem__))
        left.remove(best)
        for helpers, number in kinds[best]:
            while helpers:  # They share the list, so each shard is taken off only once.
                added[helpers.pop()] -= number
    return ranked


def advise_on_down_nodes(snapshot: Snapshot, node_ids: Sequence[int], now: int, max_nodes: int = 3) -> list[Advice]:
    """Return the advice to start the first ``max_nodes`` of these nodes, and where to find more.

    ``now`` is in nanoseconds.
    """
    advice = [_start_node(snapshot, snapshot.node(node_id), now) for node_id in node_ids[:max_nodes]]
    if not _find_nodes_elsewhere(snapshot).issuperset(node_ids):
        if len(node_ids) > 1 and not any(snapshot.liveness(node.id) for node in snapshot.nodes()):
            remark = "No agent reports to etcd. If they run, etcd may refuse them, as after a change of their password."
            advice.insert(0, Advice(remark=remark))
        shows_several = 1 < len(node_ids) <= MAX_NODES_IN_COMMAND
        remark = f"if {'one' if shows_several else 'it'} was rebuilt, or is gone for good"
        if shows_several and (more := len(node_ids[max_nodes:])):
            remark = f"{more} more down; or {remark}"
        advice += show_nodes(node_ids, remark)
    return advice


def advise_on_lost_node(snapshot: Snapshot, node: Node, now: int) -> Iterator[Advice]:
    """Yield all ways out for a node that is down: start it, replace it, or give its data up.

    A node in maintenance is expected back, so the other ways out follow only when its period has ended.
    """
    yield _start_node(snapshot, node, now)
    if node.id in _find_nodes_elsewhere(snapshot):
        return
    if node.is_in_maintenance(now):
        yield Advice(remark="Or wait for the work on it to end: nothing is repaired away from it meanwhile.")
        yield Advice(
            f"etcdmeta node end-maintenance {node.id}",
            "only if it was rebuilt, or is gone for good; then look here again",
        )
        return
    if node.id in list_awaited_nodes(snapshot):
        yield from advise_on_awaited_node(snapshot, node.id, now)
        return
    if unpulled := find_unpulled_files(snapshot, node.id):
        yield Advice(remark=f"The owners of {pluralize(len(unpulled), 'shard')} must still pull points from it.")
    counted = evaluate_node_shards(snapshot, node.id, now).kinds()
    shards = [shard for shard, _ in counted]
    if not shards:
        yield Advice(f"etcdmeta node remove {node.id}", "only if it was rebuilt, or is gone for good")
        return
    last_copies = sum(number for shard, number in counted if _has_last_copy(shard, node.id))
    if all(shard.ready for shard in shards):
        if snapshot.is_held:
            yield Advice("etcdmeta cluster release", "first, if its shards are to be copied")
        yield from _replace_or_remove(snapshot, node, shards, now)
    remove = f"etcdmeta node remove {node.id} --force --reason 'data lost'"
    if not last_copies and any(shard.is_unwritable for shard in shards):
        yield Advice(remove, "only if it is gone for good; then writes need fewer owners")
    if node.uses_gate:
        result = f"gives up the only copy of {pluralize(last_copies, 'shard')}" if last_copies else "copies them again"
        yield Advice(
            remark="If its shard files and its gate's file are lost, but not its agent's directory, start its database "
            f'once with shard_files="lost" (reference node: --shard-files lost). That {result}.'
        )
    yield Advice(remark="If its data is lost, for example because it was rebuilt with an empty disk:")
    for shard in shards:
        is_lost = not (shard.ready or any(owner.is_binding for owner in shard.owners))
        if is_lost and (forced := force_best_copy(snapshot, shard, "another node may have a part of it")):
            yield from forced
            yield Advice(remark="Look here again for further such shards, before you go on.")
            break
    if last_copies:
        yield Advice(f"{remove} --allow-last", f"gives up the only copy of {pluralize(last_copies, 'shard')}")
    else:
        yield Advice(remove)
    yield Advice("etcdmeta shard repair", "after its agent has started as a new node")


def advise_on_awaited_node(snapshot: Snapshot, node_id: int, now: int) -> Iterator[Advice]:
    """For a node whose files all reads wait for after a restore. No shard can be copied meanwhile."""
    yield Advice(remark=f"All reads fail until the database of n{node_id} runs, and has reported its files.")
    shards = [shard for shard, _ in evaluate_node_shards(snapshot, node_id, now).kinds()]
    remove = f"etcdmeta node remove {node_id}" + " --force --reason gone" * bool(shards)
    remove += " --allow-last" * any(_has_last_copy(shard, node_id) for shard in shards)
    yield Advice(remove, "only if it is gone for good; gives up what only it has")


def _replace_or_remove(snapshot: Snapshot, node: Node, shards: Sequence[ShardStatus], now: int) -> Iterator[Advice]:
    """For a node that is down, and whose ``shards`` all have another owner that serves."""
    targets = find_target_nodes(snapshot)
    free = targets - {owner.node_id for shard in shards for owner in shard.owners}
    free -= _find_worse_matches(snapshot, node, shards, now)
    if spare := [target for target in sorted(free) if _is_spare(snapshot, target, node)]:
        yield Advice(f"etcdmeta node replace {node.id} {spare[-1]}", "only if it is gone for good")
        return
    beginning = "If it is gone for good"
    if all(targets - {owner.node_id for owner in shard.owners} for shard in shards):
        yield Advice(f"etcdmeta node remove {node.id}", "only if it is gone for good; copies its shards")
        beginning = "To replace it instead"
    yield Advice(remark=f"{beginning}, start an agent on a new machine, and look here again for the exact command.")
    yield Advice("etcdmeta node replace --help", "explains that command")


def _find_worse_matches(snapshot: Snapshot, lost: Node, shards: Sequence[ShardStatus], now: int) -> set[int]:
    """The nodes on which a copy would be misplaced that is not misplaced on the lost node."""
    unmatched_of = TierLookup(snapshot, now).find_unmatched
    pools = {unmatched_of(shard.shard_id) for shard in shards}
    return {node_id for unmatched in pools if lost.id not in unmatched for node_id in unmatched}


def _is_spare(snapshot: Snapshot, candidate_id: int, lost: Node) -> bool:
    """Whether the candidate has no shards, or has joined since the loss. A new node soon gets shards of new groups."""
    if not snapshot.owner_counts().get(candidate_id):
        return True
    down_since = snapshot.down_since(lost.id)
    return down_since is not None and snapshot.node(candidate_id).joined_at > down_since


def _has_last_copy(status: ShardStatus, node_id: int) -> bool:
    """Whether no other serving owner is as good as this node. A damaged copy cannot replace an intact one."""
    serving = [owner.record for owner in status.owners if owner.record.serves]
    best = [record for record in serving if not record.damage] or serving
    return [record.node_id for record in best] == [node_id]


def advise_on_flapping(snapshot: Snapshot, node_ids: Sequence[int]) -> list[Advice]:
    """``node_ids``: the nodes that are flapping in this snapshot, at least one."""
    reports = list(filter(None, map(snapshot.liveness, node_ids)))
    end = max(sorted(report.interruptions)[-FLAPPING_COUNT] for report in reports) + FLAPPING_WINDOW
    return [
        Advice(
            remark=f"A flapping node restarted or lost its lease {FLAPPING_COUNT} times in "
            f"{format_seconds(FLAPPING_WINDOW / SECOND)}: its agent's log says why. Without another interruption, "
            f"this clears at {format_time(-(-end // SECOND) * SECOND)}."
        ),
        *show_nodes([report.node_id for report in reports]),
    ]


def part_to_start(snapshot: Snapshot, node_id: int) -> str:
    """What must be started on a node that is down: ``agent`` or ``database``."""
    return "database" if snapshot.database_problem(node_id) else "agent"


def _serves_on_return(status: ShardStatus, node_id: int) -> bool:
    owner = next(owner.record for owner in status.owners if owner.node_id == node_id)
    return owner.has_intact_copy or ((owner.serves or owner.is_catching_up) and status.ready > 0)


def _find_nodes_elsewhere(snapshot: Snapshot) -> set[int]:
    """The nodes that only look down, because they run on another etcd."""
    split = find_etcd_split(snapshot)
    return set() if split is None else set(split.elsewhere)


def _start_node(snapshot: Snapshot, node: Node, now: int) -> Advice:
    if node.id in _find_nodes_elsewhere(snapshot):
        return Advice(remark=f"n{node.id} ({node.host}) runs on another etcd: see {MOVE_STEPS}.")
    state = "is down"
    if down_since := snapshot.down_since(node.id):
        since, seconds = format_time(down_since // SECOND * SECOND), (now - down_since) / SECOND
        state = f"has been down since {since} ({format_seconds(seconds)})"
    if problem := snapshot.database_problem(node.id):
        text = f"The database of n{node.id} ({node.host}) {state}: {quote_text(problem)}. "
        text += "Its agent runs; start the database there."
    else:
        text = f"n{node.id} ({node.host}) {state}: start its agent there, or read its log if it runs."
    if shards := evaluate_node_shards(snapshot, node.id, now).of_kind(
        lambda status: _serves_on_return(status, node.id)
    ):
        unavailable = len(shards.of_kind(lambda status: not status.ready))
        text += f" That brings back {pluralize(len(shards), 'shard')}"
        text += f" ({unavailable:,} unavailable now)." if unavailable else "."
    if node.is_in_maintenance(now):
        text = f"n{node.id} is in maintenance until {format_time(node.maintenance_until)}. {text}"
    return Advice(remark=text)
