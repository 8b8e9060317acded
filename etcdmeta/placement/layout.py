"""`ClusterLayout`: which nodes own which shards, in a form that planners can change; and `PlanDraft`, their result.

The layout assumes that all active plans have been carried out. Other rules:

- Only shards in live groups count.
- A node that is copying a shard counts as an owner. One that is leaving does not.
- A node without a zone label is a zone of its own, since nothing says that it could fail together with another node.
- A node whose liveness is unknown counts as live.
- An owner that catches up on a live node needs no plan. It counts as active, or as copying if this is its first copy,
  but it is not a source. If it keeps failing, or its node takes no writes, it counts as failed.
- A damaged owner that still has a serving status is not a source either. It counts as catching up if it is about to,
  and otherwise as failed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Final, NamedTuple

from etcdmeta.model.auto_replicas import count_replicas_of_drain
from etcdmeta.model.catch_up import is_unwanted_copy
from etcdmeta.model.clocks import find_reported_time
from etcdmeta.model.damaged_copies import find_shards_served_damaged
from etcdmeta.model.disks import DiskLevel
from etcdmeta.model.entities import ZONE_LABEL, RetentionPolicy, Zone
from etcdmeta.model.leftover_files_rules import find_discarded
from etcdmeta.model.node_preferences import NodePreferences, TierLookup, Unmatched, count_owners_by_pool, list_ages
from etcdmeta.model.plans import Move, PlanKind
from etcdmeta.model.probes import find_unconfirmed_nodes
from etcdmeta.model.shares import ROUNDING_ERROR, weight_of
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import OWNER_STATUSES, REPLICA_STATUSES, SERVING_STATUSES, OwnerStatus, StoredOwnerStatus
from etcdmeta.model.times import MAX_TIME
from etcdmeta.placement.active_plans import ActivePlanChanges
from etcdmeta.placement.disk_forecast import DiskForecast
from etcdmeta.placement.past_reliefs import find_relieved_nodes
from etcdmeta.placement.pools import Pool
from etcdmeta.placement.ranking import NodeLoads, Rank, Trouble

NO_TARGET: Final = "no other node can take over"
NO_SOURCE: Final = "no live node has a complete copy"
"""Why a shard is left out: there is nothing to copy from."""
NO_ROOM: Final = "no free node has room for a copy"
UNREACHABLE_SOURCE: Final = "only an unreachable node has a complete copy"
DAMAGED_SOURCE: Final = "the only serving copy is damaged"

NodeTest = Callable[[int], bool]
"""Answers a question about the node with this id."""

_NO_NODES: Final[frozenset[int]] = frozenset()


class LeftOutShard(NamedTuple):
    """A shard that needs a change, but that the plan does not move. ``why`` is a phrase for people."""

    shard_id: int
    why: str


@dataclass(frozen=True, slots=True)
class PlanDraft:
    """The moves that a planner proposes, and their effect.

    - ``subjects``: the nodes that are drained or replaced; ``remove_subjects``: they are removed at the end.
    - ``replacement``: the node that replaces the subject, or 0.
    - ``before``, ``after``: owners per node without and with the moves of this draft. Both include the effect of
      ``active_plans``.
    - ``left_out``: shards that the draft cannot help.
    - ``undoes``: the id of the plan that this one undoes, or 0.
    - ``active_plans``: ids of other plans that are not complete yet; ``proposed_plans``: ids of those that have not
      started. The draft ignores the latter, because they may never start.
    """

    kind: PlanKind
    moves: tuple[Move, ...]
    subjects: tuple[int, ...] = ()
    replacement: int = 0
    remove_subjects: bool = False
    before: Mapping[int, int] = field(default_factory=dict)
    after: Mapping[int, int] = field(default_factory=dict)
    left_out: tuple[LeftOutShard, ...] = ()
    undoes: int = 0
    active_plans: tuple[int, ...] = ()
    proposed_plans: tuple[int, ...] = ()


class ShardPlacement:
    """The owners of one shard.

    - ``owners``: the status of each owner, by node id.
    - ``catching_up``: the live nodes that missed writes. ``owners`` has the status that they return to.
    - ``planned_nodes``: the nodes that own the shard after all active plans and all moves of this draft.
    - ``group``: the id of the shard group; ``policy``: the ids of database and policy.
    - ``unmatched``: the nodes on which a copy is misplaced.
    """

    __slots__ = ("catching_up", "group", "owners", "planned_nodes", "policy", "shard_id", "unmatched")

    def __init__(
        self,
        shard_id: int,
        group: int,
        policy: tuple[int, int],
        owners: dict[int, StoredOwnerStatus],
        unmatched: Unmatched,
    ) -> None:
        self.shard_id = shard_id
        self.group = group
        self.policy = policy
        self.owners = owners
        self.unmatched = unmatched
        self.catching_up = _NO_NODES
        self.planned_nodes = {node for node, status in owners.items() if status != OwnerStatus.LEAVING}

    @property
    def initial_nodes(self) -> frozenset[int]:
        """The nodes that own the shard now, without those that are leaving."""
        return frozenset(node for node, status in self.owners.items() if status != OwnerStatus.LEAVING)

    @property
    def has_misplaced_copy(self) -> bool:
        """Whether any of the ``planned_nodes`` does not match the selector of the shard's tier."""
        return not self.unmatched.isdisjoint(self.planned_nodes)

    @property
    def unknown_statuses(self) -> tuple[StoredOwnerStatus, ...]:
        """Statuses that a newer version of etcdmeta has written. This version does not know their rules."""
        return tuple(status for status in self.owners.values() if status not in OWNER_STATUSES)


def _find_nodes_with_discarded(snapshot: Snapshot) -> dict[int, set[int]]:
    """By shard id, the nodes that still have discarded files of it."""
    nodes: dict[int, set[int]] = {}
    for node in snapshot.nodes():
        for shard_id in find_discarded(snapshot, node.id):
            nodes.setdefault(shard_id, set()).add(node.id)
    return nodes


class ClusterLayout:
    """The owners of all shards, and the load of all nodes. Planners add moves to it.

    - ``live_nodes``: ids of the nodes that are not known to be down.
    - ``reachable_nodes``: those of them that answer other nodes. Only their copies count; the others are lost.
    - ``target_nodes``: ids of the nodes that moves can go to: live, accepting new shards, and not in ``without``.
    - ``failing_nodes``: ids of the nodes whose copies keep failing, or did so recently.
    - ``troubled_nodes``: ids of the targets that have an impairment or await a peer. They are the last choice.
    - ``relieved_nodes``: ids of the nodes whose full disk a rebalance has relieved. Other targets are preferred.
    - ``gated_nodes``: ids of the nodes whose database uses the gate.
    - ``nodes_with_discarded``: by shard id, the nodes that cannot get the shard until they have deleted its files.
    - ``pools``: the loads of the nodes, by `ShardPlacement.unmatched`.
    - ``initial_load``: owners per node before the first move.
    - ``hot_groups``, ``precreated_groups``: ids of the groups that take points of the time ``now``, or of a later one.
      Both are empty without that time.

    ``ages_at`` is the time that decides which groups are old. Its default is ``now``, or else the time that the nodes
    have reported last.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        zone_label: str = ZONE_LABEL,
        *,
        without: Collection[int] = (),
        now: int | None = None,
        ages_at: int | None = None,
        is_repair: bool = False,
    ) -> None:
        self.snapshot = snapshot
        self.now = now
        if ages_at is None:
            ages_at = find_reported_time(snapshot) if now is None else now
        nodes = snapshot.nodes()
        self.live_nodes = {node.id for node in nodes if snapshot.capabilities(node.id).is_up}
        self.reachable_nodes = {node for node in self.live_nodes if snapshot.capabilities(node).is_reachable}
        # A repair would copy from the very node that it counts as lost, and so fail again and again.
        self._source_nodes = self.reachable_nodes if is_repair else self.live_nodes
        self.target_nodes = {
            node.id for node in nodes if node.takes_shards and node.id in self.live_nodes and node.id not in without
        }
        self.failing_nodes = {node.id for node in nodes if node.copies_failed_at}
        self.troubled_nodes = {node for node in self.target_nodes if not snapshot.capabilities(node).takes_new_shards}
        self.troubled_nodes |= self.target_nodes & find_unconfirmed_nodes(snapshot)
        self.relieved_nodes = find_relieved_nodes(snapshot, ages_at)
        self.gated_nodes = {node.id for node in nodes if node.uses_gate}
        self.nodes_with_discarded = _find_nodes_with_discarded(snapshot)
        self.zones: dict[int, Zone] = {node.id: node.zone(zone_label) for node in nodes}
        self.weights = {node.id: weight_of(node) for node in nodes}
        self.placements: dict[int, ShardPlacement] = {}
        self.moves: list[Move] = []
        self.left_out: dict[int, str] = {}
        self.hot_groups: set[int] = set()
        self.precreated_groups: set[int] = set()
        self._owners_in_group: dict[int, Counter[int]] = {}  # by group and node; for groups with several shards
        self._shards_in_group: dict[int, int] = {}
        self._policies = {
            (database.id, policy.id): policy.record
            for database in snapshot.databases()
            for policy in database.policies()
        }
        self._replicas_after_drain = count_replicas_of_drain(snapshot, without) if without else 0
        preferences = NodePreferences(nodes)
        self.active_plans = ActivePlanChanges(snapshot)
        self.pools = self._make_pools(preferences, self._read(preferences, ages_at))
        self.disks = DiskForecast(
            snapshot, self.placements.values(), self._read_written_groups(), now, is_repair=is_repair
        )
        self.initial_load = self.owners_per_node()

    def _make_pools(
        self, preferences: NodePreferences, owners: Mapping[Unmatched, Counter[int]]
    ) -> dict[Unmatched, Pool]:
        policies = defaultdict[Unmatched, list[RetentionPolicy]](list)
        for policy in self._policies.values():
            for is_old in list_ages(policy):
                policies[preferences.find_unmatched(policy, is_old=is_old)].append(policy)
        return {
            unmatched: Pool(unmatched, policies[unmatched], of_pool, self.target_nodes, self.weights, self.zones)
            for unmatched, of_pool in owners.items()
        }

    def _read(self, preferences: NodePreferences, ages_at: int) -> Mapping[Unmatched, Counter[int]]:
        """Reads the owners from the stored bytes, which is much faster than building a model of each group.

        Returns the load of each pool: its owners without the leaving ones, and with the effect of active plans.
        """
        tables, decode_owners = self.snapshot.tables, self.snapshot.decoder.group_placements
        loads = count_owners_by_pool(self.snapshot, preferences, ages_at)
        tiers = TierLookup(self.snapshot, ages_at)
        changes = self.active_plans.changes
        damaged = find_shards_served_damaged(self.snapshot)
        for group, row in sorted(tables.groups.items()):
            if (tier := tiers.of_group(group)) is None:
                continue  # The policy was dropped.
            policy, unmatched = (row[3], row[4]), tier.unmatched
            shards = decode_owners(row[0])
            self._shards_in_group[group] = len(shards)
            for shard_id, owners in shards:
                placement = self.placements[shard_id] = ShardPlacement(shard_id, group, policy, owners, unmatched)
                if not SERVING_STATUSES.issuperset(owners.values()):
                    self._read_catching_up(placement)
                if shard_id in damaged:
                    self._read_damage(placement)
                for removed, added in changes.get(shard_id, ()) if changes else ():
                    placement.planned_nodes.discard(removed)
                    placement.planned_nodes |= {added} - {0}
                if placement.planned_nodes != owners.keys():
                    loads[unmatched].subtract(owners.keys())
                    loads[unmatched].update(placement.planned_nodes)
            if len(shards) > 1:
                owner_sets = (self.placements[shard_id].planned_nodes for shard_id, _ in shards)
                self._owners_in_group[group] = Counter(chain.from_iterable(owner_sets))
        return loads

    def _read_written_groups(self) -> dict[int, float]:
        """Finds the hot and the precreated groups. Returns the part of its time that has passed for each."""
        now, filled_parts = self.now, dict[int, float]()
        if now is None:
            return filled_parts
        policies = [policy for database in self.snapshot.databases() for policy in database.policies()]
        for group in [group for policy in policies for group in policy.groups_between(now, MAX_TIME)]:
            if group.contains(now):
                self.hot_groups.add(group.id)
                filled_parts[group.id] = (now - group.start) / (group.effective_end - group.start)
            elif now < group.start < group.effective_end:
                self.precreated_groups.add(group.id)
                filled_parts[group.id] = 0.0
        return filled_parts

    def _read_catching_up(self, placement: ShardPlacement) -> None:
        for owner in self.snapshot.shard(placement.shard_id).owners:
            capabilities = self.snapshot.capabilities(owner.node_id)
            if owner.keeps_failing_by_itself:
                self.failing_nodes.add(owner.node_id)
                placement.owners[owner.node_id] = OwnerStatus.FAILED
            elif owner.is_catching_up and capabilities.is_up and not capabilities.takes_writes:
                placement.owners[owner.node_id] = OwnerStatus.FAILED  # it does not try, so it never keeps failing
            elif owner.is_catching_up and capabilities.is_up:
                if is_unwanted_copy(self.snapshot.find_node(owner.node_id), owner):
                    continue  # it never catches up
                placement.catching_up |= {owner.node_id}
                placement.owners[owner.node_id] = OwnerStatus.ACTIVE if owner.has_served else OwnerStatus.COPYING

    def _read_damage(self, placement: ShardPlacement) -> None:
        shard = self.snapshot.shard(placement.shard_id)
        for owner in shard.serving_owners():
            if not owner.damage:
                continue
            will_heal = owner.node_id in self.live_nodes and shard.intact_owners(self.snapshot)
            if will_heal or owner.status == OwnerStatus.LEAVING:  # a leaving owner must not count as a planned one
                placement.catching_up |= {owner.node_id}
            else:
                placement.owners[owner.node_id] = OwnerStatus.FAILED

    # --- What planners ask

    def can_plan_moves(self, placement: ShardPlacement) -> bool:
        """Whether the planner may move this shard. If not, the shard is left out, and the reason is recorded."""
        if placement.shard_id in self.active_plans.busy_shards:
            self.leave_out(placement, f"already part of plan {self.active_plans.busy_shards[placement.shard_id]}")
        elif placement.unknown_statuses:
            status = str(placement.unknown_statuses[0])
            self.leave_out(placement, f"an owner has status {status!r}, which only a newer version knows")
        else:
            return True
        return False

    def has_source(self, placement: ShardPlacement) -> bool:
        """Whether an owner serves an intact copy of the shard on a live node. For a repair, that must be reachable."""
        return any(
            status in SERVING_STATUSES and node in self._source_nodes and node not in placement.catching_up
            for node, status in placement.owners.items()
        )

    def why_no_source(self, placement: ShardPlacement) -> str:
        """The reason to leave out a shard for which `has_source` is false."""
        shard = self.snapshot.shard(placement.shard_id)
        if shard.intact_owners(self.snapshot):
            return UNREACHABLE_SOURCE
        return DAMAGED_SOURCE if shard.serving_owners() and not shard.intact_owners() else NO_SOURCE

    def find_lost_owners(self, placement: ShardPlacement) -> list[int]:
        """Returns the owners that a repair replaces: those that have failed, or whose nodes cannot be reached."""
        return [
            node
            for node, status in sorted(placement.owners.items())
            if status != OwnerStatus.LEAVING and (status == OwnerStatus.FAILED or node not in self.reachable_nodes)
        ]

    def wanted_owners(self, placement: ShardPlacement) -> int:
        """Returns the number of copies that the shard's policy wants, once the nodes in ``without`` are drained."""
        policy = self._policies[placement.policy]
        if self._replicas_after_drain and policy.has_auto_replicas:
            return self._replicas_after_drain
        return policy.replicas

    def pool_of(self, placement: ShardPlacement) -> Pool:
        return self.pools[placement.unmatched]

    def choose_target(self, placement: ShardPlacement, removed: int = 0, excluded: Collection[int] = ()) -> int | None:
        """Chooses the node for another copy of a shard. ``removed``: the node that the copy replaces, or 0.

        This is the node with the best `Rank`. Returns None if no node is free, apart from the ``excluded`` ones.
        """
        pool = self.pool_of(placement)
        best = self.rank_best_target(placement, pool.matching, removed, excluded)
        if best is None or best.trouble:  # Otherwise it ranks before all other nodes.
            other = self.rank_best_target(placement, pool.others, removed, excluded)
            best = min(filter(None, [best, other]), default=None)
        return None if best is None else best.node

    def rank_best_target(
        self,
        placement: ShardPlacement,
        loads: NodeLoads,
        removed: int = 0,
        excluded: Collection[int] = (),
        *,
        has_part: NodeTest | None = None,
        may_take: NodeTest | None = None,
    ) -> Rank | None:
        """Returns the rank of the best free target in ``loads``.

        ``has_part`` replaces that of `make_part_test`. ``may_take`` excludes each node for which it returns False.
        """
        owners_per_zone = self.owners_per_zone(placement, removed)
        has_part = has_part or self.make_part_test(placement)
        size = self.disks.size_of(placement)
        best: Rank | None = None
        for zone, targets in loads.targets_by_zone.items():
            owners_in_zone = owners_per_zone.get(zone, 0)
            if best is not None and not best.trouble and owners_in_zone > best.owners_in_zone:
                continue  # no node of this zone ranks before that one
            has_sound_node = False
            for load, node in targets:
                has_part_of_group = has_part(node)
                if has_part_of_group and has_sound_node:
                    continue  # that node ranks before this one
                if node in excluded or not self.can_get_copy(placement, node):
                    continue
                if may_take is not None and not may_take(node):
                    continue
                level = self.disks.level_with(node, size)
                rank = Rank(
                    trouble=self._find_trouble(placement, node, level),
                    is_unmatched=node in placement.unmatched,
                    owners_in_zone=owners_in_zone,
                    is_above_low_watermark=level is not DiskLevel.BELOW_LOW,
                    was_relieved=node in self.relieved_nodes,
                    has_part_of_group=has_part_of_group,
                    load=load,
                    node=node,
                )
                if best is None or rank < best:
                    best = rank
                if rank.trouble or rank.is_above_low_watermark or rank.was_relieved:
                    continue
                if not has_part_of_group:
                    break  # the following nodes of the zone have a higher load
                has_sound_node = True
        return best

    def _find_trouble(self, placement: ShardPlacement, node: int, level: DiskLevel) -> Trouble:
        if node in self.troubled_nodes:
            return Trouble.IMPAIRED
        if level is not DiskLevel.ABOVE_HIGH:
            return Trouble.NONE
        return Trouble.ABOVE_HIGH_WATERMARK if self.disks.fits(placement, node) else Trouble.NO_ROOM

    def choose_working_target(
        self, placement: ShardPlacement, removed: int = 0, excluded: Collection[int] = ()
    ) -> int | None:
        """Like `choose_target`, but takes one of the ``failing_nodes`` only if no sound node is free and has room."""
        target = self.choose_target(placement, removed, excluded)
        if target not in self.failing_nodes:
            return target
        sound = self.choose_target(placement, removed, {*excluded, *self.failing_nodes, *self.troubled_nodes})
        return sound if sound and self.disks.fits(placement, sound) else target

    def is_sound(self, node: int) -> bool:
        """Whether a copy to this target will probably succeed: it has no impairment, and its copies have not failed."""
        return node not in self.troubled_nodes and node not in self.failing_nodes

    def can_get_copy(self, placement: ShardPlacement, node: int) -> bool:
        """Whether the node is free: not an owner, or one that this draft has removed, and whose copy is complete."""
        if node in self.nodes_with_discarded.get(placement.shard_id, ()):
            return False
        return node not in placement.planned_nodes and (
            node not in placement.owners or placement.owners[node] in REPLICA_STATUSES
        )

    def choose_owner_to_remove(self, placement: ShardPlacement, candidates: Iterable[int]) -> int:
        """Chooses a misplaced owner first, then one in the zone with the most owners. Of several, the fullest one."""
        zones, pool = self.owners_per_zone(placement), self.pool_of(placement)
        return max(
            candidates,
            key=lambda node: (
                node in placement.unmatched,
                zones[self.zone_of(node)],
                self.disks.level_with(node, 0),
                pool.loads_of(node).load(node),
                node,
            ),
        )

    def zone_of(self, node: int) -> Zone:
        """Returns the zone of a node. A removed node is a zone of its own."""
        return self.zones.get(node, node)

    def owners_per_zone(self, placement: ShardPlacement, removed: int = 0) -> Counter[Zone]:
        """Counts the owners of a shard in each zone, without the node ``removed``."""
        return Counter([self.zone_of(node) for node in placement.planned_nodes if node != removed])

    def make_part_test(self, placement: ShardPlacement) -> NodeTest:
        """Returns a function that says whether a target owns as many other shards of the same group as it should."""
        owned: Mapping[int, int] = self._owners_in_group.get(placement.group, {})
        shares = self.pool_of(placement).shares.get(placement.policy)
        if shares is None:
            return owned.__contains__  # A ranking may ask for each node, and a lambda would double its time.
        shards = self._shards_in_group[placement.group]
        return lambda node: node in owned and owned[node] + ROUNDING_ERROR >= shares[node] * shards

    def lacks_space(self) -> bool:
        """Whether a copy of the draft does not fit, or was left out for that reason."""
        targets = {move.to_node for move in self.moves}
        return any(map(self.disks.is_overfilled, targets)) or NO_ROOM in self.left_out.values()

    def owners_per_node(self) -> dict[int, int]:
        """Returns the load of all nodes that own shards or could get some."""
        load = Counter(dict.fromkeys(self.target_nodes, 0))
        for pool in self.pools.values():
            load.update(pool.matching.owners)
            load.update(pool.others.owners)
        return dict(sorted(load.items()))

    # --- What planners change

    def sort_largest_first(self) -> None:
        """Changes the order of ``placements``, in which the planners choose the targets."""
        ordered = sorted(self.placements.values(), key=self.disks.size_of, reverse=True)
        self.placements = {placement.shard_id: placement for placement in ordered}

    def add_move(self, placement: ShardPlacement, removed: int, added: int) -> None:
        """Adds a move to the draft. ``removed`` or ``added`` is 0 if the move only adds or only removes an owner."""
        self.change_owners(placement, removed, added)
        self.record_move(placement, removed, added)

    def change_owners(self, placement: ShardPlacement, removed: int, added: int) -> None:
        """Changes the planned owners of a shard without recording a move yet."""
        if removed and removed in placement.planned_nodes:
            placement.planned_nodes.remove(removed)
            self._change_load(placement, removed, -1)
        if added and added not in placement.planned_nodes:
            placement.planned_nodes.add(added)
            self._change_load(placement, added, 1)

    def _change_load(self, placement: ShardPlacement, node: int, change: int) -> None:
        self.pool_of(placement).loads_of(node).change(node, change)
        self.disks.change_owner(placement, node, change)
        if (owned := self._owners_in_group.get(placement.group)) is not None:
            owned[node] += change
            if not owned[node]:
                del owned[node]  # `make_part_test` takes each key for an owner.

    def record_move(self, placement: ShardPlacement, removed: int, added: int) -> None:
        """Records a move whose effect on the owners is already planned."""
        size = self.disks.reported_size(placement)
        for node in placement.owners if size is None else ():
            progress = self.snapshot.progress(placement.shard_id, node)
            if progress is not None and progress.bytes_total is not None:
                size = progress.bytes_total
        self.moves.append(Move(placement.shard_id, removed, added, 0, size))

    def leave_out(self, placement: ShardPlacement, why: str) -> None:
        """Records why a shard is left out. Keeps only the first reason."""
        self.left_out.setdefault(placement.shard_id, why)

    def to_draft(
        self,
        kind: PlanKind,
        *,
        subjects: tuple[int, ...] = (),
        replacement: int = 0,
        remove_subjects: bool = False,
        undoes: int = 0,
    ) -> PlanDraft:
        """Returns the draft with all moves so far."""
        return PlanDraft(
            kind=kind,
            moves=tuple(self.moves),
            subjects=subjects,
            replacement=replacement,
            remove_subjects=remove_subjects,
            before=self.initial_load,
            after=self.owners_per_node(),
            left_out=tuple(LeftOutShard(shard_id, why) for shard_id, why in sorted(self.left_out.items())),
            undoes=undoes,
            active_plans=self.active_plans.active,
            proposed_plans=self.active_plans.proposed,
        )


# --- The balance of a layout, for people who compare it before and after a plan


class Balance(NamedTuple):
    """The number of owners per node and per zone. Nodes without a zone label are missing in ``owners_per_zone``.

    ``min_owners``, ``max_owners``: of the nodes that accept new shards; 0 if there are none.
    """

    owners_per_node: Mapping[int, int]
    owners_per_zone: Mapping[str, int]
    min_owners: int
    max_owners: int


def measure_balance(snapshot: Snapshot, load: Mapping[int, int], *, zone_label: str = ZONE_LABEL) -> Balance:
    """Returns the balance. ``load``: owners per node, as in `PlanDraft.before` and `PlanDraft.after`."""
    zones: dict[str, int] = {}
    joined_load: list[int] = []
    for node in snapshot.nodes():
        owners = load.get(node.id, 0)
        zone = node.labels.get(zone_label)
        if zone:
            zones[zone] = zones.get(zone, 0) + owners
        if node.takes_shards:
            joined_load.append(owners)
    return Balance(
        owners_per_node=dict(sorted(load.items())),
        owners_per_zone=dict(sorted(zones.items())),
        min_owners=min(joined_load, default=0),
        max_owners=max(joined_load, default=0),
    )
