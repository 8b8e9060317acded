"""What the operator sees and types between a restore and the release of the files."""

import json

import pytest

from etcdmeta.page.documents import read_state
from tests.hold.restores import create_group, running, wait_kept
from tests.hold.test_kept_files import lose_changes


@pytest.mark.long
def test_from_the_restore_to_the_release(site):
    assert site.run("cluster", "files", "-o", "json").items == []
    created = lose_changes(site)
    site.nodes[1].points = {2: set()}
    with running(site, 1), running(site, 2):
        wait_kept(site, 1)
        wait_kept(site, 2, 1, created)
    assert [line.split() for line in site.run("cluster", "files").lines[:4]] == [
        ["NODE", "HOST", "KEPT", "UNLISTED", "UNMERGED", "SHARDS"],
        ["n1", "n1:1", "0", "0", "0", "-"],
        ["n2", "n2:1", "2", "1", "1", "1,", str(created)],
        ["n3", "n3:1", "?", "?", "?", "not", "reported"],
    ]
    assert [item["kept"] for item in site.run("cluster", "files", "-o", "json").items] == [
        [],
        ["1", str(created)],
        None,
    ]
    for command in (["health"], ["shard", "status"]):
        screen = site.run(*command, code=10)
        assert "held after a restore" in screen.out
        assert "etcdmeta cluster release" in screen.out
        assert "2 shards on n2" in screen.out
        assert "n3: not reported" in screen.out
    page = json.loads(read_state(site.store, {})["summary"].body)
    for document in (page, site.run("health", "-o", "json", code=10).json):
        summary = document["summary"]
        assert (summary["verdict"], summary["held"]) == ("degraded", True)
        assert summary["keptFiles"] == {"1": 0, "2": 2, "3": None}
        assert sum("2 shards on n2" in trouble["text"] for trouble in summary["troubles"]) == 1
    assert "held" in page["summary"]["cause"]
    assert site.run("cluster", "info", "-o", "json").items[0]["held"]
    assert "held" in site.run("node", "drain", "1", "--yes", code=4).err
    assert site.store.read_consistent().plans() == ()

    assert "not all copies were merged" in site.run("cluster", "release", code=2).messages
    site.run("cluster", "release", "--yes")
    assert "2 shards on n2" in site.run("health", code=10).out
    assert f"only copy of points of 2 shards: 1, {created}" in site.run("cluster", "release-files", code=2).messages
    site.run("cluster", "release-files", "3", "--yes", code=3)
    site.run("cluster", "release-files", "--shard", "1", "--shard", "2", "--yes", code=3)
    assert f"2 shards: 1, {created}" in site.run("cluster", "release-files", "--dry-run").messages
    site.run("cluster", "release-files", "n2", "--shard", str(created), "--yes")
    wait_kept(site, 2, 1)
    site.run("cluster", "release-files", "--yes")
    assert "restore" not in site.run("health").out
    assert "nothing changed" in site.run("cluster", "release-files").messages


def test_removing_a_node_names_the_files_that_it_keeps(site):
    created = lose_changes(site)
    with running(site, 2):
        wait_kept(site, 2, 1, created)
    warning = f"only copy of points of 2 shards: 1, {created}"
    assert warning in site.run("node", "remove", "2", code=2).messages
    assert "node 3 has not reported its files" in site.run("node", "remove", "3", code=2).messages
    site.store.release_cluster()
    create_group(site, 3)
    assert warning in site.run("node", "replace", "2", "3", code=2).messages
    site.store.release_files(2, [1, created])
    assert "restore" not in site.run("node", "remove", "2", code=2).messages
