"""An operator follows `etcdmeta help recovery` word for word, on reference nodes whose etcd was destroyed."""

from __future__ import annotations

import re
import shlex
from types import SimpleNamespace
from urllib.request import ProxyHandler, build_opener

import pytest

from etcdmeta.demo.census import count_points
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.shard_files import find_shard, find_shard_paths, read_shard_file
from etcdmeta.demo.writer import Writer
from etcdmeta.model.epochs import KnownHistory
from tests.backup.disaster import TIMEOUT, Disaster, wait_until
from tests.backup.sample_cluster import DAY
from tests.docs.pages import ROOT

OLD, NEW = 30 * DAY, 20 * DAY
"""The ages of points in a group from before the backup, and in one from after it."""


def follow(site, step):
    """Runs the commands of a step. Returns their output."""
    page = (ROOT / "etcdmeta" / "docs" / "recovery.md").read_text()
    (section,) = (text for text in page.split("\n## ") if text.startswith(f"{step}. "))
    lines = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()
    assert lines
    return "".join(site.cli(*shlex.split(line, comments=True)[1:]).out for line in lines)


def write(writer, *ages):
    for age in ages:
        wait_until(lambda age=age: writer.write(age))


def read_files(nodes):
    return {path: read_shard_file(path) for node in nodes for path in find_shard_paths(node.shards).values()}


def read_points(node):
    with build_opener(ProxyHandler({})).open(f"http://{node.host}/read?db=db", timeout=TIMEOUT) as answer:
        return set(answer.read().decode().splitlines())


@pytest.fixture
def disaster(etcd_cluster_factory, tmp_path, monkeypatch):
    """After the backup a node joins, a shard's only copy moves to it, and a group is created."""
    monkeypatch.chdir(tmp_path)
    site = Disaster(etcd_cluster_factory(1), tmp_path)
    options = ("--endpoints", site.etcd.endpoints[0], "--grace", "0.5")
    with reference_nodes(3, tmp_path) as nodes:
        first, second, late = nodes
        first.start(*options, wait=False)
        second.start(*options)
        first.wait_until_ready()
        site.cli("db", "create", "db", "--replicas", "1")
        old, new = (Writer([first.host, second.host], "db", tmp_path / name, batch=50) for name in ("old", "new"))
        write(old, OLD)
        site.cli("backup", "last.backup")

        late.start(*options)
        (moved,) = find_shard_paths(first.shards).values()
        site.cli("shard", "copy", moved.stem, "--from", first.id, "--to", late.id)
        with site.open_store() as store:
            store.wait_for(lambda snapshot: len(snapshot.shard(int(moved.stem)).serving_owners()) == 2)
            site.cli("shard", "remove-owner", moved.stem, first.id, "--yes")
            wait_until(lambda: not moved.exists())
            write(old, OLD)
            write(new, NEW)
            used = KnownHistory.of(store.read_consistent())
        files = read_files(nodes)
        yield SimpleNamespace(site=site, nodes=nodes, old=old, new=new, used=used, files=files)


def pass_grace_period(disaster, store):
    """Returns when every node has deleted a file that became unnecessary after the release. Checks the new ids."""
    store.create_database("later", replicas=3)
    write(Writer([disaster.nodes[0].host], "later", disaster.site.directory / "later"), OLD)
    (group,) = store.read_consistent().policy("later").groups()
    ids = {"database": group.database_id, "policy": group.policy_id, "group": group.id, "shard": group.shards[0].id}
    assert all(value > disaster.used.highest_id(kind) for kind, value in ids.items())
    files = [find_shard(node.shards, ids["shard"]) for node in disaster.nodes]
    wait_until(lambda: all(file.exists() for file in files))
    store.drop_database("later")
    wait_until(lambda: not any(file.exists() for file in files))
    assert {node.id: node.host for node in store.snapshot().nodes()} == {node.id: node.host for node in disaster.nodes}


@pytest.mark.long
def test_every_point_is_readable_after_a_recovery_from_the_agents(disaster):
    site, nodes, logs = disaster.site, disaster.nodes, (disaster.old.log, disaster.new.log)
    site.etcd.wipe()
    follow(site, "2a")
    follow(site, "3")
    write(disaster.new, OLD, NEW)
    with site.open_store() as store:
        pass_grace_period(disaster, store)
        census = count_points(store, "db", logs, {node.id: node.shards for node in nodes})
    assert (census.acknowledged, census.is_complete) == (250, True), str(census)
    for node in nodes:
        assert read_points(node) >= {line for log in logs for line in log.read_text().splitlines()}


@pytest.mark.long
def test_no_file_with_a_point_is_deleted_after_a_restore_of_the_backup_alone(disaster):
    site, nodes = disaster.site, disaster.nodes
    for node in nodes:
        node.kill()
        for cache in (node.folder / "agent").glob("*.cache"):
            cache.unlink()
    site.etcd.wipe()
    follow(site, "2c")
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_until_ready()
    follow(site, "3")
    with site.open_store() as store:
        pass_grace_period(disaster, store)
    old, new = (set(writer.log.read_text().splitlines()) for writer in (disaster.old, disaster.new))
    assert set().union(*disaster.files.values()) >= old | new
    after = read_files(nodes)
    assert [path for path, points in disaster.files.items() if not points <= after.get(path, set())] == []
    assert read_points(nodes[0]) >= old, "the merge has brought the moved shard back"
