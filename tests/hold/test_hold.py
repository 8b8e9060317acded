"""After a restore, plans, repair and retention wait for the operator."""

import pytest

from etcdmeta.commands.group_maintenance import ExpireShardGroups, PruneShardGroups
from etcdmeta.commands.plan import AdvanceMove, FinishPlan, StartPlan
from etcdmeta.errors import ClusterHeld
from etcdmeta.model.plans import Move
from etcdmeta.model.times import MAX_TIME
from etcdmeta.services.applier import PlanApplier
from etcdmeta.services.repair import RepairService
from etcdmeta.services.retention import RetentionService
from tests.hold.restores import backup, create_group, replicate, restore
from tests.services.applying.plans import finishing_copies, make_draft, running_applier, start_plan
from tests.services.conftest import new_context
from tests.store.worlds import NOW, TIMEOUT

__all__ = ["new_context"]


def test_commands_are_refused_until_the_release(site):
    running, empty = start_plan(site.store, make_draft(Move(1, 1, 2))), start_plan(site.store, make_draft())
    proposed = site.store.propose(make_draft(Move(2, 1, 3)))
    site.store.delete_shard_group(2)
    site.store.alter_policy("d", "autogen", duration="1h")
    backup(site)
    restore(site)
    commands = (
        AdvanceMove(plan_id=running.id, number=0),
        FinishPlan(plan_id=empty.id),
        StartPlan(plan_id=proposed.id),
        PruneShardGroups(deleted_before=MAX_TIME),
        ExpireShardGroups(now=NOW, most=1),
    )
    for command in commands:
        with pytest.raises(ClusterHeld):
            site.store.execute(command)
    assert site.store.release_cluster().changed
    assert not site.store.release_cluster().changed
    assert all(site.store.execute(command).changed for command in commands)


@pytest.mark.long
def test_a_plan_continues_after_the_release(site):
    plan = start_plan(site.store, make_draft(Move(1, 1, 2)))
    backup(site)
    restore(site)
    with running_applier(PlanApplier(site.store), plan.id), finishing_copies(site.store):
        create_group(site, 5)
        assert "held" in site.run("plan", "show", str(plan.id), "-o", "json").json["warnings"][0]
        assert site.store.snapshot().shard(1).owner(2) is None
        site.store.release_cluster()
        site.store.wait_for(lambda snapshot: snapshot.plan(plan.id).state == "done", TIMEOUT)


@pytest.mark.long
@pytest.mark.parametrize("service", [RepairService(delay=0), RetentionService()], ids=lambda service: service.name)
def test_services_wait(site, new_context, service):
    replicate(site, 1, 1, 2)
    site.store.fail_owner(1, 2, "disk")
    site.store.alter_policy("d", "autogen", replicas=2, duration="1h")
    backup(site)
    restore(site)
    context, generation = new_context(site.store, service.name), site.store.snapshot().generation
    assert service.run(context) == ""
    assert site.store.read_consistent().generation == generation
    (note,) = context.notes
    assert not note.is_outdated()
    site.store.release_cluster()
    assert note.is_outdated()
    assert service.run(context)
