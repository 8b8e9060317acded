"""In each state of a cluster, commands with a verdict exit as in the releases. ``scripts/compat`` runs this file."""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from etcdmeta import MetaStore
from etcdmeta.commands.damage import ReportDamage
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.model.durations import HOUR
from etcdmeta.model.entities import (
    ClockReport,
    DiskUsage,
    Liveness,
    NodeLoad,
    NodeProblem,
    OtherEtcdReport,
    StorageProblem,
)
from etcdmeta.placement import plan_decommission
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store.ledger import encode_generation
from tests.compat.versions import NEWEST, SECONDS, V0_2
from tests.store.worlds import new_deadline


class TwoNodes:
    """Both own shard 1. Their records are written directly, because agents would need minutes to reach some states."""

    def __init__(self, store):
        self.store = store
        self.now = time.time_ns()
        self.reports = {1: {}, 2: {}}
        """The fields of the liveness record of each node that has one."""
        for number in self.reports:
            store.join_node(f"db-{number}:8088", bytes([number]) * 32)
            store.execute(SetGateUse(node_id=number, uses_gate=True))
        store.create_database("d", replicas=2)
        store.create_shard_group("d", "autogen", self.now)
        nodes = store.snapshot().nodes()
        aged = {"joined_at": self.now - HOUR, "reports_liveness": True}
        self.commit({keys.node(node.id): encode_record(node.model_copy(update=aged)) for node in nodes})

    def commit(self, records):
        self._put(records | {keys.GENERATION: encode_generation(1, [])})

    def report(self, node_id, **fields):
        self.reports[node_id] = fields

    def publish_reports(self):
        common = {"instance": 1, "since": self.now - HOUR}
        records = [Liveness(node_id=node_id, **common, **fields) for node_id, fields in self.reports.items()]
        self._put({keys.liveness(record.node_id): encode_record(record) for record in records})

    def _put(self, records):
        puts = tuple(Put(self.store.keyspace.absolute(key), value) for key, value in records.items())
        if puts:
            self.store.strategy.transact(Transaction((), puts), deadline=new_deadline())
        self.store.read_consistent()


def stop_for_maintenance(cluster):
    cluster.store.execute(StartMaintenance(node_id=2, duration="1h", reason="new kernel"))
    del cluster.reports[2]


def damage(*node_ids):
    return lambda c: [c.store.execute(ReportDamage(shard_id=1, node_id=n, reason="changed")) for n in node_ids]


def fail(*node_ids):
    return lambda c: [c.store.fail_owner(1, node_id, "disk lost", force=True) for node_id in node_ids]


def report_storage(kind, *node_ids):
    return lambda c: [c.report(n, storage_problems=(StorageProblem(kind=kind, since=c.now),)) for n in node_ids]


WARNINGS = ("unreachable", "check-hangs", "work-fails", "versions-ahead", "no-services", "of-a-later-release")


def report_problems(*kinds):
    problems = tuple(NodeProblem(kind=kind, fails_clients=kind == "writes-fail") for kind in kinds)
    return lambda c: c.report(2, problems=problems)


def start_plan(cluster):
    store = cluster.store
    store.add_node("db-3:8088")
    store.start_plan(store.propose(plan_decommission(store.snapshot(), [2])).id)


class State(NamedTuple):
    """``lenient``, ``strict``: the exit codes of ``health``. They show that ``reach`` gives the state that is meant."""

    reach: Callable[[TwoNodes], object]
    lenient: int
    strict: int


STATES = {
    "healthy": State(lambda _: None, 0, 0),
    "read-only": State(lambda c: c.store.set_read_only(True), 0, 0),
    "in-maintenance": State(stop_for_maintenance, 0, 0),
    "three-replicas": State(lambda c: c.store.alter_policy("d", "autogen", replicas=3), 0, 10),
    "missing-copy": State(lambda c: c.store.remove_owner(1, 2, force=True, reason="test"), 0, 10),
    "failed-copy": State(fail(2), 0, 10),
    "damaged-copy": State(damage(2), 0, 10),
    "catching-up": State(lambda c: c.store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason="x")), 0, 10),
    "running-plan": State(start_plan, 0, 0),
    "wrong-clock": State(lambda c: c.report(2, clock_report=ClockReport(offset=HOUR, is_corrected=True)), 0, 0),
    "two-etcds": State(lambda c: c.report(2, other_etcd=OtherEtcdReport(node_ids=(9,))), 0, 0),
    "high-watermark": State(lambda c: c.report(2, disk=DiskUsage(used_bytes=95, free_bytes=5)), 0, 10),
    "full-disk": State(report_storage("full", 2), 0, 10),
    "unwritable-disk": State(report_storage("unwritable", 2), 0, 10),
    "one-report": State(lambda c: c.report(2, problems=(NodeProblem(kind="unreachable", node_ids=(1,)),)), 0, 0),
    "missing-disk": State(report_storage("missing", 2), 0, 10),
    "hanging-storage": State(report_storage("hangs", 2), 0, 10),
    "all-storage-hangs": State(report_storage("hangs", 1, 2), 10, 10),
    "all-copies-damaged": State(damage(2, 1), 10, 10),
    "all-copies-failed": State(fail(2, 1), 10, 10),
    "node-down": State(lambda c: c.reports.pop(2), 10, 10),
    "database-down": State(lambda c: c.report(2, database_problem="refused", database_down_since=c.now), 10, 10),
    "flapping": State(lambda c: c.report(2, interruptions=(c.now,) * 5), 10, 10),
    "held": State(lambda c: c.store.accept_restore(), 10, 10),
    "quarantined": State(lambda c: c.commit({keys.node(9): b"\xff"}), 10, 10),
    "all-nodes-down": State(lambda c: c.reports.clear(), 11, 11),
    "all-down-no-shards": State(lambda c: (c.store.drop_database("d"), c.reports.clear()), 11, 11),
    "busy": State(lambda c: c.report(2, load=NodeLoad(refused_fraction=0.87)), 0, 0),
    "warnings-of-a-node": State(report_problems(*WARNINGS), 0, 0),
    "failing-writes": State(report_problems("unreachable", "writes-fail"), 0, 10),
}
UNSEEN_BY_0_2 = ("all-storage-hangs", "all-copies-damaged")
"""That release counts an unavailable shard, but cannot read the fields that say so here. Its verdict is wrong."""
WITH_LENIENT = ("health", "check --any-version")
OTHER_VERDICTS = ("shard status", "shard explain 1", "node list --exit-code", "node ok-to-stop n1")


def test_exit_codes_in_each_state(new, check_out):
    for name, state in STATES.items():
        with MetaStore.open(new.endpoints, cluster=f"{new.cluster}-{name}", timeout=SECONDS) as store:
            cluster = TwoNodes(store)
            state.reach(cluster)
            cluster.publish_reports()

    def run(version, commands, flag=""):
        cases = [(name, command) for name in [*STATES, "no-cluster"] for command in commands]
        lines = [f"{command} {flag} --timeout {SECONDS}s --cluster {new.cluster}-{name}" for name, command in cases]
        return {case: result.code for case, result in zip(cases, version.run(*lines, check=False), strict=True)}

    commands = (*WITH_LENIENT, *OTHER_VERDICTS)
    strict, lenient = run(new, commands), run(new, WITH_LENIENT, "--lenient")
    assert strict == run(replace(new, path=check_out(NEWEST)), commands)
    corrected = {(name, command): strict[name, command] for name in UNSEEN_BY_0_2 for command in WITH_LENIENT}
    assert lenient == run(replace(new, path=check_out(V0_2)), WITH_LENIENT) | corrected
    found = {name: (lenient[name, "health"], strict[name, "health"]) for name in STATES}
    assert found == {name: (state.lenient, state.strict) for name, state in STATES.items()}
