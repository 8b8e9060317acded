"""The service ``tiering``: when it starts a plan, and which moves it gives up."""

import shlex
from contextlib import closing
from dataclasses import replace

import pytest

from etcdmeta.commands.node import DrainNode
from etcdmeta.commands.node_maintenance import StartMaintenance
from etcdmeta.commands.plan import AdvanceMove
from etcdmeta.commands.shard import FailOwner
from etcdmeta.commands.sizes import ReportSizes
from etcdmeta.errors import Fenced, RecordUnreadable
from etcdmeta.model.durations import DAY, HOUR, Duration
from etcdmeta.model.entities import DiskUsage, Liveness, StorageProblem, StorageProblemKind
from etcdmeta.model.moves import move_state
from etcdmeta.model.plans import Move, PlanKind, PlanLimits
from etcdmeta.placement import plan_decommission
from etcdmeta.placement.obstacles import find_blocked_plans
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.services.repair import RepairService
from etcdmeta.services.tiering import TieringService
from etcdmeta.store.metastore import open_strategy
from tests.cli.conftest import cli, environ  # noqa: F401
from tests.placement.mixed_cluster import HDD, SSD
from tests.placement.test_missed_writes import active_on
from tests.reference.guide import start_etcd
from tests.services.applying.plans import make_draft, owner_statuses, start_plan
from tests.services.applying.test_new_targets import Scene
from tests.services.support import NOW, TIMEOUT, YEAR, local_and_etcd, report_clock, report_live
from tests.sizes import each_value_once, soak
from tests.store.worlds import World

DELAY = 300


class Tiers(Scene):
    """Nodes 1 to 4 are fast, and 5 and 6 are cheap. The groups of ``d`` have one shard, and move after a day.

    The first ``old`` shards are old, the oldest first, and the next one is recent. All begin on nodes 1 and 2.
    """

    def __init__(self, world, new_context, *, old=1, max_shards=100):
        super().__init__(world)
        store = self.store
        for node in (1, 2):
            store.add_node(f"n{node}:1", SSD)
        store.create_database("d", replicas=2, group_duration="1h", shards_per_group=1, node_selector=SSD)
        for days in range(old + 1, 1, -1):
            store.create_shard_group("d", "autogen", NOW - days * DAY)
        store.create_shard_group("d", "autogen", NOW)
        for node in (3, 4, 5, 6):
            store.add_node(f"n{node}:1", SSD if node <= 4 else HDD)
        self.alter(move_after="1d", move_to=HDD)
        self.new_context = new_context
        self.service = TieringService(max_shards=max_shards, monotonic=lambda: self.seconds)
        self.context = new_context(store, "tiering")

    def alter(self, **settings):
        self.store.alter_policy("d", "autogen", **settings)

    def tier(self, after=0):
        """Makes one pass after so many seconds, and returns what it did."""
        self.seconds += after
        self.store.read_consistent()
        self.context.notes.clear()
        return self.service.run(self.context)

    def tier_with_delay(self):
        """Makes a pass that must start no plan, and returns what the one after the delay did."""
        assert "started" not in self.tier()
        return self.tier(DELAY)

    def start(self):
        assert self.tier_with_delay().startswith("started plan")

    def read_notes(self):
        return " ".join(note.text for note in self.context.notes)

    def list_moves(self, plan_id=1):
        return [move[:3] for move in self.store.latest().plan_moves(plan_id)]

    def get_owners(self, shard=1):
        return owner_statuses(self.store.latest(), shard)

    def advance_to(self, state):
        """Takes steps of the first move of plan 1 until it has this state. Returns the move."""
        move = self.store.latest().plan_moves(1)[0]
        while (reached := move_state(self.store.latest(), move)) != state:
            if reached != "copying":
                assert self.store.execute(AdvanceMove(plan_id=1, number=0, source=move.from_node)).changed
            elif state == "failed":
                self.store.fail_owner(move.shard_id, move.to_node, "no space left")
            else:
                attempt = self.store.latest().shard(move.shard_id).owner(move.to_node).attempt
                self.store.finish_copy(move.shard_id, move.to_node, attempt)
        return move

    def fill_disk(self, node, free=10):
        """Shard 1 has 100 bytes, and the disk has 1,000."""
        self.store.execute_all(list(ReportSizes.split(1, self.store.latest().position.epoch, [0], {1: 100})))
        disk = DiskUsage(used_bytes=1000 - free, free_bytes=free)
        liveness = Liveness(node_id=node, instance=node, since=1, disk=disk)
        self.world.put_record(keys.liveness(node), encode_record(liveness))

    def lose_disk(self, node):
        problem = StorageProblem(kind=StorageProblemKind.MISSING, since=1)
        liveness = Liveness(node_id=node, instance=node, since=1, storage_problems=(problem,))
        self.world.put_record(keys.liveness(node), encode_record(liveness))

    def set_held(self, is_held):
        record = self.store.latest().cluster.model_copy(update={"held": is_held})
        self.world.put_record(keys.CLUSTER, encode_record(record))

    def repair(self):
        assert RepairService(delay=0.0).run(self.new_context(self.store, "repair")).startswith("started plan")


@pytest.fixture
def make_tiers(world, new_context):
    made = []

    def make(**options):
        made.append(Tiers(world, new_context, **options))
        return made[-1]

    yield make
    for tiers in made:
        tiers.rounds.close()


@pytest.fixture
def tiers(make_tiers):
    return make_tiers()


# --- When a plan starts


@local_and_etcd
def test_old_shards_move_after_the_delay_in_one_plan_at_a_time(make_tiers):
    tiers = make_tiers(old=3, max_shards=2)
    assert (tiers.tier(), tiers.tier(DELAY - 1)) == ("", "")
    assert tiers.tier(1) == "started plan 1: 4 moves of 2 old shards"
    plan = tiers.store.latest().plan(1)
    assert (plan.kind, plan.state) == ("tiering", "running")
    assert (tiers.tier(DELAY), tiers.read_notes()) == ("", "")
    tiers.run()
    assert [tiers.result(shard) for shard in (1, 2, 3)] == [active_on(5, 6), active_on(5, 6), active_on(1, 2)]
    assert tiers.tier() == "started plan 2: 2 moves of 1 old shard"
    tiers.run()
    assert [tiers.result(shard) for shard in (3, 4)] == [active_on(5, 6), active_on(1, 2)]
    assert tiers.tier_with_delay() == ""


@local_and_etcd
def test_without_the_rule_nothing_moves_and_no_clock_is_needed(tiers):
    tiers.alter(node_selector=HDD, move_after="off")
    tiers.context.clock.by = YEAR
    generation = tiers.store.latest().generation
    assert (tiers.tier_with_delay(), tiers.read_notes()) == ("", "")
    assert tiers.store.read_consistent().generation == generation


@local_and_etcd
def test_the_oldest_shard_of_all_policies_moves_first(make_tiers):
    tiers = make_tiers(max_shards=1)
    tiers.store.create_database("later", replicas=1, shards_per_group=1, node_selector=SSD)
    (shard,) = tiers.store.create_shard_group("later", "autogen", NOW - 30 * DAY).shards
    tiers.store.alter_policy("later", "autogen", move_after="1d", move_to=HDD)
    tiers.start()
    assert [shard_id for shard_id, _, _ in tiers.list_moves()] == [shard.id]


@local_and_etcd
def test_a_label_that_is_lost_for_a_moment_moves_nothing(tiers):
    tiers.start()
    tiers.run()
    tiers.store.label_node(4, HDD)
    for _ in range(2):
        tiers.store.label_node(5, SSD)
        assert (tiers.tier(), tiers.tier(DELAY - 1)) == ("", "")
        tiers.store.label_node(5, HDD)
        assert tiers.tier(1) == ""
    tiers.store.label_node(5, SSD)
    tiers.start()
    assert tiers.list_moves(2) == [(1, 5, 4)]


@local_and_etcd
def test_the_delay_begins_again_when_other_nodes_match(tiers):
    tiers.alter(move_to={"disk": "hhd"})
    assert tiers.tier_with_delay() == ""
    tiers.alter(move_to=HDD)
    assert tiers.tier_with_delay().startswith("started plan 1:")


@local_and_etcd
def test_a_new_leader_waits_from_the_beginning(tiers, new_context):
    assert tiers.tier() == ""
    new_context.release()
    tiers.seconds += DELAY
    tiers.context = new_context(tiers.store, "tiering")
    assert tiers.tier_with_delay().startswith("started plan 1:")


@local_and_etcd
def test_a_former_leader_stores_no_plan(tiers, new_context):
    fence = tiers.context.require_fence()
    assert tiers.tier() == ""
    new_context.release()
    tiers.context = replace(tiers.context, find_fence=lambda: fence)  # It has not noticed its loss yet.
    with pytest.raises(Fenced):
        tiers.tier(DELAY)
    assert not tiers.store.read_consistent().plans()


@local_and_etcd
def test_a_pause_stops_further_plans(make_tiers):
    tiers = make_tiers(old=2, max_shards=1)
    tiers.start()
    tiers.store.pause_plan(1)
    assert tiers.tier_with_delay() == ""
    assert "plan 1 is paused" in tiers.read_notes()
    assert [note.things for note in tiers.context.notes] == [2]
    tiers.store.start_plan(1)
    tiers.run()
    assert tiers.tier().startswith("started plan 2:")
    assert tiers.read_notes() == ""


@local_and_etcd
def test_an_aborted_plan_is_repeated_only_after_the_delay(tiers):
    """That is the operator's time to turn the rule off."""
    tiers.start()
    tiers.store.abort_plan(1)
    tiers.run()
    assert tiers.get_owners() == active_on(1, 2)
    assert tiers.tier_with_delay().startswith("started plan 2:")


@local_and_etcd
def test_nothing_moves_while_more_than_a_third_of_the_nodes_are_down(tiers):
    for node in (3, 4, 5):
        tiers.kill(node)
    assert tiers.tier_with_delay() == ""
    assert "3 of 6 nodes are down" in tiers.read_notes()
    report_live(tiers.world, tiers.store, 3)
    assert tiers.tier() == "started plan 1: 1 move of 1 old shard"


@local_and_etcd
@pytest.mark.parametrize("halt", ["held", "read-only"])
def test_nothing_moves_while_the_cluster_is_halted_and_the_delay_begins_again(tiers, halt):
    set_halted = tiers.set_held if halt == "held" else tiers.store.set_read_only
    assert tiers.tier() == ""
    set_halted(True)
    assert tiers.tier(DELAY) == ""
    assert ("the cluster is held" in tiers.read_notes()) == (halt == "held")
    set_halted(False)
    assert tiers.tier_with_delay().startswith("started plan 1:")


@local_and_etcd
def test_a_plan_that_its_leader_has_only_proposed_is_replaced(tiers):
    tiers.store.propose(make_draft(Move(1, 1, 5), kind=PlanKind.TIERING))
    tiers.store.propose(make_draft(Move(2, 1, 3)))
    tiers.start()
    assert [plan.state for plan in tiers.store.latest().plans()] == ["aborted", "proposed", "running"]


@pytest.mark.long
@local_and_etcd
def test_a_blocked_plan_does_not_hold_up_other_shards_but_three_do(make_tiers):
    tiers = make_tiers(old=4, max_shards=1)
    tiers.store.label_node(6, SSD)
    tiers.faulty_sources = {1, 2}
    assert tiers.tier() == ""
    for plan_id in (1, 2, 3):
        assert tiers.tier(DELAY).startswith(f"started plan {plan_id}:")
        while plan_id not in find_blocked_plans(tiers.store.latest(), tiers.now()):
            assert tiers.seconds < 36_000
            tiers.run(seconds=DELAY)
    assert tiers.tier(DELAY) == ""
    assert "plan 1 is blocked" in tiers.read_notes()
    tiers.faulty_sources = set()
    tiers.run(seconds=DELAY)
    assert tiers.tier().startswith("started plan 4:")


@local_and_etcd
def test_no_plan_is_stored_that_could_not_start(tiers):
    tiers.world.put_record(keys.plan(7), b"\xff")
    with pytest.raises(RecordUnreadable):
        tiers.tier_with_delay()
    assert not tiers.store.read_consistent().plans()


@local_and_etcd
def test_only_the_plans_of_operators_are_kept_in_the_history_for_years(tiers):
    tiers.start()
    tiers.store.abort_plan(1)
    tiers.run()
    start_plan(tiers.store, make_draft(Move(2, 1, 3)))
    tiers.store.abort_plan(2)
    tiers.run()
    entries = [entry for entry in tiers.store.history() if entry.command.endswith(" plan")]
    lasting = [(entry.result["plan_id"], entry.lasting) for entry in entries]
    assert lasting == [(1, False)] * 4 + [(2, True)] * 4


# --- Beside other plans


@local_and_etcd
def test_a_shard_that_an_active_plan_has_moved_waits_for_the_end_of_that_plan(tiers):
    """Otherwise the finished move to the fast node would begin again, and the two plans would never end."""
    tiers.start()
    tiers.run()
    start_plan(tiers.store, make_draft(Move(1, 5, 1), Move(2, 1, 3)))
    tiers.full = {3}
    tiers.run()
    tiers.store.pause_plan(2)
    assert tiers.get_owners() == active_on(1, 6)
    assert tiers.tier_with_delay() == ""
    assert "plan 2 is paused" in tiers.read_notes()
    tiers.store.abort_plan(2)
    tiers.run()
    assert tiers.tier_with_delay().startswith("started plan 3:")


@local_and_etcd
@pytest.mark.parametrize("is_paused", [False, True], ids=["running", "paused"])
def test_a_drain_ends_only_when_the_shards_of_such_a_plan_have_left_too(tiers, is_paused):
    tiers.start()
    if is_paused:
        tiers.store.pause_plan(1)
    else:
        tiers.full = {5, 6}  # The plan must outlast the drain's own move.
    start_plan(tiers.store, plan_decommission(tiers.store.latest(), [1], now=NOW))
    tiers.run(seconds=1)
    assert tiers.store.latest().plan(2).note.startswith("waits for plan 1")
    assert tiers.tier() == ("gave up 2 moves" if is_paused else "")
    tiers.full = set()
    tiers.run(3)
    snapshot = tiers.store.latest()
    assert (snapshot.plan(2).state, snapshot.owner_counts().get(1, 0)) == ("done", 0)


# --- Clocks


@local_and_etcd
def test_a_leader_whose_clock_is_ahead_moves_no_recent_shard(tiers):
    for node in (1, 2, 3):
        report_clock(tiers.world, node, NOW)
    tiers.store.wait_for(lambda snapshot: snapshot.liveness(3), TIMEOUT)
    tiers.context.clock.by = YEAR
    tiers.start()
    assert {shard_id for shard_id, _, _ in tiers.list_moves()} == {1}


@local_and_etcd
def test_a_leader_whose_clock_is_behind_moves_no_shard_back(tiers):
    tiers.start()
    tiers.run()
    tiers.context.clock.by = -10 * DAY
    assert (tiers.tier_with_delay(), tiers.read_notes()) == ("", "")
    assert tiers.result() == active_on(5, 6)


# --- Giving up

TARGET_TROUBLES = {
    "down": Tiers.kill,
    "full": Tiers.fill_disk,
    "failing": lambda tiers, node: tiers.full.add(node),
    "draining": lambda tiers, node: tiers.store.execute(DrainNode(node_id=node)),
}


@pytest.mark.long
@local_and_etcd
@pytest.mark.parametrize("trouble", TARGET_TROUBLES)
def test_a_copy_whose_target_is_in_trouble_stays_where_it_is(tiers, trouble):
    """Other plans would take node 4 instead, although the copy would fill it above the low watermark."""
    tiers.start()
    tiers.store.label_node(4, HDD)
    tiers.fill_disk(4, free=220)
    TARGET_TROUBLES[trouble](tiers, 5)
    tiers.run(8, seconds=DELAY)
    assert tiers.result() == active_on(1, 6)
    assert tiers.tier_with_delay() == ""
    assert "the move of 1 shard of d.autogen to disk=hdd is overdue" in tiers.read_notes()


@pytest.mark.long
@local_and_etcd
@pytest.mark.parametrize(
    ("state", "plan_state"),
    each_value_once(["waiting", "copying", "failed", "copied", "leaving"], ["running", "paused"]),
)
def test_a_shard_that_needs_a_repair_is_given_up_and_then_repaired(make_tiers, state, plan_state):
    tiers = make_tiers(old=2)
    tiers.start()
    assert tiers.advance_to(state)[:3] == (1, 1, 5)
    if plan_state == "paused":
        tiers.store.pause_plan(1)
    tiers.store.fail_owner(1, 2, "damaged")
    assert tiers.tier() == "gave up 2 moves"
    complete = active_on(1, 5) if state in {"copied", "leaving"} else active_on(1)
    assert tiers.get_owners() == complete | {2: "failed"}

    tiers.repair()
    tiers.run()
    assert tiers.store.latest().plan(2).state == "done"
    assert list(tiers.get_owners().values()) == ["active", "active"]
    assert tiers.get_owners(2) == (active_on(1, 2) if plan_state == "paused" else active_on(5, 6))


@local_and_etcd
def test_after_the_loss_of_a_node_the_repair_comes_first_and_the_moves_follow(tiers):
    tiers.start()
    tiers.advance_to("copying")
    tiers.kill(2)
    assert tiers.tier() == "gave up 2 moves"
    assert "a repair comes first" in tiers.read_notes()
    tiers.repair()
    tiers.run()
    tiers.start()
    tiers.run()
    assert tiers.result() == active_on(5, 6)
    assert tiers.result(2).keys() < {1, 3, 4}


@local_and_etcd
@pytest.mark.parametrize("trouble", [Tiers.kill, Tiers.lose_disk])
def test_a_complete_copy_that_cannot_be_read_stays_but_replaces_no_other(tiers, trouble):
    tiers.start()
    tiers.advance_to("leaving")
    trouble(tiers, 5)
    assert tiers.tier() == "gave up 2 moves"
    tiers.run()
    assert tiers.tier_with_delay() == ""
    assert tiers.result() == active_on(1, 2, 5)
    assert "a repair comes first" in tiers.read_notes()


@local_and_etcd
def test_a_move_to_a_node_that_has_lost_its_disk_is_given_up(tiers):
    tiers.start()
    tiers.advance_to("copying")
    tiers.lose_disk(5)
    assert tiers.tier() == "gave up 1 move"
    tiers.run()
    assert tiers.result() == active_on(1, 6)


@local_and_etcd
def test_a_higher_number_of_copies_comes_before_the_moves(tiers):
    tiers.start()
    tiers.alter(replicas=3)
    assert tiers.tier() == "gave up 2 moves"


@local_and_etcd
def test_a_move_goes_on_while_its_own_copy_fails_or_an_owner_is_down_for_maintenance(tiers):
    tiers.start()
    tiers.advance_to("failed")
    tiers.store.execute(StartMaintenance(node_id=2, duration=Duration(HOUR), reason="new disk"))
    tiers.kill(2)
    assert tiers.tier() == ""


@local_and_etcd
def test_an_incomplete_copy_stays_while_all_complete_ones_are_down(tiers):
    tiers.start()
    tiers.advance_to("copying")
    for node in (1, 2):
        tiers.kill(node)
    assert tiers.tier() == "gave up 1 move"
    assert 5 in tiers.get_owners()


CHANGES = {
    "off": lambda tiers: tiers.alter(move_after="off"),
    "later": lambda tiers: tiers.alter(move_after="30d"),
    "other nodes": lambda tiers: tiers.alter(move_to={"disk": "tape"}),
    "the source matches": lambda tiers: tiers.store.label_node(2, HDD),
    "the target does not match": lambda tiers: tiers.store.label_node(6, SSD),
}


@pytest.mark.long
@local_and_etcd
@pytest.mark.parametrize("change", CHANGES)
def test_a_move_that_is_no_longer_wanted_is_finished_only_if_its_copy_is_made(tiers, change):
    tiers.start()
    tiers.advance_to("copied")
    CHANGES[change](tiers)
    assert tiers.tier() == "gave up 1 move"
    tiers.run()
    assert tiers.result() == active_on(2, 5)


@local_and_etcd
def test_without_the_rule_no_move_goes_on_even_if_its_target_matches_the_node_selector(tiers):
    tiers.start()
    tiers.alter(node_selector=HDD, move_after="off")
    assert tiers.tier() == "gave up 2 moves"


@local_and_etcd
def test_a_plan_ends_if_its_database_is_dropped(tiers):
    tiers.start()
    tiers.advance_to("copying")
    tiers.store.drop_database("d")
    assert tiers.tier() == ""
    tiers.run()
    assert tiers.store.latest().plan(1).state == "done"


@local_and_etcd
def test_a_later_repair_gets_a_free_slot_for_a_copy_first(make_tiers):
    tiers, limits = make_tiers(), PlanLimits(at_once=1)
    start_plan(tiers.store, make_draft(Move(1, 1, 5), kind=PlanKind.TIERING), limits=limits)
    tiers.store.execute(FailOwner(shard_id=2, node_id=2, reason="damaged"))
    start_plan(tiers.store, make_draft(Move(2, 2, 3), kind=PlanKind.REPAIR), limits=limits)
    tiers.apply()
    assert [(shard.id, owner.node_id) for shard, owner in tiers.copy()] == [(2, 3)]


# --- With an operator


@pytest.fixture(params=[soak("open"), pytest.param("secured", marks=pytest.mark.long)])
def site(request, cli, etcd_binaries, tmp_path, new_context):  # noqa: F811
    """A `Tiers`, and a function that types a command. The secured etcd has TLS and an operator's password."""
    if request.param == "secured":
        installed = start_etcd(tmp_path, request.getfixturevalue("etcd_cluster_factory"))
        etcd, settings = installed.etcd, installed.client_settings()
    else:
        etcd, settings = request.getfixturevalue("etcd_cluster"), {"cluster": request.getfixturevalue("etcd_prefix")}
    variables = {f"ETCDMETA_{name.upper()}": value for name, value in settings.items()}
    variables |= {"ETCDMETA_ENDPOINTS": ",".join(etcd.endpoints), "ETCDMETA_TIMEOUT": "60s"}
    name = settings.pop("cluster")

    def type_line(line):
        result = cli(*shlex.split(line), env=variables)
        assert result.code == 0, result.out + result.err
        return " ".join((result.out + result.err).split())

    with closing(World("etcd", name, lambda: open_strategy(etcd.endpoints, **settings), etcd.compact)) as world:
        tiers = Tiers(world, new_context)
        with closing(tiers.rounds):
            yield tiers, type_line
        new_context.release()


def test_an_operator_aborts_and_undoes_the_moves_and_turns_the_rule_off(site):
    tiers, type_line = site
    turn_off = "rp alter d.autogen --move-after off"
    tiers.start()
    assert f"`etcdmeta {turn_off}`" in type_line("plan abort 1 --yes --detach")
    tiers.run()
    tiers.start()
    tiers.run()
    assert tiers.get_owners() == active_on(5, 6)

    type_line("node label 4 disk=hdd")
    type_line("node drain 5 --yes --detach")
    tiers.run()
    assert tiers.get_owners() == active_on(4, 6)
    type_line("node label 4 disk=ssd")
    type_line("node undrain 5")
    tiers.start()
    tiers.run()
    assert tiers.get_owners() == active_on(5, 6)

    assert type_line("plan undo 4 --yes --detach").count(f"`etcdmeta {turn_off}`") == 1
    tiers.run()
    type_line(turn_off)
    assert (tiers.tier_with_delay(), tiers.get_owners()) == ("", active_on(4, 6))
    type_line("plan rebalance --detach")
    tiers.run()
    assert tiers.get_owners().keys() <= {1, 2, 3, 4}
