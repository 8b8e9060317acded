"""The steps of the demo.

A client writes points to three nodes of the reference database. Meanwhile a fourth node joins and takes over shards, it
is killed and returns, a shard's file is deleted, and etcd loses its leader. At the end, the points are counted in the
nodes' files.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import IO

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.demo.census import count_points
from etcdmeta.demo.nodes import ReferenceNode, reference_nodes
from etcdmeta.demo.processes import BackgroundProcess, Transcript, defer_interrupt
from etcdmeta.demo.shard_files import find_shard, read_shard_file
from etcdmeta.demo.writer import Answer, Writer, ask_node
from etcdmeta.embedded import Cluster
from etcdmeta.embedded.ports import PortLease
from etcdmeta.errors import Defect
from etcdmeta.model.durations import DAY
from etcdmeta.model.entities import ShardGroup
from etcdmeta.model.names import name_nodes
from etcdmeta.model.snapshot import Snapshot
from etcdmeta.store import MetaStore

DAYS_WITH_DATA = 6
WAIT_TIMEOUT_SECONDS = 180.0
VICTIM_TTL = "4s"
"""The ``--ttl`` of the node that crashes. It is short, so that the demo does not wait long until the node is down."""
_DEGRADED, _UNAVAILABLE = 10, 11


def client_environment(cluster: Cluster) -> dict[str, str]:
    """The environment variables with which etcdmeta commands use this cluster."""
    return {"ETCDMETA_ENDPOINTS": ",".join(cluster.endpoints), "ETCDMETA_CLUSTER": "demo"}


class Demo:
    """What the demo starts keeps running until ``running`` is closed.

    ``page_agent`` makes an agent that serves the status page, which is a part of the command line.
    """

    page_url: str
    _store: MetaStore

    def __init__(
        self, etcd: Cluster, running: ExitStack, out: IO[str], page_agent: Callable[[AgentConfig], Agent]
    ) -> None:
        self._page_agent = page_agent
        self._etcd = etcd
        self._running = running
        self._nodes = running.enter_context(reference_nodes(4))
        self._folder = self._nodes[0].folder.parent
        # The commands must neither read the user's configuration, nor remember the demo's agents afterwards.
        private = {"ETCDMETA_CONFIG": os.devnull, "ETCDMETA_CONTEXT": "", "XDG_CACHE_HOME": str(self._folder / "cache")}
        self._transcript = Transcript(client_environment(etcd) | private, out)
        # The oldest day gets no further points, so that in `_delete_shard_file` a read finds the damage.
        ages = [0] * DAYS_WITH_DATA + [days * DAY for days in range(1, DAYS_WITH_DATA - 1)]
        hosts = [node.host for node in self._nodes[:3]]
        self._writer = Writer(hosts, "metrics", self._folder / "cpu.points", ages=ages, batch=25)

    def run(self) -> None:
        """Run all steps. Raises `Defect` if a result is not as expected."""
        started_at, etcd = time.monotonic(), self._etcd
        self._transcript.show(f"etcd {etcd.binaries.version_text} with three members: {', '.join(etcd.endpoints)}")
        self._start_three_nodes()
        watcher = self._start_observers()
        self._create_database(watcher)
        self._transcript.explain("From now on, a client writes all the time, and logs each acknowledged point.")
        with self._writer:
            self._show_more_writes()
            self._add_fourth_node(watcher)
            watcher.stop()
            self._crash_node()
            self._delete_shard_file()
            self._crash_etcd_leader()
        self._count_points()
        self._transcript.show("")
        self._transcript.show(f"done in {time.monotonic() - started_at:.0f} s")

    def offer_own_points(self) -> list[str]:
        """Create an empty database. Returns lines that tell the user how to write to it."""
        self._store.create_database("mine")
        sample = self._folder / "sample.txt"
        sample.write_text("weather,city=Oslo celsius=3.5\nweather,city=Lima celsius=21\n")
        return [
            "",
            "Write a file in InfluxDB's line protocol, and read it back from another node:",
            f"  FILE={shlex.quote(str(sample))}  # or your own",
            f"  curl --data-binary @\"$FILE\" 'http://{self._nodes[0].host}/write?db=mine'",
            f"  curl 'http://{self._nodes[1].host}/read?db=mine'",
        ]

    # --- The steps

    def _start_three_nodes(self) -> None:
        self._transcript.explain("Three nodes of a small database start. Each has an agent, and Parquet files.")
        for node in self._nodes[:3]:
            self._start_node(node, "--endpoints", ",".join(self._etcd.endpoints))
        store = MetaStore.open(self._etcd.endpoints, cluster="demo", actor="demo", timeout=WAIT_TIMEOUT_SECONDS)
        self._store = self._running.enter_context(store)

    def _start_observers(self) -> BackgroundProcess:
        transcript = self._transcript
        lease = PortLease("127.0.0.1", 1)
        self._running.callback(lease.release)
        address = f"127.0.0.1:{lease.ports[0]}"
        self.page_url = f"http://{address}/"
        config = AgentConfig(
            endpoints=self._etcd.endpoints,
            cluster="demo",
            listen="127.0.0.1:0",
            metrics_listen=address,
            services=("none",),  # It only shows what the nodes do.
        )
        with defer_interrupt():
            watcher = self._running.enter_context(transcript.start("etcdmeta watch"))
            self._running.enter_context(self._page_agent(config))
        transcript.run("etcdmeta node list")
        watcher.read_until("watching")  # from then on, it prints every change
        transcript.explain(f"You can follow the demo in a browser: {self.page_url}")
        return watcher

    def _create_database(self, watcher: BackgroundProcess) -> None:
        self._transcript.explain(f"Create a database. Points for the last {DAYS_WITH_DATA} days create its shards.")
        self._transcript.run("etcdmeta db create metrics --duration 30d")
        for days in range(DAYS_WITH_DATA):
            if not any(self._writer.write(days * DAY) for _ in range(5)):
                raise Defect(f"the first points were not acknowledged: {self._writer.last_error}")
        for line in watcher.read_until("shard group 1 created"):
            self._transcript.show(f"[watch] {line}")

    def _add_fourth_node(self, watcher: BackgroundProcess) -> None:
        transcript = self._transcript
        transcript.explain("A fourth node joins. It reaches etcd only through the other agents.")
        self._start_node(self._nodes[3], "--join", self._nodes[0].agent, "--delegate", "--ttl", VICTIM_TTL)
        self._wait_until_all_serve()
        self._show_sizes()
        old = self._show_hot_shard()[-1]
        transcript.explain(f"Move all shards off n{old}, the hot one too, while they take writes.")
        transcript.run_with_progress(f"etcdmeta node drain n{old} --at-once 1 --wait --yes")
        transcript.show(f"[watch] {watcher.read_until('copying → active')[-1]}")
        self._show_hot_shard()
        self._show_more_writes()

    def _show_sizes(self) -> None:
        now = time.time_ns()  # A group that was created in advance is still empty.

        def are_reported(snapshot: Snapshot) -> bool:
            started = ((shard, owner) for group, shard, owner in snapshot.shards_of(None) if group.start <= now)
            return all(snapshot.copy_size(shard.id, owner.node_id) for shard, owner in started)

        self._store.wait_for(are_reported, WAIT_TIMEOUT_SECONDS)
        self._transcript.explain("The nodes report the sizes of their copies, and their points per second.")
        self._transcript.run("etcdmeta db list")
        self._transcript.run("etcdmeta node list")

    def _crash_node(self) -> None:
        transcript, store, victim = self._transcript, self._store, self._nodes[3]
        self._wait_until_all_serve()
        transcript.explain(f"kill -9 for node {victim.id}. Writes continue, and etcd records that it misses them.")
        victim.kill()
        killed_at = time.monotonic()
        store.wait_for(lambda snapshot: snapshot.is_live(victim.id) is False, WAIT_TIMEOUT_SECONDS)
        transcript.show(f"after {time.monotonic() - killed_at:.1f} s, all processes see that node {victim.id} is down")
        store.wait_for(lambda now: any(o.is_catching_up for *_, o in now.shards_of(victim.id)), WAIT_TIMEOUT_SECONDS)
        transcript.run("etcdmeta shard status", expect=(_DEGRADED, _UNAVAILABLE))
        self._show_more_writes()
        transcript.explain("The node starts again. It serves a shard only after it has caught up.")
        self._start_node(victim, "--join", self._nodes[0].agent, "--delegate")
        self._wait_until_all_serve()
        transcript.show(f"node {victim.id} has caught up by itself")
        self._writer.hosts = [node.host for node in self._nodes]
        self._show_more_writes()

    def _delete_shard_file(self) -> None:
        transcript, store = self._transcript, self._store
        self._wait_until_all_serve()
        oldest = min(store.snapshot().policy("metrics").groups(), key=lambda group: group.start)
        shard = oldest.shards[0]
        victim = next(node for node in self._nodes if shard.owner(node.id) is not None)
        points = read_shard_file(find_shard(victim.shards, shard.id))
        file = min(find_shard(victim.shards, shard.id).glob("*.parquet"))
        transcript.explain(f"A file vanishes while node {victim.id} runs, and a client asks that node for its points.")
        transcript.show_command(f"rm {file.relative_to(self._folder)}")
        file.unlink()
        answer = _read_group(victim, oldest)
        found = points.intersection(answer.text.splitlines())
        if found != points:
            raise Defect(f"node {victim.id} returned {len(found)} of {len(points)} points: {str(answer)[:200]}")
        transcript.explain(f"Another owner answers the read instead, and node {victim.id} heals by itself.")
        transcript.show(f"[reader] got all {len(points)} points of shard {shard.id}")
        # The new attempt is the copy that heals the shard.
        store.wait_for(lambda now: now.shard(shard.id).last_attempt > shard.last_attempt, WAIT_TIMEOUT_SECONDS)
        self._wait_until_all_serve()
        transcript.run(f"etcdmeta history --shard {shard.id} --limit 3")

    def _crash_etcd_leader(self) -> None:
        transcript, etcd = self._transcript, self._etcd
        leader = etcd.leader(WAIT_TIMEOUT_SECONDS)
        transcript.explain(f"etcd loses its leader: kill -9 for the member at {etcd.endpoints[leader]}.")
        etcd.kill(leader)
        self._show_more_writes()
        etcd.wait_until_serving(*(index for index in range(len(etcd.members)) if index != leader))
        # The etcd of a trial is often an old one, and its defects are not what this scene is about.
        transcript.run("etcdmeta health --any-version", expect=(_DEGRADED,))
        transcript.explain("The etcd member starts again and catches up.")
        etcd.restart(leader)
        transcript.run("etcdmeta health --any-version")

    def _count_points(self) -> None:
        transcript = self._transcript
        transcript.explain("The client stops. A command that cannot reach etcd asks an agent instead.")
        self._show_writes()
        self._wait_until_all_serve()
        transcript.run(f"etcdmeta --endpoints agent://{self._nodes[1].agent} shard status")
        transcript.run("etcdmeta agent status")
        transcript.explain("The history shows who changed what: here, the hot shard.")
        transcript.run("etcdmeta history --shard 1 --limit 20")
        census = count_points(self._store, "metrics", [self._writer.log], {n.id: n.shards for n in self._nodes})
        transcript.explain(
            f"Compare the client's log with the {census.copies} copies on the disks of the serving owners."
        )
        if not census.is_complete:
            raise Defect(str(census))
        transcript.show(str(census))

    # --- What the steps share

    def _start_node(self, node: ReferenceNode, *options: str) -> None:
        with defer_interrupt():
            node.start("--cluster", "demo", "--grace", "1", *options, wait=False)
        self._transcript.show_command(f"python -m etcdmeta.reference {shlex.join(node.arguments)} &")
        node.wait_until_ready()
        self._transcript.show(f"[{node.folder.name}] node {node.id} is ready at http://{node.host}")

    def _wait_until_all_serve(self) -> None:
        """On a busy machine, any node can answer too late, and must catch up."""

        def do_all_serve(snapshot: Snapshot) -> bool:
            are_live = all(snapshot.is_live(node.id) for node in snapshot.nodes())
            return are_live and all(owner.has_intact_copy for *_, owner in snapshot.shards_of(None))

        self._store.read_consistent()
        self._store.wait_for(do_all_serve, WAIT_TIMEOUT_SECONDS)

    def _show_hot_shard(self) -> list[int]:
        """Returns its owners."""
        owners = sorted(owner.node_id for owner in self._store.read_consistent().shard(1).owners)
        self._transcript.show(f"the hot shard 1 is on {name_nodes(owners)}")
        return owners

    def _show_more_writes(self) -> None:
        self._writer.wait_for_more(100, WAIT_TIMEOUT_SECONDS)
        self._show_writes()

    def _show_writes(self) -> None:
        writer = self._writer
        counts = f"{writer.acknowledged:,} points acknowledged, {writer.unacknowledged:,} not"
        self._transcript.show(f"[writer] {counts}; longest pause {writer.longest_pause:.1f} s")


def _read_group(node: ReferenceNode, group: ShardGroup) -> Answer:
    return ask_node(node.host, f"/read?db=metrics&start={group.start}&end={group.end}", timeout=WAIT_TIMEOUT_SECONDS)
