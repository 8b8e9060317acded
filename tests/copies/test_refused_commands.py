"""A command that is refused as invalid holds up no other work, and is made up for. On real etcd, through an agent."""

import pytest

from etcdmeta import MetaStore
from etcdmeta.commands.damage import AcceptDamage, EndDamage, ReportDamage
from etcdmeta.commands.replication import BeginCatchUp, Mark
from etcdmeta.commands.shard import FinishCopy
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.copies.times import CopyTimes
from etcdmeta.errors import InvalidInput, Refused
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


def refuse_as_invalid(monkeypatch, kind):
    """Until ``monkeypatch.undo()``, the agent refuses this command. Returns a list that gets each such one."""
    refused = []

    def refuse(command, _context):
        refused.append(command)
        raise InvalidInput(f"{kind.NAME} is invalid")

    monkeypatch.setattr(kind, "prepare", refuse)
    return refused


def test_a_damaged_copy_fails_once_its_damage_can_be_reported(rig, monkeypatch):
    source, target = rig.populate(nodes=2, shards=1).nodes.values()
    refused = refuse_as_invalid(monkeypatch, ReportDamage)

    def lose_source_and_find_damage():
        # With an intact owner elsewhere, healing would mark the target, and so end the attempt in another way.
        rig.store.fail_owner(1, source.id, "is gone", force=True)
        target.gate.report_damage(1, "a row has changed")

    rig.after_export = lose_source_and_find_damage
    target.start()
    rig.store.begin_copy(1, source.id, target.id)
    wait_until(lambda: len(refused) > 2, lambda: "the report is not tried again")
    assert rig.store.read_consistent().shard(1).owner(target.id).status == "copying"
    monkeypatch.undo()
    owner = rig.wait_status(target.id, "failed")
    assert (owner.reason, owner.damage) == ("damaged", "a row has changed")


@pytest.mark.long
def test_all_shards_are_salvaged_and_their_damage_ends_after_the_refusals(rig, monkeypatch):
    (node,) = rig.populate(nodes=1, shards=2).nodes.values()
    refused = refuse_as_invalid(monkeypatch, EndDamage)
    for shard_id in rig.shards:
        rig.store.execute(ReportDamage(shard_id=shard_id, node_id=node.id, reason="a row has changed"))
        rig.store.execute(AcceptDamage(shard_id=shard_id, node_id=node.id))
    node.start()
    wait_until(lambda: {command.shard_id for command in list(refused)} == {1, 2}, lambda: "a shard is not salvaged")
    monkeypatch.undo()
    rig.store.wait_for(lambda now: not any(owner.damage for _, _, owner in now.shards_of(node.id)), TIMEOUT)
    assert node.gate.damaged_shards() == {}


@pytest.mark.long
def test_a_node_catches_up_after_the_refusals(rig, monkeypatch):
    source, target = rig.populate(nodes=2, replicas=2, shards=1).nodes.values()
    refused = refuse_as_invalid(monkeypatch, BeginCatchUp)
    commit_marks(rig.store, target.id, [Mark(1, 0, source.id)], "missed writes", lambda: None)
    target.start()
    wait_until(lambda: refused, lambda: "the node does not try to catch up")
    monkeypatch.undo()
    rig.wait_until_all_serve()


@pytest.mark.long
@pytest.mark.parametrize("error", [soak(Refused), InvalidInput])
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
