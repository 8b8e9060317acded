"""A cluster with agents on an etcd that a test may empty or restore, and an operator's command line."""

from __future__ import annotations

import io
import time
from contextlib import ExitStack

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.cli.main import run
from etcdmeta.cli.runtime.session import CliSession
from etcdmeta.store import MetaStore
from tests.cli.conftest import CliResult

TIMEOUT = 90.0


def wait_until(condition):
    """The pauses grow, because many conditions run a whole command."""
    deadline, pause = time.monotonic() + TIMEOUT, 0.02
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(pause)
        pause = min(2 * pause, 0.3)
    return result


class Disaster(ExitStack):
    """The end of ``with`` stops its agents, and closes its stores."""

    def __init__(self, etcd, directory):
        super().__init__()
        self.etcd, self.directory = etcd, directory
        self.agents = {}

    def start_agent(self, number, ttl=3, **options):
        config = AgentConfig(
            data_dir=self.directory / f"agent-{number}",
            host=f"db-{number}:8088",
            listen="127.0.0.1:0",
            endpoints=self.etcd.endpoints,
            labels={"zone": f"z{number}"},
            ttl=ttl,
            timeout=30,
            reconnect_delay=0.1,
            services=("none",),  # The tests count the commits.
            **options,
        )
        self.agents[number] = self.enter_context(Agent(config))
        return self.agents[number]

    def stop_agent(self, number):
        self.agents.pop(number).stop()

    def open_store(self, agent=None, **options):
        """It reaches etcd directly, or through ``agent``."""
        endpoints = f"agent://{agent.address}" if agent else self.etcd.endpoints
        return self.enter_context(MetaStore.open(endpoints, timeout=TIMEOUT, reconnect_delay=0.1, **options))

    def cli(self, *words, code=0):
        environ = {"HOME": str(self.directory), "ETCDMETA_ENDPOINTS": ",".join(self.etcd.endpoints)}
        session = CliSession(environ | {"ETCDMETA_TIMEOUT": "90s"}, io.StringIO(), io.StringIO(), io.StringIO())
        result = CliResult(run(session, list(map(str, words))), session.stdout.getvalue(), session.stderr.getvalue())
        assert code in (None, result.code), f"{words}: {result.code}\n{result.out}{result.err}"
        return result

    def incident_files(self, number):
        return sorted((self.directory / f"agent-{number}").glob("incident-*"))

    def lose_etcd(self, snapshot=None):
        """Empties etcd, or restores its own snapshot. Returns when all agents have noticed it and are live again."""
        for agent in self.agents.values():
            agent.store.read_consistent()
        before = {number: self.incident_files(number) for number in self.agents}
        if snapshot is None:
            self.etcd.wipe()
        else:
            self.etcd.restore(snapshot)
        wait_until(lambda: all(self.incident_files(number) != files for number, files in before.items()))
        live = ("get", "--prefix", "--keys-only", "/etcdmeta/default/state/live/")
        wait_until(lambda: len(self.etcd.etcdctl(*live).split()) >= len(self.agents))

    def wait_for_agents(self):
        """Returns when every agent follows etcd again, as a member."""
        with self.open_store() as store:
            epoch = store.snapshot().cluster.epoch

        def is_back(agent):
            snapshot = agent.store.latest()
            node = snapshot.find_node(agent.node_id)
            is_current = snapshot.cluster.epoch == epoch and agent.store.freshness().problem is None
            return is_current and node and node.identity_hash and snapshot.is_live(node.id) and agent.fence()

        wait_until(lambda: all(map(is_back, self.agents.values())))
