"""`shard verify` after one changed byte, in each order of the answers, the report of the damage and the healing."""

import asyncio
import json
import threading

import pytest

from etcdmeta import admin
from etcdmeta.admin import healing_wait
from etcdmeta.copies.healing import Healing
from etcdmeta.errors import WaitTimedOut
from etcdmeta.node.repair.healing import RowHealing
from etcdmeta.node.repair.transfer import RowTransfer
from tests.damage.checked_shards import CheckedShard
from tests.damage.reference_node import ReferenceNode, on_both_storages
from tests.rigs.waiting import TIMEOUT

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _allow_late_reports(monkeypatch):
    """A busy machine can delay the report of damage."""
    monkeypatch.setattr(healing_wait, "DAMAGE_REPORT_SECONDS", TIMEOUT)


@pytest.fixture
def salvages(monkeypatch):
    """No salvage begins before this event is set."""
    may_begin, remove_damage = threading.Event(), RowHealing.remove_damage

    async def remove_later(healing, shard_id):
        await asyncio.to_thread(may_begin.wait, TIMEOUT)
        await remove_damage(healing, shard_id)

    monkeypatch.setattr(RowHealing, "remove_damage", remove_later)
    yield may_begin
    may_begin.set()


def make_damaged_shard(cluster, rng, **options):
    """Returns the shard, its intact owner n1, and its damaged owner n2."""
    intact, victim = ReferenceNode(cluster, **options), ReferenceNode(cluster, **options)
    shard = CheckedShard(cluster, "metrics")
    shard.write(intact, range(40))
    shard.change_value(victim, 5, rng)
    return shard, intact, victim


def let_a_read_find_it(cluster, shard, victim):
    shard.read(victim)
    cluster.wait_for(lambda now: now.shard(shard.id).owner(victim.id).damage)


def verify(cluster, **options):
    return admin.verify_shards(cluster.store, **{"timeout": TIMEOUT} | options)


def check_healed(result, shard, victim):
    assert (result.problems, result.verified, result.healed_nodes) == ({}, [shard.id], {shard.id: [victim.id]})
    assert [warning.partition(" had a damaged copy")[0] for warning in result.warnings] == [f"n{victim.id}"]
    assert victim.stored(shard) == shard.acknowledged
    assert "Last verified: 2" in shard.explain()


@on_both_storages
def test_the_table_says_that_a_copy_was_damaged_and_has_healed(cluster, rng, storage):
    shard, _, _ = make_damaged_shard(cluster, rng, storage=storage)
    said = cluster.do("shard verify")
    assert f"{shard.id} damaged on n2, healed, verified nothing" in said
    assert "n1" not in said
    assert "Last verified: 2" in shard.explain()
    assert "damaged" not in cluster.do("shard verify")


def test_json_names_the_healed_node(cluster, rng):
    make_damaged_shard(cluster, rng)
    said = cluster.do("shard verify -q -o json")
    document, _ = json.JSONDecoder().raw_decode(said[said.index("{") :])
    assert [(item["verified"], item["healedNodes"]) for item in document["items"]] == [(True, ["2"])]


@pytest.mark.parametrize("first", [1, 2], ids=["the intact node finds it", "the damaged node finds it"])
def test_the_answers_come_before_the_report_of_the_damage(cluster, rng, monkeypatch, first):
    shard, _, victim = make_damaged_shard(cluster, rng)
    has_pushed, have_answered = threading.Event(), threading.Event()
    share, report = RowTransfer.share, Healing._report

    async def share_in_order(transfer, job):
        if transfer._node_id != first:
            await asyncio.to_thread(has_pushed.wait, TIMEOUT)
        try:
            return await share(transfer, job)
        finally:
            has_pushed.set()

    def note(progress):
        if progress.done == progress.total:
            have_answered.set()

    monkeypatch.setattr(RowTransfer, "share", share_in_order)
    monkeypatch.setattr(Healing, "_report", lambda healing: have_answered.is_set() and report(healing))
    check_healed(verify(cluster, report=note), shard, victim)


def test_the_healing_is_over_before_the_command_looks(cluster, rng):
    shard, intact, victim = make_damaged_shard(cluster, rng)
    waits = []
    result = verify(cluster, report=lambda _: shard.wait_until_complete_on(intact, victim), on_wait=waits.append)
    check_healed(result, shard, victim)
    assert not waits


@pytest.mark.parametrize("is_known", [False, True], ids=["found by the command", "known before"])
def test_the_command_waits_for_a_slow_healing(cluster, rng, salvages, is_known):
    shard, _, victim = make_damaged_shard(cluster, rng)
    if is_known:
        let_a_read_find_it(cluster, shard, victim)
    waits = []
    result = verify(cluster, on_wait=lambda text: (waits.append(text), salvages.set()))
    check_healed(result, shard, victim)
    assert waits == [f"waiting for shard {shard.id} to heal on n2"]


def test_a_healing_without_progress_ends_the_wait(cluster, rng, salvages):
    shard, _, victim = make_damaged_shard(cluster, rng)
    let_a_read_find_it(cluster, shard, victim)
    answer = cluster.run("shard verify --patience 1s")
    assert answer.code == 8
    assert "not verified ? the copy on node 2 is damaged: its file" in answer.text
    assert "; its healing has shown no progress for 1 s" in answer.text
    assert f"Next: `etcdmeta shard explain {shard.id}`" in answer.text
    assert "The copy on n2 is damaged" in shard.explain()
    with pytest.raises(WaitTimedOut):
        verify(cluster, timeout=2)

    salvages.set()
    cluster.do("shard verify")


def test_a_healing_that_fails_is_not_awaited(cluster, rng, monkeypatch):
    async def fail(_healing, _shard_id):
        raise OSError("the disk refuses")

    shard, _, _ = make_damaged_shard(cluster, rng)
    monkeypatch.setattr(RowHealing, "remove_damage", fail)
    problem = verify(cluster, patience=2 * TIMEOUT).problems[shard.id]
    assert problem.startswith("the copy on node 2 is damaged: its file")
    assert problem.endswith("; it does not heal, because its node cannot remove the damaged parts")
    assert "the disk refuses" in shard.explain()


def test_without_an_intact_copy_nothing_is_awaited(cluster, rng):
    node = ReferenceNode(cluster)
    shard = CheckedShard(cluster, "metrics")
    shard.write(node, range(40))
    shard.change_value(node, 5, rng)
    assert verify(cluster, patience=2 * TIMEOUT).problems[shard.id].startswith("the copy on node 1 is damaged")
    assert f"etcdmeta shard repair {shard.id}" in shard.explain()
