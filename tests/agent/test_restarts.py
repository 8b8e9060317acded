"""What a restart of an agent keeps and tolerates: addresses, labels, and the modes that Kubernetes sets."""

import io
import os

import pytest

from etcdmeta.agent import Agent, AgentConfig, membership
from etcdmeta.agent.datadir import DataDirectory, load_identity
from etcdmeta.cli.runtime.passwords import read_password_file
from etcdmeta.commands.join import placeholder_host
from etcdmeta.commands.node import LabelNode
from etcdmeta.errors import ConfigurationInvalid, NodeExists

TIMEOUT = 60.0


@pytest.fixture
def agent(etcd_cluster, etcd_prefix, tmp_path):
    def make(name, host, **options):
        options |= {"cluster": etcd_prefix, "endpoints": etcd_cluster.endpoints, "ttl": 3600, "timeout": TIMEOUT}
        return Agent(AgentConfig(tmp_path / name, host, "127.0.0.1:0", services=(), **options))

    return make


def hosts(agent):
    return [node.host for node in agent.store.read_consistent().nodes()]


def test_two_nodes_swap_their_addresses(agent, monkeypatch):
    """The first one is back before the lease of the second has ended."""
    with agent("one", "a:1"):
        pass
    is_retryable = membership.NodeMembership.is_retryable
    with agent("two", "b:1") as two:
        two.store.wait_for(lambda snapshot: snapshot.is_live(2), TIMEOUT)
        with monkeypatch.context() as patch:
            patch.setattr(membership, "LEASE_EXPIRY_GRACE_SECONDS", -7200)  # the lease would have ended by now
            with pytest.raises(NodeExists), agent("one", "b:1"):
                pass
        monkeypatch.setattr(membership.NodeMembership, "is_retryable", lambda *a: (two.stop(), is_retryable(*a))[1])
        with agent("one", "b:1") as one:
            assert hosts(one) == ["b:1", placeholder_host(2)]
            with agent("two", "a:1") as back:
                assert (one.node_id, back.node_id, hosts(back)) == (1, 2, ["b:1", "a:1"])
    with pytest.raises(NodeExists), agent("empty", "a:1"):
        pass


def test_node_that_was_only_cut_off_gets_its_address_back(agent):
    with agent("one", "a:1") as one:
        one.store.update_node(1, host=placeholder_host(1))
        one.store.wait_for(lambda snapshot: snapshot.node(1).host == "a:1", TIMEOUT)


@pytest.mark.long
def test_restart_keeps_the_labels_of_the_operator(agent):
    labels = {"disk": "ssd", "rack": "1", "old": "x", "os": "12"}
    with agent("one", "a:1", labels=labels) as one:
        one.store.execute(LabelNode(node_id=1, labels={"zone": "a", "rack": "2"}, without=("old",)))
    with agent("one", "b:1", labels=labels) as one:
        assert one.store.read_consistent().node(1).labels == {"disk": "ssd", "rack": "2", "os": "12", "zone": "a"}
    with agent("one", "b:1", labels={"disk": "nvme"}) as one:
        assert one.store.read_consistent().node(1).labels == {"disk": "nvme", "rack": "2", "zone": "a"}


@pytest.mark.long
@pytest.mark.parametrize("mode", [0o2775, 0o2777], ids=["volume", "emptyDir"])
def test_restart_on_a_volume_of_kubernetes(agent, tmp_path, mode):
    (tmp_path / "one").mkdir()
    (tmp_path / "one").chmod(mode)
    for _ in range(2):
        with agent("one", "a:1") as one:
            assert one.node_id == 1
        for file in (tmp_path / "one").iterdir():
            file.chmod(file.stat().st_mode | 0o660)


def test_only_our_own_groups_are_trusted(tmp_path, monkeypatch):
    with DataDirectory(tmp_path) as directory:
        directory.load_or_create_identity()
    password = tmp_path / "password"
    password.write_text("geheim")
    monkeypatch.setattr(os, "getegid", lambda: -1)
    for path, mode, use in (
        (password, 0o440, lambda path: read_password_file(str(path), io.StringIO())),
        (directory.identity_file, 0o660, load_identity),
        (tmp_path, 0o2770, lambda path: DataDirectory(path).close()),
    ):
        path.chmod(mode)
        monkeypatch.setattr(os, "getgroups", lambda: [password.stat().st_gid])
        use(path)
        monkeypatch.setattr(os, "getgroups", list)
        with pytest.raises(ConfigurationInvalid, match="other users"):
            use(path)
