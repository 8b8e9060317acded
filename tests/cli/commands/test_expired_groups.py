"""``group delete --expired`` deletes the shard groups that the service ``retention`` leaves."""

from __future__ import annotations

import time

import pytest

from etcdmeta.commands.group_maintenance import ExpireShardGroups
from etcdmeta.embedded import Cluster
from etcdmeta.errors import DatabaseNotFound
from etcdmeta.model.entities import Liveness
from etcdmeta.records import keys
from etcdmeta.records.codec import encode_record
from etcdmeta.records.transaction import Put, Transaction
from etcdmeta.store import MetaStore
from tests.cli.conftest import Cli

HOUR = 3600 * 10**9


def create_groups(store: MetaStore, counts: dict[str, int]) -> None:
    """Create shard groups of one hour in databases that keep a day. All except the current ones have expired."""
    store.add_node("n1:1")
    now = time.time_ns()
    for database, count in counts.items():
        store.create_database(database, duration="INF", group_duration="1h")
        for hours in (0, *range(100, 99 + count)):
            store.create_shard_group(database, "autogen", now - hours * HOUR)
        store.alter_policy(database, "autogen", duration="1d")


def live_groups(store: MetaStore, database: str) -> int:
    return store.read_consistent().policy(database).group_count()


def test_health_warns_and_delete_removes_expired_groups(etcd_cli: Cli, etcd_store: MetaStore) -> None:
    create_groups(etcd_store, {"a": 36, "b": 3})
    health = etcd_cli("health", "-o", "json")
    assert health.code == 10
    (warning,) = [text for text in health.json["summary"]["reasons"] if "retention" in text]
    assert warning.startswith("retention has not deleted 37 expired shard groups yet, because one pass deletes at most")
    assert "`etcdmeta group delete --expired`" in warning
    assert etcd_cli("group", "delete").code == 2
    assert etcd_cli("group", "delete", "--expired", "nope", "--yes").code == 3
    asked = etcd_cli("group", "delete", "--expired")
    assert asked.code == 2, "no terminal to ask on"
    assert "this deletes 37 expired shard groups (35 of a.autogen, 2 of b.autogen)" in asked.err
    dry = etcd_cli("group", "delete", "--expired", "--dry-run")
    assert "dry run: nothing was written" in dry.err
    assert "37 expired shard groups" in dry.err
    assert [live_groups(etcd_store, name) for name in "ab"] == [36, 3]
    assert "marked 2 shard groups as deleted" in etcd_cli("group", "delete", "--expired", "b", "--yes").out
    assert [live_groups(etcd_store, name) for name in "ab"] == [36, 1]
    result = etcd_cli("group", "delete", "--expired", "a.autogen", "b", "--yes", "-o", "json")
    assert result.code == 0
    assert len(result.items) == 35
    assert all(item["deletedAt"] for item in result.items)
    assert [live_groups(etcd_store, name) for name in "ab"] == [1, 1]
    assert "nothing changed" in etcd_cli("group", "delete", "--expired", "--yes").out
    assert not any("retention" in text for text in etcd_cli("health", "-o", "json").json["summary"]["reasons"])


def test_clock_of_one_machine_is_not_trusted(
    etcd_cli: Cli, etcd_cluster: Cluster, etcd_store: MetaStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If this machine is a year ahead, the clocks of the nodes count. Without nodes the command is refused."""
    create_groups(etcd_store, {"a": 1})
    now = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: now() + 365 * 24 * HOUR)
    refused = etcd_cli("group", "delete", "--expired", "--yes")
    assert refused.code == 5
    assert "correct the clock" in refused.err
    liveness = Liveness(node_id=1, instance=1, since=1, clock=now())
    put = Put(etcd_store.keyspace.absolute(keys.liveness(1)), encode_record(liveness))
    etcd_store.strategy.transact(Transaction((), (put,)), deadline=time.monotonic() + 20)
    assert "nothing changed" in etcd_cli("group", "delete", "--expired", "--yes").out
    assert live_groups(etcd_store, "a") == 1


@pytest.mark.long
def test_each_step_reports_remaining_groups() -> None:
    with MetaStore.open("local://") as store:
        create_groups(store, {"a": 41})
        command = ExpireShardGroups(now=time.time_ns(), most=35, database="a")
        first = store.execute(command)
        assert (len(first.result["group_ids"]), first.result["left"], first.more) == (30, 10, True)
        second = store.execute(command.next_step(first.result))
        assert (len(second.result["group_ids"]), second.result["left"], second.more) == (5, 5, False)
        with pytest.raises(DatabaseNotFound):
            store.execute(command.model_copy(update={"database": "nope"}))
