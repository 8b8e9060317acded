"""Agents on a real etcd, and clients that are made from the packaged schemas."""

from contextlib import ExitStack
from functools import partial
from importlib import resources

import grpc
import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.service import tasks
from etcdmeta.embedded.ports import PortLease
from tests.agent.client import wait_until
from tests.doubt.cluster import TIMES
from tests.foreign import node as foreign
from tests.foreign.doubting_node import DoubtingNode
from tests.foreign.machines import Machine, wait_until_sure
from tests.foreign.node import Node, compile_service, connect


@pytest.fixture(scope="session")
def service(tmp_path_factory):
    return compile_service(resources.files("etcdmeta") / "schemas", tmp_path_factory.mktemp("proto") / "descriptors")


@pytest.fixture
def stack():
    with ExitStack() as entered:
        yield entered


@pytest.fixture
def start_agent(etcd_cluster, etcd_store, tmp_path, stack):
    """Starts the agent of a new node. ``through``: the address of an agent to which it delegates.

    ``endpoints``: another way to etcd.
    """

    def start(through=None, endpoints=None):
        lease = PortLease("127.0.0.1", 2)
        stack.callback(lease.release)
        host, listen = (f"127.0.0.1:{port}" for port in lease.ports)
        direct = {"endpoints": tuple(endpoints or etcd_cluster.endpoints)}
        source = {"join": (through,), "delegate": True} if through else direct
        options = {"cluster": etcd_store.cluster_name, "services": (), "timeout": 30, "ttl": 60, **source}
        return stack.enter_context(Agent(AgentConfig(data_dir=tmp_path / host, host=host, listen=listen, **options)))

    return start


@pytest.fixture
def start_node(service, stack):
    def start(agent, kind=Node, **options):
        node = kind(service, agent.address, agent.config.host, agent.config.data_dir / "shards", **options)
        stack.callback(node.close)
        wait_until(lambda: agent.store.latest().node(node.id).uses_gate, "the gate is recorded")
        return node

    return start


@pytest.fixture
def client(service, stack):
    return lambda agent: connect(service, stack.enter_context(grpc.insecure_channel(agent.address)))


@pytest.fixture
def add_machine(etcd_store, service, stack, start_agent, monkeypatch):
    """On a busy machine, too, nobody gives up waiting for an answer, or marks an owner that is only slow."""
    monkeypatch.setattr(tasks, "Copying", partial(tasks.Copying, times=TIMES))
    monkeypatch.setattr(foreign, "SEND_SECONDS", 10 * foreign.SECONDS)

    def add(kind=DoubtingNode, **options):
        machine = Machine(start_agent(**options), etcd_store, service, stack, kind)
        if issubclass(kind, DoubtingNode):
            wait_until_sure(etcd_store, machine)
        else:
            etcd_store.wait_for(lambda snapshot: (node := snapshot.find_node(machine.id)) and node.uses_gate)
        return machine

    return add
