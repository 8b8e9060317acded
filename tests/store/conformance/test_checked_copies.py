"""The commands for damage, verification and leftover files store the same through every strategy.

Their nested lists, texts among numbers, and times of 64 bits are what an agent could change on the way.
"""

from __future__ import annotations

from etcdmeta.commands.damage import AcceptDamage, CountStart, EndDamage, ReportDamage
from etcdmeta.commands.leftovers import DeleteLeftovers, DiscardShardFiles, ReportHandOver, ReportLeftovers
from etcdmeta.commands.verification import (
    AnswerVerification,
    ReportFinding,
    ReportVerified,
    RequestVerification,
    pack_finding,
)
from etcdmeta.model.leftover_files_record import LeftoverBatch
from etcdmeta.model.verification_record import Finding, VerifiedSpan
from tests.store.conftest import runs_on
from tests.store.worlds import DAY, NOW, World

AT = NOW + 1
"""A double cannot hold this time."""
LARGE_ID = 2**64 - 1


@runs_on("agent")
def test_damage(world: World) -> None:
    store = world.open()
    store.join_node("a:1", bytes(32))
    store.create_database("metrics", replicas=1)
    copy = {"shard_id": store.create_shard_group("metrics", "autogen", NOW).shards[0].id, "node_id": 1}

    store.execute(ReportDamage(**copy, reason="a row was changed"))
    store.execute(AcceptDamage(**copy))
    (owner,) = store.snapshot().shard(copy["shard_id"]).owners
    assert (owner.damage, owner.damage_accepted) == ("a row was changed", True)

    store.execute(EndDamage(**copy, attempt=owner.attempt))
    assert store.snapshot().shard(copy["shard_id"]).owners[0].has_intact_copy


@runs_on("etcd")
def test_verification(world: World) -> None:
    store = world.open()
    store.join_node("a:1", bytes(32))
    sender = {"node_id": 1, "epoch": store.snapshot().position.epoch}
    problem = Finding(shard_id=LARGE_ID, time=AT, node_id=2, withheld_rows=5, problem="404")

    store.execute(CountStart(node_id=1, starts=3))
    store.execute(RequestVerification(node_id=1, shard_ids=(1, LARGE_ID)))
    store.execute(AnswerVerification(**sender, request=1, done=2, findings=(pack_finding(problem),)))
    store.execute(ReportFinding(**sender, shard_id=1, at=AT, lacking=2, sent_rows=900))
    store.execute(ReportVerified(**sender, revision=7, at=AT, spans=((1, LARGE_ID, AT),)))
    store.execute(ReportHandOver(shard_id=1, node_id=1, sent=((2, 30), (3, 4))))

    record = store.snapshot().verification(1)
    assert (record.starts, record.requested_shards, record.repaired_rows) == (3, (1, LARGE_ID), 934)
    assert record.answer.findings == (problem,)
    assert record.findings == (Finding(shard_id=1, time=AT, node_id=2, sent_rows=900),)
    assert record.verified == (VerifiedSpan(first_shard=1, last_shard=LARGE_ID, time=AT),)


@runs_on("etcd")
def test_leftover_files(world: World) -> None:
    store = world.open()
    store.join_node("a:1", bytes(32))
    sender = {"node_id": 1, "epoch": store.snapshot().position.epoch}
    listed = {"shards": ((7, LARGE_ID), (8,)), "delete_at": (AT, None), "problems": ("", "no answer")}

    store.execute(ReportLeftovers(**sender, **listed, grace=DAY))
    store.execute(DeleteLeftovers(**sender, shard_ids=(LARGE_ID,)))
    store.execute(DiscardShardFiles(**sender, shard_id=8))

    record = store.snapshot().leftovers(1)
    assert record.batches == (
        LeftoverBatch(delete_at=AT, shards=(7, LARGE_ID)),
        LeftoverBatch(delete_at=None, shards=(8,), problem="no answer"),
    )
    assert (record.due, record.discarded, record.grace) == ((LARGE_ID,), (8,), DAY)
