"""Replicas that follow the nodes: the service ``replicas``, and drains. The commands are in `tests.commands`."""

from dataclasses import replace

import pytest

from etcdmeta import MetaStore, admin
from etcdmeta.commands.cluster import SetReadOnly
from etcdmeta.commands.replication import SetGateUse
from etcdmeta.errors import NodeOwnsShards, Refused, ServiceWouldEnd
from etcdmeta.model.durations import DAY, SECOND
from etcdmeta.model.health import Health
from etcdmeta.placement import plan_decommission
from etcdmeta.report.plan_view import describe_draft
from etcdmeta.report.shard_advice import advise_on_shard
from etcdmeta.services.replicas import PAUSE_AFTER_ABORT, ReplicasService
from tests.services.applying.plans import start_plan
from tests.services.applying.test_new_targets import Scene, without_etcd
from tests.services.support import NOW, TIMEOUT

pytestmark = without_etcd


class Growth(Scene):
    """The database ``d`` and its two shards are from the time when node 1 was alone."""

    def __init__(self, world, new_context):
        super().__init__(world)
        self.join()
        self.store.create_database("d", group_duration="1d")
        for days in (1, 0):
            self.store.create_shard_group("d", "autogen", NOW - days * DAY)
        self.service, self.context = ReplicasService(), replace(new_context(self.store, "replicas"), clock=self)

    def join(self, count=1, *, uses_gate=True):
        for _ in range(count):
            node = self.store.add_node(f"n{len(self.store.latest().nodes(include_removed=True)) + 1}:1")
            self.store.execute(SetGateUse(node_id=node.id, uses_gate=uses_gate))

    def serve(self):
        """Makes a pass if the service wants one, and returns what it did."""
        return None if self.service.find_wait(self.context) else self.service.run(self.context)

    def grow(self):
        self.join(2)
        self.serve()
        self.run()

    def owners(self, shard_ids=(1, 2)):
        return [sorted(owner.node_id for owner in self.store.latest().shard(n).owners) for n in shard_ids]


@pytest.fixture
def growth(world, new_context):
    growth = Growth(world, new_context)
    yield growth
    growth.rounds.close()


def test_shards_get_their_copies_once_all_nodes_use_the_gate(growth):
    store = growth.store
    store.create_database("chosen", replicas=3)
    store.create_shard_group("chosen", "autogen", NOW)
    growth.join()
    growth.join(uses_gate=False)

    def advise():
        return advise_on_shard(store.latest(), admin.shard_status(store).statuses[0], [], NOW)[0]

    assert (growth.serve(), growth.serve()) == ("", None)
    assert "etcdmeta shard repair" in str(advise())
    assert "service" not in str(advise())
    store.execute(SetGateUse(node_id=3, uses_gate=True))
    assert "only if the service replicas" in str(advise())
    assert growth.serve() == "started plan 1: 4 further copies"
    growth.run()
    assert growth.owners((1, 2, 3)) == [[1, 2, 3], [1, 2, 3], [1]]


def test_one_plan_at_a_time_and_the_operator_has_the_last_word(growth):
    store, growth.service = growth.store, ReplicasService(max_shards=1)
    growth.join(2)
    store.execute(SetReadOnly(read_only=True))
    assert growth.serve() == ""
    store.execute(SetReadOnly(read_only=False))
    assert (growth.serve(), growth.serve()) == ("started plan 1: 2 further copies", "")
    assert {move.shard_id for move in store.latest().plan_moves(1)} == {2}, "the newest comes first"
    store.pause_plan(1)
    assert growth.serve() == ""
    store.abort_plan(1)
    growth.run()
    assert growth.serve() == ""
    growth.seconds += PAUSE_AFTER_ABORT // SECOND
    assert growth.service.run(growth.context) == "started plan 2: 2 further copies"


def test_an_outage_lowers_nothing_and_lost_owners_stay(growth):
    growth.join(3)
    growth.kill(3)
    growth.kill(4)
    assert (growth.serve(), growth.store.latest().policy("d").replicas) == ("", 3)
    growth.join(2)
    growth.serve()
    growth.run()
    before = growth.owners()
    assert [len({*owners} - {3, 4}) for owners in before] == [3, 3]
    growth.join(3)
    growth.kill(1)
    assert (growth.serve(), growth.owners()) == ("", before)


@pytest.mark.parametrize("is_dead", [False, True])
def test_one_of_three_nodes_is_removed_without_force_and_without_an_agent(growth, is_dead):
    store = growth.store
    growth.grow()
    for number in range(35):  # more than the start of the plan has room for
        store.create_database(f"d{number}")
    store.create_shard_group("d34", "autogen", NOW)
    if is_dead:
        growth.kill(3)
    change = admin.prepare_remove(store, 3)
    question, warnings = change.review()
    assert question.startswith("this removes node 3 (n3:1) for good; the plan deletes 3 copies on n3")
    assert sum("go from 3 to 2 copies" in warning for warning in warnings) == 1
    assert "policy wants" not in repr(describe_draft(store.latest(), change.draft, reason=""))
    change.run(timeout=TIMEOUT)
    assert growth.owners((1, 2, 3)) == [[1, 2]] * 3
    assert {status.health for status in admin.shard_status(store).statuses} == {Health.OK}
    growth.join()
    assert growth.serve() == "set the replicas of 6 policies to 3; started plan 3: 3 further copies"


def test_a_replacement_and_a_drain_of_all_nodes_lower_nothing(growth):
    store = growth.store
    growth.grow()
    growth.join()
    assert admin.prepare_replace(store, 3, 4).review()[1] == []
    store.drain_node(4)
    with pytest.raises(NodeOwnsShards):
        admin.drain(store, 1, 2, 3, timeout=TIMEOUT)
    assert (store.latest().policy("d").replicas, growth.owners()) == (3, [[1, 2, 3]] * 2)


def test_a_drain_waits_for_the_further_copies_and_an_abort_raises_the_number(growth):
    store = growth.store
    growth.join(2)
    growth.serve()
    start_plan(store, plan_decommission(store.latest(), [1]))
    assert store.latest().policy("d").replicas == 2
    growth.run(steps=3)
    assert (growth.serve(), growth.owners()) == ("", [[2, 3]] * 2)
    start_plan(store, plan_decommission(store.latest(), [2]))
    assert store.latest().policy("d").replicas == 1
    store.abort_plan(store.latest().plans()[-1].id)
    assert store.latest().policy("d").replicas == 2


def start(change):
    change.run(wait=False, timeout=TIMEOUT)


def test_a_join_lowers_nothing_after_all_nodes_were_drained(growth):
    growth.grow()
    start(admin.prepare_drain(growth.store, 1, 2, 3))
    growth.run()
    growth.join()
    growth.serve()
    growth.store.create_shard_group("d", "autogen", NOW + DAY)
    assert growth.store.latest().policy("d").replicas == 3

    again = admin.prepare_drain(growth.store, 1, 2, 3)
    assert "from 3 to 1 copy" in str(again.review())
    start(again)
    growth.run(4)
    assert (growth.store.latest().policy("d").replicas, growth.owners()) == (1, [[4], [4]])


def test_the_second_of_two_drains_warns_and_blocks_no_move_of_the_first(growth):
    growth.grow()
    growth.join()
    first, second = (admin.prepare_drain(growth.store, node_id) for node_id in (3, 4))
    start(first)
    with pytest.raises(Refused, match="from 3 to 2 copies"):
        start(second)
    start(admin.prepare_drain(growth.store, 4))
    growth.run(6)
    assert growth.owners() == [[1, 2], [1, 2]]
    assert not any(plan.is_active for plan in growth.store.latest().plans())


def test_a_node_that_dies_during_its_further_copies_can_be_removed(growth):
    growth.join(2)
    growth.serve()
    growth.apply()
    growth.kill(2)
    assert all(2 in owners for owners in growth.owners())
    start(admin.prepare_remove(growth.store, 2))
    growth.run(6)
    assert (growth.store.latest().node(2).state, growth.owners()) == ("removed", [[1, 3], [1, 3]])


def test_a_forced_removal_of_a_last_copy_is_refused_before_it_lowers_anything(growth):
    growth.join()
    for remove in (admin.prepare_remove, MetaStore.remove_node):
        with pytest.raises(ServiceWouldEnd, match="shards 1, 2"):
            remove(growth.store, 1, force=True, reason="lost")
    assert (growth.store.latest().policy("d").replicas, growth.store.latest().node(1).state) == (2, "joined")
