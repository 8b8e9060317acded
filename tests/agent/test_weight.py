"""The weight in an agent's settings: when it is applied, and when an operator's weight stays."""

import pytest

from etcdmeta.agent import Agent, AgentConfig
from etcdmeta.errors import ConfigurationInvalid

TIMEOUT = 60.0


@pytest.fixture
def agent(etcd_cluster, etcd_prefix, tmp_path):
    def make(name, *, through=None, **options):
        source = {"join": (through.address,), "delegate": True} if through else {"endpoints": etcd_cluster.endpoints}
        options |= {"cluster": etcd_prefix, "ttl": 3600, "timeout": TIMEOUT, **source}
        return Agent(AgentConfig(tmp_path / name, f"{name}:1", "127.0.0.1:0", **options))

    return make


def read_node(agent):
    return agent.store.read_consistent().node(agent.node_id)


def test_the_weight_is_applied_only_when_the_setting_has_changed(agent):
    with agent("one", weight=2) as one:
        node = read_node(one)
        assert (node.weight, node.mod_revision) == (2, node.create_revision)
        one.store.set_node_weight(1, 3)
    for setting, expected in ((2, 3), (0.5, 0.5)):
        with agent("one", weight=setting) as one:
            assert read_node(one).weight == expected
    with agent("one") as one:
        assert read_node(one).weight == 0.5
        one.store.set_node_weight(1, 3)
    with agent("one", weight=0.5) as one:
        assert read_node(one).weight == 0.5


@pytest.mark.long
def test_the_weight_passes_through_agents_that_delegate(agent):
    with agent("one") as one, agent("two", through=one) as two:
        with agent("three", through=two, weight=2.5) as three:
            node = read_node(three)
            assert (node.weight, node.mod_revision) == (2.5, node.create_revision)
            assert three.store.set_node_weight(3, 0.25).weight == 0.25
        for setting, expected in ((2.5, 0.25), (4, 4)):
            with agent("three", through=two, weight=setting) as three:
                assert read_node(three).weight == expected


def test_in_a_read_only_cluster_the_node_starts_and_gets_its_weight_later(agent):
    with agent("one") as one:
        one.store.set_read_only(True)
    with agent("one", weight=2) as one:
        assert read_node(one).weight == 1
        one.store.set_read_only(False)
        one.store.wait_for(lambda snapshot: snapshot.node(1).weight == 2, TIMEOUT)


def test_invalid_settings(tmp_path):
    with pytest.raises(ConfigurationInvalid, match=r"invalid weight: 0.*node drain"):
        AgentConfig(tmp_path, "a:1", endpoints=("127.0.0.1:1",), weight=0)
    for name, value in (("weight", 2), ("disk", tmp_path)):
        with pytest.raises(ConfigurationInvalid, match=f"--{name} has no effect"):
            AgentConfig(endpoints=("127.0.0.1:1",), **{name: value})
