"""A cluster of reference nodes moves from one real etcd to another, under writes that create shard groups."""

from __future__ import annotations

import re
import shlex
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from etcdmeta.demo.census import count_points, read_logs
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import Writer
from etcdmeta.errors import Defect
from etcdmeta.model.doubts import list_awaited_nodes
from tests.backup.disaster import Disaster, wait_until
from tests.backup.sample_cluster import DAY
from tests.backup.test_other_etcd import restore_unchecked
from tests.backup.test_runbook import assert_nothing_was_in_doubt, read_points
from tests.docs.pages import ROOT

pytestmark = pytest.mark.long

WEEK = 7 * DAY
"""The time that a shard group covers."""


@pytest.fixture
def move(etcd_cluster_factory, tmp_path, monkeypatch):
    """Three nodes run on the old etcd, and a client writes through all of them, to old and to new groups."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        old, new = (stack.enter_context(Disaster(etcd_cluster_factory(1), tmp_path)) for _ in range(2))
        nodes = stack.enter_context(reference_nodes(3, tmp_path))
        for node in nodes:
            node.start("--endpoints", old.etcd.endpoints[0], wait=False)
        for node in nodes:
            node.wait_until_ready()
        old.cli("db", "create", "db", "--replicas", "2")
        ages = [0] * 300 + [weeks * WEEK for weeks in range(1, 100)]
        writer = Writer([node.host for node in nodes], "db", tmp_path / "steady", ages=ages, timeout=2, interval=0.2)
        writing = stack.enter_context(ExitStack())
        writing.enter_context(writer).wait_for_more(30)
        yield SimpleNamespace(
            old=old, new=new, nodes=nodes, writer=writer, stop_writing=writing.close, logs=[writer.log]
        )


def write_to_new_group(move, node):
    """Returns whether the node has acknowledged the points."""
    writer = Writer([node.host], "db", move.old.directory / f"single{len(move.logs)}", timeout=2)
    move.logs.append(writer.log)
    return writer.write((100 + len(move.logs)) * WEEK)


def restart(node, site):
    node.stop()
    node.start("--endpoints", site.etcd.endpoints[0])


def assert_nothing_is_lost(move, site):
    move.stop_writing()
    census = count_points(site.open_store(), "db", move.logs, {node.id: node.shards for node in move.nodes})
    assert census.is_complete, str(census)
    for node in move.nodes:
        assert read_points(node) >= read_logs(move.logs)


def follow(move, block):
    """Runs the commands of a block of the manual."""
    block = block.replace("$OLD", move.old.etcd.endpoints[0]).replace("$NEW", move.new.etcd.endpoints[0])
    for line in block.splitlines():
        move.old.cli(*shlex.split(line)[1:])


def test_the_steps_of_the_manual_lose_no_point(move):
    page = (ROOT / "etcdmeta" / "docs" / "recovery.md").read_text()
    first_step, third_step = re.findall(r"```sh\n(.*?)```", page.partition("\n## Move to a new etcd\n")[2], re.DOTALL)
    acknowledged = read_logs(move.logs)

    follow(move, first_step)
    assert list_awaited_nodes(move.new.open_store().read_consistent()) == []
    assert read_points(move.nodes[0]) >= acknowledged
    move.writer.wait_for_more(10)
    for node in move.nodes:
        restart(node, move.new)
        assert not write_to_new_group(move, move.nodes[0])
        assert not write_to_new_group(move, move.nodes[-1])
    assert read_points(move.nodes[0]) >= acknowledged
    move.writer.wait_for_more(10)
    follow(move, third_step)

    move.old.etcd.stop()
    for node in move.nodes:
        wait_until(lambda node=node: write_to_new_group(move, node))
    assert_nothing_is_lost(move, move.new)
    assert_nothing_was_in_doubt(move.new.open_store())
    wait_until(lambda: move.new.cli("shard", "status", code=None).code == 0)


def test_a_backup_a_restore_and_a_rolling_restart_are_stopped(move):
    move.old.cli("backup", "move.backup")
    refusal = move.new.cli("restore", "move.backup", "--yes", code=4).messages
    assert "still runs on another etcd, which accepts changes" in refusal
    assert "Move to a new etcd" in refusal

    restore_unchecked(move.new, "move.backup")
    first = move.nodes[0]
    with pytest.raises(Defect, match="did not start"):
        restart(first, move.new)
    assert first.exit_code == 4
    assert "still runs on another etcd" in first.output()

    restart(first, move.old)
    for node in move.nodes:
        wait_until(lambda node=node: write_to_new_group(move, node))
    assert_nothing_is_lost(move, move.old)
