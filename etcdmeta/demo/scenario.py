"""The steps of the demo.

Three nodes join and store data. A fourth node joins and takes over a part of the shards, but crashes in the middle of
copying them. Then etcd loses its leader while a client writes.
"""

from __future__ import annotations

import itertools
import threading
import time
from typing import IO

from etcdmeta.demo.files import FILE_SIZES, check_files, write_files
from etcdmeta.demo.processes import BackgroundProcess, DemoNode, Transcript
from etcdmeta.embedded import Cluster
from etcdmeta.errors import Defect
from etcdmeta.model.durations import DAY
from etcdmeta.model.plans import PlanState
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore

DAYS_WITH_DATA = 6
"""The number of shard groups: one for today, and one for each day before."""
NODE_ADDRESSES = ("db-1:8088", "db-2:8088", "db-3:8088", "db-4:8088")
WAIT_TIMEOUT_SECONDS = 60.0
VICTIM_TTL = "4s"
"""The ``--ttl`` of the node that crashes. It is short, so that the demo does not wait long until the node is down."""


def client_environment(cluster: Cluster) -> dict[str, str]:
    """The environment variables with which etcdmeta commands use this cluster."""
    return {"ETCDMETA_ENDPOINTS": ",".join(cluster.endpoints), "ETCDMETA_CLUSTER": "demo"}


def run_demo(cluster: Cluster, nodes: list[DemoNode], out: IO[str]) -> None:
    """Run all steps, in less than two minutes. Raises `Defect` if a result is not as expected."""
    started_at = time.monotonic()
    # The commands remember the agents, which must not outlive the demo's temporary folder.
    transcript = Transcript(client_environment(cluster) | {"XDG_CACHE_HOME": str(nodes[0].folder / "cache")}, out)
    transcript.show(f"etcd {cluster.binaries.version_text} with three members: {', '.join(cluster.endpoints)}")
    _join_three_nodes(cluster, nodes, transcript)

    with transcript.start_watching() as watcher:
        watcher.read_until("watching")  # from then on, it prints every change
        transcript.explain(
            "Create a database and a shard group. [watch] marks the output of `etcdmeta watch`, which runs in parallel."
        )
        transcript.run("etcdmeta db create metrics --duration 30d --replicas 2")
        transcript.run("etcdmeta rp create metrics.raw --duration 7d --replicas 2 --shard-duration 1d")
        transcript.run("etcdmeta group create metrics.autogen --at now")
        _show_watch_output(transcript, watcher, "shard group 1 created")
        _add_fourth_node(cluster, nodes, transcript, watcher)
        _crash_etcd_leader(cluster, transcript, watcher)

    transcript.explain("A process that cannot reach etcd connects to an agent instead.")
    transcript.run(f"etcdmeta --endpoints agent://{nodes[1].address} shard status")
    transcript.run("etcdmeta agent status")

    transcript.explain("The history shows who changed what: here, everything about shard 1 and the plan.")
    transcript.run("etcdmeta history --shard 1 --plan 1 --limit 20")
    transcript.show("")
    transcript.show(f"done in {time.monotonic() - started_at:.0f} s")


def _join_three_nodes(cluster: Cluster, nodes: list[DemoNode], transcript: Transcript) -> None:
    first, *others = nodes[:3]
    transcript.explain("Each database node runs an agent. The first one gets etcd's endpoints and creates the cluster.")
    first.start(transcript, f"--label zone=a --endpoints {','.join(cluster.endpoints)}")
    transcript.explain(f"You can follow the demo in a browser: {first.page_url}")
    transcript.explain("The other two get only the address of the first agent. They get everything else from it.")
    for zone, node in zip("bc", others, strict=True):
        node.start(transcript, f"--label zone={zone} --join {first.address}")
    transcript.run("etcdmeta node list")


def _add_fourth_node(
    cluster: Cluster, nodes: list[DemoNode], transcript: Transcript, watcher: BackgroundProcess
) -> None:
    first, *_, fourth = nodes
    with MetaStore.open(cluster.endpoints, cluster="demo", actor="demo") as store:
        today = store.snapshot().group(1).start
        for days in range(1, DAYS_WITH_DATA):
            store.create_shard_group("metrics", "autogen", today - days * DAY)
        checksums = write_files(first.folder, store.snapshot())
        files = f"{len(checksums)} shards of {sum(FILE_SIZES.values()) // 1024} KiB, each on 2 nodes"
        transcript.explain(f"Add shard groups for five more days with the library, and write files: {files}.")
        transcript.run("etcdmeta shard status")

        transcript.explain("A fourth node joins. A plan lists the shards that it takes over. An agent applies it.")
        fourth.start(transcript, f"--label zone=d --join {first.address} --ttl {VICTIM_TTL}", stall_copies=True)
        transcript.run("etcdmeta plan rebalance --reason 'a fourth node'")
        transcript.run("etcdmeta plan apply 1 --detach --yes")
        node_id = store.read_consistent().node(fourth.host).id
        store.wait_for(lambda snapshot: _has_received_bytes(snapshot, node_id), timeout=WAIT_TIMEOUT_SECONDS)
        _crash_node(nodes, transcript, store, node_id)

        transcript.run("etcdmeta plan apply 1")
        _show_database_output(transcript, nodes[-1])
        _show_watch_output(transcript, watcher, "copying → active")
        transcript.run("etcdmeta plan show 1 --moves")
        transcript.run("etcdmeta shard status")
        snapshot = store.read_consistent()
        if snapshot.plan(1).state != PlanState.DONE:
            raise Defect(f"plan 1 is {snapshot.plan(1).state}")
        transcript.explain("Check that the files are exactly on the nodes that own them according to the metadata.")
        transcript.show(check_files(first.folder, snapshot, checksums, WAIT_TIMEOUT_SECONDS))


def _has_received_bytes(snapshot: Snapshot, node_id: int) -> bool:
    """Whether the node has reported that it copied something. Nodes report every 5 s."""
    reports = (snapshot.progress(*key) for key in list(snapshot.tables.progress) if key[1] == node_id)
    return any(progress is not None and progress.bytes_done for progress in reports)


def _crash_node(nodes: list[DemoNode], transcript: Transcript, store: MetaStore, node_id: int) -> None:
    """Kill the fourth node while it copies shards, and start it again."""
    victim = nodes[-1]
    transcript.explain(f"{victim.host} loses power while it copies shards: kill -9 for all of its processes.")
    victim.kill()
    killed_at = time.monotonic()
    _show_database_output(transcript, victim)
    store.wait_for(lambda snapshot: snapshot.is_live(node_id) is False, timeout=WAIT_TIMEOUT_SECONDS)
    seconds = time.monotonic() - killed_at
    transcript.show(f"after {seconds:.1f} s, all processes see that node {node_id} is down (--ttl {VICTIM_TTL})")
    transcript.run("etcdmeta shard status --copying", expect=(0, 10))
    transcript.explain("The node starts again. Its data directory identifies it, and it restarts its copies.")
    victim.start(transcript, f"--join {nodes[0].address}")


def _show_database_output(transcript: Transcript, node: DemoNode) -> None:
    assert node.database is not None  # it was started
    for line in node.database.read_available():
        transcript.show(f"[{node.name}] {line}")


def _crash_etcd_leader(cluster: Cluster, transcript: Transcript, watcher: BackgroundProcess) -> None:
    """Kill the leader of etcd while a client writes."""
    written: list[float] = []
    stop = threading.Event()
    writer = threading.Thread(target=_write_until_stopped, args=(cluster, stop, written), name="demo-writer")
    writer.start()
    try:
        _wait_for_writes(written, 20)
        leader = cluster.leader()
        endpoint = cluster.endpoints[leader]
        transcript.explain(f"etcd loses its leader while a client writes: kill -9 for the member at {endpoint}.")
        before = len(written)
        cluster.kill(leader)
        _wait_for_writes(written, before + 20)
    finally:
        stop.set()
        writer.join()
    pause = max(b - a for a, b in itertools.pairwise(written))
    transcript.show(f"{len(written)} commands, none lost; the longest pause, for the election, was {pause:.2f} s")
    lines = watcher.read_until(f"tick{len(written) - 1}")
    transcript.show(f"[watch] … {len(lines)} lines, the last one: {lines[-1]}")
    transcript.run("etcdmeta shard status")
    transcript.run("etcdmeta health", expect=(10,))
    transcript.explain("The etcd member starts again and catches up.")
    cluster.restart(leader)
    transcript.run("etcdmeta health")


def _write_until_stopped(cluster: Cluster, stop: threading.Event, written: list[float]) -> None:
    """Create continuous queries, and add the time of each commit to ``written``."""
    with MetaStore.open(cluster.endpoints, cluster="demo", actor="writer", timeout=20.0) as store:
        while not stop.is_set():
            store.create_continuous_query("metrics", f"tick{len(written)}", "SELECT mean(v) INTO m FROM c")
            written.append(time.monotonic())
            stop.wait(0.05)


def _wait_for_writes(written: list[float], count: int) -> None:
    """Wait for this number of commits, for at most 60 s."""
    deadline = time.monotonic() + 60.0
    while len(written) < count and time.monotonic() < deadline:
        time.sleep(0.02)


def _show_watch_output(transcript: Transcript, watcher: BackgroundProcess, text: str) -> None:
    """Show what `etcdmeta watch` has printed, up to the line that contains ``text``."""
    for line in watcher.read_until(text):
        transcript.show(f"[watch] {line}")
