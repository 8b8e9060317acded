"""One function for each trouble, which brings it about in a new cluster on a real etcd.

Most nodes here are only their records. Where the trouble is in what an agent notices, a real one runs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from etcdmeta import Job, MetaStore, admin
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.times import AgentTimes
from etcdmeta.commands.damage import CountStart, ReportDamage
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.commands.hold import ReportFiles
from etcdmeta.commands.job import PauseJob
from etcdmeta.commands.leftovers import ReportLeftovers
from etcdmeta.commands.node import SetNodeKind
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.query import CreateContinuousQuery
from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.commands.verification import ReportFinding
from etcdmeta.consensus.etcd import EtcdStrategy
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Refused, Unavailable
from etcdmeta.model.durations import DAY, HOUR, SECOND, Duration
from etcdmeta.model.entities import (
    JobReport,
    Liveness,
    NodeProblem,
    ShardOwner,
)
from etcdmeta.page import page_routes
from etcdmeta.placement import plan_decommission
from etcdmeta.records import keys
from etcdmeta.records.codec import SCHEMA_VERSION, encode_record
from etcdmeta.records.transaction import Delete, Put, Transaction
from etcdmeta.services.retention import RetentionService
from etcdmeta.store.ledger import encode_generation
from etcdmeta.testing.plugin import ClusterFactory
from etcdmeta.testing.proxy import Proxy
from etcdmeta.version import __version__
from tests.agent import certs
from tests.alerts.full_etcd import QUOTA_BYTES, fill_etcd
from tests.cli.conftest import Cli, CliResult
from tests.report.reported_sizes import report_sizes
from tests.store.worlds import new_deadline, require_schema, wait_until

TIMEOUT = 60.0
MIB = 1 << 20
_ALERT_TIMES = AgentTimes(lasting_problem=0.05, problem_look=0.05, job_takeover=0.0)


@dataclass
class Scene:
    """A cluster, and the place from which an operator looks at it.

    - ``endpoints``, ``cluster``: what the operator has typed.
    - ``monitor``: the agent without a node whose page and metrics the operator reads. It starts when it is needed.
    - ``is_cut_off``: no screen can get current data, so each waits for its whole ``timeout``.
    """

    etcd: Cluster
    cluster: str
    folder: Path
    monkeypatch: pytest.MonkeyPatch
    etcd_factory: ClusterFactory
    stack: ExitStack
    cli: Cli
    endpoints: str = ""
    any_version: bool = True
    is_cut_off: bool = False
    timeout: float = TIMEOUT
    store: MetaStore = field(init=False)
    _monitor: Agent | None = None

    def __post_init__(self) -> None:
        self._connect()

    def _connect(self) -> None:
        self.endpoints = ",".join(self.etcd.endpoints)
        self.store = self.stack.enter_context(MetaStore.open(self.endpoints, cluster=self.cluster, timeout=TIMEOUT))

    def run(self, *arguments: str, terminal: bool = False) -> CliResult:
        settings = {"ETCDMETA_ENDPOINTS": self.endpoints, "ETCDMETA_CLUSTER": self.cluster, "NO_COLOR": "1"}
        env = settings | {"ETCDMETA_TIMEOUT": f"{self.timeout * 1000:.0f}ms", "PAGER": ""}
        return self.cli(*arguments, env=env, terminal=terminal)

    def use_own_etcd(self, members: int, **options) -> None:
        self.etcd = self.etcd_factory(members, **options)
        self._connect()

    @property
    def monitor(self) -> Agent:
        return self._monitor or self.start_monitor()

    def start_monitor(self) -> Agent:
        self._monitor = self.start_agent(metrics_listen="127.0.0.1:0", services=())
        return self._monitor

    def start_agent(self, jobs=(), **options) -> Agent:
        is_agent = self.endpoints.startswith("agent://")
        addresses = tuple(self.endpoints.removeprefix("agent://").split(","))
        source = {"join": addresses, "delegate": True} if is_agent else {"endpoints": addresses}
        config = AgentConfig(cluster=self.cluster, listen="127.0.0.1:0", timeout=TIMEOUT, **source, **options)
        return self.stack.enter_context(Agent(config, routes=page_routes, jobs=jobs, times=_ALERT_TIMES))

    def start_node(self, services=("retention", "ledger"), **options) -> Agent:
        """A real one, which is the only node."""
        place = {"data_dir": self.folder / "db-1", "host": "db-1:8088"}
        agent = self.start_agent(services=services, ttl=TIMEOUT, **place, **options)
        self.store.wait_for(lambda snapshot: snapshot.liveness(1), TIMEOUT)
        return agent

    def wait_for_problem(self, kind: str) -> None:
        self.store.wait_for(lambda snapshot: kind in [each.kind for each in snapshot.liveness(1).problems], TIMEOUT)

    def create(self, nodes: int = 3, **policy) -> None:
        """Live nodes, and the database metrics. Its only shard is 1, and belongs to n1 and n2."""
        self._join(range(1, min(nodes, 2) + 1))
        self.store.create_database("metrics", replicas=2, shards_per_group=1, **policy)
        self.add_group()
        self._join(range(3, nodes + 1))

    def _join(self, numbers: range) -> None:
        for number in numbers:
            self.store.join_node(f"db-{number}:8088", bytes([number]) * 32)
            self.report(number)

    def add_group(self, days_ago: int = 0) -> int:
        """Returns its first shard."""
        return self.store.create_shard_group("metrics", "autogen", time.time_ns() - days_ago * DAY).shards[0].id

    def report(self, node_id: int, **fields) -> None:
        """Writes the liveness record of a node."""
        usual = {"instance": 1, "since": 1, "version": __version__, "schema_version": SCHEMA_VERSION}
        self.write(keys.liveness(node_id), encode_record(Liveness(node_id=node_id, **usual | fields)))

    def kill(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.write(keys.liveness(node_id), None)

    def write(self, key: bytes, value: bytes | None) -> None:
        absolute = self.store.keyspace.absolute
        writes = [Delete(absolute(key)) if value is None else Put(absolute(key), value)]
        if not keys.is_ephemeral(key):
            writes.append(Put(absolute(keys.GENERATION), encode_generation(1, [])))
        self.store.strategy.transact(Transaction((), tuple(writes)), deadline=new_deadline())
        self.store.internal.read_with_liveness(TIMEOUT)

    def set_owners(self, *owners: ShardOwner) -> None:
        """Those of shard 1, for states that no command leads to at once."""
        group = self.store.read_consistent().group_of_shard(1)
        changed = group.model_copy(update={"shards": (group.shards[0].model_copy(update={"owners": owners}),)})
        self.write(keys.group(group.database_id, group.policy_id, group.start, group.id), encode_record(changed))

    def miss_writes(self, reason: str) -> None:
        self.store.execute(SetGateUse(node_id=2, uses_gate=True))
        self.store.execute(MarkMissedWrites(node_id=2, marks=((1, 0, 1),), reason=reason))

    def add_endpoint(self) -> Proxy:
        """Returns a second way to the only member of etcd."""
        proxy = self.stack.enter_context(Proxy(self.etcd.endpoints[0]))
        self.endpoints += f",{proxy.address}"
        return proxy

    def change_status(self, endpoint: str, **fields) -> None:
        """Lets a member of etcd answer with these fields."""
        read = EtcdStrategy.status

        def status(strategy, asked, **options):
            found = read(strategy, asked, **options)
            return replace(found, **fields) if asked == endpoint else found

        self.monkeypatch.setattr(EtcdStrategy, "status", status)

    def cut_off(self, cause: Callable[[], object]) -> None:
        monitor = self.monitor
        cause()
        wait_until(lambda: monitor.store.freshness().problem, "the agent has noticed")
        self.is_cut_off, self.timeout = True, 0.5


def reporting(node_id: int, **fields) -> Callable[[Scene], None]:
    """Returns a provocation in which one of three nodes has these fields in its liveness record."""

    def provoke(scene: Scene) -> None:
        scene.create()
        scene.report(node_id, **fields)

    return provoke


# --- etcd


def restore_etcd(scene: Scene) -> None:
    scene.use_own_etcd(1)
    scene.create()
    scene.etcd.snapshot(scene.folder / "backup")
    scene.store.create_database("lost")
    monitor = scene.monitor
    scene.etcd.restore(scene.folder / "backup")
    wait_until(lambda: monitor.store.freshness().problem, "the agent has noticed")
    scene.store.wait_for(lambda snapshot: snapshot.cluster.announced_restore, TIMEOUT)


def accept_restore(scene: Scene) -> None:
    restore_etcd(scene)
    scene.store.accept_restore()
    scene.monitor.store.wait_for(lambda snapshot: not snapshot.has_unaccepted_restore, TIMEOUT)


def await_report(scene: Scene) -> None:
    scene.create()
    scene.store.execute_all([SetGateUse(node_id=3, uses_gate=True), ReportDoubts(node_id=3)])
    scene.store.accept_restore()
    scene.store.release_cluster()


def keep_unlisted_files(scene: Scene) -> None:
    scene.create()
    scene.store.accept_restore()
    scene.store.release_cluster()
    files = {"kept": (900,), "is_checked": True, "unlisted": ((0, "metrics", "autogen", 0, DAY, (900,)),)}
    epoch = scene.store.snapshot().position.epoch
    others = [ReportFiles(node_id=node_id, epoch=epoch, is_checked=True) for node_id in (1, 2)]
    scene.store.execute_all([*others, ReportFiles(node_id=3, epoch=epoch, **files)])


def kill_etcd(scene: Scene, members: int = 1) -> None:
    """`shard status` then asks the agent of the node, which it has remembered."""
    scene.use_own_etcd(members)
    scene.create()
    scene.report(1, agent_address=scene.monitor.address)
    scene.run("shard", "status")
    scene.cut_off(lambda: scene.etcd.kill(0))


def lose_majority(scene: Scene) -> None:
    kill_etcd(scene, members=2)
    wait_until(lambda: admin.health(scene.store, timeout=1).details.has_no_majority, "the other member has noticed")


def kill_one_member(scene: Scene) -> None:
    scene.use_own_etcd(3)
    scene.create()
    scene.start_monitor()
    scene.etcd.kill((scene.etcd.leader() + 1) % 3)


def let_member_lag(scene: Scene) -> None:
    scene.create()
    scene.change_status(scene.add_endpoint().address, revision=1)
    scene.change_status(scene.etcd.endpoints[0], revision=6_001)


def fill_up_etcd(scene: Scene) -> None:
    scene.use_own_etcd(1, quota_bytes=QUOTA_BYTES)
    scene.create()
    scene.start_monitor()
    fill_etcd(scene.etcd)
    # The alarm stays. Some releases report their quota, and the size would be a second trouble.
    scene.etcd.etcdctl("del", "filler")
    scene.etcd.etcdctl("compact", "--physical", str(scene.etcd.revision()))
    scene.etcd.etcdctl("defrag")


def mistype_cluster(scene: Scene) -> None:
    scene.create()
    scene.cluster += "x"


def damage_cluster_record(scene: Scene) -> None:
    scene.create()
    writes = [Put(scene.store.keyspace.absolute(keys.CLUSTER), b"\xff")]
    writes.append(Put(scene.store.keyspace.absolute(keys.GENERATION), encode_generation(1, [])))
    scene.cut_off(lambda: scene.store.strategy.transact(Transaction((), tuple(writes)), deadline=new_deadline()))


def cut_agent_off(scene: Scene) -> None:
    """The operator asks an agent, and so does the monitor."""
    scene.create()
    proxy = scene.stack.enter_context(Proxy(scene.etcd.endpoints[0]))
    scene.endpoints = proxy.address
    scene.endpoints = f"agent://{scene.start_agent(services=()).address}"
    scene.cut_off(proxy.cut)


def damage_record(scene: Scene) -> None:
    scene.create()
    scene.write(keys.database_info(7), b"\xff")


def let_etcd_grow(scene: Scene) -> None:
    scene.create()
    scene.change_status(scene.endpoints, db_size=90 * MIB, db_size_in_use=90 * MIB, quota=100 * MIB)


def never_compact(scene: Scene) -> None:
    scene.monkeypatch.setattr("etcdmeta.report.compaction.FIRST_COMPACTION_BY", 5)
    scene.use_own_etcd(1)
    scene.create()


def run_old_etcd(scene: Scene, version: str = "3.5.27") -> None:
    scene.create()
    scene.change_status(scene.endpoints, version=version)
    scene.any_version = False


def run_vulnerable_etcd(scene: Scene) -> None:
    run_old_etcd(scene, "3.5.36")


def hide_runs_of_jobs(scene: Scene) -> None:
    def refuse(*_):
        raise Unavailable("etcd did not answer")

    scene.create()
    scene.report(1, jobs=(JobReport(name="export", can_run=True),))
    scene.monkeypatch.setattr("etcdmeta.report.jobs.read_stored_jobs", refuse)


# --- Nodes


def stop_only_node(scene: Scene) -> None:
    scene.start_node().stop()
    scene.store.wait_for(lambda snapshot: not snapshot.is_live(1), TIMEOUT)


def kill_idle_node(scene: Scene) -> None:
    scene.create()
    scene.kill(3)


def isolate_node(scene: Scene) -> None:
    scene.create()
    for node_id in (1, 2):
        scene.report(node_id, problems=(NodeProblem(kind="unreachable", detail="db-3:8088", node_ids=(3,)),))


def restart_often(scene: Scene) -> None:
    scene.create()
    scene.report(3, interruptions=tuple(time.time_ns() - number * SECOND for number in (1, 2, 3)))


def use_certificate_of_one_day(scene: Scene) -> None:
    tls = certs.write(scene.folder / "tls", certs.Authority().server(days=1), None)
    scene.start_node(tls=tls)
    scene.store.wait_for(lambda snapshot: snapshot.liveness(1).certificate_end, TIMEOUT)


def run_no_services(scene: Scene) -> None:
    scene.start_node(services=())
    scene.wait_for_problem("no-services")


def break_retention(scene: Scene) -> None:
    def fail(*_):
        raise ZeroDivisionError

    scene.monkeypatch.setattr(RetentionService, "run", fail)
    scene.monkeypatch.setattr("etcdmeta.supervision._FIRST_PAUSE_SECONDS", 0.01)
    scene.start_node()
    scene.wait_for_problem("work-fails")


def refuse_retention(scene: Scene) -> None:
    """Unlike an unexpected error, this does not end the service's thread. Its first leader has no node to report it."""

    passes = []

    def refuse(*_):
        passes.append(1)
        raise Refused("no")

    scene.monkeypatch.setattr(RetentionService, "run", refuse)
    scene.monkeypatch.setattr("etcdmeta.services.runner.backoff_delay", lambda *_, **__: 0.01)
    scene.start_agent(services=("retention",), ttl=TIMEOUT)
    wait_until(lambda: len(passes) >= 3, "the first leader keeps failing", TIMEOUT)
    scene.start_node()
    scene.wait_for_problem("work-fails")


def leave_upgrade_unfinished(scene: Scene) -> None:
    scene.create()
    require_schema(scene.store, SCHEMA_VERSION - 1)


# --- Shards


def kill_both_owners(scene: Scene) -> None:
    scene.create()
    scene.kill(1, 2)


def kill_two_of_three(scene: Scene) -> None:
    scene.create()
    scene.store.alter_policy("metrics", "autogen", replicas=3)
    scene.store.finish_copy(1, 3, scene.store.begin_copy(1, 1, 3).last_attempt)
    scene.kill(1, 2)


def kill_one_owner(scene: Scene) -> None:
    scene.create()
    scene.kill(2)


def stop_owner_for_maintenance(scene: Scene) -> None:
    scene.create()
    scene.store.execute(StartMaintenance(node_id=2, duration=Duration(HOUR)))
    scene.kill(2)


def give_no_answer(scene: Scene) -> None:
    scene.create()
    scene.miss_writes("missed writes (no answer)")


def miss_writes(scene: Scene) -> None:
    scene.create()
    scene.miss_writes("missed writes")


def fail_copy(scene: Scene) -> None:
    scene.create()
    scene.store.fail_owner(1, 2, "checksum error")


def stall_copy(scene: Scene) -> None:
    scene.monkeypatch.setattr("etcdmeta.model.health.COPY_STALL_TIMEOUT", 0)
    fail_copy(scene)
    scene.store.begin_copy(1, 1, 2)


def lack_room_for_copy(scene: Scene) -> None:
    fail_copy(scene)
    scene.store.begin_copy(1, 1, 2)
    waiting = scene.store.snapshot().progress(1, 2).model_copy(update={"missing_bytes": MIB})
    scene.write(keys.progress(waiting.database_id, waiting.policy_id, 1, 2), encode_record(waiting))


def lack_nodes(scene: Scene) -> None:
    scene.create(nodes=1)


def raise_replicas(scene: Scene) -> None:
    scene.create()
    scene.store.alter_policy("metrics", "autogen", replicas=3)


def lower_replicas(scene: Scene) -> None:
    scene.create()
    scene.store.alter_policy("metrics", "autogen", replicas=1)


def damage_copy(scene: Scene) -> None:
    scene.create()
    scene.store.execute(SetGateUse(node_id=2, uses_gate=True))
    scene.store.execute(ReportDamage(shard_id=1, node_id=2, reason="a row has changed"))


def keep_removed_owner(scene: Scene) -> None:
    scene.create()
    scene.kill(3)
    scene.store.remove_node(3)
    scene.set_owners(*(ShardOwner(node_id=node_id) for node_id in (1, 2, 3)))


def withhold_rows(scene: Scene) -> None:
    scene.create()
    scene.store.execute(CountStart(node_id=1, starts=1))
    finding = {"shard_id": 1, "at": time.time_ns(), "lacking": 2, "withheld_rows": 1, "problem": "no checksum"}
    scene.store.execute(ReportFinding(node_id=1, epoch=scene.store.snapshot().position.epoch, **finding))


def block_hand_over(scene: Scene) -> None:
    scene.create()
    scene.store.finish_copy(1, 3, scene.store.begin_copy(1, 1, 3).last_attempt)
    scene.store.execute(CountStart(node_id=2, starts=1))
    scene.store.remove_owner(1, 2)
    files = {"shards": ((1,),), "delete_at": (None,), "problems": ("the file is damaged",), "grace": DAY}
    scene.store.execute(ReportLeftovers(node_id=2, epoch=scene.store.snapshot().position.epoch, **files))


def block_plan(scene: Scene) -> None:
    scene.create()
    scene.store.start_plan(scene.store.propose(plan_decommission(scene.store.snapshot(), [2])).id)
    scene.store.drain_node(3)


# --- Jobs and policies


def let_job_fail(scene: Scene) -> None:
    """It stops failing after 40 runs, so that all screens see the same number."""
    runs = []

    def export(run):
        runs.append(run)
        if len(runs) > 40:
            run.stopping.wait()
        raise ValueError("no such bucket")

    scene.monkeypatch.setattr("etcdmeta.services.runner.MAX_RETRY_DELAY_SECONDS", 0.001)
    scene.monkeypatch.setattr("etcdmeta.model.jobs._FIRST_PAUSE_AFTER_FAILURE", 0)
    scene.start_node(jobs=[Job("export", "1h", export)])
    wait_until(lambda: len(runs) > 40, "the job has failed 40 times")


def pause_job(scene: Scene) -> None:
    scene.create()
    scene.store.execute(PauseJob(name="export"))


def set_read_only(scene: Scene) -> None:
    scene.create()
    scene.store.set_read_only(True)


def keep_query_on_reference_nodes(scene: Scene) -> None:
    scene.create()
    scene.store.execute(CreateContinuousQuery(database="metrics", name="means", query="SELECT"))
    for node_id in (1, 2, 3):
        scene.store.execute(SetNodeKind(node_id=node_id, runs_no_queries=True))


def exceed_max_size_twice(scene: Scene) -> None:
    scene.create(group_duration="1d", max_size="1GiB")
    shard_ids = [1, *(scene.add_group(days) for days in range(1, 8))]
    _report_size(scene, dict.fromkeys(shard_ids, 400 * MIB))


def shorten_duration(scene: Scene) -> None:
    scene.create(group_duration="1d")
    for days in range(5, 17):
        scene.add_group(days)
    scene.store.alter_policy("metrics", "autogen", duration="2d")


def keep_expired_group(scene: Scene) -> None:
    """As if retention hung, or failed in an agent that has no node to report it."""
    scene.create(group_duration="1d")
    scene.add_group(5)
    scene.store.alter_policy("metrics", "autogen", duration="2d")


def backfill(scene: Scene) -> None:
    scene.create(group_duration="7d", shard_size="100MiB")
    _report_size(scene, {1: MIB, scene.add_group(days_ago=70): 700 * MIB})


def _report_size(scene: Scene, sizes: dict[int, int]) -> None:
    for node in scene.store.snapshot().nodes():
        owned = [shard.id for _, shard, _ in scene.store.snapshot().shards_of(node.id)]
        report_sizes(scene.store, node.id, {shard_id: sizes[shard_id] for shard_id in owned})


def move_to_missing_nodes(scene: Scene) -> None:
    scene.create(group_duration="1d")
    scene.add_group(days_ago=10)
    scene.store.alter_policy("metrics", "autogen", move_after="2d", move_to="disk=cheap")


def move_old_shards(scene: Scene) -> None:
    move_to_missing_nodes(scene)
    spare = {1, 2, 3} - {owner.node_id for owner in scene.store.snapshot().shard(2).owners}
    for node_id in (*spare, scene.store.snapshot().shard(2).owners[0].node_id):
        scene.store.label_node(node_id, {"disk": "cheap"})


def select_missing_nodes(scene: Scene) -> None:
    scene.create(node_selector="disk=fast")
