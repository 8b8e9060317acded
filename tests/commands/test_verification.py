"""The rules of the commands for a node's verification record."""

import pytest

from etcdmeta import errors
from etcdmeta.commands.damage import CountStart
from etcdmeta.commands.verification import AnswerVerification, ReportFinding, ReportVerified, RequestVerification
from etcdmeta.model import verification_record as limits


@pytest.fixture
def ids(meta_store):
    node_id = meta_store.add_node("db-1:8088").id
    meta_store.execute(CountStart(node_id=node_id, starts=4))
    return {"node_id": node_id, "epoch": meta_store.latest().position.epoch}


def test_a_repeated_finding_counts_once_and_problems_do_not_push_it_out(meta_store, ids):
    difference = ReportFinding(**ids, shard_id=5, at=1, lacking=2, sent_rows=900)
    assert [meta_store.execute(difference).changed for _ in range(2)] == [True, False]
    for shard_id in range(1, 41):
        meta_store.execute(ReportFinding(**ids, shard_id=shard_id, at=2, problem="no answer"))
    meta_store.execute(ReportVerified(**ids, revision=1, at=3, solved=(5, 40)))
    record = meta_store.latest().verification(1)
    assert (record.starts, record.repaired_rows) == (4, 900)
    assert [finding.shard_id for finding in record.findings] == [5, *range(9, 40)]


def test_a_late_answer_changes_nothing(meta_store, ids):
    for _ in range(2):
        meta_store.execute(RequestVerification(node_id=1, shard_ids=(7, 8)))
    assert not meta_store.execute(AnswerVerification(**ids, request=1, done=2)).changed
    meta_store.execute(AnswerVerification(**ids, request=2, done=2))
    meta_store.execute(AnswerVerification(**ids, request=2, done=1))
    assert meta_store.latest().verification(1).answer.is_finished


def test_the_largest_record_is_far_below_the_limit(meta_store, ids):
    huge, text = 2**64 - 1, "x" * 512
    shard_ids = tuple(range(huge - limits.MAX_REQUESTED_SHARDS, huge))
    findings = (
        *[(huge, 2**62, huge, huge, 0, "")] * limits.MAX_ANSWERED_DIFFERENCES,
        *[(huge, 2**62, huge, 0, huge, text)] * limits.MAX_ANSWERED_PROBLEMS,
    )
    meta_store.execute(ReportVerified(**ids, revision=1, at=1, spans=((huge, huge, 2**62),) * limits.MAX_SPANS))
    meta_store.execute(RequestVerification(node_id=1, shard_ids=shard_ids))
    meta_store.execute(
        AnswerVerification(**ids, request=1, done=len(shard_ids), failed_shards=shard_ids, findings=findings)
    )
    assert len(meta_store.latest().verification(1).stored) < 350_000


def test_bad_input_is_refused(meta_store, ids):
    for command in (
        RequestVerification(node_id=1, shard_ids=()),
        RequestVerification(node_id=1, shard_ids=(-1,)),
        RequestVerification(node_id=1, shard_ids=(1,) * (limits.MAX_REQUESTED_SHARDS + 1)),
        ReportFinding(**ids, shard_id=1, at=1),
        ReportFinding(**ids, shard_id=1, at=1, problem="two\nlines"),
        ReportVerified(**ids, revision=1, at=1, spans=((1, 1, 2**63),)),
        AnswerVerification(**ids, request=1, done=-1),
    ):
        with pytest.raises(errors.InvalidInput):
            meta_store.execute(command)
    with pytest.raises(errors.Refused, match="restored"):
        meta_store.execute(ReportVerified(node_id=1, epoch=ids["epoch"] ^ 1, revision=1, at=1))
    with pytest.raises(errors.Refused, match="cannot compare"):
        meta_store.execute(RequestVerification(node_id=meta_store.add_node("db-2:8088").id, shard_ids=(1,)))
