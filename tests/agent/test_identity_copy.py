"""A lost or damaged identity is restored from its copy. Without one, a node with shards does not join as a new node."""

from contextlib import closing
from dataclasses import replace
from random import Random

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.agent.datadir import DataDirectory, NodeIdentity, load_identity, save_identity
from etcdmeta.agent.join import load_member_identity
from etcdmeta.errors import ConfigurationInvalid, NodeIdentityRefused
from etcdmeta.replication.gate_file import Floor, GateFile
from tests.damage import faults

IDENTITY = NodeIdentity(bytes(range(32)), 2, 2**63 + 5, "prod")
BEFORE_JOIN = NodeIdentity(IDENTITY.secret)


@pytest.fixture
def directory(tmp_path):
    with DataDirectory(tmp_path / "agent") as directory:
        save_identity(directory.identity_file, IDENTITY)
        directory.keep_identity_copy(IDENTITY)
        yield directory


@pytest.fixture
def gate_file(tmp_path):
    with closing(GateFile(tmp_path / "gate")) as file:
        file.write(Floor(IDENTITY.cluster_id, IDENTITY.node_id, 1, 1))
    return file.path


def inflict(fault, path):
    older = path.with_name("older")
    save_identity(older, BEFORE_JOIN)
    faults.inflict(fault, path, Random(1), older.read_bytes())


@pytest.mark.parametrize("fault", faults.FAULTS)
def test_either_file_is_restored_from_the_other(directory, fault):
    for path in (directory.identity_file, directory.identity_copy, directory.identity_file):
        inflict(fault, path)
        assert load_member_identity(directory.path.parent) == IDENTITY
        assert directory.load_or_create_identity() == IDENTITY
        assert load_identity(directory.identity_file) == IDENTITY
        directory.keep_identity_copy(IDENTITY)


@pytest.mark.long
def test_no_changed_byte_changes_the_identity(directory):
    for path in (directory.identity_file, directory.identity_copy):
        content = path.read_bytes()
        for offset, byte in enumerate(content):
            path.write_bytes(content[:offset] + bytes([byte ^ 1]) + content[offset + 1 :])
            assert load_member_identity(directory.path) == IDENTITY, offset
        path.write_bytes(content)


def test_the_identity_of_another_node_is_not_taken_for_damage(directory):
    other = replace(IDENTITY, secret=bytes(32), node_id=3)
    save_identity(directory.identity_file, other)
    assert directory.load_or_create_identity() == other


def test_a_copy_that_other_users_can_read_is_refused(directory):
    directory.identity_copy.chmod(0o644)
    with pytest.raises(ConfigurationInvalid, match=r"node\.json\.copy is accessible to other users"):
        directory.load_or_create_identity()


def test_a_damaged_copy_alone_does_not_become_a_new_node(directory):
    directory.identity_file.unlink()
    faults.empty(directory.identity_copy)
    with pytest.raises(ConfigurationInvalid, match=r"node\.json is missing"):
        directory.load_or_create_identity()


@pytest.mark.parametrize("fault", ["deleted", "emptied", "read errors"])
def test_without_a_copy_a_node_with_shards_refuses(directory, gate_file, fault):
    directory.identity_copy.unlink()
    inflict(fault, directory.identity_file)
    for _ in range(2):
        with pytest.raises(ConfigurationInvalid, match="belong to node 2") as refusal:
            directory.load_or_create_identity(gate_file)
    assert str(directory.identity_file) in refusal.value.message
    assert "etcdmeta node show 2" in refusal.value.remedy


def test_an_identity_from_before_the_join_asks_for_the_ids_of_its_shards(directory, gate_file):
    directory.identity_copy.unlink()
    save_identity(directory.identity_file, BEFORE_JOIN)
    assert directory.load_or_create_identity(gate_file) == replace(IDENTITY, cluster="")


def test_an_agent_copies_only_an_identity_that_the_cluster_accepts(etcd_cluster, etcd_store, tmp_path):
    addresses = {"host": "db:8088", "listen": "127.0.0.1:0", "endpoints": etcd_cluster.endpoints}
    config = AgentConfig(data_dir=tmp_path, cluster=etcd_store.cluster_name, **addresses)
    path, copy = tmp_path / "node.json", tmp_path / "node.json.copy"
    with Agent(config):
        identity = load_identity(path)
        path.unlink()
    with Agent(config) as agent:
        assert agent.node_id == identity.node_id

    copy.unlink()
    save_identity(path, replace(identity, secret=bytes(32)))
    with pytest.raises(NodeIdentityRefused, match="if that file is damaged") as refusal, Agent(config):
        pass
    assert str(path) in refusal.value.message
    assert not copy.exists()
