"""The history of one shard, if its group has several."""

from __future__ import annotations

import pytest

from etcdmeta.commands.shard import FailOwner
from etcdmeta.embedded import Cluster
from etcdmeta.report.shard_explain import select_shard_events
from tests.cli.conftest import Cli
from tests.cli.display.test_shard_screens import event
from tests.cli.small_cluster import small_cluster
from tests.report.snapshots import owner

ONE, FAILED = (owner(1),), (owner(1, "failed", reason="x"),)


def select(*events: tuple[str, object]) -> list[str]:
    history = [
        event(number, command, command, owners)  # type: ignore[arg-type]
        for number, (command, owners) in enumerate(events)
    ]
    return [found.command for found in select_shard_events(history, 1)]


def test_operations_on_another_shard_are_left_out() -> None:
    assert select(("create shard group", ONE), ("fail owner", ONE), ("begin copy", ONE)) == ["create shard group"]
    assert select(("create shard group", ONE), ("fail owner", FAILED), ("begin copy", FAILED)) == [
        "create shard group",
        "fail owner",
    ]


def test_operations_on_the_group_are_included() -> None:
    assert select(("create shard group", ONE), ("truncate shard groups", ONE)) == [
        "create shard group",
        "truncate shard groups",
    ]


def test_operations_with_unknown_owners_are_included() -> None:
    events = [("create shard group", None), ("fail owner", None), ("fail owner", ONE), ("fail owner", ONE)]
    assert select(*events) == [command for command, _ in events[:3]]
    events = [("create shard group", ONE), ("fail owner", None), ("set owner status", ONE)]
    assert select(*events) == [command for command, _ in events], "the owner may have failed and recovered"


def test_timeline_of_one_of_two_shards(etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str) -> None:
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster:
        one, other = cluster.shards[:2]
        cluster.store.fail_owner(other, min(cluster.owners(other)), "disk full")
        cluster.store.fail_owner(one, min(cluster.owners(one)), "power")
        assert cluster.store.snapshot().group_of_shard(one) == cluster.store.snapshot().group_of_shard(other)
        events = etcd_cli("shard", "timeline", str(one), "-o", "json").items
    assert [event["command"] for event in events] == ["create shard group", "fail owner"]
    assert "power" in events[1]["summary"]


@pytest.mark.long
def test_operations_in_one_transaction_are_listed_separately(
    etcd_cli: Cli, etcd_cluster: Cluster, etcd_prefix: str
) -> None:
    """All operations of a transaction have the same owners afterwards, so the cause of each change must be found."""
    with small_cluster(etcd_cli, etcd_cluster, etcd_prefix) as cluster:
        one, other = cluster.shards[:2]
        losing, losing_too = sorted(cluster.owners(one))[:2]
        with cluster.store.batch() as batch:
            batch.execute(FailOwner(shard_id=one, node_id=losing, reason="fire"))
            batch.execute(FailOwner(shard_id=one, node_id=losing_too, reason="water", force=True))
            batch.execute(FailOwner(shard_id=other, node_id=min(cluster.owners(other)), reason="power"))
        events = etcd_cli("shard", "timeline", str(one), "-o", "json").items
        (explanation,) = etcd_cli("shard", "explain", str(one), "-o", "json").items
    assert [event["command"] for event in events] == ["create shard group", "fail owner", "fail owner"]
    assert ["fire" in events[1]["summary"], "water" in events[2]["summary"]] == [True, True]
    assert events[1]["revision"] == events[2]["revision"], "otherwise this test is pointless"
    changes = {owner["nodeId"]: owner["history"][-1]["what"] for owner in explanation["owners"]}
    assert changes[str(losing)] == "active → failed (fire)"
    assert changes[str(losing_too)] == "active → failed (water)"
