"""A simulated cluster with fast and cheap nodes, whose disks fill. Each step checks the moves by age."""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field

from etcdmeta.commands.plan import MAX_ENDED_PLANS
from etcdmeta.model.disks import HIGH_WATERMARK
from etcdmeta.model.durations import SECOND
from etcdmeta.model.plans import PlanKind
from etcdmeta.model.size_record import page_of
from etcdmeta.model.tiering import find_due_shards
from etcdmeta.placement.automatic_plans import MAX_BLOCKED_PLANS
from etcdmeta.placement.obstacles import find_obstacles
from etcdmeta.placement.overdue_moves import find_overdue_moves
from tests.year.cluster import DAY, HOUR, MINUTE
from tests.year.written_cluster import DATABASE, REPORT_SECONDS, SERIES, Point, WrittenCluster, find_rule_warnings

FAST, CHEAP = {"disk": "ssd"}, {"disk": "hdd"}
REPLICAS = 2
COPY_BYTES_PER_SECOND = 10 * 2**20
"""This is so slow that most shards need one or two steps."""
RECOVERY_SECONDS = 2 * HOUR
"""After a failure, a repair or the new rule, the moves may need so long to catch up."""
MAX_STORED_PLANS = MAX_ENDED_PLANS + MAX_BLOCKED_PLANS + 2
"""A new plan deletes the surplus of ended ones. The blocked plans, a running one and a repair come on top."""
MAX_OTHER_KEYS = 2 * MAX_STORED_PLANS + 60
"""Apart from the groups and the ledger, etcd has two keys for each plan, and a few for each node."""
WARNING_STEPS = 7
"""The steps from one search for all warnings to the next. Each step looks for overdue moves."""


@dataclass
class Figures:
    """What the run has shown. The cluster is *calm* once it has recovered from failures and repairs.

    - ``fullest_fast``, ``fullest_cheap``: the largest used part of such a disk.
    - ``longest_move``: the most seconds from becoming old to having only cheap owners, in a calm cluster.
    - ``fast_bytes``: the most bytes that the fast disks have had together, for one copy.
    - ``formula_bytes``: the largest result of `TieredCluster.predict_fast_bytes`.
    - ``of_formula``: the ratio of these two at each step after a calm grace period. ``calm_fast_bytes``: the most
      ``fast_bytes`` at such a step.
    - ``plans``, ``moves``: the numbers of those that the services have made, by the kind of the plan.
    """

    fullest_fast: float = 0
    fullest_cheap: float = 0
    longest_move: float = 0
    fast_bytes: float = 0
    calm_fast_bytes: float = 0
    formula_bytes: float = 0
    of_formula: list[float] = field(default_factory=list)
    most_other_keys: int = 0
    plans: Counter = field(default_factory=Counter)
    moves: Counter = field(default_factory=Counter)


class TieredCluster(WrittenCluster):
    """Its policy prefers the ``fast`` nodes, and may move old shards to the ``cheap`` ones. Both are sets of ids.

    ``quiet_step``: the seconds of a step while all nodes are up and nothing is to be moved.
    ``late_ages``: each step also writes a few points that are so many seconds old.
    """

    def __init__(self, machines, start_seconds, *, quiet_step, late_ages, **options):
        super().__init__(machines, start_seconds, node_selector=FAST, **options)
        self.fast = {node for node, labels in self._labels.items() if labels == FAST}
        self.cheap = {node for node, labels in self._labels.items() if labels == CHEAP}
        self.figures = Figures()
        self._quiet_step, self._late_ages = quiet_step, late_ages
        self._calm_from = self.seconds + RECOVERY_SECONDS
        self._written_times, self._written_totals = [], [0]
        """When each point was written. The totals are the bytes before each point, and after the last."""
        self._seen_moves, self._ended_plans = {}, set()
        """The moves that have been checked are by the id of their plan."""
        self._planned_at = {}
        """When the service tiering has last planned a move of each shard."""
        self._has_been_cheap, self._has_arrived_cheap = set(), set()
        self._emergency_copies = set()
        """Pairs of a shard and a fast node to which a repair has turned, because no cheap node was left."""
        self._beyond_formula = set()
        """The shards of the history and of such repairs. They may expire on a fast node, where they stay for days."""

    def set_rule(self, move_after):
        """This is the operator's last command."""
        self._beyond_formula.update(self.bytes)
        self.report()
        self._report_sizes()
        self.store.alter_policy(DATABASE, "autogen", move_after=move_after * SECOND, move_to=CHEAP)

    def is_moving(self, node):
        """Whether a copy of an old shard is running from or to this node."""
        copies = self.store.latest().shards_of(None, "copying")
        return any(shard.id in self._planned_at and node in {o.node_id, o.source} for _, shard, o in copies)

    def run_one_step(self, load):
        self.run_with_load(self._choose_step(), load)

    def stop(self, node):
        """The copies from this node fail at once, before any service has noticed."""
        self.counts["changes of the leader"] += node == self._leader
        super().stop(node)
        self._work()

    def predict_fast_bytes(self):
        """The manual's formula for one copy: the writes of move-after, one group, one hour and the grace period."""
        since = self.now() - self.policy.move_after - (HOUR + DAY) * SECOND
        if group := self.policy.group_at(since):
            since -= group.effective_end - group.start
        return self._written_totals[-1] - self._written_totals[bisect_left(self._written_times, since)]

    # --- The nodes

    def _choose_step(self):
        """A quiet step ends when the next group becomes old, so that it does not lengthen the time of a move."""
        policy, now = self.policy, self.now()
        if self._is_busy or find_due_shards(policy, now):
            return REPORT_SECONDS
        if not policy.record.has_tiering:
            return self._quiet_step
        waits = ((span.end + policy.move_after - now) // SECOND for span in policy.spans())
        return min([self._quiet_step, *(wait for wait in waits if wait >= MINUTE)])

    def _write_present(self, points):
        super()._write_present(points)
        times = [self.now() - age * SECOND for age in self._late_ages]
        late_points = [Point(time, series, 1000) for time in times for series in range(SERIES)]
        self.write(late_points)
        for point in [*late_points, *points]:
            self._written_times.append(max(point.time, self.now()))
            self._written_totals.append(self._written_totals[-1] + point.bytes)

    def _store_bytes(self, shard, count):
        """The write fails if no serving owner is up. Otherwise the owners that are down have missed it."""
        if not shard.serving_owners(self.store.latest()):
            self.counts["failed writes"] += 1
            return
        self.bytes[shard.id] += count
        for owner in shard.owners:
            if owner.node_id not in self.up:
                self._mark_missed_writes(owner.node_id, [shard], "no answer")
            self.counts["late writes during a move"] += owner.status == "copying" and shard.id in self._planned_at

    def _has_arrived(self, copy, _node):
        seconds = (self.now() - copy.since) / SECOND
        return seconds * COPY_BYTES_PER_SECOND >= self.bytes[copy.shard.id]

    def _report_sizes(self):
        """Each node reports the files of the shards that it owns."""
        for node in self.up:
            disk = self.disks[node]
            sizes = {shard_id: size for shard_id, size in disk.files.items() if shard_id in disk.owned}
            changes = sizes.items() ^ self._copy_sizes[node].items()
            self._changed_pages[node].update(page_of(shard_id) for shard_id, _ in changes)
            self._copy_sizes[node] = sizes
        self.send_sizes()

    def _end_step(self):
        self.counts["steps"] += 1
        # A repair goes on after its node has returned, and the moves by age must wait behind its copies.
        is_repairing = any(plan.is_active and plan.kind == PlanKind.REPAIR for plan in self.store.latest().plans())
        if is_repairing or self.up != self.disks.keys():
            self._calm_from = self.seconds + RECOVERY_SECONDS
        self._report_liveness()
        self._run_services()
        self._check_plans()
        if self._is_busy or any(plan.is_active for plan in self.store.latest().plans()):
            self._work()
            self._check_plans()
        self._update_disks()
        self._report_sizes()
        self._check_disks()
        self._check_copies()
        self._check_warnings()

    def _update_disks(self):
        owned_before = {node: self.disks[node].owned for node in self.fast}
        self.disks.update_files(self.up, self.full, self.now())
        for node, before in owned_before.items():
            for shard_id in (self.disks[node].owned - before) & self._has_been_cheap:
                assert (shard_id, node) in self._emergency_copies, f"shard {shard_id} has moved back to node {node}"
                self._beyond_formula.add(shard_id)
                self.counts["repairs without a cheap node"] += 1
        self._has_been_cheap.update(*(self.disks[node].owned for node in self.cheap))

    # --- The checks

    @property
    def _is_calm(self):
        return self.seconds >= self._calm_from

    def _check_plans(self):
        snapshot = self.store.latest()
        plans = snapshot.plans()
        assert len(plans) <= MAX_STORED_PLANS, f"etcd keeps {len(plans)} plans"
        waiting = [plan for plan in plans if not plan.has_ended and plan.kind == PlanKind.TIERING]
        assert len(waiting) <= (1 if self._is_calm else 1 + MAX_BLOCKED_PLANS), f"plans pile up: {waiting}"
        unblocked = [plan.id for plan in waiting if not find_obstacles(snapshot, plan, self.now())]
        assert len(unblocked) <= 1, f"the plans {unblocked} run at once"
        for plan in plans:
            if plan.id not in self._seen_moves:
                self._seen_moves[plan.id] = set()
                self.figures.plans[str(plan.kind)] += 1
                self.figures.moves[str(plan.kind)] += plan.moves
            if plan.id not in self._ended_plans:
                self._check_new_moves(snapshot, plan)
            if plan.has_ended:
                self._ended_plans.add(plan.id)

    def _check_new_moves(self, snapshot, plan):
        """A move that has got another target counts as a new one."""
        moves = {move for move in snapshot.plan_moves(plan.id) if move.to_node}
        for move in moves - self._seen_moves[plan.id]:
            if plan.kind == PlanKind.TIERING:
                self._check_move_by_age(snapshot, move)
            elif all(snapshot.shard(move.shard_id).owner(node) for node in self.cheap & self.up):
                self._emergency_copies.add((move.shard_id, move.to_node))
        self._seen_moves[plan.id] = moves

    def _check_move_by_age(self, snapshot, move):
        group = snapshot.group_of_shard(move.shard_id)
        assert move.to_node in self.cheap, f"the target does not match: {move}"
        assert group.effective_end + self.policy.move_after <= self.now(), f"the group is not old: {move}"
        self._planned_at[move.shard_id] = self.now()

    def _note_deletion(self, group):
        self.deleted.append(group)
        self.counts["deletions for size" if group.exceeded_max_size else "deletions for age"] += 1
        for shard in group.shards:
            if shard.id in self._planned_at:
                stay = (self.now() - self._planned_at[shard.id]) / SECOND
                assert stay >= DAY, f"shard {shard.id} was moved {stay / HOUR:.1f} hours before it expired"

    def _check_disks(self):
        figures = self.figures
        for node, disk in self.disks.items():
            assert disk.fraction <= HIGH_WATERMARK, f"node {node} is above the high watermark, at {disk.fraction:.1%}"
        figures.fullest_fast = max(figures.fullest_fast, *(self.disks[node].fraction for node in self.fast))
        figures.fullest_cheap = max(figures.fullest_cheap, *(self.disks[node].fraction for node in self.cheap))
        if not self.policy.record.has_tiering:
            return
        one_copy, predicted = sum(self.disks[node].used for node in self.fast) / REPLICAS, self.predict_fast_bytes()
        figures.fast_bytes = max(figures.fast_bytes, one_copy)
        figures.formula_bytes = max(figures.formula_bytes, predicted)
        has_other_files = any(self._beyond_formula.intersection(self.disks[node].files) for node in self.fast)
        if not has_other_files and self.seconds >= self._calm_from + DAY:
            figures.calm_fast_bytes = max(figures.calm_fast_bytes, one_copy)
            figures.of_formula.append(one_copy / predicted)

    def _check_copies(self):
        """An owner that has missed writes counts only while a failure explains that."""
        for group in self.policy.groups():
            for shard in group.shards:
                serving = sum(owner.serves for owner in shard.owners)
                behind = sum(owner.has_served and not owner.serves for owner in shard.owners)
                has_copies = serving >= REPLICAS or (serving and serving + behind >= REPLICAS and not self._is_calm)
                assert has_copies, f"a copy is missing: {shard}"
                if shard.id not in self._has_arrived_cheap and all(o.node_id in self.cheap for o in shard.owners):
                    self._note_arrival(group, shard)

    def _note_arrival(self, group, shard):
        self._has_arrived_cheap.add(shard.id)
        seconds = (self.now() - group.effective_end - (self.policy.move_after or 0)) / SECOND
        if shard.id in self._planned_at and self.seconds - seconds >= self._calm_from:
            self.figures.longest_move = max(self.figures.longest_move, seconds)

    def _check_warnings(self):
        snapshot, now = self.store.latest(), self.now()
        overdue = find_overdue_moves(snapshot, now)
        stuck = [warning.text for warning in overdue if warning.is_stuck]
        assert not (overdue and self._is_calm), f"no failure explains {overdue}"
        assert not (stuck and self.up == self.disks.keys()), f"all nodes are up, but: {stuck}"
        assert not (self.notes and self._is_calm), f"a service asks for an operator: {self.notes}"
        self.notes.clear()
        self.counts["steps with a warning"] += bool(stuck)
        if stuck or self.counts["steps"] % WARNING_STEPS == 0:
            assert not (find_rule_warnings(snapshot, now)), "another rule of the policy is not kept"

    def check_keys(self):
        """Nothing but the groups and the ledger may grow. The simulated year checks the ledger."""
        _, keys = self.count_keys()
        others = keys - self.policy.group_count() - len(list(self.policy.deleted_groups()))
        assert others <= MAX_OTHER_KEYS, f"etcd has {others} keys apart from the groups and the ledger"
        self.figures.most_other_keys = max(self.figures.most_other_keys, others)
