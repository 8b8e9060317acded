"""After a loss, nodes in another language give each other the missing points, as far as they have declared that."""

import math

import pytest

from etcdmeta.commands.shard import RemoveOwner, SetOwnerStatus
from etcdmeta.model.doubts import find_doubt
from etcdmeta.model.states import OwnerStatus
from tests.agent.client import wait_until
from tests.foreign import node as foreign
from tests.foreign.checked_node import CheckedNode
from tests.foreign.doubting_node import OPEN_PULL, DoubtingNode
from tests.foreign.machines import FullNode, create_shard
from tests.foreign.test_node import NOW, numbers, point


def declaring(kind, **changes):
    """A node of this kind that declares other things in `WatchTasks`."""

    class Declaring(kind):
        def __setattr__(self, name, value):
            def call(method, **fields):
                return value(method, **fields | (changes if method == "WatchTasks" else {}))

            super().__setattr__(name, call if name == "call" else value)

    return Declaring


def lose_a_point(store, owner, holder, before=lambda shard_id: None):
    """Only ``holder`` gets the point 2. Then it is removed, and ``owner`` is forced to serve."""
    shard_id = create_shard(store, owner)
    store.fail_owner(shard_id, owner.id, "a test", force=True)
    holder.wait_for_map()
    holder.node.write(b"metrics", point(2))
    before(shard_id)
    forced = {"shard_id": shard_id, "force": True, "reason": "a test"}
    store.execute_all(
        [
            SetOwnerStatus(node_id=holder.id, status=OwnerStatus.FAILED, **forced),
            SetOwnerStatus(node_id=owner.id, status=OwnerStatus.ACTIVE, **forced),
            RemoveOwner(node_id=holder.id, **forced),
        ]
    )
    return shard_id


def wait_for_end_of_pulls(store, shard_id, owner):
    store.read_consistent()
    store.wait_for(lambda snapshot: not snapshot.shard(shard_id).owner(owner.id).holders)


def damage_the_first_point(machine, shard_id):
    file = machine.node.folder / f"{shard_id}.shard"
    file.write_text(file.read_text().replace("n=1", "n=7"))


def find_problem(store, machine):
    """Why its leftover files stay."""

    def find(snapshot):
        record = snapshot.leftovers(machine.id)
        return record and next((batch.problem for batch in record.batches if batch.problem), None)

    return store.wait_for(find)


def test_the_owner_refuses_until_it_has_pulled_from_a_former_owner(etcd_store, add_machine):
    """The commit of the pull goes through another agent."""
    holder = add_machine()
    owner = add_machine(through=holder.agent.address)
    owner.may_fetch.clear()
    shard_id = lose_a_point(etcd_store, owner, holder)
    assert owner.ask(shard_id) is owner.ask(shard_id, "export") is None
    owner.node.write(b"metrics", point(3))
    assert holder.ask(shard_id, "export", token=OPEN_PULL) == {1, 2}
    with pytest.raises(foreign.Refusal, match="STALE_ROUTE"):
        holder.ask(shard_id, "export")

    owner.may_fetch.set()
    assert owner.first_answer(shard_id) == {1, 2, 3}
    wait_until(lambda: not holder.node.shards(), "the former owner has deleted its files")


@pytest.mark.long
def test_files_that_no_record_names_are_pulled_too(etcd_store, add_machine):
    """Their node adds itself as a holder through another agent."""
    owner, holder = add_machine(), add_machine()
    shard_id = lose_a_point(etcd_store, owner, holder)
    stranger = add_machine(through=owner.agent.address)
    stranger.wait_for_map()
    stranger.node.merge(shard_id, [[NOW, "cpu,n=3", "v", 0, "1"]])
    wait_until(lambda: not stranger.node.shards(), "the node has deleted its files")
    assert owner.first_answer(shard_id) == {1, 2, 3}


@pytest.mark.long
def test_damaged_leftover_files_are_salvaged_for_the_pull(etcd_store, add_machine):
    owner, holder = add_machine(), add_machine(declaring(FullNode, can_share=False))
    shard_id = lose_a_point(etcd_store, owner, holder, lambda shard_id: damage_the_first_point(holder, shard_id))
    assert owner.first_answer(shard_id) == {1, 2}


@pytest.mark.long
def test_a_former_owner_that_does_not_pull_pushes_at_once(etcd_store, add_machine):
    owner, holder = add_machine(), add_machine(declaring(CheckedNode, grace_seconds=math.inf))
    shard_id = lose_a_point(etcd_store, owner, holder)
    wait_for_end_of_pulls(etcd_store, shard_id, owner)
    assert (owner.ask(shard_id), owner.fetched) == ({1, 2}, [])


@pytest.mark.long
def test_an_owner_that_does_not_pull_gets_a_push_at_once(etcd_store, add_machine):
    owner, holder = add_machine(foreign.Node), add_machine(declaring(FullNode, grace_seconds=math.inf))
    shard_id = lose_a_point(etcd_store, owner, holder)
    wait_for_end_of_pulls(etcd_store, shard_id, owner)
    assert (owner.ask(shard_id), owner.fetched) == ({1, 2}, [])


@pytest.mark.long
def test_files_that_can_be_neither_pulled_nor_pushed_stay_until_their_node_has_learned_to_pull(etcd_store, add_machine):
    owner, holder = add_machine(), add_machine(foreign.Node)
    shard_id = lose_a_point(etcd_store, owner, holder)
    assert "have not pulled" in find_problem(etcd_store, holder)
    assert (owner.ask(shard_id), owner.fetched, numbers(holder.node.rows(shard_id))) == ({1}, [], {1, 2})
    snapshot = etcd_store.read_consistent()
    shard = snapshot.shard(shard_id)
    assert find_doubt(snapshot, shard, shard.owner(owner.id)).absent == (holder.id,)

    holder.node.close()
    holder.start(DoubtingNode)
    wait_for_end_of_pulls(etcd_store, shard_id, owner)
    assert owner.ask(shard_id) == {1, 2}


@pytest.mark.long
def test_nobody_waits_for_a_former_owner_that_does_not_pull_and_has_no_files(etcd_store, add_machine):
    owner, holder = add_machine(), add_machine(foreign.Node)
    shard_id = lose_a_point(etcd_store, owner, holder, holder.node.drop)
    wait_for_end_of_pulls(etcd_store, shard_id, owner)
    assert (owner.ask(shard_id), owner.fetched) == ({1}, [])
