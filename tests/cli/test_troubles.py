"""Each row of the table of troubles in the operating page, from the trouble to a healthy cluster.

The tests act as an operator does: they run only commands that a screen has printed.
"""

from __future__ import annotations

import asyncio
import re
import shlex
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from etcdmeta import MetaStore
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.embedded import Cluster
from etcdmeta.services.copying import Copying, CopyJob, ShardTransfer
from etcdmeta.store import SystemClock
from tests.cli.conftest import Cli, CliResult
from tests.docs.test_pages import find_table, page

TIMEOUT = 60.0
ROWS = {row[0]: row[1:] for row in find_table(page("operating").read_text(), "## When something is wrong")}


class Transfer(ShardTransfer):
    """Copies at once. An attempt in ``hanging``, as (shard, attempt), never ends."""

    def __init__(self) -> None:
        self.hanging: set[tuple[int, int]] = set()

    async def copy(self, job: CopyJob) -> None:
        if (job.shard.id, job.shard.last_attempt) in self.hanging:
            await asyncio.Event().wait()

    async def drop(self, shard_id: int) -> None:
        return

    async def shards(self) -> Collection[int]:
        return ()


class Site:
    """Machines ``db-N`` with real agents, and the operator's terminal."""

    def __init__(self, cli: Cli, etcd: Cluster, name: str, folder: Path) -> None:
        self.store = MetaStore.open(etcd.endpoints, cluster=name, timeout=TIMEOUT)
        self.transfer = Transfer()
        self.etcd = etcd
        self.folder = folder
        self._cli = cli
        self._machines: dict[int, ExitStack] = {}

    def create(self, *, nodes: int, replicas: int = 2, services: tuple[str, ...] = ()) -> list[int]:
        """Start machines, and create a database with one shard group. Returns the nodes that own shard 1."""
        for number in range(1, nodes + 1):
            self.start(number, services)
        self.store.create_database("metrics", replicas=replicas)
        group = self.store.create_shard_group("metrics", "autogen", at=SystemClock().now())
        return [owner.node_id for owner in group.shards[0].owners]

    def start(self, number: int, services: tuple[str, ...] = ()) -> None:
        config = AgentConfig(
            data_dir=self.folder / f"db-{number}",
            host=f"db-{number}:8088",
            listen="127.0.0.1:0",
            endpoints=self.etcd.endpoints,
            cluster=self.store.cluster_name,
            ttl=TIMEOUT,
            services=services,
        )
        machine = self._machines[number] = ExitStack()
        agent = machine.enter_context(Agent(config))
        copying = Copying(agent.store, agent.node_id, self.transfer, fence=agent.fence)
        copying.start()
        machine.callback(copying.stop)
        self.store.wait_for(lambda snapshot: snapshot.is_live(agent.node_id), TIMEOUT)

    def stop(self, number: int) -> None:
        self._machines.pop(number).close()
        self.store.wait_for(lambda snapshot: not snapshot.is_live(snapshot.node(f"db-{number}:8088").id), TIMEOUT)

    def close(self) -> None:
        for machine in self._machines.values():
            machine.close()
        self.store.close()

    def run(self, line: str, *, timeout: str = "60s") -> CliResult:
        """Run a line on a terminal, as a shell would, and answer its question with yes."""
        program, *arguments = shlex.split(line, comments=True)
        assert program == "etcdmeta"
        env = {"ETCDMETA_ENDPOINTS": ",".join(self.etcd.endpoints), "ETCDMETA_CLUSTER": self.store.cluster_name}
        env |= {"ETCDMETA_TIMEOUT": timeout, "PAGER": "", "NO_COLOR": "1"}
        return self._cli(*arguments, env=env, stdin="y\n", terminal=True)

    def follow(self, screen: CliResult | str, words: str) -> CliResult:
        """Run the first command on the screen that contains these words. It must succeed."""
        text = screen if isinstance(screen, str) else screen.out + screen.err
        commands = [line for line in re.findall(r"etcdmeta [^`#\n]+", text) if words in line]
        assert commands, f"no command with {words!r} in:\n{text}"
        result = self.run(commands[0])
        assert result.code == 0, f"$ {commands[0]}\n{result.out}{result.err}"
        return result

    def check_row(self, trouble: str, *, node: int, shard: int = 1, timeout: str = "60s") -> CliResult:
        """Check that the four screens say what the row quotes. Returns that of `shard status`."""
        commands = ("shard status", "health", f"shard explain {shard}", f"node show {node}")
        screens = [self.run(f"etcdmeta {command}", timeout=timeout) for command in commands]
        for screen, cell in zip(screens, ROWS[trouble], strict=False):
            for quote in re.findall(r"`([^`]+)`", cell):
                assert quote in " ".join((screen.out + screen.err).split()), screen.out + screen.err
        return screens[0]

    def check_healthy(self) -> None:
        for command in ("shard status", "health"):
            screen = self.run(f"etcdmeta {command}")
            assert (screen.code, "Next" in screen.out) == (0, False), screen.out + screen.err


@pytest.fixture
def site(cli: Cli, etcd_cluster: Cluster, etcd_prefix: str, tmp_path: Path) -> Iterator[Site]:
    with closing(Site(cli, etcd_cluster, etcd_prefix, tmp_path)) as site:
        yield site


def test_lost_copy(site: Site) -> None:
    node, _ = site.create(nodes=2)
    site.store.fail_owner(1, node, "checksum error")
    status = site.check_row("A copy is lost or has failed", node=node)
    site.follow(site.follow(status, "shard explain"), "shard repair")
    site.check_healthy()
