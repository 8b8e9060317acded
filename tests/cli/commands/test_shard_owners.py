"""`etcdmeta shard copy`, `cancel`, `remove-owner`, `explain`, `map` and `timeline`."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from datetime import datetime

import pytest

from etcdmeta.store import MetaStore
from tests.cli.conftest import FORMATS, Cli, press_ctrl_c, timing_out, while_waiting
from tests.cli.etcd_choice import mostly_in_process, on_real_etcd
from tests.cli.stored_keys import read_keys

pytestmark = mostly_in_process

TIME = "2026-11-23T12:00:00Z"


@dataclass(frozen=True)
class ThreeNodes:
    """Nodes ``first`` and ``second`` own shard 1 of metrics.autogen; node ``spare`` owns nothing."""

    cli: Cli
    store: MetaStore
    first: int
    second: int
    spare: int

    def status(self, node_id: int) -> str | None:
        owner = self.store.snapshot().shard(1).owner(node_id)
        return None if owner is None else str(owner.status)


@pytest.fixture
def cluster(etcd_cli: Cli, etcd_store: MetaStore) -> ThreeNodes:
    for host in ("a:8088", "b:8088", "c:8088"):
        etcd_store.add_node(host)
    etcd_store.create_database("metrics", replicas=2)
    etcd_store.create_shard_group("metrics", "autogen", datetime.fromisoformat(TIME))
    first, second = (owner.node_id for owner in etcd_store.snapshot().shard(1).owners)
    return ThreeNodes(etcd_cli, etcd_store, first, second, ({1, 2, 3} - {first, second}).pop())


def copy_command(cluster: ThreeNodes) -> tuple[str, ...]:
    return ("shard", "copy", "1", "--from", f"n{cluster.first}", "--to", str(cluster.spare))


def check_status(cluster: ThreeNodes, node_id: int, status: str | None) -> None:
    cluster.store.read_consistent()
    assert cluster.status(node_id) == status


@on_real_etcd
def test_copy(cluster: ThreeNodes) -> None:
    result = cluster.cli(*copy_command(cluster), "-o", "json")
    assert result.code == 0
    assert result.items[0]["owners"][-1]["status"] == "copying"
    check_status(cluster, cluster.spare, "copying")
    again = cluster.cli(*copy_command(cluster))
    assert (again.code, "nothing changed" in again.out) == (0, True)


def test_a_dry_run_writes_nothing(cluster: ThreeNodes) -> None:
    before = read_keys(cluster.store)
    wanted = [
        (copy_command(cluster), "begin copy"),
        (("shard", "remove-owner", "1", str(cluster.first), "--force", "--reason", "x"), "remove owner"),
    ]
    for arguments, command in wanted:
        result = cluster.cli(*arguments, "--dry-run", "-o", "json")
        assert (result.code, result.json["kind"], result.items[0]["command"]) == (0, "PlanList", command)
    assert read_keys(cluster.store) == before


def test_wait_for_a_copy(cluster: ThreeNodes) -> None:
    with timing_out():
        late = cluster.cli(*copy_command(cluster), "--wait", "--timeout", "1m")
    assert late.code == 124
    assert "copying" in late.err
    attempt = cluster.store.read_consistent().shard(1).last_attempt
    finishing = threading.Thread(target=lambda: cluster.store.finish_copy(1, cluster.spare, attempt))
    finishing.start()
    result = cluster.cli(*copy_command(cluster), "--wait", "--timeout", "30s", "-o", "json")
    finishing.join()
    if result.code == 0:
        assert result.items[0]["owners"][-1]["status"] == "active"
    else:  # the copy was complete before the command began
        assert (result.code, "already owns shard 1" in result.err) == (4, True)


def test_wait_for_a_copy_that_fails(cluster: ThreeNodes) -> None:
    with while_waiting(lambda: cluster.store.fail_owner(1, cluster.spare, "no room")):
        result = cluster.cli(*copy_command(cluster), "--wait")
    assert (result.code, "copies shard 1" in result.out, "failed: no room" in result.err) == (4, True, True)


def test_ctrl_c_does_not_cancel_the_copy(cluster: ThreeNodes) -> None:
    with while_waiting(press_ctrl_c):
        result = cluster.cli(*copy_command(cluster), "--wait")
    assert (result.code, "copies shard 1" in result.out) == (130, True)
    check_status(cluster, cluster.spare, "copying")


@on_real_etcd
def test_cancel(cluster: ThreeNodes) -> None:
    assert cluster.cli("shard", "cancel", "1", str(cluster.first), "--yes").code == 4, "this owner serves the shard"
    assert cluster.cli(*copy_command(cluster)).code == 0
    asked = cluster.cli("shard", "cancel", "1", str(cluster.spare))
    assert (asked.code, "add --yes" in asked.err) == (2, True)
    assert cluster.cli("shard", "cancel", "1", str(cluster.spare), terminal=True, stdin="n\n").code != 0
    check_status(cluster, cluster.spare, "copying")
    assert cluster.cli("shard", "cancel", "1", str(cluster.spare), terminal=True, stdin="y\n").code == 0
    check_status(cluster, cluster.spare, None)


def test_cancel_does_not_affect_a_new_attempt(cluster: ThreeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cluster.cli(*copy_command(cluster)).code == 0

    def copy_again(*_: object, **__: object) -> None:
        cluster.store.fail_owner(1, cluster.spare, "no room")
        cluster.store.begin_copy(1, cluster.first, cluster.spare)

    monkeypatch.setattr("etcdmeta.cli.runtime.execute.confirm", copy_again)
    result = cluster.cli("shard", "cancel", "1", str(cluster.spare))
    assert (result.code, "a newer one has begun" in result.err) == (4, True)
    check_status(cluster, cluster.spare, "copying")
    monkeypatch.undo()
    assert cluster.cli("shard", "cancel", "1", str(cluster.spare), "--yes").code == 0


def test_cancel_removes_an_owner_that_failed_without_a_copy(cluster: ThreeNodes) -> None:
    cluster.store.fail_owner(1, cluster.second, "disk full")
    assert cluster.cli("shard", "cancel", "1", str(cluster.second), "--yes").code == 0
    check_status(cluster, cluster.second, None)


@on_real_etcd
def test_remove_owner(cluster: ThreeNodes) -> None:
    first, second = str(cluster.first), str(cluster.second)
    refused = cluster.cli("shard", "remove-owner", "1", first, "--yes")
    assert (refused.code, "wants 2" in refused.err) == (4, True)
    assert "--force --reason TEXT" in refused.err, "the error says what to type"
    forced = ("--force", "--reason", "sold")
    asked = cluster.cli("shard", "remove-owner", "1", first, *forced)
    assert (asked.code, "1 owner will serve it" in asked.err) == (2, True)
    assert cluster.cli("shard", "remove-owner", "1", first, *forced, "--yes").code == 0
    check_status(cluster, cluster.first, None)
    last = cluster.cli("shard", "remove-owner", "1", second, *forced, "--yes")
    assert (last.code, "last" in last.err) == (4, True)
    assert "--allow-last" in last.err, "the error says what to type"
    gone = cluster.cli("shard", "remove-owner", "1", second, *forced, "--allow-last", "--yes", "-o", "json")
    assert gone.code == 0
    assert gone.items[0]["owners"] == []
    (explanation,) = cluster.cli("shard", "explain", "1", "-o", "json").items
    changes = [owner["history"][-1]["what"] for owner in explanation["formerOwners"]]
    assert changes == ["removed (forced: sold)"] * 2


@pytest.mark.parametrize("forms", FORMATS)
@pytest.mark.soak
def test_every_format(cluster: ThreeNodes, forms: tuple[str, ...]) -> None:
    for verb in (("map",), ("explain", "1"), ("timeline", "1")):
        for kind in forms:
            result = cluster.cli("shard", *verb, "-o", kind)
            assert (result.code, bool(result.out)) == (0, True), (verb, kind)


@on_real_etcd
def test_explain_and_timeline_of_a_copy(cluster: ThreeNodes) -> None:
    cluster.store.begin_copy(1, cluster.first, cluster.spare)
    cluster.store.fail_owner(1, cluster.spare, "disk full")
    (item,) = cluster.cli("shard", "explain", "1", "-o", "json").items
    history = next(owner for owner in item["owners"] if owner["nodeId"] == str(cluster.spare))["history"]
    changes = [change["what"] for change in history]
    assert changes == [f"added, copying from n{cluster.first}", "copying → failed (disk full)"]
    assert item["next"][0] == f"etcdmeta shard copy 1 --from {cluster.first} --to {cluster.spare}"
    result = cluster.cli(*item["next"][0].split()[1:])
    assert result.code == 0, "the suggested command works"
    events = cluster.cli("shard", "timeline", "1", "-o", "json").items
    assert [event["command"] for event in events][-3:] == ["begin copy", "fail owner", "begin copy"]
    assert [len(event["owners"]) for event in events] == [2, 3, 3, 3]
    assert events[-1]["owners"][-1]["attempt"] == 2


def test_the_map(cluster: ThreeNodes) -> None:
    rows = cluster.cli("shard", "map", "-o", "json").items
    assert [(row["nodeId"], len(row["shards"])) for row in rows] == [
        (str(node), int(node != cluster.spare)) for node in (1, 2, 3)
    ]
    generation = cluster.store.snapshot().generation
    cluster.store.drop_database("metrics")
    then = cluster.cli("shard", "map", "--at-generation", str(generation), "-o", "json").items
    assert [row["shards"] for row in then] == [row["shards"] for row in rows]
    assert not any(row["shards"] for row in cluster.cli("shard", "map", "-o", "json").items)


@on_real_etcd
def test_the_map_of_one_node(cluster: ThreeNodes) -> None:
    named = cluster.cli("shard", "map", "--node", str(cluster.first), "-o", "json").items
    assert {row["nodeId"] for row in named} == {str(cluster.first), str(cluster.second)}


WRONG = [
    (("explain", "9"), 3),
    (("explain",), 2),
    (("timeline", "9"), 3),
    (("map", "--db", "nope"), 3),
    (("map", "9"), 3),
    (("copy", "9", "--from", "1", "--to", "2"), 3),
    (("copy", "1", "--from", "1", "--to", "9"), 3),
    (("copy", "1", "--from", "1"), 2),
    (("copy", "1", "--from", "1", "--to", "1"), 2),
    (("cancel", "1", "9"), 3),
    (("remove-owner", "1", "9"), 3),
]


@pytest.mark.long
def test_errors(cluster: ThreeNodes) -> None:
    for arguments, code in WRONG:
        result = cluster.cli("shard", *arguments)
        assert (result.code, result.out) == (code, ""), arguments


@pytest.mark.soak
def test_json_lines_are_objects(cluster: ThreeNodes) -> None:
    lines = cluster.cli("shard", "timeline", "1", "-o", "jsonl").lines
    assert [json.loads(line)["command"] for line in lines] == ["create shard group"]
