"""Tokens while nodes join, leave, or lose etcd. tests/access has the ports and routes that need one."""

import asyncio
import logging
import secrets
from http.client import HTTPConnection
from unittest.mock import patch

import pytest
from aiohttp.test_utils import make_mocked_request

from etcdmeta import MetaStore, errors
from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.datadir import NodeIdentity
from etcdmeta.agent.http.forward import DataForwarder
from etcdmeta.agent.sources import PEERS_ENDPOINT
from etcdmeta.consensus.agent import AgentStrategy
from etcdmeta.node.wire.client import KnownPeers, NodeClient
from etcdmeta.replication import Destination
from tests.rigs.nodes import NodeRig, make_points
from tests.rigs.waiting import TIMEOUT, wait_until

CREDENTIALS = {"user": "agents", "password": "correct-horse"}
"""The shared etcd accepts them without a check. That the agent has them is enough."""


@pytest.fixture
def rig(etcd_cluster, etcd_prefix, tmp_path):
    with NodeRig(etcd_cluster.endpoints, etcd_prefix, tmp_path) as running:
        yield running


def start_behind_proxy(rig, proxy_factory):
    link = proxy_factory(rig.endpoints[0])
    config = CREDENTIALS | {"endpoints": (link.address,), "sync": False, "reconnect_delay": 0.1}
    [node] = rig.start_nodes(1, config=config)
    return node, link


def add_member(rig):
    """Returns the id and the token of a node that does not run."""
    identity = NodeIdentity()
    return rig.store.join_node(rig.reserve_address(), identity.secret_hash).id, identity.token


def write_token(folder, token):
    file = folder / "token"
    file.touch(0o600)
    file.write_text(token)
    return file


def ask_for_shard(node, token):
    """400 means that the request is admitted, because it has no ticket."""
    connection = HTTPConnection(node.config.host, timeout=TIMEOUT)
    try:
        connection.request("GET", "/shard/read", headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status
    finally:
        connection.close()


def test_a_node_without_credentials_writes_to_one_that_has_them(rig):
    """So the nodes can get credentials one after the other, before etcd's authentication is turned on."""
    [without], [with_them] = rig.start_nodes(1), rig.start_nodes(1, config=CREDENTIALS)
    shard = rig.create_shard(replicas=2)
    for first, node in enumerate((without, with_them)):
        node.write(shard.database, make_points(1, first), timeout=TIMEOUT)
    assert set(shard.statuses().values()) == {"active"}
    assert [ask_for_shard(node, "") for node in (without, with_them)] == [400, 403]


def test_a_cache_that_lags_refuses_no_new_node(rig, proxy_factory):
    node, link = start_behind_proxy(rig, proxy_factory)
    link.hold_answers()
    _, token = add_member(rig)
    read_consistent = node.store.read_consistent
    try:
        with patch.object(node.store, "read_consistent", lambda *rest: (link.heal(), read_consistent(*rest))[1]):
            assert ask_for_shard(node, token) == 400
    finally:
        link.heal()


def test_known_tokens_are_checked_without_etcd(rig, proxy_factory):
    node, link = start_behind_proxy(rig, proxy_factory)
    _, token = add_member(rig)
    node.store.read_consistent()
    link.cut()
    assert [ask_for_shard(node, each) for each in (token, "malformed")] == [400, 403]
    with patch.object(node.store.internal, "_timeout", 0.05):
        assert ask_for_shard(node, secrets.token_hex(32)) == 503
    link.heal()


@pytest.mark.long
def test_an_agent_that_has_lost_etcd_follows_another_one(rig, proxy_factory):
    rig.start_nodes(1, config=CREDENTIALS)
    node, link = start_behind_proxy(rig, proxy_factory)
    link.cut()
    database = rig.create_database(replicas=1)
    wait_until(
        lambda: node.store.latest().find_database(database) and node.store.freshness().endpoint == PEERS_ENDPOINT
    )
    link.heal()


def test_the_removal_of_a_node_revokes_its_token(rig, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "etcdmeta")
    [node] = rig.start_nodes(1, config=CREDENTIALS)
    shard = rig.create_shard(replicas=1)
    node_id, token = add_member(rig)
    file = write_token(tmp_path, token)
    with MetaStore.open(f"agent://{node.address}", cluster=rig.name, token_file=file, timeout=TIMEOUT) as store:
        rig.store.remove_node(node_id)
        wait_until(lambda: "was removed" in str(store.freshness().problem), store.freshness)
        with pytest.raises(errors.Unauthenticated, match="was removed"):
            store.create_user("eve", "password", admin=True)

    async def read():
        client = NodeClient(None, KnownPeers(node_id), token)
        try:
            async with client.request(
                "GET", Destination(node.node_id, node.config.host, shard.ticket(node)), "/shard/read"
            ):
                pass
        finally:
            await client.close()

    with pytest.raises(errors.StaleRoute, match="was removed"):  # for which a router marks nobody
        asyncio.run(read())
    assert token not in caplog.text


@pytest.mark.long
def test_a_delegating_agent_outlasts_the_node_whose_token_it_has_joined_with(rig, tmp_path):
    [node] = rig.start_nodes(1, config=CREDENTIALS)
    sponsor_id, token = add_member(rig)
    file = write_token(tmp_path, token)
    place = {"data_dir": tmp_path / "delegating", "host": rig.reserve_address(), "listen": "127.0.0.1:0"}
    config = AgentConfig(
        join=(node.address,), delegate=True, token_file=file, cluster=rig.name, timeout=TIMEOUT, **place
    )
    with Agent(config) as agent:
        rig.store.remove_node(sponsor_id)
        node.store.read_consistent()
        assert agent.store.create_database("after").name == "after"


@pytest.mark.long
def test_a_running_agent_remembers_the_token_of_a_node_that_etcd_has_lost(etcd_cluster_factory, tmp_path):
    etcd, identity = etcd_cluster_factory(1), NodeIdentity()
    file = write_token(tmp_path, identity.token)
    place = {"data_dir": tmp_path / "a", "host": "a:1", "listen": "127.0.0.1:0", "endpoints": tuple(etcd.endpoints)}
    with Agent(AgentConfig(timeout=TIMEOUT, reconnect_delay=0.1, **place, **CREDENTIALS)) as agent:
        etcd.snapshot(tmp_path / "etcd.snapshot")
        node_id = agent.store.join_node("b:1", identity.secret_hash).id
        etcd.restore(tmp_path / "etcd.snapshot")
        wait_until(lambda: agent.store.latest().find_node(node_id) is None)
        with MetaStore.open(f"agent://{agent.address}", token_file=file, timeout=TIMEOUT) as store:
            assert store.snapshot().find_node(node_id) is None


def test_a_token_in_place_of_its_file_is_not_shown(rig):
    token = NodeIdentity().token
    with pytest.raises(errors.ConfigurationInvalid, match="in place of its file") as refusal:
        MetaStore.open("local://", token_file=token)
    answer = rig.run(f"node list -vv --token-file {token}")
    assert (answer.code, "in place of its file" in answer.text) == (2, True)
    assert token not in f"{refusal.value} {refusal.value.value} {answer.text}"


@pytest.mark.parametrize("damage", ["deleted", "changed", "readable"])
def test_the_start_mends_the_token_file(tmp_path, rig, damage):
    config = AgentConfig(
        data_dir=tmp_path / "a",
        host="a:1",
        listen="127.0.0.1:0",
        endpoints=rig.endpoints,
        cluster=rig.name,
        timeout=TIMEOUT,
    )
    file = tmp_path / "a" / "token"
    with Agent(config):
        token = file.read_text()
    {"deleted": file.unlink, "changed": lambda: file.write_text("0" * 64), "readable": lambda: file.chmod(0o644)}[
        damage
    ]()
    with Agent(config):
        assert (file.read_text(), file.stat().st_mode & 0o777) == (token, 0o600)


@pytest.mark.parametrize(
    ("host", "gets_it"),
    [("127.0.0.1", True), ("localhost", True), ("[::1]", True), ("db-1.example", False), ("192.0.2.1", False)],
)
def test_only_loopback_gets_a_token(host, gets_it):
    """Nothing is sent."""
    agents = AgentStrategy(f"{host}:8188", tokens=["secret"])
    assert ("secret" in str(agents._transport.metadata("Read", agents.endpoints[0]))) == gets_it
    agents.close()

    async def make_headers():
        client = NodeClient(None, KnownPeers(1), "secret")
        await client.close()
        return client._prove(f"{host}:8088")

    assert ("secret" in str(asyncio.run(make_headers()))) == gets_it

    request = make_mocked_request("POST", "/write", {"Authorization": f"Bearer {NodeIdentity().token}"})
    forwarder = DataForwarder(f"http://{host}:8086", {}, lambda: None)
    assert ("Authorization" in forwarder._select_request_headers(request)) == gets_it
