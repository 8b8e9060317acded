"""What follows from several troubles at once."""

from __future__ import annotations

import grpc
import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.consensus.channels import connection_error
from etcdmeta.errors import Unavailable
from etcdmeta.model.plans import Move
from etcdmeta.report.cluster_health import ClusterHealth
from etcdmeta.report.etcd_troubles import join_troubles
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.verdicts import judge, list_reasons, list_steps, tolerate
from tests.cli.commands.test_health import CURRENT, ONE, Member, answers, cache, troubles_of_etcd
from tests.report.disk_snapshots import POLICY, cluster_with, fill
from tests.report.plan_snapshots import plan_record, put_plan
from tests.report.snapshots import NOW, SNAPSHOT_INFO, owner


def troubles_of(cluster, members=ONE, freshness=CURRENT):
    view = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)
    return join_troubles(troubles_of_etcd(ClusterHealth(members, freshness)), view.findings)


def steps_of(troubles):
    return " ".join(f"{step.command} {step.remark}" for step in list_steps(troubles))


def with_a_down_node_and_a_filling_disk():
    cluster = fill(cluster_with(2, 2), {1: 93, 2: 30})
    cluster.node(3, live=False)
    return cluster


class DeadlineExceeded(grpc.RpcError):
    def code(self):
        return grpc.StatusCode.DEADLINE_EXCEEDED

    def details(self):
        return ""


def test_the_advice_on_a_timeout_does_not_depend_on_the_words_of_the_error():
    slow = connection_error(DeadlineExceeded(), "b", "b", "etcd member")
    slow.message = "b is slow"
    assert "raise --timeout" in steps_of(troubles_of(cluster_with(), ONE | {"b": slow}))
    other = Unavailable("b cannot go back in time")
    assert "raise --timeout" not in steps_of(troubles_of(cluster_with(), ONE | {"b": other}))


@pytest.mark.parametrize(
    "state",
    [
        {"members": answers(Member("a", alarms=("NOSPACE",)))},
        {"freshness": cache(FollowerState.STALE, 3.0, Unavailable("gone"))},
        {"freshness": cache(FollowerState.STALE, 31.0)},
    ],
    ids=["full", "cut off", "too old"],
)
def test_no_step_for_a_node_is_given_while_etcd_needs_help(state):
    cluster = with_a_down_node_and_a_filling_disk()
    assert "node show 3" in steps_of(troubles_of(cluster))
    assert "node show 3" not in steps_of(troubles_of(cluster, **state))


def test_a_lenient_verdict_still_counts_a_node_that_is_down():
    troubles = tolerate(troubles_of(with_a_down_node_and_a_filling_disk()))
    assert (judge(troubles), list_reasons(troubles)) == ("degraded", ["node down: n3"])


def test_a_shard_that_a_running_plan_moves_may_have_an_owner_too_many():
    cluster = cluster_with(0, 0, replicas=1)
    cluster.group(1, POLICY, NOW, {1: [owner(1), owner(2)], 2: [owner(1), owner(2)]})
    assert list_reasons(troubles_of(cluster)) == ["2 shards with too many copies"]
    put_plan(cluster, plan_record(), [Move(shard_id=1, from_node=1, to_node=2)])
    assert list_reasons(troubles_of(cluster)) == ["1 shard with too many copies"]
