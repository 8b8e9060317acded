"""The nodes of a cluster, as items."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache
from itertools import starmap
from typing import TYPE_CHECKING

from etcdmeta.model.capabilities import Impairment
from etcdmeta.model.damaged_copies import count_damaged_copies
from etcdmeta.model.doubts import find_report, list_awaited_nodes
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import NEVER_CURRENT, Node
from etcdmeta.model.epochs import generations_behind, is_generation_unreported
from etcdmeta.model.health import NodeCondition, ShardStatusBuilder, condition_of
from etcdmeta.model.labels import show_label
from etcdmeta.model.load import is_busy
from etcdmeta.model.shard_statuses import evaluate_statuses
from etcdmeta.model.shares import weight_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState
from etcdmeta.report.busy_nodes import find_busy_troubles, list_busy_nodes
from etcdmeta.report.disks import ABOVE_HIGH, ABOVE_LOW, HIGH, LOW, format_disk_cell, name_level, percent_used
from etcdmeta.report.items import Id, Item, Time
from etcdmeta.report.listing import MAGENTA, RED, Column, Listing
from etcdmeta.report.node_problems import NodeProblemItem, make_problem_items
from etcdmeta.report.silent_nodes import find_all_silent_nodes
from etcdmeta.report.size_text import format_size_cell
from etcdmeta.report.storage_problems import StorageProblemItem, make_storage_problem_items
from etcdmeta.report.text import format_size, format_time_to_second

if TYPE_CHECKING:
    from etcdmeta.model.snapshot import Snapshot


class NodeItem(Item, kind="NodeList", plural="nodes"):
    """A database node.

    - ``state``: the state in the node's record: joined, draining, removing, or removed.
    - ``condition``: the state together with liveness: live, down, draining, joining, unknown, removing, or removed.
    - ``live``: null if the node never reported.
    - ``downSince``: when an agent first saw the node down; null if it is live, or if no agent has seen it.
    - ``owners``: number of shards in live groups that the node owns.
    - ``generation``: what the node last reported; ``lag``: how many generations that is behind this output, or null
      if a restore lies between the two. With more than 20 agents, a node whose cache is up to date does not report
      each new generation. Then ``generation`` is only a lower bound, and ``lag`` is null.
    - ``cacheAgeSeconds``: age of the data in the node's cache; null if it was never up to date.
    - ``schemaVersion``: the newest version of the stored format that the node's agent supports.
    - ``interruptions``: how often the node lost its lease or was restarted in the last 10 minutes, outside a
      maintenance period; from 3 on, it is ``flapping``.
    - ``databaseProblem``: null unless the node is down because the check of its database fails.
    - ``usesGate``: whether its database follows the protocol that loses no points while shards move.
    - ``maintenanceUntil``, ``maintenanceReason``: null unless a maintenance period is running.
    - ``damagedShards``: at how many of its shards the node has found damage that has not healed yet.
    - ``shardsInDoubt``: how many of its copies are in doubt; 0 while it is down.
    - ``storageProblems``: a missing, unwritable or full disk, or a storage that hangs or fails; the worst first.
    - ``weight``: its share of the shards is in proportion to this number.
    - ``diskUsedPercent``: how full the disk with its shards is, rounded up. ``diskLevel``: below-low, above-low (the
      low watermark), or above-high. ``diskDatabaseBytes``: the part of ``diskUsedBytes`` that its database takes. Each
      is null if the node does not report it.
    - ``sizeBytes``: the sum of the copies that it owns, as last reported; null if any of them is unknown.
      ``minSizeBytes``: the sum of those that are known.
    - ``pointsWrittenPerSecond``, ``pointsReadPerSecond``: its recent work for its clients. ``refusedFraction``: the
      part of the writes, from 0 to 1, for which it was too busy. ``busy``: whether that is at least 1 %. Each is null
      if the node does not report it.
    - ``problems``: what the node reports that it cannot do.
    - ``impairments``: why a node that is up only half works, the worst first: unreachable, or the kinds of its storage
      problems. ``unreachedBy``: the nodes that report that they cannot reach it, which need not make it unreachable.

    What only the node itself can report is null while its agent does not run. Without etcd, ``lag`` and
    ``cacheAgeSeconds`` are null. With more than 20 agents, the rates and the figures of the disk can be minutes old;
    ``busy`` and ``diskLevel`` are current.
    """

    id: Id
    host: str
    state: str
    labels: Mapping[str, str]
    live: bool | None
    live_since: Time | None = None
    version: str | None = None
    owners: int
    condition: str
    joined_at: Time | None
    generation: int | None = None
    lag: int | None = None
    cache_age_seconds: float | None = None
    agent_address: str | None = None
    instance: Id | None = None
    flapping: bool | None = None
    interruptions: int | None = None
    schema_version: int | None = None
    down_since: Time | None = None
    database_problem: str | None = None
    uses_gate: bool = False
    maintenance_until: Time | None = None
    maintenance_reason: str | None = None
    damaged_shards: int = 0
    storage_problems: tuple[StorageProblemItem, ...] | None = None
    weight: float = 1.0
    disk_used_percent: int | None = None
    disk_level: str | None = None
    disk_used_bytes: int | None = None
    disk_free_bytes: int | None = None
    disk_database_bytes: int | None = None
    size_bytes: int | None = None
    min_size_bytes: int = 0
    points_written_per_second: float | None = None
    points_read_per_second: float | None = None
    refused_fraction: float | None = None
    busy: bool | None = None
    problems: tuple[NodeProblemItem, ...] | None = None
    impairments: tuple[str, ...] = ()
    unreached_by: tuple[Id, ...] = ()
    shards_in_doubt: int = 0


def list_nodes(*nodes: int | str) -> Callable[[Snapshot], Listing[NodeItem]]:
    """Return a function that lists these nodes, given by id or host, for `execute`."""
    return lambda snapshot: make_node_listing(snapshot, map(snapshot.node, nodes))


def make_node_listing(snapshot: Snapshot, nodes: Iterable[Node], *, is_current: bool = True) -> Listing[NodeItem]:
    """Return a listing of nodes, for all formats. ``is_current``: False if the snapshot no longer follows etcd."""
    now, owners = time.time_ns(), snapshot.owner_counts()
    damaged = count_damaged_copies(snapshot)
    after_loss = {} if list_awaited_nodes(snapshot) else _find_doubted_copies(snapshot, now)
    items = [
        make_node_item(snapshot, node, now, owners.get(node.id, 0), damaged[node.id], after_loss.get(node.id, ()))
        for node in nodes
    ]
    listed = {item.id for item in items}
    busy = [node for node in list_busy_nodes(snapshot) if node.node_id in listed]
    return Listing(
        NodeItem,
        items if is_current else [NodeItem.of(item, lag=None, cache_age_seconds=None) for item in items],
        columns=_make_columns(snapshot, items, now, is_current=is_current),
        name=lambda item: str(item.id),
        csv_cells={
            "storageProblems": lambda item: ",".join(found.kind for found in item.storage_problems or ()),
            "problems": lambda item: ",".join(found.kind for found in item.problems or ()),
            "impairments": lambda item: ",".join(item.impairments),
            "unreachedBy": lambda item: ",".join(map(str, item.unreached_by)),
        },
        warnings=[trouble.words for trouble in find_busy_troubles(busy)] if is_current else (),
    )


def _make_columns(
    snapshot: Snapshot, items: Sequence[NodeItem], now: int, *, is_current: bool
) -> tuple[Column[NodeItem], ...]:
    def format_lag(item: NodeItem) -> str:
        return _format_lag(snapshot, item) if is_current else or_unknown(item.lag)

    # On a narrow terminal, a column that says the same about all nodes can be left out.
    labels_priority = 0 if any(item.labels for item in items) else 1
    weight_priority = 0 if any(item.weight != 1 for item in items) else 5
    disk_priority = 0 if any(item.disk_level for item in items) else 4
    version_priority = 0 if len({item.version for item in items if item.version}) > 1 else 3
    lacks_sizes = not snapshot.tables.sizes
    lacks_rates = all(item.points_written_per_second is None for item in items)
    # A lag comes and goes with each commit, and must not displace the rate. Among equals, the left column goes first.
    lag_priority = 0 if lacks_rates and any(item.lag for item in items) else 1
    return (
        Column("NODE", lambda item: f"n{item.id}", right=True),
        _make_state_column(snapshot, now),
        Column("SINCE", format_since, drop_priority=1),
        Column("HOST", lambda item: item.host),
        Column("LABELS", _format_labels, drop_priority=labels_priority),
        Column("SHARDS", lambda item: item.owners, right=True),
        Column("GENERATION", lambda item: format_generation(snapshot, item), right=True, drop_priority=2),
        Column("LAG", format_lag, right=True, drop_priority=lag_priority),
        Column("VERSION", lambda item: item.version or "?", drop_priority=version_priority),
        Column("WEIGHT", lambda item: f"{item.weight:g}", right=True, drop_priority=weight_priority),
        Column("DISK", _format_disk, style=_disk_colour, drop_priority=disk_priority),
        Column("ADDRESS", lambda item: item.agent_address or "?", wide=True),
        Column("INSTANCE", lambda item: "?" if item.instance is None else f"{item.instance:016x}", wide=True),
        Column("FLAPPING", _format_interruptions, wide=True),
        Column("RECORD", lambda item: item.state, wide=True),
        Column("FREE", lambda item: format_size(item.disk_free_bytes) or "?", right=True, wide=True),
        Column("SIZE", _format_node_size, right=True, wide=lacks_sizes),
        Column("WRITTEN/S", _format_written, right=True, wide=lacks_rates, drop_priority=1),
        Column("READ/S", _format_read, right=True, wide=lacks_rates, drop_priority=2),
    )


def _make_state_column(snapshot: Snapshot, now: int) -> Column[NodeItem]:
    find_silent = cache(lambda: find_all_silent_nodes(snapshot, now))  # Only tables need them.

    def format_state(item: NodeItem) -> str:
        return format_node_state(item, is_silent=item.id in find_silent())

    def colour_state(item: NodeItem) -> str:
        return RED if item.id in find_silent() else _state_colour(item)

    return Column("STATE", format_state, style=colour_state)


def _format_lag(snapshot: Snapshot, item: NodeItem) -> str:
    if not has_outdated_generation(snapshot, item):
        return or_unknown(item.lag)
    return "current" if item.cache_age_seconds == 0 else "behind"


def make_node_item(
    snapshot: Snapshot, node: Node, now: int, owners: int, damaged: int = 0, after_loss: Collection[int] = ()
) -> NodeItem:
    """Return a node in the format of the JSON output.

    ``now``: nanoseconds. ``owners``: its number of shards. ``damaged``: how many of them are damaged there.
    ``after_loss``: the ids of those that are in doubt there after a loss or a restore.
    """
    live = snapshot.is_live(node.id)
    liveness = None if node.state == NodeState.REMOVED else snapshot.liveness(node.id)
    size, capabilities = snapshot.node_size(node.id), snapshot.capabilities(node.id)
    item = NodeItem.of(
        node,
        size_bytes=size.bytes,
        min_size_bytes=size.min_bytes,
        live=live,
        down_since=snapshot.down_since(node.id),
        owners=owners,
        damaged_shards=damaged,
        shards_in_doubt=_count_doubts(snapshot, node.id, owners, after_loss),
        impairments=capabilities.impairments if capabilities.is_up else (),
        unreached_by=snapshot.unreached_by(node.id) if capabilities.is_up else (),
        weight=weight_of(node),
        condition=condition_of(node, live, now),
        joined_at=node.joined_at or None,
        maintenance_until=node.maintenance_until if node.is_in_maintenance(now) else None,
        maintenance_reason=node.maintenance_reason if node.is_in_maintenance(now) else None,
    )
    if liveness is None:
        return item
    if load := snapshot.node_load(node.id):
        item = NodeItem.of(
            item,
            points_written_per_second=load.points_written_per_second,
            points_read_per_second=load.points_read_per_second,
            refused_fraction=load.refused_fraction,
            busy=is_busy(load),
        )
    if disk := snapshot.disk_usage(node.id):
        item = NodeItem.of(
            item,
            disk_used_percent=percent_used(disk),
            disk_level=name_level(disk),
            disk_used_bytes=disk.used_bytes,
            disk_free_bytes=disk.free_bytes,
            disk_database_bytes=disk.database_bytes,
        )
    return NodeItem.of(
        item,
        live_since=liveness.since if live else None,
        database_problem=liveness.database_problem or None,
        version=liveness.version or None,
        generation=liveness.generation,
        lag=generations_behind(snapshot, liveness),
        cache_age_seconds=None if liveness.cache_age == NEVER_CURRENT else liveness.cache_age / SECOND,
        agent_address=liveness.agent_address or None,
        instance=liveness.instance,
        flapping=liveness.is_flapping(now),
        interruptions=liveness.recent_interruptions(now),
        schema_version=liveness.schema_version,
        storage_problems=make_storage_problem_items({node.id: liveness.storage_problems}),
        problems=make_problem_items(snapshot, node.id),
    )


def _find_doubted_copies(snapshot: Snapshot, now: int) -> dict[int, set[int]]:
    """By node id, the shards of which its copy is in doubt. A restore can put all there, so none is decoded."""
    statuses = evaluate_statuses(snapshot, ShardStatusBuilder.of(snapshot, now))
    found: dict[int, set[int]] = {}
    for cohort in statuses.of_kind(lambda status: any(owner.is_in_doubt for owner in status.owners)).cohorts:
        shard_ids = [shard_id for refs in cohort.members.values() for _, _, shard_id in refs]
        for owner in cohort.first.owners:
            if owner.is_in_doubt:
                found.setdefault(owner.node_id, set()).update(shard_ids)
    return found


def _count_doubts(snapshot: Snapshot, node_id: int, owners: int, after_loss: Collection[int]) -> int:
    if snapshot.is_live(node_id) is False:
        return 0
    if list_awaited_nodes(snapshot):
        return owners
    if (report := find_report(snapshot, node_id)) is None:
        return len(after_loss)
    return owners if report.has_all_shards else len({*report.shards, *after_loss})


def format_node_state(item: NodeItem, *, is_silent: bool = False) -> str:
    """``live``, ``down``, …; ``live (flapping)``, ``down (database)``, ``live (disk full)``."""
    remarks = ["database"] * bool(item.database_problem) + ["flapping"] * bool(item.flapping)
    remarks += [Impairment.UNREACHABLE.summary] * (Impairment.UNREACHABLE in item.impairments)
    remarks += [problem.summary for problem in item.storage_problems or ()]
    remarks += ["problem"] * _has_own_problem(item)
    remarks += ["no answer"] * is_silent
    remarks += ["busy"] * bool(item.busy)
    remarks += ["maintenance"] * bool(item.maintenance_until)
    remarks += [f"{item.damaged_shards:,} damaged"] * bool(item.damaged_shards)
    remarks += [f"{item.shards_in_doubt:,} in doubt"] * bool(item.shards_in_doubt)
    return f"{item.condition} ({', '.join(remarks)})" if remarks else item.condition


def _has_own_problem(item: NodeItem) -> bool:
    """One unreachable node must not flag the rows of all that report it."""
    return any(not problem.faulty_node_ids for problem in item.problems or ())


def _state_colour(item: NodeItem) -> str:
    fails_clients = any(problem.fails_clients for problem in item.problems or ())
    if item.condition == NodeCondition.DOWN or item.impairments or fails_clients:
        return RED
    has_unsure_copies = item.damaged_shards or item.shards_in_doubt
    return MAGENTA if item.flapping or item.busy or has_unsure_copies or _has_own_problem(item) else ""


def _format_labels(item: NodeItem) -> str:
    return ",".join(starmap(show_label, item.labels.items())) or "-"


def _format_node_size(item: NodeItem) -> str:
    return format_size_cell(item.size_bytes, item.min_size_bytes)


def _format_written(item: NodeItem) -> str:
    return _format_points(item.points_written_per_second)


def _format_read(item: NodeItem) -> str:
    return _format_points(item.points_read_per_second)


def _format_points(per_second: float | None) -> str:
    """``12,400``. A node with few points must not look idle."""
    if per_second is None:
        return "?"
    return "<1" if 0 < per_second < 1 else f"{per_second:,.0f}"


def describe_rates(item: NodeItem) -> str:
    """``12,400 points/s written, 300 read``."""
    return f"{_format_written(item)} points/s written, {_format_read(item)} read"


def _format_disk(item: NodeItem) -> str:
    return format_disk_cell(item.disk_used_percent, item.disk_level)


def _disk_colour(item: NodeItem) -> str:
    return {ABOVE_LOW: MAGENTA, ABOVE_HIGH: RED}.get(item.disk_level or "", "")


def describe_disk(item: NodeItem) -> list[str]:
    """Return lines that say how full the node's disk is, and what the watermarks mean for the node."""
    if item.disk_used_percent is None:
        return ["unknown: no agent runs" if item.instance is None else "unknown: its agent does not report it"]
    used, free = format_size(item.disk_used_bytes), format_size(item.disk_free_bytes)
    usage = f"{item.disk_used_percent} % full: {free} free, {used} used"
    if item.disk_database_bytes is not None:
        usage += f" ({format_size(item.disk_database_bytes)} by the database)"
    last_choice = "it gets new shards only if no other node can take them"
    if item.disk_level == ABOVE_HIGH:
        return [usage, f"above {HIGH}: a rebalance moves shards away;", last_choice]
    if item.disk_level == ABOVE_LOW:
        return [usage, f"above {LOW}:", last_choice]
    if item.impairments:
        return [usage, f"not above {LOW}"]
    return [usage, f"not above {LOW}: no limit on new shards"]


def format_since(item: NodeItem) -> str:
    """Since when the node is live, down or joining."""
    if item.condition == NodeCondition.DOWN and item.down_since:
        return format_time_to_second(item.down_since)
    if item.live:
        return format_time_to_second(item.live_since) if item.live_since else "?"
    if item.condition == NodeCondition.JOINING and item.joined_at:
        return format_time_to_second(item.joined_at)
    return "?" if item.live is False and item.state != NodeState.REMOVED else "-"


def _format_interruptions(item: NodeItem) -> str:
    """``yes (3 in 10m)``."""
    return "?" if item.interruptions is None else f"{'yes' if item.flapping else 'no'} ({item.interruptions} in 10m)"


def has_outdated_generation(snapshot: Snapshot, item: NodeItem) -> bool:
    """Whether the node may have come further than the generation that it has reported."""
    liveness = snapshot.liveness(item.id)
    return liveness is not None and is_generation_unreported(snapshot, liveness)


def format_generation(snapshot: Snapshot, item: NodeItem) -> str:
    """``1284``, or ``≥1284`` if the node has probably come further since its report."""
    return f"≥{item.generation}" if has_outdated_generation(snapshot, item) else or_unknown(item.generation)


def rank_by_trouble(item: NodeItem, *, is_silent: bool, is_current: bool) -> int | None:
    """The place of the node's worst trouble, from 0 for the worst. None if nothing is unusual about the node.

    ``is_current``: see `make_node_listing`.
    """
    is_behind = is_current and item.instance is not None and item.cache_age_seconds != 0
    troubles = (
        item.condition == NodeCondition.DOWN and not item.maintenance_until,
        is_silent or item.impairments or item.database_problem,
        item.damaged_shards or item.shards_in_doubt,
        item.disk_level == ABOVE_HIGH,
        item.flapping or item.busy or is_behind,
        item.condition not in (NodeCondition.LIVE, NodeCondition.UNKNOWN) or item.maintenance_until,
    )
    return next((place for place, has_it in enumerate(troubles) if has_it), None)


def or_unknown(number: int | None) -> str:
    return "?" if number is None else str(number)


def find_agent_nodes(snapshot: Snapshot) -> dict[str, int]:
    """Return the agents that the live nodes have reported: address of the agent → id of its node."""
    nodes = {}
    for node in snapshot.nodes():
        liveness = snapshot.liveness(node.id)
        if liveness is not None and liveness.agent_address:
            nodes[liveness.agent_address] = node.id
    return nodes
