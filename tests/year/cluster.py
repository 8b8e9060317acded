"""A cluster on a simulated clock. Store, commands and services are real; etcd is in-process; files are only numbers."""

import hashlib
import threading
import time
from collections import Counter
from typing import NamedTuple

from etcdmeta.agent.config import SERVICE_CLASSES
from etcdmeta.commands.join import JoinNode
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.commands.shard import FailOwner, FinishCopy
from etcdmeta.consensus.local import LocalCluster, LocalStrategy
from etcdmeta.copies.catching_up import CatchingUp
from etcdmeta.copies.context import JobContext
from etcdmeta.copies.copy_requests import RequestedCopies
from etcdmeta.model.durations import SECOND
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Delete, Put, Transaction
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.base import PassContext
from etcdmeta.store import Fence, MetaStore
from tests.year.disks import Disk, Disks

MINUTE, HOUR, DAY = 60, 3600, 86_400
START = 1_700_006_400 + 17 * MINUTE
TIMEOUT = 60.0
QUIET_INTERVALS = {"ledger": DAY, "stuck": DAY, "repair": DAY}
"""These scan everything, so they run less often than in an agent. Repair does so only while all is well."""
TIMED_SERVICES = {"retention", "repair", "tiering"}
"""These measure delays, so they need the simulated clock."""


class Machine(NamedTuple):
    disk_bytes: int = 10**12
    weight: float = 1.0
    labels: dict[str, str] | None = None


class SimulatedCluster:
    """``seconds`` count from the start. ``notes``: requests for an operator. ``count_bytes``: see `Disks`.

    ``up`` and ``full`` are ids of nodes. The latter have reached a quota, which the reports of their disks do not show.
    ``services``: the names of those that the agents run.
    """

    def __init__(self, machines, count_bytes=lambda _group, _now: 0, services=tuple(SERVICE_CLASSES)):
        self.seconds = 0
        self._services, self._labels = services, {}
        self.up, self.full, self.notes, self.counts = set(), set(), [], Counter()
        self.etcd = LocalCluster(clock=self.monotonic)
        self.store = MetaStore(LocalStrategy(self.etcd), clock=self, timeout=TIMEOUT)
        self.store.wait_live(TIMEOUT)
        self._copiers, self._rounds, self._is_busy, self._reported_at = {}, None, False, 0
        self.store.internal.tap(self._on_publication)
        self.disks = Disks(self.store, count_bytes)
        for machine in machines:
            self.add_node(machine)
        self._elect()

    def now(self):
        return (START + self.seconds) * SECOND

    def monotonic(self):
        return self.seconds

    def close(self):
        self._rounds.close()
        self.store.close()

    def add_node(self, machine):
        node = len(self.disks) + 1
        self.disks[node] = Disk(machine.disk_bytes)
        self._labels[node] = machine.labels or {}
        self.start(node)
        self.store.execute(SetGateUse(node_id=node, uses_gate=True))
        self.store.set_node_weight(node, machine.weight)
        return node

    def start(self, node):
        identity = hashlib.sha256(bytes(node)).digest()
        host, labels = f"db-{node}:8088", self._labels[node]
        self.store.execute(JoinNode(host=host, identity_hash=identity, labels=labels, cluster_id=1, epoch=1))
        self.up.add(node)
        self.report()
        self._is_busy = True

    def stop(self, node):
        self.up.remove(node)
        self._write(Delete(self.store.keyspace.absolute(keys.liveness(node))))
        self._miss_writes(node, "no answer")
        if node == self._leader:
            self._elect()

    def run(self, seconds):
        """Time passes in steps of three hours, or of two minutes while anything is wrong."""
        end = self.seconds + seconds
        while self.seconds < end:
            self.seconds = min(end, self.seconds + (2 * MINUTE if self._is_busy or self.full else 3 * HOUR))
            if self.seconds - self._reported_at >= 5 * MINUTE:
                self.report()
            self._run_services()
            for node in sorted(self.full & self.up):
                self._miss_writes(node, "no space left")
            if self._is_busy:
                self._work()

    def apply(self, draft):
        """Carries out the plan of an operator."""
        if not draft.moves:
            return
        self.counts["plans of the operator"] += 1
        plan = self.store.start_plan(self.store.propose(draft).id)
        self._work()
        assert self.store.latest().plan(plan.id).state == "done", f"the {plan.kind} has not ended"
        self.report()

    def write_points(self):
        """Every database gets a point for the present."""
        for database in self.store.latest().databases():
            self.store.create_shard_group(database.name, "autogen", self.now())

    def write_history(self, database):
        """Creates the groups that the database would have if it were older than its retention."""
        policy = self.store.latest().policy(database)
        for time_of_point in range(self.now() - policy.duration + 1, self.now(), policy.group_duration):
            self.store.create_shard_group(database, "autogen", time_of_point)

    def suffer_outage(self, seconds):
        """Nothing runs, and nothing is written."""
        self.seconds += seconds
        self._elect()
        self.write_points()

    def report(self):
        """Each node that is up reports its clock, its leftovers and its disk."""
        self.disks.update_files(self.up, self.full, self.now())
        self._report_liveness()

    def _report_liveness(self):
        self._reported_at, absolute = self.seconds, self.store.keyspace.absolute
        revision = self.store.latest().revision
        reports = [
            Liveness(node_id=node, instance=1, since=1, clock=self.now(), disk=self.disks[node].measure(revision))
            for node in self.up
        ]
        self._write(*(Put(absolute(keys.liveness(r.node_id)), encode_record(r)) for r in reports))

    def _write(self, *writes, is_watched=True):
        revision = self.etcd.transact(Transaction((), writes)).header.revision
        self.store.wait_for(lambda snapshot: not is_watched or snapshot.revision >= revision, TIMEOUT)
        return revision

    def _elect(self):
        """Another agent takes over all services, and remembers nothing."""
        if self._rounds is not None:
            self._rounds.close()
        key = self.store.keyspace.absolute(keys.leader("all"))
        self._write(Delete(key), is_watched=False)
        self._fence = Fence(keys.leader("all"), self._write(Put(key, b""), is_watched=False), "the leader lock")
        self._leader = min(self.up)
        self._last_pass = {
            make(**{"monotonic": self.monotonic} if name in TIMED_SERVICES else {}): -DAY
            for name, make in SERVICE_CLASSES.items()
            if name in self._services and name != "plans"
        }
        self._applier = PlanApplier(self.store, lambda: self._fence, clock=self, monotonic=self.monotonic)
        self._rounds = self._applier.rounds()

    def _run_services(self):
        for service, last in self._last_pass.items():
            is_needed = self._is_busy and service.name == "repair"
            if self.seconds - last >= max(service.interval, 0 if is_needed else QUIET_INTERVALS.get(service.name, 0)):
                self._last_pass[service] = self.seconds
                stopping = threading.Event()
                service.run(
                    PassContext(self.store, service.name, lambda: self._fence, stopping, self, self._leader, self.notes)
                )

    def _miss_writes(self, node, reason):
        """Marks the node at its hot shards, as routers do."""
        groups = filter(None, (db.default_policy.group_at(self.now()) for db in self.store.latest().databases()))
        self._mark_missed_writes(node, [shard for group in groups for shard in group.shards], reason)

    def _mark_missed_writes(self, node, shards, reason):
        snapshot, marks = self.store.latest(), []
        for shard in shards:
            others = [o.node_id for o in shard.serving_owners(snapshot) if o.node_id != node]
            if (owner := shard.owner(node)) and owner.in_write_set and others:
                marks.append((shard.id, owner.attempt, others[0]))
        for first in range(0, len(marks), 30):
            self.store.execute(MarkMissedWrites(node_id=node, marks=marks[first : first + 30], reason=reason))
        self._is_busy |= bool(marks) or node not in self.up

    def _on_publication(self, publication):
        for running, catching_up in list(self._copiers.values()):
            running.on_publication(publication)
            catching_up.failed.on_publication(publication)

    def _work(self):
        """The applier and the nodes take turns until they must wait."""
        for node in self.up - self._copiers.keys():
            running = RequestedCopies(self.store, node)
            context = JobContext(self.store, node, None, monotonic=self.monotonic)
            self._copiers[node] = running, CatchingUp(context, running, 8)
        generation = None
        while generation != (generation := self.store.latest().generation):
            while next(self._rounds):
                self._applier.wait()
            for node in sorted(self.up):
                self._copy(node, *self._copiers[node])
        snapshot = self.store.latest()
        self._is_busy = (
            any(count for node, count in snapshot.owner_counts().items() if node not in self.up)
            or any(plan.is_active for plan in snapshot.plans())
            or any(
                running.find_all() or catching_up.failed.find_all() for running, catching_up in self._copiers.values()
            )
        )

    def _copy(self, node, running, catching_up):
        while command := catching_up.find_next():
            self.store.execute(command)
        for copy in running.find_all():
            fields = {"shard_id": copy.shard.id, "node_id": node, "attempt": copy.attempt}
            fails = node in self.full or copy.source not in self.up
            if not fails and not self._has_arrived(copy, node):
                continue
            self.store.execute(FailOwner(**fields, reason="no space left") if fails else FinishCopy(**fields))
            self.counts["failed copies" if fails else "copies"] += 1

    def _has_arrived(self, _copy, _node):
        """Whether the node has all bytes of a running copy. Here, copies take no time."""
        return True

    def count_keys(self):
        """The numbers of ledger entries and of all other keys. Compacts etcd first, as its auto-compaction would."""
        self.etcd.compact(self.etcd.revision - 1)
        absolute, deadline = self.store.keyspace.absolute, time.monotonic() + TIMEOUT
        ledger, total = (
            sum(len(page.kvs) for page in self.store.strategy.list(absolute(start), absolute(end), deadline=deadline))
            for start, end in (keys.LEDGER_RANGE, (b"a", b"z"))
        )
        return ledger, total - ledger
