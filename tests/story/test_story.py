"""A cluster with six agents, real files and a real etcd: nodes are added, fail, and are replaced, drained and removed.

Finally, a third copy of each shard is made. Every shard is served at each generation. At the end, each file is exactly
on the nodes that own its shard.
"""

from __future__ import annotations

import getpass
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from etcdmeta.embedded import Cluster
from etcdmeta.model.moves import MoveState, move_state
from etcdmeta.model.plans import Move, PlanLimits, PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.model.states import NodeState, OwnerStatus
from etcdmeta.model.times import parse_time
from etcdmeta.records import keys
from etcdmeta.store import MetaStore
from tests.rigs.transfers import CHUNK_BYTES, checksum
from tests.services.applying.plans import SnapshotHistory, count_serving
from tests.store.worlds import HOUR, wait_until
from tests.story.command_runner import CommandRunner, check_pages

TIMEOUT = 60.0
SHARD_COUNT = 12
COLUMNS = 80
WEEK = 7 * 24 * HOUR
FIRST_WEEK = parse_time("2026-01-05T00:00:00Z", now=0)


class NodeProcesses:
    """The processes of the database nodes, by node id. Each runs ``node.py``."""

    def __init__(self, cluster: Cluster, prefix: str, folder: Path) -> None:
        self._arguments = [",".join(cluster.endpoints), prefix]
        self.folder = folder
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self.hold_copies(())

    def start(self, host: str) -> int:
        """Start a node and wait until it has joined. Returns its id."""
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.story.node", *self._arguments, host, str(self.folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=(self.folder / f"{host.partition(':')[0]}.log").open("w"),
            text=True,
        )
        self.processes[-1] = process  # so that it is killed if it does not print its id
        assert process.stdout is not None
        node_id = int(process.stdout.readline())
        self.processes[node_id] = self.processes.pop(-1)
        return node_id

    def kill(self, node_id: int) -> None:
        process = self.processes.pop(node_id)
        process.kill()
        process.wait(TIMEOUT)

    def hold_copies(self, moves: Collection[Move]) -> None:
        """Let the copies of these moves stop in the middle. All others continue."""
        new = self.folder / "held.new"
        new.write_text(" ".join(f"{move.shard_id}>{move.to_node}" for move in moves))
        new.rename(self.folder / "held")

    def data_folder(self, node_id: int) -> Path:
        return self.folder / f"node-{node_id}"


@pytest.fixture
def nodes(etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path) -> Iterator[NodeProcesses]:
    processes = NodeProcesses(etcd_cluster, etcd_prefix, tmp_path)
    yield processes
    for node_id in list(processes.processes):
        processes.kill(node_id)


def expire_lease(store: MetaStore, node_id: int) -> None:
    """Do now what etcd does when the time to live of a killed node has passed."""
    key, deadline = store.keyspace.absolute(keys.liveness(node_id)), time.monotonic() + TIMEOUT
    (record,) = store.strategy.read(key, deadline=deadline).kvs
    store.strategy.revoke_lease(record.lease, deadline=deadline)


def write_shard_files(nodes: NodeProcesses, snapshot: Snapshot, rng: random.Random) -> dict[int, str]:
    """Write some random files for each shard on each of its owners. Returns the checksums by shard id."""
    checksums = {}
    for group in snapshot.groups():
        for shard in group.shards:
            files = {name: rng.randbytes(rng.randrange(CHUNK_BYTES, 3 * CHUNK_BYTES)) for name in ("points", "index")}
            for owner in shard.owners:
                folder = nodes.data_folder(owner.node_id) / str(shard.id)
                folder.mkdir(parents=True)
                for name, data in files.items():
                    (folder / name).write_bytes(data)
                checksums[shard.id] = checksum(folder)
    return checksums


def are_copies_half_done(snapshot: Snapshot) -> bool:
    """Whether all copies that the limits allow have copied something, including one from node 2."""
    sources = [
        owner.source
        for group in snapshot.groups()
        for shard in group.shards
        for owner in shard.owners
        if (progress := snapshot.progress(shard.id, owner.node_id)) is not None and progress.bytes_done
    ]
    return len(sources) >= 2 * PlanLimits().per_target and 2 in sources


def count_shards(snapshot: Snapshot) -> Counter[int]:
    """The number of shards on each node."""
    return Counter(owner.node_id for group in snapshot.groups() for shard in group.shards for owner in shard.owners)


def check_balance(snapshot: Snapshot, node_ids: set[int]) -> None:
    """Check that exactly these nodes own shards, about the same number each, as the last plan has predicted."""
    counts = count_shards(snapshot)
    assert set(counts) == node_ids
    assert max(counts.values()) - min(counts.values()) <= 1
    assert counts == {node_id: count for node_id, count in snapshot.plans()[-1].after.items() if count}


def check_always_served(store: MetaStore, history: SnapshotHistory, shard_ids: Collection[int]) -> None:
    """Check that at each generation, each shard had a serving owner on a live node.

    On a busy machine, the store may have skipped generations. These are read from the history of etcd.
    """
    seen = [snapshot.generation for snapshot in history.snapshots]
    skipped = sorted(set(range(seen[0], seen[-1] + 1)) - set(seen))
    for snapshot in [*history.snapshots, *map(store.snapshot_at, skipped)]:
        for shard_id in shard_ids:
            owners = snapshot.shard(shard_id).serving_owners(snapshot)
            assert owners, f"shard {shard_id} at generation {snapshot.generation}"


EXPECTED_HISTORY = (
    "created database 'metrics'",
    "node 4 joined as db-4:8088",
    "plan 1: rebalance, ",
    "plan 1 (rebalance) is running",
    "plan 1 (rebalance) is aborting; it was running: db-2 burned down",
    "plan 1 (rebalance) is aborted",
    "node 6 joined as db-6:8088",
    "plan 2: replace, ",
    "node 6 is now an active owner of shard 3",
    "plan 2 (replace) is done; it was running; removed node 2 (db-2:8088)",
    "plan 3: rebalance, ",
    "plan 3 (rebalance) is done",
    "plan 4: drain, ",
    "plan 4 (drain) is done",
    "removed node 3 (db-3:8088)",
    "altered policy 'autogen' of database 'metrics': replicas: 3",
    "plan 5: replication, ",
    "plan 5 (replication) is done",
    "plan 6: rebalance, ",
    "plan 6 (rebalance) is done",
)
"""The beginnings of some entries, in order."""


def check_history(history: str) -> None:
    """Check the entries, their order, and their actors: the operator made the plans, and nodes copied the shards."""
    entries = [json.loads(line) for line in history.splitlines()][::-1]
    remaining = iter(entries)
    for expected in EXPECTED_HISTORY:
        assert any(entry["summary"].startswith(expected) for entry in remaining), f"{expected}\n{history}"
    actors = {entry["summary"].split(":")[0]: entry["actor"] for entry in entries}
    assert actors["plan 2"] == actors["plan 4"] == getpass.getuser() + "@" + socket.gethostname()
    copied_by = {entry["actor"] for entry in entries if entry["summary"].startswith("node 6 is now an active owner of")}
    assert copied_by == {"db-6:8088"}
    revisions = [entry["revision"] for entry in entries]
    assert revisions == sorted(revisions)
    # Only the newest 200 entries name their generation, and a slow run has more. Their numbers count all commits.
    generation_at = {revision: number for number, revision in enumerate(sorted(set(revisions)), 1)}
    for entry in entries[-200:]:
        assert entry["generation"] == generation_at[entry["revision"]], "each generation has an entry"


def expected_files(snapshot: Snapshot) -> set[tuple[int, int]]:
    """All active owners, as (node id, shard id)."""
    return {
        (owner.node_id, shard.id)
        for group in snapshot.groups()
        for shard in group.shards
        for owner in shard.owners
        if owner.status == OwnerStatus.ACTIVE
    }


def stored_files(nodes: NodeProcesses) -> set[tuple[int, int]]:
    """The shards for which a running node has files, as (node id, shard id)."""
    return {
        (node_id, int(path.name))
        for node_id in nodes.processes
        for path in nodes.data_folder(node_id).iterdir()
        if path.name.isdigit()
    }


@pytest.mark.long
@pytest.mark.xdist_group("story")  # so that it starts early
@pytest.mark.timeout(300)
def test_story(
    etcd_cluster: Cluster,
    etcd_prefix: str,
    etcd_store: MetaStore,
    nodes: NodeProcesses,
    monkeypatch: pytest.MonkeyPatch,
    rng: random.Random,
) -> None:
    """The environment variable ``ETCDMETA_STORY`` can name a file for the transcript."""
    for name, size in (("COLUMNS", COLUMNS), ("LINES", 60)):
        monkeypatch.setenv(name, str(size))
    store, etcdmeta = etcd_store, CommandRunner.on(etcd_cluster, etcd_prefix)
    try:
        run_story(store, etcdmeta, nodes, rng)
    finally:
        print(etcdmeta.transcript)
        if transcript_file := os.environ.get("ETCDMETA_STORY"):
            Path(transcript_file).write_text(etcdmeta.transcript)
    check_pages(etcdmeta.commands)


def run_story(store: MetaStore, etcdmeta: CommandRunner, nodes: NodeProcesses, rng: random.Random) -> None:
    # Start with three nodes, and two copies of each shard.
    assert [nodes.start(f"db-{number}:8088") for number in (1, 2, 3)] == [1, 2, 3]
    etcdmeta("db create metrics --replicas 2 --duration INF")
    for week in range(SHARD_COUNT):
        store.create_shard_group("metrics", "autogen", FIRST_WEEK + week * WEEK)
    checksums = write_shard_files(nodes, store.snapshot(), rng)
    shards = frozenset(checksums)
    history = SnapshotHistory(store)
    etcdmeta("shard status")

    # Add two nodes and rebalance. The agents complete two moves. The copies of all others stop in the middle.
    assert [nodes.start("db-4:8088"), nodes.start("db-5:8088")] == [4, 5]
    etcdmeta("plan rebalance --reason 'two more nodes'")
    moves = store.read_consistent().plan_moves(1)
    completed = [move for move in moves if move.from_node != 2][:2]
    nodes.hold_copies([move for move in moves if move not in completed])
    etcdmeta("plan apply 1 --detach --yes")
    store.wait_for(lambda snapshot: all(move_state(snapshot, move) is MoveState.DONE for move in completed), TIMEOUT)
    store.wait_for(are_copies_half_done, TIMEOUT)
    etcdmeta("shard status --copying")

    # Node 2 is destroyed, including its disk. A new node replaces it.
    nodes.kill(2)
    shutil.rmtree(nodes.data_folder(2))
    expire_lease(store, 2)
    store.wait_for(lambda snapshot: snapshot.is_live(2) is False, TIMEOUT)
    etcdmeta("shard status", code=10)
    etcdmeta("plan abort 1 --yes --reason 'db-2 burned down'")
    nodes.hold_copies(())
    assert nodes.start("db-6:8088") == 6
    etcdmeta("node replace db-2:8088 db-6:8088 --reason 'it burned down' --yes")
    assert store.read_consistent().node(2).state == NodeState.REMOVED

    # Rebalance again, because the first plan was aborted.
    etcdmeta("plan rebalance --apply --yes")
    check_balance(store.read_consistent(), {1, 3, 4, 5, 6})

    # Drain node 3 and remove it.
    etcdmeta("node drain db-3:8088 --reason 'old machine' --yes")
    assert count_shards(store.read_consistent())[3] == 0
    etcdmeta("node remove db-3:8088 --yes")
    nodes.kill(3)

    # From now on, the policy requires three copies of each shard.
    etcdmeta("rp alter metrics.autogen --replicas 3")
    etcdmeta("shard status", code=10)
    etcdmeta("plan replication metrics.autogen --apply --yes")
    snapshot = store.read_consistent()
    assert all(len(snapshot.shard(shard_id).owners) == 3 for shard_id in shards)
    assert all(count_serving(snapshot, shard_id) == 3 for shard_id in shards)
    etcdmeta("plan rebalance --apply --yes")
    snapshot = store.read_consistent()
    check_balance(snapshot, {1, 4, 5, 6})
    for plan in snapshot.plans():
        assert plan.state == (PlanState.ABORTED if plan.id == 1 else PlanState.DONE), plan
    etcdmeta("plan verify 6")
    etcdmeta("shard status")

    history.close()
    check_always_served(store, history, shards)

    # The files are exactly where the metadata says.
    wait_until(lambda: stored_files(nodes) == expected_files(snapshot), "nodes have deleted surplus files", TIMEOUT)
    for node_id, shard_id in expected_files(snapshot):
        assert checksum(nodes.data_folder(node_id) / str(shard_id)) == checksums[shard_id]

    # The history shows everything.
    etcdmeta("shard explain 1")
    etcdmeta("plan list")
    check_history(etcdmeta("history --limit 1000 -o jsonl"))
    etcdmeta("history --limit 1000")
