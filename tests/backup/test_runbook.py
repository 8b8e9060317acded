"""An operator follows `etcdmeta help recovery` word for word, on reference nodes whose etcd has lost data.

Clients read through every node from before the loss on. They need no command after the one of step 2.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from functools import partial
from types import SimpleNamespace
from urllib.request import ProxyHandler, build_opener

import pytest

from etcdmeta.demo.census import count_points
from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.shard_files import find_shard, find_shard_paths, read_shard_file
from etcdmeta.demo.writer import Writer, ask_node
from etcdmeta.model.epochs import KnownHistory
from etcdmeta.model.restore_doubts import FILES_GONE
from tests.backup.disaster import TIMEOUT, Disaster, wait_until
from tests.backup.readers import Failure, Read, reading, wait_for_answers
from tests.backup.sample_cluster import DAY
from tests.docs.pages import ROOT

pytestmark = pytest.mark.long

OLD, NEW = 30 * DAY, 10 * DAY
"""The ages of points in a group from before the backup, and in one from after it."""
AWAITED, UNLISTED = "are reported", "which the restored metadata lacks"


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


def ask(node, path, parse, may_be_unknown):
    answer = ask_node(node.host, path, timeout=TIMEOUT)
    assert answer.status in (200, 503, None, *[404] * may_be_unknown), f"{path}: {answer}"
    return parse(answer.text) if answer.status == 200 else Failure(answer)


def list_reads(nodes, parameters, writer=None):
    """Reads the points, their count, the last one and the names, through each node, consistent and not.

    Without a ``writer`` the points are gone, so no answer is right.
    """
    lines = writer.log.read_text().splitlines() if writer else []
    numbers = [int(re.search(r"n=(\d+)i", line)[1]) for line in lines]
    kinds = {
        "/read?": (lambda text: sorted(text.splitlines()), sorted(lines)),
        "/aggregate?field=n&function=count&": (json.loads, [{"count": len(lines)}]),
        "/aggregate?field=n&function=last&": (lambda text: [r["last"] for r in json.loads(text)], numbers[-1:]),
        "/tag-values?tag=host&": (json.loads, sorted({re.search(r"host=(\w+)", line)[1] for line in lines})),
    }
    return [
        Read(f"{path} on n{node.id}", partial(ask, node, path, parse, writer is None), complete if writer else None)
        for kind, (parse, complete) in kinds.items()
        for path in (f"{kind}{parameters}&consistent={value}" for value in ("true", "false"))
        for node in nodes
    ]


def move_only_copy(site, store, source, target):
    """Moves a shard of the database "db". Returns when its old files are deleted."""
    (group,) = store.read_consistent().policy("db").groups()
    (shard,) = (shard for shard in group.shards if shard.owner(source.id))
    files = find_shard(source.shards, shard.id)
    assert files.exists()
    site.cli("shard", "copy", shard.id, "--from", source.id, "--to", target.id)
    store.wait_for(lambda snapshot: len(snapshot.shard(shard.id).serving_owners()) == 2)
    site.cli("shard", "remove-owner", shard.id, source.id, "--yes")
    wait_until(lambda: not files.exists())


def drop_for_good(store, nodes, database):
    shards = [shard for group in store.read_consistent().policy(database).groups() for shard in group.shards]
    store.drop_database(database)
    wait_until(lambda: not any(find_shard(node.shards, shard.id).exists() for node in nodes for shard in shards))


@pytest.fixture
def disaster(etcd_cluster_factory, tmp_path, monkeypatch):
    """After the backup and etcd's snapshot, the cluster changes in each way that can make a read short.

    - ``moved``: a node joins, a shard's only copy moves to it, and the old files are deleted.
    - ``unlisted``: a group is created.
    - ``gone``: a database is dropped, and its files are deleted.
    - ``marked``: the second node stops, and is marked because it misses half of the points. It is still down.
    """
    monkeypatch.chdir(tmp_path)
    options = ("--grace", "0.5", "--endpoints")
    with Disaster(etcd_cluster_factory(1), tmp_path) as site, reference_nodes(3, tmp_path) as nodes:
        first, second, late = nodes
        first.start(*options, site.etcd.endpoints[0], wait=False)
        second.start(*options, site.etcd.endpoints[0])
        first.wait_until_ready()
        store = site.open_store()
        for database, replicas in {"db": 1, "gone": 1, "pair": 2}.items():
            store.create_database(database, replicas=replicas)
        databases = {"moved": "db", "unlisted": "db", "gone": "gone", "marked": "pair"}
        writers = (Writer([first.host], db, tmp_path / name, batch=100) for name, db in databases.items())
        moved, unlisted, gone, marked = writers
        for writer in (moved, gone, marked):
            write(writer, OLD)
        site.cli("backup", "last.backup")
        site.etcd.snapshot(tmp_path / "etcd.snapshot")

        late.start(*options, site.etcd.endpoints[0])
        move_only_copy(site, store, first, late)
        write(moved, OLD)
        write(unlisted, NEW)
        drop_for_good(store, nodes, "gone")
        second.stop()
        write(marked, OLD)
        used = KnownHistory.of(store.read_consistent())
        store.close()

        between = time.time_ns() - (OLD + NEW) // 2
        reads = SimpleNamespace(
            listed=list_reads(nodes, f"db=db&end={between}", moved) + list_reads(nodes, "db=pair", marked),
            unlisted=list_reads(nodes, f"db=db&start={between}", unlisted),
            gone=list_reads(nodes, "db=gone"),
        )
        all_reads = [read for some in vars(reads).values() for read in some]
        yield SimpleNamespace(
            site=site,
            nodes=nodes,
            writers=(moved, unlisted),
            used=used,
            files=read_files(nodes),
            reads=reads,
            reading=partial(reading, all_reads),
        )


def start_last_node(disaster):
    """Nothing can be read before, because only that node knows what it has."""
    first, second, _ = disaster.nodes
    wait_for_answers(list_reads([first], "db=pair"), AWAITED)
    second.start()


def wait_for_what_is_left(reads):
    wait_for_answers(reads.listed)
    wait_for_answers(reads.unlisted, UNLISTED)
    wait_for_answers(reads.gone, FILES_GONE)


def pass_grace_period(disaster, store):
    """Returns when every node has deleted a file that became unnecessary after the release. Checks the new ids."""
    store.create_database("later", replicas=3)
    write(Writer([disaster.nodes[0].host], "later", disaster.site.directory / "later"), OLD)
    (group,) = store.read_consistent().policy("later").groups()
    ids = {"database": group.database_id, "policy": group.policy_id, "group": group.id, "shard": group.shards[0].id}
    assert all(value > disaster.used.highest_id(kind) for kind, value in ids.items())
    files = [find_shard(node.shards, ids["shard"]) for node in disaster.nodes]
    wait_until(lambda: all(file.exists() for file in files))
    drop_for_good(store, disaster.nodes, "later")
    assert {node.id: node.host for node in store.snapshot().nodes()} == {node.id: node.host for node in disaster.nodes}


def assert_nothing_was_in_doubt(store):
    """Only a doubt makes an owner pull after a restore, and its record stays."""
    assert [shard for group in store.read_consistent().groups() for shard in group.shards if shard.restore_doubt] == []


def test_every_point_is_readable_after_a_recovery_from_the_agents(disaster):
    site, nodes, reads = disaster.site, disaster.nodes, disaster.reads
    with disaster.reading():
        site.etcd.wipe()
        follow(site, "2a")
        start_last_node(disaster)
        wait_for_answers(reads.listed + reads.unlisted)
    store = site.open_store()
    assert_nothing_was_in_doubt(store)

    follow(site, "3")
    write(disaster.writers[0], OLD, NEW)
    pass_grace_period(disaster, store)
    census = count_points(store, "db", [w.log for w in disaster.writers], {node.id: node.shards for node in nodes})
    assert (census.acknowledged, census.is_complete) == (500, True), str(census)


def test_no_read_is_short_after_an_accepted_restore_which_can_be_taken_back(disaster):
    site, reads = disaster.site, disaster.reads
    with disaster.reading():
        site.etcd.restore(site.directory / "etcd.snapshot")
        wait_until(lambda: "was restored" in " ".join(site.cli("health", code=None).out.split()))
        site.cli("cluster", "accept-restore", "--yes")
        start_last_node(disaster)
        wait_for_what_is_left(reads)

        (incident,) = (disaster.nodes[0].folder / "agent").glob("incident-*")
        site.cli("cluster", "read-only", "on", "--yes")
        site.cli("cluster", "recover", incident, "--choose", incident, "--yes")
        wait_for_answers(reads.listed + reads.unlisted)


def test_no_read_is_short_and_no_file_is_deleted_after_a_restore_of_the_backup_alone(disaster):
    site, nodes, reads = disaster.site, disaster.nodes, disaster.reads
    with disaster.reading():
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
        wait_for_what_is_left(reads)

    site.cli("db", "drop", "gone", "--yes")
    follow(site, "3")
    pass_grace_period(disaster, site.open_store())
    after = read_files(nodes)
    assert [path for path, points in disaster.files.items() if not points <= after.get(path, set())] == []

    site.cli("cluster", "release-files", "--yes")
    moved, _ = disaster.writers
    wait_for_answers(list_reads(nodes, "db=db", moved))
