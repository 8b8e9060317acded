"""`Campaign`: the run of one seed. A cluster starts, suffers faults, and must then become healthy by itself."""

import gc
import itertools
import math
import random
import time
from functools import partial
from unittest.mock import patch

from etcdmeta import MetaStore
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS
from etcdmeta.model.cluster_size import MAX_NODES_OF_SMALL_CLUSTER, ClusterSize
from etcdmeta.node.data import column_digests, pages
from etcdmeta.node.repair import fetching
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.times import NodeTimes
from etcdmeta.report.trouble_kinds import TroubleKind
from tests.points_campaign.checker import find_unsettled
from tests.points_campaign.clients import DATABASE, Outcome
from tests.points_campaign.node import wrap
from tests.points_campaign.questions import Count, Selection
from tests.points_campaign.stage import Finding, Stage
from tests.rigs.whole_files import use_whole_files
from tests.simulation.breakpoints import Breakpoints
from tests.simulation.checker import Checker
from tests.simulation.checks.deletions import DeletionChecks
from tests.simulation.checks.gate import GateChecks
from tests.simulation.checks.owners import OwnerChecks
from tests.simulation.checks.pushes import PushChecks
from tests.simulation.checks.removals import RemovalChecks
from tests.simulation.checks.tombstones import observe_tombstones
from tests.simulation.checks.whole_files import FileChecks
from tests.simulation.clients import Client
from tests.simulation.cluster import Cluster
from tests.simulation.damage import Damage
from tests.simulation.digests import QUIET_SECONDS, use_small_windows
from tests.simulation.events import make_events
from tests.simulation.faults import Faults
from tests.simulation.invariants import find_unfinished
from tests.simulation.lasting_faults import ask_health
from tests.simulation.listings import GROUP_DURATION, Listing
from tests.simulation.load import Load
from tests.simulation.moments import Moments
from tests.simulation.nodes import Node, connect
from tests.simulation.operator import Operator
from tests.simulation.races import RACES
from tests.simulation.scene import Tools
from tests.simulation.small_deletions import SmallDeletions
from tests.simulation.themes import LANES, PLAYED_ONCE, THEMES, choose_lanes, choose_theme, is_turn_of_large_cluster
from tests.simulation.trace import EVENT, Trace
from tests.simulation.world.etcd import Etcd, EtcdClient
from tests.simulation.world.network import LinkFault, Network
from tests.simulation.world.scheduler import Machine, Process, scheduler
from tests.simulation.world.storage import ColumnsOnDisk, RowsOnDisk
from tests.simulation.world.threads import spawn
from tests.simulation.world.whole_files import FilesOnDisk

_SHORT_TIMES = {
    "first_retry": 0.1,
    "longest_retry": 1.0,
    "longest_commit_pause": 1.0,
    "settle": 0.5,
    "hang": 1.0,
    "refusal": 2.0,
    "disk_probe": 3.0,
    "failing_writes": 1.0,
    "first_trial_pause": 2.0,
    "longest_trial_pause": 10.0,
    "progress": 0.5,
    "file_search": 3.0,
    "raise_start_count": 3.0,
    "size_period": 3.0,
    "lasting_problem": 4.0,
    "problem_look": 2.0,
}
"""Most seeds have these, so that an owner can be marked and return many times in one run."""
_LARGE_SIZES = (21, 50, 1000, 1000)
_PATIENCE_SECONDS = 300.0
_SHORT_PATIENCE_SECONDS = 100.0
_CENSUS_SECONDS = 10.0


class Campaign:
    """``options``: those of the command line. The seed chooses what they leave open."""

    def __init__(self, seed, options):
        self._seed, self._seconds = seed, options.seconds
        self._dice = dice = random.Random(f"{seed} cluster")
        random.seed(f"{seed} nodes")
        scheduler.dice.seed(f"{seed} scheduler")
        scheduler.late_share = dice.choice((0, 0.01, 0.1))
        theme = choose_theme(seed)
        chosen = choose_lanes(theme, dice)
        self._lanes = [name for name in LANES if name in (chosen if options.only is None else options.only)]
        self._has_short_times = dice.random() < 0.85 or theme in RACES  # Each race waits for the one before.
        times = _SHORT_TIMES if self._has_short_times else {}
        self._options = {
            "ttl": 4.0 if self._has_short_times else 10.0,
            "grace": THEMES[theme].grace or dice.choice((1, 1, 3, DEFAULT_GRACE_SECONDS)),
            "verify_every": dice.choice((20, DEFAULT_VERIFY_EVERY_SECONDS, DEFAULT_VERIFY_EVERY_SECONDS)),
            "times": NodeTimes(quiet_window=dice.choice(QUIET_SECONDS), **times),
        }
        self._replicas = dice.choice((2, 2, 3))
        # Only with more than five nodes does a large cluster have some that leave the reports to others.
        count = dice.choice((5, 6, 7)) if dice.random() < 0.08 else self._replicas + 1
        size = dice.choice(_LARGE_SIZES) if count > 5 or is_turn_of_large_cluster(seed) else None
        self._size = options.size or size
        node_ids = range(1, 1 + (options.nodes or count))
        storages = [dice.choice((RowsOnDisk, ColumnsOnDisk)) for _ in node_ids]
        storages = _add_whole_files(storages, self._lanes, self._make_dice("files"))
        self._nodes = [Node(each, storage, **self._options) for each, storage in zip(node_ids, storages, strict=True)]
        self._clients = [Client(node) for node in self._nodes]
        self._etcd = Etcd(Network())
        self.trace = Trace()
        self._etcd.observers.append(self.trace.note_changes)
        self._cluster = Cluster(self._etcd, self._nodes)
        self.checker = Checker(self._cluster, self.trace)
        patience = _SHORT_PATIENCE_SECONDS if self._has_short_times else _PATIENCE_SECONDS
        self.stage = Stage(None, self._nodes, self.checker, partial(self.trace.note, EVENT), patience)
        self._moments = Moments(self._cluster, THEMES[theme].moments.split())
        self._load = Load(self.stage, self._clients, self._replicas)
        self._removals, self._pushes = RemovalChecks(self._cluster), PushChecks(self._cluster)
        self._operator = Operator(self.stage, self._cluster, self._pushes)
        GateChecks(self._cluster, self._moments)
        OwnerChecks(self._cluster)
        DeletionChecks(self._cluster, self.stage)
        FileChecks(self._cluster, self.checker.figures)
        observe_tombstones()

    def run(self):
        """Returns at the end, or at the first finding."""
        connect(self._nodes, self._etcd)
        main = spawn("main", self._report_findings, self._play, process=Process(Machine("admin")))
        scheduler.run_until_end_of(main.fiber)

    def _play(self):
        stage = self.stage
        self._start_cluster()
        # A steady writer would often take the place of the request that a race is about.
        spawn("writers", self._load.keep_writing, 4 if RACES.keys() & self._lanes else 1, self._make_dice("writers"))
        spawn("operator", self._operator.keep_repairing, self._make_dice("operator"))
        spawn("census", self._keep_checking_disks)
        spawn("garbage", _keep_collecting_garbage)
        # Faults can follow each other without a gap, so nothing is due while they last.
        stage.impatient_from = math.inf
        events = make_events(self._make_tools(), self._clients, self._moments.aim, self._lanes)
        lanes = [spawn(name, self._report_findings, self._run_lane, name, events[name]) for name in self._lanes]
        time.sleep(self._seconds)
        for lane in lanes:
            if lane.name in PLAYED_ONCE:
                lane.join()
        stage.note("the faults end, and those that were about to begin last no time")
        stage.impatient_from = time.monotonic()
        stage.stopping.set()
        self._wait_until_healthy(lanes)
        self.checker.check_disks()

    def _start_cluster(self):
        dice, stage = self._dice, self.stage
        replicas = self._replicas
        # With small pages, the few rows of a run take several steps to read or copy, as a real shard's do.
        page_rows = dice.choice((16, 16, pages.PAGE_ROWS))
        for module in (fetching, column_digests):
            patch.object(module, "RANGE_ROWS", min(module.RANGE_ROWS, page_rows // 4)).start()
        patch.object(pages, "PAGE_ROWS", page_rows).start()
        use_small_windows(self.checker.figures)
        use_whole_files()
        if dice.random() < 0.2:
            stage.note("damaged copies are salvaged, even if they could be discarded")
            wrap(RowHealing, "_is_replaceable", _compare_and_keep)
        stage.note(f"{len(self._nodes)} nodes, {replicas} replicas, pages of {page_rows} rows")
        stage.note("a grace period of {grace:g} s, verification within {verify_every:g} s".format(**self._options))
        stage.note(f"{'short' if self._has_short_times else 'default'} times; events: {' '.join(self._lanes)}")
        if self._size:
            stage.note(f"the nodes follow the rules of a cluster of {self._size}")
            patch.object(ClusterSize, "nodes", self._size).start()
            self.checker.figures["large clusters"] += self._size > MAX_NODES_OF_SMALL_CLUSTER
        stage.store = MetaStore(EtcdClient(self._etcd), actor="operator")
        stage.store.init_cluster()
        for node in self._nodes:
            node.disk.usual_seconds = node.disk.seconds = dice.choice((0.004, 0.004, 0.04))
            node.start()
            stage.wait_until(lambda node=node: node.is_ready, f"node {node.id} is not ready")
            assert node.program.node_id == node.id
            self.trace.note(node.name, f"its storage is {type(node.storage).__name__}")
        stage.store.create_database(DATABASE, replicas=replicas, group_duration=GROUP_DURATION)
        self._load.fill_shards(dice)
        time.sleep(3 * self._options["times"].quiet_window)  # The nodes save the digests of these rows.
        # A distant etcd widens each gap between a decision and its commit, and costs no further steps.
        distance = LinkFault(delay=dice.choice((0, 0.03, 0.1)))
        for node in self._nodes:
            for link in itertools.permutations((node, self._etcd.machine)):
                self._etcd.network.faults[link].append(distance)

    def _make_tools(self):
        stage, cluster, operator = self.stage, self._cluster, self._operator
        faults = Faults(stage, self._etcd, self._moments.aim, self._load)
        damage = Damage(stage, cluster, operator, faults.start, self._dice)
        deletions = SmallDeletions(stage, cluster, self._clients)
        return Tools(stage, cluster, Breakpoints(), self._load, deletions, faults, damage, operator)

    def _run_lane(self, name, event):
        dice = self._make_dice(name)
        if name in PLAYED_ONCE:
            event(dice)
            return
        while not self.stage.stopping.wait(dice.uniform(0, LANES[name])):
            event(dice)

    def _make_dice(self, name):
        return random.Random(f"{self._seed} {name}")

    def _report_findings(self, work, *arguments):
        try:
            work(*arguments)
        except Finding as finding:
            self.checker.findings.append(str(finding))

    def _keep_checking_disks(self):
        while True:
            time.sleep(_CENSUS_SECONDS)
            self.checker.check_disks()

    # --- After the faults

    def _wait_until_healthy(self, lanes):
        deadline = time.monotonic() + self.stage.patience
        while reasons := self._find_unhealthy(lanes):
            if time.monotonic() > deadline:
                raise Finding(f"not healthy {self.stage.patience:g} s after the faults: {'; '.join(reasons)}")
            time.sleep(self._dice.uniform(1, 3))  # At a fixed pace, each look could meet a write.
        self.stage.note("the cluster is healthy")

    def _find_unhealthy(self, lanes):
        reasons = find_unsettled(self._etcd.snapshot)
        reasons += [f"the lane {lane.name} still waits" for lane in lanes if lane.is_alive()]
        reasons += [f"shard {injury.shard_id} has not healed" for injury in self.checker.list_open_injuries()]
        reasons += [*self._pushes.find_overdue().values(), *self._removals.find_unlisted()]
        reasons += [reason for node in self._nodes for reason in find_unfinished(node)]
        return reasons or self.checker.find_remains() or self._ask_health_and_clients()

    def _ask_health_and_clients(self):
        """A report of failing requests ends soon only if others succeed, so it does not keep the clients away."""
        troubles = ask_health(self.stage.store)
        reasons = [f"health says: {trouble.words}" for trouble in troubles]
        if all(trouble.kind in (TroubleKind.NODE_PROBLEM, TroubleKind.REQUESTS_FAIL) for trouble in troubles):
            reasons += self._find_refusing_clients()
        return reasons

    def _find_refusing_clients(self):
        reasons = []
        for client in self._clients:
            if not self._load.write_through(client, self._dice):
                reasons.append(f"{client.name} refuses a write")
            questions = (
                partial(self.checker.check_count, client, Count()),
                partial(self.checker.check_listing, client, Listing()),
                partial(self.checker.check_edge, client, Selection(), "last"),
            )
            answers = self.checker.check_read(client), questions[client.node.id % len(questions)]()
            reasons += [f"{client.name} cannot read: {each.text}" for each in answers if each.outcome is not Outcome.OK]
        return reasons


async def _compare_and_keep(is_replaceable, healing, shard_id):
    """A salvage is always allowed. Beside an intact owner it is so rare that no fault would ever meet one."""
    await is_replaceable(healing, shard_id)
    return False


def _keep_collecting_garbage():
    """Finalizers run code. So their time must not depend on how many objects Python happens to have allocated."""
    while True:
        time.sleep(10)
        gc.collect(generation=1)


def _add_whole_files(storages, lanes, dice):
    """Files travel only between two nodes that have them. So a seed has them on most nodes, or on none."""
    if "file-races" in lanes:
        share = dice.choice((1, 1, 0.8))
    else:
        share = dice.choice((0, 0.7))
    return [FilesOnDisk if dice.random() < share else storage for storage in storages]
