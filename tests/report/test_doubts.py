"""What plans, commands and screens make of copies in doubt."""

import pytest

from etcdmeta.commands.base import CommandContext
from etcdmeta.commands.shard import CancelCopy, FailOwner, RemoveOwner
from etcdmeta.copies.copy_requests import find_requested_copy, replacement_source
from etcdmeta.errors import ServiceWouldEnd
from etcdmeta.model.catch_up import find_catch_up_obstacle, why_no_catch_up
from etcdmeta.model.damage import may_salvage, must_step_back
from etcdmeta.model.doubted_shards import warn_of_ended_doubts
from etcdmeta.model.moves import MoveStep, allowed_sources, assess_move
from etcdmeta.model.plans import Move, PlanState
from etcdmeta.model.retargeting import find_retargeting
from tests.report.snapshots import NOW, owner
from tests.report.test_damage import gated, healing, last
from tests.report.test_shard_advice import behind, plan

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
    prepare(cluster, RemoveOwner(shard_id=1, node_id=1))
    assert "node 1 may have the only complete copy of shard 1" in warn_of_ended_doubts(cluster.snapshot(), 1, [1])[0]
    assert not warn_of_ended_doubts(gated(behind(1), owner(2), owner(3), down=1).doubt(2, 1).snapshot(), 1, [1])
