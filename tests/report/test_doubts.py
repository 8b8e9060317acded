"""What plans, commands and screens make of copies in doubt."""

import pytest

from etcdmeta.commands.base import CommandContext
from etcdmeta.commands.shard import CancelCopy, FailOwner, RemoveOwner
from etcdmeta.copies.copy_requests import find_requested_copy, replacement_source
from etcdmeta.copies.shard_copies import find_obstacle, read_shards
from etcdmeta.errors import ServiceWouldEnd
from etcdmeta.model.catch_up import find_backlog, find_catch_up_obstacle, why_no_catch_up
from etcdmeta.model.damage import may_salvage, must_step_back
from etcdmeta.model.doubted_shards import warn_of_ended_doubts
from etcdmeta.model.health import count_writers
from etcdmeta.model.leftover_files_record import LeftoverBatch, Leftovers
from etcdmeta.model.moves import MoveStep, allowed_sources, assess_move
from etcdmeta.model.plans import Move, PlanKind, PlanState
from etcdmeta.model.retargeting import find_retargeting
from etcdmeta.model.verification_record import Verification
from etcdmeta.placement.layout import PlanDraft
from etcdmeta.records import keys
from etcdmeta.report.hold_notices import describe_removed_files
from etcdmeta.report.leftover_notices import describe_files_of_removed_node, describe_moved_files
from etcdmeta.report.nodes import format_node_state, make_node_listing
from etcdmeta.report.plan_review import review_plan
from etcdmeta.report.shard_json import make_status_listing
from etcdmeta.report.shard_troubles import count_shard_troubles
from etcdmeta.report.stop_check import check_stop, describe_absence
from tests.report.snapshots import NOW, owner
from tests.report.test_damage import explain, gated, healing, last, view_of
from tests.report.test_shard_advice import BY_HAND, behind, plan, suggest

RUNNING = plan(PlanState.RUNNING)


def both_in_doubt(*more):
    return gated(owner(1), owner(2), *more).doubt(1, 1).doubt(2, 1)


def assess(cluster, move):
    return assess_move(cluster.snapshot(), RUNNING, move)


def prepare(cluster, command):
    return command.prepare(CommandContext(snapshot=cluster.snapshot(), now=NOW))


# --- Sources


def test_a_move_copies_from_an_owner_that_need_not_pull():
    snapshot = gated(owner(1), owner(2)).doubt(1, 1).snapshot()
    assert [source.node_id for source in allowed_sources(snapshot, Move(1, 1, 3))] == [2]


def test_a_move_waits_for_a_pull_and_keeps_its_target():
    cluster = both_in_doubt()
    assert assess(cluster, Move(1, 1, 3))[1:] == (None, "shard 1 is in doubt on n1, n2, which must pull first")
    assert find_retargeting(cluster.snapshot(), RUNNING, Move(1, 1, 3), lost={3}) is None


def test_a_copy_that_awaits_only_absent_owners_is_a_source():
    assert assess(gated(owner(1), owner(2), down=2).doubt(1, 1), Move(1, 2, 3)).next_step is MoveStep.BEGIN_COPY


def test_a_running_copy_leaves_a_source_that_must_pull():
    snapshot = gated(owner(1), owner(2), owner(3, "copying", source=1, attempt=1)).doubt(1, 1).snapshot()
    assert replacement_source(snapshot, find_requested_copy(snapshot, 3, 1), 3) == 2


@pytest.mark.parametrize("partner", [behind(2), healing(2)], ids=["marked without a report", "damaged"])
def test_a_copy_in_doubt_and_its_partner_do_not_wait_for_each_other(partner):
    snapshot = gated(owner(1), partner).doubt(1, 1).snapshot()
    assert "doubt" not in str(why_no_catch_up(snapshot, snapshot.shard(1), partner))


def test_a_catch_up_that_waits_for_a_pull_needs_only_time():
    snapshot = gated(owner(1), behind(2)).doubt(1, 1).doubt(2).snapshot()
    assert find_catch_up_obstacle(snapshot, snapshot.shard(1), behind(2)) == ""


@pytest.mark.parametrize(("rule", "damaged"), [(must_step_back, last(3)), (may_salvage, healing(3))])
def test_a_damaged_copy_stays_until_another_has_pulled(rule, damaged):
    cluster = both_in_doubt(damaged)
    assert not rule(cluster.snapshot(), cluster.snapshot().shard(1), damaged)
    cluster.doubt(1, 1, pulled=[2])
    assert rule(cluster.snapshot(), cluster.snapshot().shard(1), damaged)


def test_an_owner_steps_back_with_the_report_of_its_damage_although_another_would_pull_from_it():
    snapshot = gated(owner(1), owner(2)).doubt(1, 1).snapshot()
    assert must_step_back(snapshot, snapshot.shard(1), owner(2))


# --- Removal


@pytest.mark.parametrize(
    ("cluster", "move", "waits"),
    [
        (gated(owner(1), owner(2), owner(3)).doubt(3, 1), Move(1, 1, 3), True),
        (gated(owner(1), owner(2), owner(3)).doubt(3, 1), Move(1, 1), True),
        (gated(owner(1), owner(2), owner(3)).doubt(3, 1), Move(1, 3), False),
        (gated(owner(1), owner(2), owner(3)).doubt(2, 1), Move(1, 1, 3), False),
        (gated(owner(1), owner(2), owner(3)).doubt(2, 1).doubt(3, 1, pulled=[1, 2]), Move(1, 1, 3), True),
        (
            gated(owner(1), owner(2), owner(3), down=1).doubt(2, 1, pulled=[3]).doubt(3, 1, pulled=[2]),
            Move(1, 1),
            False,
        ),
    ],
    ids=["the successor", "a replica", "the old owner", "successor beyond doubt", "needs the old owner", "absent"],
)
def test_a_plan_removes_no_owner_in_favour_of_a_copy_that_must_pull(cluster, move, waits):
    _, step, reason = assess(cluster, move)
    assert (step is None, "in doubt" in reason) == (waits, waits)


@pytest.mark.parametrize(
    ("cluster", "command"),
    [
        (gated(owner(1), owner(2), owner(3)).doubt(3, 1), RemoveOwner(shard_id=1, node_id=1)),
        (gated(behind(1), owner(2)).doubt(1).doubt(2, 1), RemoveOwner(shard_id=1, node_id=1)),
        (gated(behind(1), owner(2)).doubt(1).doubt(2, 1), CancelCopy(shard_id=1, node_id=1)),
        (gated(owner(1), owner(2)).doubt(2, 1), FailOwner(shard_id=1, node_id=1, reason="test")),
    ],
)
def test_an_operator_cannot_take_away_the_owner_that_a_pull_needs(cluster, command):
    with pytest.raises(ServiceWouldEnd, match="in doubt"):
        prepare(cluster, command)
    prepare(cluster, RemoveOwner(shard_id=1, node_id=1, force=True, reason="test"))


def test_an_absent_owner_can_be_removed_with_a_warning():
    cluster = gated(behind(1), owner(2), down=1).doubt(2, 1)
    (notice,) = prepare(cluster, RemoveOwner(shard_id=1, node_id=1)).notices
    assert "node 1 may have the only complete copy of shard 1" in notice
    draft = PlanDraft(kind=PlanKind.REPAIR, moves=(Move(shard_id=1, from_node=1, to_node=3),))
    assert notice in review_plan(cluster.snapshot(), draft)[1]
    assert not warn_of_ended_doubts(gated(behind(1), owner(2), owner(3), down=1).doubt(2, 1).snapshot(), 1, [1])


# --- Screens


def status_of(cluster):
    (status,) = view_of(cluster).statuses
    return status


def test_a_copy_that_must_pull_is_not_ready_but_takes_writes():
    status = status_of(gated(owner(1), owner(2)).doubt(2, 1))
    assert (status.ready, status.health, status.reason) == (1, "degraded", "n2 is in doubt, pulls from n1")
    assert [each.condition for each in status.owners] == ["active", "in-doubt"]
    assert count_writers(status.owners) == 2
    assert status_of(both_in_doubt()).health == "unavailable"


def test_a_copy_that_awaits_an_absent_owner_serves_a_degraded_shard():
    status = status_of(gated(owner(1), owner(2), behind(3), down=3).doubt(1, 1, pulled=[2]))
    assert (status.ready, status.health, status.owners[0].condition) == (2, "degraded", "active")
    assert status.reason.startswith("n1 is in doubt, awaits n3")


def test_shards_with_the_same_owners_differ_by_their_doubts():
    cluster = gated(owner(1), owner(2))
    cluster.group(2, ("db", "p"), "2026-11-16", {shard_id: [owner(1), owner(2)] for shard_id in (2, 3, 4)})
    view = view_of(cluster.doubt(1, 2, 3).doubt(2, 3))
    assert {status.shard_id: status.ready for status in view.statuses} == {1: 2, 2: 1, 3: 0, 4: 2}
    assert [status.shard_id for status in view_of(cluster, states=["in-doubt"]).statuses] == [3, 2]
    listing = make_status_listing(view)
    assert list(listing.make_dicts()) == [item.to_dict() for item in listing.items]
    assert [each["pullsFrom"] for each in listing.items[1].to_dict()["owners"]] == [["2"], []]


def test_a_lasting_doubt_has_an_alert_and_shows_in_the_list_of_nodes():
    view = view_of(gated(owner(1), owner(2)).doubt(2, 1))
    assert count_shard_troubles(view.snapshot, view.statuses, NOW)["too-few-copies"] == 1
    (item,) = make_node_listing(view.snapshot, [view.snapshot.node(2)]).items
    assert format_node_state(item) == "live (1 in doubt)"


def test_explain_offers_a_removal_only_if_a_pull_fails():
    assert suggest(both_in_doubt()) == (BY_HAND,)
    failing = gated(owner(1), owner(2)).doubt(2, 1, problem="no route")
    assert suggest(failing) == (BY_HAND, "shard remove-owner 1 1 --force --reason 'cannot be pulled from'")
    assert "no route" in " ".join(explain(failing).owners[1].waits_for)


# --- Rolling restarts, and verification


@pytest.mark.parametrize(
    "cluster",
    [gated(owner(1), owner(2)).doubt(2, 1), gated(owner(1), owner(2), behind(3), down=3).doubt(2, 1, pulled=[1])],
    ids=["must pull first", "awaits an absent owner"],
)
def test_a_copy_in_doubt_does_not_count_for_a_stop(cluster):
    check = check_stop(cluster.snapshot(), {1}, NOW)
    assert not check.ok
    assert "n2 is in doubt until it has pulled from" in str(check)


@pytest.mark.parametrize(("down", "waits"), [(0, True), (1, False)])
def test_a_node_is_back_when_it_has_pulled_from_the_live_owners(down, waits):
    snapshot = gated(owner(1), owner(2), down=down).doubt(2, 1).snapshot()
    assert bool(describe_absence(snapshot, 2, NOW)) == bool(find_backlog(snapshot, 2).awaited) == waits


def test_a_copy_that_must_pull_is_an_obstacle_to_verification():
    snapshot = gated(owner(1), owner(2)).doubt(2, 1).snapshot()
    (shard,) = read_shards(snapshot.tables.groups[1])
    assert find_obstacle(snapshot, shard) == "shard 1 is in doubt on n2, which must pull first"


# --- After a loss


def after_loss(*others, **options):
    """Node 1 must pull from node 3."""
    return gated(owner(1, holders=(3,)), owner(2), *others, **options).doubt(1)


DISCARD = "cluster delete-files 3 --shard 1 --discard"


def test_a_former_owner_that_is_down_degrades_the_shard_until_its_files_are_discarded():
    cluster = after_loss(down=3)
    assert suggest(cluster) == (BY_HAND, "node show 3", "node remove 3", DISCARD)
    (said,) = explain(cluster).owners[0].waits_for
    assert ("loss" in said, "crash" in said, "node 3 is down" in said) == (True, False, True)
    (item,) = make_node_listing(cluster.snapshot(), [cluster.snapshot().node(1)]).items
    assert item.shards_in_doubt == 1

    cluster.group(2, ("db", "p"), "2026-11-16", {shard_id: [owner(1, holders=(3,)), owner(2)] for shard_id in (2, 3)})
    batch = LeftoverBatch(shards=(2,))
    cluster.put(keys.leftovers(3), Leftovers(node_id=3, epoch=1, batches=(batch,), discarded=(2,)))
    health = {status.shard_id: status.health for status in view_of(cluster).statuses}
    assert health == {1: "degraded", 2: "ok", 3: "degraded"}


def test_a_failing_pull_from_a_holder_is_not_ended_by_removing_it_as_an_owner():
    cluster = after_loss(behind(3)).doubt(3).doubt(1, problem="shard 1 from n3: no answer")
    assert suggest(cluster)[1:] == ("shard remove-owner 1 3 --force --reason 'cannot be pulled from'", DISCARD)


def test_a_holder_that_owns_nothing_is_neither_stopped_nor_removed_unawares():
    snapshot = after_loss().doubt(3).snapshot()
    assert "must still pull from n3" in str(check_stop(snapshot, [3], NOW))
    assert "gives up the points that only it has" in " ".join(describe_removed_files(snapshot, [3]))
    assert "keep them, because" in describe_files_of_removed_node(snapshot, 3)
    assert check_stop(snapshot, [4], NOW)


def with_former_owners(former_owners, *owners, **options):
    cluster = gated(**options)
    cluster.group(1, ("db", "p"), "2026-11-23", {1: owners}, former_owners=former_owners)
    return cluster


def test_a_former_owner_should_be_started_before_damage_is_given_up():
    cluster = with_former_owners((2, 3, 4), last(1), down=3, gone=4)
    assert "start n3 first, if you can" in " ".join(explain(cluster).why)
    assert suggest(cluster) == (BY_HAND, "node show 3", "shard repair 1")
    assert not suggest(with_former_owners((3,), owner(1), owner(2), down=3))


def test_former_owners_may_have_the_data_of_a_shard_without_owners():
    cluster = with_former_owners((2, 4), gone=4)
    assert "may still have files of it: n2. " in " ".join(explain(cluster).why)
    assert "--owner" in " ".join(explain(cluster).why)
    assert "which pulls what they have" in " ".join(explain(cluster.doubt(1).doubt(2).doubt(3)).why)
    assert "no copy of its data" in " ".join(explain(with_former_owners((4,), gone=4)).why)


@pytest.mark.parametrize(("status", "group_stays"), [("failed", True), ("active", False)])
def test_the_files_of_the_last_owner_stay_as_long_as_their_group(status, group_stays):
    notice = describe_moved_files(gated(owner(1, status)).doubt(1).snapshot(), {1: [1]})
    assert ("as long as no owner serves" in notice) == ("--discard" in notice) == group_stays


@pytest.mark.parametrize("deletes_points", [True, False])
def test_a_node_that_deletes_points_may_refuse_writes_after_a_loss(deletes_points):
    record = Verification(node_id=1, starts=1, deletion_offer=int(deletes_points))
    damaged, repaired, alone = with_former_owners((3,), last(1)), after_loss(down=3), gated(last(1))
    for cluster in (damaged, repaired, alone):
        cluster.put(keys.verification(1), record)
    assert ("tombstones" in " ".join(explain(damaged).why)) == deletes_points
    assert ("refuses writes" in " ".join(explain(repaired).owners[0].waits_for)) == deletes_points
    assert "tombstones" not in " ".join(explain(alone).why)
