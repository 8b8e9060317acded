"""What waits for a copy in doubt continues by itself. ``tests/report/test_doubts.py`` has the rules."""

import threading
from unittest.mock import patch

import pytest

from etcdmeta.admin.shards import prepare_copy
from etcdmeta.commands.doubts import ReportDoubts
from etcdmeta.commands.file_check import RequestFileCheck
from etcdmeta.copies.doubt_reports import DoubtReporting
from etcdmeta.copies.file_checking import FileChecking
from etcdmeta.copies.node_jobs import NodeJobs
from etcdmeta.copies.verification_schedule import VerificationSchedule
from etcdmeta.errors import NodeUnavailable
from etcdmeta.model.plans import Move
from etcdmeta.services.applier import PlanApplier
from tests.rigs.parts import sharing_rig
from tests.rigs.waiting import TIMEOUT, wait_until
from tests.services.applying.plans import make_draft, running_applier, start_plan
from tests.store.worlds import etcd_world


@pytest.fixture
def site(etcd_cluster, etcd_prefix, tmp_path):
    """Two nodes own shard 1. None of them runs yet."""
    with sharing_rig(etcd_world(etcd_cluster, etcd_prefix), tmp_path) as site:
        site.create_shard()
        yield site


def report_doubts(site, node_id, *shard_ids):
    site.store.execute(ReportDoubts(node_id=node_id, shards=shard_ids))


def test_a_plan_continues_when_a_doubt_ends(site):
    report_doubts(site, 1, 1)
    report_doubts(site, 2, 1)
    start_plan(site.store, make_draft(Move(1, 1, site.add_node().id)))
    with (
        patch.object(PlanApplier, "wait", autospec=True, side_effect=PlanApplier.wait) as wait,
        running_applier(PlanApplier(site.store)),
    ):
        wait_until(lambda: wait.called, lambda: "the applier does not wait")
        assert 3 not in site.statuses()
        report_doubts(site, 2)
        assert site.wait_status(3, "copying").source == 2


def test_a_verification_continues_when_a_doubt_ends(site):
    report_doubts(site, 2, 1)
    node, original = site.nodes[1], VerificationSchedule.put_aside
    with patch.object(VerificationSchedule, "put_aside", autospec=True, side_effect=original) as put_aside:
        node.start()
        wait_until(lambda: put_aside.called, lambda: "it is not put aside")
    assert not node.begun
    report_doubts(site, 2)
    wait_until(lambda: node.shared, lambda: "it is not verified")


def test_the_answer_to_a_file_check_comes_after_the_report_of_the_doubts(site, monkeypatch):
    may_report, was_sent_early = threading.Event(), []
    report, step = DoubtReporting._report, FileChecking.step

    async def step_and_allow_report(job):
        has_looked, sleep = job._unsent is not None, await step(job)
        if has_looked and not may_report.is_set():
            was_sent_early.append(job._unsent is None)
            may_report.set()
        return sleep

    node = site.nodes[1]
    node.start()
    wait_until(lambda: node.gate._file.times.doubt_from, lambda: "a crash would leave no doubt")
    with patch.object(NodeJobs, "prove_stop"):
        node.crash()
    monkeypatch.setattr(DoubtReporting, "_report", lambda job: may_report.is_set() and report(job))
    monkeypatch.setattr(FileChecking, "step", step_and_allow_report)
    node.open_gate()
    node.start()
    site.store.execute(RequestFileCheck(node_id=1))
    site.store.wait_for(lambda now: now.verification(1).current_file_check.answered, TIMEOUT)
    assert was_sent_early == [False]


def test_a_source_that_must_pull_is_refused(site):
    target = site.add_node().id
    report_doubts(site, 1, 1)
    with pytest.raises(NodeUnavailable, match="in doubt on n1"):
        prepare_copy(site.store, 1, 1, target)
