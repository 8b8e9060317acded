"""What the command line says about files that stay, and how an operator frees their space."""

import re
import shlex

import pytest

from etcdmeta.commands.damage import CountWithoutPush
from etcdmeta.store import MetaStore
from tests.leftovers.steps import report, start, wait_listed
from tests.report.reported_sizes import report_sizes
from tests.store.worlds import HOUR, NOW

BY_DEFAULT = "stay on n1 for the grace period, a day by default; to delete them now: `etcdmeta cluster delete-files`"
PRUNED = "stay on n1 until retention removes the records of the groups, in one to two days, and then for the grace"
ON_MACHINE = "all files of node 3 stay on its machine (n3:1)"


@pytest.fixture
def _impatient(monkeypatch):
    """For nodes that do not run."""
    monkeypatch.setattr("etcdmeta.admin.leftovers.PATIENCE_SECONDS", 0.0)


def test_the_printed_command_frees_the_space_after_a_drop(site, monkeypatch):
    monkeypatch.setattr("etcdmeta.admin.leftovers.PATIENCE_SECONDS", 60.0)
    site.set_live(2, 3)
    site.set_down(2, 3)
    said = site.run("db", "drop", "d", "--yes").err
    assert "the files of 3 shards stay on n1 until the database deletes them; if it uses Copying" in said
    command = shlex.split(re.search("`etcdmeta (.*)`", said)[1])
    wait_for = MetaStore.wait_for

    def start_the_node_when_awaited(store, *arguments, **options):
        monkeypatch.setattr(MetaStore, "wait_for", wait_for)
        start(site, can_share=False)
        return wait_for(store, *arguments, **options)

    monkeypatch.setattr(MetaStore, "wait_for", start_the_node_when_awaited)
    result = site.run(*command, stdin="y\n", terminal=True, code=8)
    assert "this deletes the files of 3 shards on n1 now (3 shards dropped)" in result.messages
    assert "warning: down: n2, n3" in result.messages
    assert "asked node 1 to delete its leftover files of 3 shards" in result.out
    site.nodes[1].wait_for()
    wait_listed(site)
    result = site.run("cluster", "files")
    assert result.out.split() == ["NODE", "LEFTOVER", "DB.POLICY", "SHARDS", "DELETION"]
    assert result.err.strip() == "no node lists leftover files"


def test_a_forced_removal_does_not_advise_deleting_the_only_copies(site):
    said = site.run("node", "remove", "1", "--force", "--allow-last", "--reason", "gone", "--yes").err
    assert "keep them, because they may have the last copy of points of shards 1, 2, 3" in said
    assert "delete its data" not in said


@pytest.mark.long
def test_leftover_files_show_their_size(site, monkeypatch):
    site.move(1)
    report(site, 1, 1, 90, 91, delete_at=NOW)
    report_sizes(site.store, 1, {1: 12 << 20, 2: 5, 90: 30 << 10})
    title, moved, dropped, *_ = site.run("cluster", "files").lines
    assert (title[-4:], moved[-7:], dropped[-7:]) == ("SIZE", " 12 MiB", "≥30 KiB")
    (item,) = site.run("cluster", "files", "-o", "json").items
    sizes = [(each["sizeBytes"], each["minSizeBytes"]) for each in item["leftovers"]]
    assert sizes == [(12 << 20, 12 << 20), (None, 30 << 10)]

    report(site, 1, *range(92, 120), delete_at=NOW)
    monkeypatch.setenv("COLUMNS", "80")
    screen = re.sub("\x1b\\[[0-9;]*m", "", site.run("cluster", "files", terminal=True).out)
    assert "30 KiB" in screen
    assert max(map(len, screen.splitlines())) <= 80, screen


def test_files_that_wait_for_an_owner_that_is_down_lead_to_its_start_not_to_their_loss(site):
    site.move(1)
    owners = [owner.node_id for owner in site.store.read_consistent().shard(1).owners]
    site.set_live(*owners)
    for node_id in owners:
        site.set_down(node_id)
    report(site, 1, 1, delete_at=NOW, problem=f"node {owners[0]} is down")
    report(site, 1, 1, 90, delete_at=NOW)
    screen = " ".join(site.run("cluster", "files").out.split())
    assert screen.index("start its agent there") < screen.index("to free the space now")
    assert "--discard" not in screen


@pytest.mark.long
@pytest.mark.usefixtures("_impatient")
def test_screens_say_which_files_stay_and_why(site, monkeypatch):
    site.move(1)
    site.move(2)
    report(site, 1, 1, delete_at=NOW, problem="node 2 is down")
    report(site, 1, 2, 3, 90, 91, 92, 93, delete_at=NOW)  # it owns shard 3 again
    assert site.run("cluster", "files").lines == [
        "NODE  LEFTOVER  DB.POLICY  SHARDS                 DELETION              PROBLEM",
        "  n1  moved     d.autogen  1                      after a hand-over     node 2 is down",
        "  n1  moved     d.autogen  2                      2023-11-14T22:13:20Z",
        "  n1  dropped   -          90, 91, 92 and 1 more  2023-11-14T22:13:20Z",
        "",
        "Next: etcdmeta cluster delete-files  # to free the space now",
        "      etcdmeta shard explain 1  # shows what the shard needs",
    ]
    monkeypatch.setenv("COLUMNS", "80")
    screen = re.sub("\x1b\\[[0-9;]*m", "", site.run("cluster", "files", terminal=True).out)
    assert "node 2 is down" in screen
    assert max(map(len, screen.splitlines())) <= 80, screen
    (item,) = site.run("cluster", "files", "-o", "json").items
    assert (item["node"], item["kept"], [each["shards"][0] for each in item["leftovers"]]) == (
        "1",
        [],
        ["1", "2", "90"],
    )
    assert site.run("cluster", "files", "-o", "csv").lines[1] == '1,n1:1,,,,"1,2,90,91,92,93",'
    warning = "leftover files of shard 1 stay on n1, because they cannot be handed over: node 2 is down"
    for command in (["health"], ["shard", "status"]):
        assert warning in site.run(*command, code=10).out
    assert "node 1 could not hand over its files of shard 1" in site.run("node", "remove", "1", "--dry-run").err

    generation = site.store.read_consistent().generation
    said = site.run("cluster", "delete-files", "--dry-run").err
    assert "6 shards on n1 now (4 shards dropped, 2 shards moved away); the owners first get the points" in said
    assert "the files of shard 1 stay on n1 while they cannot be handed over: node 2 is down; --discard" in said
    assert "no leftover files of shard 3 are listed" in site.run("cluster", "delete-files", "--shard", "3").err
    assert "node 1 owns shard 3" in site.run("cluster", "delete-files", "1", "--shard", "3", code=4).err
    assert "there is no node '9'" in site.run("cluster", "delete-files", "9", code=3).err
    assert "nothing changed" in site.run("cluster", "delete-files", "2").err
    assert site.store.read_consistent().generation == generation


@pytest.mark.long
def test_commands_say_what_they_leave(site):
    site.store.execute(CountWithoutPush(node_id=1, count=1))
    cases = {
        "rp drop d.autogen": f"the files of 3 shards {BY_DEFAULT}",
        "query 'DROP DATABASE d'": BY_DEFAULT,
        "query 'DROP RETENTION POLICY autogen ON d'": BY_DEFAULT,
        "query 'DROP SHARD 2'": f"the files of shard 2 {PRUNED}",
        "query 'ALTER RETENTION POLICY autogen ON d DURATION 1d'": PRUNED,
        "group delete 1 2": f"the files of 2 shards {PRUNED}",
        "rp alter d.autogen --duration 1d --name new": "`etcdmeta group delete --expired d.new`, then `etcdmeta",
        "node remove 3": ON_MACHINE,
    }
    for command, text in cases.items():
        assert text in site.run(*shlex.split(command), "--dry-run").err, command
    assert "stay" not in site.run("rp", "alter", "d.autogen", "--replicas", "2").err
    assert (
        "`etcdmeta plan replication d.autogen --apply`" in site.run("rp", "alter", "d.autogen", "--replicas", "1").err
    )
    assert ON_MACHINE in site.run("node", "remove", "3", "--yes").err

    report(site, 1, grace=5 * HOUR)
    said = site.run("node", "drain", "1", "--detach", "--yes").err
    assert (
        "3 shards stay on n1 after the move, for 5 h; to delete them sooner: `etcdmeta cluster delete-files 1`" in said
    )
    site.store.read_consistent()
    site.store.begin_copy(1, 1, 2)
    assert "of the cancelled copies, the files of shard" in site.run("plan", "abort", "1", "--dry-run").err
    start(site, 2)
    said = site.run("plan", "apply", "1").err
    assert re.search(r"3 shards stay on n1 for 5 h, until \S+Z; to delete them now: `etcdmeta cluster delete-f", said)
    assert "stay" not in site.run("plan", "apply", "1").err
