"""A simulated cluster that takes points. Its nodes report their sizes, and its services keep an agent's intervals."""

import math
from collections import Counter, deque
from operator import attrgetter
from typing import NamedTuple

from etcdmeta.agent.config import SERVICE_CLASSES
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.copies.times import DEFAULT_TIMES
from etcdmeta.errors import InvalidInput
from etcdmeta.model.durations import SECOND
from etcdmeta.model.routing import MissingGroup
from etcdmeta.model.shard_growth import list_oversized
from etcdmeta.model.size_record import page_of
from etcdmeta.model.timeline import Timeline
from etcdmeta.replication.groups import create_groups, divide_by_time
from etcdmeta.report.trouble_kinds import TroubleKind
from etcdmeta.report.troubles import find_policy_troubles
from tests.year.cluster import MINUTE, TIMEOUT, SimulatedCluster

DATABASE = "metrics"
SERIES = 2
REPORT_SECONDS = int(DEFAULT_TIMES.size_period)
OVERSHOOT_SECONDS = 35 * MINUTE
"""A policy may exceed its max size by the writes of this time: the interval of retention, and the age of a report."""


def find_rule_warnings(snapshot, now):
    """What `health` says about retention, max sizes and shard sizes."""
    kinds = TroubleKind.RETENTION, TroubleKind.SHARD_SIZE
    return [trouble.words for trouble in find_policy_troubles(snapshot, now) if trouble.kind in kinds]


class Point(NamedTuple):
    time: int
    series: int
    bytes: int


class WrittenCluster(SimulatedCluster):
    """Has one database with two replicas, and a shard for each series.

    ``bytes``: by shard id. ``peaks``: those that each shard had when it last took points of the present.
    ``at_jump``: the ids of the shards that existed at `note_jump`.
    ``deleted``: the groups that retention has deleted, in that order. Their records may be gone.
    """

    def __init__(self, machines, start_seconds=0, services=tuple(SERVICE_CLASSES), **settings):
        super().__init__(machines, lambda group, _now: self.count_bytes(group), services)
        self.seconds = start_seconds
        self.report()
        self._work()
        self.store.create_database(DATABASE, replicas=2, shards_per_group=SERIES, **settings)
        self.bytes, self.peaks, self.at_jump = Counter(), {}, set()
        self.deleted = []
        self._copy_sizes = {node: {} for node in self.up}
        self._changed_pages = {node: set() for node in self.up}

    @property
    def policy(self):
        return self.store.latest().policy(DATABASE)

    def list_all_groups(self):
        """Returns the live and the deleted groups, in the order of time."""
        return sorted([*self.deleted, *self.policy.groups()], key=attrgetter("start", "id"))

    def count_bytes(self, group):
        return sum(self.bytes[shard.id] for shard in group.shards)

    def note_jump(self):
        """The load is about to jump. The groups that take the present or wait for it were planned for the old one."""
        groups = (group for group in self.policy.groups() if group.end > self.now())
        self.at_jump.update(shard.id for group in groups for shard in group.shards)

    def find_peaks(self):
        """Returns the most bytes of a shard of the present: of those `at_jump`, and of all others."""
        others = (size for shard_id, size in self.peaks.items() if shard_id not in self.at_jump)
        return max((self.peaks.get(shard_id, 0) for shard_id in self.at_jump), default=0), max(others)

    def run_with_load(self, seconds, load, ahead=0):
        """``load(seconds)``: the bytes a second of each series. ``ahead``: the seconds by which one host's clock is."""
        end = self.seconds + seconds
        while self.seconds < end:
            step_end = min(end, self.seconds + self._choose_step())
            minutes = range(self.seconds, step_end, MINUTE)
            sizes = {self.now() + (at - self.seconds) * SECOND: round(load(at) * MINUTE) for at in minutes}
            points = [Point(time, series, size) for time, size in sizes.items() if size for series in range(SERIES)]
            self._write_present(points)
            if ahead:
                self.write([Point(self.now() + ahead * SECOND, 0, 1)])
            self.seconds = step_end
            self._end_step()

    def _choose_step(self):
        """Returns the seconds of the next step, which must be whole minutes."""
        return REPORT_SECONDS

    def _end_step(self):
        """The services run just before each report, so they see the oldest sizes that a small cluster can have."""
        self._run_services()
        self._report_liveness()
        self._report_sizes()

    def write(self, points):
        """Routes the points as a node does, and stores their bytes. Returns the ids of their shards."""
        shard_ids = set()
        while points:
            snapshot = self.store.latest()
            routed = snapshot.route_all(DATABASE, "", points, series=attrgetter("series"))
            points = []
            for route, part in divide_by_time(Timeline(snapshot.policy(DATABASE), self.now()), routed):
                if isinstance(route, InvalidInput):
                    raise route
                if isinstance(route, MissingGroup):
                    missing, points = route, points + part
                else:
                    self._store_bytes(route.shard, sum(point.bytes for point in part))
                    shard_ids.add(route.shard.id)
            if points:
                create_groups(self.store, missing, (point.time for point in points), self.now(), lambda: TIMEOUT)
        return shard_ids

    def _write_present(self, points):
        self.peaks.update({shard_id: self.bytes[shard_id] for shard_id in self.write(points)})

    def _run_services(self):
        before = self.policy.group_ids()
        super()._run_services()
        gone = map(self.store.latest().group, before - self.policy.group_ids())
        for group in sorted(gone, key=attrgetter("start")):
            self._note_deletion(group)

    def _note_deletion(self, group):
        """The nodes no longer report the shards of the group."""
        self.deleted.append(group)
        for shard in group.shards:
            for node, sizes in self._copy_sizes.items():
                if sizes.pop(shard.id, None) is not None:
                    self._changed_pages[node].add(page_of(shard.id))

    def _store_bytes(self, shard, count):
        self.bytes[shard.id] += count
        for owner in shard.serving_owners():
            self._copy_sizes[owner.node_id][shard.id] = self.bytes[shard.id]
            self._changed_pages[owner.node_id].add(page_of(shard.id))

    def _report_sizes(self):
        """A node lists the shards of the present even while they are empty."""
        if group := self.policy.group_at(self.now()):
            for shard in group.shards:
                if shard.id not in self.bytes:
                    self._store_bytes(shard, 0)
        self.send_sizes()

    def send_sizes(self):
        epoch, commands = self.store.latest().position.epoch, []
        for node in sorted(self.up):
            commands += ReportSizes.split(node, epoch, self._changed_pages[node], self._copy_sizes[node])
            self._changed_pages[node] = set()
        self.store.execute_all(commands)


class LimitedCluster(WrittenCluster):
    """Its policy has a max size, and each step checks what that promises.

    ``size``: the true bytes of the live groups, with one copy of each shard. ``most``, ``least``: its extremes as
    multiples of the max size, the latter since the first deletion. ``warning_steps``: the steps from one search for
    warnings to the next. A search costs more than half as much as the rest of a step.
    """

    def __init__(self, machines, start_seconds=0, *, max_size, warning_steps, **settings):
        super().__init__(machines, start_seconds, max_size=max_size, **settings)
        self.size, self.most, self.least = 0, 0, math.inf
        self._recent_bytes = deque([0], maxlen=OVERSHOOT_SECONDS // REPORT_SECONDS)
        """What each of the last steps has written, with backfills."""
        self._newest_time = None
        self._steps, self._warning_steps = 0, warning_steps

    def _write_present(self, points):
        super()._write_present(points)
        self._newest_time = points[-1].time if points else self._newest_time

    def _store_bytes(self, shard, count):
        super()._store_bytes(shard, count)
        self.size += count
        self._recent_bytes[-1] += count

    def _note_deletion(self, group):
        super()._note_deletion(group)
        self.size -= self.count_bytes(group)
        is_oldest = all(group.end <= span.start for span in self.policy.spans())
        assert is_oldest, f"group {group.id} was deleted before an older one"

    def _run_services(self):
        """The policy is largest just before the services run, and smallest just after."""
        limit = self.policy.max_size
        self.most = max(self.most, self.size / limit)
        assert self.size <= limit + sum(self._recent_bytes), f"the policy has {self.size / limit:.3f} of its max size"
        if self._steps % self._warning_steps == 0:
            warnings = find_rule_warnings(self.store.latest(), self.now())
            oversized = list_oversized(self.policy).keys()
            assert oversized <= self.at_jump
            assert ["times its shard size" in warning for warning in warnings] == [True] * bool(oversized), warnings

        super()._run_services()

        self._steps += 1
        self._recent_bytes.append(0)
        assert not self.notes, self.notes
        if self.deleted:
            self.least = min(self.least, self.size / limit)
            last = self.deleted[-1]
            assert self.size + self.count_bytes(last) > limit, f"the policy had room for group {last.id}"
            assert self.policy.group_at(self._newest_time), "the newest points are deleted"
