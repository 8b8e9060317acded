"""`Node`: a machine that runs a whole `DatabaseNode`, in one process after the other."""

import asyncio
import json
import time
from functools import cache, partial
from pathlib import Path
from unittest.mock import patch

from etcdmeta.agent import AgentConfig
from etcdmeta.node import DatabaseNode
from etcdmeta.node.repair.transfer import RowTransfer
from etcdmeta.threads import Threads
from tests.simulation.copies import Copy
from tests.simulation.invariants import Invariants
from tests.simulation.world import ports
from tests.simulation.world.disk import Disk, read_if_there
from tests.simulation.world.etcd import EtcdClient
from tests.simulation.world.loop import SimulatedLoop
from tests.simulation.world.scheduler import Machine, Process, scheduler
from tests.simulation.world.stdlib import refuse_real_network
from tests.simulation.world.storage import StoredShards
from tests.simulation.world.threads import Waiters, spawn

_AGENT_PORT = 8188
_STOP_SECONDS = 30.0
_COUNTER_RATES = (1, 1.0004, 0.9996)
"""The protocol allows a difference of 0.1 %."""


class Node(Machine):
    """``options`` are for `DatabaseNode`. ``program`` is that object, in the present ``process``."""

    def __init__(self, node_id, storage_class, ttl, **options):
        name = f"n{node_id}"
        super().__init__(name, Disk(Path(name)))
        self.id = node_id
        self.counter_rate = _COUNTER_RATES[node_id % len(_COUNTER_RATES)]
        self.shards = self.disk.folder / "shards"
        self.data_dir = self.disk.folder / "agent"
        self.stored = StoredShards()
        self.copy = cache(partial(Copy, self))
        self.times, self.grace, self.ttl = options["times"], options["grace"], ttl
        self.can_push = True
        """Without pushes, its jobs are those of a `ShardServer`."""
        self.has_had_older_image = False
        self.written_at = {}
        """When the gate has last admitted a write to each shard of the present disk, by the node's clock."""
        self.pauses = 0
        self.started_at = 0.0
        self.injured_shards = set()
        """Those whose copies a fault has ever damaged here."""
        self.doubtful_digests = set()
        """The shards whose digests it has taken over from such a copy."""
        self.process = self.program = self.loop = self.storage = self._thread = None
        self._storage_class, self._options = storage_class, options
        self._invariants = Invariants(self)
        self._waiters = Waiters()
        self.is_stopping = self.is_gone = False

    @property
    def is_ready(self):
        return self.program is not None and self.program.health.is_ready

    @property
    def snapshot(self):
        return self.program.store.latest()

    def read_gate(self):
        return _parse_gate(read_if_there(self.shards / "gate"))

    def read_synced_gate(self):
        return _parse_gate(self.disk.read_synced(self.shards / "gate"))

    def put_back(self, files, stored):
        """Gives the stopped node an older image of its disk."""
        self.disk.put_back(files)
        self.stored, self.has_had_older_image = stored, True
        self.written_at, self._invariants = {}, Invariants(self)

    def start(self):
        self.has_power, self.is_stopping, self.started_at = True, False, time.monotonic()
        self.process = Process(self, self._invariants.check)
        self._thread = spawn("main", self._run, process=self.process)

    def wait_until_ready(self, timeout=None):
        self._waiters.wait_for(lambda: self.is_ready, timeout)

    def stop(self):
        self.is_stopping = True
        if self.program is not None:
            self.program.end()
            self._thread.join(_STOP_SECONDS)
            if self._thread.is_alive():
                scheduler.findings.append(f"node {self.id} has not stopped within {_STOP_SECONDS:g} s")
        self.kill()

    def kill(self):
        self.program = None
        self.process.kill()

    def cut_power(self, loss):
        """See `Disk.lose_unsynced`."""
        self.has_power = False
        self.kill()
        self.stored.lose_unsynced()
        return self.disk.lose_unsynced(loss)

    def _run(self):
        config = AgentConfig(
            data_dir=self.data_dir,
            host=f"{self.name}:8088",
            advertise=f"{self.name}:{_AGENT_PORT}",
            insecure=True,
            endpoints=("etcd:2379",),
            ttl=self.ttl,
        )
        self.storage = self._storage_class(self.shards, self.disk, self.stored)
        with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
            self.loop = runner.get_loop()
            self.program = DatabaseNode(config, self.storage, **self._options)
            runner.run(self.program.run(on_ready=self._waiters.wake_all))
        if not self.is_stopping:
            scheduler.findings.append(f"node {self.id} has ended by itself")


def _parse_gate(content):
    return json.loads(content.splitlines()[0]) if content else {}


def connect(nodes, etcd):
    """Replaces each part of a node that would open a socket. `patch` fails if one of them was renamed."""
    all_ports = ports.Ports(etcd.network, {node.name: node for node in nodes})
    replacements = {
        "etcdmeta.agent.agent.open_strategy": lambda *_, **__: EtcdClient(etcd),
        "etcdmeta.agent.agent.AgentServer": _NoAgentServer,
        "etcdmeta.agent.other_etcd.OtherEtcdCheck._connect_agents": lambda *_: {},
        "etcdmeta.dataplane.wire.port.Listener": partial(ports.Listener, all_ports),
        "etcdmeta.dataplane.wire.client.TCPConnector": partial(ports.Connector, all_ports),
        "etcdmeta.threads._shared": _ThreadsOfEachProcess(),
        "grpc.insecure_channel": refuse_real_network,
        "grpc.secure_channel": refuse_real_network,
    }
    for name, replacement in replacements.items():
        patch(name, replacement).start()


def turn_off_pushes(nodes, dice):
    """On all nodes, some or none, because a push would hide a missing pull."""
    share = dice.choice((1, 1, 1, 0.5, 0, 0))
    for node in nodes:
        node.can_push = dice.random() >= share
    patch.object(RowTransfer, "can_share", property(lambda _: scheduler.fiber.process.machine.can_push)).start()
    # The offer to delete points is part of the record that only a node with pushes has.
    patch("etcdmeta.node.asking.deletion.survey.can_delete_points", lambda *_: True).start()


class _NoAgentServer:
    def __init__(self, *_, **__):
        pass

    async def start(self):
        return _AGENT_PORT

    async def stop(self, _timeout):
        pass


class _ThreadsOfEachProcess:
    def __init__(self):
        self._find_threads = cache(lambda _process: Threads("background"))

    def run(self, *arguments, **options):
        return self._find_threads(scheduler.fiber.process).run(*arguments, **options)
