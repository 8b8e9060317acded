"""What follows from several troubles at once, and that the screens agree on it."""

from __future__ import annotations

import grpc
import pytest

from etcdmeta.cache.state import FollowerState
from etcdmeta.cli.commands.check import describe_health
from etcdmeta.consensus.channels import connection_error
from etcdmeta.errors import Unavailable
from etcdmeta.model.entities import ClusterRecord
from etcdmeta.model.health import Health
from etcdmeta.records import keys
from etcdmeta.report.cluster_health import ClusterHealth, count_nodes
from etcdmeta.report.shard_status import ShardFilter, evaluate_shards
from etcdmeta.report.troubles import find_health_troubles
from etcdmeta.report.verdicts import Trouble, TroubleKind, judge, list_reasons, list_steps, tolerate
from tests.cli.commands.test_health import CURRENT, ONE, Member, answers, cache
from tests.report.disk_snapshots import POLICY, cluster_with, fill
from tests.report.snapshots import NOW, SNAPSHOT_INFO, owner


def troubles_of(cluster, members=ONE, freshness=CURRENT):
    snapshot = cluster.snapshot()
    return find_health_troubles(ClusterHealth(members, freshness, count_nodes(snapshot, NOW)), snapshot, NOW)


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
    assert (judge(troubles), list_reasons(troubles)) == ("degraded", ["down: n3"])


def test_check_names_a_warning_without_changing_its_exit_code_or_working_out_steps():
    warning = Trouble(TroubleKind.PLACEMENT, Health.OK, "n1 is idle", steps=pytest.fail)
    assert describe_health(ClusterHealth(ONE, CURRENT), [warning]) == (0, "n1 is idle")


def test_a_held_cluster_is_degraded_on_both_screens():
    """The worst shard is an orphan, which is better than degraded."""
    cluster = cluster_with(0)
    cluster.group(1, POLICY, NOW, {1: [owner(1), owner(9)]})
    cluster.put(keys.CLUSTER, ClusterRecord(cluster_id=1, epoch=1, held=True))
    view = evaluate_shards(cluster.snapshot(), SNAPSHOT_INFO, ShardFilter(), now=NOW)
    assert view.summary.by_health == {"orphan": 1}
    assert view.summary.verdict == judge(troubles_of(cluster)) == "degraded"
