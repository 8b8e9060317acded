"""After a merge, each serving owner has the points of all nodes that have files of its shard."""

from contextlib import ExitStack, contextmanager

import pytest

from etcdmeta.commands.replication import MarkMissedWrites, SetGateUse
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.copies.merging import merge_copies
from etcdmeta.errors import StaleRoute, WaitTimedOut
from etcdmeta.model.files_after_restore_rules import is_merging
from etcdmeta.replication.tickets import MERGE_TOKEN, make_destination
from etcdmeta.testing.stores import serve_agent
from tests.hold.restores import backup, create_group, move, replicate, restore, wait_kept
from tests.services.support import delete_liveness, report_live
from tests.store.worlds import TIMEOUT, wait_until

ALL = {"first", "on 1", "on 2", "on 3"}


@contextmanager
def gated(site, *node_ids, store=None):
    with ExitStack() as stack:
        for node_id in node_ids:
            node = site.nodes[node_id]
            node.store = store or site.store
            node.open_gate()
            stack.callback(node.gate.close)
            stack.enter_context(node.running(look_every=60.0))
        yield


def diverge(site):
    """The restored metadata has shard 1 on the nodes 1 and 2, and shard 2 on node 1, which has deleted it since."""
    replicate(site, 1, 1, 2)
    backup(site)
    replicate(site, 1, 1, 3)
    move(site, 2, 1, 3)
    for node_id, disk in site.nodes.items():
        disk.points[1].add(f"on {node_id}")
    restore(site)
    return site.nodes[1], site.nodes[2], site.nodes[3]


def test_merge_through_an_agent(site):
    one, two, three = diverge(site)
    with serve_agent(site.store) as agent, gated(site, 1, 2, 3, store=site.world.open(AgentStrategy([agent.address]))):
        assert "Next: etcdmeta cluster merge" in site.run("cluster", "files").out
        site.run("cluster", "merge", "--dry-run")
        assert one.copies == 0
        for _ in range(2):
            result = site.run("cluster", "merge", "--endpoints", f"agent://{agent.address}")
            assert result.out == "merged 5 of 5 copies\n"
            assert one.copies + two.copies + three.copies == 5
        assert (one.points, two.points) == ({1: ALL, 2: {"first"}}, {1: ALL})
        assert "not all copies" not in site.run("cluster", "release", "--yes").messages
        assert "all of them were merged" in site.run("cluster", "release-files", code=2).messages
    assert set(three.points) == {1, 2}


@pytest.mark.long
def test_files_of_a_lost_shard_are_not_merged_into_a_new_one_with_its_id(site):
    backup(site)
    restore(site)
    reused = create_group(site, 2)[1]
    site.nodes[2].points = {reused: {"of a lost shard"}, reused + 50: set()}
    with gated(site, 1, 2, 3):
        wait_kept(site, 2, reused, reused + 50)
        assert merge_copies(site.store, timeout=TIMEOUT).is_complete
    assert site.nodes[1].points[reused] == {"first"}


@pytest.mark.long
def test_a_silent_node_is_named_and_merged_after_the_release(site):
    one, two, _ = diverge(site)
    with gated(site, 1, 2):
        result = site.run("cluster", "merge", "--patience", "1", "-o", "json", code=8)
        assert result.json["summary"]["problems"]["3"] == "did not answer"
        assert "n3 did not answer" in result.messages
        site.store.release_cluster()
        with gated(site, 3):
            assert merge_copies(site.store).is_complete
    assert one.points[1] == two.points[1] == ALL
    assert site.store.snapshot().is_held


@pytest.mark.long
def test_failed_steps_are_repeated(site):
    one, two, three = diverge(site)
    with gated(site, 1, 2, 3):
        three.error = OSError("disk\nerror")
        status = merge_copies(site.store)
        assert (status.done, status.total, status.is_complete) == (2, 5, False)
        assert status.problems[2] == "could not merge shard 1 from n3: OSError: disk error"
        three.error = None
        assert merge_copies(site.store).is_complete
    assert one.points[1] == two.points[1] == ALL


@pytest.mark.long
def test_a_source_that_goes_down_does_not_block_the_others(site):
    one, two, three = diverge(site)
    three.hangs = True
    report_live(site.world, site.store, 3)
    with gated(site, 1, 2, 3):
        site.store.wait_for(lambda snapshot: all(map(snapshot.file_report, (1, 2, 3))), TIMEOUT)
        with pytest.raises(WaitTimedOut):
            merge_copies(site.store, timeout=0)
        wait_until(lambda: two.copies and is_merging(site.store.latest(), 3), "the merge runs")
        delete_liveness(site.world, site.store, 3)
        assert merge_copies(site.store).problems == {3: "is down"}
    assert one.points[1] == two.points[1] == ALL - {"on 3"}


@pytest.mark.long
def test_catching_up_works_while_held(site):
    _, two, _ = diverge(site)
    with gated(site, 1, 2):
        site.store.execute(MarkMissedWrites(node_id=2, marks=((1, 1, 1),), reason="silent"))
        site.store.wait_for(lambda snapshot: snapshot.shard(1).owner(2).serves, TIMEOUT)
    assert two.points[1] == ALL - {"on 3"}


@pytest.mark.long
def test_only_a_merge_exports_from_a_node_that_does_not_serve(site):
    *_, three = diverge(site)
    with gated(site, 3):
        snapshot = site.store.snapshot()
        ticket = make_destination(snapshot, snapshot.group_of_shard(1), snapshot.shard(1), 3).ticket
        for_merge = ticket._replace(token=MERGE_TOKEN)
        for request in (three.gate.export(ticket), three.gate.read(for_merge), three.gate.admit(for_merge)):
            with pytest.raises(StaleRoute), request:
                pass
        site.store.release_cluster()
        with pytest.raises(StaleRoute), three.gate.export(for_merge):
            pass


@pytest.mark.long
def test_refusals(site):
    assert "was not restored" in site.run("cluster", "merge", code=4).messages
    diverge(site)
    assert "no node uses the gate" in site.run("cluster", "merge", code=4).messages


@pytest.mark.long
def test_a_gate_that_is_newer_than_the_backup(site):
    with gated(site, 1, 2, 3):
        site.store.execute(SetGateUse(node_id=3, uses_gate=False))
        site.store.accept_restore()
        assert merge_copies(site.store).is_complete


@pytest.mark.long
def test_the_log_has_the_end_of_each_merged_copy(site, caplog):
    caplog.set_level("INFO", "etcdmeta")
    diverge(site)
    with gated(site, 1, 2, 3):
        assert merge_copies(site.store, timeout=TIMEOUT).is_complete
    lines = [message for message in caplog.messages if message.startswith("merging shard")]
    assert (len(lines), sum("has finished" in line for line in lines)) == (10, 5)
