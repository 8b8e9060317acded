"""`Campaign`: the run of one seed. A cluster starts, suffers faults, and must then become healthy by itself."""

import gc
import itertools
import math
import random
import time
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from etcdmeta import MetaStore
from etcdmeta.copies.copying import DEFAULT_GRACE_SECONDS
from etcdmeta.copies.verifying import DEFAULT_VERIFY_EVERY_SECONDS
from etcdmeta.model.cluster_size import MAX_NODES_OF_SMALL_CLUSTER, ClusterSize
from etcdmeta.model.durations import SECOND
from etcdmeta.node.data import column_digests, pages
from etcdmeta.node.data.stamps import BOUND_LEAD
from etcdmeta.node.repair import fetching
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.times import NodeTimes
from etcdmeta.replication import gate_doubts, write_notes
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
from tests.simulation.checks.doubt import DoubtChecks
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
from tests.simulation.nodes import Node, connect, turn_off_pushes
from tests.simulation.operator import Operator
from tests.simulation.races import RACES
from tests.simulation.scene import Tools
from tests.simulation.small_deletions import SmallDeletions
from tests.simulation.themes import (
    CLOCK,
    HALF_WORKING,
    LANES,
    LAST_COPY,
    LOST_MACHINE,
    NEED_PUSHES,
    PLAYED_ONCE,
    RESTORE,
    THEMES,
    allows_any_size,
    choose_lanes,
    choose_theme,
    is_turn_of_defaults,
    is_turn_of_large_cluster,
)
from tests.simulation.trace import EVENT, Trace
from tests.simulation.world.etcd import Etcd, EtcdClient
from tests.simulation.world.network import LinkFault, Network
from tests.simulation.world.scheduler import Machine, Process, scheduler
from tests.simulation.world.storage import ColumnsOnDisk, RowsOnDisk
from tests.simulation.world.threads import spawn
from tests.simulation.world.whole_files import FilesOnDisk
from tests.simulation.wrong_clocks import MAX_JUMP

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
DEFAULTS = ("default", "late")
"""With these, the database names no replicas, and most requests no ``min_copies``."""
_LARGE_SIZES = (21, 50, 1000, 1000)
_MOVING_LANES = {"move", "burst", "old-image", LAST_COPY, RESTORE, *RACES}
_PATIENCE_SECONDS = 300.0
_SHORT_PATIENCE_SECONDS = 100.0
_CENSUS_SECONDS = 10.0
_SMALL_MARGIN_SECONDS = 11.0
"""It exceeds the timeout of a write."""
_COOLING_SECONDS = 15.0
"""After this time, the first rows are too old for that margin, and the nodes have renewed the time of their disks."""


class Campaign:
    """``options``: those of the command line. The seed chooses what they leave open."""

    _CHECKER = Checker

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
        times = times | _choose_doubt_times(self._lanes, self._make_dice("doubts"))
        self._options = {
            "ttl": 4.0 if self._has_short_times else 10.0,
            "grace": THEMES[theme].grace or dice.choice((1, 1, 3, DEFAULT_GRACE_SECONDS)),
            "verify_every": dice.choice((20, DEFAULT_VERIFY_EVERY_SECONDS, DEFAULT_VERIFY_EVERY_SECONDS)),
            "times": NodeTimes(quiet_window=dice.choice(QUIET_SECONDS), **times),
        }
        choose = _choose_any_cluster if allows_any_size(self._lanes) else _choose_usual_cluster
        self._replicas, count = choose(seed, self._lanes, options, dice)
        copies = min(_count_copies(self._replicas), options.nodes or count)
        size = dice.choice(_LARGE_SIZES) if count > 5 or is_turn_of_large_cluster(seed) else None
        self._size = options.size or (size if count > 2 else None)  # Such a cluster trusts no lone clock.
        node_ids = range(1, 1 + (options.nodes or count))
        storages = [dice.choice((RowsOnDisk, ColumnsOnDisk)) for _ in node_ids]
        storages = _add_whole_files(storages, self._lanes, self._make_dice("files"))
        self._nodes = [Node(each, storage, **self._options) for each, storage in zip(node_ids, storages, strict=True)]
        if {LAST_COPY, RESTORE}.intersection(self._lanes) and not NEED_PUSHES.intersection(self._lanes):
            turn_off_pushes(self._nodes, self._make_dice("pushes"))
        self._clients = [Client(node) for node in self._nodes]
        self._etcd = Etcd(Network())
        self.trace = Trace()
        self._etcd.observers.append(self.trace.note_changes)
        self._cluster = Cluster(self._etcd, self._nodes)
        self.checker = self._CHECKER(self._cluster, self.trace, None if self._replicas in DEFAULTS else 1)
        patience = _SHORT_PATIENCE_SECONDS if self._has_short_times else _PATIENCE_SECONDS
        self.stage = Stage(None, self._nodes, self.checker, partial(self.trace.note, EVENT), patience)
        self.stage.find_last_lead = self._find_last_lead
        self._moments = Moments(self._cluster, THEMES[theme].moments.split())
        self._load = Load(self.stage, self._clients, copies)
        self._install_checks()
        FileChecks(self._cluster, self.checker.figures)
        observe_tombstones()

    def _install_checks(self):
        """These judge by etcd's history."""
        self._removals, self._pushes = RemovalChecks(self._cluster), PushChecks(self._cluster)
        self._operator = Operator(self.stage, self._cluster, self._pushes)
        GateChecks(self._cluster, self._moments)
        OwnerChecks(self._cluster)
        DoubtChecks(self._cluster, self.checker)
        DeletionChecks(self._cluster)

    def run(self):
        """Returns at the end, or at the first finding."""
        connect(self._cluster.nodes.values(), self._etcd)
        main = spawn("main", self._report_findings, self._play, process=Process(Machine("admin")))
        scheduler.run_until_end_of(main.fiber)

    def _play(self):
        stage = self.stage
        self._start_cluster()
        # A steady writer would often take the place of the request that a race is about.
        spawn("writers", self._load.keep_writing, 4 if RACES.keys() & self._lanes else 1, self._make_dice("writers"))
        self._start_watchers()
        spawn("garbage", _keep_collecting_garbage)
        # Faults can follow each other without a gap, so nothing is due while they last.
        stage.impatient_from = math.inf
        events = self._make_events(self._make_tools())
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

    def _start_watchers(self):
        spawn("operator", self._operator.keep_repairing, self._make_dice("operator"))
        spawn("census", self._keep_checking_disks)

    def _make_events(self, tools):
        return make_events(tools, self._clients, self._moments.aim, self._lanes)

    def _start_cluster(self):
        dice, stage = self._dice, self.stage
        # With small pages, the few rows of a run take several steps to read or copy, as a real shard's do.
        page_rows = dice.choice((16, 16, pages.PAGE_ROWS))
        for module in (fetching, column_digests):
            patch.object(module, "RANGE_ROWS", min(module.RANGE_ROWS, page_rows // 4)).start()
        patch.object(pages, "PAGE_ROWS", page_rows).start()
        use_small_windows(self.checker.figures)
        use_whole_files()
        has_cold_shards = self._options["times"].clock_margin == _SMALL_MARGIN_SECONDS
        if has_cold_shards:
            for module in (gate_doubts, write_notes):
                patch.object(module, "NOTE_SPAN", SECOND).start()
        if dice.random() < 0.2:
            stage.note("damaged copies are salvaged, even if they could be discarded")
            wrap(RowHealing, "_is_replaceable", _compare_and_keep)
        stage.note(f"{len(self._nodes)} nodes, replicas: {self._replicas}, pages of {page_rows} rows")
        stage.note("a grace period of {grace:g} s, verification within {verify_every:g} s".format(**self._options))
        stage.note(f"{'short' if self._has_short_times else 'default'} times; events: {' '.join(self._lanes)}")
        if self._size:
            stage.note(f"the nodes follow the rules of a cluster of {self._size}")
            patch.object(ClusterSize, "nodes", self._size).start()
            self.checker.figures["large clusters"] += self._size > MAX_NODES_OF_SMALL_CLUSTER
        stage.store = MetaStore(EtcdClient(self._etcd), actor="operator")
        stage.store.init_cluster()
        early = dice.choice((1, 1, 2)) if self._replicas == "late" else len(self._nodes)
        self._start_nodes(self._nodes[:early])
        self.checker.figures["without pushes"] += not all(node.can_push for node in self._nodes)
        self.checker.figures["defaults"] += self._replicas in DEFAULTS
        named = {} if self._replicas in DEFAULTS else {"replicas": int(self._replicas)}
        stage.store.create_database(DATABASE, group_duration=GROUP_DURATION, **named)
        self._load.fill_shards(dice)
        time.sleep(3 * self._options["times"].quiet_window)  # The nodes save the digests of these rows.
        if has_cold_shards and self._replicas != "late":
            time.sleep(_COOLING_SECONDS)
        self._start_nodes(self._nodes[early:])
        if self._replicas == "late":
            self._wait_for_further_copies(self._nodes[early:])
        # A distant etcd widens each gap between a decision and its commit, and costs no further steps.
        distance = LinkFault(delay=dice.choice((0, 0.03, 0.1)))
        for node in self._nodes:
            for link in itertools.permutations((node, self._etcd.machine)):
                self._etcd.network.faults[link].append(distance)

    def _start_nodes(self, nodes):
        for node in nodes:
            node.disk.usual_seconds = node.disk.seconds = self._dice.choice((0.004, 0.004, 0.04))
            node.start()
            self.stage.wait_until(lambda node=node: node.is_ready, f"node {node.id} is not ready")
            assert node.program.node_id == node.id
            pushes = "" if node.can_push else ", and it cannot push"
            self.trace.note(node.name, f"its storage is {type(node.storage).__name__}{pushes}")

    def _wait_for_further_copies(self, new_nodes):
        """Most faults begin together with the first of them. Some lanes need all three copies."""
        cluster = self._cluster
        if {HALF_WORKING, LAST_COPY, LOST_MACHINE, RESTORE, *RACES}.intersection(self._lanes):
            self.stage.wait_until(lambda: not self._find_too_few_copies(), "the shards lack their further copies")
        else:
            # The copies may have ended while the last of many nodes was starting.
            self.stage.wait_until(
                lambda: cluster.find_moving_shards() or not self._find_too_few_copies(), "no further copy is planned"
            )
            spawn("further copies", self._prolong_further_copies, new_nodes, self._make_dice("further copies"))

    def _prolong_further_copies(self, new_nodes, dice):
        """A copy of so few rows would otherwise end before any write or fault meets it."""
        copies = [node.copy(shard.id) for node in new_nodes for shard in self._cluster.list_shards()]
        with ExitStack() as delays:
            for copy in copies:
                delays.enter_context(copy.node.disk.delaying(copy.shard_id, dice.choice((0.3, 1))))
            for _ in range(16):
                spawn("writer", self._load.write_beside, dice.choice(copies), dice)
                time.sleep(0.5)

    def _find_too_few_copies(self):
        """It does not trust the stored number of a policy that names none."""
        cluster = self._cluster
        wanted = min(3, sum(node.takes_shards for node in cluster.snapshot.nodes()))
        shards = cluster.list_shards() if self._replicas in DEFAULTS else ()
        return [
            f"shard {each.id} has fewer than {wanted} copies"
            for each in shards
            if cluster.count_complete(each) < wanted
        ]

    def _make_tools(self):
        stage, cluster, operator = self.stage, self._cluster, self._operator
        faults = Faults(stage, self._etcd, self._moments.aim, self._load)
        damage = Damage(stage, cluster, operator, self._dice)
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

    def _find_last_lead(self):
        """A shard keeps the time of a clock that was ahead. After a start, its versions can be ahead for a moment."""
        if not self._cluster.were_clocks_right:
            return math.inf
        return max(node.started_at for node in self._nodes) + BOUND_LEAD / SECOND

    def _find_unhealthy(self, lanes):
        reasons = find_unsettled(self._etcd.snapshot) + self._find_too_few_copies()
        reasons += [f"the lane {lane.name} still waits" for lane in lanes if lane.is_alive()]
        reasons += self._find_unrepaired()
        reasons += [reason for node in self._nodes for reason in find_unfinished(node)]
        return reasons or self.checker.find_remains() or self._ask_health_and_clients()

    def _find_unrepaired(self):
        reasons = [f"shard {injury.shard_id} has not healed" for injury in self.checker.list_open_injuries()]
        reasons += [*self.checker.setbacks.end_those_made_good(), *self.checker.losses.find_unfinished()]
        return [*reasons, *self._pushes.find_overdue().values(), *self._removals.find_unlisted()]

    def _ask_health_and_clients(self):
        """A report of failing requests ends soon only if others succeed, so it does not keep the clients away."""
        troubles = ask_health(self.stage.store)
        if not self._cluster.were_clocks_right:  # A node may take ten minutes to notice that others were set back.
            troubles = [trouble for trouble in troubles if trouble.kind is not TroubleKind.CLOCK]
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


def _count_copies(replicas):
    return 3 if replicas in DEFAULTS else int(replicas)


def _choose_usual_cluster(seed, lanes, options, dice):
    """Returns the replicas, and the number of nodes."""
    has_defaults = is_turn_of_defaults(seed) or LOST_MACHINE in lanes
    replicas = options.replicas or dice.choice(("default", *DEFAULTS) if has_defaults else ("2", "2", "3"))
    # A move needs a spare node. Without one, the defaults have the cluster that most users begin with.
    has_spare = replicas not in DEFAULTS or _MOVING_LANES.intersection(lanes) or dice.random() < 0.3
    # Only with more than five nodes does a large cluster have some that leave the reports to others.
    return replicas, dice.choice((5, 6, 7)) if dice.random() < 0.08 else _count_copies(replicas) + bool(has_spare)


def _choose_any_cluster(_seed, _lanes, options, dice):
    """Like `_choose_usual_cluster`. With a single copy, no other owner makes up for a version that one has lost."""
    least = int(options.replicas) if options.replicas not in (None, *DEFAULTS) else 1
    count = options.nodes or dice.randint(least, 5)
    named = [replicas for replicas in ("1", "2", "2") if int(replicas) <= count]
    return options.replicas or dice.choice(("default", "default", *named)), count


def _choose_doubt_times(lanes, dice):
    """With the default margin, each shard of a run counts as written lately, and no note decides anything."""
    if "old-image" not in lanes:
        return {}
    if CLOCK in lanes:
        return {"clock_margin": 2.1 * MAX_JUMP / SECOND}  # The rule demands a margin above the errors of the clocks.
    if "pause" in lanes or dice.random() < 0.3:  # A pause prolongs a write.
        return {"raise_start_count": dice.choice((3.0, 300.0, 300.0))}
    return {"clock_margin": _SMALL_MARGIN_SECONDS, "raise_start_count": dice.choice((3.0, *2 * [_COOLING_SECONDS]))}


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
