"""A command that an agent never accepts, as an older one, holds up no job. On real etcd, through an agent."""

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.damage import AcceptDamage, CountStart, EndDamage, ReportDamage
from etcdmeta.commands.replication import BeginCatchUp, Mark
from etcdmeta.commands.shard import FailOwner, FinishCopy
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.copies.copy_failure import SourceFailed
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import InvalidInput, Refused, UnknownCommand
from etcdmeta.model.deletions import can_delete_points
from etcdmeta.replication.marks import commit_marks
from etcdmeta.testing.stores import serve_agent
from tests.rigs.parts import PartsRig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.sizes import soak
from tests.store.worlds import World

TIMES = CopyTimes(check=0.02, first_retry=0.02)


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with MetaStore.open(etcd_cluster.endpoints, cluster=etcd_prefix, timeout=TIMEOUT) as store:
        store.init_cluster()
        with serve_agent(store) as agent:
            world = World("etcd", etcd_prefix, lambda: AgentStrategy([agent.address]), etcd_cluster.compact)
            with PartsRig(world, tmp_path, gates=True, times=TIMES) as rig:
                yield rig


def make_unknown(monkeypatch, kind):
    """Until ``monkeypatch.undo()``, the agent does not know this command. Returns a list that gets each such one."""
    refused = []

    def refuse(command, _context):
        refused.append(command)
        raise UnknownCommand(f"unknown command {kind.NAME!r}")

    monkeypatch.setattr(kind, "prepare", refuse)
    return refused


def make_field_unknown(monkeypatch, kind, field):
    """A field is sent only if it differs from its default, so the agent accepts the other commands."""
    prepare = kind.prepare

    def refuse(command, context):
        if getattr(command, field):
            raise InvalidInput(f"{kind.NAME}: unknown field {field!r}")
        return prepare(command, context)

    monkeypatch.setattr(kind, "prepare", refuse)


def test_a_damaged_copy_fails_although_its_damage_cannot_be_reported(rig, monkeypatch):
    source, target = rig.populate(nodes=2, shards=1).nodes.values()
    make_unknown(monkeypatch, ReportDamage)

    def lose_source_and_find_damage():
        # With an intact owner elsewhere, healing would mark the target, and so end the attempt in another way.
        rig.store.fail_owner(1, source.id, "is gone", force=True)
        target.gate.report_damage(1, "a row has changed")

    rig.after_export = lose_source_and_find_damage
    target.start()
    rig.store.begin_copy(1, source.id, target.id)
    assert rig.wait_status(target.id, "failed").reason == "damaged"


@pytest.mark.long
def test_a_failure_keeps_the_fields_that_the_agent_knows(rig, monkeypatch):
    source, target = rig.populate(nodes=2, shards=1).nodes.values()
    make_field_unknown(monkeypatch, FailOwner, "unless_finished")
    source.error = SourceFailed("its disk is gone")
    target.start()
    rig.store.begin_copy(1, source.id, target.id)
    assert rig.wait_status(target.id, "failed").faulty_source == source.id


@pytest.mark.long
def test_all_shards_are_salvaged_and_their_damage_ends_after_the_upgrade(rig, monkeypatch):
    (node,) = rig.populate(nodes=1, shards=2).nodes.values()
    refused = make_unknown(monkeypatch, EndDamage)
    for shard_id in rig.shards:
        rig.store.execute(ReportDamage(shard_id=shard_id, node_id=node.id, reason="a row has changed"))
        rig.store.execute(AcceptDamage(shard_id=shard_id, node_id=node.id))
    node.start()
    wait_until(lambda: {command.shard_id for command in list(refused)} == {1, 2}, lambda: "a shard is not salvaged")
    monkeypatch.undo()
    rig.store.wait_for(lambda now: not any(owner.damage for _, _, owner in now.shards_of(node.id)), TIMEOUT)
    assert node.gate.damaged_shards() == {}


@pytest.mark.long
def test_a_node_catches_up_after_the_upgrade(rig, monkeypatch):
    source, target = rig.populate(nodes=2, replicas=2, shards=1).nodes.values()
    refused = make_unknown(monkeypatch, BeginCatchUp)
    commit_marks(rig.store, target.id, [Mark(1, 0, source.id)], "missed writes", lambda: None)
    target.start()
    wait_until(lambda: refused, lambda: "the node does not try to catch up")
    monkeypatch.undo()
    rig.wait_until_all_serve()


@pytest.mark.long
@pytest.mark.parametrize("error", [soak(Refused), UnknownCommand])
def test_a_copy_whose_result_is_not_accepted_lets_the_next_one_run(rig, monkeypatch, error):
    source, target = rig.populate(nodes=2, shards=2).nodes.values()
    prepare = FinishCopy.prepare

    def refuse_first_shard(command, context):
        if command.shard_id == 1:
            raise error("not this one")
        return prepare(command, context)

    monkeypatch.setattr(FinishCopy, "prepare", refuse_first_shard)
    for shard_id in rig.shards:
        rig.store.begin_copy(shard_id, source.id, target.id)
    target.start(at_once=1)
    rig.wait_status(target.id, "active", shard_id=2)
    monkeypatch.undo()
    rig.wait_status(target.id, "active", shard_id=1)


@pytest.mark.long
@pytest.mark.parametrize("knows_deletions", [True, False])
def test_a_start_records_the_offers_that_the_agent_knows(rig, monkeypatch, knows_deletions):
    (node,) = rig.populate(nodes=1, shards=1).nodes.values()
    if not knows_deletions:
        make_field_unknown(monkeypatch, CountStart, "deletes_points")
    monkeypatch.setattr(type(node), "can_check_files", True)
    monkeypatch.setattr(type(node), "can_delete_points", True, raising=False)
    node.start(can_share=True)
    assert node.record().current_file_check is not None
    assert can_delete_points(node.store.latest(), node.id) == knows_deletions
