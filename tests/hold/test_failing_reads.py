"""While reads fail after a restore, the screens say why, and the commands that they print end the failures."""

import json
import re
import shlex

import pytest

from etcdmeta.model.catch_up import find_backlog
from etcdmeta.page.documents import read_state
from tests.doubt.test_restores import BOTH


def paste(cluster, screen, beginning):
    """Runs the command of a screen that begins with these words."""
    command = re.search(rf"etcdmeta ({beginning}[^#\n]*)", screen)[1]
    return cluster.run(*shlex.split(command), "--yes")


def explain(cluster, shard_id=1):
    return cluster.run("shard", "explain", str(shard_id)).out


def list_troubles(cluster):
    """Those of `health`, which the page must show, too."""
    troubles = cluster._cli("health", "-o", "json").json["summary"]["troubles"]
    kinds = {each["kind"] for each in troubles if each["severity"] == "critical"}
    cluster.store.read_consistent()
    page = json.loads(read_state(cluster.store, {})["summary"].body)["summary"]
    assert {each["kind"] for each in page["troubles"] if each["severity"] == "critical"} == kinds
    return kinds


def test_all_shards_are_unavailable_while_a_node_that_owns_nothing_is_awaited(make):
    cluster = make(1)
    cluster.add_node()
    cluster.restore(cluster.back_up(), 1)
    cluster.store.release_cluster()
    cause = "until the files of n2 are reported"

    assert list_troubles(cluster) == {"files-unreported", "shards-unavailable"}
    assert cause in cluster.run("shard", "status", "1", code=11).out
    assert cause in explain(cluster)
    assert cause in cluster.run("node", "ok-to-stop", "2", code=4).out
    assert "live (1 in doubt)" in cluster.run("node", "show", "1").out

    removal = paste(cluster, cluster.run("node", "show", "2").out, "node remove")

    assert "gives up the points that only it has" in removal.messages
    assert cluster.first_answer(1) == {"first"}
    cluster.run("health")


@pytest.mark.long
def test_an_awaited_owner_can_be_removed_while_the_cluster_is_held(make):
    cluster = make(2)
    cluster.restore(cluster.back_up(), 1)

    paste(cluster, cluster.run("node", "show", "2").out, "node remove")

    assert cluster.first_answer(1) == {"first"}


@pytest.mark.long
@pytest.mark.parametrize("keeper", ["live", "down", "awaited"])
def test_the_removal_of_a_drained_node_keeps_its_shards(make, keeper):
    """The restored metadata has node 1 as the only owner. Node 3 has the files."""
    cluster = make(1)
    cluster.add_node()
    cluster.add_node()
    backup = cluster.back_up()
    cluster.move_shard(1, 3)
    cluster.stop(1)
    cluster.remove_node(1)
    cluster.restore(backup, 2, *[3] * (keeper != "awaited"))
    if keeper == "down":
        cluster.stop(3)

    removal = paste(cluster, cluster.run("node", "show", "1").out, "node remove")

    assert "pulls what is kept from before the restore (n3)" in removal.messages
    if keeper != "live":
        assert cluster.read(2) is None
        cluster.start_reporting(3)
    (owner,) = cluster.store.read_consistent().shard(cluster.shard).owners
    assert cluster.first_answer(owner.node_id) == BOTH
    assert cluster.find_shards() == [cluster.shard]


@pytest.mark.long
def test_a_shard_that_awaits_a_holder_is_unavailable_until_its_files_are_released(moved):
    moved.restore(moved.backup, 2)
    moved.stop(2)
    moved.start_reporting(1)

    (item,) = moved.run("shard", "status", "-o", "json", code=11).items
    assert (item["health"], item["reason"]) == ("unavailable", "n1 is in doubt, awaits n2")
    screen = explain(moved)
    assert "After a restore, it refuses reads until it has pulled from n2" in screen
    assert "loss" not in screen
    assert "must still pull points from it" in moved.run("node", "show", "2").out

    assert "will not get these points" in paste(moved, screen, "cluster release-files").messages
    assert moved.first_answer(1) == {"first"}


@pytest.mark.long
def test_a_node_that_has_crashed_does_not_wait_for_one_that_starts_after_it(make):
    cluster = make(2)
    cluster.kill(1, 2)
    cluster.store.accept_restore()

    cluster.start_reporting(1)

    backlog = find_backlog(cluster.store.read_consistent(), 1)
    assert (backlog.awaited, list(backlog.blocked.values())) == (set(), [{cluster.shard}])


@pytest.mark.long
def test_an_unlisted_range_is_shown_until_its_files_are_released(make):
    cluster = make(1)
    backup = cluster.back_up()
    cluster.write("second", cluster.store.create_shard_group("d", "", 0).shards[0].id)
    cluster.restore(backup, 1)
    period = "1970-01-01 00:00 – 01:00"

    assert list_troubles(cluster) == {"unlisted-files"}
    assert f"d.autogen (within {period}, files on n1)" in cluster.run("health", "--lenient", code=11).out
    (overlapped,) = cluster.store.create_shard_group("d", "", 0).shards
    items = cluster.run("shard", "status", "-o", "json", code=11).items
    assert {int(item["shardId"]): item["health"] for item in items} == {overlapped.id: "unavailable", 1: "ok"}
    assert "etcdmeta cluster files" in explain(cluster, overlapped.id)
    screen = cluster.run("cluster", "files").out
    assert re.search(f"n1 +d.autogen +{period} +2\n", screen)
    assert "may miss" not in cluster.run("health", code=11).out
    assert f"d.autogen within {period} will lack" in cluster.run("cluster", "release-files", code=2).messages

    paste(cluster, screen, "cluster release-files")

    assert list_troubles(cluster) == set()
    assert cluster.find_shards(0, 1) == [overlapped.id]


@pytest.mark.long
def test_health_warns_only_of_files_without_a_note_that_the_restore_may_have_lost(make):
    cluster = make(1)
    cluster.store.create_database("dropped", group_duration="1h")
    (dropped,) = cluster.store.create_shard_group("dropped", "", 0).shards
    cluster.write("first", dropped.id)
    cluster.store.drop_database("dropped")
    cluster.store.wait_for(lambda now: (listed := now.leftovers(1)) and dropped.id in listed.shard_ids)
    backup = cluster.back_up()
    (lost,) = cluster.store.create_shard_group("d", "", 0).shards
    cluster.write("second", lost.id)
    cluster.stop(1)
    (cluster.folder / "disk-1" / "gate.shards").unlink()

    cluster.restore(backup, 1)

    screen = cluster.run("health", code=10).out
    assert "are kept: 2 shards on n1" in screen
    assert re.search("reads may miss the points .*: 1 shard on n1", screen)
    cluster.run("cluster", "release-files", "--shard", str(lost.id), "--yes")
    assert "may miss" not in cluster.run("health", code=10).out


@pytest.mark.long
@pytest.mark.parametrize(("way_out", "shards"), [("shard repair", [1]), ("group delete", [])])
def test_both_ways_out_work_for_files_that_are_gone_while_the_cluster_is_held(make, way_out, shards):
    cluster = make(2)
    backup = cluster.back_up()
    cluster.store.drop_database("d")
    cluster.free_files(1, 2)
    cluster.restore(backup, 1, 2)
    cluster.wait_for_damage(1)
    cluster.wait_for_damage(2)
    assert "`etcdmeta shard explain 1`" in cluster.run("cluster", "merge", code=8).messages

    paste(cluster, explain(cluster), way_out)

    assert cluster.find_shards() == shards
    assert list_troubles(cluster) == set()
    cluster.run("cluster", "merge")
